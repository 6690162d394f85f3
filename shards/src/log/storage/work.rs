//! The work in progress on one log's files. This module does no I/O.
//!
//! A log has at most one piece of work in progress, which keeps its file changes in the order of its journal entries.
//! The log's in-memory state is updated only after the whole piece has succeeded. Work that fails because the disk is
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
const AMENDS_MAX: usize = 16;

/// A piece of work on the files of one log, and its progress.
#[derive(Debug)]
pub(super) enum Work {
    /// Batches are being written to the active segment or to a new one, or their journal file is being
    /// hard-linked as a segment.
    Move(Move),
    /// The files in the log's folder are being listed.
    List,
    /// The index of the active segment is being read.
    LoadIndex,
    /// A segment is being scanned to find the file position at which to truncate it.
    Seek(Box<Seek>),
    /// Files are being removed and truncated.
    Amend(Amend),
    RemoveFolder,
    /// The log has no disk operation in flight. It waits for one of these:
    ///
    /// - the removal of the partition's old folder
    /// - the end of a compaction
    /// - a journal file that it can hard-link as a segment
    /// - the end of the journal replay
    /// - the creation of the journal's next file, after a failed attempt
    Wait,
}

/// Batches that are being written to a segment.
#[derive(Debug)]
pub(super) struct Move {
    /// Journal position of the last batch in this write.
    pub upto: Lsn,
    pub end: Offset,
    /// The segment's metadata as it will be after the write.
    pub segment: SegmentMeta,
    pub is_new: bool,
    pub index: GrowingIndex,
    pub under_way: usize,
    pub failed: Option<DiskError>,
}

/// A scan for the file position at which to truncate a segment. It looks for the first frame that extends past the
/// offset `end`.
#[derive(Debug)]
pub(super) struct Seek {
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
    pub is_index_loaded: bool,
}

#[derive(Debug)]
pub(super) struct Amend {
    pub todo: VecDeque<Amendment>,
    pub under_way: usize,
    pub failed: Option<(FileName, DiskError)>,
    pub then: Then,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Amendment {
    Remove(FileName),
    Cut(FileName, u64),
    /// Removes a segment that is a hard-linked journal file. Once no segment links to the file, the journal gets the
    /// file back and may recycle it.
    Return(SegmentName),
    /// Creates an [`end_mark`], an empty file that records where a hard-linked journal file logically ends.
    MarkEnd(SegmentName),
    Sync(SegmentName),
    /// Syncs the partition folder that contains this segment.
    SyncFolder(SegmentName),
}

/// Parses the name of an *end mark*, or returns `None` if `file` is not one. `bytes` is the file's size.
///
/// A segment that is a hard-linked journal file cannot be shortened on disk. If the log is truncated within such a
/// segment, an end mark records the new end, in case the log must be rebuilt without a checkpoint. The mark is an empty
/// index file, named after the segment's generation and new end offset.
///
/// An end mark is needed only when committed records are lost, as in an unclean election. The mark is kept until the
/// partition's folder is deleted, because a removed segment may reappear after a crash.
pub(super) fn end_mark(file: FileName, bytes: u64) -> Option<SegmentName> {
    match file {
        FileName::Index(name) if name.is_adopted() && bytes == 0 => Some(name),
        _ => None,
    }
}

/// The update to a log's in-memory state that is applied once a set of file changes is complete.
#[derive(Debug)]
pub(super) enum Then {
    Tidied,
    /// The compacted segments of a rebuilt log have been synced. The older files that they replace may now be removed.
    Secured,
    /// The partial data of a failed write has been removed.
    Cleared,
    IndexLoaded(GrowingIndex),
    /// The segment files now reflect a truncation or a new log start. The fields hold the log's new state.
    Noted {
        lsn: Lsn,
        segments: Vec<SegmentMeta>,
        start: Offset,
        end: Offset,
        grows: Growth,
    },
}

/// Whether batches may be appended to the last segment once a truncation or a new log start is applied.
#[derive(Debug)]
pub(super) enum Growth {
    /// Nothing changes: if the active segment still exists, it stays active.
    AsBefore,
    /// The last segment was truncated, and this is its new index. Batches may be appended unless the segment was
    /// written by compaction.
    Cut(GrowingIndex),
    /// No batch may be appended. This happens during journal replay, if the segment file already ends before the
    /// truncation point. A later journal entry will truncate or remove the file.
    Closed,
}

impl Amend {
    pub fn new(todo: VecDeque<Amendment>, then: Then) -> Self {
        Self { todo, under_way: 0, failed: None, then }
    }

    pub fn next(&mut self) -> Option<Amendment> {
        if self.under_way >= AMENDS_MAX || self.failed.is_some() {
            return None;
        }
        let next = self.todo.pop_front()?;
        self.under_way += 1;
        Some(next)
    }

    pub fn is_done(&self) -> bool {
        self.under_way == 0 && (self.todo.is_empty() || self.failed.is_some())
    }
}

impl Seek {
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
            is_index_loaded: false,
        }
    }
}
