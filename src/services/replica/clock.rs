//! The time that a leader gives its entries.
//!
//! The log's time never goes back. If a leader's clock has taken it ahead, it goes on from there by the monotonic clock, or else no
//! timer would be due until the node's clock had caught up.

use highwater_shards::time::Instant;

use super::ServiceContext;

/// A time that is ahead loses one part in so many, so that it meets the clocks again.
const SLEW_DIVISOR: i64 = 128;

#[derive(Debug, Default)]
pub(super) struct LogClock {
    /// The log's time and when it was seen, while that is ahead of the node's clock.
    ahead: Option<(i64, Instant)>,
}

impl LogClock {
    pub fn time_ms(&self, cx: ServiceContext<'_>) -> i64 {
        let Some((time_ms, seen)) = self.ahead else { return cx.wall_ms };
        let passed_ms = cx.now.since(seen).as_millis() as i64;
        cx.wall_ms.max(time_ms.saturating_add(passed_ms - passed_ms / SLEW_DIVISOR))
    }

    pub fn observe(&mut self, cx: ServiceContext<'_>, log_ms: i64) {
        let own_ms = self.time_ms(cx);
        if log_ms > own_ms {
            self.ahead = Some((log_ms, cx.now));
        } else if own_ms == cx.wall_ms {
            self.ahead = None;
        }
    }
}
