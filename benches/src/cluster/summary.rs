//! The result of `cluster`: its JSON, its warnings, and its text for the terminal.

use serde::{Deserialize, Serialize};

use super::limit::{self, Evidence, Limit, LimitKind};
use super::step::{LoadShape, StepResult};
use super::survey::SurveyedNode;
use crate::cpu::BenchHost;
use crate::readback::TopicFacts;
use crate::report::plot::micros;
use crate::report::summary::warnings::{self, RunWarning, WarningKind};
use crate::report::summary::{LatencyReport, RunSummary};
use crate::units::{byte_rate, counted, grouped, size};

/// A p99 needs so many batches.
const BATCHES_MIN: f64 = 1000.0;

/// One figure over the rounds.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Spread {
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

impl Spread {
    pub fn text(&self, format: fn(f64) -> String) -> String {
        let [median, min, max] = [self.median, self.min, self.max].map(format);
        if min == max { median } else { format!("{median} ({min} to {max})") }
    }
}

/// All rounds at one rate. The latencies are end to end, unless their name says otherwise.
#[derive(Clone, Serialize, Deserialize)]
pub struct RateFigures {
    /// `None` in a closed loop.
    pub offered_per_s: Option<f64>,
    #[serde(flatten)]
    pub shape: LoadShape,
    pub rounds: usize,
    pub rounds_not_held: usize,
    pub rounds_client_limited: usize,
    pub records_per_s: Spread,
    pub batches: Spread,
    pub p50_us: Spread,
    pub p99_us: Spread,
    pub p99_9_us: Spread,
    pub max_us: Spread,
    pub ack_p50_us: Spread,
    pub ack_p99_us: Spread,
}

impl RateFigures {
    pub fn of(rounds: &[StepResult]) -> Option<RateFigures> {
        let config = &rounds.first()?.run.config;
        let spread = |figure: &dyn Fn(&RunSummary) -> f64| {
            let mut all = Vec::from_iter(rounds.iter().map(|round| figure(&round.run)));
            all.sort_by(f64::total_cmp);
            let last = all.len() - 1;
            Spread { median: all[last / 2].midpoint(all[all.len() / 2]), min: all[0], max: all[last] }
        };
        let of_acks =
            |figure: fn(&LatencyReport) -> f64| spread(&|run| run.ack_latency.as_ref().map_or(0.0, figure));
        let warned =
            |kind| rounds.iter().filter(|round| round.run.warnings.iter().any(|it| it.kind == kind)).count();
        Some(RateFigures {
            offered_per_s: config.rate,
            shape: LoadShape { batch: config.batch, in_flight: config.in_flight },
            rounds: rounds.len(),
            rounds_not_held: warned(WarningKind::RateNotHeld),
            rounds_client_limited: config.rate.map_or(0, |_| warned(WarningKind::ClientLimited)),
            records_per_s: spread(&|run| run.throughput.records_per_s),
            batches: of_acks(|acks| acks.count as f64),
            p50_us: spread(&|run| run.latency.p50_us),
            p99_us: spread(&|run| run.latency.p99_us),
            p99_9_us: spread(&|run| run.latency.p99_9_us),
            max_us: spread(&|run| run.latency.max_us),
            ack_p50_us: of_acks(|acks| acks.p50_us),
            ack_p99_us: of_acks(|acks| acks.p99_us),
        })
    }

    pub fn offered(&self) -> String {
        self.offered_per_s.map_or("no limit".to_owned(), grouped)
    }

    pub fn held(&self) -> String {
        format!("{} of {}", self.rounds - self.rounds_not_held, self.rounds)
    }
}

/// What all steps add up to, with the search and the warm-ups.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct StepTotals {
    pub acknowledged_records: u64,
    /// Acknowledged records that no consumer received.
    pub missing_records: u64,
    pub retried_requests: u64,
    pub unanswered_requests: u64,
    pub steps_cut_short: usize,
}

#[derive(Serialize, Deserialize)]
pub struct ClusterSummary {
    pub tool: String,
    pub label: Option<String>,
    pub started_unix_ms: u64,
    pub command: String,
    pub host: BenchHost,
    pub nodes: Vec<SurveyedNode>,
    pub topic: TopicFacts,
    pub partitions: usize,
    pub record_bytes: usize,
    pub top: RateFigures,
    /// `None` for a broker other than Highwater.
    pub limit: Option<Limit>,
    pub load: Evidence,
    pub ladder: Vec<RateFigures>,
    /// The loads that were tried for the top rate.
    pub search: Vec<RateFigures>,
    pub totals: StepTotals,
    pub failure: Option<String>,
    pub warnings: Vec<RunWarning>,
}

