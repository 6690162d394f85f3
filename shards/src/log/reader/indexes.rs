//! An in-memory cache of segment indexes, with a memory budget. This module does no I/O.
//!
//! A cached index can grow beyond what its index file contains. `note_moved` adds entries for newly written frames, and
//! reads add entries for the frames that they scan. A missing or wrong index is thus rebuilt as a side effect of
//! ordinary reads, without a separate scan.

use std::collections::BTreeMap;
use std::ops::Range;

use super::super::disk::SegmentName;
use super::super::segment::index::{Index, IndexBuilder, IndexEntry};
use super::super::segment::scan::{FIRST_FRAME, Frame};
use super::ReadJobId;

/// Memory that an index takes up in addition to its entries, in bytes.
const OVERHEAD_BYTES: usize = 256;

#[derive(Debug)]
pub(super) struct IndexCache {
    all: BTreeMap<SegmentName, IndexCacheEntry>,
    by_use: BTreeMap<u64, SegmentName>,
    uses: u64,
    bytes: usize,
    bytes_max: usize,
}

#[derive(Debug)]
enum IndexCacheEntry {
    Loading { serial: u64, waiters: Vec<ReadJobId> },
    Ready(Box<CachedIndex>),
}

#[derive(Debug)]
struct CachedIndex {
    index: Index,
    builder: IndexBuilder,
    /// Byte position in the segment up to which all frames have been indexed.
    covered: u64,
    used: u64,
    /// This index's share of the memory total in `IndexCache::bytes`.
    charged: usize,
}

impl CachedIndex {
    fn new(index: Index) -> Self {
        let covered = index.entries().last().map_or(FIRST_FRAME, |e| e.position);
        let builder = IndexBuilder::resume(&index, i64::MIN);
        Self { index, builder, covered, used: 0, charged: 0 }
    }
}

impl IndexCache {
    pub fn new(bytes_max: usize) -> Self {
        Self { all: BTreeMap::new(), by_use: BTreeMap::new(), uses: 0, bytes: 0, bytes_max }
    }

    /// Returns the index of a segment if it is in memory.
    pub fn get(&mut self, name: SegmentName) -> Option<&Index> {
        let IndexCacheEntry::Ready(cached) = self.all.get_mut(&name)? else { return None };
        self.by_use.remove(&cached.used);
        self.uses += 1;
        cached.used = self.uses;
        self.by_use.insert(self.uses, name);
        Some(&cached.index)
    }

    /// Registers `job` as waiting for an index that is not in memory. Returns `true` if no other job waits for the
    /// index, in which case the caller must load it.
    pub fn wait(&mut self, name: SegmentName, serial: u64, job: ReadJobId) -> bool {
        match self.all.get_mut(&name) {
            Some(IndexCacheEntry::Loading { waiters, .. }) => {
                waiters.push(job);
                false
            }
            Some(IndexCacheEntry::Ready(_)) => unreachable!("a job waits for what is not there"),
            None => {
                self.all.insert(name, IndexCacheEntry::Loading { serial, waiters: vec![job] });
                true
            }
        }
    }

    /// Registers the load of an index that no job waits for. Returns `false` if the index is there or on its way.
    pub fn expect(&mut self, name: SegmentName, serial: u64) -> bool {
        let is_new = !self.all.contains_key(&name);
        self.all.entry(name).or_insert(IndexCacheEntry::Loading { serial, waiters: Vec::new() });
        is_new
    }

    /// Whether this segment's index is being loaded by the disk read with serial number `wanted`. Returns `false` for
    /// an abandoned read.
    pub fn is_loading(&self, name: SegmentName, wanted: u64) -> bool {
        matches!(self.all.get(&name), Some(IndexCacheEntry::Loading { serial, .. }) if *serial == wanted)
    }

