//! Allocates the buffers for journal writes. An appended batch is copied into a buffer once. The disk write and all
//! readers share that copy.
//!
//! Memory is allocated in *blocks* of about 1 MiB, and handed out as reference-counted slices.
//!
//! A *chunk* is the data of one journal write. Each call of [`BlockPool::begin`] starts a new chunk. A chunk is contiguous
//! in memory, and its address is a multiple of [`SECTOR`].

use std::collections::VecDeque;

use bytes::{BufMut, BytesMut};

use crate::log::disk::SECTOR;
use crate::spares;

/// Size of a block in bytes. Only a batch that needs more gets a larger block.
pub(super) const BLOCK_BYTES: usize = 1024 * 1024;
/// Minimum number of free bytes that a block needs to start a large journal write. With less room, the write goes to a
/// new block instead of being cut short.
const BLOCK_REST_MIN: usize = 64 * 1024;
/// Maximum number of full blocks that are kept for reuse. Reuse avoids the page faults of a fresh allocation, which
/// cost more than copying the batches into the block.
const POOL_BLOCKS_MAX: usize = 1024;
/// A pool of up to this many blocks never shrinks.
const POOL_BLOCKS_MIN: usize = 32;
/// A larger pool keeps `1 / SPARE_SHARE` of its blocks free for the next burst. Further free blocks go gradually, one
/// for each block that fills up.
const SPARE_SHARE: usize = 8;
/// Maximum number of blocks that a search of the reuse pool checks, oldest first. If only the oldest block were
/// checked, a slow reader could prevent all reuse by holding that block.
const POOL_PROBES_MAX: usize = 4;

/// The block that is being filled, and a pool of full blocks that are kept for reuse.
#[derive(Debug, Default)]
pub(super) struct BlockPool {
    current: BytesMut,
    /// Size that was requested for the block `current`, in bytes.
    current_bytes: usize,
    /// Blocks that wait for reuse, oldest first. A block is reusable once all slices of it have been dropped. Each
    /// entry is a zero-length slice that only keeps the allocation alive.
    used: VecDeque<BytesMut>,
    /// Whether the pool has looked for a block to follow `current`.
    has_looked_ahead: bool,
}

impl BlockPool {
    /// Reserves space for a chunk and returns the reserved length, which is between `len_min` and `len_max` bytes. Both
    /// arguments and the result are multiples of [`SECTOR`].
    pub fn begin(&mut self, len_min: usize, len_max: usize) -> usize {
        assert!(self.current.is_empty(), "the chunk before was sealed");
        let rest = self.current.capacity();
        if rest < len_min || rest < len_max.min(BLOCK_REST_MIN) {
            self.change(len_min.max(BLOCK_BYTES));
        }
        // A journal that hardly writes never gets this far, and so takes no further memory.
        let is_half_full = self.current.capacity() <= BLOCK_BYTES / 2;
        if is_half_full && !std::mem::replace(&mut self.has_looked_ahead, true) && self.find_free().is_none()
        {
            spares::want_block(BLOCK_BYTES + SECTOR);
        }
        let room = self.current.capacity() / SECTOR * SECTOR;
        assert!(room >= len_min, "a block has the room that was asked of it");
        room.min(len_max)
    }

    /// Returns the buffer in which the next journal write is assembled. The caller appends bytes, and takes them out
    /// with `split`.
    pub fn current(&mut self) -> &mut BytesMut {
        &mut self.current
    }

    fn change(&mut self, bytes: usize) {
        let used_up = std::mem::take(&mut self.current);
        // An oversized block, made for a large batch, is not kept: chunks of 1 MiB would waste its memory.
        if self.current_bytes == BLOCK_BYTES {
            self.used.push_back(used_up);
        }
        if self.used.len() > POOL_BLOCKS_MAX {
            self.used.pop_front();
        }
        let mut next = match bytes {
            BLOCK_BYTES => spares::block().or_else(|| self.take_free()),
            _ => None,
        };
        // Blocks become free oldest first.
        let beyond_spares = self.used.len() / SPARE_SHARE;
        if self.used.len() > POOL_BLOCKS_MIN && self.used[beyond_spares].try_reclaim(BLOCK_BYTES + SECTOR) {
            drop(self.take_free());
        }
        let next = next.get_or_insert_with(|| BytesMut::with_capacity(bytes + SECTOR));
        let unaligned = next.as_ptr().align_offset(SECTOR);
        next.put_bytes(0, unaligned);
        // Drops the padding in front of the first aligned address.
        drop(next.split());
        self.current = std::mem::take(next);
        self.current_bytes = bytes;
        self.has_looked_ahead = false;
    }

