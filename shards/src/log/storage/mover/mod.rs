//! Carries out the tasks that bring a log's files up to the journal: it writes batches to segments, applies notes, and
//! removes what does not belong in the folder. A task's progress is in its log (`task.rs`), and `moves.rs` decides which
//! log is next.

mod truncation;

use std::collections::VecDeque;

use bytes::Bytes;

use super::RecoverySource;
use super::adoption::Adoptions;
use super::agenda::Agenda;
use super::backlog::Backlog;
use super::core::StorageCore;
use super::damage::Damages;
use super::disk_queue::{RecycleStep, StorageOp};
use super::index::FilePut;
use super::log::{PendingNote, StrayFiles};
use super::recycling::Recycler;
use super::scrub::Scrubber;
use super::task::{
    ActiveSegmentEffect, FileChange, FileChangeEffect, FileChanges, LogTask, TruncationScan, end_mark,
};
use super::writes::{MoveLimits, prepare_move};
use crate::ids::Offset;
use crate::log::disk::{DiskError, DiskEvent, DiskOp, FileName, FolderName};
use crate::log::segment::SegmentMeta;
use crate::log::segment::index::{INDEX_ENTRY_BYTES, INDEX_HEADER_BYTES, INTERVAL_BYTES};
use crate::log::{FatalReason, Note, Slot};

#[derive(Debug, Default)]
pub(super) struct Mover {
    recycler: Recycler,
    /// Number of leftover files that were removed or truncated, and that no log line has reported yet.
    leftovers: usize,
}

