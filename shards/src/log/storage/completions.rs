//! Handles the results of the disk operations on a log's files.

use std::collections::VecDeque;

use bytes::Bytes;

use super::index::{GrowingIndex, IndexState};
use super::log::{PendingNote, StrayFiles};
use super::moves::SEEK_BYTES;
use super::task::{
    ActiveSegmentEffect, FileChange, FileChangeEffect, FileChanges, LogTask, SegmentMove, TruncationScan,
    end_mark,
};
use super::{NO_SPACE_RETRY, Storage, StorageOp, StoragePhase};
use crate::ids::Offset;
use crate::log::disk::{DiskError, DiskEvent, DiskOp, FileName, SegmentName};
use crate::log::segment::SegmentMeta;
use crate::log::segment::format::{SEGMENT_HEADER_BYTES, Seed};
use crate::log::segment::index::Index;
use crate::log::segment::scan::{FrameCheckLevel, ScanResult, Scanner};
use crate::log::{FatalReason, Note, Slot};
use crate::marks::{self, RareBranch};

impl Storage {
    pub(super) fn on_task_event(&mut self, what: StorageOp, event: DiskEvent) {
        match (what, event) {
            (StorageOp::Put(slot), DiskEvent::Written { result, .. } | DiskEvent::Done { result, .. }) => {
                self.on_put(slot, result)
            }
            (StorageOp::PutIndex(slot), DiskEvent::Written { result, .. }) => self.on_put_index(slot, result),
            (StorageOp::List(slot), DiskEvent::FolderListed { result, .. }) => self.on_listed(slot, result),
            (StorageOp::Read(slot), DiskEvent::Read { result, .. }) => self.on_read(slot, result),
            (
                StorageOp::FileChanges(slot, file),
                DiskEvent::Done { result, .. } | DiskEvent::Written { result, .. },
            ) => {
                self.on_file_changed(slot, file, result);
            }
            (StorageOp::FileChanges(slot, file), DiskEvent::Synced { result, .. }) => match result {
                Ok(()) => self.on_file_changed(slot, file, result),
                Err(error) => self.fail(FatalReason::SegmentFailed { file, error }),
            },
            (StorageOp::RemoveFolder(slot), DiskEvent::Done { result, .. }) => {
                self.on_folder_removed(slot, result);
            }
            (StorageOp::SyncFolderRemoval(slot), DiskEvent::Synced { .. }) => self.finish_deletion(slot),
            (what, event) => unreachable!("{event:?} answers no operation of {what:?}"),
        }
    }

    fn task_mut(&mut self, slot: Slot) -> &mut LogTask {
        let log = self.log_mut(slot).expect("a log with work is kept");
        log.work.as_deref_mut().expect("an operation belongs to a piece of work")
    }

    /// Takes the current `LogTask` out of the log and returns it. The log then has no work in progress.
    pub(super) fn take_task(&mut self, slot: Slot) -> LogTask {
        self.moves.tasks_in_flight -= 1;
        let log = self.log_mut(slot).expect("a log with work is kept");
        *log.work.take().expect("a piece of work ends once")
    }

    /// Queues the log again if there is more work to do on its files.
    pub(super) fn requeue_if_pending(&mut self, slot: Slot) {
        self.rekey(slot);
        self.schedule_roll(slot);
        let move_bytes = self.config.move_bytes;
        let Some(log) = self.log_mut(slot) else { return };
        let due = match (log.dropped, log.notes.back()) {
            (Some(dropped), _) => Some(dropped),
            (None, Some(noticed)) => Some(noticed.lsn),
            (None, None) if log.is_worth_a_move(move_bytes) => Some(log.last),
            _ => None,
        };
        if let Some(lsn) = due
            && !log.is_move_due
        {
            log.is_move_due = true;
            self.moves.due_logs.push_back((lsn.chunk, slot));
        }
    }

