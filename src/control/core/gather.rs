//! Decides whether to delay the next metadata log entry briefly to batch more requests.
//!
//! An entry costs about the same whatever its size: three nodes wake up and flush their logs. Clients often send their
//! next request as soon as they get an answer. Without a delay, the next entry is proposed just before those requests
//! arrive. The clients then split into two groups that take turns, and need two entries where one would do.
//!
//! This module runs on the control core and is pure. The number of requests to wait for is estimated from how many were
//! just answered and how many are queued. If a delay times out, the following entry is proposed without a delay. Each
//! further timeout in a row doubles the number of entries that skip the delay.

use crate::limits::{GATHER_ENOUGH, GATHER_MIN, GATHER_SKIPS_MAX};

#[derive(Debug, Default)]
pub(super) struct Gather {
    /// The next entry is delayed until this many requests are queued. If this is 0, the entry is not delayed.
    wanted: usize,
    /// Number of upcoming entries to propose without a batching delay.
    skips: u32,
    /// Number of consecutive batching delays that timed out, up to a limit.
    in_vain: u32,
}

impl Gather {
    /// Decides whether to delay the next entry to batch more requests. `answered` is the number of requests in the
    /// previous entry, and `waiting` is the number still queued.
    pub fn on_answered(&mut self, answered: usize, waiting: usize) {
        self.wanted = 0;
        if self.skips > 0 {
            self.skips -= 1;
        } else if answered >= GATHER_MIN && waiting > 0 {
            self.wanted = GATHER_ENOUGH.min((answered + waiting) * 3 / 4);
        }
    }

    /// Returns whether to keep delaying the next entry. `waiting` is the number of queued requests.
    pub fn waits(&mut self, waiting: usize) -> bool {
        if waiting < self.wanted {
            return true;
        }
        if self.wanted > 0 {
            self.in_vain = 0;
        }
        self.wanted = 0;
        false
    }

    /// Ends a wait that timed out before enough requests arrived.
    pub fn on_timeout(&mut self) {
        self.wanted = 0;
        self.skips = (1 << self.in_vain).min(GATHER_SKIPS_MAX);
        self.in_vain = (self.in_vain + 1).min(GATHER_SKIPS_MAX.ilog2());
    }
}
