//! A persistent (copy-on-write) radix trie. One lookup finds the values of all prefixes of a key.
//!
//! This module is pure. An update copies only the nodes on the path from the root to the changed key. The old and the
//! new version of the trie share all other nodes.

use std::sync::Arc;

/// A node of the trie. If no value was set for the node's key, the node holds `V::default()`.
#[derive(Clone, Default)]
pub(super) struct Trie<V> {
    /// The key bytes on the edge from the parent to this node, without the edge's first byte. That byte selects this
    /// node among the parent's `children`.
    label: Vec<u8>,
    value: V,
    /// The key byte that selects `children[0]`.
    lowest: u8,
    /// The child nodes, indexed by the next key byte minus `lowest`. The first and the last entry are never `None`.
    children: Vec<Option<Arc<Self>>>,
}

impl<V: Clone + Default + PartialEq> Trie<V> {
    /// Calls `visit(value, is_whole_key)` for each trie node whose key is a prefix of `key`, shortest prefix first.
    #[inline]
    pub fn walk(&self, mut key: &[u8], mut visit: impl FnMut(&V, bool)) {
        let mut node = self;
        loop {
            visit(&node.value, key.is_empty());
            let Some((first, rest)) = key.split_first() else { return };
            let at = usize::from(first.wrapping_sub(node.lowest));
            let Some(Some(child)) = node.children.get(at) else { return };
            node = child;
            // Most labels are empty or short, so a loop is faster than a call of `memcmp`.
            if common_len(&node.label, rest) < node.label.len() {
                return;
            }
            key = &rest[node.label.len()..];
        }
    }

    /// Calls `change` on the value of `key`. The recursion depth is bounded by the key's length.
    pub fn update(&mut self, key: &[u8], change: impl FnOnce(&mut V)) {
        let Some((first, rest)) = key.split_first() else { return change(&mut self.value) };
        let new = || Arc::new(Self { label: rest.to_vec(), ..Self::default() });
        let child = Arc::make_mut(self.child(*first).get_or_insert_with(new));
        let common = common_len(&child.label, rest);
        if let Some(&next) = child.label.get(common) {
            let mut lower = std::mem::take(child);
            lower.label.drain(..=common);
            child.label = rest[..common].to_vec();
            *child.child(next) = Some(Arc::new(lower));
        }
        child.update(&rest[common..], change);
        if child.children.len() > 1 || child.value != V::default() {
            return;
        }
        match child.children.pop().flatten() {
            None => self.remove_child(*first),
            Some(lower) => {
                let label = [&child.label[..], &[child.lowest], &lower.label[..]].concat();
                *child = Self { label, ..Arc::unwrap_or_clone(lower) };
            }
        }
    }

    /// Returns the child slot for `byte`, creating an empty slot if needed.
    fn child(&mut self, byte: u8) -> &mut Option<Arc<Self>> {
        let lowest = if self.children.is_empty() { byte } else { self.lowest };
        self.children.splice(..0, (byte..lowest).map(|_| None));
        self.lowest = lowest.min(byte);
        let at = usize::from(byte - self.lowest);
        self.children.resize(self.children.len().max(at + 1), None);
        &mut self.children[at]
    }

    fn remove_child(&mut self, byte: u8) {
        *self.child(byte) = None;
        while self.children.pop_if(|last| last.is_none()).is_some() {}
        let empty = self.children.iter().take_while(|child| child.is_none()).count();
        self.children.drain(..empty);
        self.lowest += u8::try_from(empty).expect("a child follows the empty entries");
    }
}

#[inline]
fn common_len(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(a, b)| a == b).count()
}
