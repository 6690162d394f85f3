//! The clocks of simulated nodes. They start at random values, since a
//! host may have been up for any time and a run may begin on any date.

use std::time::Duration;

use highwater_shards::time::Instant;

use crate::rng::Rng;

const DAY: Duration = Duration::from_secs(86_400);

/// Returns a random initial value for a node's monotonic clock. `incarnation` counts the node's starts.
pub fn uptime(seed: u64, node: usize, incarnation: u32) -> Duration {
    let mut r = Rng::new(seed, "uptime", (node as u64) << 32 | u64::from(incarnation));
    let most = DAY * *r.pick(&[1, 30, 1000]);
    r.between(Duration::ZERO, most)
}

/// Returns the simulation's random start time, in milliseconds since the Unix epoch.
pub fn date_ms(seed: u64) -> i64 {
    let began = Rng::new(seed, "date", 0).between(DAY, DAY * 50_000);
    i64::try_from(began.as_millis()).expect("a century or two")
}

/// Converts simulated time to whole milliseconds. Callers add a start time to get the wall clock time.
pub fn wall_ms(now: Instant) -> i64 {
    i64::try_from(now.as_nanos() / 1_000_000).expect("a run is short")
}
