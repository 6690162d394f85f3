//! The segments of a log: files that hold its batches in order, each with a sparse index. This module does no I/O.

pub mod format;
pub mod index;
pub mod scan;
#[cfg(test)]
mod tests;

use crate::ids::Offset;

/// A segment's metadata, available without reading its file.
///
/// The segments of a log are ordered by `base`; each ends at or before the base offset of the next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentMeta {
    /// The segment's base offset, which is part of its file name. No record in the segment has a lower offset.
    pub base: Offset,
    /// The offset after the segment's last record; equal to `base` if there is no record.
    pub end: Offset,
    /// Compaction generation of the segment; see [`super::disk::SegmentName`].
    pub generation: u32,
    /// The segment's logical length in bytes, including its header. Any bytes in the file past this length are ignored.
    pub bytes: u64,
    /// The largest timestamp of the segment's records, in ms since the Unix epoch.
    pub max_timestamp_ms: i64,
    /// When the segment's first batch was appended, in ms since the Unix epoch.
    pub begun_ms: i64,
}

impl SegmentMeta {
    /// Whether the segment is a hard link to a journal file; see [`super::adopted`].
    pub fn is_adopted(&self) -> bool {
        self.generation >= super::disk::ADOPTED
    }

    /// Whether `bytes` begin an earlier file that had this segment's `name` (rule R62b).
    pub(in crate::log) fn succeeds(&self, name: super::disk::SegmentName, bytes: &[u8]) -> bool {
        // An adopted segment's header is made up when its layout is rebuilt.
        !self.is_adopted() && format::SegmentHeader { name, begun_ms: self.begun_ms }.succeeds(bytes)
    }

    /// Returns how many times the segment's records were compacted. Only compaction leaves gaps between offsets.
    pub fn compactions(&self) -> u32 {
        if self.is_adopted() { 0 } else { self.generation }
    }
}
