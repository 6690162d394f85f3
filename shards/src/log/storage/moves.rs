//! Schedules the work that applies journal entries to each log's segments.
//!
//! Work on a log begins in one of these cases:
//!
//! - The log has accumulated enough flushed batches for a segment write.
//! - The log is due to roll by age (`rolls.rs`).
//! - The journal has flushed a [`Note`](crate::log::Note), which is an entry that truncates the log, advances its start or drops it.
//! - All logs together have too many bytes that are not yet in segments. In this case, the log with the oldest
//!   unapplied entry goes first.
//! - A checkpoint is waiting for one of the log's entries to be applied.

use std::collections::{BTreeSet, VecDeque};

use super::core::StorageCore;
use super::log::PartitionLog;
use super::task::LogTask;
use crate::log::{Lsn, Slot};

/// Maximum number of logs with a segment write, truncation or removal in progress, under normal load.
///
/// The limit is low so that this background work does not delay journal writes or other work on the same core. A higher
/// limit applies during recovery and when segment writes must catch up.
const TASKS_WITHOUT_PRESSURE: usize = 4;

/// Which logs wait for work on their files, and which have some in progress.
#[derive(Default, Debug)]
pub(super) struct MoveScheduler {
    /// Logs that have journal entries not yet applied to their segments, and no file update in progress. The logs are
    /// sorted by the position of their first unapplied entry.
    waiting: BTreeSet<(Lsn, Slot)>,
    /// Logs that have journal entries not yet applied to their segments, and a file update in progress or suspended.
    /// The logs are sorted by the position of their first unapplied entry.
    busy: BTreeSet<(Lsn, Slot)>,
    /// Queue of logs that are due to have journal entries applied to their segments. Only durable entries may be
    /// applied, so each log is paired with the sequence number of the journal write to wait for.
    due_logs: VecDeque<(u64, Slot)>,
    /// A log whose older batches can be written without waiting for the flush of its newest.
    lagging: Option<Slot>,
    /// Logs whose folders must still be searched for leftover files.
    unchecked_folders: VecDeque<Slot>,
    /// Logs whose segment writes and other file updates are suspended, because the journal is still being replayed or
    /// the disk has no room for them.
    parked: Vec<Slot>,
    /// Logs that must wait before changing their files. Each log waits for its compaction to end, or for the removal of
    /// files that a compaction replaced.
    held: Vec<Slot>,
    /// Number of logs with work in progress on their files.
    tasks_in_flight: usize,
}

impl MoveScheduler {
    pub fn tasks_in_flight(&self) -> usize {
        self.tasks_in_flight
    }

    /// Whether no task runs, and no folder is left to be searched.
    pub fn is_idle(&self) -> bool {
        self.unchecked_folders.is_empty() && self.tasks_in_flight == 0
    }

    /// Whether the limit allows another task. `is_behind` says that segment writes must speed up.
    pub fn has_room(&self, core: &StorageCore, is_behind: bool) -> bool {
        let max = core.config.moves_in_flight_max;
        let max = if is_behind || core.is_recovering() { max } else { max.min(TASKS_WITHOUT_PRESSURE) };
        self.tasks_in_flight < max
    }

    /// Queues a log for the time when the journal write `chunk` is durable.
    pub fn queue(&mut self, log: &mut PartitionLog, slot: Slot, chunk: u64) {
        log.work.is_due = true;
        self.due_logs.push_back((chunk, slot));
    }

    /// Queues a log that has a note to apply or enough batches for a write, unless it is queued.
    pub fn queue_if_due(&mut self, core: &mut StorageCore, slot: Slot) {
        let Some(log) = core.logs.get_mut(slot) else { return };
        let due = match (log.dropped, log.notes.back()) {
            (Some(dropped), _) => Some(dropped),
            (None, Some(noticed)) => Some(noticed.lsn),
            (None, None) if log.is_worth_a_move(core.config.move_bytes) => Some(log.last),
            _ => None,
        };
        if let Some(lsn) = due
            && !log.work.is_due
        {
            self.queue(log, slot, lsn.chunk);
        }
    }