    /// Adds an index that was loaded. Returns the jobs that waited for it.
    pub fn insert(&mut self, name: SegmentName, index: Index) -> Vec<ReadJobId> {
        let cached = CachedIndex::new(index);
        let before = self.all.insert(name, IndexCacheEntry::Ready(Box::new(cached)));
        let Some(IndexCacheEntry::Loading { waiters, .. }) = before else {
            panic!("an index is loaded only when it is not there")
        };
        self.uses += 1;
        self.by_use.insert(self.uses, name);
        let uses = self.uses;
        self.change(name, |cached| cached.used = uses);
        waiters
    }

    /// Extends a segment's cached index after batches were moved from the journal into the segment.
    ///
    /// - `part`: the byte range of the new batches.
    /// - `entries`: the index entries for the new batches.
    pub fn note_moved(
        &mut self,
        name: SegmentName,
        part: Range<u64>,
        max_timestamp_ms: i64,
        entries: &[IndexEntry],
    ) {
        self.change(name, |cached| {
            // If there were a gap before the new entries, searches would skip the frames in the gap.
            if cached.covered < part.start || cached.covered >= part.end {
                return;
            }
            for entry in entries.iter().filter(|e| e.position >= cached.covered) {
                let before = cached.index.entries().last().map_or(i64::MIN, |e| e.timestamp_before_ms);
                let timestamp_before_ms = entry.timestamp_before_ms.max(before);
                cached.index.push(IndexEntry { timestamp_before_ms, ..*entry });
            }
            cached.covered = part.end;
            cached.builder =
                IndexBuilder::resume(&cached.index, max_timestamp_ms.max(cached.builder.max_timestamp_ms()));
        });
    }

    /// Extends a segment's cached index with one on-disk batch, `frame`. Returns `false` and does nothing unless the
    /// batch directly follows the indexed part of the segment.
    ///
    /// `max_timestamp_ms` is an upper bound for the batch's timestamps.
    pub fn note_frame(&mut self, name: SegmentName, frame: &Frame, max_timestamp_ms: i64) -> bool {
        let Some(IndexCacheEntry::Ready(cached)) = self.all.get_mut(&name) else { return false };
        if cached.covered != frame.position {
            return false;
        }
        cached.covered = frame.end_position();
        let entry = cached.builder.add(frame.base, frame.position, max_timestamp_ms);
        if let Some(entry) = entry {
            self.change(name, |cached| cached.index.push(entry));
        }
        true
    }

    /// Removes the index entries of the batches at or after byte `position` of the segment.
    pub fn truncate(&mut self, name: SegmentName, position: u64) {
        self.change(name, |cached| {
            cached.index.truncate(position);
            // The frames between the last entry and `position` are scanned once more, for their timestamps.
            let kept = CachedIndex::new(std::mem::take(&mut cached.index));
            *cached = CachedIndex { used: cached.used, charged: cached.charged, ..kept };
        });
    }

    /// Drops an index. If it is still being loaded, the result will be ignored.
    pub fn forget(&mut self, name: SegmentName) {
        if let Some(IndexCacheEntry::Ready(cached)) = self.all.remove(&name) {
            self.by_use.remove(&cached.used);
            self.bytes -= cached.charged;
        }
    }

    /// Returns the segments in `within` whose indexes are cached or being loaded.
    pub fn of_log(&self, within: Range<SegmentName>) -> Vec<SegmentName> {
        self.all.range(within).map(|(name, _)| *name).collect()
    }

    /// Modifies a cached index. If the budget is then exceeded, evicts other indexes, least recently used first.
    fn change(&mut self, name: SegmentName, change: impl FnOnce(&mut CachedIndex)) {
        let Some(IndexCacheEntry::Ready(cached)) = self.all.get_mut(&name) else { return };
        change(cached);
        let charge = cached.index.memory_bytes() + OVERHEAD_BYTES;
        self.bytes = self.bytes - cached.charged + charge;
        cached.charged = charge;
        while self.bytes > self.bytes_max {
            let oldest = self.by_use.values().find(|&&other| other != name).copied();
            let Some(oldest) = oldest else { break };
            self.forget(oldest);
        }
    }

    /// Returns the memory that all indexes take up, in bytes, as charged to the budget.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    #[cfg(test)]
    pub fn len(&self) -> usize {
        self.all.len()
    }
}
