//! The monotonic clock and the wall clock, as the I/O drivers read them.
//!
//! All cores read the same monotonic clock, because deadlines are passed between cores. The wall clock measures the age
//! of records. Drivers reread the wall clock regularly, because an operator or NTP may set it while the node runs.

use std::time::Duration;

use crate::time::Instant;

/// Reads CLOCK_MONOTONIC: nanoseconds since a point that is the same for all threads until the machine reboots.
pub fn now() -> Instant {
    let t = rustix::time::clock_gettime(rustix::time::ClockId::Monotonic);
    let (Ok(seconds), Ok(nanos)) = (u64::try_from(t.tv_sec), u64::try_from(t.tv_nsec)) else {
        unreachable!("the monotonic clock counts up from the boot")
    };
    Instant::from_nanos(seconds * 1_000_000_000 + nanos)
}

/// Reads CLOCK_REALTIME, in ms since the epoch.
pub fn wall_ms() -> i64 {
    let t = rustix::time::clock_gettime(rustix::time::ClockId::Realtime);
    t.tv_sec.saturating_mul(1000).saturating_add(t.tv_nsec / 1_000_000)
}

/// Returns the processor time that the calling thread has used.
pub(super) fn thread_time() -> Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}
