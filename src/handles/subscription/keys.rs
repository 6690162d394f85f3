//! Finds the subscribers that a record's key concerns, without looking at the others.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// Selects records by their keys. A record without a key has the empty one.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum KeyFilter {
    /// This key.
    Exact(Vec<u8>),
    /// The keys that begin so.
    Prefix(Vec<u8>),
}

impl KeyFilter {
    pub(super) fn matches(&self, key: &[u8]) -> bool {
        match self {
            Self::Exact(exact) => key == exact,
            Self::Prefix(prefix) => key.starts_with(prefix),
        }
    }

    /// Returns its memory, in a subscriber and in the index.
    pub(super) fn bytes(&self) -> usize {
        let (Self::Exact(key) | Self::Prefix(key)) = self;
        2 * key.len() + 256
    }
}

type SubscribersByKey = BTreeMap<Vec<u8>, BTreeSet<u64>>;

#[derive(Default)]
pub(super) struct KeyIndex {
    exact: SubscribersByKey,
    prefixes: SubscribersByKey,
}

impl KeyIndex {
    fn place<'a>(&mut self, filter: &'a KeyFilter) -> (&mut SubscribersByKey, &'a [u8]) {
        match filter {
            KeyFilter::Exact(key) => (&mut self.exact, key),
            KeyFilter::Prefix(key) => (&mut self.prefixes, key),
        }
    }

    pub fn insert(&mut self, filter: &KeyFilter, subscriber: u64) {
        let (map, key) = self.place(filter);
        map.entry(key.to_vec()).or_default().insert(subscriber);
    }

    pub fn remove(&mut self, filter: &KeyFilter, subscriber: u64) {
        let (map, key) = self.place(filter);
        if map.get_mut(key).is_some_and(|all| all.remove(&subscriber) && all.is_empty()) {
            map.remove(key);
        }
    }

    pub fn concerns(&self, key: &[u8], subscriber: u64) -> bool {
        let mut is_concerned = false;
        self.matching(key, |all| is_concerned |= all.contains(&subscriber));
        is_concerned
    }

    /// Calls `each` with the subscribers of each filter that matches.
    pub fn matching<'a>(&'a self, mut key: &[u8], mut each: impl FnMut(&'a BTreeSet<u64>)) {
        self.exact.get(key).into_iter().for_each(&mut each);
        // No prefix of the key is longer than what the key has in common with its predecessor.
        while let Some((before, all)) =
            self.prefixes.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()
        {
            let common = before.iter().zip(key).take_while(|(left, right)| left == right).count();
            key = &key[..common];
            if common == before.len() {
                each(all);
                let Some((_, shorter)) = key.split_last() else { return };
                key = shorter;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_finds_what_the_filters_match() {
        let keys = ["", "a", "aa", "ab", "aba", "abb", "b"].map(str::as_bytes);
        let filters = keys.map(|key| [KeyFilter::Exact(key.into()), KeyFilter::Prefix(key.into())]).concat();
        for chosen in (0..1u32 << filters.len()).step_by(7) {
            let mut index = KeyIndex::default();
            let (kept, removed): (Vec<_>, Vec<_>) =
                (0..).zip(&filters).partition(|(id, _)| chosen >> id & 1 == 1);
            (0..).zip(&filters).for_each(|(id, filter)| index.insert(filter, id));
            removed.iter().for_each(|(id, filter)| index.remove(filter, *id));
            assert_eq!(index.exact.len() + index.prefixes.len(), kept.len());
            for key in keys {
                let mut found = Vec::<u64>::new();
                index.matching(key, |all| found.extend(all));
                found.sort_unstable();
                assert!(kept.iter().filter(|(_, filter)| filter.matches(key)).map(|(id, _)| *id).eq(found));
            }
        }
    }
}
