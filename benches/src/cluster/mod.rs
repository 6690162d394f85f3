//! The `cluster` command finds a cluster's top rate, measures the latency at a ladder of lower rates, and names the limit.

mod generator;
mod html;
mod limit;
mod metrics;
mod step;
mod summary;
mod survey;
mod topic;

use std::io::{Write as _, stderr};
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use highwater::cli::AccessArgs;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

pub use self::html::page;
use self::step::{LoadShape, Step, StepResult};
use self::summary::{ClusterSummary, RateFigures, StepTotals};
use self::survey::{Survey, SurveyedNode};
use self::topic::OwnTopic;
use crate::cli::ClusterArgs;
use crate::cpu::BenchHost;
use crate::kafka::batch::STAMP_BYTES;
use crate::readback::{TopicFacts, TopicRequest, TopicWatch};
use crate::report::plot::micros;
use crate::report::summary::TOOL;
use crate::report::{self, ReportFiles};
use crate::units::{byte_rate, counted, grouped, named, size, unix_ms};
use crate::waiting::{catch_signals, check_signals};

const CLIENT_ID: &str = "highwater-bench";
/// The KiB of a batch and the batches in flight, for each partition. The search begins small, since a narrow link
/// would take minutes to deliver the last of these, and its follower would leave the ISR.
const SEARCH: [(usize, usize); 5] = [(16, 4), (64, 4), (256, 4), (512, 8), (1000, 16)];
/// Each load of the search waits about four times as long as the one before, once the cluster is saturated. A replica
/// whose flush takes most of a second leaves the ISR.
const QUEUED_S: f64 = 0.1;
const WAIT_S_MAX: f64 = 1.0;
const IN_FLIGHT_BYTES_MAX: usize = 2 << 30;
const IN_FLIGHT_MAX: usize = 4096;
/// The most that a batch needs for a record, besides its value.
const RECORD_OVERHEAD_BYTES: usize = 16;
const BATCH_BYTES_MAX: usize = 8 << 20;
/// The offered rates, as shares of the top rate.
const LADDER: [f64; 5] = [0.1, 0.3, 0.5, 0.7, 0.9];
/// A step at the top rate lasts as long as so many others.
const TOP_WEIGHT: usize = 2;
const STEP_SECONDS_MIN: f64 = 0.1;
/// No further round of the ladder begins after this multiple of `--duration`.
const OVERTIME: f64 = 1.2;
const SILENT_SECONDS_MAX: f64 = 30.0;

/// Returns whether the run was whole, and all acknowledged records arrived.
pub fn run(args: &ClusterArgs, access: &AccessArgs) -> Result<bool> {
    ensure!(
        args.record_size >= STAMP_BYTES,
        "--record-size must be at least {STAMP_BYTES}: a record carries its time"
    );
    let batch_bytes =
        (args.record_size + RECORD_OVERHEAD_BYTES).saturating_mul(args.batch.unwrap_or(1) as usize);
    ensure!(
        batch_bytes <= BATCH_BYTES_MAX,
        "a batch may have {}: lower --batch or --record-size",
        size(BATCH_BYTES_MAX as u64)
    );
    let files = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
    catch_signals()?;
    let mut sweep = Sweep::plan(args, access, batch_bytes)?;
    let folder = ReportFiles::folder_of(&args.output, "cluster", sweep.started_unix_ms);
    folder.as_deref().map(report::create_folder).transpose()?;

    let outcomes = [sweep.measure(), sweep.topic.remove()];
    // A node that has ended a step by its death is known as down only now.
    sweep
        .facts
        .nodes_down
        .extend(TopicWatch::start(&sweep.topic.directory, &TopicRequest::default()).finish().nodes_down);
    sweep.other_runs = sweep.other_runs.take().or_else(|| sweep.topic.other_runs());
    let failures =
        Vec::from_iter(outcomes.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")));
    let failure = (!failures.is_empty()).then(|| failures.join("; "));
    let Some(summary) = sweep.summary(failure) else { bail!(failures.join("; ")) };
    let mut text = summary.text();
    if let Some(folder) = folder {
        ReportFiles::finish(&folder, &summary, page(std::slice::from_ref(&summary)))?;
        text += &format!("\nfiles       {}/{{report.html, summary.json}}", folder.display());
    }
    report::print(&args.output, &text, &summary)?;
    Ok(summary.failure.is_none())
}

/// The steps of one run, and their results so far.
struct Sweep<'a> {
    args: &'a ClusterArgs,
    survey: Survey,
    topic: OwnTopic,
    needs_new_topic: bool,
    other_runs: Option<String>,
    began: Instant,
    started_unix_ms: u64,
    /// The weight of the steps to come, which share the time that is left.
    weight_left: usize,
    /// What the last step took beyond its load, to connect and to drain.
    overhead_s: f64,
    facts: TopicFacts,
    totals: StepTotals,
    search: Vec<RateFigures>,
    top: Vec<StepResult>,
    ladder: [Vec<StepResult>; LADDER.len()],
}

