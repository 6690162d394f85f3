//! Keeps the segments that compaction or a rewrite has replaced, until no checkpoint references them.

use std::time::Duration;

use super::core::StorageCore;
use super::disk_queue::StorageOp;
use crate::ids::{Offset, PartitionId};
use crate::log::disk::{DiskOp, FileName, SegmentName};
use crate::time::Instant;

/// Maximum delay between a compaction and the start of the next checkpoint. The files that the compaction replaced can
/// be removed only after a checkpoint, so this delay limits how long they occupy the disk.
const OBSOLETE_WAIT_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct ObsoleteSegments {
    /// Segments that compaction has replaced, but that the last checkpoint still references.
    obsolete: Vec<ObsoleteSegment>,
    /// Segments that compaction has replaced and that the checkpoint in progress does not reference. They are removed
    /// when that checkpoint completes.
    removable: Vec<ObsoleteSegment>,
    /// When to begin the checkpoint that lets the `obsolete` segments be removed.
    due: Option<Instant>,
}

/// A segment that compaction has replaced and that waits to be removed.
#[derive(Clone, Copy, Debug)]
pub(super) struct ObsoleteSegment {
    pub name: SegmentName,
    pub end: Offset,
}

impl ObsoleteSegments {
    /// Schedules a segment for removal after compaction has replaced it. The files stay on disk while a checkpoint
    /// references them. `end` is the segment's end offset.
    pub fn add(&mut self, now: Instant, name: SegmentName, end: Offset) {
        self.obsolete.push(ObsoleteSegment { name, end });
        self.due.get_or_insert(now + OBSOLETE_WAIT_MAX);
    }

    /// Has the replaced segments removed as soon as possible.
    pub fn hurry(&mut self, now: Instant) {
        self.due = self.due.map(|due| due.min(now));
    }

    /// Whether an evacuated segment is yet to be removed.
    pub fn has_adopted(&self) -> bool {
        self.obsolete.iter().chain(&self.removable).any(|old| old.name.is_adopted())
    }

    /// Returns the files that compaction has replaced and that lie wholly outside the log's offsets, `start..end`. The
    /// caller must remove these files at once, without waiting for a checkpoint:
    ///
    /// - A new segment may reuse the name of a file past the log's end.
    /// - A file before the log's start would show up as an offset gap in a recovery without a checkpoint. Its removal
    ///   must be durable before the journal discards the entry that advanced the start. The same holds for the removal
    ///   of the file that replaced it.
    ///
    /// The early removal is safe, because recovery replays the truncation or new log start that made the files
    /// obsolete.
    pub fn take_outside(
        &mut self,
        partition: PartitionId,
        (start, end): (Offset, Offset),
    ) -> impl Iterator<Item = FileName> {
        let mut taken = Vec::new();
        for names in [&mut self.obsolete, &mut self.removable] {
            let is_taken = |old: &mut ObsoleteSegment| {
                old.name.partition == partition && (old.name.base >= end || old.end <= start)
            };
            taken.extend(names.extract_if(.., is_taken).map(|old| old.name));
        }
        taken.into_iter().flat_map(|name| [FileName::Segment(name), FileName::Index(name)])
    }

    /// Returns the partition's replaced files, which this shard then does not remove.
    pub fn take_all(&mut self, partition: PartitionId) -> Vec<ObsoleteSegment> {
        let lists = [&mut self.obsolete, &mut self.removable].into_iter();
        lists.flat_map(|all| all.extract_if(.., |old| old.name.partition == partition)).collect()
    }

    /// Returns the time at which a checkpoint must be forced, so that files replaced by compaction can be removed.
    pub fn due(&self) -> Option<Instant> {
        self.due.filter(|_| !self.obsolete.is_empty())
    }

    /// Whether a segment waits for a checkpoint that has not begun its syncs.
    pub fn awaits_checkpoint(&self) -> bool {
        !self.obsolete.is_empty()
    }

    pub fn on_dropped(&mut self, partition: PartitionId) {
        // These files are removed with their folder. They must not be
        // removed later, since a new log may create files of the same names.
        self.obsolete.retain(|old| old.name.partition != partition);
        self.removable.retain(|old| old.name.partition != partition);
    }

    /// Notes that a checkpoint begins to record the logs, and so references none of the segments replaced so far.
    pub fn on_checkpoint_syncing(&mut self) {
        self.removable.append(&mut self.obsolete);
        self.due = None;
    }

    /// Defers the removal of replaced files after a failed checkpoint, since the previous checkpoint still references
    /// them.
    pub fn on_checkpoint_failed(&mut self, now: Instant) {
        self.obsolete.append(&mut self.removable);
        self.due.get_or_insert(now + OBSOLETE_WAIT_MAX);
    }

    /// Removes the files that the completed checkpoint does not reference.
    pub fn on_checkpoint_completed(&mut self, core: &mut StorageCore) {
        for ObsoleteSegment { name, .. } in std::mem::take(&mut self.removable) {
            core.reader.forget(name);
            for file in [FileName::Segment(name), FileName::Index(name)] {
                core.issue(StorageOp::RemoveObsolete(name), |op| DiskOp::Remove { op, file });
            }
        }
    }
}
