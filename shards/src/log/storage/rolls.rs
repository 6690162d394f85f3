//! Rolls segments by age, so that `segment.ms` and `max.compaction.lag.ms` hold for logs that get few records or none.
//!
//! A log has a timer while it holds records that retention or compaction cannot reach yet: batches that are only in the
//! journal, or the active segment of a compacted log. When the timer fires, the batches are written to a segment, and
//! the active segment is closed. The log then has no timer until its next append.

use std::collections::BTreeSet;

use super::compaction_schedule::CompactionSchedule;
use super::core::StorageCore;
use super::log::PartitionLog;
use super::moves::MoveScheduler;
use crate::log::Slot;
use crate::time::Instant;

/// Delay before a roll is tried again if the write that it waits for has not ended.
const RETRY_MS: i64 = 10_000;

#[derive(Debug, Default)]
pub(super) struct RollSchedule {
    /// For each log that waits for a roll, the time at which that is due, in ms since the epoch.
    timers: BTreeSet<(i64, Slot)>,
}

impl RollSchedule {
    /// Sets or clears the log's timer. Call this when its settings, its active segment or its oldest unmoved batch
    /// change.
    pub fn schedule(&mut self, core: &mut StorageCore, slot: Slot) {
        let at_ms = core.logs.live(slot).and_then(|log| roll_ms(core, log));
        self.set(core, slot, at_ms);
    }

    pub fn forget(&mut self, core: &mut StorageCore, slot: Slot) {
        self.set(core, slot, None);
    }

    fn set(&mut self, core: &mut StorageCore, slot: Slot, at_ms: Option<i64>) {
        let Some(log) = core.logs.get_mut(slot) else { return };
        log.roll.set(&mut self.timers, slot, at_ms);
    }

    fn first(&self, core: &StorageCore) -> Option<(i64, Slot)> {
        self.timers.first().copied().filter(|_| core.is_serving())
    }

    pub fn due(&self, core: &StorageCore) -> Option<Instant> {
        self.first(core).map(|(at_ms, _)| core.deadline_from_wall_ms(at_ms))
    }

    /// Rolls the logs whose timers are due.
    pub fn step(
        &mut self,
        core: &mut StorageCore,
        moves: &mut MoveScheduler,
        compactions: &mut CompactionSchedule,
    ) {
        while let Some((_, slot)) = self.first(core).filter(|&(at_ms, _)| at_ms <= core.wall_ms()) {
            let next_ms = roll(core, moves, compactions, slot);
            self.set(core, slot, next_ms);
        }
    }
}

/// Returns when the log is due to roll, in ms since the epoch, or `None` if nothing waits for a roll.
fn roll_ms(core: &StorageCore, log: &PartitionLog) -> Option<i64> {
    let config = &log.config;
    let deletes = config.delete && (config.retention_ms.is_some() || config.retention_bytes.is_some());
    let unmoved = log.tail.first_unmoved();
    // Retention deletes an active segment too, so only compaction needs it to be closed.
    if !(config.compact || (deletes && unmoved.is_some())) {
        return None;
    }
    let begun_ms = match log.segments.active() {
        Some(active) => active.begun_ms,
        None => core.wall_ms_at(unmoved?.arrived),
    };
    begun_ms.checked_add(log.segment_span_ms())
}

/// Takes the next step of the log's roll. Returns when to look at the log again.
fn roll(
    core: &mut StorageCore,
    moves: &mut MoveScheduler,
    compactions: &mut CompactionSchedule,
    slot: Slot,
) -> Option<i64> {
    let (at_ms, now_ms) = (roll_ms(core, core.logs.live(slot)?)?, core.wall_ms());
    // The wall clock was set after the timer.
    if at_ms > now_ms {
        return Some(at_ms);
    }
    let log = core.logs.get_mut(slot)?;
    if log.work.task.is_none() && log.first_unmoved().is_none() {
        // The last few index entries are not written, because compaction makes a new index.
        log.segments.close_last();
        compactions.check_soon(core, slot);
        return None;
    }
    if !log.work.is_due && log.tail.first_unmoved().is_some() {
        moves.schedule_move(core, slot);
    }
    Some(now_ms.saturating_add(RETRY_MS))
}
