//! The configured rates for followers outside the ISR: one for the whole node, and the throttles of reassignments.

use litemap::LiteMap;

use crate::front::Throttles;
use crate::ids::{NodeId, PartitionId};
use crate::log::storage::budgets::SharedRateLimiter;
use crate::time::Instant;

#[derive(Debug, Default)]
pub(super) struct CatchUpRates {
    /// The rate for all such followers of the node.
    bytes_per_second: Option<u64>,
    /// Holds all shards of the node to that rate.
    pacer: SharedRateLimiter,
    /// Followers outside the ISR are sent no records before this time.
    resumes_at: Instant,
    throttles: Throttles,
    /// For each throttled follower node, the time at which sending may resume. The key `None` stands for the throttle
    /// that all followers share.
    throttled_until: LiteMap<Option<NodeId>, Instant>,
}

/// What the rates allow one follower of one partition.
pub(super) enum Allowance {
    Unlimited,
    /// `usize::MAX` if only the node's rate applies.
    BytesPerSecond(usize),
    PausedUntil(Instant),
}

impl CatchUpRates {
    pub fn new(bytes_per_second: Option<u64>) -> Self {
        Self { bytes_per_second, ..Self::default() }
    }

    pub fn share(&mut self, pacer: SharedRateLimiter) {
        self.pacer = pacer;
    }

    /// Sets the node's rate. Returns whether it has changed.
    pub fn set_node_rate(&mut self, now: Instant, bytes_per_second: Option<u64>) -> bool {
        let has_changed = std::mem::replace(&mut self.bytes_per_second, bytes_per_second) != bytes_per_second;
        if has_changed {
            // The pause that the old limit caused may be long.
            self.resumes_at = now;
            self.pacer.reset();
        }
        has_changed
    }

    /// Replaces the throttles, and returns whether they have changed. A change cancels their pauses.
    pub fn set_throttles(&mut self, throttles: Throttles) -> bool {
        let has_changed = throttles != self.throttles;
        if has_changed {
            self.throttles = throttles;
            self.throttled_until.clear();
        }
        has_changed
    }

    pub fn resumes_at(&self) -> Instant {
        self.resumes_at
    }

    pub fn allowance(&self, now: Instant, partition: PartitionId, follower: NodeId) -> Allowance {
        let throttle = self.throttles.get(&(partition, follower));
        let limits = || throttle.into_iter().flat_map(|throttle| throttle.limits(follower));
        match limits().filter_map(|(node, _)| self.throttled_until.get(&node)).max() {
            Some(&until) if now < until => Allowance::PausedUntil(until),
            _ if self.bytes_per_second.is_none() && throttle.is_none() => Allowance::Unlimited,
            _ => Allowance::BytesPerSecond(
                limits().filter_map(|(_, rate)| usize::try_from(rate).ok()).fold(usize::MAX, usize::min),
            ),
        }
    }

    pub fn on_sent(&mut self, now: Instant, partition: PartitionId, follower: NodeId, bytes: u64) {
        let throttle = self.throttles.get(&(partition, follower)).copied().unwrap_or_default();
        for (node, rate) in throttle.limits(follower) {
            let until = self.throttled_until.entry(node).or_insert(now);
            *until = after(now.max(*until), bytes, rate);
        }
        if let Some(rate) = self.bytes_per_second {
            self.resumes_at = self.pacer.reserve(now, after(now, bytes, rate) - now);
        }
    }
}

/// Returns when a transfer of `bytes` finishes if it starts at `from` and runs at `bytes_per_second`.
fn after(from: Instant, bytes: u64, bytes_per_second: u64) -> Instant {
    let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(bytes_per_second.max(1));
    from + std::time::Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}
