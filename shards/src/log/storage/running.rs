//! Drives `Storage`: handles journal events, returns disk operations, and takes care of timeouts and shutdown.

use super::{ReplicationStateSource, Storage, StorageEvent, StorageOp, StoragePhase, StorageShutdown};
use crate::log::adopted::AdoptedReadStep;
use crate::log::disk::{DiskEvent, DiskOp};
use crate::log::journal::{AppendRefused, JournalEvent};
use crate::time::Instant;

impl Storage {
    /// Returns the next disk operation.
    ///
    /// After passing in a group of inputs, the caller must take all pending events and then all pending operations. It
    /// must repeat this until neither is left. The journal writes the entries from all these inputs together (group
    /// commit).
    pub fn poll_op(&mut self, now: Instant, replicas: &dyn ReplicationStateSource) -> Option<DiskOp> {
        let op = self.poll_physical_op(now, replicas);
        if let Some(op) = &op
            && !matches!(op, DiskOp::Read { .. })
        {
            self.reader.on_write(now);
        }
        op
    }

    /// Returns the next operation to submit to the disk.
    ///
    /// Some segments are hard links to journal files, and so have the journal's format. A read of such a segment is
    /// translated into reads of the underlying journal file.
    fn poll_physical_op(&mut self, now: Instant, replicas: &dyn ReplicationStateSource) -> Option<DiskOp> {
        while let Some(op) = self.poll_logical_op(now, replicas) {
            if matches!(&op, DiskOp::Read { op, .. } if matches!(self.in_flight.get(op), Some(StorageOp::Recycle(_))))
            {
                return Some(op);
            }
            match self.adopted_reads.begin(op) {
                AdoptedReadStep::Disk(op) => return Some(op),
                AdoptedReadStep::Done(event) => self.handle(now, event),
                AdoptedReadStep::Checked(op, content) => self.on_checked(op, content),
            }
        }
        self.view_reads.pop_front().filter(|_| !self.is_over())
    }

    fn poll_logical_op(&mut self, now: Instant, replicas: &dyn ReplicationStateSource) -> Option<DiskOp> {
        self.now = now;
        if self.is_over() {
            return None;
        }
        self.pump();
        if let Some(op) = self.ops.pop_front() {
            return Some(op);
        }
        self.step_recovery();
        self.step_rolls();
        self.step_compaction(replicas);
        self.step_adoptions(replicas);
        self.step_outgoing_handoffs();
        self.begin_file_updates(replicas);
        if self.has_pending_compaction_checks() {
            // A note was applied without a disk operation, and may have made a log due for compaction.
            self.step_compaction(replicas);
        }
        if self.is_running() {
            self.step_borrowed_budget();
            self.step_scrub(replicas);
            self.step_segment_rewrite(replicas);
            self.step_retention(replicas);
            self.step_checkpoint(replicas);
            if self.checkpoints.target().is_some() {
                // The checkpoint may have begun without an event. No later turn would begin the work that it waits for.
                self.begin_file_updates(replicas);
                self.step_retention(replicas);
                self.step_checkpoint(replicas);
            }
        }
        self.finish_shutdown();
        if self.is_over() {
            return None;
        }
        // The events of restored logs must be drained before any of these logs is read.
        if matches!(self.phase, StoragePhase::Recovering(_)) && !self.events.is_empty() {
            return self.ops.pop_front();
        }
        self.poll_journal_op(now).or_else(|| self.ops.pop_front()).or_else(|| self.poll_reader_op())
    }

    fn poll_journal_op(&mut self, now: Instant) -> Option<DiskOp> {
        let is_behind = !self.is_running() && self.unmoved_bytes > self.config.unmoved_bytes_max;
        let is_moving = self.moves.tasks_in_flight > 0;
        let journal = self.journal.as_mut()?;
        journal.pause_replay(is_behind && is_moving);
        journal.poll_op(now)
    }

