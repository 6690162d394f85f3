//! Tracks the memory used by the recent batches of all logs, and the order in which to evict them: oldest first.
//!
//! Each batch is a slice of one of the journal's write buffers, which also contain headers and padding. A buffer is
//! freed only after all its batches are evicted. Memory use is therefore measured as the distance in the journal from
//! the oldest batch in memory to the newest, not as the sum of the batch sizes.

use super::paged::PagedQueue;
use crate::log::journal::chunk::{CHUNK_HEADER_BYTES, ENTRY_HEADER_BYTES, sectors};
use crate::log::{Lsn, Slot};

/// Memory overhead per batch, in bytes. It covers the batch's entries in `PartitionLog::tail` and in [`TailMemory`].
const BOOKKEEPING_BYTES: u64 = 128;

#[derive(Debug, Default)]
pub(super) struct TailMemory {
    held: PagedQueue<TailMemoryEntry>,
    /// Where the newest batch ends in the journal. Positions count the bytes appended since the shard started.
    end: u64,
    /// Sequence number of the journal chunk that holds the newest batch.
    chunk: u64,
    /// Start of the journal write that holds the newest batch, in bytes appended since the shard started.
    chunk_at: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct TailMemoryEntry {
    pub slot: Slot,
    pub lsn: Lsn,
    /// The batch's start on a running count of journal bytes. The count begins at shard startup and spans all files.
    at: u64,
}

impl TailMemory {
    pub fn push(&mut self, slot: Slot, lsn: Lsn, len: usize) {
        if lsn.chunk != self.chunk {
            let len = usize::try_from(self.end - self.chunk_at).unwrap_or(usize::MAX / 2);
            self.chunk_at += sectors(len) as u64;
            self.chunk = lsn.chunk;
            self.end = self.chunk_at + CHUNK_HEADER_BYTES as u64;
        }
        self.held.push_back(TailMemoryEntry { slot, lsn, at: self.end });
        self.end += (ENTRY_HEADER_BYTES + len) as u64;
    }

    pub fn bytes(&self) -> u64 {
        let Some(oldest) = self.held.front() else { return 0 };
        self.end - oldest.at + BOOKKEEPING_BYTES * self.held.len() as u64
    }

    pub fn oldest(&self) -> Option<TailMemoryEntry> {
        self.held.front().copied()
    }

    pub fn pop(&mut self) {
        self.held.pop_front();
    }
}