impl Mover {
    /// Begins to apply a truncation or a new log start offset to the log's segments. The change must be durable in the
    /// journal. Returns `true` if the change is already complete, because it needed no disk operation.
    pub fn begin_note(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        slot: Slot,
        noticed: PendingNote,
    ) -> bool {
        let PendingNote { lsn, note, .. } = noticed;
        let log = core.logs.get(slot).expect("the caller found it");
        let (start, end) = (log.moved.start, log.moved.end);
        let mut segments = log.segments.to_vec();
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
                    agenda.moves.set_task(core, slot, LogTask::Seek(Box::new(seek)));
                    core.issue(StorageOp::Read(slot), |op| DiskOp::Read { op, file, position: 0, len });
                    return false;
                }
                (start.min(new), end.min(new))
            }
            Note::Dropped => unreachable!("a dropped log is not worked on but to be removed"),
        };
        let then =
            FileChangeEffect::NoteApplied { lsn, segments, start, end, grows: ActiveSegmentEffect::AsBefore };
        self.change_files(core, agenda, slot, &removed, VecDeque::new(), then)
    }

    /// Starts a set of changes to the log's files.
    ///
    /// - `removed`: the segments to delete.
    /// - `todo`: further file operations to perform.
    /// - `then`: the update to the log's in-memory state, which is applied after all file operations have completed.
    ///
    /// Returns `true` if there was no file operation to perform. In that case the update has already been applied.
    pub fn change_files(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        slot: Slot,
        removed: &[SegmentMeta],
        mut todo: VecDeque<FileChange>,
        then: FileChangeEffect,
    ) -> bool {
        let log = core.logs.get(slot).expect("the caller found it");
        for name in removed.iter().map(|segment| log.name(segment)) {
            core.reader.forget(name);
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
            todo.extend(agenda.obsolete.take_outside(log.partition, (start, end)).map(FileChange::Remove));
        }
        if todo.is_empty() {
            apply_effect(core, agenda, slot, then);
            return true;
        }
        core.counts.segments_deleted += removed.len() as u64;
        agenda.moves.set_task(core, slot, LogTask::FileChanges(FileChanges::new(todo, then)));
        self.issue_file_changes(core, slot);
        false
    }

    fn issue_file_changes(&mut self, core: &mut StorageCore, slot: Slot) {
        loop {
            let log = core.logs.get_mut(slot).expect("a log with work is kept");
            let Some(LogTask::FileChanges(change_files)) = log.work.task.as_deref_mut() else {
                unreachable!("the caller found this work");
            };
            let Some(next) = change_files.next() else { return };
            match next {
                FileChange::Remove(file) => {
                    core.issue(StorageOp::FileChanges(slot, file), |op| DiskOp::Remove { op, file });
                }
                FileChange::Return(segment) => self.recycler.queue(core, slot, segment),
                FileChange::Sync(name) => {
                    let file = FileName::Segment(name);
                    core.issue(StorageOp::FileChanges(slot, file), |op| DiskOp::Sync { op, file });
                }
                FileChange::SyncFolder(name) => {
                    let (file, partition) = (FileName::Segment(name), name.partition);
                    core.issue(StorageOp::FileChanges(slot, file), |op| DiskOp::SyncFolder { op, partition });
                }
                FileChange::MarkEnd(mark) => {
                    let file = FileName::Index(mark);
                    let put = FilePut { file, position: 0, parts: Vec::new() };
                    core.issue(StorageOp::FileChanges(slot, file), |op| put.into_op(op));
                }
                FileChange::Cut(file, len) => {
                    core.issue(StorageOp::FileChanges(slot, file), |op| DiskOp::Cut { op, file, len });
                }
            }
        }
    }

    /// Removes stray files from the log's folder, and truncates segment files that exceed their recorded size.
    pub fn on_listed(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        damages: &mut Damages,
        scrubber: &mut Scrubber,
        slot: Slot,
        result: Result<Vec<(FileName, u64)>, DiskError>,
    ) {
        let _ = agenda.moves.take_task(core, slot);
        let log = core.logs.get(slot).expect("a log with work is kept");
        let partition = log.partition;
        let files = match result {
            Ok(files) => files,
            Err(error) => return core.fail(FatalReason::FolderFailed { partition, error }),
        };
        // A killed incarnation may have cut the last segment, which a power loss would undo.
        let (mut todo, mut first_cut) = (VecDeque::new(), log.segments.len().saturating_sub(1));
        let mut is_there = vec![false; log.segments.len()];
        for (file, bytes) in files.into_iter().filter(|&(file, bytes)| end_mark(file, bytes).is_none()) {
            let (FileName::Segment(name) | FileName::Index(name)) = file else { continue };
            let Some(at) = log.segments.position(&name) else {
                // The log may still turn out to be damaged. This file could then
                // be all that is left of the missing part, so it must stay.
                if core.recovery_source() == Some(RecoverySource::Rebuilt) {
                    return agenda.moves.park(core, slot);
                }
                tracing::debug!(%file, bytes, "removing a file that an earlier incarnation left behind");
                todo.push_back(FileChange::Remove(file));
                continue;
            };
            let kept = log.segments[at].bytes;
            if matches!(file, FileName::Index(_)) {
                continue;
            }
            is_there[at] = bytes >= kept;
            if bytes > kept && !name.is_adopted() {
                tracing::debug!(
                    %file, bytes, kept,
                    "truncating what an earlier incarnation wrote after its checkpoint"
                );
                todo.push_back(FileChange::Cut(file, kept));
                first_cut = first_cut.min(at);
            }
        }
        let cut = log.segments.get(first_cut).copied();
        let compacted = log.segments.iter().filter(|s| s.compactions() > 0).map(|s| log.name(s));
        if log.stray_files == StrayFiles::Rebuilt
            && !todo.is_empty()
            && let Some(any) = compacted.clone().next()
        {
            let syncs = compacted.map(FileChange::Sync).chain([FileChange::SyncFolder(any)]).collect();
            self.change_files(core, agenda, slot, &[], syncs, FileChangeEffect::CompactedSynced);
            return;
        }
        let lacking = log.segments.iter().zip(is_there).filter(|(_, is_there)| !is_there);
        for (file, segment) in lacking.map(|(s, _)| (FileName::Segment(log.name(s)), *s)).collect::<Vec<_>>()
        {
            if !core.logs.has_pending_truncation(slot, segment.end) {
                if core.is_recovering() {
                    return agenda.moves.park(core, slot);
                }
                if !core.is_repair_enabled {
                    let what = "the file is missing or too short";
                    return core.fail(FatalReason::SegmentDamaged { file, position: segment.bytes, what });
                }
                scrubber.on_file_missing_or_short(core, agenda, damages, slot, &segment);
                keep_compacted_strays(core, slot, &mut todo);
            } else {
                // The note may leave a part of the segment.
                scrubber.check_segment(core, slot, segment.base);
            }
            // A part of the segment is missing. Nothing may be written after the gap.
            core.logs.get_mut(slot).expect("it was just found").segments.close_last();
        }
        self.leftovers += todo.len();
        // A rebuild without a checkpoint must not find the files that are removed here.
        // Nor must it find those that a killed incarnation has removed. They are no longer
        // listed, but a power loss would bring them back unless the folder is synced.
        core.logs.get_mut(slot).expect("it was just found").unsynced.folder = true;
        if self.change_files(core, agenda, slot, &[], todo, FileChangeEffect::CleanedUp { cut }) {
            agenda.requeue_if_pending(core, slot);
        }
    }

    pub fn has_unreported_leftovers(&self) -> bool {
        self.leftovers > 0
    }

    /// Logs the number of leftover files once all folders have been searched.
    pub fn report_leftovers(&mut self, core: &StorageCore, agenda: &Agenda) {
        if self.leftovers > 0 && agenda.moves.tasks_in_flight() == 0 && !core.is_recovering() {
            let files = std::mem::take(&mut self.leftovers);
            tracing::info!(
                shard = %core.config.journal.shard, files,
                "removed or truncated what an earlier incarnation wrote after its checkpoint"
            );
        }
    }

    pub fn on_read(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        damages: &mut Damages,
        slot: Slot,
        result: Result<Bytes, DiskError>,
    ) {
        match task_mut(core, slot) {
            LogTask::Seek(seek) if !seek.is_index_loaded => truncation::on_seek_index(core, slot, result),
            LogTask::Seek(_) => self.on_seek_window(core, agenda, damages, slot, result),
            other => unreachable!("nothing is read for {other:?}"),
        }
    }

    pub fn on_recycled(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        step: RecycleStep,
        event: DiskEvent,
    ) {
        if let Some((slot, file, result)) = self.recycler.handle(core, step, event) {
            self.on_file_changed(core, agenda, slot, file, result);
        }
    }

    pub fn on_file_changed(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        slot: Slot,
        file: FileName,
        result: Result<(), DiskError>,
    ) {
        let LogTask::FileChanges(change_files) = task_mut(core, slot) else {
            unreachable!("it belongs to a file change")
        };
        assert!(change_files.in_flight > 0, "a file change ends once");
        change_files.in_flight -= 1;
        if let Err(error) = result {
            change_files.failed = Some((file, error));
        }
        if !change_files.is_done() {
            self.issue_file_changes(core, slot);
            return;
        }
        let LogTask::FileChanges(FileChanges { failed, then, .. }) = agenda.moves.take_task(core, slot)
        else {
            unreachable!("it was just seen");
        };
        match failed {
            Some((file, DiskError::NoSpace)) => {
                core.on_no_space(&file);
                return agenda.moves.park(core, slot);
            }
            Some((file, error)) => {
                core.fail(FatalReason::SegmentFailed { file, error });
                return;
            }
            None => apply_effect(core, agenda, slot, then),
        }
        agenda.requeue_if_pending(core, slot);
    }
}

