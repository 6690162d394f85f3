//! Schedules the work that applies journal entries to each log's segments.
//!
//! Work on a log begins in one of these cases:
//!
//! - The log has accumulated enough flushed batches for a segment write.
//! - The log is due to roll by age (`rolls.rs`).
//! - The journal has flushed a [`Note`], which is an entry that truncates the log, advances its start or drops it.
//! - All logs together have too many bytes that are not yet in segments. In this case, the log with the oldest
//!   unapplied entry goes first.
//! - A checkpoint is waiting for one of the log's entries to be applied.

use std::collections::{BTreeSet, VecDeque};

use super::adoption::MoveMethod;
use super::index::{GrowingIndex, IndexState};
use super::log::{PartitionLog, PendingNote, StrayFiles};
use super::task::{ActiveSegmentEffect, FileChange, FileChangeEffect, FileChanges, LogTask, TruncationScan};
use super::writes::{MoveLimits, prepare_move};
use super::{ReplicationStateSource, Storage, StorageOp, StoragePhase, StorageShutdown};
use crate::ids::Offset;
use crate::log::disk::{DiskOp, FileName};
use crate::log::segment::SegmentMeta;
use crate::log::segment::format::SEGMENT_HEADER_BYTES;
use crate::log::segment::index::{INDEX_ENTRY_BYTES, INDEX_HEADER_BYTES, INTERVAL_BYTES};
use crate::log::{Lsn, Note, Slot};

/// Number of bytes per disk read when scanning a segment to find where to truncate it.
pub(super) const SEEK_BYTES: usize = 256 * 1024;
/// Maximum number of logs with a segment write, truncation or removal in progress, under normal load.
///
/// The limit is low so that this background work does not delay journal writes or other work on the same core. A higher
/// limit applies during recovery and when segment writes must catch up.
const TASKS_WITHOUT_PRESSURE: usize = 4;

/// Which logs wait for work on their files, and which have some in progress.
#[derive(Default, Debug)]
pub(super) struct MoveScheduler {
    /// Whether the last append found no room, because too many bytes were waiting to be written to segments. While the
    /// flag is set, segment writes run at full speed.
    pub is_under_pressure: bool,
    /// Logs that have journal entries not yet applied to their segments, and no file update in progress. The logs are
    /// sorted by the position of their first unapplied entry.
    pub waiting: BTreeSet<(Lsn, Slot)>,
    /// Logs that have journal entries not yet applied to their segments, and a file update in progress or suspended.
    /// The logs are sorted by the position of their first unapplied entry.
    pub busy: BTreeSet<(Lsn, Slot)>,
    /// Queue of logs that are due to have journal entries applied to their segments. Only durable entries may be
    /// applied, so each log is paired with the sequence number of the journal write to wait for.
    pub due_logs: VecDeque<(u64, Slot)>,
    /// Logs whose folders must still be searched for leftover files.
    pub unchecked_folders: VecDeque<Slot>,
    /// Number of leftover files that were removed or truncated, and that no log line has reported yet.
    pub leftovers: usize,
    /// Logs whose segment writes and other file updates are suspended, because the journal is still being replayed or
    /// has failed to create its next file.
    pub parked: Vec<Slot>,
    /// Number of logs with work in progress on their files.
    pub tasks_in_flight: usize,
}

impl Storage {
    /// Reinserts the log into the right scheduling set, keyed by its oldest journal entry that the segments still lack.
    ///
    /// - `self.moves.busy` holds logs with a file update in progress or suspended.
    /// - `self.moves.waiting` holds the other logs.
    ///
    /// A log whose segments are up to date is in neither set. Call this when the key changes, and when a file update
    /// begins or ends.
    pub(super) fn rekey(&mut self, slot: Slot) {
        let Some(log) = self.logs.get_mut(slot.0 as usize).and_then(|log| log.as_deref_mut()) else {
            return;
        };
        if let Some(old) = log.key.take() {
            self.moves.waiting.remove(&(old, slot));
            self.moves.busy.remove(&(old, slot));
        }
        log.key = log.first_unmoved();
        if let Some(key) = log.key {
            let set = if log.work.is_some() { &mut self.moves.busy } else { &mut self.moves.waiting };
            set.insert((key, slot));
        }
    }

