//! Records one worker thread's counts and latencies, and reports them once per second.
//!
//! A sample belongs to the second in which its response arrived. Responses that arrive after measuring has ended count
//! toward latency, but not toward throughput. Dropping these samples would hide the slowest responses.

use std::collections::BTreeMap;
use std::sync::mpsc::Sender;

use hdrhistogram::Histogram;

use super::{RequestTicket, SECOND};

/// Latencies are kept from 64 ns to 60 s with three significant digits; longer ones count as 60 s.
pub const LATENCY_NS_MAX: u64 = 60 * SECOND;

pub fn latency_histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(64, LATENCY_NS_MAX, 3).expect("constant bounds are valid")
}

/// A request that takes longer than this is part of a stall.
const STALL_NS: u64 = SECOND / 100;

/// Groups slow requests into stalls. One pause delays every request that is due meanwhile, so slow requests whose
/// waits overlap are one stall.
#[derive(Debug, Default)]
pub struct StallDetector {
    stalled_until_ns: u64,
}

impl StallDetector {
    /// Returns whether this request begins a stall. Requests must come in the order of their answers.
    pub fn begins_stall(&mut self, due_ns: u64, answered_ns: u64) -> bool {
        if answered_ns.saturating_sub(due_ns) <= STALL_NS {
            return false;
        }
        due_ns >= std::mem::replace(&mut self.stalled_until_ns, answered_ns)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RunPhase {
    Warmup,
    Measured,
    Drain,
}

/// Which latency a worker thread measures: request to response, or producer to consumer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LatencyKind {
    /// The worker measures the latency from a request's scheduled send time to its answer.
    Answers,
    /// The worker consumes records, and measures the latency from each record's scheduled send time to its arrival.
    Arrivals,
}

/// The measured part of a run, between warm-up and drain: `0 <= start_ns <= end_ns`. `end_ns` is `u64::MAX` when the
/// run ends after a number of records.
#[derive(Clone, Copy, Debug)]
pub struct MeasuredWindow {
    pub start_ns: u64,
    pub end_ns: u64,
}

impl MeasuredWindow {
    fn phase(&self, at_ns: u64) -> RunPhase {
        match at_ns {
            at if at < self.start_ns => RunPhase::Warmup,
            at if at < self.end_ns => RunPhase::Measured,
            _ => RunPhase::Drain,
        }
    }

    /// Returns the first reporting boundary after the time `after_ns`. Boundaries lie one second apart, aligned to this
    /// window's start. The window's end is an extra boundary.
    fn next_cut(&self, after_ns: u64) -> u64 {
        let offset = self.start_ns % SECOND;
        let second =
            if after_ns < offset { offset } else { ((after_ns - offset) / SECOND + 1) * SECOND + offset };
        if after_ns < self.end_ns { second.min(self.end_ns) } else { second }
    }
}

/// Counts and latencies of one interval, from one worker or added up over several.
#[derive(Clone, Debug)]
pub struct IntervalStats {
    pub role: LatencyKind,
    pub phase: RunPhase,
    /// Start of the interval, in nanoseconds since the run's start. Always less than `end_ns`.
    pub begin_ns: u64,
    pub end_ns: u64,
    pub latencies: Histogram<u64>,
    /// Time from when each request could have been sent until the client sent it, in nanoseconds. Waiting for a free
    /// in-flight slot does not count. Meaningful only in open-loop runs.
    pub send_lag: Histogram<u64>,
    /// See [`StallDetector`]. Each worker counts its own.
    pub stalls: u64,
    pub requests: u64,
    pub records: u64,
    pub bytes: u64,
    pub troubles: TroubleCounts,
}

/// Counts of errors, retries and losses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TroubleCounts {
    /// Number of answers with each Kafka error code, including those whose request was retried.
    pub errors: BTreeMap<i16, u64>,
    pub retried: u64,
    /// Requests that were refused with an error that is not retriable.
    pub failed: u64,
    /// Number of requests that got no answer in time. For each of them, the time waited so far is recorded as its
    /// latency.
    pub unanswered: u64,
    pub connections_lost: u64,
    /// Number of consumed records that this benchmark run did not produce. Counted only when measuring end-to-end
    /// latency.
    pub foreign: u64,
    /// Answers that asked for a pause, and the sum of those pauses.
    pub throttled: u64,
    pub throttled_ms: u64,
}

