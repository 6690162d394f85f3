//! The latencies at one point of a record's way: its acknowledgement, or a reader.

use std::ops::Range;
use std::sync::LazyLock;
use std::time::Instant;

use hdrhistogram::Histogram;

use crate::floor::FloorRow;
use crate::load::SECOND;
use crate::load::recorder::{
    IntervalStats, LATENCY_NS_MAX, LatencyKind, RunPhase, StallDetector, TroubleCounts, latency_histogram,
};
use crate::results::{RunResults, TimelinePoint};

/// The clock of all threads.
pub fn now_ns() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_nanos() as u64
}

pub struct LatencyTally {
    /// The rate counts the records that arrive in this window. Latencies include those that were due in it, however
    /// late they arrive.
    pub window_ns: Range<u64>,
    /// The latest due time among the records that have arrived.
    pub due_ns_max: Option<u64>,
    /// When the first record arrived that was due in the window.
    pub first_arrival_ns: Option<u64>,
    latencies: Histogram<u64>,
    stalls: u64,
    detector: StallDetector,
    /// The latencies of the records that arrived in each second of the window, with two digits.
    seconds: Vec<Histogram<u32>>,
}

impl LatencyTally {
    pub fn new(window_ns: Range<u64>) -> Self {
        let latencies = latency_histogram();
        Self {
            window_ns,
            due_ns_max: None,
            first_arrival_ns: None,
            latencies,
            stalls: 0,
            detector: StallDetector::default(),
            seconds: Vec::new(),
        }
    }

    pub fn record(&mut self, due_ns: u64, now_ns: u64) {
        if self.window_ns.contains(&due_ns) {
            self.latencies.saturating_record(now_ns.saturating_sub(due_ns));
            self.stalls += u64::from(self.detector.begins_stall(due_ns, now_ns));
            self.first_arrival_ns.get_or_insert(now_ns);
        }
        if self.window_ns.contains(&now_ns) {
            let at = (now_ns - self.window_ns.start) / SECOND;
            self.second(at as usize).saturating_record(now_ns.saturating_sub(due_ns));
        }
        self.due_ns_max = self.due_ns_max.max(Some(due_ns));
    }

    fn second(&mut self, at: usize) -> &mut Histogram<u32> {
        while self.seconds.len() <= at {
            self.seconds
                .push(Histogram::new_with_bounds(64, LATENCY_NS_MAX, 2).expect("the bounds are valid"));
        }
        &mut self.seconds[at]
    }

    fn arrivals(&self) -> u64 {
        self.seconds.iter().map(Histogram::len).sum()
    }

    /// Returns how many of the records that were due in the window have arrived.
    pub fn measured(&self) -> u64 {
        self.latencies.len()
    }

    /// Adds the tally of another thread, which has the same window.
    pub fn merge(mut self, other: Self) -> Self {
        self.latencies.add(other.latencies).expect("both have the same range");
        self.stalls += other.stalls;
        for (at, second) in other.seconds.iter().enumerate() {
            self.second(at).add(second).expect("both have the same range");
        }
        self.due_ns_max = self.due_ns_max.max(other.due_ns_max);
        self.first_arrival_ns = self.first_arrival_ns.into_iter().chain(other.first_arrival_ns).min();
        self
    }

    pub fn results(&self, record_bytes: u64) -> RunResults {
        let (records, window_ns) = (self.arrivals(), self.window_ns.end - self.window_ns.start);
        let point = |(at, second): (usize, &Histogram<u32>)| TimelinePoint {
            at: at as f64,
            length: (window_ns as f64 / 1e9 - at as f64).min(1.0),
            records: second.len(),
            bytes: second.len() * record_bytes,
            p50_ns: second.value_at_quantile(0.5),
            p99_ns: second.value_at_quantile(0.99),
            max_ns: second.max(),
            troubles: 0,
        };
        RunResults {
            window_ns,
            answers: IntervalStats {
                latencies: self.latencies.clone(),
                stalls: self.stalls,
                requests: records,
                records,
                bytes: records * record_bytes,
                ..IntervalStats::empty(LatencyKind::Answers, RunPhase::Measured, 0, window_ns)
            },
            arrivals: None,
            points: self.seconds.iter().enumerate().map(point).collect(),
            acked: records,
            troubles: TroubleCounts::default(),
            cpu: None,
            failure: None,
        }
    }

    pub fn row(&self, name: String, record_bytes: usize) -> FloorRow {
        let rate = self.arrivals() as f64 * 1e9 / (self.window_ns.end - self.window_ns.start) as f64;
        let row = FloorRow::new(name, rate, rate * record_bytes as f64);
        if self.latencies.is_empty() { row } else { row.with_latency(&self.latencies) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stall_shows_in_every_record_that_was_due_during_it() {
        const MS: u64 = 1_000_000;
        let mut tally = LatencyTally::new(1000 * MS..2000 * MS);
        for due_ms in 0..2000 {
            let arrival_ms = if due_ms < 1200 { due_ms } else { 2500 };
            tally.record(due_ms * MS, arrival_ms * MS);
        }
        let row = tally.row(String::new(), 1);
        assert_eq!(row.per_second, 200.0);
        assert_eq!(row.p50_us.map(|us| (us / 1e4).round()), Some(80.0));
        assert_eq!(tally.first_arrival_ns, Some(1000 * MS));
        let mut other = LatencyTally::new(tally.window_ns.clone());
        other.record(1500 * MS, 1501 * MS);
        let both = other.merge(tally);
        assert_eq!((both.row(String::new(), 1).per_second, both.latencies.len()), (201.0, 1001));
    }
}