impl<'a> Sweep<'a> {
    fn plan(args: &'a ClusterArgs, access: &AccessArgs, batch_bytes: usize) -> Result<Self> {
        let (began, started_unix_ms) = (Instant::now(), unix_ms());
        let survey = Survey::take(args, access)?;
        let down = survey.nodes.iter().filter(|node| node.listed.is_down).map(|node| node.listed.id);
        let facts = TopicFacts { nodes_down: down.collect(), ..TopicFacts::default() };
        if !facts.nodes_down.is_empty() {
            eprintln!(
                "warning: the cluster runs without {}, so this does not measure all of it",
                named("node", &facts.nodes_down)
            );
        }
        survey.lack_of_metrics.iter().for_each(|lack| eprintln!("warning: {lack}"));
        let topic = OwnTopic::plan(args, &survey, batch_bytes + (1 << 20))?;
        let other_runs = topic.other_runs();
        other_runs.iter().for_each(|others| eprintln!("warning: {others}"));
        eprintln!(
            "Loading {} for about {:.0} s. The topic {} has {} with {}, and takes at most {} on a node.",
            counted(survey.live().count(), "node"),
            args.duration.as_secs_f64(),
            topic.spec.name,
            counted(topic.partitions(), "partition"),
            counted(topic.spec.replication as usize, "replica"),
            size(topic.room_bytes)
        );
        Ok(Sweep {
            args,
            survey,
            topic,
            needs_new_topic: false,
            other_runs,
            began,
            started_unix_ms,
            weight_left: 0,
            overhead_s: 0.0,
            facts,
            totals: StepTotals::default(),
            search: Vec::new(),
            top: Vec::new(),
            ladder: Default::default(),
        })
    }

    fn measure(&mut self) -> Result<()> {
        let rounds = self.args.rounds as usize;
        let after_search = rounds * (TOP_WEIGHT + LADDER.len());
        self.weight_left = 1 + SEARCH.len() + after_search;
        let shape = self.find_shape()?;
        self.weight_left = after_search;
        for round in 1..=rounds {
            let result = self.step(&format!("top rate {round}/{rounds}"), shape, None, TOP_WEIGHT)?;
            self.top.push(result);
        }
        let top = RateFigures::of(&self.top).expect("there is a round").records_per_s.median;
        let mut rungs = LADDER.len();
        for round in 1..=rounds {
            if round > 1 && self.began.elapsed() > self.args.duration.mul_f64(OVERTIME) {
                report::note("the time is up, so the remaining rounds are left out");
                break;
            }
            for (rung, share) in LADDER.into_iter().enumerate().take(rungs) {
                // A real producer's batches grow with the rate, and also with its wait for acknowledgements.
                let batch = if self.args.batch.is_some() {
                    shape.batch
                } else {
                    (shape.batch as f64 * share * share).ceil() as usize
                };
                let in_flight = (2 * shape.in_flight * shape.batch / batch).min(IN_FLIGHT_MAX);
                let (name, rate) = (format!("{:.0} % {round}/{rounds}", share * 100.0), rounded(top * share));
                let result = self.step(&name, LoadShape { batch, in_flight }, Some(rate), 1)?;
                let is_swamped = result.run.troubles.unanswered > 0;
                self.ladder[rung].push(result);
                if is_swamped {
                    report::note(
                        "the cluster fell far behind, so this rate and higher ones are not offered again",
                    );
                    rungs = rung;
                    break;
                }
            }
        }
        Ok(())
    }

