//! A key-value store in the cluster's metadata, for applications that embed Highwater as a library.
//!
//! This module runs on the control core and is pure. [`StoreOp`] is part of the on-disk format. Each node checks the
//! size limits when it applies a write from the metadata log, so all nodes must have the same limits. Changing a limit
//! requires a new feature level.

use std::ops::Bound;

use bytes::Bytes;
use imbl::OrdMap;
use serde::{Deserialize, Serialize};

/// Maximum length of a key, in bytes.
pub const KEY_BYTES_MAX: usize = 1024;
/// Maximum length of a value, in bytes. The limit is low because a conditional write must fit its key, new value and
/// expected value into one metadata log entry.
pub const VALUE_BYTES_MAX: usize = 16 * 1024;
/// Maximum size of the store, in bytes. Every node keeps the whole store in memory and in each snapshot.
pub const STORE_BYTES_MAX: usize = 8 << 20;
/// Each key-value pair is charged this many extra bytes against [`STORE_BYTES_MAX`], on top of its key and value.
const PAIR_BYTES: usize = 128;

/// Why an operation on the key-value store was refused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreRefusal {
    /// The key is longer than [`KEY_BYTES_MAX`]. The field is its length in bytes.
    #[error("a key of {0} bytes is too long for the store: {KEY_BYTES_MAX} at most")]
    KeyTooLong(usize),
    /// The new or the expected value is longer than [`VALUE_BYTES_MAX`]. The field is its length in bytes.
    #[error("a value of {0} bytes is too long for the store: {VALUE_BYTES_MAX} at most")]
    ValueTooLong(usize),
    /// A conditional write found that the key does not have the expected value.
    #[error("the key does not have the expected value")]
    Mismatch,
    /// The write would grow the store beyond [`STORE_BYTES_MAX`].
    #[error("the store holds {} MiB at most: delete keys first", STORE_BYTES_MAX >> 20)]
    Full,
}

/// An operation on the key-value store.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StoreOp {
    /// A no-op that serves as a read barrier. Once a node has applied the barrier, the node has also applied all
    /// previously acknowledged writes.
    Barrier,
    /// Sets or removes a key.
    Write {
        /// The key to change.
        key: Bytes,
        /// The new value; `None` removes the key.
        value: Option<Bytes>,
        /// The condition for a compare-and-swap. `Some(Some(v))` requires the current value to be `v`, and `Some(None)`
        /// requires the key to be absent. `None` makes the write unconditional.
        expected: Option<Option<Bytes>>,
    },
}

impl StoreOp {
    /// Checks the lengths of the key and the values.
    pub fn check(&self) -> Result<(), StoreRefusal> {
        let [key, value, expected] = self.lengths();
        if key > KEY_BYTES_MAX {
            return Err(StoreRefusal::KeyTooLong(key));
        }
        if value.max(expected) > VALUE_BYTES_MAX {
            return Err(StoreRefusal::ValueTooLong(value.max(expected)));
        }
        Ok(())
    }

    /// Returns an upper bound of the encoded length, in bytes.
    pub fn weight(&self) -> usize {
        16 + self.lengths().iter().sum::<usize>()
    }

    fn lengths(&self) -> [usize; 3] {
        let Self::Write { key, value, expected } = self else { return [0; 3] };
        let len = |value: &Option<Bytes>| value.as_ref().map_or(0, Bytes::len);
        [key.len(), len(value), expected.as_ref().map_or(0, len)]
    }
}

/// The contents of the key-value store that applications can keep in the cluster's metadata.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct KeyValues {
    pairs: OrdMap<Bytes, Bytes>,
    /// Total size of all pairs, including their fixed overhead. It never exceeds `STORE_BYTES_MAX`.
    bytes: usize,
}

impl KeyValues {
    /// Returns the value of `key`, if it has one.
    pub fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.pairs.get(key).cloned()
    }

    /// Returns the pairs whose keys begin with `prefix`, in the order of the keys.
    pub fn list(&self, prefix: &[u8]) -> Vec<(Bytes, Bytes)> {
        let rest = self.pairs.range::<_, [u8]>((Bound::Included(prefix), Bound::Unbounded));
        rest.take_while(|(key, _)| key.starts_with(prefix))
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect()
    }

    pub(crate) fn restore(pairs: Vec<(Bytes, Bytes)>) -> Self {
        let bytes = pairs.iter().map(|(key, value)| size(key, Some(value))).sum();
        Self { pairs: pairs.into_iter().collect(), bytes }
    }

    pub(crate) fn apply(&mut self, op: &StoreOp) -> Result<(), StoreRefusal> {
        op.check()?;
        let StoreOp::Write { key, value, expected } = op else { return Ok(()) };
        let current = self.pairs.get(key);
        if expected.as_ref().is_some_and(|expected| expected.as_ref() != current) {
            return Err(StoreRefusal::Mismatch);
        }
        let bytes = self.bytes - size(key, current) + size(key, value.as_ref());
        if bytes > STORE_BYTES_MAX {
            return Err(StoreRefusal::Full);
        }
        self.bytes = bytes;
        match value {
            Some(value) => self.pairs.insert(key.clone(), value.clone()),
            None => self.pairs.remove(key),
        };
        Ok(())
    }
}

fn size(key: &[u8], value: Option<&Bytes>) -> usize {
    value.map_or(0, |value| PAIR_BYTES + key.len() + value.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::Outcome;
    use crate::command::Command;
    use crate::image::{FeatureLevel, Image};
    use crate::snapshot;

    fn write(key: usize, len: Option<usize>) -> StoreOp {
        StoreOp::Write {
            key: format!("{key:04}").into(),
            value: len.map(|len| vec![7; len].into()),
            expected: None,
        }
    }

    #[test]
    fn a_full_store_takes_only_writes_that_do_not_grow_it() {
        let mut store = KeyValues::default();
        let mut why = |key, len| store.apply(&write(key, len)).err();
        let large = Some(VALUE_BYTES_MAX);
        assert_eq!((0..1000).find(|key| why(*key, large).is_some()), Some(507));
        assert_eq!(why(507, large), Some(StoreRefusal::Full));
        assert_eq!([why(0, large), why(1, None), why(507, large)], [None; 3]);
    }

    #[test]
    fn the_store_and_its_snapshot_format_begin_at_their_feature_level() {
        for (level, schema) in [(FeatureLevel::FIRST, 3), (FeatureLevel::GROUPS, 4), (FeatureLevel::STORE, 5)]
        {
            let mut image = Image::default();
            image.feature_level = level;
            let (_, outcome) = image.try_out(&Command::Store(write(1, Some(3))));
            assert_eq!(outcome == Outcome::Stored(Ok(())), level == FeatureLevel::STORE);
            let bytes = snapshot::encode(&image);
            assert_eq!((bytes[4], snapshot::decode(&bytes)), (schema, Ok(image)));
        }
    }

    #[test]
    fn the_bytes_of_a_write_stay_the_same() {
        let bytes = postcard::to_stdvec(&Command::Store(write(1, Some(1)))).unwrap();
        assert_eq!(bytes, [22, 1, 4, b'0', b'0', b'0', b'1', 1, 1, 7, 0]);
    }
}
