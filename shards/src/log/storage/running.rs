//! Drives `Storage`: joins the jobs for their turns, passes on the events of the disk and the journal, and takes care of
//! timeouts, the end of recovery and shutdown.

use std::collections::VecDeque;

use super::adoption::MoveMethod;
use super::applier::Applier;
use super::core::{StorageCore, StorageShutdown};
use super::damage::LostLogs;
use super::disk_queue::StorageOp;
use super::log::PendingNote;
use super::recovery::{RecoveryOutcome, StorageRecovery};
use super::retention::NewStart;
use super::task::{FileChangeEffect, LogTask};
use super::writes::{MoveLimits, PUT_BYTES_MAX};
use super::{RecoverySource, RepairEvent, ReplicationStateSource, Storage, StorageEvent, compaction, mover};
use crate::handoff::{DisputedLog, ShardPlacements};
use crate::log::adopted::AdoptedReadStep;
use crate::log::disk::{DiskError, DiskEvent, DiskOp, OpNo};
use crate::log::journal::{AppendRefused, JournalEvent, OPS_FROM, RecoveryReport};
use crate::log::reader::WindowContent;
use crate::log::room::{ByDisk, DiskRoom};
use crate::log::{FatalReason, Note, Slot};
use crate::time::{Instant, earliest};

impl Storage {
    /// Takes the [`checked_len`](crate::log::precheck::checked_len) of the read whose result is handled next.
    #[doc(hidden)]
    pub fn on_read_checked(&mut self, op: OpNo, len: usize) {
        self.core.io.checked = Some((op, len));
    }

    /// Handles the result of a disk operation.
    pub fn handle(&mut self, now: Instant, event: DiskEvent) {
        self.core.now = now;
        if self.core.is_over() {
            return;
        }
        self.core.space.on_completed(&event);
        let checked_len =
            self.core.io.checked.take().filter(|(op, _)| *op == event.op()).map_or(0, |(_, len)| len);
        let event = match self.core.io.translate_back(event, checked_len, self.core.wall_ms()) {
            AdoptedReadStep::Disk(op) => return self.core.io.push_view_read(op),
            AdoptedReadStep::Checked(op, content) => return self.on_checked(op, content),
            AdoptedReadStep::Done(event) => event,
        };
        if !matches!(event, DiskEvent::Read { .. } | DiskEvent::SpaceMeasured { .. }) {
            self.core.reader.on_written(now);
        }
        if event.op() >= OPS_FROM {
            if let Some(journal) = &mut self.core.journal {
                journal.handle(now, event);
            }
        } else if let Some(what) = self.core.io.complete(event.op()) {
            self.on_done(what, event);
        } else if !self.compactor.handle(&event) {
            self.core.reader.handle_prechecked(now, &event, checked_len);
        }
        self.process_events();
    }

