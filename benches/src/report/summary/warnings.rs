//! Says when the figures of a run do not mean what they seem to.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{RunMode, RunSummary};
use crate::readback::TopicFacts;
use crate::units::{counted, grouped, named, nanos};

/// An open loop has held its rate if it reached this part of it.
const HELD: f64 = 0.98;
/// A client thread that is busy for this part of the time cannot offer more.
const SATURATED: f64 = 0.9;
/// A percentile needs this many requests beyond it.
const TAIL_MIN: u64 = 10;
/// The percentiles that are printed, each with the number of requests of which one lies beyond it.
const PERCENTILES: [(&str, u64); 5] =
    [("p50", 2), ("p90", 10), ("p99", 100), ("p99.9", 1000), ("p99.99", 10_000)];

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WarningKind {
    RateNotHeld,
    ClientLimited,
    TooShort,
    Degraded,
    LeadersMoved,
    NotApplied,
    PartitionsIdle,
    NoMetrics,
    DiskRoom,
    Errors,
    Unsteady,
    OtherRun,
    Throttled,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunWarning {
    pub kind: WarningKind,
    pub text: String,
}

pub fn of(run: &RunSummary) -> Vec<RunWarning> {
    let all = [
        (WarningKind::RateNotHeld, rate_not_held(run)),
        (WarningKind::ClientLimited, client_saturated(run).or_else(|| client_late(run))),
        (WarningKind::Throttled, throttled(run.troubles.throttled)),
        (WarningKind::TooShort, too_short(run)),
    ];
    run.topic.iter().flat_map(of_topic).chain(those_with_text(all)).collect()
}

pub fn those_with_text(all: impl IntoIterator<Item = (WarningKind, Option<String>)>) -> Vec<RunWarning> {
    all.into_iter().filter_map(|(kind, text)| Some(RunWarning { kind, text: text? })).collect()
}

pub fn of_topic(topic: &TopicFacts) -> Vec<RunWarning> {
    let down = (!topic.nodes_down.is_empty()).then(|| {
        format!(
            "The cluster ran without {}. The figures are not those of the whole cluster, and can be better",
            named("node", &topic.nodes_down)
        )
    });
    let lagging = &topic.nodes_out_of_sync - &topic.nodes_down;
    let lagging = (!lagging.is_empty()).then(|| {
        format!(
            "Replicas on {} were out of sync, so acknowledgements did not wait for them",
            named("node", &lagging)
        )
    });
    let moved = (topic.leader_changes > 0)
        .then(|| format!("The latencies include {} of a leader", counted(topic.leader_changes, "change")));
    let not_applied = (!topic.not_applied.is_empty()).then(|| {
        format!("The topic existed, so {} had no effect. Name a new --topic", topic.not_applied.join(" and "))
    });
    let idle = (!topic.idle_partitions.is_empty()).then(|| {
        format!(
            "{} had no load. A connection reaches one leader, so use at least as many --connections as there are leaders",
            counted(topic.idle_partitions.len(), "partition")
        )
    });
    those_with_text([
        (WarningKind::Degraded, down),
        (WarningKind::Degraded, lagging),
        (WarningKind::LeadersMoved, moved),
        (WarningKind::NotApplied, not_applied),
        (WarningKind::PartitionsIdle, idle),
    ])
}

pub fn throttled(answers: u64) -> Option<String> {
    (answers > 0).then(|| {
        format!(
            "The brokers asked for a pause in {} answers, for a quota or as backpressure",
            grouped(answers as f64)
        )
    })
}

/// Returns how many requests each connection of an open loop sends in a second.
pub fn requests_per_second(rate: f64, batch: usize, linger: Option<Duration>, connections: usize) -> usize {
    let records = rate / connections.max(1) as f64;
    let batch = linger.map_or(batch as f64, |linger| (records * linger.as_secs_f64()).min(batch as f64));
    (records / batch.max(1.0)).ceil() as usize
}

fn rate_not_held(run: &RunSummary) -> Option<String> {
    let (config, reached) = (&run.config, &run.throughput);
    let rate = config.rate?;
    // The last batches may fall just outside of the window.
    let slack = match config.shaping.linger_s {
        Some(linger_s) => {
            (rate * linger_s).min((config.batch * config.connections) as f64) + config.connections as f64
        }
        None => (config.batch.max(1) * config.threads) as f64,
    };
    if reached.records as f64 + slack >= HELD * rate * reached.window_s {
        return None;
    }
    let held = run.seconds.iter().filter(|second| second.records_per_s + slack >= HELD * rate).count();
    let linger = config.shaping.linger_s.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    let is_narrow = matches!(config.mode, RunMode::Produce | RunMode::EndToEnd)
        && config.in_flight < requests_per_second(rate, config.batch, linger, config.connections);
    let why = if 2 * held > run.seconds.len() {
        format!(
            "It was held in {held} of {} seconds, so look for a stall in the rate over time",
            run.seconds.len()
        )
    } else if run.troubles.throttled == 0 && is_narrow {
        let flags =
            if config.idempotent { "--connections or --batch" } else { "--in-flight or --connections" };
        format!(
            "{} in flight on a connection may be too few; raise {flags}",
            counted(config.in_flight, "request")
        )
    } else {
        "The latencies are those of a queue that grows with the run's length; lower --rate".to_owned()
    };
    Some(format!(
        "The rate was not held: {} of {} {}/s. {why}",
        grouped(reached.records_per_s),
        grouped(rate),
        config.unit()
    ))
}

fn client_saturated(run: &RunSummary) -> Option<String> {
    // An open loop shows its limit as lateness, and the consumer of an end-to-end run is a further thread.
    let threads = run.config.threads + usize::from(run.ack_latency.is_some());
    let busy = run.cpu.as_ref().filter(|_| run.config.rate.is_none())?.client_cores / threads as f64;
    (busy >= SATURATED).then(|| {
        format!(
            "The client was the limit: its threads were {:.0} % busy. Raise --threads, or run more clients",
            busy * 100.0
        )
    })
}

fn client_late(run: &RunSummary) -> Option<String> {
    let lag = run.send_lag.as_ref().filter(|lag| lag.count > 0 && lag.p99_us > 0.5 * run.latency.p99_us)?;
    Some(format!(
        "The client itself sent late (p99 {}), so much of the tail is its own. Give it cores of its own",
        nanos((lag.p99_us * 1e3) as u64)
    ))
}

fn too_short(run: &RunSummary) -> Option<String> {
    // The records of one batch are one sample, although an end-to-end run counts each.
    let requests = match run.config.shaping.linger_s {
        Some(_) => run.answered_requests,
        None => run.ack_latency.as_ref().unwrap_or(&run.latency).count,
    };
    let (name, one_in) = PERCENTILES.into_iter().find(|(_, one_in)| requests < TAIL_MIN * one_in)?;
    Some(format!(
        "The run was too short for percentiles from {name} on: it has {} requests, and {name} needs {}",
        grouped(requests as f64),
        grouped((TAIL_MIN * one_in) as f64)
    ))
}

#[cfg(test)]
mod tests {
    use super::WarningKind::{ClientLimited, RateNotHeld, TooShort};
    use super::*;
    use crate::report::html::tests::summary;
    use crate::report::summary::{CpuReport, LatencyReport};

    /// Returns the warnings for 10 sound seconds at 10,000 records a second, after `change`.
    fn kinds(change: impl FnOnce(&mut RunSummary)) -> Vec<WarningKind> {
        let mut run = summary("sound");
        run.throughput.records = 100_000;
        run.latency = LatencyReport { count: 100_000, p99_us: 1000.0, ..LatencyReport::default() };
        run.send_lag = Some(LatencyReport { p99_us: 100.0, ..run.latency.clone() });
        run.cpu = Some(CpuReport { client_us_per_request: 1.0, client_cores: 0.95, server: None });
        change(&mut run);
        of(&run).iter().map(|warning| warning.kind).collect()
    }

    #[test]
    fn a_missed_rate_is_told_but_not_one_batch_at_the_end() {
        assert_eq!(kinds(|run| run.throughput.records = 99_000), []);
        assert_eq!(kinds(|run| run.throughput.records = 90_000), [RateNotHeld]);
        assert_eq!(kinds(|run| (run.throughput.records, run.config.batch) = (90_000, 10_000)), []);
    }

    #[test]
    fn a_missed_rate_is_put_down_to_a_stall_the_window_or_a_queue() {
        let why = |slow_seconds: usize, in_flight| {
            let mut run = summary("late");
            (run.throughput.records, run.config.in_flight) = (50_000, in_flight);
            run.seconds[..slow_seconds].iter_mut().for_each(|second| second.records_per_s = 5000.0);
            rate_not_held(&run).unwrap()
        };
        assert!(why(2, 1).contains("held in 8 of 10 seconds"));
        assert!(why(10, 1).contains("raise --in-flight"));
        assert!(why(10, 10_000).contains("a queue that grows"));
    }

    #[test]
    fn a_client_that_is_late_or_saturated_is_the_limit() {
        assert_eq!(kinds(|run| run.latency.p99_us = 150.0), [ClientLimited]);
        assert_eq!(kinds(|run| run.config.rate = None), [ClientLimited]);
        assert_eq!(kinds(|run| (run.config.rate, run.config.threads) = (None, 2)), []);
    }

    #[test]
    fn the_first_percentile_that_lacks_requests_is_named() {
        assert_eq!(kinds(|run| run.latency.count = 99_999), [TooShort]);
        let mut run = summary("short");
        run.ack_latency = Some(LatencyReport { count: 2000, ..LatencyReport::default() });
        assert!(too_short(&run).unwrap().contains("from p99.9 on"));
    }
}
