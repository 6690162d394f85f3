//! Limits the rate at which a node fetches from a source.

use std::cell::Cell;
use std::time::Duration;

use highwater_shards::time::Instant;

use crate::TICK;

/// This node's share of a mirror's limit.
#[derive(Default)]
pub struct Throttle {
    bytes_per_second: Cell<Option<u64>>,
    paid_at: Cell<Instant>,
}

impl Throttle {
    pub fn limit(&self, fetch_bytes: usize) -> usize {
        self.bytes_per_second.get().map_or(fetch_bytes, |rate| fetch_bytes.min(rate as usize / 8)).max(1)
    }

    pub fn set(&self, bytes_per_second: Option<u64>) {
        if self.bytes_per_second.replace(bytes_per_second) != bytes_per_second {
            self.paid_at.take();
        }
    }

    pub fn charge(&self, now: Instant, bytes: usize) {
        let seconds = self.bytes_per_second.get().map_or(0.0, |rate| bytes as f64 / rate.max(1) as f64);
        self.paid_at.set(self.paid_at.get().max(now) + Duration::from_secs_f64(seconds));
    }

    /// The next fetch runs while the rest is paid, so that its time does not lower the rate.
    pub fn is_spent(&self, now: Instant) -> bool {
        self.paid_at.get() > now + 3 * TICK
    }
}