    /// Takes a block from the reuse pool, if it finds one whose bytes are no longer in use.
    fn take_free(&mut self) -> Option<BytesMut> {
        let free = self.find_free()?;
        self.used.remove(free)
    }

    fn find_free(&mut self) -> Option<usize> {
        let asked = self.used.len().min(POOL_PROBES_MAX);
        (0..asked).find(|&i| self.used[i].try_reclaim(BLOCK_BYTES + SECTOR))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_chunk_begins_at_a_sector_and_has_its_room() {
        let mut blocks = BlockPool::default();
        let mut held = Vec::new();
        for i in 0..500_usize {
            let len = SECTOR * (1 + i % 50);
            let room = blocks.begin(len, 1 << 20);
            assert!(room >= len && room.is_multiple_of(SECTOR));
            let b = blocks.current();
            assert_eq!(b.as_ptr().align_offset(SECTOR), 0);
            b.put_bytes(i as u8, len);
            held.push((i as u8, b.split().freeze()));
            if i % 3 == 0 {
                held.remove(held.len() / 2);
            }
        }
        // Reusing blocks did not overwrite bytes that are still held.
        for (byte, bytes) in held {
            assert!(bytes.iter().all(|&b| b == byte));
        }
    }

    #[test]
    fn block_without_readers_is_filled_again() {
        let mut blocks = BlockPool::default();
        let mut addresses = std::collections::BTreeSet::new();
        for _ in 0..1000 {
            blocks.begin(BLOCK_BYTES / 2, BLOCK_BYTES / 2);
            let b = blocks.current();
            b.put_bytes(1, BLOCK_BYTES / 2);
            addresses.insert(b.split().freeze().as_ptr() as usize);
        }
        assert!(addresses.len() <= 4, "{}", addresses.len());
    }

    #[test]
    fn a_block_is_wanted_ahead_only_by_a_pool_that_is_about_to_grow() {
        const SECTORS: usize = BLOCK_BYTES / SECTOR;
        let (mut blocks, mut held, mut given) = (BlockPool::default(), VecDeque::new(), Vec::new());
        for written in 0..20 * SECTORS {
            blocks.begin(SECTOR, SECTOR);
            blocks.current().put_bytes(1, SECTOR);
            let chunk = blocks.current().split().freeze();
            let is_given = given.iter().any(|it: &std::ops::Range<*const u8>| it.contains(&chunk.as_ptr()));
            assert!(is_given || !(SECTORS + 1..4 * SECTORS).contains(&written), "{written}");
            held.push_back(chunk);
            held.drain(..held.len().saturating_sub(4 * SECTORS));
            if let Some(bytes) = spares::poll_wanted_block() {
                assert!((SECTORS / 2..6 * SECTORS).contains(&written), "{written}");
                let block = BytesMut::with_capacity(bytes);
                given.push(block.as_ptr()..block.as_ptr().wrapping_add(bytes));
                spares::keep_block(block);
            }
        }
        assert!(blocks.used.len() <= 5, "{}", blocks.used.len());
    }

    #[test]
    fn batch_larger_than_a_block_gets_one_of_its_own() {
        let mut blocks = BlockPool::default();
        assert_eq!(blocks.begin(5 << 20, 5 << 20), 5 << 20);
        blocks.current().put_bytes(1, 5 << 20);
        drop(blocks.current().split());
        assert!(blocks.begin(SECTOR, 1 << 20) <= 1 << 20);
    }
}