/// Spares the compacted stray files of an only copy that lacks a segment. They may be what has replaced that segment.
fn keep_compacted_strays(core: &StorageCore, slot: Slot, todo: &mut VecDeque<FileChange>) {
    let Some(log) = core.logs.get(slot).filter(|log| log.was_only_copy) else { return };
    let before = todo.len();
    todo.retain(|it| !matches!(it, FileChange::Remove(FileName::Segment(name)) if name.compactions() > 0));
    if todo.len() < before {
        tracing::error!(
            folder = %FolderName(log.partition),
            "a segment is missing, and compacted segments that the checkpoint does not know may hold its records; \
             they stay in the folder, so copy the data directory before you accept a loss"
        );
    }
}

fn index_bytes_max(segment: &SegmentMeta) -> u32 {
    let entries = segment.bytes / INTERVAL_BYTES + 1;
    let bytes = INDEX_HEADER_BYTES as u64 + entries * INDEX_ENTRY_BYTES as u64;
    u32::try_from(bytes).unwrap_or(u32::MAX)
}

/// Begins to write the log's next batches to a segment.
pub(super) fn begin_move(core: &mut StorageCore, agenda: &mut Agenda, slot: Slot, limits: MoveLimits) {
    let log = core.logs.get(slot).expect("the caller found it");
    let Some((work, puts)) = prepare_move(log, limits) else { return };
    let now = core.now;
    core.logs.get_mut(slot).expect("it was just found").grown = Some(now);
    agenda.moves.set_task(core, slot, LogTask::Move(work));
    core.issue(StorageOp::Put(slot), |op| puts.data.into_op(op));
    for put in puts.indexes {
        core.issue(StorageOp::PutIndex(slot), |op| put.into_op(op));
    }
}

