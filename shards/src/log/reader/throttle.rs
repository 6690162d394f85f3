//! Decides when bulk reads may be issued, so that they yield to writes. A bulk read is a large disk read that is not
//! urgent. This module does no I/O.
//!
//! A single large read hardly slows the journal's writes. But several concurrent reads fill the disk's queue, and every
//! write waits behind them all. So while the shard is writing, only one bulk read is in flight at a time. A pause
//! follows each bulk read:
//!
//! `pause = PAUSE_FACTOR * duration * (duration / fastest)`
//!
//! Here `duration` is the time that the read took, and `fastest` is the shortest such time among recent bulk reads.
//! Heavy writing slows reads down, which lengthens the pauses and leaves the disk to the writes.
//!
//! The pause has a configured maximum, so bulk reads never stop entirely. Every pause has that maximum length while the
//! shard is behind in copying batches from the journal to the segments.
//!
//! A read that was faster than [`CACHED_BYTES_PER_NS`] came from the page cache. No pause follows it.
//!
//! A reader that has fallen behind must outrun the producers. So each byte that the journal writes earns *credit* for
//! [`CREDIT_FACTOR`] bytes of bulk reads that are not paced.
//!
//! While there are no writes, bulk reads are not paced. Only the limits in `ReaderConfig` apply then.

use std::time::Duration;

use crate::time::Instant;

/// How long the shard still counts as writing after a write ends, so that large reads stay throttled. This is roughly
/// the gap between two requests of a synchronous producer.
const WRITE_LINGER: Duration = Duration::from_millis(5);
/// Ratio of the pause after a large, non-urgent read to that read's duration. Slow reads raise the ratio further.
const PAUSE_FACTOR: u32 = 2;
/// Limits how fast the estimate of the disk's best read time can rise: by `1 / FASTEST_DECAY_DIVISOR` per large read. The
/// estimate thus adapts to a slower disk within a few hundred reads.
const FASTEST_DECAY_DIVISOR: u32 = 64;
/// The rate of a single read that only the page cache reaches, or a disk that needs no pauses.
const CACHED_BYTES_PER_NS: u64 = 2;
/// What it takes to hand a read to another thread, and to get it back.
const THREAD_ROUND_TRIP: Duration = Duration::from_micros(50);
const CREDIT_FACTOR: usize = 4;
/// Credit is used from this amount on, which pays for one read.
const CREDIT_MIN: usize = 1024 * 1024;
const CREDIT_MAX: usize = 64 * 1024 * 1024;

#[derive(Debug)]
pub(super) struct BulkReadThrottle {
    credit_bytes: usize,
    /// Longest pause that is enforced between two large, non-urgent disk reads.
    pause_max: Duration,
    /// Number of disk operations in flight that are not reads: writes, flushes and changes of file names.
    writes: usize,
    /// The most recent time at which a write began or ended.
    written_at: Option<Instant>,
    /// Whether the shard is behind in copying batches from the journal to the segments.
    is_behind: bool,
    /// Number of bulk reads in flight.
    reads: usize,
    /// When the last bulk read began.
    began_at: Instant,
    /// Approximate duration of the fastest recent bulk read. Zero if there was none yet.
    fastest: Duration,
    /// Earliest start of the next large, non-urgent disk read. Applies only while the shard is writing.
    ready_at: Instant,
}

impl BulkReadThrottle {
    pub fn new(pause_max: Duration) -> Self {
        Self {
            credit_bytes: 0,
            pause_max,
            writes: 0,
            written_at: None,
            is_behind: false,
            reads: 0,
            began_at: Instant::default(),
            fastest: Duration::ZERO,
            ready_at: Instant::default(),
        }
    }

    pub fn on_write(&mut self, now: Instant) {
        self.writes += 1;
        self.written_at = Some(now);
    }

    pub fn add_credit(&mut self, written_bytes: usize) {
        self.credit_bytes = CREDIT_MAX.min(self.credit_bytes + CREDIT_FACTOR * written_bytes);
    }

    pub fn is_paced(&self, now: Instant) -> bool {
        self.is_writing(now) && self.credit_bytes < CREDIT_MIN
    }

    pub fn on_written(&mut self, now: Instant) {
        assert!(self.writes > 0, "a write ends once");
        self.writes -= 1;
        self.written_at = Some(now);
    }

    pub fn note_behind(&mut self, is_behind: bool) {
        self.is_behind = is_behind;
    }

    pub fn may_read(&self, now: Instant) -> bool {
        !self.is_paced(now) || (self.reads == 0 && now >= self.ready_at)
    }

    pub fn on_read(&mut self, now: Instant) {
        self.reads += 1;
        self.began_at = now;
    }

    pub fn on_read_done(&mut self, now: Instant, bytes: usize) {
        assert!(self.reads > 0, "a read ends once");
        self.reads -= 1;
        self.credit_bytes = self.credit_bytes.saturating_sub(bytes);
        let took = now.since(self.began_at);
        if took < THREAD_ROUND_TRIP + Duration::from_nanos(bytes as u64 / CACHED_BYTES_PER_NS) {
            return;
        }
        let fading = self.fastest + self.fastest / FASTEST_DECAY_DIVISOR;
        self.fastest = if self.fastest.is_zero() { took } else { took.min(fading) };
        let slowness = took.as_secs_f64() / self.fastest.as_secs_f64().max(1e-9);
        let pause = (took * PAUSE_FACTOR).as_secs_f64() * slowness;
        let is_long = self.is_behind || pause > self.pause_max.as_secs_f64();
        self.ready_at = now + if is_long { self.pause_max } else { Duration::from_secs_f64(pause) };
    }

