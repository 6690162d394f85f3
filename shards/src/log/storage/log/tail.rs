//! The newest batches of a log, which are kept in memory.

use std::ops::{Deref, Range};

use bytes::Bytes;

use crate::batch;
use crate::ids::Offset;
use crate::log::Lsn;
use crate::log::journal::chunk::EntryPlace;
use crate::log::storage::api::ReadRequest;
use crate::log::storage::paged::PagedQueue;
use crate::time::Instant;

/// The batches extend to the log end offset, and include every batch that is not yet written to a segment.
#[derive(Debug, Default)]
pub struct Tail {
    batches: PagedQueue<TailBatch>,
    /// Number of batches at the front that are also in a segment.
    moved: usize,
    unmoved_bytes: u64,
}

/// A batch that is kept in memory.
#[derive(Clone, Debug)]
pub struct TailBatch {
    pub base: Offset,
    /// The offset after the batch's last offset.
    pub next: Offset,
    /// The largest timestamp of this batch and all earlier ones, in ms since
    /// the epoch. It never decreases, so that `tail` can be searched by it.
    pub max_timestamp_ms: i64,
    /// The largest timestamp of this batch alone, in ms since the epoch, as computed by [`batch::max_timestamp_ms`].
    pub timestamp_ms: i64,
    /// When the batch was appended or replayed.
    pub arrived: Instant,
    pub lsn: Lsn,
    /// Not set for a replayed batch, whose file is never adopted.
    pub place: EntryPlace,
    pub bytes: Bytes,
}

impl Deref for Tail {
    type Target = PagedQueue<TailBatch>;

    fn deref(&self) -> &Self::Target {
        &self.batches
    }
}

impl Tail {
    /// Returns the batches that are not yet written to a segment.
    pub fn unmoved(&self) -> impl DoubleEndedIterator<Item = &TailBatch> + ExactSizeIterator + Clone {
        self.batches.iter_from(self.moved)
    }

    pub fn first_unmoved(&self) -> Option<&TailBatch> {
        self.batches.get(self.moved)
    }

    pub fn unmoved_bytes(&self) -> u64 {
        self.unmoved_bytes
    }

    #[inline]
    pub(super) fn push(&mut self, batch: TailBatch) {
        let before = self.batches.back().map_or(i64::MIN, |b| b.max_timestamp_ms);
        // The producer may have left out the largest timestamp. It cannot
        // be added to the header, since the CRC covers this field.
        let timestamp_ms = match batch.timestamp_ms {
            known_ms @ 0.. => known_ms,
            _ => batch::parse_header(&batch.bytes).map_or(-1, |h| batch::max_timestamp_ms(&h, &batch.bytes)),
        };
        self.unmoved_bytes += batch.bytes.len() as u64;
        self.batches.push_back(TailBatch {
            max_timestamp_ms: timestamp_ms.max(before),
            timestamp_ms,
            ..batch
        });
    }

    /// Returns the offsets before `end` of a batch of records that reaches over it.
    pub fn straddling(&self, end: Offset) -> Option<Range<Offset>> {
        let batch = self.batches.get(self.batches.partition_point(|batch| batch.next <= end))?;
        let has_records = || batch::parse_header(&batch.bytes).is_ok_and(|header| header.records > 0);
        (batch.base < end && has_records()).then_some(batch.base..end)
    }

    /// Removes the batches that end after `end`.
    pub(super) fn truncate(&mut self, end: Offset) {
        let kept = self.batches.partition_point(|batch| batch.next <= end);
        for batch in self.batches.iter_from(kept.max(self.moved)) {
            self.unmoved_bytes -= batch.bytes.len() as u64;
        }
        self.batches.truncate(kept);
        self.moved = self.moved.min(kept);
    }

    /// Marks the batches up to `lsn` as written to a segment. Returns the total size of the newly marked batches, in
    /// bytes.
    pub fn mark_moved_upto(&mut self, lsn: Lsn) -> u64 {
        let moved = self.batches.partition_point(|batch| batch.lsn <= lsn).max(self.moved);
        let bytes = self.batches.range(self.moved..moved).map(|batch| batch.bytes.len() as u64).sum();
        self.moved = moved;
        self.unmoved_bytes -= bytes;
        bytes
    }

    /// Evicts the batch at journal position `lsn` from memory. Batches must be evicted oldest first.
    ///
    /// Returns `Some` if the batch was evicted or was already gone. Returns `None` if the batch must stay because it is
    /// not yet in a segment.
    pub fn evict(&mut self, lsn: Lsn) -> Option<()> {
        match self.batches.front() {
            Some(front) if front.lsn == lsn => {
                if self.moved == 0 {
                    return None;
                }
                self.moved -= 1;
                self.batches.pop_front();
                if self.batches.front().is_none() {
                    self.batches = PagedQueue::default();
                }
                Some(())
            }
            // A truncation or a compaction has already removed the batch.
            _ => Some(()),
        }
    }

    /// Drops the in-memory batches before offset `end`, such as those that compaction has rewritten on disk. Batches
    /// that are not yet in a segment stay.
    ///
    /// The shard's memory accounting does not shrink until normal eviction reaches the dropped batches.
    pub fn evict_before(&mut self, end: Offset) {
        let count = self.batches.partition_point(|batch| batch.next <= end).min(self.moved);
        (0..count).for_each(|_| drop(self.batches.pop_front()));
        self.moved -= count;
    }

    /// Fills `parts` with the requested batches from memory, starting with the batch that contains `wanted.from`.
    pub fn find(&self, wanted: ReadRequest, parts: &mut Vec<Bytes>) {
        let is_before = |batch: &TailBatch| batch.next <= wanted.from;
        // Most readers want the newest batches, and a binary search would touch cold memory.
        let newer = self.batches.iter_from(0).rev().take(4).position(is_before);
        let first =
            newer.map_or_else(|| self.batches.partition_point(is_before), |newer| self.batches.len() - newer);
        let mut bytes = 0;
        for batch in self.batches.iter_from(first) {
            bytes += batch.bytes.len();
            let fits = bytes <= wanted.bytes_max || (parts.is_empty() && wanted.first_whole);
            if batch.next > wanted.below || !fits {
                break;
            }
            parts.push(batch.bytes.clone());
        }
    }
}
