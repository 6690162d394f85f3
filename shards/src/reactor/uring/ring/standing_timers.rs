//! The timeouts that a busy io_uring leaves in the kernel, so that its waits need no timer of their own. Starting and
//! cancelling a timer may program the hardware twice, which is slow in a virtual machine.
//!
//! A timeout is never cancelled: one that is no longer needed costs a turn of the loop. So a ring that waits seldom
//! has none, and wakes only at its deadlines. This module does no I/O and reads no clock.

use std::time::Duration;

use crate::time::Instant;

/// The most timeouts in the kernel. Each further one was started for an earlier deadline than those before it.
pub(super) const TIMERS_MAX: usize = 8;
/// No timeout is started for a deadline that is only this much earlier than one that stands.
const SLACK: Duration = Duration::from_micros(20);
/// The longest timeout. So long after a ring was last busy, nothing wakes it in vain.
const TIME_MAX: Duration = Duration::from_millis(100);
/// A ring is busy once it is [`BUSY_WAITS`] ahead of one that waits this often, and until a longer pause.
const BUSY_GAP: Duration = Duration::from_millis(10);
const BUSY_WAITS: u32 = 16;

/// What ends a wait in time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WaitTimer {
    Standing,
    /// The caller starts a timeout of this length, and reports its completion with this index.
    Start(usize, Duration),
    /// The wait has a timer of its own.
    Own,
}

#[derive(Default)]
pub(super) struct StandingTimers {
    /// When each timeout is due whose completion has not been reaped.
    due: [Option<Instant>; TIMERS_MAX],
    /// When a ring that waits once in each [`BUSY_GAP`] would have made as many waits.
    paced_until: Instant,
}

impl StandingTimers {
    /// Decides for a wait that begins at `now`, and may last for `time`.
    pub fn for_wait(&mut self, now: Instant, time: Duration) -> WaitTimer {
        let ahead = (self.paced_until - now).min(BUSY_GAP * BUSY_WAITS);
        self.paced_until = now + ahead + BUSY_GAP;
        let time = time.min(TIME_MAX);
        if self.due.iter().flatten().any(|due| *due <= now + time + SLACK) {
            return WaitTimer::Standing;
        }
        let free = self.due.iter().position(Option::is_none);
        let Some(index) = free.filter(|_| ahead >= BUSY_GAP * BUSY_WAITS) else { return WaitTimer::Own };
        self.due[index] = Some(now + time);
        WaitTimer::Start(index, time)
    }

    pub fn on_completion(&mut self, index: usize, has_expired: bool) {
        assert!(self.due[index].take().is_some(), "a timeout completes once");
        // A timeout that the kernel refuses completes at once, and must not keep the ring busy.
        if !has_expired {
            self.paced_until = Instant::ZERO;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn at(ms: u32) -> Instant {
        Instant::ZERO + MS * ms
    }

    fn busy() -> StandingTimers {
        let mut timers = StandingTimers::default();
        (0..BUSY_WAITS).for_each(|_| assert_eq!(timers.for_wait(at(100), MS), WaitTimer::Own));
        timers
    }

    #[test]
    fn a_ring_that_waits_seldom_leaves_no_timeout_behind() {
        let mut timers = StandingTimers::default();
        for wait in 0..1000 {
            assert_eq!(timers.for_wait(at(wait / 8 * 100), 1000 * MS), WaitTimer::Own);
        }
    }

    #[test]
    fn a_ring_that_falls_idle_is_woken_in_vain_once() {
        let mut timers = busy();
        assert_eq!(timers.for_wait(at(100), Duration::MAX), WaitTimer::Start(0, TIME_MAX));
        (0..1000).for_each(|_| assert_eq!(timers.for_wait(at(100), Duration::MAX), WaitTimer::Standing));
        timers.on_completion(0, true);
        assert_eq!(timers.for_wait(at(100) + TIME_MAX, Duration::MAX), WaitTimer::Own);
    }

    #[test]
    fn a_busy_ring_starts_a_timeout_only_for_an_earlier_deadline() {
        let mut timers = busy();
        assert_eq!(timers.for_wait(at(100), Duration::MAX), WaitTimer::Start(0, TIME_MAX));
        assert_eq!(timers.for_wait(at(101), 99 * MS), WaitTimer::Standing);
        assert_eq!(timers.for_wait(at(102), 2 * MS), WaitTimer::Start(1, 2 * MS));
        assert_eq!(timers.for_wait(at(103), 5 * MS), WaitTimer::Standing);
        timers.on_completion(1, true);
        assert_eq!(timers.for_wait(at(104), 4 * MS), WaitTimer::Start(1, 4 * MS));
        timers.on_completion(1, false);
        assert_eq!(timers.for_wait(at(105), 3 * MS), WaitTimer::Own);
    }

    #[test]
    fn deadlines_that_keep_moving_earlier_get_timers_of_their_own() {
        let mut timers = busy();
        let waits = Vec::from_iter((1..20).rev().map(|ms| timers.for_wait(at(100), ms * MS)));
        assert!(waits[..TIMERS_MAX].iter().all(|wait| matches!(wait, WaitTimer::Start(..))));
        assert!(waits[TIMERS_MAX..].iter().all(|wait| *wait == WaitTimer::Own));
    }
}
