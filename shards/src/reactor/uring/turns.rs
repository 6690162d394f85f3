//! Gives each turn of a shard's loop a budget, measures the turns, and logs what a long one did.
//!
//! A turn's time is the thread's processor time from one call of `io_uring_enter` to the next, without spinning. It
//! includes the kernel's work on that thread, such as the copies of sends and receives.
//!
//! Reading that time and the thread's counters takes two system calls. So only a turn that is long or copies much is
//! measured, and a short one counts with its wall time.

use std::fmt;
use std::time::Duration;

use hdrhistogram::Histogram;

use super::stalls::TurnStalls;
use crate::ids::ShardId;
use crate::observation::{Stall, TURN_BOUNDS};
use crate::reactor::clock;
use crate::time::{Instant, LogLimit};

/// After this time a turn begins no further completion or request. Its outputs take about as long again.
const BUDGET: Duration = Duration::from_micros(250);
/// A turn of this length is logged.
const LONG_TURN: Duration = Duration::from_millis(10);
/// A turn is measured if the kernel has copied this much for it, which its wall time does not include.
const MEASURED_COPY_BYTES: usize = 64 * 1024;
/// While all turns are short, the meters are read this often. So at most this much is mistaken for a long turn's usage.
const READ_EVERY: Duration = Duration::from_millis(10);
/// Fewer short turns between two readings come from a shard that mostly sleeps, and are slow for its cold caches.
const RUN_TURNS_MIN: u32 = 8;

/// What one turn has done.
#[derive(Clone, Copy, Default, Debug)]
pub(super) struct TurnWork {
    pub completions: usize,
    pub disk_results: usize,
    pub mail: usize,
    /// The partitions that changes of metadata have assigned or taken away.
    pub assignments: usize,
    pub connections: usize,
    pub requests: usize,
    pub peer_frames: usize,
    pub bytes_in: usize,
    pub timeouts: usize,
    pub disk_operations: usize,
    pub sends: usize,
    pub bytes_out: usize,
    /// The bytes of the receives and sends that have completed in the ring.
    pub bytes_copied: usize,
}

impl fmt::Display for TurnWork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all = [
            (self.assignments, "changed partitions"),
            (self.connections, "connections opened or closed"),
            (self.requests, "requests"),
            (self.peer_frames, "frames from other nodes"),
            (self.bytes_in, "bytes received"),
            (self.mail, "messages from other cores"),
            (self.disk_results, "results of the disk"),
            (self.timeouts, "rounds of timers"),
            (self.disk_operations, "disk operations begun"),
            (self.sends, "sends"),
            (self.bytes_out, "bytes to send"),
        ];
        for (count, what) in all.into_iter().filter(|(count, _)| *count > 0) {
            write!(f, "{what}: {count}, ")?;
        }
        write!(f, "completions: {}", self.completions)
    }
}

/// Whether the turn that began at `began` has used its budget.
pub(super) fn is_spent(began: Instant) -> bool {
    clock::now() - began >= BUDGET
}

pub(super) struct TurnMeter {
    shard: ShardId,
    pub work: TurnWork,
    /// The turns' processor time, in nanoseconds.
    pub times: Histogram<u64>,
    /// When the last turn ended, and the time that the thread had spun by then.
    ended: (Instant, Duration),
    /// When the processor time was last read, and that time without spinning.
    read: (Instant, Duration),
    /// The number of turns since then, all of them short.
    unmeasured: u32,
    /// The mean processor time of the last run of short turns.
    short_turn: Duration,
    pub stalls: TurnStalls,
    logged: LogLimit,
}

impl TurnMeter {
    pub fn new(shard: ShardId) -> Self {
        let times = crate::stats::durations();
        let (now, logged) = (clock::now(), LogLimit::default());
        let (ended, read) = ((now, Duration::ZERO), (now, clock::thread_time()));
        Self {
            shard,
            work: TurnWork::default(),
            times,
            ended,
            read,
            unmeasured: 0,
            short_turn: Duration::ZERO,
            stalls: TurnStalls::new(now),
            logged,
        }
    }