    /// Gives a log a further write between two flushes. One for each flush would not keep up in small pieces.
    pub fn keep_up(&mut self, core: &StorageCore, slot: Slot) {
        if let Some(log) = core.logs.get(slot)
            && log.work.task.is_none()
            && log.is_worth_a_move(core.config.move_bytes)
            && log.tail.first_unmoved().is_some_and(|batch| batch.lsn.chunk <= core.flushed)
        {
            self.lagging = Some(slot);
        }
    }

    /// Has the log's folder searched for leftover files.
    pub fn search_folder(&mut self, slot: Slot) {
        self.unchecked_folders.push_back(slot);
    }

    pub fn search_all_folders(&mut self, core: &StorageCore) {
        self.unchecked_folders = core.logs.slots().collect();
    }

    /// Schedules a write of the log's in-memory batches to a segment. The write waits until those batches are durable
    /// in the journal.
    pub fn schedule_move(&mut self, core: &mut StorageCore, slot: Slot) {
        let Some(log) = core.logs.get_mut(slot) else { return };
        if let Some(last) = log.tail.back() {
            let chunk = last.lsn.chunk;
            self.queue(log, slot, chunk);
        }
    }

    /// Has the log's next entries written to its segments without delay.
    pub fn prioritize_move(&mut self, core: &mut StorageCore, slot: Slot) {
        let flushed = core.flushed;
        let log = core.logs.get_mut(slot).expect("the caller found it");
        let is_flushed = log.last.chunk <= flushed;
        if log.work.task.is_none() {
            log.work.is_due = true;
            if self.due_logs.front() != Some(&(0, slot)) {
                self.due_logs.push_front((0, slot));
            }
        }
        if !is_flushed {
            core.flush_soon();
        }
    }

    /// Reinserts the log into the right scheduling set, keyed by its oldest journal entry that the segments still lack.
    ///
    /// - `busy` holds logs with a file update in progress or suspended.
    /// - `waiting` holds the other logs.
    ///
    /// A log whose segments are up to date is in neither set. Call this when the key changes, and when a file update
    /// begins or ends.
    pub fn rekey(&mut self, core: &mut StorageCore, slot: Slot) {
        let Some(log) = core.logs.get_mut(slot) else { return };
        self.unkey(log, slot);
        log.work.key = log.first_unmoved();
        if let Some(key) = log.work.key {
            let set = if log.work.task.is_some() { &mut self.busy } else { &mut self.waiting };
            set.insert((key, slot));
        }
    }

    /// Takes the log out of the scheduling sets.
    pub fn unkey(&mut self, log: &mut PartitionLog, slot: Slot) {
        if let Some(key) = log.work.key.take() {
            let was_listed = self.waiting.remove(&(key, slot)) || self.busy.remove(&(key, slot));
            assert!(was_listed, "a log with a key is in one of the sets");
        }
    }

    /// Returns the position of the oldest journal entry, across all logs, that is not yet applied to the segments.
    pub fn first_unmoved(&self) -> Option<Lsn> {
        [self.waiting.first(), self.busy.first()].into_iter().flatten().map(|&(lsn, _)| lsn).min()
    }

    /// Whether [`Self::next_to_work_on`] may find a log, if no checkpoint waits.
    pub fn may_have_work(&self, flushed: u64, is_behind: bool) -> bool {
        self.due_logs.front().is_some_and(|&(chunk, _)| chunk <= flushed)
            || (is_behind && self.waiting.first().is_some_and(|(lsn, _)| lsn.chunk <= flushed))
            || self.lagging.is_some()
            || !self.unchecked_folders.is_empty()
    }

    /// Returns how many logs are queued, are busy, and have a task in flight.
    pub fn lengths(&self) -> [usize; 3] {
        [self.due_logs.len(), self.busy.len(), self.tasks_in_flight]
    }

