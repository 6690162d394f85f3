//! Measures the wall time of a shard's turns, and finds out why a long one took so long. `turns.rs` sees only processor
//! time, so it is blind to a thread that sleeps in the kernel or has lost its core.

#![expect(unsafe_code, reason = "driver: rustix has no getrusage")]

use std::time::Duration;

use hdrhistogram::Histogram;

use crate::observation::{Stall, StallCause};
use crate::stats::StallStats;
use crate::time::Instant;

/// A turn of this length is a stall.
const STALL_THRESHOLD: Duration = Duration::from_millis(2);
/// A shorter park has found work without sleeping.
const SLEEP_THRESHOLD: Duration = Duration::from_micros(3);
/// About the least that a fault for a fresh page takes.
const PAGE_FAULT_TIME: Duration = Duration::from_micros(1);
/// How long a stall is remembered, unless a longer one follows.
const STALL_RETENTION: Duration = Duration::from_secs(60);

/// The kernel's counters of one thread.
#[derive(Clone, Copy, Default, Debug)]
struct ThreadUsage {
    minor_faults: u64,
    major_faults: u64,
    sleeps: u64,
    preemptions: u64,
}

impl ThreadUsage {
    fn read() -> Self {
        // SAFETY: all zeros is a valid `rusage`, which the call fills in, or leaves as it is if a sandbox refuses.
        let usage = unsafe {
            let mut usage: libc::rusage = std::mem::zeroed();
            libc::getrusage(libc::RUSAGE_THREAD, &raw mut usage);
            usage
        };
        Self {
            minor_faults: usage.ru_minflt as u64,
            major_faults: usage.ru_majflt as u64,
            sleeps: usage.ru_nvcsw as u64,
            preemptions: usage.ru_nivcsw as u64,
        }
    }

    fn since(self, before: Self) -> Self {
        Self {
            minor_faults: self.minor_faults.saturating_sub(before.minor_faults),
            major_faults: self.major_faults.saturating_sub(before.major_faults),
            sleeps: self.sleeps.saturating_sub(before.sleeps),
            preemptions: self.preemptions.saturating_sub(before.preemptions),
        }
    }

    /// Explains a turn that `took` so long, and `computed` for a part of that. The usage includes that of the short
    /// turns before it.
    fn cause(self, took: Duration, computed: Duration, has_used_disk: bool) -> StallCause {
        if computed >= took / 2 {
            let faulting = PAGE_FAULT_TIME * u32::try_from(self.minor_faults).unwrap_or(u32::MAX);
            return if faulting >= computed / 4 { StallCause::PageFaults } else { StallCause::Work };
        }
        match self {
            Self { major_faults: 1.., .. } => StallCause::PageFaults,
            Self { sleeps: 1.., .. } => StallCause::Blocked,
            // A park that did not sleep after all hides a sleep.
            Self { preemptions: 0, .. } if has_used_disk => StallCause::Blocked,
            _ => StallCause::Preempted,
        }
    }
}

pub(super) struct TurnStalls {
    /// When this turn began, and the time that the thread had spun by then.
    began: (Instant, Duration),
    /// The last reading of the counters. Parks since then are added to its sleeps.
    read: ThreadUsage,
    linked_writes: u64,
    /// The turns' wall time, in nanoseconds.
    times: Histogram<u64>,
    counts: [u64; StallCause::ALL.len()],
    longest: Option<(Instant, Stall)>,
}

impl TurnStalls {
    pub fn new(now: Instant) -> Self {
        let times = crate::stats::durations();
        Self {
            began: (now, Duration::ZERO),
            read: ThreadUsage::read(),
            linked_writes: 0,
            times,
            counts: Default::default(),
            longest: None,
        }
    }

    /// Leaves out the time since the last turn, in which the thread was parked. `spun` is the sum of all spins.
    pub fn resume(&mut self, now: Instant, spun: Duration) {
        self.read.sleeps += u64::from(now - self.began.0 >= SLEEP_THRESHOLD);
        self.began = (now, spun);
    }

