//! The result of `cluster`: its JSON, its warnings, and its text for the terminal.

use serde::{Deserialize, Serialize};

use super::limit::{self, Evidence, Limit, LimitKind};
use super::load::{ClientSettings, LoadShape};
use super::step::StepResult;
use super::survey::SurveyedNode;
use crate::cli::embedded::name_of;
use crate::cpu::BenchHost;
use crate::readback::TopicFacts;
use crate::report::plot::micros;
use crate::report::summary::warnings::{self, RunWarning, WarningKind};
use crate::report::summary::{LatencyReport, RunSummary, one};
use crate::report::unlike::RunTraits;
use crate::results::RecordFaults;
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
    fn of(values: impl Iterator<Item = f64>) -> Spread {
        let mut all = Vec::from_iter(values);
        all.sort_by(f64::total_cmp);
        let last = all.len() - 1;
        Spread { median: all[last / 2].midpoint(all[all.len() / 2]), min: all[0], max: all[last] }
    }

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
    /// The records that a batch had.
    pub mean_batch: Option<f64>,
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
        let spread =
            |figure: &dyn Fn(&RunSummary) -> f64| Spread::of(rounds.iter().map(|round| figure(&round.run)));
        let of_acks =
            |figure: fn(&LatencyReport) -> f64| spread(&|run| run.ack_latency.as_ref().map_or(0.0, figure));
        let warned =
            |kind| rounds.iter().filter(|round| round.run.warnings.iter().any(|it| it.kind == kind)).count();
        Some(RateFigures {
            offered_per_s: config.rate,
            shape: LoadShape {
                batch: config.batch,
                in_flight: config.in_flight,
                producers: config.connections / config.partitions,
            },
            rounds: rounds.len(),
            rounds_not_held: warned(WarningKind::RateNotHeld),
            rounds_client_limited: config.rate.map_or(0, |_| warned(WarningKind::ClientLimited)),
            records_per_s: spread(&|run| run.throughput.records_per_s),
            batches: spread(&|run| run.answered_requests as f64),
            mean_batch: Some(spread(&RunSummary::mean_batch).median),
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

/// The middle rate once more, beside a reader that catches up.
#[derive(Clone, Serialize, Deserialize)]
pub struct CatchUpFigures {
    pub backlog_records: Spread,
    pub read_records_per_s: Spread,
    /// The figures of the other consumers meanwhile.
    pub beside: RateFigures,
    pub failure: Option<String>,
}

impl CatchUpFigures {
    pub fn of(rounds: &[StepResult]) -> Option<CatchUpFigures> {
        let passes = || rounds.iter().flat_map(|round| &round.catch_up);
        passes().next()?;
        Some(CatchUpFigures {
            backlog_records: Spread::of(passes().map(|it| it.backlog_records as f64)),
            read_records_per_s: Spread::of(passes().map(|it| it.records as f64 / it.seconds.max(1e-9))),
            beside: RateFigures::of(rounds)?,
            failure: passes().find_map(|it| it.failure.clone()),
        })
    }
}

/// One second of a step, or less at the step's end.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct RatePoint {
    /// When the second ended, counting from the command's start.
    pub at_s: f64,
    pub records_per_s: f64,
    pub offered_per_s: Option<f64>,
    /// Whether the step belongs to the search for the best load.
    pub is_search: bool,
}

impl RatePoint {
    pub fn is_top(&self) -> bool {
        !self.is_search && self.offered_per_s.is_none()
    }
}

/// What all steps add up to, with the search and the warm-ups.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct StepTotals {
    pub acknowledged_records: u64,
    #[serde(flatten)]
    pub faults: RecordFaults,
    #[serde(default)]
    pub throttled_answers: u64,
    pub retried_requests: u64,
    pub unanswered_requests: u64,
    pub steps_cut_short: usize,
}