    /// Returns the loads to try. Those that could get as far ahead of a consumer as retention reaches are left out.
    fn shapes(&self) -> Vec<LoadShape> {
        let record_bytes = self.args.record_size + RECORD_OVERHEAD_BYTES;
        let bytes_max =
            (self.topic.retained_bytes as usize / 8).min(IN_FLIGHT_BYTES_MAX / self.topic.partitions());
        let fitting = SEARCH.into_iter().filter(|(kib, batches)| (kib << 10) * batches <= bytes_max);
        let mut shapes = Vec::from_iter(fitting.map(|(kib, batches)| {
            let batch = self.args.batch.map_or(((kib << 10) / record_bytes).max(1), |batch| batch as usize);
            LoadShape {
                batch,
                in_flight: ((kib << 10) * batches / (batch * record_bytes)).clamp(1, IN_FLIGHT_MAX),
            }
        }));
        shapes.dedup();
        shapes
    }

    /// Raises the load until that only lengthens a queue. Returns the lightest load that comes near the best rate.
    fn find_shape(&mut self) -> Result<LoadShape> {
        let shapes = self.shapes();
        let (mut chosen, mut best) = (shapes[0], 0.0);
        self.step("warm-up", chosen, None, 1)?;
        for shape in shapes {
            let facts = self.facts.clone();
            let result = self.step("search", shape, None, 1)?;
            if !result.evidence.nodes_out_of_sync.is_empty() && best > 0.0 {
                report::note(
                    "replicas fell out of sync under this load, so a lighter one is measured on a new topic",
                );
                (self.facts, self.needs_new_topic) = (facts, true);
                break;
            }
            let wait_s = result.evidence.end_to_end_s;
            let gain_min = if wait_s > QUEUED_S { 1.1 } else { 1.03 };
            let is_better = result.rate() > gain_min * best;
            // A long wait is a queue, unless the rate still grows with the load, as it does on far links.
            let is_last = wait_s > WAIT_S_MAX || wait_s > QUEUED_S && result.rate() < 1.3 * best;
            if is_better {
                (chosen, best) = (shape, result.rate());
            }
            self.search.extend(RateFigures::of(&[result]));
            if is_last {
                break;
            }
        }
        Ok(chosen)
    }

    fn step(&mut self, name: &str, shape: LoadShape, rate: Option<f64>, weight: usize) -> Result<StepResult> {
        let left = self.args.duration.saturating_sub(self.began.elapsed()).as_secs_f64();
        let share = left * weight as f64 / self.weight_left as f64;
        self.weight_left -= weight;
        // After a long wait, a late end is better than steps too short to mean anything.
        let usual = self.args.duration.as_secs_f64()
            / (SEARCH.len() + self.args.rounds as usize * (TOP_WEIGHT + LADDER.len())) as f64;
        let seconds = (share - self.overhead_s).max(usual * weight as f64 / 2.0).max(STEP_SECONDS_MIN);
        let mut step = Step { shape, record_bytes: self.args.record_size, rate, seconds };
        loop {
            let result = self.attempt(name, &step)?;
            if result.rate() > 0.0 || rate.is_some() && !result.has_filled_room {
                return Ok(result);
            }
            // Nothing was measured: the warm-up has filled the room, or a record takes longer than the step.
            step.seconds *= if result.has_filled_room { 0.2 } else { 2.0 };
            ensure!(
                step.seconds >= STEP_SECONDS_MIN,
                "the topic fills its room on the disks too soon to measure anything"
            );
            ensure!(
                result.has_filled_room || step.seconds < 2.0 * SILENT_SECONDS_MAX,
                "no record has reached a consumer: {}",
                result.run.troubles.line()
            );
        }
    }

    /// Keeps later steps from waiting for a dead node.
    fn refresh_nodes(&mut self) -> Result<()> {
        self.survey.refresh()?;
        self.topic.directory.brokers = self.survey.live().map(SurveyedNode::address).collect();
        Ok(())
    }

