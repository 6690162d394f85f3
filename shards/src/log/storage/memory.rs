//! The memory that recent batches of all logs take up, and the order in which they are evicted, oldest first.
//!
//! Batches share the memory blocks that the journal has written, which also contain headers
//! and padding. A block is freed only when none of its batches is kept any more. So the memory
//! in use is computed as the length of the journal from the oldest kept batch to the newest.

use std::collections::VecDeque;

use crate::log::journal::chunk::{CHUNK_HEADER_BYTES, ENTRY_HEADER_BYTES, sectors};
use crate::log::{Lsn, Slot};

/// Memory that a kept batch takes up in addition to its bytes: its entries in the log's tail and in [`Memory`].
const BOOKKEEPING_BYTES: u64 = 128;

#[derive(Debug, Default)]
pub(super) struct Memory {
    held: VecDeque<Held>,
    /// Position of the end of the newest batch. Positions count journal bytes, and begin at 0 when the shard starts.
    end: u64,
    /// Sequence number of the journal chunk that holds the newest batch.
    chunk: u64,
    /// Start position of the newest batch's journal chunk, in journal bytes since the shard started.
    chunk_at: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Held {
    pub slot: Slot,
    pub lsn: Lsn,
    /// Start position of the batch, in journal bytes since the shard started.
    at: u64,
}

impl Memory {
    pub fn push(&mut self, slot: Slot, lsn: Lsn, len: usize) {
        if lsn.chunk != self.chunk {
            let len = usize::try_from(self.end - self.chunk_at).unwrap_or(usize::MAX / 2);
            self.chunk_at += sectors(len) as u64;
            self.chunk = lsn.chunk;
            self.end = self.chunk_at + CHUNK_HEADER_BYTES as u64;
        }
        self.held.push_back(Held { slot, lsn, at: self.end });
        self.end += (ENTRY_HEADER_BYTES + len) as u64;
    }

    pub fn bytes(&self) -> u64 {
        let Some(oldest) = self.held.front() else { return 0 };
        self.end - oldest.at + BOOKKEEPING_BYTES * self.held.len() as u64
    }

    pub fn oldest(&self) -> Option<Held> {
        self.held.front().copied()
    }

    pub fn pop(&mut self) {
        self.held.pop_front();
        if self.held.is_empty() {
            self.held.shrink_to(1024);
        }
    }
}
