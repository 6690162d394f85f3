//! Decides whether to delay the next metadata log entry briefly, so that it can batch more requests.
//!
//! An entry costs about the same whatever its size: three nodes wake up and flush their logs. Clients often send a new
//! request as soon as they get an answer. Without a delay, these requests just miss the next entry. The clients then
//! split into two groups that take turns, and need two entries where one would do.
//!
//! A delay ends when enough requests are queued, or on a timeout. The target is estimated from how many requests were
//! just answered and how many are queued.
//!
//! After a timeout, the next entry is proposed without delay. Each further timeout doubles the number of such entries.
//! A delay that reaches its target resets the number.
//!
//! This module runs on the control core and is pure.

use crate::limits::{LINGER_REQUESTS_MIN, LINGER_REQUESTS_TARGET, LINGER_SKIPS_MAX};

#[derive(Debug, Default)]
pub(super) struct ProposalLinger {
    /// Number of queued requests to wait for before proposing the next metadata log entry. A timer bounds the wait.
    /// Zero means no wait.
    wanted: usize,
    /// Number of upcoming metadata log entries to propose at once, because waiting for a fuller batch recently timed
    /// out.
    skips: u32,
    /// How many times in a row the wait for a fuller batch of requests has timed out. The count is capped.
    timeouts: u32,
}

impl ProposalLinger {
    /// Updates the target batch size for the next metadata log entry. Call this when an entry commits.
    ///
    /// - `answered` is the number of requests that the committed entry served.
    /// - `waiting` is the number of requests that are still queued.
    pub fn on_answered(&mut self, answered: usize, waiting: usize) {
        self.wanted = 0;
        if self.skips > 0 {
            self.skips -= 1;
        } else if answered >= LINGER_REQUESTS_MIN && waiting > 0 {
            self.wanted = LINGER_REQUESTS_TARGET.min((answered + waiting) * 3 / 4);
        }
    }

    /// Returns whether the next metadata log entry should wait, so that more requests can be batched into it. `waiting`
    /// is the number of requests queued so far.
    pub fn should_linger(&mut self, waiting: usize) -> bool {
        if waiting < self.wanted {
            return true;
        }
        if self.wanted > 0 {
            self.timeouts = 0;
        }
        self.wanted = 0;
        false
    }

    /// Gives up waiting for a fuller batch of requests. Since waiting did not pay off, the next one or more metadata
    /// log entries are proposed at once.
    pub fn on_timeout(&mut self) {
        self.wanted = 0;
        self.skips = (1 << self.timeouts).min(LINGER_SKIPS_MAX);
        self.timeouts = (self.timeouts + 1).min(LINGER_SKIPS_MAX.ilog2());
    }
}