impl TroubleCounts {
    pub fn add(&mut self, other: &TroubleCounts) {
        for (code, count) in &other.errors {
            *self.errors.entry(*code).or_default() += count;
        }
        self.retried += other.retried;
        self.failed += other.failed;
        self.unanswered += other.unanswered;
        self.connections_lost += other.connections_lost;
        self.foreign += other.foreign;
        self.throttled += other.throttled;
        self.throttled_ms += other.throttled_ms;
    }
}

impl IntervalStats {
    pub fn empty(role: LatencyKind, phase: RunPhase, begin_ns: u64, end_ns: u64) -> IntervalStats {
        IntervalStats {
            role,
            phase,
            begin_ns,
            end_ns,
            latencies: latency_histogram(),
            send_lag: latency_histogram(),
            stalls: 0,
            requests: 0,
            records: 0,
            bytes: 0,
            troubles: TroubleCounts::default(),
        }
    }

    pub fn add(&mut self, other: &IntervalStats) {
        self.latencies.add(&other.latencies).expect("equal bounds");
        self.send_lag.add(&other.send_lag).expect("equal bounds");
        self.stalls += other.stalls;
        self.requests += other.requests;
        self.records += other.records;
        self.bytes += other.bytes;
        self.end_ns = self.end_ns.max(other.end_ns);
        self.troubles.add(&other.troubles);
    }
}

/// A message from a worker to the collector.
pub enum WorkerReport {
    Interval {
        worker: usize,
        interval: Box<IntervalStats>,
    },
    /// The worker has ended; `Err` says why it had to stop early.
    Finished {
        worker: usize,
        at_ns: u64,
        result: Result<(), String>,
    },
}

pub struct IntervalRecorder {
    worker: usize,
    role: LatencyKind,
    window: MeasuredWindow,
    notes: Sender<WorkerReport>,
    current: IntervalStats,
    stalls: StallDetector,
    /// Number of records produced or fetched so far, including the warm-up. A produced record counts when acknowledged,
    /// or when sent if acks=0. The worker uses this count to decide when the run is over.
    pub records_done: u64,
}

impl IntervalRecorder {
    pub fn new(
        worker: usize,
        role: LatencyKind,
        window: MeasuredWindow,
        notes: Sender<WorkerReport>,
    ) -> IntervalRecorder {
        IntervalRecorder::starting_at(0, worker, role, window, notes)
    }

    /// Creates a recorder whose first interval begins at `begin_ns`, which must be the same for all workers.
    pub fn starting_at(
        begin_ns: u64,
        worker: usize,
        role: LatencyKind,
        window: MeasuredWindow,
        notes: Sender<WorkerReport>,
    ) -> IntervalRecorder {
        let current = IntervalStats::empty(role, window.phase(begin_ns), begin_ns, window.next_cut(begin_ns));
        IntervalRecorder {
            worker,
            role,
            window,
            notes,
            current,
            stalls: StallDetector::default(),
            records_done: 0,
        }
    }

    /// Sends all intervals that ended by `now_ns` to the collector. Must be called before
    /// anything is recorded at `now_ns`.
    pub fn roll(&mut self, now_ns: u64) {
        while now_ns >= self.current.end_ns {
            let begin = self.current.end_ns;
            self.send(IntervalStats::empty(
                self.role,
                self.window.phase(begin),
                begin,
                self.window.next_cut(begin),
            ));
        }
    }

    fn send(&mut self, next: IntervalStats) {
        let done = std::mem::replace(&mut self.current, next);
        // Sending fails only while the run is torn down, because the collector otherwise outlives the workers.
        let _ = self.notes.send(WorkerReport::Interval { worker: self.worker, interval: Box::new(done) });
    }

    pub fn on_sent(&mut self, ticket: &RequestTicket, free_since_ns: u64, now_ns: u64) {
        if self.is_measured(ticket.due_ns) {
            let lag = now_ns.saturating_sub(ticket.due_ns.max(free_since_ns));
            self.current.send_lag.saturating_record(lag);
        }
    }

    /// Adds a completed request to the statistics. With acks=0, a request completes when it is written to the socket.
    pub fn on_done(&mut self, ticket: &RequestTicket, now_ns: u64, records: u64, bytes: u64) {
        self.current.requests += 1;
        self.on_records(records, bytes);
        // An empty fetch waited for data, so its latency says nothing about the server.
        if self.role == LatencyKind::Answers && records > 0 {
            match ticket.gathered {
                Some(gathered) => gathered.times().for_each(|due_ns| self.record(due_ns, now_ns, 1)),
                None => self.record(ticket.due_ns, now_ns, 1),
            }
        }
    }

    pub fn on_records(&mut self, records: u64, bytes: u64) {
        self.current.records += records;
        self.current.bytes += bytes;
        self.records_done += records;
    }