    /// Leaves out the time since the last turn, in which other tasks had the thread. `spun` is the sum of all spins.
    #[cfg(feature = "glommio")]
    pub fn resume(&mut self, now: Instant, spun: Duration) {
        (self.ended, self.read.1, self.unmeasured) =
            ((now, spun), clock::thread_time().saturating_sub(spun), 0);
        self.stalls.resume(now, spun);
    }

    /// Records the turn that ends at `now`.
    pub fn end(&mut self, now: Instant, spun: Duration) {
        let since_last = (now - self.ended.0).saturating_sub(spun - self.ended.1);
        self.ended = (now, spun);
        let (shard, work) = (self.shard, std::mem::take(&mut self.work));
        let wall = self.stalls.end(now, spun);
        let is_short = wall < BUDGET && work.bytes_copied < MEASURED_COPY_BYTES;
        if is_short && now - self.read.0 < READ_EVERY {
            self.unmeasured += 1;
            return self.record(wall);
        }
        let total = clock::thread_time().saturating_sub(spun);
        let (used, unmeasured) = (total.saturating_sub(self.read.1), std::mem::take(&mut self.unmeasured));
        self.read = (now, total);
        let took = if is_short {
            let mean = used / (unmeasured + 1);
            if unmeasured >= RUN_TURNS_MIN {
                self.short_turn = mean;
            }
            mean
        } else {
            used.saturating_sub(self.short_turn * unmeasured).min(since_last)
        };
        self.record(took);
        let stall = self.stalls.read(wall, took, work.disk_operations > 0);
        if let Some(Stall { took: wall, cause }) = stall
            && wall >= LONG_TURN
            && self.logged.is_due(now)
        {
            let cause = cause.description();
            tracing::info!(%shard, "a long turn of the loop took {wall:.1?} ({cause}), and {took:.1?} of processor time; {work}");
        } else if took >= LONG_TURN / 10 {
            tracing::debug!(%shard, "a turn of the loop took {took:.1?} of processor time; {work}");
        }
    }

    fn record(&mut self, took: Duration) {
        self.times.saturating_record(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX));
    }

    /// Returns the number of turns up to each of [`TURN_BOUNDS`], and of longer ones.
    pub fn counts(&self) -> [u64; TURN_BOUNDS.len() + 1] {
        let mut counts = [0; TURN_BOUNDS.len() + 1];
        for value in self.times.iter_recorded() {
            let took = Duration::from_nanos(value.value_iterated_to());
            counts[TURN_BOUNDS.partition_point(|bound| *bound < took)] += value.count_at_value();
        }
        counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_turn_counts_the_time_that_it_computed_and_not_the_time_that_it_slept_or_spun() {
        let mut turns = TurnMeter::new(ShardId(0));
        let compute = || {
            let until = clock::thread_time() + 2 * LONG_TURN;
            while clock::thread_time() < until {}
        };
        compute();
        turns.end(clock::now(), Duration::ZERO);
        compute();
        turns.end(clock::now() + Duration::from_secs(1), Duration::from_secs(1) / 2);
        assert_eq!((turns.counts()[0], turns.counts()[TURN_BOUNDS.len()]), (1, 1));
    }

    #[test]
    fn short_turns_share_a_reading_and_a_stall_among_them_is_counted() {
        const SHORT: Duration = Duration::from_micros(50);
        let mut turns = TurnMeter::new(ShardId(0));
        let mut now = turns.ended.0;
        let mut is_read = |turns: &mut TurnMeter, took| {
            turns.stalls.resume(now + SHORT, Duration::ZERO);
            now = now + SHORT + took;
            turns.end(now, Duration::ZERO);
            turns.read.0 == now
        };
        assert_eq!((0..1050).filter(|_| is_read(&mut turns, SHORT)).count(), 10);
        turns.work.bytes_copied = MEASURED_COPY_BYTES;
        assert!(is_read(&mut turns, SHORT));
        assert!(is_read(&mut turns, LONG_TURN / 5));
        assert_eq!(turns.stalls.longest(now).map(|stall| stall.took), Some(LONG_TURN / 5));
        assert_eq!(turns.counts().iter().sum::<u64>(), 1052);
    }

    #[test]
    fn a_long_turn_is_described_by_what_it_did() {
        let work = TurnWork { assignments: 500, mail: 1, ..TurnWork::default() };
        assert_eq!(work.to_string(), "changed partitions: 500, messages from other cores: 1, completions: 0");
    }
}