    /// Pauses all writes to segments for [`NO_SPACE_RETRY`], because the disk
    /// is full. Nothing is lost, since the journal still holds everything.
    pub(super) fn on_no_space(&mut self, file: &dyn std::fmt::Display) {
        if self.no_space_until.is_none() {
            tracing::error!(
                shard = %self.config.journal.shard, %file,
                "disk full: no space left to move records to segments; retrying every second"
            );
        }
        self.no_space_until = Some(self.now + NO_SPACE_RETRY);
    }

    fn on_put(&mut self, slot: Slot, result: Result<(), DiskError>) {
        let LogTask::Move(work) = self.task_mut(slot) else { unreachable!("a put belongs to a move") };
        work.failed = result.err();
        work.in_flight -= 1;
        self.end_move(slot);
    }

    fn on_put_index(&mut self, slot: Slot, result: Result<(), DiskError>) {
        let LogTask::Move(work) = self.task_mut(slot) else { unreachable!("a put belongs to a move") };
        work.in_flight -= 1;
        if let Err(error) = result {
            tracing::warn!(%error, "index entries were not written; the index will have a gap");
        }
        self.end_move(slot);
    }

    fn end_move(&mut self, slot: Slot) {
        let LogTask::Move(SegmentMove { in_flight: 0, .. }) = self.task_mut(slot) else { return };
        let LogTask::Move(work) = self.take_task(slot) else { unreachable!("it was just seen") };
        let log = self.log_mut(slot).expect("a log with work is kept");
        let name = log.name(&work.segment);
        match work.failed {
            Some(error) if name.is_adopted() => {
                log.leftover = Some(Box::new(FileChange::Remove(FileName::Index(name))));
                self.on_link_failed(name, error);
                self.requeue_if_pending(slot);
                return;
            }
            Some(DiskError::NoSpace) => {
                let file = FileName::Segment(name);
                let kept = log.segments.last().filter(|_| !work.is_new).map(|last| last.bytes);
                let leftover = kept.map_or(FileChange::Remove(file), |bytes| FileChange::Cut(file, bytes));
                log.leftover = Some(Box::new(leftover));
                log.folder_unsynced |= work.is_new;
                self.on_no_space(&file);
                self.requeue_if_pending(slot);
                return;
            }
            Some(error) => {
                self.fail(FatalReason::SegmentFailed { file: FileName::Segment(name), error });
                return;
            }
            None => {}
        }
        let before = log.segment_bytes;
        if work.is_new {
            log.segments.push(work.segment);
            log.segment_bytes += work.segment.bytes;
            log.is_last_segment_active = !name.is_adopted();
            log.folder_unsynced = true;
        } else {
            let last = log.segments.last_mut().expect("a segment grew");
            log.segment_bytes += work.segment.bytes - last.bytes;
            *last = work.segment;
        }
        log.index = IndexState::Known(work.index);
        log.moved.lsn = work.upto;
        log.moved.end = work.end;
        let from = log.unsynced_from.map_or(work.segment.base, |from| from.min(work.segment.base));
        log.unsynced_from = Some(from);
        let bytes = log.mark_moved_upto(work.upto);
        let grown = log.segment_bytes - before;
        let is_large = log.config.delete
            && log.config.retention_bytes.is_some_and(|max| log.segment_bytes > max)
            && work.is_new;
        if is_large {
            self.retention.oversized.push_back(slot);
        }
        self.unmoved_bytes -= bytes;
        self.counts.segments += u64::from(work.is_new);
        self.counts.segment_bytes += grown;
        self.counts.adopted_bytes += if name.is_adopted() { bytes } else { 0 };
        self.schedule_expiry(slot);
        if work.is_new {
            self.compact_soon(slot);
        }
        self.evict();
        self.requeue_if_pending(slot);
    }