    fn attempt(&mut self, name: &str, step: &Step) -> Result<StepResult> {
        if !self.facts.nodes_down.is_empty() {
            self.refresh_nodes()?;
        }
        self.topic.make_ready(&self.survey, self.needs_new_topic)?;
        let began = Instant::now();
        // A node that has just died is still named as a leader.
        let result = step.run(&self.survey, &self.topic).or_else(|error| {
            check_signals()?;
            report::note(&format!("the step could not begin: {error:#}"));
            self.refresh_nodes()?;
            step.run(&self.survey, &self.topic)
        })?;
        self.overhead_s = (began.elapsed().as_secs_f64() - step.seconds).max(0.0);
        self.needs_new_topic = result.has_filled_room;
        let (run, totals) = (&result.run, &mut self.totals);
        writeln!(
            stderr(),
            "{:>4.0} s  {name:<13} batches of {:<5} {:>11} records/s {:>11}   p50 {:>8}   p99 {:>8}",
            self.began.elapsed().as_secs_f64(),
            step.shape.batch,
            grouped(result.rate()),
            byte_rate(result.rate() * step.record_bytes as f64),
            micros(run.latency.p50_us),
            micros(run.latency.p99_us)
        )?;
        run.topic.iter().for_each(|facts| self.facts.include(facts));
        if let Some(failure) = &run.failure {
            bail!("{failure}");
        }
        totals.acknowledged_records += run.log_growth.map_or(run.throughput.records, |growth| growth.acked);
        totals.missing_records += run.troubles.missing_records;
        totals.retried_requests += run.troubles.retried;
        totals.unanswered_requests += run.troubles.unanswered;
        totals.steps_cut_short += usize::from(result.has_filled_room);
        ensure!(run.troubles.failed + run.troubles.missing_records == 0, "{}", run.troubles.line());
        Ok(result)
    }

    /// Returns `None` if the run has ended before it knew the top rate.
    fn summary(self, failure: Option<String>) -> Option<ClusterSummary> {
        let limits = Vec::from_iter(self.top.iter().map(|round| limit::decide(&round.evidence)));
        let votes = |at: &usize| limits.iter().filter(|other| other.name == limits[*at].name).count();
        let typical = (0..limits.len()).max_by_key(votes)?;
        let mut limit = limits[typical].clone();
        if let Some(other) = limits.iter().find(|other| other.name != limit.name) {
            limit.evidence += &format!(". In another round, the limit was {}", other.name);
        }
        let summary = ClusterSummary {
            tool: TOOL.to_owned(),
            label: self.args.output.label.clone(),
            started_unix_ms: self.started_unix_ms,
            command: self.command(),
            host: BenchHost::here(),
            nodes: self.survey.nodes,
            topic: self.facts,
            partitions: self.top[typical].run.config.partitions,
            record_bytes: self.args.record_size,
            top: RateFigures::of(&self.top)?,
            limit: self.survey.is_highwater.then_some(limit),
            load: self.top[typical].evidence.clone(),
            ladder: self.ladder.iter().filter_map(|rounds| RateFigures::of(rounds)).collect(),
            search: self.search,
            totals: self.totals,
            failure,
            warnings: Vec::new(),
        };
        Some(summary.with_warnings(self.survey.lack_of_metrics, self.other_runs))
    }

    /// Returns this process's command line for a shell, with what the cluster's size has decided.
    fn command(&self) -> String {
        let quoted = |word: std::ffi::OsString| {
            let word = word.to_string_lossy();
            let is_plain =
                !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_=.,:/".contains(c));
            if is_plain { format!(" {word}") } else { format!(" '{}'", word.replace('\'', "'\\''")) }
        };
        let mut line =
            format!("highwater-bench{}", String::from_iter(std::env::args_os().skip(1).map(quoted)));
        if self.args.partitions.is_none() {
            line += &format!(" --partitions {}", self.topic.spec.partitions);
        }
        if self.args.replication.is_none() {
            line += &format!(" --replication {}", self.topic.spec.replication);
        }
        line
    }
}

/// Rounds a rate to three digits.
fn rounded(rate: f64) -> f64 {
    let unit = 10f64.powf(rate.log10().floor() - 2.0);
    (rate / unit).round() * unit
}