    /// Returns the next log to begin a task on. A checkpoint waits for the entries up to `target`.
    pub fn next_to_work_on(
        &mut self,
        core: &mut StorageCore,
        is_behind: bool,
        target: Option<Lsn>,
    ) -> Option<Slot> {
        while let Some(&(chunk, slot)) = self.due_logs.front() {
            if chunk > core.flushed {
                break;
            }
            self.due_logs.pop_front();
            let Some(log) = core.logs.get_mut(slot) else { continue };
            log.work.is_due = false;
            if log.work.task.is_none() {
                return Some(slot);
            }
            // The log may have been parked before its note was durable.
            if log.early_start(core.flushed).is_some() && core.is_running() {
                self.unpark_log(core, slot);
            }
        }
        if let Some(&(lsn, slot)) = self.waiting.first()
            && lsn.chunk <= core.flushed
            && (is_behind || target.is_some_and(|target| lsn <= target))
        {
            return Some(slot);
        }
        if let Some(slot) = self.lagging.take()
            && core.logs.live(slot).is_some_and(|log| log.work.task.is_none())
        {
            return Some(slot);
        }
        while let Some(slot) = self.unchecked_folders.pop_front() {
            if core
                .logs
                .live(slot)
                .is_some_and(|log| !core.has_no_stray_files(log) && log.work.task.is_none())
            {
                return Some(slot);
            }
        }
        None
    }

    pub fn set_task(&mut self, core: &mut StorageCore, slot: Slot, work: LogTask) {
        let log = core.logs.get_mut(slot).expect("the caller found it");
        assert!(!matches!(work, LogTask::Wait), "a suspended log does not count as a task");
        assert!(log.work.task.is_none(), "one piece of work of a log at a time");
        log.work.task = Some(Box::new(work));
        self.tasks_in_flight += 1;
    }

    /// Takes the current `LogTask` out of the log and returns it. The log then has no work in progress.
    pub fn take_task(&mut self, core: &mut StorageCore, slot: Slot) -> LogTask {
        assert!(self.tasks_in_flight > 0, "a task ends after it began");
        self.tasks_in_flight -= 1;
        let log = core.logs.get_mut(slot).expect("a log with work is kept");
        *log.work.task.take().expect("a piece of work ends once")
    }

    /// Suspends the work on the log's files until [`Self::resume_work`] is called.
    pub fn wait(&mut self, core: &mut StorageCore, slot: Slot) {
        core.logs.get_mut(slot).expect("the caller found it").work.task = Some(Box::new(LogTask::Wait));
        self.rekey(core, slot);
    }

    /// Lifts the suspension of a log's file updates (segment writes, truncations and removals), and queues the log for
    /// its next update. Does nothing if the log is not suspended.
    pub fn resume_work(&mut self, core: &mut StorageCore, slot: Slot) {
        let Some(log) = core.logs.get_mut(slot) else { return };
        if matches!(log.task(), Some(LogTask::Wait)) {
            log.work.task = None;
            if !log.work.is_due {
                log.work.is_due = true;
                self.due_logs.push_front((0, slot));
            }
            self.rekey(core, slot);
        }
    }

    /// Suspends the work on the log's files until `unpark` is called. Logs are parked during journal replay, and while
    /// the disk has no room for their next task.
    pub fn park(&mut self, core: &mut StorageCore, slot: Slot) {
        self.wait(core, slot);
        self.parked.push(slot);
    }

    /// Resumes file operations for every parked log.
    pub fn unpark(&mut self, core: &mut StorageCore) {
        for slot in std::mem::take(&mut self.parked) {
            self.resume_work(core, slot);
        }
    }

    pub fn has_parked(&self) -> bool {
        !self.parked.is_empty()
    }

    /// Resumes the log if it is parked.
    pub fn unpark_log(&mut self, core: &mut StorageCore, slot: Slot) {
        if let Some(at) = self.parked.iter().position(|&parked| parked == slot) {
            self.parked.swap_remove(at);
            self.resume_work(core, slot);
        }
    }

    /// Suspends the work on the log's files until [`Self::resume_held`] is called.
    pub fn hold(&mut self, core: &mut StorageCore, slot: Slot) {
        self.wait(core, slot);
        self.held.push(slot);
    }

    pub fn resume_held(&mut self, core: &mut StorageCore) {
        for slot in std::mem::take(&mut self.held) {
            self.resume_work(core, slot);
        }
    }
}