#[derive(Serialize, Deserialize)]
pub struct ClusterSummary {
    pub tool: String,
    #[serde(default = "one")]
    pub method: usize,
    pub label: Option<String>,
    pub started_unix_ms: u64,
    pub command: String,
    pub host: BenchHost,
    pub nodes: Vec<SurveyedNode>,
    pub topic: TopicFacts,
    pub partitions: usize,
    pub record_bytes: usize,
    #[serde(default)]
    pub clients: ClientSettings,
    pub top: RateFigures,
    /// Whether the load generator was the limit, so that the cluster takes at least the top rate.
    #[serde(default)]
    pub top_is_lower_bound: bool,
    /// `None` for a broker other than Highwater.
    pub limit: Option<Limit>,
    pub load: Evidence,
    pub ladder: Vec<RateFigures>,
    /// The loads that were tried for the top rate.
    pub search: Vec<RateFigures>,
    pub catch_up: Option<CatchUpFigures>,
    #[serde(default)]
    pub timeline: Vec<RatePoint>,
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
        let unsteady = (top.min < 0.8 * top.max || has_fallen(&self.timeline)).then(|| {
            "The top rate varied by over a fifth. Look for other work on the hosts, and for burst credits"
                .to_owned()
        });
        let own_limit = Some(limit::decide(&self.load))
            .filter(|it| self.limit.is_none() && it.kind != LimitKind::NotKnown);
        let own_limit =
            own_limit.map(|it| format!("The top rate was limited by {}. {}", it.name, it.evidence));
        let catch_up_failure = self.catch_up.as_ref().and_then(|it| it.failure.as_ref());
        let own = warnings::those_with_text([
            (WarningKind::OtherRun, other_runs),
            (WarningKind::NoMetrics, lack_of_metrics),
            (WarningKind::Errors, errors),
            (
                WarningKind::Errors,
                catch_up_failure.map(|why| format!("The reader that caught up has stopped: {why}")),
            ),
            (WarningKind::Throttled, warnings::throttled(self.totals.throttled_answers)),
            (WarningKind::DiskRoom, cut_short),
            (WarningKind::ClientLimited, own_limit),
            (WarningKind::Unsteady, unsteady),
            (
                WarningKind::RateNotHeld,
                at_rates(
                    |it| it.rounds_not_held > 0,
                    "a round did not hold the rate, because of a stall or a growing queue",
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
        let faults = (self.totals.faults.total() > 0).then(|| self.arrivals());
        faults
            .into_iter()
            .chain(failure)
            .chain(self.warnings.iter().map(|warning| warning.text.clone()))
            .collect()
    }

    pub fn top_bytes(&self) -> String {
        byte_rate(self.top.records_per_s.median * self.record_bytes as f64)
    }

    pub fn at_least(&self) -> &'static str {
        if self.top_is_lower_bound { "at least " } else { "" }
    }

    pub fn arrivals(&self) -> String {
        let StepTotals { acknowledged_records, faults, .. } = self.totals;
        match self.method {
            1 if faults.total() == 0 => "they were counted, and not checked".to_owned(),
            _ => faults.verdict(acknowledged_records, self.failure.is_none()),
        }
    }

    pub fn load_line(&self) -> String {
        self.clients.line(self.top.shape)
    }

    pub fn catch_up_line(&self) -> Option<String> {
        let CatchUpFigures { backlog_records, read_records_per_s, beside, .. } = self.catch_up.as_ref()?;
        let alone = self.ladder.iter().find(|rate| rate.offered_per_s == beside.offered_per_s)?;
        Some(format!(
            "A reader that began {} behind read {} records/s ({}) beside a load of {}. The others had a p99 of {}, and of {} without it",
            size((backlog_records.median * self.record_bytes as f64) as u64),
            grouped(read_records_per_s.median),
            byte_rate(read_records_per_s.median * self.record_bytes as f64),
            beside.offered(),
            micros(beside.p99_us.median),
            micros(alone.p99_us.median)
        ))
    }

    pub fn traits(&self) -> RunTraits {
        let LoadShape { batch, in_flight, producers } = self.top.shape;
        let mut traits = vec![
            ("their method of measuring", self.method.to_string()),
            ("nodes", self.nodes.iter().filter(|node| !node.listed.is_down).count().to_string()),
            ("partitions", self.partitions.to_string()),
            ("the topic", self.topic.line()),
            ("the records' size", size(self.record_bytes as u64)),
            ("the largest batch", batch.to_string()),
            ("requests in flight", in_flight.to_string()),
            ("producers of a partition", producers.to_string()),
            ("consumers of a partition", self.clients.readers.to_string()),
            ("idempotence", self.clients.idempotent.to_string()),
            ("what latency counts from", name_of(&self.clients.latency_from)),
            ("the load generator's host", self.host.line()),
        ];
        traits.extend(self.clients.shaping.traits());
        traits
    }

    pub fn text(&self) -> String {
        let mut lines = vec![String::new(), format!("records     {}", self.arrivals())];
        let cautions = self.cautions().into_iter().skip(usize::from(self.totals.faults.total() > 0));
        lines.extend(cautions.map(|line| format!("warning     {line}")));
        lines.push(format!("cluster     {}", self.title()));
        lines.push(format!("topic       {}", self.topic.line()));
        lines.push(format!("load        {} This is method {}.", self.load_line(), self.method));
        lines.push(format!(
            "top rate    {}{} records/s   {}",
            self.at_least(),
            self.top.records_per_s.text(grouped),
            self.top_bytes()
        ));
        lines.extend(
            self.limit
                .iter()
                .map(|limit| format!("limit       {}\n            {}", limit.name, limit.evidence)),
        );
        lines.push("end to end    records/s     held   batch        p50   p99".to_owned());
        for rate in &self.ladder {
            lines.push(format!(
                "{:>23} {:>8} {:>7.0} {:>10}   {}",
                rate.offered(),
                rate.held(),
                rate.mean_batch.unwrap_or_default(),
                micros(rate.p50_us.median),
                rate.p99_us.text(micros)
            ));
        }
        lines.extend(self.catch_up_line().map(|line| format!("catch-up    {line}")));
        lines.join("\n")
    }
}

/// Returns whether the top rate was a fifth lower in the last third of its time than in the first.
fn has_fallen(timeline: &[RatePoint]) -> bool {
    let top = Vec::from_iter(timeline.iter().filter(|it| it.is_top()).map(|it| it.records_per_s));
    let third = top.len() / 3;
    third >= 2 && top[top.len() - third..].iter().sum::<f64>() < 0.8 * top[..third].iter().sum::<f64>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_end_of_a_burst_credit_is_seen_within_one_round() {
        let fallen = |rates: [f64; 6], offered_per_s| {
            has_fallen(&rates.map(|records_per_s| RatePoint {
                at_s: 0.0,
                records_per_s,
                offered_per_s,
                is_search: false,
            }))
        };
        assert!(fallen([9.0, 9.0, 9.0, 9.0, 3.0, 3.0], None));
        assert!(!fallen([9.0, 8.0, 3.0, 9.0, 8.0, 9.0], None));
        assert!(!fallen([9.0, 9.0, 9.0, 9.0, 3.0, 3.0], Some(3.0)));
    }
}
