//! Decides whether a shard core busy-polls for work (*spins*) before it sleeps (*parks*). Each core decides for itself.
//!
//! Waking a parked core costs the waker and the sleeper a total of about [`BUDGET`]. A core therefore spins for that
//! long before it parks. This costs at most twice as much as the best choice in hindsight (the deterministic strategy
//! in Karlin et al., "Competitive randomized algorithms for nonuniform problems").
//!
//! With [`Spin::Auto`], a core spins only while that pays off:
//! - It gains a credit for each park that is shorter than the budget, and loses one for each longer park.
//! - It spins once its credits reach a threshold.
//! - A spin that finds nothing resets the credits to zero and doubles the threshold. A spin that finds work lowers the
//!   threshold by a quarter.
//!
//! Under these rules, an idle shard never spins, and a shard that becomes idle stops spinning after one unsuccessful
//! spin. A shard that shares its core with client processes almost never spins: the clients cannot run during a spin,
//! so the spin finds no work. Preemption during a spin shows that the host is oversubscribed, and disables spinning for
//! [`PAUSE`].

use std::time::Duration;

use crate::time::Instant;

/// How long a shard spins before it parks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Spin {
    /// Busy-polls briefly before sleeping, if work has recently been arriving within that time. Requires more cores
    /// than shards; otherwise the shard never polls.
    #[default]
    Auto,
    /// Spins for this many microseconds before every park. With 0 it never spins.
    Micros(u32),
}

impl Spin {
    /// Never parks.
    pub const ENDLESS: Self = Self::Micros(u32::MAX);
}

/// A shard that never parks takes a turn this often, in which it looks at its timers.
const ENDLESS_BUDGET: Duration = Duration::from_micros(100);
const BUDGET: Duration = Duration::from_micros(50);
/// The minimum number of short sleeps that a core must see before it starts busy-polling.
const THRESHOLD_MIN: u16 = 4;
/// The cap on the number of short sleeps required before a core starts busy-polling. Each fruitless poll doubles the
/// requirement, up to this value.
const THRESHOLD_MAX: u16 = 1024;

const LOOKS_PER_CLOCK_READ: usize = 16;

/// The thread counts as preempted if two consecutive clock readings are further apart than this.
const PREEMPTION_GAP: Duration = Duration::from_micros(200);

/// How long busy-polling stays disabled after the thread was preempted during a poll.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(super) struct Spinner {
    spin: Spin,
    /// Whether the process has more cores than shards. If not, `Spin::Auto` never spins.
    spare_core: bool,
    /// A score that predicts whether busy-polling would find work. Each sleep shorter than the polling time adds 1, and
    /// each longer sleep subtracts 1. Polling starts when the score reaches the threshold.
    credit: u16,
    /// How many short sleeps, net of long ones, make `Spin::Auto` start busy-polling. The number rises after a poll
    /// that finds no work, and falls after a poll that finds work.
    threshold: u16,
    paused_until: Instant,
    pub spins: u64,
    pub found: u64,
    /// Total time spent spinning.
    pub spun: Duration,
}

impl Spinner {
    pub fn new(spin: Spin, spare_core: bool) -> Self {
        Self {
            spin,
            spare_core,
            credit: 0,
            threshold: THRESHOLD_MIN,
            paused_until: Instant::ZERO,
            spins: 0,
            found: 0,
            spun: Duration::ZERO,
        }
    }

    pub fn is_endless(&self) -> bool {
        self.spin == Spin::ENDLESS
    }

    /// Returns how long the core should spin now. Zero means that it should park without spinning.
    pub fn budget(&self, now: Instant) -> Duration {
        match self.spin {
            Spin::ENDLESS => ENDLESS_BUDGET,
            Spin::Micros(us) => Duration::from_micros(us.into()),
            Spin::Auto if !self.spare_core || self.credit < self.threshold || now < self.paused_until => {
                Duration::ZERO
            }
            Spin::Auto => BUDGET,
        }
    }