fn task_mut(core: &mut StorageCore, slot: Slot) -> &mut LogTask {
    let log = core.logs.get_mut(slot).expect("a log with work is kept");
    log.work.task.as_deref_mut().expect("an operation belongs to a piece of work")
}

/// Handles the end of one of a move's writes. `failed` is the error of the write to the segment.
pub(super) fn on_put(
    core: &mut StorageCore,
    agenda: &mut Agenda,
    backlog: &mut Backlog,
    adoptions: &mut Adoptions,
    slot: Slot,
    failed: Option<DiskError>,
) {
    let LogTask::Move(work) = task_mut(core, slot) else { unreachable!("a put belongs to a move") };
    work.failed = work.failed.or(failed);
    work.in_flight -= 1;
    if work.in_flight > 0 {
        return;
    }
    let LogTask::Move(work) = agenda.moves.take_task(core, slot) else { unreachable!("it was just seen") };
    let log = core.logs.get_mut(slot).expect("a log with work is kept");
    let name = log.name(&work.segment);
    match work.failed {
        Some(error) if name.is_adopted() => {
            log.work.leftover = Some(Box::new(FileChange::Remove(FileName::Index(name))));
            adoptions.on_link_failed(core, name, error);
            agenda.requeue_if_pending(core, slot);
            return;
        }
        Some(DiskError::NoSpace) => {
            let file = FileName::Segment(name);
            let kept = log.segments.last().filter(|_| !work.is_new).map(|last| last.bytes);
            let leftover = kept.map_or(FileChange::Remove(file), |bytes| FileChange::Cut(file, bytes));
            log.work.leftover = Some(Box::new(leftover));
            core.on_no_space(&file);
            agenda.requeue_if_pending(core, slot);
            return;
        }
        Some(error) => {
            core.fail(FatalReason::SegmentFailed { file: FileName::Segment(name), error });
            return;
        }
        None => {}
    }
    let count = log.segments.len();
    log.segments.splice(&mut core.counts, count - usize::from(!work.is_new)..count, &[work.segment]);
    if work.is_new {
        log.segments.open_last(work.index);
        log.unsynced.folder = true;
    } else {
        log.segments.set_index(work.index);
    }
    log.moved.lsn = work.upto;
    log.moved.end = work.end;
    log.unsynced.add(&work.segment);
    let bytes = log.tail.mark_moved_upto(work.upto);
    let is_large = log.config.delete
        && log.config.retention_bytes.is_some_and(|max| log.segments.bytes() > max)
        && work.is_new;
    if is_large {
        agenda.retention.check_soon(slot);
    }
    backlog.release(bytes);
    core.counts.adopted_bytes += if name.is_adopted() { bytes } else { 0 };
    agenda.retention.schedule(core, slot);
    if work.is_new {
        agenda.compactions.check_soon(core, slot);
    }
    backlog.evict(core);
    agenda.requeue_if_pending(core, slot);
}