    fn poll_reader_op(&mut self) -> Option<DiskOp> {
        self.reader.note_behind(self.unmoved_bytes > self.config.unmoved_bytes_soft);
        let next = &mut self.last_op;
        let op = self.reader.poll_op(self.now, || {
            *next += 1;
            crate::log::disk::OpNo(*next)
        });
        self.drain_reader();
        op
    }

    /// Returns when to call [`Self::handle_timeout`]. Calls to [`Self::poll_op`] may change this deadline.
    pub fn poll_timeout(&self) -> Option<Instant> {
        if self.is_over() {
            return None;
        }
        let journal = self.journal.as_ref().and_then(|journal| journal.poll_timeout());
        // A checkpoint encodes its logs over several turns, so that other inputs are not held up.
        let turn = self.checkpoint_can_progress().then_some(self.now);
        let reads = self.reader.poll_timeout(self.now);
        let others =
            [reads, self.retention_due(), self.roll_due(), self.compaction_due(), self.checkpoint_due()];
        let repairs = [self.scrub_due(), self.rewrite_due(), self.borrowing_due()];
        let all = [journal, self.no_space_until, turn, self.adoptions.due()].into_iter().chain(others);
        all.chain(repairs).flatten().min()
    }

    /// Runs after each input: handles the events of the journal and the reader, and advances any shutdown in progress.
    pub(super) fn process_events(&mut self) {
        if self.no_space_until.is_some_and(|at| at <= self.now) {
            self.no_space_until = None;
        }
        self.compactions.begin_turn();
        self.pump();
        self.drain_reader();
        let journal = self.journal.as_deref();
        let has_tried =
            |_: &mut _| journal.is_some_and(|journal| journal.stats().files > 0 || journal.cannot_grow());
        self.events.extend(self.unreported.take_if(has_tried).map(StorageEvent::Recovered));
        if self.is_running() && !self.moves.parked.is_empty() && !self.journal_comes_first() {
            self.unpark();
        }
        // On a full disk, the journal has no room for the notes of
        // pending drops. The clean checkpoint records them instead.
        if self.stop == StorageShutdown::Dropping
            && self.is_running()
            && self.write_drops() != Err(AppendRefused::Overloaded)
        {
            self.stop = StorageShutdown::Flushing;
            let journal = self.journal.as_mut().expect("the storage is running");
            // The last checkpoint then need not name the departed logs, and older releases can read it.
            if !self.handoffs.departed.is_empty() {
                journal.roll_file(self.now);
            }
            journal.stop();
            self.pump();
        }
    }

    pub(super) fn pump(&mut self) {
        while let Some(event) = self.journal.as_mut().and_then(|journal| journal.poll_event()) {
            match event {
                JournalEvent::Replayed { partition, header, base, lsn, bytes } => {
                    self.replay_batch(partition, &header, base, lsn, bytes);
                }
                JournalEvent::ReplayedNote { partition, note, lsn } => {
                    self.replay_note(partition, note, lsn);
                }
                JournalEvent::ReplayedMark { partition, mark, lsn } if self.is_repair_enabled => {
                    self.replay_mark(partition, mark, lsn);
                }
                JournalEvent::ReplayedMark { .. } => {}
                JournalEvent::Lost { partition, upto } => self.on_lost(partition, upto),
                JournalEvent::CheckpointOutdated => self.recover_without_checkpoint(),
                JournalEvent::Recovered(report) => self.on_journal_recovered(report),
                JournalEvent::Flushed { upto } => {
                    self.flushed = upto.0;
                    self.events.push_back(StorageEvent::Flushed { upto });
                }
                JournalEvent::BacklogCleared => self.events.push_back(StorageEvent::BacklogCleared),
                JournalEvent::Room => self.on_room(),
                JournalEvent::Stopped => self.on_journal_stopped(),
                JournalEvent::Fatal(reason) => {
                    self.fail(reason);
                    return;
                }
            }
        }
    }

    fn on_room(&mut self) {
        let _ = self.write_drops();
        self.events.push_back(StorageEvent::Room);
    }

