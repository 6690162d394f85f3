//! Notices a program that has stopped reading, like Kafka's `max.poll.interval.ms`. This module does no I/O.
//!
//! A program that waits for records does not poll either. So after half the time it is woken, and it counts as stuck only
//! if it has not polled when the other half is over.

use std::time::Duration;

use highwater_shards::time::Instant;

#[derive(Debug)]
pub(super) struct Attendance {
    half: Duration,
    stage: Stage,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    PolledAt(Instant),
    WokenAt(Instant),
    Stuck,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Verdict {
    /// Look again at this time.
    Wait(Instant),
    Wake,
    Stuck,
}

impl Attendance {
    pub fn new(interval_max: Duration, now: Instant) -> Self {
        Self { half: interval_max / 2, stage: Stage::PolledAt(now) }
    }

    /// Returns whether the program had counted as stuck.
    pub fn on_poll(&mut self, now: Instant) -> bool {
        matches!(std::mem::replace(&mut self.stage, Stage::PolledAt(now)), Stage::Stuck)
    }

    pub fn check(&mut self, now: Instant) -> Verdict {
        let (stage, verdict) = match self.stage {
            Stage::PolledAt(at) | Stage::WokenAt(at) if now < at + self.half => {
                return Verdict::Wait(at + self.half);
            }
            Stage::PolledAt(_) => (Stage::WokenAt(now), Verdict::Wake),
            Stage::WokenAt(_) | Stage::Stuck => (Stage::Stuck, Verdict::Stuck),
        };
        self.stage = stage;
        verdict
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_program_that_ignores_a_wake_is_stuck() {
        let at = |seconds| Instant::ZERO + Duration::from_secs(seconds);
        let mut attendance = Attendance::new(Duration::from_secs(10), at(0));
        assert_eq!(attendance.check(at(4)), Verdict::Wait(at(5)));
        assert_eq!(attendance.check(at(60)), Verdict::Wake, "the check itself may be late");
        assert!(!attendance.on_poll(at(61)));
        assert_eq!(
            [66, 70, 71].map(|now| attendance.check(at(now))),
            [Verdict::Wake, Verdict::Wait(at(71)), Verdict::Stuck]
        );
        assert!(attendance.on_poll(at(99)));
    }
}
