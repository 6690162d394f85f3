//! Gives each turn of a shard's loop a budget, measures the turns, and logs what a long one did.
//!
//! A turn's time is the thread's processor time from one call of `io_uring_enter` to the next, without spinning. It
//! includes the kernel's work on that thread, such as the copies of sends and receives.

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
/// Reading the processor time is a system call, so turns that end within this time of a reading count as they passed.
const READ_EVERY: Duration = Duration::from_micros(100);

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
    pub stalls: TurnStalls,
    logged: LogLimit,
}

impl TurnMeter {
    pub fn new(shard: ShardId) -> Self {
        let times = crate::stats::durations();
        let (now, logged) = (clock::now(), LogLimit::default());
        let (ended, read) = ((now, Duration::ZERO), (now, clock::thread_time()));
        Self { shard, work: TurnWork::default(), times, ended, read, stalls: TurnStalls::new(now), logged }
    }

    /// Leaves out the time since the last turn, in which other tasks had the thread. `spun` is the sum of all spins.
    #[cfg(feature = "glommio")]
    pub fn resume(&mut self, now: Instant, spun: Duration) {
        (self.ended, self.read) = ((now, spun), (now, clock::thread_time().saturating_sub(spun)));
        self.stalls.resume(now, spun);
    }

    /// Records the turn that ends at `now`.
    pub fn end(&mut self, now: Instant, spun: Duration) {
        let mut took = (now - self.ended.0).saturating_sub(spun - self.ended.1);
        self.ended = (now, spun);
        if now - self.read.0 >= READ_EVERY {
            let used = clock::thread_time().saturating_sub(spun);
            took = took.min(used.saturating_sub(self.read.1));
            self.read = (now, used);
        }
        self.times.saturating_record(u64::try_from(took.as_nanos()).unwrap_or(u64::MAX));
        let (shard, work) = (self.shard, std::mem::take(&mut self.work));
        let stall = self.stalls.end(now, spun, took);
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
    fn a_long_turn_is_described_by_what_it_did() {
        let work = TurnWork { assignments: 500, mail: 1, ..TurnWork::default() };
        assert_eq!(work.to_string(), "changed partitions: 500, messages from other cores: 1, completions: 0");
    }
}
