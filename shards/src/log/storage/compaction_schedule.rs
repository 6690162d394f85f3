//! Decides when each log is examined for compaction, and which of those that are due is next.
//!
//! A log is examined for compaction when:
//!
//! - one of its segments is closed
//! - its configuration changes
//! - a truncation or a new log start has been applied to its segments
//! - the compaction lag of its records has passed
//! - the tombstones that its last compaction kept have expired
//!
//! Pending checks are kept in one set, ordered by time, so an idle log costs nothing.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::core::StorageCore;
use crate::ids::Map;
use crate::log::Slot;
use crate::log::compaction::CompactableRange;
use crate::log::disk::SegmentName;

#[derive(Debug, Default)]
pub(super) struct CompactionSchedule {
    /// Logs to examine for compaction, each with the time at which to do so, in ms since the epoch.
    later: BTreeSet<(i64, Slot)>,
    /// Logs that are due for compaction. Those with the largest share of uncompacted bytes come first.
    ready: BTreeSet<(Reverse<u32>, Slot)>,
    /// Each log's place in the compaction schedule: its next check time, or its priority if the log is already due.
    queue_keys: Map<Slot, CompactionQueueKey>,
    /// Maps a log to the segment in which compaction found corruption. A log is not compacted while it contains that
    /// segment.
    damaged: Map<Slot, SegmentName>,
}

#[derive(Clone, Copy, Debug)]
enum CompactionQueueKey {
    Later(i64),
    Ready(Reverse<u32>),
}

/// What to do with a log after it was examined for compaction.
pub(super) enum CompactionCheck {
    Due(CompactableRange),
    Later(i64),
    /// The log needs no further compaction check until it changes.
    Nothing,
}

impl CompactionSchedule {
    /// Schedules a compaction check of the log for this or the next event loop iteration.
    pub fn check_soon(&mut self, core: &StorageCore, slot: Slot) {
        match core.logs.live(slot) {
            Some(log) if log.config.compact => self.schedule_check(slot, i64::MIN),
            _ => self.forget(slot),
        }
    }

    /// Returns the log that is to be examined first, and when.
    pub fn first_check(&self) -> Option<(i64, Slot)> {
        self.later.first().copied()
    }

    pub fn first_ready(&self) -> Option<Slot> {
        self.ready.first().map(|&(_, slot)| slot)
    }

    pub fn damaged(&self, slot: Slot) -> Option<SegmentName> {
        self.damaged.get(&slot).copied()
    }

    pub fn on_damaged(&mut self, slot: Slot, name: SegmentName) {
        self.damaged.insert(slot, name);
    }

    pub fn on_configured(&mut self, core: &StorageCore, slot: Slot) {
        self.damaged.remove(&slot);
        self.check_soon(core, slot);
    }

    /// Removes a dropped log from the schedule. This does not stop a running compaction of the log. That job is
    /// cancelled later, just before the log's folder is removed.
    pub fn on_dropped(&mut self, slot: Slot) {
        self.forget(slot);
        self.damaged.remove(&slot);
    }

    pub fn forget(&mut self, slot: Slot) {
        let was_listed = match self.queue_keys.remove(&slot) {
            Some(CompactionQueueKey::Later(at)) => self.later.remove(&(at, slot)),
            Some(CompactionQueueKey::Ready(dirty)) => self.ready.remove(&(dirty, slot)),
            None => return,
        };
        assert!(was_listed, "a key names the log's place in the schedule");
    }

    pub fn schedule_check(&mut self, slot: Slot, at_ms: i64) {
        self.forget(slot);
        self.later.insert((at_ms, slot));
        self.queue_keys.insert(slot, CompactionQueueKey::Later(at_ms));
    }

    pub fn put(&mut self, slot: Slot, look: &CompactionCheck) {
        match look {
            CompactionCheck::Due(due) => {
                self.forget(slot);
                let dirty = Reverse(due.dirty_permille);
                self.ready.insert((dirty, slot));
                self.queue_keys.insert(slot, CompactionQueueKey::Ready(dirty));
            }
            CompactionCheck::Later(at_ms) => self.schedule_check(slot, *at_ms),
            CompactionCheck::Nothing => self.forget(slot),
        }
    }
}