/// Updates the log's in-memory state after a set of file operations has completed. `then` describes the update.
fn apply_effect(core: &mut StorageCore, agenda: &mut Agenda, slot: Slot, then: FileChangeEffect) {
    if let FileChangeEffect::NoteApplied { segments, .. } = &then {
        notify_reader(core, slot, segments);
    }
    let log = core.logs.get_mut(slot).expect("the caller found it");
    match then {
        FileChangeEffect::CleanedUp { cut } => {
            cut.iter().for_each(|segment| log.unsynced.add(segment));
            log.stray_files = StrayFiles::CleanedUp;
            agenda.compactions.check_soon(core, slot);
        }
        FileChangeEffect::CompactedSynced => {
            log.stray_files = StrayFiles::Unknown;
            agenda.moves.search_folder(slot);
        }
        FileChangeEffect::Cleared => match log.work.leftover.take().as_deref() {
            Some(FileChange::Cut(..)) => log.segments.last().iter().for_each(|cut| log.unsynced.add(cut)),
            Some(FileChange::Remove(FileName::Segment(_))) => log.unsynced.folder = true,
            _ => {}
        },
        FileChangeEffect::NoteApplied { lsn, segments, start, end, grows } => {
            let noticed = log.notes.pop_front().expect("the note waits until it takes effect");
            assert_eq!(noticed.lsn, lsn, "notes take effect in order");
            log.changes = log.changes.wrapping_add(1);
            log.unsynced.folder |= log.segments.len() != segments.len();
            log.segments.splice(&mut core.counts, 0..log.segments.len(), &segments);
            // After an early start, the batches before the note must still be replayed.
            if log.tail.first_unmoved().is_none_or(|batch| lsn < batch.lsn) {
                log.moved.lsn = lsn;
            }
            log.moved.start = start;
            log.moved.end = end;
            log.compaction.dirty_from(end);
            match grows {
                ActiveSegmentEffect::AsBefore => {}
                ActiveSegmentEffect::Closed => log.segments.close_last(),
                ActiveSegmentEffect::Cut => {
                    let cut = *log.segments.last().expect("the segment that was cut is there");
                    log.segments.close_last();
                    log.unsynced.folder |= cut.is_adopted();
                    log.unsynced.add(&cut);
                }
            }
            // A truncation has taken the batches behind a hole before they were moved, so no move will pass the hole.
            if log.first_unmoved().is_none() && log.moved.end < log.end {
                log.moved.end = log.end;
                log.segments.close_last();
            }
            agenda.retention.schedule(core, slot);
            agenda.rolls.schedule(core, slot);
            agenda.compactions.check_soon(core, slot);
            // Retention must look again, since the sizes and ages of the segments have changed.
            agenda.retention.check_soon(slot);
        }
    }
}

/// Invalidates the reader's cache for removed or truncated segments. `segments` is the log's new segment list.
///
/// The reader may have cached data of these segments again while their files were changing.
fn notify_reader(core: &mut StorageCore, slot: Slot, segments: &[SegmentMeta]) {
    let log = core.logs.get(slot).expect("the caller found it");
    for old in log.segments.iter() {
        let at = segments.binary_search_by_key(&old.base, |new| new.base).ok();
        match at.map(|at| &segments[at]).filter(|new| new.generation == old.generation) {
            None => core.reader.forget(log.name(old)),
            Some(new) if new.bytes < old.bytes => core.reader.cut(log.name(old), new.bytes),
            Some(_) => {}
        }
    }
}