    /// Takes the number of the ring's linked writes so far. Each of them cuts a park into two sleeps.
    pub fn on_linked_writes(&mut self, total: u64) {
        self.read.sleeps += total - std::mem::replace(&mut self.linked_writes, total);
    }

    /// Records the turn that ends at `now`, and returns its wall time.
    pub fn end(&mut self, now: Instant, spun: Duration) -> Duration {
        let took = (now - self.began.0).saturating_sub(spun - self.began.1);
        self.times.saturating_record(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX));
        self.began = (now, spun);
        took
    }

    /// Reads the thread's counters, which is a system call. Returns the turn that has just ended if it was a stall. It
    /// `took` this wall time, and used the processor for `computed`.
    pub fn read(&mut self, took: Duration, computed: Duration, has_used_disk: bool) -> Option<Stall> {
        let (now, before) = (self.began.0, std::mem::replace(&mut self.read, ThreadUsage::read()));
        if took < STALL_THRESHOLD {
            return None;
        }
        let stall = Stall { took, cause: self.read.since(before).cause(took, computed, has_used_disk) };
        self.counts[stall.cause as usize] += 1;
        if self.longest(now).is_none_or(|longest| longest.took <= took) {
            self.longest = Some((now, stall));
        }
        Some(stall)
    }

    pub fn longest(&self, now: Instant) -> Option<Stall> {
        self.longest.filter(|(at, _)| now - *at < STALL_RETENTION).map(|(_, stall)| stall)
    }

    pub fn report(&self, stats: &mut StallStats) {
        stats.turn_times = Some(self.times.clone());
        stats.by_cause = StallCause::ALL.into_iter().zip(self.counts).collect();
        stats.page_faults = self.read.minor_faults + self.read.major_faults;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn the_counters_tell_the_causes_apart() {
        let cause = |computed_ms: u32, minor_faults, major_faults, sleeps| {
            ThreadUsage { minor_faults, major_faults, sleeps, preemptions: 0 }.cause(
                10 * MS,
                computed_ms * MS,
                false,
            )
        };
        assert_eq!(cause(9, 10, 0, 1), StallCause::Work);
        assert_eq!(cause(9, 4000, 0, 0), StallCause::PageFaults);
        assert_eq!(cause(1, 0, 1, 1), StallCause::PageFaults);
        assert_eq!(cause(1, 10, 0, 1), StallCause::Blocked);
        assert_eq!(cause(1, 10, 0, 0), StallCause::Preempted);
        let at_disk =
            |preemptions| ThreadUsage { preemptions, ..ThreadUsage::default() }.cause(10 * MS, MS, true);
        assert_eq!([at_disk(0), at_disk(1)], [StallCause::Blocked, StallCause::Preempted]);
    }

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the thread has to sleep in the kernel")]
    fn a_sleep_within_a_turn_is_a_stall_and_a_park_or_a_spin_is_not() {
        let at = |ms: u32| Instant::ZERO + ms * MS;
        let mut stalls = TurnStalls::new(at(0));
        stalls.resume(at(100), Duration::ZERO);
        let end = |stalls: &mut TurnStalls, ms, spun, computed| {
            let took = stalls.end(at(ms), spun);
            stalls.read(took, computed, false)
        };
        assert_eq!(end(&mut stalls, 101, Duration::ZERO, MS), None);
        assert_eq!(end(&mut stalls, 110, 8 * MS, MS), None);
        (0..10).for_each(|_| std::thread::sleep(MS));
        // The program's own code may have been paged in meanwhile.
        stalls.read.major_faults = u64::MAX;
        let stall = Some(Stall { took: 30 * MS, cause: StallCause::Blocked });
        assert_eq!(end(&mut stalls, 140, 8 * MS, MS), stall);
        assert!(end(&mut stalls, 145, 8 * MS, 5 * MS).is_some());
        assert_eq!([stalls.longest(at(150)), stalls.longest(at(150) + STALL_RETENTION)], [stall, None]);
        let mut stats = StallStats::default();
        stalls.report(&mut stats);
        assert!(stats.by_cause.contains(&(StallCause::Blocked, 1)));
    }
}