    /// Spins until `found` returns true or `budget` is used up. Returns whether `found` returned true.
    pub fn spin(
        &mut self,
        budget: Duration,
        clock: impl Fn() -> Instant,
        mut found: impl FnMut() -> bool,
    ) -> bool {
        self.spins += 1;
        let start = clock();
        let mut last = start;
        loop {
            // Reading the clock takes longer than a look.
            if (0..LOOKS_PER_CLOCK_READ).any(|_| found()) {
                self.found += 1;
                self.threshold = (self.threshold / 4 * 3).max(THRESHOLD_MIN);
                self.credit = self.threshold;
                return true;
            }
            std::hint::spin_loop();
            let now = clock();
            if now - last > PREEMPTION_GAP {
                self.credit = 0;
                self.paused_until = now + PAUSE;
                return false;
            }
            self.spun += now - last;
            if now - start >= budget {
                self.credit = 0;
                self.threshold = (self.threshold * 2).min(THRESHOLD_MAX);
                return false;
            }
            last = now;
        }
    }

    /// Records that the core slept for `time`. A short sleep counts in favor of busy-polling, and a long sleep counts
    /// against it.
    pub fn parked(&mut self, time: Duration) {
        self.credit =
            if time < BUDGET { (self.credit + 1).min(self.threshold) } else { self.credit.saturating_sub(1) };
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn clock(step: Duration) -> impl Fn() -> Instant {
        let now = Cell::new(Instant::from_nanos(1));
        move || {
            now.set(now.get() + step);
            now.get()
        }
    }

    const NOW: Instant = Instant::from_nanos(2_000_000_000);

    fn busy() -> Spinner {
        let mut s = Spinner::new(Spin::Auto, true);
        (0..20).for_each(|_| s.parked(Duration::from_micros(10)));
        s
    }

    #[test]
    fn an_idle_shard_never_spins_and_a_busy_one_stops_soon() {
        let mut s = Spinner::new(Spin::Auto, true);
        assert_eq!(s.budget(NOW), Duration::ZERO);
        for _ in 0..100 {
            s.parked(Duration::from_millis(1));
            assert_eq!(s.budget(NOW), Duration::ZERO);
        }
        let mut s = busy();
        let mut in_vain = 0;
        while s.budget(NOW) > Duration::ZERO {
            assert!(!s.spin(BUDGET, clock(Duration::from_micros(1)), || false));
            s.parked(Duration::from_millis(1));
            in_vain += 1;
        }
        assert_eq!(in_vain, 1);
    }

    #[test]
    fn spins_that_are_always_in_vain_become_rare_and_pay_again_when_they_find_work() {
        let mut s = Spinner::new(Spin::Auto, true);
        let mut in_vain = 0;
        for _ in 0..10_000 {
            if s.budget(NOW) > Duration::ZERO {
                assert!(!s.spin(BUDGET, clock(Duration::from_micros(1)), || false));
                in_vain += 1;
            }
            s.parked(Duration::from_micros(10));
        }
        assert!((8..=20).contains(&in_vain), "{in_vain}");
        (0..THRESHOLD_MAX).for_each(|_| s.parked(Duration::from_micros(10)));
        assert!(s.spin(BUDGET, clock(Duration::from_micros(1)), || true));
        for _ in 0..20 {
            assert_eq!(s.budget(NOW), BUDGET);
            assert!(s.spin(BUDGET, clock(Duration::from_micros(1)), || true));
        }
        assert_eq!(s.threshold, THRESHOLD_MIN);
    }

    #[test]
    fn spinning_goes_on_while_it_finds_work() {
        let mut s = busy();
        for _ in 0..100 {
            assert_eq!(s.budget(NOW), BUDGET);
            assert!(s.spin(BUDGET, clock(Duration::from_micros(1)), || true));
        }
    }

    #[test]
    fn losing_the_core_while_spinning_forbids_it_for_a_while() {
        let mut s = busy();
        assert!(!s.spin(BUDGET, clock(Duration::from_millis(3)), || false));
        (0..20).for_each(|_| s.parked(Duration::from_micros(10)));
        assert_eq!(s.budget(Instant::from_nanos(7_000_000)), Duration::ZERO);
        assert_eq!(s.budget(NOW), BUDGET);
    }

    #[test]
    fn auto_needs_a_spare_core_and_a_fixed_time_does_not() {
        let mut s = Spinner::new(Spin::Auto, false);
        (0..20).for_each(|_| s.parked(Duration::from_micros(10)));
        assert_eq!(s.budget(NOW), Duration::ZERO);
        assert_eq!(Spinner::new(Spin::Micros(7), false).budget(NOW), Duration::from_micros(7));
        assert_eq!(Spinner::new(Spin::Micros(0), true).budget(NOW), Duration::ZERO);
    }
}
