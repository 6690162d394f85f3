//! Detects that this member receives no datagrams at all, which suggests a local fault.
//!
//! This module runs on the control core and is pure. A member may lose its network connection, or its socket reads may
//! hang while its timers keep running. It would then suspect all other members and finally declare them dead. To
//! prevent this, a member that receives nothing suspects nobody. This rule has two limits:
//!
//! - It expires after a while, so that a cluster's last survivor still finds out that all others have crashed.
//! - It is off when there is only one other member, because silence then does not show which side has failed.

use std::time::Duration;

use highwater_shards::time::Instant;

use super::Membership;

/// Number of ping intervals without incoming datagrams after which the suspicion timers pause.
const GRACE_INTERVALS: u32 = 2;

#[derive(Debug)]
pub(crate) struct SilenceDetector {
    /// When the last datagram from any other member arrived.
    last_received_at: Instant,
    /// The end of the silent period that has already been added to the suspicion deadlines.
    counted_until: Instant,
}

impl SilenceDetector {
    pub(crate) fn new(now: Instant) -> Self {
        Self { last_received_at: now, counted_until: now }
    }

    pub(crate) fn on_received(&mut self, now: Instant) {
        self.last_received_at = now;
    }

    /// Excludes a process stall of length `by` from the measured time without incoming datagrams.
    pub(crate) fn postpone(&mut self, by: Duration) {
        self.last_received_at = self.last_received_at + by;
        self.counted_until = self.counted_until + by;
    }

    /// Returns how long no datagrams have arrived, counting only time not covered by earlier calls.
    ///
    /// - `grace` is a grace period that is not counted.
    /// - `most` caps the sum of the results until the next datagram arrives.
    fn take_uncounted_silence(&mut self, now: Instant, grace: Duration, most: Duration) -> Duration {
        let start = self.last_received_at + grace;
        let from = self.counted_until.max(start);
        let to = now.min(start + most);
        if to <= from {
            return Duration::ZERO;
        }
        self.counted_until = to;
        to.since(from)
    }
}

impl Membership {
    /// Whether no datagram has arrived since the given time, which suggests that this member itself is cut off.
    ///
    /// Returns `false` anyway if:
    /// - the silence has lasted too long, because a cluster's last survivor must eventually declare the others dead
    /// - the `silence_aware` option is off
    /// - there are fewer than two live peers
    pub(crate) fn is_silent_since(&self, then: Instant, now: Instant) -> bool {
        let last_received_at = self.silence.last_received_at;
        self.counts_silence()
            && last_received_at < then
            && now < last_received_at + self.silence_grace_period() + self.longest_silence()
    }

    /// Pauses the suspicion timers while no datagrams arrive, by moving their deadlines. The pause begins after a grace
    /// period, and lasts at most the maximum suspicion timeout.
    pub(crate) fn pause_suspicions_if_silent(&mut self, now: Instant) {
        if !self.counts_silence() {
            return;
        }
        let (grace, most) = (self.silence_grace_period(), self.longest_silence());
        let by = self.silence.take_uncounted_silence(now, grace, most);
        if by > Duration::ZERO {
            self.postpone_suspicions(by);
        }
    }

    fn counts_silence(&self) -> bool {
        self.config.extensions.silence_aware && self.members.others().len() >= 2
    }

    fn silence_grace_period(&self) -> Duration {
        self.config.ping_interval * GRACE_INTERVALS
    }

    /// Returns how long this member may blame a lack of incoming datagrams on itself: the maximum suspicion timeout.
    fn longest_silence(&self) -> Duration {
        self.limits().timeout(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_is_waited_once_from_the_usual_on_and_not_beyond_the_bound() {
        let at = |seconds: u64| Instant::ZERO + Duration::from_secs(seconds);
        let take_uncounted_silence = |silence: &mut SilenceDetector, now: u64| {
            silence.take_uncounted_silence(at(now), Duration::from_secs(2), Duration::from_secs(10)).as_secs()
        };
        let mut silence = SilenceDetector::new(at(5));
        let waits: Vec<u64> =
            [5, 7, 8, 8, 12, 30, 40].iter().map(|now| take_uncounted_silence(&mut silence, *now)).collect();
        assert_eq!(waits, [0, 0, 1, 0, 4, 5, 0]);
        silence.on_received(at(40));
        assert_eq!(
            [take_uncounted_silence(&mut silence, 41), take_uncounted_silence(&mut silence, 45)],
            [0, 3]
        );
    }
}
