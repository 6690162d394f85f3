//! Merges the per-second statistics of all worker threads, and prints progress.
//!
//! The collector also samples CPU time before and after the measurement, and tells consumers when the producers have
//! finished.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Context, Result};

use crate::cpu::CpuReading;
use crate::load::SECOND;
use crate::load::recorder::{IntervalStats, LatencyKind, RunPhase, TroubleCounts, WorkerReport};
use crate::load::worker::{ConsumeTarget, WorkerPlan};
use crate::report::{ReportFiles, progress_line};
use crate::results::{CpuUse, RunResults, SecondStats, TimelinePoint};

/// How long consumers still read after a producer has failed, so that the run can tell what became of its records.
const DRAIN_AFTER_FAILURE_NS: u64 = 5 * SECOND;

/// Measures the CPU time that the server and this process use during the measured window.
pub struct CpuProbe {
    server: Option<u32>,
    /// Average number of cores that the server used before the load.
    pub idle_cores: Option<f64>,
    begin: Option<CpuSample>,
    end: Option<CpuSample>,
}

struct CpuSample {
    at_ns: u64,
    server: Option<CpuReading>,
    client: CpuReading,
}

impl CpuProbe {
    /// Creates the probe. If `server` holds a process id, this call blocks for the duration `idle` to measure that
    /// process's baseline CPU usage.
    pub fn new(server: Option<u32>, idle: Duration) -> Result<CpuProbe> {
        let mut idle_cores = None;
        if let Some(pid) = server {
            let before = CpuReading::of(pid).with_context(|| format!("--server-pid {pid}"))?;
            if !idle.is_zero() {
                std::thread::sleep(idle);
                let used = CpuReading::of(pid)?.since(&before);
                idle_cores = Some(used as f64 / idle.as_nanos() as f64);
            }
        }
        Ok(CpuProbe { server, idle_cores, begin: None, end: None })
    }

    fn sample(&self, at_ns: u64) -> Option<CpuSample> {
        let server = self.server.and_then(|pid| CpuReading::of(pid).ok());
        Some(CpuSample { at_ns, server, client: CpuReading::of(std::process::id()).ok()? })
    }

    fn used(&self) -> Option<CpuUse> {
        let (begin, end) = (self.begin.as_ref()?, self.end.as_ref()?);
        let server_ns = match (&begin.server, &end.server) {
            (Some(begin), Some(end)) => Some(end.since(begin)),
            _ => None,
        };
        let wall_ns = end.at_ns.saturating_sub(begin.at_ns).max(1);
        Some(CpuUse {
            wall_ns,
            server_ns,
            client_ns: end.client.since(&begin.client),
            idle_cores: self.idle_cores,
        })
    }
}

/// The statistics of a whole run, without the warm-up. Responses that arrive after measuring ends count toward latency,
/// but not toward throughput.
struct RunTotal {
    interval: IntervalStats,
}

impl RunTotal {
    fn new(role: LatencyKind) -> RunTotal {
        RunTotal { interval: IntervalStats::empty(role, RunPhase::Measured, 0, 0) }
    }

    fn add(&mut self, interval: &IntervalStats) {
        match interval.phase {
            RunPhase::Warmup => {}
            RunPhase::Measured => self.interval.add(interval),
            RunPhase::Drain => {
                let into = &mut self.interval;
                into.latencies.add(&interval.latencies).expect("equal bounds");
                into.send_lag.add(&interval.send_lag).expect("equal bounds");
                into.stalls += interval.stalls;
            }
        }
    }
}

/// Merges the per-second statistics of all worker threads. The result for a given second is held back until every
/// worker has reported that second.
struct IntervalMerger {
    /// The one-second buckets that still wait for a worker's report. The key is the bucket's start time in nanoseconds.
    open: BTreeMap<u64, SecondStats>,
    /// End time of each worker's latest report, in nanoseconds since the run's start.
    reported_until: Vec<u64>,
    start_ns: u64,
}

impl IntervalMerger {
    fn put(&mut self, worker: usize, interval: IntervalStats) {
        self.reported_until[worker] = interval.end_ns;
        let start = self.start_ns as f64;
        let second = self.open.entry(interval.begin_ns).or_insert_with(|| SecondStats {
            phase: interval.phase,
            at: (interval.begin_ns as f64 - start) / SECOND as f64,
            length: 0.0,
            answers: None,
            arrivals: None,
        });
        let length = (interval.end_ns - interval.begin_ns) as f64 / SECOND as f64;
        second.length = second.length.max(length);
        let slot = match interval.role {
            LatencyKind::Answers => &mut second.answers,
            LatencyKind::Arrivals => &mut second.arrivals,
        };
        match slot {
            Some(sum) => sum.add(&interval),
            None => *slot = Some(interval),
        }
    }

    fn take_complete(&mut self) -> Option<SecondStats> {
        let begin = *self.open.keys().next()?;
        let is_complete = self.reported_until.iter().all(|until| *until > begin);
        if is_complete { self.open.remove(&begin) } else { None }
    }
}