impl ClusterSummary {
    pub fn with_warnings(
        mut self,
        lack_of_metrics: Option<String>,
        other_runs: Option<String>,
    ) -> ClusterSummary {
        let at_rates = |is_meant: fn(&RateFigures) -> bool, what: &str| {
            let rates =
                Vec::from_iter(self.ladder.iter().filter(|rate| is_meant(rate)).map(RateFigures::offered));
            match rates.len() {
                0 => None,
                count if count == self.ladder.len() => Some(format!("At every rate, {what}")),
                _ => Some(format!("At {} records/s, {what}", rates.join(" and "))),
            }
        };
        let StepTotals {
            retried_requests: retried, unanswered_requests: unanswered, steps_cut_short, ..
        } = self.totals;
        let errors = (retried + unanswered > 0).then(|| {
            format!("{retried} requests were repeated after an error, and {unanswered} were given up")
        });
        let cut_short = (steps_cut_short > 0).then(|| {
            format!(
                "{} ended early, because the topic had used its room on a disk",
                counted(steps_cut_short, "step")
            )
        });
        let top = self.top.records_per_s;
        let unsteady = (top.min < 0.8 * top.max).then(|| {
            "The top rate varied by over a fifth. Look for other work on the hosts, and for burst credits"
                .to_owned()
        });
        let own_limit = Some(limit::decide(&self.load))
            .filter(|it| self.limit.is_none() && it.kind != LimitKind::NotKnown);
        let own_limit =
            own_limit.map(|it| format!("The top rate was limited by {}. {}", it.name, it.evidence));
        let own = warnings::those_with_text([
            (WarningKind::OtherRun, other_runs),
            (WarningKind::NoMetrics, lack_of_metrics),
            (WarningKind::Errors, errors),
            (WarningKind::DiskRoom, cut_short),
            (WarningKind::ClientLimited, own_limit),
            (WarningKind::Unsteady, unsteady),
            (
                WarningKind::RateNotHeld,
                at_rates(
                    |it| it.rounds_not_held > 0,
                    "a round did not hold the rate, so its latencies are those of a growing queue",
                ),
            ),
            (
                WarningKind::ClientLimited,
                at_rates(
                    |it| it.rounds_client_limited > 0,
                    "the load generator sent late, so much of the tail is its own",
                ),
            ),
            (
                WarningKind::TooShort,
                at_rates(
                    |it| it.batches.median < BATCHES_MIN,
                    "a round had too few batches for a sound p99. Raise --duration",
                ),
            ),
        ]);
        self.warnings = [warnings::of_topic(&self.topic), own].concat();
        self
    }

    pub fn title(&self) -> String {
        let live = self.nodes.iter().filter(|node| !node.listed.is_down).count();
        let some = if live < self.nodes.len() { format!("{live} of ") } else { String::new() };
        let (nodes, partitions) = (counted(self.nodes.len(), "node"), counted(self.partitions, "partition"));
        format!("{some}{nodes}, {partitions}, records of {}", size(self.record_bytes as u64))
    }

    /// What a reader must know before any figure.
    pub fn cautions(&self) -> Vec<String> {
        let failure = self.failure.iter().map(|why| format!("The run did not end well: {why}"));
        failure.chain(self.warnings.iter().map(|warning| warning.text.clone())).collect()
    }

    pub fn top_bytes(&self) -> String {
        byte_rate(self.top.records_per_s.median * self.record_bytes as f64)
    }

    pub fn arrivals(&self) -> String {
        let all = grouped(self.totals.acknowledged_records as f64);
        match self.totals.missing_records {
            0 if self.failure.is_some() => {
                format!("{all} acknowledged records arrived, not counting an unfinished step")
            }
            0 => format!("all {all} acknowledged records arrived"),
            missing => format!("{} of {all} acknowledged records did NOT arrive", grouped(missing as f64)),
        }
    }

    pub fn text(&self) -> String {
        let mut lines = vec![String::new()];
        lines.extend(self.cautions().iter().map(|line| format!("warning     {line}")));
        lines.push(format!("cluster     {}", self.title()));
        lines.push(format!("topic       {}", self.topic.line()));
        lines.push(format!(
            "top rate    {} records/s   {}",
            self.top.records_per_s.text(grouped),
            self.top_bytes()
        ));
        lines.extend(
            self.limit
                .iter()
                .map(|limit| format!("limit       {}\n            {}", limit.name, limit.evidence)),
        );
        lines.push("end to end    records/s     held        p50   p99".to_owned());
        for rate in &self.ladder {
            lines.push(format!(
                "{:>23} {:>8} {:>10}   {}",
                rate.offered(),
                rate.held(),
                micros(rate.p50_us.median),
                rate.p99_us.text(micros)
            ));
        }
        lines.push(format!("records     {}", self.arrivals()));
        lines.join("\n")
    }
}
