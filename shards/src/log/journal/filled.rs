//! This module tracks the chunk positions in each journal file, so that a full file can become a segment without being
//! read. The module does no I/O.

use std::collections::VecDeque;
use std::ops::{Range, RangeInclusive};

use super::LogPosition;
use crate::log::disk::{FileNo, SECTOR};

/// The chunk positions in one journal file. A file is tracked only if its first chunk was written after the last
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

/// The chunk positions of recent journal files, oldest file first. A file is added with its first chunk, and removed by
/// `take_full` or `release`.
#[derive(Debug, Default)]
pub(super) struct Filling(VecDeque<FilledFile>);

impl Filling {
    /// Records where the chunk with the number `sequence` lies. `at` is its file and start position, and `end` is its
    /// end position in that file.
    pub fn on_sealed(&mut self, sequence: u64, at: LogPosition, end: u64) {
        if at.position == SECTOR as u64 {
            self.0.push_back(FilledFile { file: at.file, first: sequence, ends: Vec::new() });
        }
        if let Some(last) = self.0.back_mut() {
            last.ends.push(end);
        }
    }

    /// Removes and returns the oldest file if it is full. A file counts as full once the next file's first chunk is
    /// durable. Until then, the journal could resume writing in the file after a crash.
    pub fn take_full(&mut self, flushed: u64) -> Option<FilledFile> {
        self.0.get(1).filter(|next| next.first <= flushed)?;
        self.0.pop_front()
    }

    /// Stops tracking the files before `file`.
    pub fn release(&mut self, file: FileNo) {
        self.0.retain(|filled| filled.file >= file);
    }
}
