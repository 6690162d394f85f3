//! Divides a core's memory among its queues.
//!
//! Slots, records and pages each have a part, so that none can crowd out another. A queue may use what the others leave
//! of a part, and always its fair share of a reserve. So one busy queue gets nearly all, and a thousand all get on.
//!
//! Queues in trouble must not keep what others need. One whose ledger fails gets only its shares of the reserves, and
//! operations that repeat failed ones have a small part of their own.

use std::ops::{Add, Sub};

use crate::QueueLimits;

/// The memory of a slot or a range, with its entries in the window's sets.
pub(crate) const SLOT_BYTES: usize = 160;
/// Every queue may have so many slots. The metadata counts them when a group gets a topic.
pub(crate) const SLOTS_MIN: usize = 16;
/// Every queue may write a run of this size.
const RUN_BYTES_MIN: usize = 256;

/// What some queues hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QueueUsage {
    pub(crate) queues: usize,
    pub(crate) slot_bytes: usize,
    /// Includes the reads that are under way.
    pub(crate) record_bytes: usize,
    pub(crate) page_bytes: usize,
    /// The reads, merges and dead letters whose last attempt has failed. The other fields do not count them.
    pub(crate) retry_bytes: usize,
}

impl QueueUsage {
    /// Returns all of their memory.
    pub fn bytes(self) -> usize {
        self.slot_bytes + self.record_bytes + self.page_bytes + self.retry_bytes
    }

    /// Whether no further read may begin, with this budget.
    pub fn is_tight(self, bytes_max: usize) -> bool {
        self.record_bytes > bytes_max / 2
    }

    #[inline]
    fn combine(self, other: Self, by: impl Fn(usize, usize) -> usize) -> Self {
        Self {
            queues: by(self.queues, other.queues),
            slot_bytes: by(self.slot_bytes, other.slot_bytes),
            record_bytes: by(self.record_bytes, other.record_bytes),
            page_bytes: by(self.page_bytes, other.page_bytes),
            retry_bytes: by(self.retry_bytes, other.retry_bytes),
        }
    }
}

impl Add for QueueUsage {
    type Output = Self;

    #[inline]
    fn add(self, other: Self) -> Self {
        self.combine(other, usize::add)
    }
}

impl Sub for QueueUsage {
    type Output = Self;

    #[inline]
    fn sub(self, other: Self) -> Self {
        self.combine(other, usize::sub)
    }
}

/// The core's memory, as one queue set sees it.
#[derive(Clone, Copy, Debug)]
pub struct QueueBudget {
    /// The budget of all queues of the core.
    pub bytes_max: usize,
    /// What the other queue sets hold.
    pub others: QueueUsage,
    /// Whether no other queue set has waited longer for a read.
    pub has_turn: bool,
}

impl QueueBudget {
    /// Returns the budget of a core's only queue set.
    pub fn alone(bytes_max: usize) -> Self {
        Self { bytes_max, others: QueueUsage::default(), has_turn: true }
    }

    /// Returns the grant of a queue that holds `own`, in a queue set that holds `queue_set`.
    pub(crate) fn grant(
        self,
        limits: &QueueLimits,
        (queue_set, own): (QueueUsage, QueueUsage),
        is_ledger_failing: bool,
    ) -> MemoryGrant {
        let (all, sixteenth) = (self.others + queue_set, self.bytes_max / 16);
        let (others, reserve) = (all - own, sixteenth / all.queues.max(1));
        let lent = if is_ledger_failing { 0 } else { sixteenth };
        let slot_bytes = (4 * lent).saturating_sub(others.slot_bytes).max(reserve);
        // A queue leaves a quarter, so that those who came first give way over time.
        let record_bytes = ((7 * lent).saturating_sub(others.record_bytes) / 4 * 3).max(reserve);
        let is_tight = all.is_tight(self.bytes_max);
        MemoryGrant {
            slots: (slot_bytes / SLOT_BYTES).clamp(SLOTS_MIN, limits.slots_max),
            record_bytes: record_bytes.min(limits.cache_bytes),
            is_tight,
            may_read: self.has_turn && !is_tight,
            may_park: !is_ledger_failing && others.page_bytes <= 2 * sixteenth,
            own_run_bytes: if is_ledger_failing {
                0
            } else {
                reserve.max(RUN_BYTES_MIN).min(limits.step_bytes)
            },
            may_merge: !is_ledger_failing && others.page_bytes <= sixteenth / 2,
            may_retry: others.retry_bytes <= sixteenth / 2,
        }
    }
}

/// What one queue may hold and begin at the moment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MemoryGrant {
    pub slots: usize,
    pub record_bytes: usize,
    pub is_tight: bool,
    pub may_read: bool,
    pub may_park: bool,
    /// The size of a run that it may write without `may_park`.
    pub own_run_bytes: usize,
    pub may_merge: bool,
    pub may_retry: bool,
}

impl MemoryGrant {
    /// Returns how many records of this size move between memory and pages at a time.
    pub fn portion(self, record_bytes: usize) -> usize {
        let fitting = self.record_bytes / 4 / (record_bytes + crate::cache::COPY_OVERHEAD_BYTES);
        fitting.min(self.slots / 4).clamp(2, 4096)
    }
}
