//! Maps each key to the offset of its newest record, in a limited amount of memory. This module does no I/O.

use siphasher::sip128::{Hash128, SipHasher13};

use crate::ids::Offset;

/// A slot of the map: `[hash, hash, offset + 1]`. The first two elements are the halves of the key's 128-bit hash.
/// `offset` is the offset of the key's newest record. In a free slot, the third element is 0.
type KeyMapSlot = [u64; 3];

/// Size to which one part of a map grows, in bytes, unless the map has [`PARTS_MAX`] parts.
const PART_BYTES: usize = 1024 * 1024;
const PARTS_MAX: usize = 4096;
/// A part begins with at least this many slots and with fewer than twice as many, if its limit allows.
const FIRST_SLOTS: usize = 16;

/// A map from each key to the offset of its newest record. Keys are identified by
/// a keyed 128-bit hash (SipHash-1-3), for which clients cannot find collisions.
///
/// The hash spreads the keys evenly over parts that grow separately. Growing the whole map at once would stall the
/// shard, and would need the old and the new memory together.
#[derive(Debug)]
pub(super) struct KeyMap {
    hasher: SipHasher13,
    parts: Vec<KeyMapPart>,
    /// Maximum number of slots of each part.
    slots_max: usize,
}

/// A hash table with open addressing and linear probing. It has no slots until its first key.
#[derive(Clone, Debug, Default)]
struct KeyMapPart {
    slots: Vec<KeyMapSlot>,
    used: usize,
}

/// Maps a hash evenly to `0..len`.
fn scale(hash: u64, len: usize) -> usize {
    ((u128::from(hash) * len as u128) >> 64) as usize
}

impl KeyMapPart {
    /// Returns the index of the slot that holds `hash`, or else of the free slot where it would go. Returns `None` if
    /// there are no slots.
    fn find(&self, hash: [u64; 2]) -> Option<usize> {
        let mut at = scale(hash[0], self.slots.len());
        // The loop ends, because at least a quarter of the slots is always free.
        while self.slots.get(at)?[2] != 0 && self.slots[at][..2] != hash {
            at = if at + 1 == self.slots.len() { 0 } else { at + 1 };
        }
        Some(at)
    }

    fn has_room(&self) -> bool {
        self.used < (self.slots.len() / 4 * 3).max(usize::from(!self.slots.is_empty()))
    }

    fn put(&mut self, slot: KeyMapSlot) {
        let at = self.find([slot[0], slot[1]]).expect("the caller made room");
        self.slots[at] = slot;
    }

    fn grow(&mut self, slots: usize) {
        let old = std::mem::replace(&mut self.slots, vec![[0; 3]; slots]);
        old.into_iter().filter(|slot| slot[2] != 0).for_each(|slot| self.put(slot));
    }
}

impl KeyMap {
    /// Creates a map that grows up to `bytes_max` bytes, with a maximum load factor of 3/4 and room for at least one
    /// key.
    pub fn new(bytes_max: usize, seed: u64) -> Self {
        let parts = bytes_max.div_ceil(PART_BYTES).clamp(1, PARTS_MAX);
        Self {
            hasher: SipHasher13::new_with_keys(seed, seed.rotate_left(32) ^ 0x6b65_7973),
            parts: vec![KeyMapPart::default(); parts],
            slots_max: (bytes_max / parts / size_of::<KeyMapSlot>()).max(2),
        }
    }

    /// Returns `(index of the part, hash)` for `key`.
    fn place(&self, key: &[u8]) -> (usize, [u64; 2]) {
        let Hash128 { h1, h2 } = self.hasher.hash(key);
        (scale(h2, self.parts.len()), [h1, h2])
    }

    /// Records `offset` as the newest offset of `key`. Offsets must ascend. Returns `false` if the key is new and the
    /// map is full.
    pub fn note(&mut self, key: &[u8], offset: Offset) -> bool {
        let (index, hash) = self.place(key);
        let part = &mut self.parts[index];
        if part.find(hash).is_none_or(|at| part.slots[at][2] == 0) {
            if !part.has_room() && part.slots.len() < self.slots_max {
                // The parts begin with different sizes, so that they do not all grow at the same time.
                part.grow((part.slots.len() * 2).max(FIRST_SLOTS + index % FIRST_SLOTS).min(self.slots_max));
            }
            if !part.has_room() {
                return false;
            }
            part.used += 1;
        }
        part.put([hash[0], hash[1], offset.0 + 1]);
        true
    }

    /// Returns the offset of the newest record of `key`, if the map has it.
    pub fn newest(&self, key: &[u8]) -> Option<Offset> {
        let (index, hash) = self.place(key);
        let part = &self.parts[index];
        part.slots[part.find(hash)?][2].checked_sub(1).map(Offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_map_keeps_its_keys_current_and_takes_no_more() {
        let mut map = KeyMap::new(100 * 24, 7);
        for i in 0..75_u64 {
            assert!(map.note(&i.to_be_bytes(), Offset(i)), "{i}");
        }
        assert!(!map.note(b"one more", Offset(75)));
        assert!(map.note(&3_u64.to_be_bytes(), Offset(76)));
        assert_eq!(map.newest(b"one more"), None);
        for i in 0..75_u64 {
            assert_eq!(map.newest(&i.to_be_bytes()), Some(Offset(if i == 3 { 76 } else { i })));
        }
    }

    fn bytes(map: &KeyMap) -> usize {
        map.parts.iter().map(|part| part.slots.capacity() * size_of::<KeyMapSlot>()).sum()
    }

    #[test]
    fn map_takes_memory_for_its_keys_and_not_for_its_limit() {
        let mut map = KeyMap::new(1 << 30, 7);
        assert_eq!((map.newest(b"none"), bytes(&map)), (None, 0));
        for i in 0..100_000_u64 {
            assert!(map.note(&(i % 50_000).to_be_bytes(), Offset(i)));
        }
        assert!(bytes(&map) <= 50_000 * 64, "{} bytes", bytes(&map));
        assert!((0..50_000_u64).all(|i| map.newest(&i.to_be_bytes()) == Some(Offset(50_000 + i))));
    }

    #[test]
    fn map_of_several_parts_is_nearly_full_when_it_refuses_a_key() {
        let bytes_max = 4 * PART_BYTES;
        let mut map = KeyMap::new(bytes_max, 7);
        let keys = (0_u64..).take_while(|&i| map.note(&i.to_be_bytes(), Offset(i))).count();
        assert!(bytes(&map) <= bytes_max && keys > bytes_max / 33, "{keys} keys in {} bytes", bytes(&map));
    }

    #[test]
    fn smallest_map_holds_one_key() {
        let mut map = KeyMap::new(0, 7);
        assert!(map.note(b"", Offset(0)));
        assert!(!map.note(b"b", Offset(1)));
        assert_eq!((map.newest(b""), map.newest(b"b")), (Some(Offset(0)), None));
    }
}
