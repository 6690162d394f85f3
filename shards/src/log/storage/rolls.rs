//! Rolls segments by age, so that `segment.ms` and `max.compaction.lag.ms` hold for logs that get few records or none.
//!
//! A log has a timer while it holds records that retention or compaction cannot reach yet: batches that are only in the
//! journal, or the active segment of a compacted log. When the timer fires, the batches are written to a segment, and
//! the active segment is closed. The log then has no timer until its next append.

use super::index::IndexState;
use super::log::PartitionLog;
use super::{Storage, StorageShutdown};
use crate::log::Slot;
use crate::time::Instant;

/// Delay before a roll is tried again if the write that it waits for has not ended.
const RETRY_MS: i64 = 10_000;

impl Storage {
    /// Returns when the log is due to roll, in ms since the epoch, or `None` if nothing waits for a roll.
    fn roll_ms(&self, log: &PartitionLog) -> Option<i64> {
        let config = &log.config;
        let deletes = config.delete && (config.retention_ms.is_some() || config.retention_bytes.is_some());
        let unmoved = log.tail.get(log.tail_moved);
        // Retention deletes an active segment too, so only compaction needs it to be closed.
        if !(config.compact || (deletes && unmoved.is_some())) {
            return None;
        }
        let begun_ms = match log.segments.last().filter(|_| log.is_last_segment_active) {
            Some(active) => active.begun_ms,
            None => self.wall_ms_at(unmoved?.arrived),
        };
        begun_ms.checked_add(log.segment_span_ms())
    }

    /// Sets or clears the log's timer. Call this when its settings, its active segment or its oldest unmoved batch
    /// change.
    pub(super) fn schedule_roll(&mut self, slot: Slot) {
        let at_ms = self.live(slot).and_then(|log| self.roll_ms(log));
        self.set_roll(slot, at_ms);
    }

    pub(super) fn forget_roll(&mut self, slot: Slot) {
        self.set_roll(slot, None);
    }

    fn set_roll(&mut self, slot: Slot, at_ms: Option<i64>) {
        let Some(log) = self.log_mut(slot).filter(|log| log.roll_ms != at_ms) else { return };
        if let Some(old_ms) = std::mem::replace(&mut log.roll_ms, at_ms) {
            self.retention.rolls.remove(&(old_ms, slot));
        }
        self.retention.rolls.extend(at_ms.map(|at_ms| (at_ms, slot)));
    }

    fn first_roll(&self) -> Option<(i64, Slot)> {
        self.retention
            .rolls
            .first()
            .copied()
            .filter(|_| self.is_running() && self.stop == StorageShutdown::No)
    }

    pub(super) fn roll_due(&self) -> Option<Instant> {
        self.first_roll().map(|(at_ms, _)| self.deadline_from_wall_ms(at_ms))
    }

    /// Rolls the logs whose timers are due.
    pub(super) fn step_rolls(&mut self) {
        while let Some((_, slot)) = self.first_roll().filter(|&(at_ms, _)| at_ms <= self.wall_ms()) {
            let next_ms = self.roll(slot);
            self.set_roll(slot, next_ms);
        }
    }

    /// Takes the next step of the log's roll. Returns when to look at the log again.
    fn roll(&mut self, slot: Slot) -> Option<i64> {
        let (at_ms, now_ms) = (self.roll_ms(self.live(slot)?)?, self.wall_ms());
        // The wall clock was set after the timer.
        if at_ms > now_ms {
            return Some(at_ms);
        }
        let log = self.log_mut(slot)?;
        if log.work.is_none() && log.first_unmoved().is_none() {
            // The last few index entries are not written, because compaction makes a new index.
            (log.is_last_segment_active, log.index) = (false, IndexState::Unknown);
            self.compact_soon(slot);
            return None;
        }
        if !log.is_move_due && log.tail_moved < log.tail.len() {
            self.schedule_move(slot);
        }
        Some(now_ms.saturating_add(RETRY_MS))
    }
}