    /// Handles the timeout that [`Self::poll_timeout`] announced. [`Self::poll_op`] returns the resulting operations.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.core.now = now;
        if self.core.is_over() {
            return;
        }
        if let Some(journal) = &mut self.core.journal {
            journal.handle_timeout(now);
        }
        self.process_events();
    }

    /// Returns the next event. Events come in the order in which they occurred.
    pub fn poll_event(&mut self) -> Option<StorageEvent> {
        if let Some(event) = self.core.events.pop_front() {
            return Some(event);
        }
        if self.core.is_over() {
            return None;
        }
        self.pump();
        self.core.events.pop_front()
    }

    /// Returns the next disk operation.
    ///
    /// After passing in a group of inputs, the caller must take all pending events and then all pending operations. It
    /// must repeat this until neither is left. The journal writes the entries from all these inputs together (group
    /// commit).
    pub fn poll_op(&mut self, now: Instant, replicas: &dyn ReplicationStateSource) -> Option<DiskOp> {
        let op = self.poll_physical_op(now, replicas);
        if let Some(op) = &op
            && !matches!(op, DiskOp::Read { .. } | DiskOp::MeasureSpace { .. })
        {
            self.core.reader.on_write(now);
        }
        op
    }

    /// Returns the next operation to submit to the disk.
    fn poll_physical_op(&mut self, now: Instant, replicas: &dyn ReplicationStateSource) -> Option<DiskOp> {
        while let Some(op) = self.poll_logical_op(now, replicas) {
            match self.core.io.translate(op) {
                AdoptedReadStep::Disk(op) => return Some(op),
                AdoptedReadStep::Done(event) => self.handle(now, event),
                AdoptedReadStep::Checked(op, content) => self.on_checked(op, content),
            }
        }
        self.core.io.pop_view_read().filter(|_| !self.core.is_over())
    }

    fn poll_logical_op(&mut self, now: Instant, replicas: &dyn ReplicationStateSource) -> Option<DiskOp> {
        (self.core.now, self.turns.was_idle) = (now, false);
        if self.core.is_over() {
            return None;
        }
        self.pump();
        if self.core.space.poll_measurement(now, self.backlog.unmoved_bytes()) {
            let trial_bytes = self.core.space.begin_trials(self.rewriter.slot().is_some());
            self.core.issue(StorageOp::MeasureSpace, |op| DiskOp::MeasureSpace { op, trial_bytes });
        }
        if let Some(op) = self.core.io.pop() {
            return Some(op);
        }
        if self.core.is_recovering() && self.core.space.is_known() {
            self.with_recovery(StorageRecovery::step);
        }
        let was_rewriting = self.rewriter.slot().is_some();
        let has_woken = self.give_turns(replicas);
        self.finish_shutdown();
        if self.core.is_over() {
            return None;
        }
        // The events of restored logs must be drained before any of these logs is read.
        if self.core.is_recovering() && !self.core.events.is_empty() {
            return self.core.io.pop();
        }
        let journal_end = |core: &StorageCore| core.journal.as_ref().map(|journal| journal.last_lsn());
        let before = journal_end(&self.core);
        let op = self.poll_journal_op(now).or_else(|| self.core.io.pop()).or_else(|| self.poll_reader_op());
        if was_rewriting && self.rewriter.slot().is_none() && op.is_none() && self.core.events.is_empty() {
            // The jobs that wait for a rewrite had their turns before it ended, and nothing makes the caller poll again.
            return self.poll_logical_op(now, replicas);
        }
        // The journal may have sealed a chunk that it cannot write yet, which the jobs have not seen.
        self.turns.was_idle = !has_woken && before == journal_end(&self.core) && !self.core.holds_moves();
        op
    }

    fn poll_journal_op(&mut self, now: Instant) -> Option<DiskOp> {
        let is_behind =
            !self.core.is_running() && self.backlog.unmoved_bytes() > self.core.config.unmoved_bytes_max;
        // The journal takes the last room only to begin, to stop, and to record a note, such as a deletion.
        let is_stopping = self.core.is_stopping();
        let is_vital = is_stopping || self.has_note_without_file();
        let is_moving = self.agenda.moves.tasks_in_flight() > 0;
        let journal = self.core.journal.as_mut()?;
        if is_stopping && (journal.is_write_refused() || (journal.cannot_grow() && journal.waits_for_file()))
        {
            self.core.space.want_reserve_for_journal();
        }
        // A write that was refused needs the room before any new file does.
        let is_vital = is_vital && !journal.is_write_refused();
        journal.pause_replay(is_behind && is_moving);
        loop {
            let next = journal.poll_op(now)?;
            let (DiskOp::Prepare { op, size, .. } | DiskOp::Allocate { op, size, .. }) = next else {
                return Some(next);
            };
            if is_vital || journal.stats().files < 2 || self.core.space.has_room_for(size).journal {
                return Some(self.core.space.count(next));
            }
            self.core.space.measure_soon();
            journal.handle(now, DiskEvent::Prepared { op, result: Err(DiskError::NoSpace) });
        }
    }

    /// Whether the journal has refused a deletion, or has taken a note for a file that it has yet to make.
    fn has_note_without_file(&self) -> bool {
        !self.removals.unjournaled_drops().is_empty()
            || self
                .core
                .journal
                .as_ref()
                .is_some_and(|journal| journal.has_waiting_note() && journal.waits_for_file())
    }

    fn on_space_measured(&mut self, result: Result<ByDisk<DiskRoom>, DiskError>) {
        let has_note_without_file = self.has_note_without_file();
        let Self { core, agenda, scrubber, .. } = self;
        let was_below_goal = core.space.is_below_goal();
        let has_changed = core.space.on_measured(core.now, result);
        if core.space.is_below_goal() && !was_below_goal {
            agenda.evacuator.on_below_goal();
        }
        if !core.is_serving() {
            return;
        }
        core.journal.as_mut().expect("the storage is running").set_lean(core.now, core.space.is_tight());
        if core.space.is_tight() {
            agenda.obsolete.hurry(core.now);
        }
        let journal = core.journal.as_ref().expect("the storage is running");
        let lacks_file = journal.cannot_grow() && has_note_without_file;
        // A refused write holds up the notes behind it, and takes the room that the node releases for the metadata.
        let is_awaited = journal.has_waiting_note() || core.space.is_metadata_refused();
        if lacks_file || (journal.is_write_refused() && is_awaited) {
            core.space.want_reserve_for_journal();
        }
        if has_changed {
            agenda.moves.unpark(core);
        }
        if has_changed && core.space.is_exhausted() {
            self.compactor.give_up(core, agenda, scrubber);
            self.rewriter.cancel_repair(core);
        }
    }

    fn poll_reader_op(&mut self) -> Option<DiskOp> {
        self.core.reader.note_behind(self.backlog.unmoved_bytes() > self.core.config.unmoved_bytes_soft);
        let op = self.core.reader.poll_op(self.core.now, || self.core.io.next_op());
        self.reads.drain(&mut self.core, &self.damages, &mut self.scrubber);
        op
    }

    /// Returns when to call [`Self::handle_timeout`]. Calls to [`Self::poll_op`] may change this deadline.
    pub fn poll_timeout(&self) -> Option<Instant> {
        let timers_due = self.timers_due();
        self.with_recheck(self.first_due(timers_due), timers_due.is_some())
    }

    /// Returns the first deadline. `timers_due` is that of the jobs with timers.
    pub(super) fn first_due(&self, timers_due: Option<Instant>) -> Option<Instant> {
        if self.core.is_over() {
            return None;
        }
        let journal = self.core.journal.as_ref().and_then(|journal| journal.poll_timeout());
        // A checkpoint encodes its logs over several turns, so that other inputs are not held up.
        let turn = self.checkpointer.can_progress(&self.core).then_some(self.core.now);
        let reads = self.core.reader.poll_timeout(self.core.now);
        let borrowing =
            self.budget.as_ref().and_then(|budget| budget.due()).filter(|_| self.core.is_running());
        let evacuation = self.agenda.evacuator.due(&self.core).filter(|_| self.rewriter.slot().is_none());
        let slice = self.compactor.is_busy().then(|| self.compactor.due(&self.core, &self.agenda)).flatten();
        earliest([
            journal,
            slice,
            turn,
            reads,
            borrowing,
            evacuation,
            timers_due,
            self.checkpointer.due(&self.core, &self.agenda),
            self.rewriter.due(),
            self.adoptions.due(),
            self.core.space.due(),
            self.core.no_space_until(),
        ])
    }

    /// Hands the reader a window of an adopted segment.
    fn on_checked(&mut self, op: OpNo, content: WindowContent) {
        self.core.reader.handle_checked(self.core.now, op, content);
        self.process_events();
    }

    /// Runs after each input: handles the events of the journal and the reader, and advances any shutdown in progress.
    fn process_events(&mut self) {
        let has_pause_ended = self.core.end_no_space_pause();
        self.compactor.begin_turn();
        self.pump();
        self.reads.drain(&mut self.core, &self.damages, &mut self.scrubber);
        let journal = self.core.journal.as_deref();
        let has_file = journal.is_some_and(|journal| journal.stats().files > 0);
        // A shard that has lost its journal starts on a full disk too, so that topics can be deleted. A new one waits.
        let goes_without = !self.is_new && journal.is_some_and(|it| it.cannot_grow());
        let report = self.unreported.take_if(|_| has_file || goes_without);
        self.core.events.extend(report.map(StorageEvent::Recovered));
        if self.owes_first_checkpoint && has_file {
            self.owes_first_checkpoint = false;
            self.core.journal.as_mut().expect("it has a file").begin_file(self.core.now);
            self.agenda.checkpoint.need();
        }
        if self.core.is_running()
            && self.agenda.moves.has_parked()
            && (has_pause_ended || !self.core.holds_moves())
        {
            self.agenda.moves.unpark(&mut self.core);
        }
        // On a full disk, the journal has no room for the notes of
        // pending drops. The clean checkpoint records them instead.
        if self.core.shutdown() == StorageShutdown::Dropping
            && self.core.is_running()
            && self.write_drops() != Err(AppendRefused::Overloaded)
            && !(self.removals.has_departures()
                && self.core.journal.as_ref().is_some_and(|journal| journal.is_creating_file()))
        {
            self.core.advance_shutdown(StorageShutdown::Flushing);
            let journal = self.core.journal.as_mut().expect("the storage is running");
            // The last checkpoint then need not name the departed logs, and older releases can read it.
            if self.removals.has_departures() {
                journal.roll_file(self.core.now);
            }
            journal.stop();
            self.pump();
        }
    }

    pub(super) fn pump(&mut self) {
        while let Some(event) = self.core.journal.as_mut().and_then(|journal| journal.poll_event()) {
            match event {
                JournalEvent::Replayed { partition, header, base, lsn, bytes } => {
                    self.with_recovery(|recovery, applier| {
                        recovery.replay_batch(applier, partition, &header, base, lsn, bytes)
                    });
                }
                JournalEvent::ReplayedNote { partition, note, lsn } => {
                    self.with_recovery(|recovery, applier| {
                        recovery.replay_note(applier, partition, note, lsn)
                    });
                }
                JournalEvent::ReplayedMark { partition, mark, lsn } if self.core.is_repair_enabled => {
                    self.with_recovery(|recovery, applier| {
                        recovery.replay_mark(applier.core, partition, mark, lsn)
                    });
                }
                JournalEvent::ReplayedMark { .. } => {}
                JournalEvent::Lost { partition, upto } => {
                    self.with_recovery(|recovery, applier| recovery.on_lost(applier, partition, upto))
                }
                JournalEvent::CheckpointOutdated => {
                    self.with_recovery(StorageRecovery::restart_without_checkpoint)
                }
                JournalEvent::Recovered(report) => self.end_recovery(report),
                JournalEvent::Flushed { upto } => {
                    self.core.flushed = upto.0;
                    self.core.events.push_back(StorageEvent::Flushed { upto });
                }
                JournalEvent::BacklogCleared => self.core.events.push_back(StorageEvent::BacklogCleared),
                JournalEvent::Room => self.on_room(),
                JournalEvent::Stopped => self.on_journal_stopped(),
                JournalEvent::Fatal(reason) => {
                    self.core.fail(reason);
                    return;
                }
            }
        }
    }

    fn on_room(&mut self) {
        let _ = self.write_drops();
        self.core.events.push_back(StorageEvent::Room);
    }

    /// Passes the result of a disk operation to the job that issued it. The journal, the reader and the compaction job
    /// recognize their own.
    fn on_done(&mut self, what: StorageOp, event: DiskEvent) {
        let Self { core, agenda, backlog, adoptions, removals, damages, scrubber, .. } = self;
        match (what, event) {
            (StorageOp::Put(slot), DiskEvent::Written { result, .. } | DiskEvent::Done { result, .. }) => {
                mover::on_put(core, agenda, backlog, adoptions, slot, result.err());
            }
            (StorageOp::PutIndex(slot), DiskEvent::Written { result, .. }) => {
                if let Err(error) = result {
                    tracing::warn!(%error, "index entries were not written; the index will have a gap");
                }
                mover::on_put(core, agenda, backlog, adoptions, slot, None);
            }
            (StorageOp::List(slot), DiskEvent::FolderListed { result, .. }) => {
                self.mover.on_listed(core, agenda, damages, scrubber, slot, result)
            }
            (StorageOp::Read(slot), DiskEvent::Read { result, .. }) => {
                self.mover.on_read(core, agenda, damages, slot, result)
            }
            // The next listing of the folder finds the hole.
            (
                StorageOp::FileChanges(slot, file),
                DiskEvent::Synced { result: Err(DiskError::Missing), .. },
            ) if core.is_repair_enabled => self.mover.on_file_changed(core, agenda, slot, file, Ok(())),
            (StorageOp::FileChanges(_, file), DiskEvent::Synced { result: Err(error), .. }) => {
                core.fail(FatalReason::SegmentFailed { file, error });
            }
            (
                StorageOp::FileChanges(slot, file),
                DiskEvent::Done { result, .. }
                | DiskEvent::Written { result, .. }
                | DiskEvent::Synced { result, .. },
            ) => self.mover.on_file_changed(core, agenda, slot, file, result),
            (StorageOp::Recycle(step), event) => self.mover.on_recycled(core, agenda, step, event),
            (
                StorageOp::RemoveFolder(_)
                | StorageOp::SyncFolderRemoval(_)
                | StorageOp::RemoveOrphan(_)
                | StorageOp::SyncOrphan(_),
                event,
            ) => removals.handle(core, agenda, what, event),
            (StorageOp::RemoveObsolete(name), event) => {
                core.log_failure(&event, "cannot remove a file that belongs to no log");
                compaction::on_obsolete_removed(core, agenda, name);
            }
            (StorageOp::SyncFile(slot, file), DiskEvent::Synced { result, .. }) => {
                self.checkpointer.on_synced(core, agenda, scrubber, slot, Some(file), result)
            }
            (
                StorageOp::SyncFolder(slot),
                DiskEvent::Synced { result, .. } | DiskEvent::Done { result, .. },
            ) => {
                self.checkpointer.on_synced(core, agenda, scrubber, slot, None, result);
            }
            (StorageOp::ReplaceCheckpoint, DiskEvent::Done { result, .. }) => {
                self.checkpointer.on_replaced(core, agenda, removals, result);
                self.handoffs.on_checkpoint(agenda.checkpoint.completed());
            }
            (StorageOp::SyncForHandoff(slot, file), event) => {
                self.handoffs.on_synced(core, scrubber, slot, file, event)
            }
            (StorageOp::Recovery, event) => {
                self.with_recovery(|recovery, applier| recovery.handle(applier, event))
            }
            (StorageOp::Scrub, event) => scrubber.handle(core, agenda, damages, event),
            (StorageOp::Rewrite, event) => self.rewriter.handle(core, agenda, event),
            (StorageOp::CountLinks, event) => agenda.evacuator.handle(core, event),
            (StorageOp::MeasureSpace, DiskEvent::SpaceMeasured { result, .. }) => {
                self.on_space_measured(result)
            }
            (what, event) => unreachable!("{event:?} answers no operation of {what:?}"),
        }
    }

    /// Starts pending file updates, such as segment writes and truncations, for as many logs as the limits allow.
    pub(super) fn begin_file_updates(&mut self, replicas: &dyn ReplicationStateSource) {
        if !self.core.can_move() {
            return;
        }
        while !(self.core.is_recovering() && self.recovery_lacks_room()) {
            let is_behind = self.backlog.is_behind(&self.core, self.adoptions.is_waiting());
            if !self.agenda.moves.has_room(&self.core, is_behind) || self.core.has_failed() {
                return;
            }
            let Some(slot) =
                self.agenda.moves.next_to_work_on(&mut self.core, is_behind, self.checkpointer.target())
            else {
                return self.mover.report_leftovers(&self.core, &self.agenda);
            };
            while self.begin_next_task(slot, replicas) {}
            self.agenda.moves.rekey(&mut self.core, slot);
        }
    }

    /// Recovery leaves the last room alone. If its memory runs out, it takes that room one write at a time.
    fn recovery_lacks_room(&self) -> bool {
        let (core, unmoved_bytes) = (&self.core, self.backlog.unmoved_bytes());
        let has_room =
            !core.is_disk_full() && core.space.has_room_for(unmoved_bytes.min(PUT_BYTES_MAX)).partitions;
        let must_move =
            unmoved_bytes > core.config.unmoved_bytes_max && self.agenda.moves.tasks_in_flight() == 0;
        core.no_space_until().is_some() || !(has_room || must_move)
    }

    /// Begins the next task on a log's files, if possible. Examples are a segment write and a truncation.
    ///
    /// Returns `true` if the caller should call again, because the task completed without any disk operation.
    fn begin_next_task(&mut self, slot: Slot, replicas: &dyn ReplicationStateSource) -> bool {
        let flushed = self.core.flushed;
        let Some(log) = self.core.logs.get(slot) else { return false };
        let partition = log.partition;
        // The replay may still show that the log is damaged, and truncated or removed
        // data could not be restored. So the note waits until the replay has ended.
        if self.core.is_recovering() && (log.dropped.is_some() || log.starts_with_note()) {
            self.agenda.moves.park(&mut self.core, slot);
            return false;
        }
        if let Some(dropped) = log.dropped {
            if !self.removals.is_next(partition, slot) {
                // The folder of an earlier log of the partition must be
                // removed first. That log may still have work under way.
                self.agenda.moves.wait(&mut self.core, slot);
            } else if dropped.chunk <= flushed && !self.waits_for_compaction(slot) {
                self.removals.remove_folder(&mut self.core, &mut self.agenda, slot);
            }
            return false;
        }
        if self.removals.delays(partition, slot) {
            self.agenda.moves.wait(&mut self.core, slot);
            return false;
        }
        if !self.core.has_no_stray_files(log) {
            self.agenda.moves.set_task(&mut self.core, slot, LogTask::List);
            self.core.issue(StorageOp::List(slot), |op| DiskOp::ListFolder { op, partition });
            return false;
        }
        if let Some(leftover) = &log.work.leftover {
            let todo = VecDeque::from([**leftover]);
            return self.mover.change_files(
                &mut self.core,
                &mut self.agenda,
                slot,
                &[],
                todo,
                FileChangeEffect::Cleared,
            );
        }
        if let Some(&noticed) = log.notes.front()
            && log.starts_with_note()
        {
            return noticed.lsn.chunk <= flushed && self.begin_note_task(slot, noticed);
        }
        let Some(batch) = log.tail.first_unmoved().filter(|b| b.lsn.chunk <= flushed) else { return false };
        if let Some(noticed) = log.early_start(flushed).filter(|_| self.core.is_running()) {
            return self.begin_note_task(slot, noticed);
        }
        // A log goes before the journal only if a note follows, which may free space.
        let yields = self.core.journal_comes_first() && log.notes.is_empty();
        if yields || (self.core.is_running() && self.core.is_disk_full()) {
            self.agenda.moves.park(&mut self.core, slot);
            return false;
        }
        let upto = match self.adoptions.route(&self.core, &self.backlog, &self.removals, slot, replicas) {
            MoveMethod::Copy(upto) => upto,
            MoveMethod::Wait => {
                self.adoptions.wait(&mut self.core, &mut self.agenda, slot);
                return false;
            }
            MoveMethod::Adopt(offer) => {
                self.adoptions.begin(&mut self.core, &mut self.agenda, slot, offer);
                return false;
            }
        };
        if self.core.is_running()
            && !self.core.space.has_room_for(log.tail.unmoved_bytes().min(PUT_BYTES_MAX)).partitions
        {
            self.core.on_no_space(&partition);
            self.agenda.moves.park(&mut self.core, slot);
            return false;
        }
        let arrived_ms = self.core.wall_ms_at(batch.arrived);
        let may_give_way = !self.core.logs.is_leaving(slot)
            && !self.agenda.checkpoint.is_needed()
            && self.backlog.may_give_way(&self.core);
        let bytes_max = self.core.piece_bytes().filter(|_| may_give_way).unwrap_or(PUT_BYTES_MAX);
        self.core.pieces.on_copy_begun();
        mover::begin_move(
            &mut self.core,
            &mut self.agenda,
            slot,
            MoveLimits { flushed: upto, arrived_ms, bytes_max },
        );
        false
    }

    /// Suspends updates to the log's files while a compaction is using those files. Returns `true` if it suspended
    /// them.
    ///
    /// Also cancels a running compaction of the log. Updates resume once the compaction has ended, or once the files
    /// that it replaced are removed.
    fn waits_for_compaction(&mut self, slot: Slot) -> bool {
        let Some(log) = self.core.logs.get(slot) else { return false };
        let partition = log.partition;
        let is_running = self.compactor.is_compacting(slot);
        let is_removing = self.core.io.is_removing_obsolete(Some(partition));
        let is_cancelled = self.rewriter.is_cancelling(slot);
        if !is_running && !is_removing && !is_cancelled {
            return false;
        }
        self.agenda.moves.hold(&mut self.core, slot);
        if is_running {
            self.compactor.cancel(&mut self.core, &mut self.agenda, &mut self.scrubber);
        }
        true
    }

    fn begin_note_task(&mut self, slot: Slot, noticed: PendingNote) -> bool {
        if compaction::changes_segments(&self.core, slot, noticed.note) && self.waits_for_compaction(slot) {
            return false;
        }
        self.mover.begin_note(&mut self.core, &mut self.agenda, slot, noticed)
    }

    pub(super) fn advance_evacuation(&mut self) {
        let Self { core, agenda, backlog, damages, rewriter, compactor, .. } = self;
        if rewriter.slot().is_none()
            && let Some((slot, name)) =
                agenda.evacuator.step(core, &mut agenda.obsolete, backlog, |slot| damages.of(slot))
            && !compactor.is_compacting(slot)
        {
            rewriter.begin_evacuation(core, agenda, slot, name);
        }
    }

    /// Advances the log start of all logs that exceed their limits on age or size.
    pub(super) fn advance_log_starts(&mut self, replicas: &dyn ReplicationStateSource) {
        while let Some(NewStart { slot, lsn, start }) =
            self.agenda.retention.poll_new_start(&mut self.core, &mut self.agenda.moves, replicas)
        {
            self.on_noted(slot, lsn, Note::Started { start });
            self.core.events.push_back(StorageEvent::Started { slot, start });
        }
    }

    /// Continues the checkpoint in progress, or begins one if it is due.
    pub(super) fn advance_checkpoint(&mut self, replicas: &dyn ReplicationStateSource) {
        let is_settled = self.core.is_settling()
            && !self.is_writing_segments()
            && !self.core.io.is_removing_obsolete(None);
        self.checkpointer.begin_if_due(
            &self.core,
            &mut self.agenda,
            self.adoptions.waits_after(),
            is_settled,
        );
        self.checkpointer.step(&mut self.core, &mut self.agenda, &mut self.removals, &self.damages, replicas);
    }

    /// Whether a compaction or a repair is writing segments.
    fn is_writing_segments(&self) -> bool {
        self.compactor.is_busy() || self.rewriter.slot().is_some()
    }

    pub(super) fn step_handoff(&mut self) {
        let Some(slot) = self.handoffs.leaving() else { return };
        // A checkpoint that has taken over the log's syncs may not have made them yet.
        let is_in_use = self.checkpointer.is_syncing_log(slot)
            || self.compactor.is_compacting(slot)
            || self.rewriter.slot() == Some(slot)
            || self.core.io.is_removing_obsolete(self.partition(slot));
        self.handoffs.step(&mut self.core, &mut self.agenda, &mut self.scrubber, is_in_use);
    }

    fn with_recovery(&mut self, act: impl FnOnce(&mut StorageRecovery, &mut Applier<'_>)) {
        let Self { core, agenda, backlog, removals, damages, recovery, .. } = self;
        let recovery = recovery.as_mut().expect("the journal is not replayed yet");
        act(recovery, &mut Applier { core, agenda, backlog, removals, damages });
    }

    /// Ends recovery, and writes the notes that it could not write during the replay.
    fn end_recovery(&mut self, report: RecoveryReport) {
        let Self { core, agenda, backlog, removals, damages, recovery, scrubber, handoffs, .. } = self;
        let recovery = recovery.take().expect("the journal is recovered once");
        let applier = &mut Applier { core, agenda, backlog, removals, damages };
        let Some(RecoveryOutcome { mut report, cuts, placements }) =
            recovery.finish(applier, scrubber, handoffs, report)
        else {
            return;
        };
        if self.core.is_disk_full() {
            self.agenda.moves.unpark(&mut self.core);
        }
        self.core.space.measure_soon();
        // If the journal refuses some of these notes now, they are written as soon as it has room.
        let _ = self.write_drops();
        for (slot, end) in cuts {
            let note = Note::Truncated { end };
            if self.note(self.core.now, slot, note).is_ok() {
                let rewound = StorageEvent::Repair(slot, RepairEvent::Rewound(end));
                self.core.events.extend(self.core.is_repair_enabled.then_some(rewound));
                self.core.events.push_back(StorageEvent::ReplayedNote { slot, note, is_noted: false });
            }
        }
        self.end_disputes(&placements);
        self.open_placed_logs(&placements);
        self.agenda.evacuator.on_recovered(&self.core);
        (report.logs, report.segments) = (self.core.logs.live_count() as u64, self.core.counts.segments);
        let LostLogs { with_journal, with_checkpoint } = self.damages.lost_logs;
        let is_new =
            report.start == RecoverySource::New && report.logs == 0 && !with_journal && !with_checkpoint;
        let is_empty = self.core.journal.as_ref().is_some_and(|journal| journal.last_lsn().chunk == 0);
        self.is_new = is_new && self.core.is_repair_enabled;
        self.owes_first_checkpoint = (is_new || is_empty) && self.core.is_repair_enabled;
        if self.core.salvages() && report.journal.files == 0 {
            self.unreported = Some(Box::new(report));
        } else {
            self.core.events.push_back(StorageEvent::Recovered(Box::new(report)));
        }
    }

    /// Opens the empty logs that the next checkpoint must record: arrivals, and those that may have been lost (rule R58).
    fn open_placed_logs(&mut self, homes: &ShardPlacements) {
        let (LostLogs { with_journal, with_checkpoint }, own) =
            (self.damages.lost_logs, self.core.config.journal.shard);
        for (&partition, _) in homes.placed.iter().filter(|&(_, &shard)| shard == own) {
            let has_arrived = homes.arrivals.contains_key(&partition);
            if self.slot(partition).is_none() && (has_arrived || with_journal || with_checkpoint) {
                let slot = self.open(partition);
                self.mark_tail_suspect(slot, with_journal);
                self.set_rebuilt(slot, with_checkpoint);
                self.core.events.push_back(StorageEvent::Repair(slot, RepairEvent::Changed));
            }
            if let Some(log) = self.slot(partition).and_then(|slot| self.core.logs.get_mut(slot)) {
                log.has_arrived = has_arrived;
            }
        }
    }

    /// Gives the disputed logs their start, makes them suspect, and has the outcome stored.
    fn end_disputes(&mut self, homes: &ShardPlacements) {
        for (&partition, &DisputedLog { start, end, is_replicated }) in &homes.disputed {
            self.agenda.checkpoint.want();
            if homes.of(partition) != Some(self.core.config.journal.shard) {
                continue;
            }
            self.agenda.checkpoint.need_whole();
            let (slot, note) = (self.open(partition), Note::Started { start });
            if self.start(slot) < Some(start) && self.note(self.core.now, slot, note).is_ok() {
                self.core.events.push_back(StorageEvent::ReplayedNote { slot, note, is_noted: false });
            }
            // A single replica that is suspect waits for an operator, so only a known loss makes it one.
            if is_replicated || self.end(slot) < Some(end) {
                self.damages.mark_tail_suspect(&mut self.core, &mut self.agenda, slot, true);
            }
        }
    }

    /// Begins a graceful shutdown. The storage stops accepting entries, flushes the journal, brings all segments up to
    /// date, and writes a clean checkpoint. The next start then has nothing to replay. [`StorageEvent::Stopped`]
    /// follows.
    pub fn stop(&mut self, now: Instant) {
        self.core.now = now;
        if self.core.is_recovering() {
            self.core.io.clear();
            self.core.finish();
        } else if self.core.is_serving() {
            self.core.advance_shutdown(StorageShutdown::Dropping);
            self.handoffs.cancel_leaving(&mut self.core, &mut self.agenda);
            self.compactor.cancel(&mut self.core, &mut self.agenda, &mut self.scrubber);
            self.rewriter.cancel(&self.core);
            self.process_events();
        }
    }

    fn on_journal_stopped(&mut self) {
        if self.core.shutdown() == StorageShutdown::Flushing {
            self.core.advance_shutdown(StorageShutdown::Settling);
        }
    }

    /// Completes shutdown once the final checkpoint is written, or if it cannot be written.
    fn finish_shutdown(&mut self) {
        if !self.core.is_settling() || !self.core.is_running() || self.is_writing_segments() {
            return;
        }
        // On a full disk no clean checkpoint can be made. But the
        // journal holds everything, and the next start replays it.
        let has_moves = self.agenda.moves.first_unmoved().is_some();
        let gives_up = self.core.no_space_until().is_some() || (self.core.is_disk_full() && has_moves);
        if gives_up || self.checkpointer.is_clean() {
            self.core.finish();
        }
    }
}