    /// Returns the earliest time at which a waiting bulk read may begin, or `None` if another disk operation must end
    /// first. Later events may change this time.
    pub fn due(&self, now: Instant) -> Option<Instant> {
        let after_writes = self.written_at.filter(|_| self.writes == 0).map(|at| at + WRITE_LINGER);
        let after_pause = Some(self.ready_at).filter(|_| self.reads == 0);
        [after_writes, after_pause].into_iter().flatten().filter(|&at| at > now).min()
    }

    fn is_writing(&self, now: Instant) -> bool {
        self.writes > 0 || self.written_at.is_some_and(|at| now < at + WRITE_LINGER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAUSE_MAX: Duration = Duration::from_millis(50);
    const BYTES: usize = 128 * 1024;

    fn us(us: u64) -> Instant {
        Instant::from_nanos(us * 1000)
    }

    fn writing() -> BulkReadThrottle {
        let mut pace = BulkReadThrottle::new(PAUSE_MAX);
        pace.on_write(us(0));
        pace
    }

    /// Checks that a read may begin at the instant that `due` returns, and not before.
    fn check_due(pace: &BulkReadThrottle, now: Instant) {
        assert!(!pace.may_read(now));
        if let Some(due) = pace.due(now) {
            assert!(pace.may_read(due), "{pace:?}");
            assert!(!pace.may_read(Instant::from_nanos(due.as_nanos() - 1)), "{pace:?}");
        }
    }

    #[test]
    fn without_writes_reads_are_not_counted() {
        let mut pace = BulkReadThrottle::new(PAUSE_MAX);
        for _ in 0..64 {
            assert!(pace.may_read(us(7)));
            pace.on_read(us(7));
        }
        pace.on_read_done(us(90_000), BYTES);
        assert!(pace.may_read(us(90_000)));
    }

    #[test]
    fn beside_writes_one_read_is_under_way_and_the_next_waits_twice_as_long_as_it_took() {
        let mut pace = writing();
        assert!(pace.may_read(us(10)));
        pace.on_read(us(10));
        check_due(&pace, us(500));
        assert_eq!(pace.due(us(500)), None, "the read must end first");
        pace.on_read_done(us(1010), BYTES);
        check_due(&pace, us(1010));
        assert_eq!(pace.due(us(1010)), Some(us(3010)));
        assert!(pace.may_read(us(3010)));
    }

    #[test]
    fn a_read_that_took_longer_than_others_makes_a_longer_pause_until_that_is_usual() {
        let mut pace = writing();
        let mut pause_after = |at: u64, took: u64| {
            pace.on_read(us(at));
            pace.on_read_done(us(at + took), BYTES);
            pace.due(us(at + took)).unwrap().since(us(at + took)).as_micros()
        };
        assert_eq!(pause_after(0, 1000), 2000);
        let slow = pause_after(10_000, 3000);
        assert!((17_000..=18_000).contains(&slow), "nine times as long, but the fastest fades: {slow}");
        let usual = (1..300).map(|i| pause_after(i * 100_000, 3000)).last().unwrap();
        assert_eq!(usual, 6000);
        assert_eq!(pause_after(90_000_000, 500), 1000);
    }

    #[test]
    fn a_read_from_the_page_cache_neither_pauses_nor_makes_the_disk_look_slow() {
        let mut pace = writing();
        pace.on_read(us(0));
        pace.on_read_done(us(30), BYTES);
        assert!(pace.may_read(us(30)));
        pace.on_read(us(30));
        pace.on_read_done(us(1030), BYTES);
        assert_eq!(pace.due(us(1030)), Some(us(3030)));
    }

    #[test]
    fn a_slow_disk_and_late_moves_make_the_pause_longer_but_never_endless() {
        let mut pace = writing();
        pace.on_read(us(0));
        pace.on_read_done(us(1_000_000), BYTES);
        check_due(&pace, us(1_000_000));
        assert_eq!(pace.due(us(1_000_000)), Some(us(1_000_000) + PAUSE_MAX));
        pace.note_behind(true);
        pace.on_read(us(2_000_000));
        pace.on_read_done(us(2_000_200), BYTES);
        check_due(&pace, us(2_000_200));
        assert_eq!(pace.due(us(2_000_200)), Some(us(2_000_200) + PAUSE_MAX));
    }

    #[test]
    fn reads_go_at_full_depth_soon_after_the_last_write() {
        let mut pace = writing();
        pace.on_read(us(0));
        pace.on_written(us(2_000));
        check_due(&pace, us(2_001));
        assert_eq!(pace.due(us(2_001)), Some(us(7_000)));
        for _ in 0..64 {
            assert!(pace.may_read(us(7_000)));
            pace.on_read(us(7_000));
        }
        // The reads in flight must end before the next one begins.
        pace.on_write(us(7_100));
        for _ in 0..64 {
            check_due(&pace, us(8_000));
            pace.on_read_done(us(8_000), BYTES);
        }
        check_due(&pace, us(8_000));
    }

    #[test]
    fn a_reader_may_outrun_the_producers_however_slow_the_disk_is() {
        const MIB: usize = 1 << 20;
        let (mut pace, mut now) = (BulkReadThrottle::new(Duration::from_millis(50)), Instant::ZERO);
        pace.on_write(now);
        pace.note_behind(true);
        pace.add_credit(2 * MIB);
        let mut reads = 0;
        while pace.may_read(now) && reads < 100 {
            pace.on_read(now);
            now = now + Duration::from_millis(20);
            pace.on_read_done(now, MIB);
            reads += 1;
        }
        assert_eq!(reads, 2 * CREDIT_FACTOR);
    }
}
