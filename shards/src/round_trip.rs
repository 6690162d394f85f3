//! Estimates the round trip to another host, and how much longer a wait for that host has to be. This module is pure.

use std::time::Duration;

/// Timeouts are chosen for a local network, so they have room for a round trip of this length.
const LOCAL: Duration = Duration::from_millis(5);
/// One round trip is for the answer, and two are for resending a lost packet.
const SLACK_ROUND_TRIPS: u32 = 3;
/// However bad a link gets, a dead host is still found.
const SLACK_MAX: Duration = Duration::from_secs(3);

/// The shortest of the last few round trips. It follows a queue that fills, but not a lost packet or a pause of either
/// process, which would slow down the next failover.
#[derive(Clone, Copy, Debug, Default)]
pub struct RoundTrip {
    samples: [Option<Duration>; 3],
}

impl RoundTrip {
    /// Notes how long a request took that the other host answers at once.
    pub fn record(&mut self, took: Duration) {
        self.samples.rotate_right(1);
        self.samples[0] = Some(took);
    }

    /// Returns `None` before the first answer.
    pub fn get(&self) -> Option<Duration> {
        self.samples.into_iter().flatten().min()
    }

    /// Returns the [`slack`] for this round trip.
    pub fn slack(&self) -> Duration {
        slack(self.get().unwrap_or_default())
    }
}

/// Returns the part of a round trip for which timeouts have no room.
pub fn excess(round_trip: Duration) -> Duration {
    round_trip.saturating_sub(LOCAL).min(SLACK_MAX / SLACK_ROUND_TRIPS)
}

/// Returns the time to add to a wait for one answer. It is zero on a local network.
pub fn slack(round_trip: Duration) -> Duration {
    excess(round_trip) * SLACK_ROUND_TRIPS
}

/// Returns the time to add to a wait for so many bytes. TCP carries only a few packets in each round trip of a link that
/// loses some.
pub fn slack_for_bytes(slack: Duration, bytes: usize) -> Duration {
    slack.saturating_mul(u32::try_from(1 + bytes / (16 << 10)).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slack_ms(samples_ms: &[u64]) -> u128 {
        let mut round_trip = RoundTrip::default();
        samples_ms.iter().for_each(|ms| round_trip.record(Duration::from_millis(*ms)));
        round_trip.slack().as_millis()
    }

    #[test]
    fn a_far_host_gets_slack_and_a_near_one_that_paused_gets_none() {
        assert_eq!(slack_ms(&[205]), 600);
        assert_eq!(slack_ms(&[1, 205, 900, 205]), 600);
        assert_eq!(slack_ms(&[1, 2000, 1900]), 0);
        assert_eq!(slack_ms(&[2000, 1900, 1800, 1]), 0);
        assert_eq!(slack_ms(&[60_000]), SLACK_MAX.as_millis());
    }
}
