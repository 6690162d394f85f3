//! Notices that a queue owes records to a waiting worker, and delivers none.

use std::time::Duration;

use highwater_shards::time::Instant;

use crate::OPERATION_TIMEOUT;

/// A worker counts as waiting for so long after it has asked, since its call can wait for a write.
const ASK_TIMEOUT: Duration = OPERATION_TIMEOUT.saturating_add(Duration::from_secs(1));
/// It is longer, so that a worker that has asked once and gone is not taken for a stall.
const STALL_TIME_MIN: Duration = OPERATION_TIMEOUT.saturating_mul(2);

/// What a queue could deliver.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum OwedRecords {
    Due,
    /// Those from this offset on. To read on is progress, even if they turn out not to be due.
    Unread(u64),
}

#[derive(Debug, Default)]
pub(crate) struct StallDetector {
    asked_until: Instant,
    since: Option<(OwedRecords, Instant)>,
}

impl StallDetector {
    /// Notes that a worker asks for records. `has_watches` says that one was waiting already.
    pub fn on_ask(&mut self, now: Instant, has_watches: bool) {
        if now >= self.asked_until && !has_watches {
            self.since = None;
        }
        self.asked_until = now + ASK_TIMEOUT;
    }

    pub fn on_delivery(&mut self) {
        *self = Self::default();
    }

    pub fn update(&mut self, now: Instant, has_watches: bool, owed: Option<OwedRecords>) {
        let owed = owed.filter(|_| has_watches || now < self.asked_until);
        if self.since.map(|(before, _)| before) != owed {
            self.since = owed.map(|owed| (owed, now));
        }
    }

    /// Returns for how long the queue has stalled.
    pub fn stalled_for(&self, now: Instant) -> Option<Duration> {
        self.since.map(|(_, since)| now.since(since)).filter(|time| *time >= STALL_TIME_MIN)
    }
}