    /// Writes the queued `Note::Dropped` entries, which record log deletions, to the journal. An entry stays queued
    /// while the journal has no room for it. Returns an error if the journal refuses one.
    pub(super) fn write_drops(&mut self) -> Result<(), AppendRefused> {
        while let Some(&slot) = self.removals.unjournaled_drops.front() {
            let Some(log) = self.log_mut(slot) else {
                self.removals.unjournaled_drops.pop_front();
                continue;
            };
            let partition = log.partition;
            let note = crate::log::Note::Dropped;
            let now = self.now;
            let journal = self.journal.as_mut().expect("only running storage drops one");
            match journal.note(now, partition, note, crate::log::journal::Urgency::Sync) {
                Ok(noted) => {
                    self.removals.unjournaled_drops.pop_front();
                    self.apply_note(slot, noted.lsn, note);
                }
                Err(refused) => return Err(refused),
            }
        }
        Ok(())
    }

    /// Dispatches the result of a disk operation that `Storage` itself issued. The journal, the reader and the
    /// compaction job handle the results of their own operations.
    pub(super) fn on_done(&mut self, what: StorageOp, event: DiskEvent) {
        match what {
            StorageOp::Recycle(step) => self.on_return_event(step, event),
            StorageOp::Recovery => self.on_recovery_event(event),
            StorageOp::SyncForHandoff(slot, file) => self.on_leaving_synced(slot, file, event),
            StorageOp::Scrub => self.on_scrub_event(event),
            StorageOp::Rewrite => self.on_rewrite_event(event),
            StorageOp::SyncFile(..) | StorageOp::SyncFolder(..) | StorageOp::ReplaceCheckpoint => {
                self.on_checkpoint_event(what, event);
            }
            StorageOp::RemoveOrphan(partition) => {
                self.log_failure(&event, "cannot remove a folder that belongs to no log");
                self.issue(StorageOp::SyncOrphan(partition), |op| DiskOp::SyncFolder { op, partition });
            }
            StorageOp::SyncOrphan(partition) => self.folder_removed(partition),
            StorageOp::RemoveObsolete(name) => {
                self.log_failure(&event, "cannot remove a file that belongs to no log");
                self.on_old_removed(name);
            }
            _ => self.on_task_event(what, event),
        }
    }

    pub(super) fn log_failure(&self, event: &DiskEvent, what: &'static str) {
        if let DiskEvent::Done { result: Err(error), .. } = event {
            tracing::warn!(shard = %self.config.journal.shard, %error, "{what}; leaving it on the disk");
        }
    }

    /// Begins a graceful shutdown. The storage stops accepting entries, flushes the journal, brings all segments up to
    /// date, and writes a clean checkpoint. The next start then has nothing to replay. [`StorageEvent::Stopped`]
    /// follows.
    pub fn stop(&mut self, now: Instant) {
        self.now = now;
        match &self.phase {
            StoragePhase::Recovering(_) => {
                self.phase = StoragePhase::Stopped;
                self.ops.clear();
                self.events.push_back(StorageEvent::Stopped);
            }
            StoragePhase::Running if self.stop == StorageShutdown::No => {
                self.stop = StorageShutdown::Dropping;
                self.cancel_leaving();
                self.cancel_compaction();
                self.cancel_rewrite();
                self.process_events();
            }
            StoragePhase::Running | StoragePhase::Stopped | StoragePhase::Failed => {}
        }
    }

    fn on_journal_stopped(&mut self) {
        if self.stop == StorageShutdown::Flushing {
            self.stop = StorageShutdown::Settling;
        }
    }

    /// Completes shutdown once the final checkpoint is written, or if it cannot be written.
    fn finish_shutdown(&mut self) {
        if self.stop != StorageShutdown::Settling
            || !self.is_running()
            || self.compactions.is_busy()
            || self.rewriting.is_some()
        {
            return;
        }
        // On a full disk no clean checkpoint can be made. But the
        // journal holds everything, and the next start replays it.
        let gives_up = self.no_space_until.is_some();
        if gives_up || self.checkpoints.is_clean() {
            self.phase = StoragePhase::Stopped;
            self.events.push_back(StorageEvent::Stopped);
        }
    }
}
