//! How long a record waits. Stored times are only claims: the group's settings and the clock of the moment have the last word.

use highwater_metadata::group_config::{DELIVER_AT_HEADER, ShareSettings};
use highwater_shards::batch::Record;

use crate::slot::RecordSlot;

/// A smaller step back of the clock is not worth reading runs again.
const CLOCK_STEP_MIN_MS: i64 = 1000;

/// Returns the time in a record's header, or 0.
pub(crate) fn header_ms(record: &Record<'_>) -> i64 {
    let value = record.headers().filter(|(name, _)| *name == DELIVER_AT_HEADER.as_bytes()).last();
    value.and_then(|(_, value)| str::from_utf8(value?).ok()?.trim().parse().ok()).unwrap_or(0)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct DelayRules {
    pub is_timed: bool,
    backoff_ms: u64,
    /// The longest backoff that a record can reach.
    backoff_ms_max: u64,
}

impl DelayRules {
    pub fn of(settings: &ShareSettings) -> Self {
        let ShareSettings { is_timed, backoff_ms, backoff_ms_max, deliveries_max, .. } = *settings;
        let rules = Self { is_timed, backoff_ms, backoff_ms_max };
        Self { backoff_ms_max: rules.backoff_ms(deliveries_max), ..rules }
    }

    fn backoff_ms(self, attempts: u16) -> u64 {
        (self.backoff_ms << attempts.saturating_sub(1).min(32)).min(self.backoff_ms_max)
    }

    /// Returns the time of a record whose backoff begins now, or 0 if there is none.
    pub fn retry_ms(self, wall_ms: i64, attempts: u16) -> i64 {
        match self.backoff_ms(attempts) {
            0 => 0,
            wait_ms => wall_ms.saturating_add_unsigned(wait_ms),
        }
    }

    /// Returns the time of a slot. A retry never has more than its whole backoff before it.
    pub fn due_ms(self, wall_ms: i64, slot: RecordSlot) -> i64 {
        match slot.attempts {
            0 if self.is_timed => slot.due_ms,
            0 => 0,
            attempts => slot.due_ms.min(self.retry_ms(wall_ms, attempts)),
        }
    }

    /// Returns the latest time that any retry can have.
    pub fn last_retry_ms(self, wall_ms: i64) -> i64 {
        wall_ms.saturating_add_unsigned(self.backoff_ms_max)
    }

    /// Returns up to which time the records in runs may wait too long, now that the rules and the clock have changed.
    pub fn outdated_until(self, wall_ms: i64, (old, before_ms): (Self, i64)) -> Option<i64> {
        if old.is_timed && !self.is_timed {
            return Some(i64::MAX);
        }
        let is_shorter = self.backoff_ms < old.backoff_ms || self.backoff_ms_max < old.backoff_ms_max;
        let has_stepped_back = before_ms.saturating_sub(wall_ms) > CLOCK_STEP_MIN_MS;
        (old.backoff_ms_max > 0 && (is_shorter || has_stepped_back)).then(|| old.last_retry_ms(before_ms))
    }
}
