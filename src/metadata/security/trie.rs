//! A persistent radix trie, which finds the values of all prefixes of a key in one pass. Pure.
//!
//! A change copies only the nodes on its path, so that images share the rest.

use std::sync::Arc;

/// A node of the trie. Keys without a value have `V::default()`.
#[derive(Clone, Default)]
pub(super) struct Trie<V> {
    /// The key bytes on the edge from the parent to this node, except the first. The first byte is stored in the
    /// parent's `children`.
    label: Vec<u8>,
    value: V,
    /// The child nodes, each with the next key byte, sorted by that byte.
    children: Vec<(u8, Arc<Self>)>,
}

impl<V: Clone + Default + PartialEq> Trie<V> {
    /// Calls `visit(value, is_whole_key)` for each prefix of `key` that has a node, shortest prefix first.
    #[inline]
    pub fn walk(&self, mut key: &[u8], mut visit: impl FnMut(&V, bool)) {
        let mut node = self;
        loop {
            visit(&node.value, key.is_empty());
            let Some((first, rest)) = key.split_first() else { return };
            let Ok(at) = node.children.binary_search_by_key(first, |(byte, _)| *byte) else { return };
            node = &node.children[at].1;
            // Most labels are empty or short, so a loop is faster than a call of `memcmp`.
            if common_len(&node.label, rest) < node.label.len() {
                return;
            }
            key = &rest[node.label.len()..];
        }
    }

    /// Changes the value of `key`. The recursion is at most as deep as the key is long.
    pub fn update(&mut self, key: &[u8], change: impl FnOnce(&mut V)) {
        let Some((first, rest)) = key.split_first() else { return change(&mut self.value) };
        let at = self.children.binary_search_by_key(first, |(byte, _)| *byte).unwrap_or_else(|at| {
            self.children.insert(at, (*first, Arc::new(Self { label: rest.to_vec(), ..Self::default() })));
            at
        });
        let child = Arc::make_mut(&mut self.children[at].1);
        let common = common_len(&child.label, rest);
        if let Some(&next) = child.label.get(common) {
            let mut lower = std::mem::take(child);
            lower.label.drain(..=common);
            child.label = rest[..common].to_vec();
            child.children.push((next, Arc::new(lower)));
        }
        child.update(&rest[common..], change);
        if child.children.len() > 1 || child.value != V::default() {
            return;
        }
        match child.children.pop() {
            None => drop(self.children.remove(at)),
            Some((next, lower)) => {
                let label = [&child.label[..], &[next], &lower.label[..]].concat();
                *child = Self { label, ..Arc::unwrap_or_clone(lower) };
            }
        }
    }
}

#[inline]
fn common_len(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(a, b)| a == b).count()
}
