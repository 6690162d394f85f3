//! Remembers the byte range of each write in the journal files. This module does no I/O.
//!
//! A full journal file may become a segment. With these ranges, the segment's index can be built without reading the
//! file.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};

use super::LogPosition;
use crate::log::disk::{FileNo, SECTOR};

/// The byte ranges of all writes in one journal file. Available only for files that were started after the last
/// restart.
#[derive(Debug)]
pub(in crate::log) struct FilledFile {
    pub file: FileNo,
    /// Sequence number of the file's first chunk.
    first: u64,
    /// The end position of each chunk in the file.
    ends: Vec<u64>,
}

impl FilledFile {
    /// Returns the sequence numbers of the file's chunks.
    pub fn chunks(&self) -> RangeInclusive<u64> {
        self.first..=self.first + self.ends.len() as u64 - 1
    }

    /// Returns the byte range that chunk `sequence` occupies in the file.
    pub fn place(&self, sequence: u64) -> Range<u64> {
        let at = (sequence - self.first) as usize;
        at.checked_sub(1).map_or(SECTOR as u64, |before| self.ends[before])..self.ends[at]
    }
}

/// Remembers where each write lies in the recent journal files, oldest file first. A file is forgotten when `take_full`
/// returns it, or when the journal no longer needs it.
#[derive(Debug, Default)]
pub(super) struct ChunkRanges(VecDeque<FilledFile>);

impl ChunkRanges {
    /// Records that the journal write numbered `sequence` starts at `at`, and ends at byte `end` of the same file.
    pub fn on_sealed(&mut self, sequence: u64, at: LogPosition, end: u64) {
        if at.position == SECTOR as u64 {
            self.0.push_back(FilledFile { file: at.file, first: sequence, ends: Vec::new() });
        }
        if let Some(last) = self.0.back_mut() {
            last.ends.push(end);
        }
    }

    /// Removes and returns the oldest file, once its successor's first write is durable. Until then, the journal could
    /// append to the oldest file again after a crash.
    ///
    /// `flushed` is the sequence number of the last durable write.
    pub fn take_full(&mut self, flushed: u64) -> Option<FilledFile> {
        self.0.get(1).filter(|next| next.first <= flushed)?;
        self.0.pop_front()
    }

    /// Stops tracking the files before `file`.
    pub fn release(&mut self, file: FileNo) {
        self.0.retain(|filled| filled.file >= file);
    }
}