    /// Removes stray files from the log's folder, and truncates segment files that exceed their recorded size.
    fn on_listed(&mut self, slot: Slot, result: Result<Vec<(FileName, u64)>, DiskError>) {
        let _ = self.take_task(slot);
        let log = self.log(slot).expect("a log with work is kept");
        let partition = log.partition;
        let files = match result {
            Ok(files) => files,
            Err(error) => return self.fail(FatalReason::FolderFailed { partition, error }),
        };
        let known = |name: &SegmentName| {
            let at = log.segments.binary_search_by_key(&name.base, |segment| segment.base).ok()?;
            Some(at).filter(|&at| log.segments[at].generation == name.generation)
        };
        let mut todo = VecDeque::new();
        let mut is_there = vec![false; log.segments.len()];
        for (file, bytes) in files.into_iter().filter(|&(file, bytes)| end_mark(file, bytes).is_none()) {
            let (FileName::Segment(name) | FileName::Index(name)) = file else { continue };
            let Some(at) = known(&name) else {
                // The log may still turn out to be damaged. This file could then
                // be all that is left of the missing part, so it must stay.
                if matches!(&self.phase, StoragePhase::Recovering(recovery) if recovery.is_rebuilding()) {
                    return self.park(slot);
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
            }
        }
        let compacted = log.segments.iter().filter(|s| s.compactions() > 0).map(|s| log.name(s));
        if log.stray_files == StrayFiles::Rebuilt
            && !todo.is_empty()
            && let Some(any) = compacted.clone().next()
        {
            let syncs = compacted.map(FileChange::Sync).chain([FileChange::SyncFolder(any)]).collect();
            self.change_files(slot, &[], syncs, FileChangeEffect::CompactedSynced);
            return;
        }
        let lacking = log.segments.iter().zip(is_there).filter(|(_, is_there)| !is_there);
        for (file, segment) in lacking.map(|(s, _)| (FileName::Segment(log.name(s)), *s)).collect::<Vec<_>>()
        {
            if !self.has_pending_truncation(slot, segment.end) {
                if self.is_recovering() {
                    return self.park(slot);
                }
                if !self.is_repair_enabled {
                    let what = "the file is missing or too short";
                    return self.fail(FatalReason::SegmentDamaged { file, position: segment.bytes, what });
                }
                self.on_file_missing_or_short(slot, &segment);
            } else {
                // The note may leave a part of the segment.
                self.check_segment(slot, segment.base);
            }
            // A part of the segment is missing. Nothing may be written after the gap.
            self.log_mut(slot).expect("it was just found").is_last_segment_active = false;
        }
        self.moves.leftovers += todo.len();
        // A rebuild without a checkpoint must not find the files that are removed here.
        // Nor must it find those that a killed incarnation has removed. They are no longer
        // listed, but a power loss would bring them back unless the folder is synced.
        self.log_mut(slot).expect("it was just found").folder_unsynced = true;
        if self.change_files(slot, &[], todo, FileChangeEffect::CleanedUp) {
            self.requeue_if_pending(slot);
        }
    }

    fn on_read(&mut self, slot: Slot, result: Result<Bytes, DiskError>) {
        match self.task_mut(slot) {
            LogTask::LoadIndex => self.on_index_loaded(slot, result),
            LogTask::Seek(seek) if !seek.is_index_loaded => self.on_seek_index(slot, result),
            LogTask::Seek(_) => self.on_seek_window(slot, result),
            other => unreachable!("nothing is read for {other:?}"),
        }
    }

    fn on_index_loaded(&mut self, slot: Slot, result: Result<Bytes, DiskError>) {
        let _ = self.take_task(slot);
        let log = self.log(slot).expect("a log with work is kept");
        let segment = *log.segments.last().expect("a segment grows");
        let name = log.name(&segment);
        let bytes = result.unwrap_or_default();
        let loaded = Index::load(&name, &bytes, segment.bytes);
        let mut growing = GrowingIndex::resume(&loaded.index, &segment);
        growing.bytes = loaded.good_bytes;
        // The rest of the index file refers to a part of the segment that was
        // truncated. It is removed, because it would mislead later searches.
        let mut todo = VecDeque::new();
        if bytes.len() as u64 > loaded.good_bytes {
            todo.push_back(FileChange::Cut(FileName::Index(name), loaded.good_bytes));
            self.reader.forget(name);
        }
        if self.change_files(slot, &[], todo, FileChangeEffect::IndexLoaded(growing)) {
            self.requeue_if_pending(slot);
        }
    }

    fn on_seek_index(&mut self, slot: Slot, result: Result<Bytes, DiskError>) {
        let log = self.log(slot).expect("a log with work is kept");
        let Some(LogTask::Seek(seek)) = log.work.as_deref() else { unreachable!("the caller saw it") };
        let segment = log.segments[seek.at];
        let index = Index::load(&log.name(&segment), &result.unwrap_or_default(), segment.bytes).index;
        let position = index.position_for(seek.end);
        let LogTask::Seek(seek) = self.task_mut(slot) else { unreachable!("it was just seen") };
        seek.is_index_loaded = true;
        seek.hint = index.entries().iter().find(|entry| entry.position == position).map(|e| e.offset);
        seek.position = position;
        seek.index = index;
        self.continue_seek(slot);
    }

    fn continue_seek(&mut self, slot: Slot) {
        let log = self.log(slot).expect("a log with work is kept");
        let Some(LogTask::Seek(seek)) = log.work.as_deref() else { unreachable!("the caller saw it") };
        let segment = log.segments[seek.at];
        let file = FileName::Segment(log.name(&segment));
        let position = seek.position;
        let left = usize::try_from(segment.bytes.saturating_sub(position)).unwrap_or(usize::MAX);
        let len = u32::try_from(SEEK_BYTES.max(seek.need).min(left)).unwrap_or(u32::MAX);
        self.issue(StorageOp::Read(slot), |op| DiskOp::Read { op, file, position, len });
    }

    fn on_seek_window(&mut self, slot: Slot, result: Result<Bytes, DiskError>) {
        let log = self.log(slot).expect("a log with work is kept");
        let Some(LogTask::Seek(seek)) = log.work.as_deref() else { unreachable!("the caller saw it") };
        let segment = log.segments[seek.at];
        let name = log.name(&segment);
        let file = FileName::Segment(name);
        let is_there = result.is_ok();
        let window = match result {
            Ok(window) => window,
            Err(DiskError::Missing) => Bytes::new(),
            Err(error) if self.is_repair_enabled && error.is_corruption() => Bytes::new(),
            Err(error) => return self.fail(FatalReason::SegmentFailed { file, error }),
        };
        let asked = SEEK_BYTES.max(seek.need) as u64;
        let is_cut_short = (window.len() as u64) < asked.min(segment.bytes - seek.position);
        let mut scanner = Scanner::new(
            Seed::of_segment(&name),
            FrameCheckLevel::Headers,
            &window,
            seek.position,
            segment.bytes,
        );
        let (end, hint, seek_from) = (seek.end, seek.hint, seek.position);
        let (mut reached, mut is_misled) = (seek.reached, false);
        let found = loop {
            match scanner.scan() {
                ScanResult::Frame(frame)
                    if reached.is_none() && hint.is_some_and(|hint| hint != frame.base) =>
                {
                    is_misled = true;
                    break ScanResult::Frame(frame);
                }
                ScanResult::Frame(frame) if frame.end() <= end => reached = Some(frame.end()),
                other => break other,
            }
        };
        let position = scanner.position();
        let ends_between = is_there && seek_from + window.len() as u64 == position;
        match found {
            _ if is_misled => self.seek_without_hint(slot),
            ScanResult::Frame(frame) => {
                self.truncate_segment(slot, frame.position, segment, frame.base.min(end))
            }
            ScanResult::Incomplete { need } if !is_cut_short => {
                let LogTask::Seek(seek) = self.task_mut(slot) else { unreachable!("it was just seen") };
                seek.reached = reached;
                seek.position = position;
                seek.need = need;
                self.continue_seek(slot);
            }
            // An earlier incarnation has already truncated the file at
            // this position. What it wrote afterwards is incomplete.
            _ if reached == Some(end) => self.truncate_segment(slot, position, segment, end),
            _ if hint.is_some() => self.seek_without_hint(slot),
            // Compaction has removed the batch that ended at this offset. A compacted segment
            // is durable as a whole before it is used, and only truncations shorten it. So a
            // file that ends between two batches was truncated, perhaps by this very note.
            ScanResult::End | ScanResult::Incomplete { .. } if segment.compactions() > 0 && ends_between => {
                self.truncate_segment(slot, position, segment, end);
            }
            // An earlier incarnation has truncated the file further, because of a later
            // note. This note is still to be applied, and will find its own position.
            _ if self.has_pending_truncation(slot, end) => self.truncate_past_file_end(slot, position),
            _ if self.is_recovering() => {
                let _ = self.take_task(slot);
                self.park(slot);
            }
            _ if self.is_repair_enabled => self.truncate_damaged(slot),
            _ => self.fail(FatalReason::SegmentDamaged { file, position, what: "there is no valid batch" }),
        }
    }

    /// Applies a truncation to a segment in which damage hides the place to cut at. The file keeps its length, and is
    /// written anew without the batches behind the new end. Until then, a hole keeps reads from running on into them.
    fn truncate_damaged(&mut self, slot: Slot) {
        let LogTask::Seek(seek) = self.take_task(slot) else { unreachable!("the caller saw it") };
        let TruncationScan { lsn, end, at, .. } = *seek;
        let log = self.log(slot).expect("a log with work is kept");
        let (mut segments, start) = (log.segments.clone(), log.moved.start.min(end));
        let removed: Vec<SegmentMeta> = segments.drain(at + 1..).collect();
        segments[at].end = end;
        self.reader.forget(log.name(&segments[at]));
        marks::reach(RareBranch::TruncationInDamage);
        self.on_damaged(slot, &segments[at], Offset(end.0 - 1)..end);
        let then =
            FileChangeEffect::NoteApplied { lsn, segments, start, end, grows: ActiveSegmentEffect::Closed };
        if self.change_files(slot, &removed, VecDeque::new(), then) {
            self.requeue_if_pending(slot);
        }
    }

    /// Whether a pending journal entry will remove the records just before offset `end`.
    ///
    /// If so, their absence from the files is not corruption: the entry may have removed them before the restart.
    pub(super) fn has_pending_truncation(&self, slot: Slot, end: Offset) -> bool {
        let takes_away = |noticed: &PendingNote| match noticed.note {
            Note::Truncated { end: cut } => cut < end,
            Note::Started { start } => start >= end,
            Note::Dropped => true,
        };
        self.log(slot).is_some_and(|log| log.notes.iter().any(takes_away))
    }

    /// Suspends the work on the log's files until `unpark` is called. Logs are parked during journal replay, and while
    /// the journal cannot create its next file.
    pub(super) fn park(&mut self, slot: Slot) {
        self.wait(slot);
        self.moves.parked.push(slot);
    }

    /// Suspends the work on the log's files until [`Self::resume_work`] is called.
    pub(super) fn wait(&mut self, slot: Slot) {
        self.log_mut(slot).expect("the caller found it").work = Some(Box::new(LogTask::Wait));
        self.rekey(slot);
    }

    /// Resumes file operations for every parked log.
    pub(super) fn unpark(&mut self) {
        for slot in std::mem::take(&mut self.moves.parked) {
            self.resume_work(slot);
        }
    }

    /// Lifts the suspension of a log's file updates (segment writes, truncations and removals), and queues the log for
    /// its next update. Does nothing if the log is not suspended.
    pub(super) fn resume_work(&mut self, slot: Slot) {
        let Some(log) = self.log_mut(slot) else { return };
        if matches!(log.work.as_deref(), Some(LogTask::Wait)) {
            log.work = None;
            if !log.is_move_due {
                log.is_move_due = true;
                self.moves.due_logs.push_front((0, slot));
            }
            self.rekey(slot);
        }
    }

    /// Rescans the segment from its start to find the truncation position, because the index entry was wrong.
    fn seek_without_hint(&mut self, slot: Slot) {
        let LogTask::Seek(seek) = self.task_mut(slot) else { unreachable!("the caller saw it") };
        seek.hint = None;
        seek.reached = None;
        seek.need = 0;
        seek.position = SEGMENT_HEADER_BYTES as u64;
        seek.index = Index::default();
        self.continue_seek(slot);
    }

    /// Truncates `segment` to `position` bytes and removes all later segments. The segment's end offset becomes
    /// `segment_end`.
    ///
    /// Call this once the scan of the segment has found the truncation point.
    fn truncate_segment(&mut self, slot: Slot, position: u64, segment: SegmentMeta, segment_end: Offset) {
        let LogTask::Seek(seek) = self.take_task(slot) else { unreachable!("the caller saw it") };
        let TruncationScan { lsn, end, at, mut index, .. } = *seek;
        let log = self.log(slot).expect("a log with work is kept");
        let name = log.name(&segment);
        let mut segments = log.segments.clone();
        let removed: Vec<SegmentMeta> = segments.drain(at + 1..).collect();
        let cut = segments.last_mut().expect("the segment that is cut stays");
        cut.bytes = position;
        cut.end = segment_end;
        index.truncate(position);
        let growing = GrowingIndex::resume(&index, cut);
        let index_bytes = growing.bytes;
        let start = log.moved.start.min(end);
        let todo = if name.is_adopted() {
            VecDeque::from([FileChange::MarkEnd(SegmentName { base: segment_end, ..name })])
        } else {
            VecDeque::from([
                FileChange::Cut(FileName::Segment(name), position),
                FileChange::Cut(FileName::Index(name), index_bytes),
            ])
        };
        self.reader.cut(name, position);
        let then = FileChangeEffect::NoteApplied {
            lsn,
            segments,
            start,
            end,
            grows: ActiveSegmentEffect::Cut(growing),
        };
        self.change_files(slot, &removed, todo, then);
    }

    /// Replays a truncation to an offset that the segment file no longer reaches.
    ///
    /// For example, the log was truncated to 100 and then to 50 before a restart. Replaying the truncation to 100 only
    /// updates the segment's metadata and closes it to appends. Replaying the truncation to 50 then fixes the file.
    fn truncate_past_file_end(&mut self, slot: Slot, position: u64) {
        let LogTask::Seek(seek) = self.take_task(slot) else { unreachable!("the caller saw it") };
        let TruncationScan { lsn, end, at, .. } = *seek;
        let log = self.logs[slot.0 as usize].as_deref().expect("a log with work is kept");
        let mut segments = log.segments.clone();
        let is_taken_whole = log.notes.iter().any(|noticed| match noticed.note {
            Note::Started { start } => start >= end,
            Note::Dropped => true,
            Note::Truncated { .. } => false,
        });
        let removed: Vec<SegmentMeta> = segments.drain(at + usize::from(!is_taken_whole)..).collect();
        if !is_taken_whole {
            let name = log.name(&segments[at]);
            segments[at].bytes = position;
            segments[at].end = end;
            self.reader.forget(name);
        }
        let start = log.moved.start.min(end);
        let then =
            FileChangeEffect::NoteApplied { lsn, segments, start, end, grows: ActiveSegmentEffect::Closed };
        if self.change_files(slot, &removed, VecDeque::new(), then) {
            self.requeue_if_pending(slot);
        }
    }

    pub(super) fn on_file_changed(&mut self, slot: Slot, file: FileName, result: Result<(), DiskError>) {
        let LogTask::FileChanges(change_files) = self.task_mut(slot) else {
            unreachable!("it belongs to a file change")
        };
        change_files.in_flight -= 1;
        if let Err(error) = result {
            change_files.failed = Some((file, error));
        }
        if !change_files.is_done() {
            self.issue_file_changes(slot);
            return;
        }
        let LogTask::FileChanges(FileChanges { failed, then, .. }) = self.take_task(slot) else {
            unreachable!("it was just seen");
        };
        match failed {
            Some((file, DiskError::NoSpace)) => self.on_no_space(&file),
            Some((file, error)) => {
                self.fail(FatalReason::SegmentFailed { file, error });
                return;
            }
            None => self.apply_effect(slot, then),
        }
        self.requeue_if_pending(slot);
    }

    /// Updates the log's in-memory state after a set of file operations has completed. `then` describes the update.
    pub(super) fn apply_effect(&mut self, slot: Slot, then: FileChangeEffect) {
        let is_clean = self.is_clean_start;
        if let FileChangeEffect::NoteApplied { segments, .. } = &then {
            self.notify_reader(slot, segments);
        }
        let log = self.log_mut(slot).expect("the caller found it");
        match then {
            FileChangeEffect::CleanedUp => {
                log.stray_files = StrayFiles::CleanedUp;
                self.compact_soon(slot);
            }
            FileChangeEffect::CompactedSynced => {
                log.stray_files = StrayFiles::Unknown;
                self.moves.unchecked_folders.push_back(slot);
            }
            FileChangeEffect::Cleared => log.leftover = None,
            FileChangeEffect::IndexLoaded(index) => {
                log.index = IndexState::Known(index);
                // After a crash, the previous content of the file may come back, unless the file is synced.
                log.index_unsynced |= !is_clean;
            }
            FileChangeEffect::NoteApplied { lsn, segments, start, end, grows } => {
                let noticed = log.notes.pop_front().expect("the note waits until it takes effect");
                assert_eq!(noticed.lsn, lsn, "notes take effect in order");
                log.changes = log.changes.wrapping_add(1);
                let before = (log.segments.len(), log.segment_bytes);
                let last = log.segments.last().map(|segment| segment.base);
                log.folder_unsynced |= log.segments.len() != segments.len();
                log.is_last_segment_active &= segments.last().map(|segment| segment.base) == last;
                log.segments = segments;
                log.recount();
                // After an early start, the batches before the note must still be replayed.
                if log.tail.get(log.tail_moved).is_none_or(|batch| lsn < batch.lsn) {
                    log.moved.lsn = lsn;
                }
                log.moved.start = start;
                log.moved.end = end;
                log.dirty_from(end);
                match grows {
                    ActiveSegmentEffect::AsBefore => {}
                    ActiveSegmentEffect::Closed => log.is_last_segment_active = false,
                    ActiveSegmentEffect::Cut(index) => {
                        let cut = *log.segments.last().expect("the segment that was cut is there");
                        log.is_last_segment_active = cut.generation == 0;
                        log.folder_unsynced |= cut.is_adopted();
                        log.index = IndexState::Known(index);
                        log.index_unsynced = true;
                        let from = log.unsynced_from.map_or(cut.base, |from| from.min(cut.base));
                        log.unsynced_from = Some(from);
                    }
                }
                if !log.is_last_segment_active {
                    log.index = IndexState::Unknown;
                }
                let after = (log.segments.len(), log.segment_bytes);
                self.counts.segments -= (before.0 - after.0) as u64;
                self.counts.segment_bytes = self.counts.segment_bytes + after.1 - before.1;
                self.schedule_expiry(slot);
                self.schedule_roll(slot);
                self.compact_soon(slot);
                // Retention must look again, since the sizes and ages of the segments have changed.
                self.retention.oversized.push_back(slot);
            }
        }
    }

    /// Invalidates the reader's cache for removed or truncated segments. `segments` is the log's new segment list.
    ///
    /// The reader may have cached data of these segments again while their files were changing.
    fn notify_reader(&mut self, slot: Slot, segments: &[SegmentMeta]) {
        let log = self.logs[slot.0 as usize].as_deref().expect("the caller found it");
        for old in &log.segments {
            let at = segments.binary_search_by_key(&old.base, |new| new.base).ok();
            match at.map(|at| &segments[at]).filter(|new| new.generation == old.generation) {
                None => self.reader.forget(log.name(old)),
                Some(new) if new.bytes < old.bytes => self.reader.cut(log.name(old), new.bytes),
                Some(_) => {}
            }
        }
    }
}