    /// Returns the position of the oldest journal entry, across all logs, that is not yet applied to the segments.
    pub(super) fn first_unmoved(&self) -> Option<Lsn> {
        [self.moves.waiting.first(), self.moves.busy.first()].into_iter().flatten().map(|&(lsn, _)| lsn).min()
    }

    /// Whether segment files may be changed now. This is `false` after a stop or failure, and during part of recovery.
    pub(super) fn can_move(&self) -> bool {
        match &self.phase {
            StoragePhase::Recovering(recovery) => recovery.may_move(),
            StoragePhase::Running => true,
            StoragePhase::Stopped | StoragePhase::Failed => false,
        }
    }

    /// Starts pending file updates, such as segment writes and truncations, for as many logs as the limits allow.
    pub(super) fn begin_file_updates(&mut self, replicas: &dyn ReplicationStateSource) {
        if self.no_space_until.is_some() || !self.can_move() {
            return;
        }
        while self.moves.tasks_in_flight < self.tasks_max() && !matches!(self.phase, StoragePhase::Failed) {
            let Some(slot) = self.next_to_work_on() else { return self.report_leftovers() };
            self.begin(slot, replicas);
        }
    }

    /// Logs the number of leftover files once all folders have been searched.
    fn report_leftovers(&mut self) {
        if self.moves.leftovers > 0 && self.moves.tasks_in_flight == 0 && !self.is_recovering() {
            let files = std::mem::take(&mut self.moves.leftovers);
            tracing::info!(
                shard = %self.config.journal.shard, files,
                "removed or truncated what an earlier incarnation wrote after its checkpoint"
            );
        }
    }

    fn tasks_max(&self) -> usize {
        let max = self.config.moves_in_flight_max;
        if self.is_behind() || self.is_recovering() { max } else { max.min(TASKS_WITHOUT_PRESSURE) }
    }

    /// Whether segment writes must speed up. They must if the segments lag far behind the journal, if memory use is too
    /// high, or if a shutdown is waiting for the writes.
    fn is_behind(&self) -> bool {
        let is_memory_short = self.unmoved_bytes > self.config.unmoved_bytes_soft
            || self.memory.bytes() > self.config.tail_bytes_max;
        // Batches that wait to be adopted keep all later ones in memory, so moving those would free nothing.
        self.moves.is_under_pressure
            || (is_memory_short && !self.adoptions.is_waiting())
            || self.stop == StorageShutdown::Settling
    }

    fn next_to_work_on(&mut self) -> Option<Slot> {
        while let Some(&(chunk, slot)) = self.moves.due_logs.front() {
            if chunk > self.flushed {
                break;
            }
            self.moves.due_logs.pop_front();
            let Some(log) = self.log_mut(slot) else { continue };
            log.is_move_due = false;
            if log.work.is_none() {
                return Some(slot);
            }
        }
        let is_behind = self.is_behind();
        let target = self.checkpoints.target();
        if let Some(&(lsn, slot)) = self.moves.waiting.first()
            && lsn.chunk <= self.flushed
            && (is_behind || target.is_some_and(|target| lsn <= target))
        {
            return Some(slot);
        }
        while let Some(slot) = self.moves.unchecked_folders.pop_front() {
            if self.live(slot).is_some_and(|log| !self.has_no_stray_files(log) && log.work.is_none()) {
                return Some(slot);
            }
        }
        None
    }

    pub(super) fn has_no_stray_files(&self, log: &PartitionLog) -> bool {
        match log.stray_files {
            StrayFiles::CleanedUp => true,
            StrayFiles::AsLeft => self.is_clean_start,
            StrayFiles::Unknown | StrayFiles::Rebuilt => false,
        }
    }

