//! Batches consumer group heartbeats when a shard receives many of them.
//!
//! This module is pure. An unbatched heartbeat wakes the control core, and its reply wakes the shard again. These
//! wake-ups cost more than the heartbeat itself, so heartbeats are held briefly and sent together. A heartbeat is never
//! held if a later request on the same connection is waiting.

use std::time::Duration;

use highwater_metadata::groups::request::GroupRequest;
use highwater_shards::time::Instant;

/// Maximum time that a heartbeat is held back to be batched with others. This is far below the minimum session timeout
/// of 6 s.
pub(super) const WINDOW: Duration = Duration::from_millis(25);
/// Number of heartbeats per 25 ms window that a shard forwards without delay. Further heartbeats are forwarded as one
/// batch when the window ends.
pub(super) const UNBATCHED_MAX: u32 = 4;

/// Counts the heartbeats of all connections of one shard.
#[derive(Debug, Default)]
pub(super) struct HeartbeatRate {
    window_end: Instant,
    in_window: u32,
}

impl HeartbeatRate {
    /// Decides whether to delay a heartbeat for batching. Returns the time at which to forward the request to the
    /// coordinator, or `None` to forward it now.
    pub fn hold_until(&mut self, now: Instant, request: &GroupRequest) -> Option<Instant> {
        match request {
            GroupRequest::Heartbeat(_) => {}
            // Other members wait for one that joins, leaves or reports its partitions.
            GroupRequest::ConsumerHeartbeat(beat) if beat.epoch > 0 && beat.owned.is_none() => {}
            _ => return None,
        }
        if now >= self.window_end {
            *self = Self { window_end: now + WINDOW, in_window: 0 };
        }
        self.in_window = self.in_window.saturating_add(1);
        (self.in_window > UNBATCHED_MAX).then_some(self.window_end)
    }
}
