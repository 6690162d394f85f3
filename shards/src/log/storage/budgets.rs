//! Limits of the whole node, which its shards draw on as they need them.
//!
//! Shards share a few atomic counters. They touch them once for a slice of background work or a few times a second,
//! and never on a record's way.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::StorageConfig;
use crate::time::Instant;

/// Holds several shards to one rate. Each reserves the time that its work takes at that rate, behind all earlier
/// reservations, and pauses until its own has ended.
#[derive(Clone, Debug, Default)]
pub(crate) struct SharedRateLimiter(Arc<AtomicU64>);

impl SharedRateLimiter {
    /// Returns when the reservation ends.
    pub fn reserve(&self, now: Instant, time: Duration) -> Instant {
        let nanos = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        self.0.fetch_max(now.as_nanos(), Relaxed);
        Instant::from_nanos(self.0.fetch_add(nanos, Relaxed).saturating_add(nanos))
    }

    /// Drops all reservations.
    pub fn reset(&self) {
        self.0.store(0, Relaxed);
    }
}

/// What the shards of one node share. Each gets a clone.
#[derive(Clone, Debug)]
pub struct Budgets {
    pub(crate) catch_up: SharedRateLimiter,
    pub(crate) compaction: SharedRateLimiter,
    /// The number of shards that write much.
    pub(crate) busy: Arc<AtomicU64>,
    pub(crate) shards: u64,
    pub(crate) whole: Arc<StorageConfig>,
}

impl Budgets {
    /// `whole` has the limits that a shard would have if it were the only one.
    pub fn new(shards: u16, whole: StorageConfig) -> Self {
        let (catch_up, compaction, busy) = Default::default();
        Self { catch_up, compaction, busy, shards: shards.into(), whole: Arc::new(whole) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_shard_gets_the_whole_rate_and_several_share_it() {
        let slice = Duration::from_millis(10);
        for shards in [1, 2, 16] {
            let pacer = SharedRateLimiter::default();
            let mut next = vec![(Instant::ZERO, 0); shards];
            while let Some((at, slices)) =
                next.iter_mut().filter(|(at, _)| *at < Instant::ZERO + slice * 1600).min()
            {
                (*at, *slices) = (pacer.reserve(*at, slice), *slices + 1);
            }
            for (_, slices) in next {
                assert!((1600 / shards..=1600 / shards + 1).contains(&slices), "{slices} of {shards} shards");
            }
        }
    }
}