    /// Begins the next task on a log's files. The log must have no task in progress.
    fn begin(&mut self, slot: Slot, replicas: &dyn ReplicationStateSource) {
        while self.begin_next_task(slot, replicas) {}
        self.rekey(slot);
    }

    /// Begins the next task on a log's files, if possible. Examples are a segment write and a truncation.
    ///
    /// Returns `true` if the caller should call again, because the task completed without any disk operation.
    fn begin_next_task(&mut self, slot: Slot, replicas: &dyn ReplicationStateSource) -> bool {
        let flushed = self.flushed;
        let Some(log) = self.log(slot) else { return false };
        let partition = log.partition;
        // The replay may still show that the log is damaged, and truncated or removed
        // data could not be restored. So the note waits until the replay has ended.
        if self.is_recovering() && (log.dropped.is_some() || log.starts_with_note()) {
            self.park(slot);
            return false;
        }
        if let Some(dropped) = log.dropped {
            let removing = self.removals.removing.get(&partition).expect("a dropped log is to be removed");
            if removing.logs.front() != Some(&Some(slot)) {
                // The folder of an earlier log of the partition must be
                // removed first. That log may still have work under way.
                self.log_mut(slot).expect("it was just found").work = Some(Box::new(LogTask::Wait));
            } else if dropped.chunk <= flushed && !self.waits_for_compaction(slot) {
                self.set_task(slot, LogTask::RemoveFolder);
                self.issue(StorageOp::RemoveFolder(slot), |op| DiskOp::RemoveFolder { op, partition });
            }
            return false;
        }
        if self.removals.removing.contains_key(&partition) {
            self.removals.removing.get_mut(&partition).expect("it was just found").waits = Some(slot);
            self.log_mut(slot).expect("it was just found").work = Some(Box::new(LogTask::Wait));
            return false;
        }
        if !self.has_no_stray_files(log) {
            self.set_task(slot, LogTask::List);
            self.issue(StorageOp::List(slot), |op| DiskOp::ListFolder { op, partition });
            return false;
        }
        if let Some(leftover) = &log.leftover {
            let todo = VecDeque::from([**leftover]);
            return self.change_files(slot, &[], todo, FileChangeEffect::Cleared);
        }
        let batch = log.tail.get(log.tail_moved).map(|batch| batch.lsn);
        if let Some(&noticed) = log.notes.front()
            && log.starts_with_note()
        {
            return noticed.lsn.chunk <= flushed && self.begin_note(slot, noticed);
        }
        if batch.is_none_or(|batch| batch.chunk > flushed) {
            return false;
        }
        // No note follows that may free space.
        if self.journal_comes_first() && log.notes.is_empty() {
            self.park(slot);
            return false;
        }
        if let Some(noticed) = log.early_start(flushed).filter(|_| self.is_running()) {
            return self.begin_note(slot, noticed);
        }
        let upto = match self.route(slot, replicas) {
            MoveMethod::Copy(upto) => upto,
            MoveMethod::Wait => {
                self.wait_to_adopt(slot);
                return false;
            }
            MoveMethod::Adopt(offer) => {
                self.begin_adoption(slot, offer);
                return false;
            }
        };
        if log.is_last_segment_active && matches!(log.index, IndexState::Unknown) {
            return self.begin_load_index(slot);
        }
        let arrived_ms = self.wall_ms_at(log.tail[log.tail_moved].arrived);
        self.begin_move(slot, MoveLimits { flushed: upto, arrived_ms });
        false
    }

    /// Whether segment writes must pause because the journal has failed to create its next file.
    ///
    /// On a full disk, any freed space must go to the journal first. Without a new file, the journal cannot recycle its
    /// old files and would refuse appends forever.
    pub(super) fn journal_comes_first(&self) -> bool {
        self.is_running()
            && self.stop == StorageShutdown::No
            && self.journal.as_ref().is_some_and(|journal| journal.cannot_grow())
    }

