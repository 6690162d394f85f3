//! Lets a batch grow while its caller keeps enqueuing. If commits are quick, a batch would otherwise leave with each
//! answer, and cost more than its few records.

use std::time::Duration;

use highwater_shards::time::Instant;

/// A batch grows for so long after its first record.
pub(super) const GROWTH_MAX: Duration = Duration::from_micros(200);
/// Each record earns this much credit, which time uses up. So only more than 250,000 records a second save any.
const RECORD_CREDIT_NS: u64 = 4_000;
/// A batch grows if it begins with this much credit. Twice as much can be saved.
const CREDIT_MIN_NS: u64 = 100_000;

#[derive(Debug, Default)]
pub(super) struct Growth {
    credit_until_ns: u64,
    /// Until when the newest batch grows.
    pub until: Option<Instant>,
}

impl Growth {
    #[inline]
    pub fn on_record(&mut self, now: Instant) {
        let now_ns = now.as_nanos();
        self.credit_until_ns =
            (self.credit_until_ns.max(now_ns) + RECORD_CREDIT_NS).min(now_ns + 2 * CREDIT_MIN_NS);
    }

    pub fn on_batch(&mut self, now: Instant) {
        self.until = (self.credit_until_ns >= now.as_nanos() + CREDIT_MIN_NS).then(|| now + GROWTH_MAX);
    }

    /// Notes that the caller waits. Returns whether a batch may have been held.
    pub fn end(&mut self) -> bool {
        std::mem::take(self).until.is_some()
    }
}
