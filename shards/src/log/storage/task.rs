//! The work in progress on one log's files. This module does no I/O.
//!
//! A log has at most one task in progress. This rule ensures that the files change in the order of the journal entries.
//! The log's in-memory state is updated only after the whole task has succeeded. A task that fails because the disk is
//! full can therefore simply be retried.

use std::collections::VecDeque;

use super::index::GrowingIndex;
use crate::ids::Offset;
use crate::log::Lsn;
use crate::log::disk::{DiskError, FileName, SegmentName};
use crate::log::segment::SegmentMeta;
use crate::log::segment::format::SEGMENT_HEADER_BYTES;
use crate::log::segment::index::Index;

/// Limit on concurrent removals and truncations for one log.
const FILE_CHANGES_MAX: usize = 16;

/// Number of bytes per disk read when scanning a segment to find where to truncate it.
pub(super) const SEEK_BYTES: usize = 256 * 1024;

/// A piece of work on the files of one log, and its progress.
#[derive(Debug)]
pub(super) enum LogTask {
    /// Batches are being moved from the journal into a segment. Usually the batches are copied. For a high-volume log,
    /// a full journal file may be hard-linked as a new segment instead.
    Move(SegmentMove),
    /// The files in the log's folder are being listed.
    List,
    /// A segment is being scanned to find the file position at which to truncate it.
    Seek(Box<TruncationScan>),
    /// The log's files are being removed, truncated or synced, for example to apply a truncation or a new log start.
    FileChanges(FileChanges),
    RemoveFolder,
    /// The log has no disk operation in flight, and is blocked until one of these events:
    ///
    /// - The partition's old folder is removed.
    /// - A compaction ends.
    /// - A journal file becomes available to hard-link as a segment.
    /// - The journal replay ends.
    /// - The disk has room again.
    Wait,
}

/// Batches that are being written to a segment.
#[derive(Debug)]
pub(super) struct SegmentMove {
    /// Journal position of the last batch that is being moved into the segment.
    pub upto: Lsn,
    pub end: Offset,
    /// The segment's metadata as it will be after the write.
    pub segment: SegmentMeta,
    pub is_new: bool,
    pub index: GrowingIndex,
    pub in_flight: usize,
    pub failed: Option<DiskError>,
}

/// A scan for the file position at which to truncate a segment. It looks for the first frame that extends past the
/// offset `end`.
#[derive(Debug)]
pub(super) struct TruncationScan {
    /// Position of the journal entry that records the truncation.
    pub lsn: Lsn,
    pub end: Offset,
    /// Index of the segment in the log's list of segments.
    pub at: usize,
    pub index: Index,
    /// Position in the file from which to read next.
    pub position: u64,
    pub need: usize,
    /// The base offset that the index gives for the first scanned batch. If the batch has a different offset, the index
    /// is wrong. The value is `None` if the scan began at the start of the segment.
    pub hint: Option<Offset>,
    /// End offset of the last frame that was scanned, or `None` if there is none yet.
    pub reached: Option<Offset>,
    /// Whether damaged bytes were skipped since that frame.
    pub is_in_damage: bool,
    pub is_index_loaded: bool,
}

#[derive(Debug)]
pub(super) struct FileChanges {
    pub todo: VecDeque<FileChange>,
    pub in_flight: usize,
    pub failed: Option<(FileName, DiskError)>,
    pub then: FileChangeEffect,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum FileChange {
    Remove(FileName),
    Cut(FileName, u64),
    /// Removes a segment that began as a hard link to a journal file. The journal may reuse the file once no other
    /// segment links to it.
    Return(SegmentName),
    /// Records the truncation of a segment that cannot be shortened on disk, because it is a hard link to a journal
    /// file. The record is an empty file whose name holds the new end offset; see [`end_mark`].
    MarkEnd(SegmentName),
    Sync(SegmentName),
    /// Syncs the partition folder that contains this segment.
    SyncFolder(SegmentName),
}

/// Returns the parsed name of `file` if the file is an *end mark*. `bytes` is the file's size.
///
/// A segment that is a hard link to a journal file cannot be shortened on disk. Its truncation is recorded by an end
/// mark: an empty index file named after the segment's generation and new end offset. A recovery without a checkpoint
/// needs this mark. Only a loss of committed records, as in an unclean election, causes such a truncation.
///
/// A mark stays until the partition's folder is deleted. Otherwise a crash that undoes the segment's removal would
/// bring the truncated records back.
pub(super) fn end_mark(file: FileName, bytes: u64) -> Option<SegmentName> {
    match file {
        FileName::Index(name) if name.is_adopted() && bytes == 0 => Some(name),
        _ => None,
    }
}

/// The update to a log's in-memory state that is applied once a set of file changes is complete.
#[derive(Debug)]
pub(super) enum FileChangeEffect {
    /// The stray files are gone. `cut` is the first segment that may have been shortened, which is not durable yet.
    CleanedUp { cut: Option<SegmentMeta> },
    /// The compacted segments are now synced, so the files that they replace may be removed. Only a log that was
    /// recovered without a checkpoint needs this step.
    CompactedSynced,
    /// The partial data from a failed write is now removed, so the log no longer needs that cleanup.
    Cleared,
    /// A truncation or a new log start is now applied to the files. The fields hold the log's new state.
    NoteApplied {
        lsn: Lsn,
        segments: Vec<SegmentMeta>,
        start: Offset,
        end: Offset,
        grows: ActiveSegmentEffect,
    },
}

/// How a truncation or a new log start affects appends to the log's last segment.
#[derive(Debug)]
pub(super) enum ActiveSegmentEffect {
    /// No segment was shortened. The active segment, if it still exists, keeps accepting appends.
    AsBefore,
    /// The file of the last segment was truncated, and accepts no appends.
    Cut,
    /// The last segment was truncated without its file, because that is damaged or shorter already.
    Closed,
}

impl FileChanges {
    pub fn new(todo: VecDeque<FileChange>, then: FileChangeEffect) -> Self {
        Self { todo, in_flight: 0, failed: None, then }
    }

    pub fn next(&mut self) -> Option<FileChange> {
        if self.in_flight >= FILE_CHANGES_MAX || self.failed.is_some() {
            return None;
        }
        let next = self.todo.pop_front()?;
        self.in_flight += 1;
        Some(next)
    }

    pub fn is_done(&self) -> bool {
        self.in_flight == 0 && (self.todo.is_empty() || self.failed.is_some())
    }
}

impl TruncationScan {
    /// Begins a scan for the file position of offset `end`. `at` is the segment's index in the log's list of segments.
    pub fn new(lsn: Lsn, end: Offset, at: usize) -> Self {
        Self {
            lsn,
            end,
            at,
            index: Index::default(),
            position: SEGMENT_HEADER_BYTES as u64,
            need: 0,
            hint: None,
            reached: None,
            is_in_damage: false,
            is_index_loaded: false,
        }
    }
}