    pub(super) fn set_task(&mut self, slot: Slot, work: LogTask) {
        let log = self.log_mut(slot).expect("the caller found it");
        assert!(log.work.is_none(), "one piece of work of a log at a time");
        log.work = Some(Box::new(work));
        self.moves.tasks_in_flight += 1;
    }

    fn begin_move(&mut self, slot: Slot, limits: MoveLimits) {
        let log = self.log(slot).expect("the caller found it");
        let Some((work, puts)) = prepare_move(log, limits) else { return };
        let now = self.now;
        self.log_mut(slot).expect("it was just found").grown = Some(now);
        self.set_task(slot, LogTask::Move(work));
        self.issue(StorageOp::Put(slot), |op| puts.data.into_op(op));
        for put in puts.indexes {
            self.issue(StorageOp::PutIndex(slot), |op| put.into_op(op));
        }
    }

    /// Starts loading the active segment's index. Returns `true` if the index is known to be empty and is ready at
    /// once, or `false` if a disk read was issued.
    fn begin_load_index(&mut self, slot: Slot) -> bool {
        let is_clean = self.is_clean_start;
        let log = self.log_mut(slot).expect("the caller found it");
        let segment = *log.segments.last().expect("a segment grows");
        let has_entries = segment.bytes > SEGMENT_HEADER_BYTES as u64 + INTERVAL_BYTES;
        if is_clean && log.stray_files == StrayFiles::AsLeft && !has_entries {
            let index = GrowingIndex::resume(&Default::default(), &segment);
            log.index = IndexState::Known(index);
            return true;
        }
        let file = FileName::Index(log.name(&segment));
        self.set_task(slot, LogTask::LoadIndex);
        let len = index_bytes_max(&segment);
        self.issue(StorageOp::Read(slot), |op| DiskOp::Read { op, file, position: 0, len });
        false
    }

    /// Begins to apply a truncation or a new log start offset to the log's segments. The change must be durable in the
    /// journal. Returns `true` if the change is already complete, because it needed no disk operation.
    fn begin_note(&mut self, slot: Slot, noticed: PendingNote) -> bool {
        let PendingNote { lsn, note } = noticed;
        if self.changes_segments(slot, note) && self.waits_for_compaction(slot) {
            return false;
        }
        let log = self.log(slot).expect("the caller found it");
        let (start, end) = (log.moved.start, log.moved.end);
        let mut segments = log.segments.clone();
        let mut removed = Vec::new();
        let (start, end) = match note {
            Note::Started { start: new } => {
                let kept = segments.partition_point(|segment| segment.end <= new && new > start);
                removed.extend(segments.drain(..kept));
                (start.max(new), end.max(new))
            }
            Note::Truncated { end: new } => {
                let kept = segments.partition_point(|segment| segment.base < new);
                removed.extend(segments.drain(kept..));
                if let Some(last) = segments.last()
                    && last.end > new
                {
                    let file = FileName::Index(log.name(last));
                    let len = index_bytes_max(last);
                    let seek = TruncationScan::new(lsn, new, segments.len() - 1);
                    self.set_task(slot, LogTask::Seek(Box::new(seek)));
                    self.issue(StorageOp::Read(slot), |op| DiskOp::Read { op, file, position: 0, len });
                    return false;
                }
                (start.min(new), end.min(new))
            }
            Note::Dropped => unreachable!("a dropped log is not worked on but to be removed"),
        };
        let then =
            FileChangeEffect::NoteApplied { lsn, segments, start, end, grows: ActiveSegmentEffect::AsBefore };
        self.change_files(slot, &removed, VecDeque::new(), then)
    }

