//! Says when the figures of a run do not mean what they seem to.

use serde::{Deserialize, Serialize};

use super::RunSummary;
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

fn rate_not_held(run: &RunSummary) -> Option<String> {
    let (rate, reached) = (run.config.rate?, &run.throughput);
    // The last batch of each thread may fall just outside of the window.
    let records = reached.records + (run.config.batch.max(1) * run.config.threads) as u64;
    ((records as f64) < HELD * rate * reached.window_s).then(|| {
        format!(
            "The rate was not held: {} of {} {}/s. The latencies are those of a queue that grows with the run's length; \
             lower --rate",
            grouped(reached.records_per_s),
            grouped(rate),
            run.config.unit()
        )
    })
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
    let requests = run.ack_latency.as_ref().unwrap_or(&run.latency).count;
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
