//! Applies a journal entry to its log in memory, and schedules the work that follows from it. An append and the replay
//! of recovery both go this way.

use super::agenda::Agenda;
use super::backlog::Backlog;
use super::core::StorageCore;
use super::damage::Damages;
use super::log::TailBatch;
use super::removal::LogRemovals;
use super::task::LogTask;
use crate::log::{Lsn, Note, Slot};

pub(super) struct Applier<'a> {
    pub core: &'a mut StorageCore,
    pub agenda: &'a mut Agenda,
    pub backlog: &'a mut Backlog,
    pub removals: &'a mut LogRemovals,
    pub damages: &'a mut Damages,
}

impl Applier<'_> {
    /// Adds a batch to its log and keeps it in memory, after the journal has accepted the batch.
    pub fn keep(&mut self, slot: Slot, batch: TailBatch) {
        let (lsn, len) = (batch.lsn, batch.bytes.len());
        let move_bytes = self.core.config.move_bytes;
        let log = self.core.logs.get_mut(slot).expect("the caller found it");
        log.push(batch);
        let is_move_due = log.is_worth_a_move(move_bytes) && !log.work.is_due;
        let is_new = log.work.key.is_none();
        let is_first = log.segments.is_empty() && !log.expiry.is_set() && log.config.delete;
        if is_move_due {
            self.agenda.moves.queue(log, slot, lsn.chunk);
        }
        if is_new {
            self.agenda.moves.rekey(self.core, slot);
            self.agenda.rolls.schedule(self.core, slot);
        }
        if is_first {
            self.agenda.retention.schedule(self.core, slot);
        }
        self.backlog.push(slot, lsn, len);
        self.backlog.evict(self.core);
    }

    /// Applies a truncation, a new log start offset or a log deletion to the in-memory state. Call this after the
    /// journal has accepted the change.
    pub fn apply_note(&mut self, slot: Slot, lsn: Lsn, note: Note) {
        let log = self.core.logs.get_mut(slot).expect("the caller found it");
        let partition = log.partition;
        let displaced = match note {
            Note::Truncated { end } => log.tail.straddling(end),
            Note::Started { .. } | Note::Dropped => None,
        };
        let gone = log.note(lsn, note);
        if note == Note::Dropped && matches!(log.task(), Some(LogTask::Wait)) {
            log.work.task = None;
        }
        self.backlog.release(gone);
        self.agenda.moves.queue(log, slot, lsn.chunk);
        // The note may free space, and what waits before it needs little.
        if self.core.is_running() {
            self.agenda.moves.unpark_log(self.core, slot);
        }
        self.agenda.moves.rekey(self.core, slot);
        if note == Note::Dropped {
            self.agenda.evacuator.on_dropped(self.core, slot);
            self.core.logs.unlist(slot);
            self.removals.on_dropped(partition, lsn, Some(slot));
            self.core.reader.forget_log(partition);
            self.agenda.obsolete.on_dropped(partition);
            self.agenda.forget(self.core, slot);
        }
        // Such a batch is of another history, and has stood where records belong (rule R62d).
        if let Some(hole) = displaced.filter(|_| self.core.is_repair_enabled) {
            self.damages.add_hole(self.core, self.agenda, slot, hole);
        }
        self.damages.trim(self.core, self.agenda, slot);
        self.backlog.evict(self.core);
    }
}
