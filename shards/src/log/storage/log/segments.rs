//! The segments of a log, and which of their files have changes that may not be durable.

use std::ops::{Deref, Range};

use crate::ids::Offset;
use crate::log::disk::SegmentName;
use crate::log::segment::SegmentMeta;
use crate::log::storage::index::GrowingIndex;
use crate::stats::StorageStats;

/// A log's segments, ordered by base offset.
#[derive(Debug, Default)]
pub struct Segments {
    list: Vec<SegmentMeta>,
    bytes: u64,
    /// The index file of the last segment while that is *active*, which means that batches may be appended to it. Only
    /// the process that has begun a segment appends to it, and only until a truncation (rule R62).
    active: Option<GrowingIndex>,
}

impl Deref for Segments {
    type Target = [SegmentMeta];

    fn deref(&self) -> &[SegmentMeta] {
        &self.list
    }
}

impl Segments {
    pub fn new(list: Vec<SegmentMeta>) -> Self {
        Self { bytes: bytes_of(&list), list, active: None }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    pub fn position(&self, name: &SegmentName) -> Option<usize> {
        let at = self.binary_search_by_key(&name.base, |segment| segment.base).ok();
        at.filter(|&at| self[at].generation == name.generation)
    }

    pub fn active(&self) -> Option<&SegmentMeta> {
        self.active.as_ref().and(self.last())
    }

    pub fn active_index(&self) -> Option<&GrowingIndex> {
        self.active.as_ref()
    }

    /// Lets batches be appended to the last segment, unless it was compacted or adopted.
    pub fn open_last(&mut self, index: GrowingIndex) {
        self.active = self.last().filter(|last| last.generation == 0).map(|_| index);
    }

    /// Has no effect if the segment was closed meanwhile.
    pub fn set_index(&mut self, index: GrowingIndex) {
        self.active = self.active.as_ref().map(|_| index);
    }

    pub fn close_last(&mut self) {
        self.active = None;
    }

    /// Replaces some segments, also in the shard's `counts`. A segment that becomes the last one is closed.
    pub fn splice(&mut self, counts: &mut StorageStats, range: Range<usize>, by: &[SegmentMeta]) {
        let (added, removed) = (bytes_of(by), bytes_of(&self[range.clone()]));
        self.bytes = self.bytes + added - removed;
        counts.segment_bytes = counts.segment_bytes + added - removed;
        counts.segments = counts.segments + by.len() as u64 - range.len() as u64;
        let last = self.last().map(|last| last.base);
        self.list.splice(range, by.iter().copied());
        self.active.take_if(|_| self.list.last().map(|last| last.base) != last);
    }
}

pub(super) fn bytes_of(segments: &[SegmentMeta]) -> u64 {
    segments.iter().map(|segment| segment.bytes).sum()
}

/// What has changed in a log's folder since it was last synced.
#[derive(Debug, Default)]
pub struct Unsynced {
    /// Base offset of the first segment that may have unsynced bytes.
    pub from: Option<Offset>,
    /// Whether files were created or removed.
    pub folder: bool,
}

impl Unsynced {
    pub fn add(&mut self, segment: &SegmentMeta) {
        self.from = Some(self.from.map_or(segment.base, |from| from.min(segment.base)));
    }
}