    pub fn on_arrival(&mut self, due_ns: u64, records: u64, now_ns: u64) {
        if self.role == LatencyKind::Arrivals {
            self.record(due_ns, now_ns, records);
        }
    }

    fn record(&mut self, due_ns: u64, now_ns: u64, count: u64) {
        if self.is_measured(due_ns) || self.current.phase == RunPhase::Warmup {
            self.current.latencies.saturating_record_n(now_ns.saturating_sub(due_ns), count);
        }
        if self.is_measured(due_ns) && self.stalls.begins_stall(due_ns, now_ns) {
            self.current.stalls += 1;
        }
    }

    fn is_measured(&self, due_ns: u64) -> bool {
        due_ns >= self.window.start_ns
    }

    pub fn on_error(&mut self, code: i16) {
        *self.current.troubles.errors.entry(code).or_default() += 1;
    }

    pub fn on_retry(&mut self) {
        self.current.troubles.retried += 1;
    }

    pub fn on_failed(&mut self) {
        self.current.troubles.failed += 1;
    }

    pub fn on_connection_lost(&mut self) {
        self.current.troubles.connections_lost += 1;
    }

    pub fn on_throttled(&mut self, pause_ms: u64) {
        self.current.troubles.throttled += 1;
        self.current.troubles.throttled_ms += pause_ms;
    }

    pub fn on_foreign(&mut self, records: u64) {
        self.current.troubles.foreign += records;
    }

    /// Counts a request that got no answer. Records the time from `due_ns` to `now_ns` as a lower bound of the
    /// request's latency.
    pub fn on_unanswered(&mut self, due_ns: u64, now_ns: u64) {
        self.current.troubles.unanswered += 1;
        if self.role == LatencyKind::Answers {
            self.record(due_ns, now_ns, 1);
        }
    }

    pub fn finish(mut self, now_ns: u64, result: Result<(), String>) {
        self.roll(now_ns);
        let next = IntervalStats::empty(self.role, RunPhase::Drain, now_ns, u64::MAX);
        self.current.end_ns = now_ns.max(self.current.begin_ns + 1);
        self.send(next);
        let _ = self.notes.send(WorkerReport::Finished { worker: self.worker, at_ns: now_ns, result });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_requests_that_overlap_are_one_stall() {
        let mut stalls = StallDetector::default();
        let waits_ms = [(0, 10), (20, 60), (21, 60), (55, 70), (69, 71), (80, 91)];
        let begun =
            waits_ms.map(|(due, answered)| stalls.begins_stall(due * 1_000_000, answered * 1_000_000));
        assert_eq!(begun, [false, true, false, false, false, true]);
    }

    #[test]
    fn intervals_are_cut_at_seconds_from_the_start_and_at_the_end() {
        let window = MeasuredWindow { start_ns: 1_500_000_000, end_ns: 3_700_000_000 };
        let mut cuts = vec![0];
        while cuts.len() < 7 {
            cuts.push(window.next_cut(*cuts.last().unwrap()));
        }
        let millis: Vec<u64> = cuts.iter().map(|ns| ns / 1_000_000).collect();
        assert_eq!(millis, [0, 500, 1500, 2500, 3500, 3700, 4500]);
        assert_eq!(window.phase(1_499_999_999), RunPhase::Warmup);
        assert_eq!(window.phase(3_700_000_000), RunPhase::Drain);
    }

    #[test]
    fn a_late_answer_counts_in_the_latencies_and_not_in_the_throughput() {
        let (notes, seen) = std::sync::mpsc::channel();
        let window = MeasuredWindow { start_ns: SECOND, end_ns: 2 * SECOND };
        let mut recorder = IntervalRecorder::new(0, LatencyKind::Answers, window, notes);
        let ticket = RequestTicket::new(1, SECOND + 1, SECOND + 1);
        recorder.roll(2 * SECOND + 5);
        recorder.on_done(&ticket, 2 * SECOND + 5, 1, 100);
        recorder.finish(2 * SECOND + 6, Ok(()));
        let (mut measured, mut drained, mut samples) = (0, 0, 0);
        for note in seen.iter() {
            if let WorkerReport::Interval { interval, .. } = note {
                samples += interval.latencies.len();
                match interval.phase {
                    RunPhase::Measured => measured += interval.requests,
                    RunPhase::Drain => drained += interval.requests,
                    RunPhase::Warmup => {}
                }
            }
        }
        assert_eq!((measured, drained, samples), (0, 1, 1));
    }
}
