//! Partitions records as Kafka's Java client does, so that a key maps to the same partition for every producer.

/// Chooses a partition of a service. Text and bytes map to the same partitions as the keys of records do, and a `u64`
/// counts as its eight bytes, big-endian.
pub trait Key {
    /// Returns the index of the partition, if there are `partitions`.
    fn partition(&self, partitions: u32) -> u32;
}

macro_rules! bytes_are_keys {
    ($($kind:ty),*) => {$(
        impl Key for $kind {
            fn partition(&self, partitions: u32) -> u32 {
                of_key(self.as_ref(), partitions)
            }
        }
    )*};
}
bytes_are_keys!([u8], Vec<u8>, str, String);

impl Key for u64 {
    fn partition(&self, partitions: u32) -> u32 {
        of_key(&self.to_be_bytes(), partitions)
    }
}

impl<K: Key + ?Sized> Key for &K {
    fn partition(&self, partitions: u32) -> u32 {
        (**self).partition(partitions)
    }
}

/// Returns a key that chooses the partition with this index.
pub fn partition(index: u32) -> impl Key + Copy {
    #[derive(Clone, Copy)]
    struct ExplicitPartition(u32);
    impl Key for ExplicitPartition {
        fn partition(&self, _: u32) -> u32 {
            self.0
        }
    }
    ExplicitPartition(index)
}

/// Returns the partition for `key`, in `0..partitions`.
pub fn of_key(key: &[u8], partitions: u32) -> u32 {
    (murmur2(key) & i32::MAX as u32) % partitions
}

/// Computes the 32-bit MurmurHash2 of `bytes`, with Kafka's seed.
fn murmur2(bytes: &[u8]) -> u32 {
    const M: u32 = 0x5bd1_e995;
    let len = u32::try_from(bytes.len()).unwrap_or(u32::MAX);
    let mut hash = 0x9747_b28c ^ len;
    let (words, rest) = bytes.as_chunks::<4>();
    for word in words {
        let mut k = u32::from_le_bytes(*word).wrapping_mul(M);
        k ^= k >> 24;
        hash = hash.wrapping_mul(M) ^ k.wrapping_mul(M);
    }
    if !rest.is_empty() {
        let last = rest.iter().rev().fold(0, |last, byte| last << 8 | u32::from(*byte));
        hash = (hash ^ last).wrapping_mul(M);
    }
    hash ^= hash >> 13;
    hash = hash.wrapping_mul(M);
    hash ^ hash >> 15
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hashes_are_those_of_kafka() {
        // From the tests of Apache Kafka's `Utils.murmur2`.
        let known: [(&str, i32); 6] = [
            ("21", -973_932_308),
            ("foobar", -790_332_482),
            ("a-little-bit-long-string", -985_981_536),
            ("a-little-bit-longer-string", -1_486_304_829),
            ("lkjh234lh9fiuh90y23oiuhsafujhadof229phr9h19h89h8", -58_897_971),
            ("abc", 479_470_107),
        ];
        for (key, hash) in known {
            assert_eq!(murmur2(key.as_bytes()).cast_signed(), hash, "{key}");
        }
        assert!((0..100_u8).all(|key| of_key(&[key], 7) < 7));
    }
}