    /// Starts a set of changes to the log's files.
    ///
    /// - `removed`: the segments to delete.
    /// - `todo`: further file operations to perform.
    /// - `then`: the update to the log's in-memory state, which is applied after all file operations have completed.
    ///
    /// Returns `true` if there was no file operation to perform. In that case the update has already been applied.
    pub(super) fn change_files(
        &mut self,
        slot: Slot,
        removed: &[SegmentMeta],
        mut todo: VecDeque<FileChange>,
        then: FileChangeEffect,
    ) -> bool {
        let log = self.logs[slot.0 as usize].as_deref().expect("the caller found it");
        for name in removed.iter().map(|segment| log.name(segment)) {
            self.reader.forget(name);
            let file = FileName::Segment(name);
            todo.push_back(if name.is_adopted() {
                FileChange::Return(name)
            } else {
                FileChange::Remove(file)
            });
            todo.push_back(FileChange::Remove(FileName::Index(name)));
        }
        if let &FileChangeEffect::NoteApplied { end, .. } = &then {
            // Replaced files before the new log start can be removed only if this very note sets it. The
            // last checkpoint may still name files that end before an earlier log start, and recovery would
            // not replay the note that set it. The note must also remove a segment. Otherwise it has not
            // waited for a running compaction, and the segments that supersede the replaced files stay.
            let start = match log.notes.front() {
                Some(PendingNote { note: Note::Started { start }, .. }) if !removed.is_empty() => *start,
                _ => Offset::ZERO,
            };
            todo.extend(self.checkpoints.take_obsolete(log.partition, (start, end)).map(FileChange::Remove));
        }
        if todo.is_empty() {
            self.apply_effect(slot, then);
            return true;
        }
        self.counts.segments_deleted += removed.len() as u64;
        self.set_task(slot, LogTask::FileChanges(FileChanges::new(todo, then)));
        self.issue_file_changes(slot);
        false
    }

    pub(super) fn issue_file_changes(&mut self, slot: Slot) {
        loop {
            let log = self.log_mut(slot).expect("a log with work is kept");
            let Some(LogTask::FileChanges(change_files)) = log.work.as_deref_mut() else {
                unreachable!("the caller found this work");
            };
            let Some(next) = change_files.next() else { return };
            match next {
                FileChange::Remove(file) => {
                    self.issue(StorageOp::FileChanges(slot, file), |op| DiskOp::Remove { op, file });
                }
                FileChange::Return(segment) => self.queue_return(slot, segment),
                FileChange::Sync(name) => {
                    let file = FileName::Segment(name);
                    self.issue(StorageOp::FileChanges(slot, file), |op| DiskOp::Sync { op, file });
                }
                FileChange::SyncFolder(name) => {
                    let (file, partition) = (FileName::Segment(name), name.partition);
                    self.issue(StorageOp::FileChanges(slot, file), |op| DiskOp::SyncFolder { op, partition });
                }
                FileChange::MarkEnd(mark) => {
                    let file = FileName::Index(mark);
                    self.issue(StorageOp::FileChanges(slot, file), |op| DiskOp::Put {
                        op,
                        file,
                        position: 0,
                        parts: Vec::new(),
                    });
                }
                FileChange::Cut(file, len) => {
                    self.issue(StorageOp::FileChanges(slot, file), |op| DiskOp::Cut { op, file, len });
                }
            }
        }
    }

    /// Evicts the oldest batches while memory use exceeds the budget. Stops at the first batch not yet in a segment.
    pub(super) fn evict(&mut self) {
        while self.memory.bytes() > self.config.tail_bytes_max
            && let Some(oldest) = self.memory.oldest()
        {
            let is_free = self.log_mut(oldest.slot).is_none_or(|log| log.evict(oldest.lsn).is_some());
            if !is_free {
                return;
            }
            self.memory.pop();
        }
    }
}

pub(super) fn index_bytes_max(segment: &SegmentMeta) -> u32 {
    let entries = segment.bytes / INTERVAL_BYTES + 1;
    let bytes = INDEX_HEADER_BYTES as u64 + entries * INDEX_ENTRY_BYTES as u64;
    u32::try_from(bytes).unwrap_or(u32::MAX)
}