pub fn collect(
    notes: &Receiver<WorkerReport>,
    roles: &[LatencyKind],
    plan: &WorkerPlan,
    consume_target: Option<&ConsumeTarget>,
    probe: &mut CpuProbe,
    mut files: ReportFiles,
) -> Result<RunResults> {
    let window = plan.window;
    let mut merger = IntervalMerger {
        open: BTreeMap::new(),
        reported_until: vec![0; roles.len()],
        start_ns: window.start_ns,
    };
    let mut answers = RunTotal::new(LatencyKind::Answers);
    let mut arrivals = roles.contains(&LatencyKind::Arrivals).then(|| RunTotal::new(LatencyKind::Arrivals));
    let mut log = files.begin_log()?;
    let mut points = Vec::new();
    let mut troubles = TroubleCounts::default();
    let (mut acked, mut failure, mut stopped_ns) = (0, None, 0);
    let mut senders_left = roles.iter().filter(|role| **role == LatencyKind::Answers).count();
    let mut everyone_left = roles.len();

    while everyone_left > 0 {
        let now = plan.clock.now();
        if probe.begin.is_none() && now >= window.start_ns {
            probe.begin = probe.sample(now);
        }
        if probe.end.is_none() && now >= window.end_ns {
            probe.end = probe.sample(now);
        }
        if failure.is_none() && plan.abort.load(Ordering::Relaxed) {
            consume_target.inspect(|target| target.end_by(0));
        }
        let next_edge = if probe.begin.is_none() { window.start_ns } else { window.end_ns };
        let wait = if next_edge > now { next_edge - now } else { SECOND };
        match notes.recv_timeout(Duration::from_nanos(wait.min(SECOND))) {
            Ok(WorkerReport::Interval { worker, interval }) => {
                troubles.add(&interval.troubles);
                match interval.role {
                    LatencyKind::Answers => {
                        acked += interval.records;
                        answers.add(&interval);
                    }
                    LatencyKind::Arrivals => {
                        if let Some(total) = arrivals.as_mut() {
                            total.add(&interval);
                        }
                    }
                }
                merger.put(worker, *interval);
            }
            Ok(WorkerReport::Finished { worker, at_ns, result }) => {
                everyone_left -= 1;
                merger.reported_until[worker] = u64::MAX;
                if let Err(reason) = result {
                    failure.get_or_insert(reason);
                    plan.abort.store(true, Ordering::Relaxed);
                    if roles[worker] == LatencyKind::Arrivals {
                        consume_target.inspect(|target| target.end_by(0));
                    }
                }
                if roles[worker] == LatencyKind::Answers {
                    senders_left -= 1;
                    stopped_ns = stopped_ns.max(at_ns);
                    if senders_left == 0 {
                        if probe.end.is_none() {
                            probe.end = probe.sample(plan.clock.now());
                        }
                        let drain_ns = match (&failure, plan.abort.load(Ordering::Relaxed)) {
                            (Some(_), _) => plan.drain_ns.min(DRAIN_AFTER_FAILURE_NS),
                            (None, true) => 0,
                            (None, false) => plan.drain_ns,
                        };
                        consume_target.inspect(|target| target.end_by(plan.clock.now() + drain_ns));
                    }
                }
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
        while let Some(second) = merger.take_complete() {
            if second.phase == RunPhase::Measured {
                points.extend(point_of(&second));
            }
            if files.shows_progress {
                progress_line(&second);
            }
            if second.phase != RunPhase::Warmup {
                log.write(&second)?;
            }
        }
    }
    // A run that ends after a number of records is over at its last answer. A timed run that stopped
    // early is over when it stopped.
    let end_ns = window.end_ns.min(stopped_ns).max(window.start_ns + 1);
    Ok(RunResults {
        window_ns: end_ns - window.start_ns,
        answers: answers.interval,
        arrivals: arrivals.map(|total| total.interval),
        points,
        acked,
        troubles,
        cpu: probe.used(),
        failure,
    })
}

fn point_of(second: &SecondStats) -> Option<TimelinePoint> {
    let headline = second.headline()?;
    let at_quantile = |q| headline.latencies.value_at_quantile(q);
    let others = [&second.answers, &second.arrivals].into_iter().flatten();
    Some(TimelinePoint {
        at: second.at,
        length: second.length,
        records: headline.records,
        bytes: headline.bytes,
        p50_ns: at_quantile(0.5),
        p99_ns: at_quantile(0.99),
        max_ns: headline.latencies.max(),
        troubles: others.map(|i| i.troubles.errors.values().sum::<u64>() + i.troubles.connections_lost).sum(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_is_complete_when_every_worker_reported_it() {
        let mut merger =
            IntervalMerger { open: BTreeMap::new(), reported_until: vec![0; 2], start_ns: SECOND };
        let interval = |begin: u64, end: u64| {
            let mut interval =
                IntervalStats::empty(LatencyKind::Answers, RunPhase::Measured, begin * SECOND, end * SECOND);
            interval.records = 10;
            interval
        };
        merger.put(0, interval(1, 2));
        assert!(merger.take_complete().is_none());
        merger.put(1, interval(1, 2));
        let second = merger.take_complete().unwrap();
        assert_eq!((second.at, second.answers.unwrap().records), (0.0, 20));
        merger.put(0, interval(2, 3));
        merger.reported_until[1] = u64::MAX;
        assert!(merger.take_complete().is_some(), "a finished worker holds nothing up");
    }

    #[test]
    fn drain_counts_in_latencies_only() {
        let mut total = RunTotal::new(LatencyKind::Answers);
        for phase in [RunPhase::Warmup, RunPhase::Measured, RunPhase::Drain] {
            let mut interval = IntervalStats::empty(LatencyKind::Answers, phase, 0, SECOND);
            interval.requests = 1;
            interval.latencies.saturating_record(5_000);
            total.add(&interval);
        }
        assert_eq!((total.interval.requests, total.interval.latencies.len()), (1, 2));
    }
}
