//! The `cluster` command finds a cluster's top rate, measures the latency at a ladder of lower rates, and names the limit.

mod catch_up;
mod generator;
mod html;
mod limit;
mod load;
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
use self::limit::LimitKind;
use self::load::{ClusterLoad, LoadShape, SEARCH_STEPS_MAX};
use self::step::{Step, StepResult};
pub use self::summary::ClusterSummary;
use self::summary::{CatchUpFigures, RateFigures, RatePoint, StepTotals};
use self::survey::{Survey, SurveyedNode};
use self::topic::OwnTopic;
use crate::cli::ClusterArgs;
use crate::cpu::BenchHost;
use crate::readback::{TopicFacts, TopicRequest, TopicWatch};
use crate::report::plot::micros;
use crate::report::summary::{METHOD, TOOL};
use crate::report::{self, ReportFiles};
use crate::units::{byte_rate, counted, grouped, named, percent, size, unix_ms};
use crate::waiting::{catch_signals, check_signals};

const CLIENT_ID: &str = "highwater-bench";
/// Each load of the search waits about four times as long as the one before, once the cluster is saturated. A replica
/// whose flush takes most of a second leaves the ISR.
const QUEUED_S: f64 = 0.1;
const WAIT_S_MAX: f64 = 1.0;
/// The offered rates, as shares of the top rate.
const LADDER: [f64; 5] = [0.1, 0.3, 0.5, 0.7, 0.9];
const OFFERED_SHARE_MAX: f64 = 10.0;
/// A step at the top rate lasts as long as so many others.
const TOP_WEIGHT: usize = 2;
const STEP_SECONDS_MIN: f64 = 0.1;
/// After this multiple of `--duration`, no rate is measured a second time.
const OVERTIME: f64 = 1.2;
const SILENT_SECONDS_MAX: f64 = 30.0;

/// Returns whether the run was whole, and all acknowledged records arrived as they were sent.
pub fn run(args: &ClusterArgs, access: &AccessArgs) -> Result<bool> {
    let load = ClusterLoad::plan(args)?;
    let files = getrlimit(Resource::Nofile);
    let _ = setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files });
    catch_signals()?;
    let mut sweep = Sweep::plan(args, access, &load)?;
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
    let totals = sweep.totals.clone();
    let Some(summary) = sweep.summary(failure) else {
        // This removes the folder only if it is empty.
        folder.inspect(|folder| _ = std::fs::remove_dir(folder));
        ensure!(totals.faults.total() > 0, failures.join("; "));
        let failure = failures.join("; ");
        let verdict = totals.faults.verdict(totals.acknowledged_records, false);
        let text = format!("\nrecords     {verdict}\nSTOPPED     {failure}");
        report::print(&args.output, &text, &serde_json::json!({ "totals": totals, "failure": failure }))?;
        return Ok(false);
    };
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
    load: &'a ClusterLoad,
    survey: Survey,
    topic: OwnTopic,
    needs_new_topic: bool,
    is_searching: bool,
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
    ladder: Vec<Vec<StepResult>>,
    catch_up: Vec<StepResult>,
    timeline: Vec<RatePoint>,
}

impl<'a> Sweep<'a> {
    fn plan(args: &'a ClusterArgs, access: &AccessArgs, load: &'a ClusterLoad) -> Result<Self> {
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
        let topic = OwnTopic::plan(args, &survey, load)?;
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
        let rungs = if args.rates.is_empty() { LADDER.len() } else { args.rates.len() };
        Ok(Sweep {
            args,
            load,
            survey,
            topic,
            needs_new_topic: false,
            is_searching: true,
            other_runs,
            began,
            started_unix_ms,
            weight_left: 0,
            overhead_s: 0.0,
            facts,
            totals: StepTotals::default(),
            search: Vec::new(),
            top: Vec::new(),
            ladder: Vec::from_iter((0..rungs).map(|_| Vec::new())),
            catch_up: Vec::new(),
            timeline: Vec::new(),
        })
    }

    /// Returns the weight of all steps after the search.
    fn weight_of_rounds(&self) -> usize {
        self.args.rounds as usize
            * (TOP_WEIGHT + self.ladder.len() + usize::from(self.args.catch_up.is_some()))
    }

    fn is_overtime(&self) -> bool {
        self.began.elapsed() > self.args.duration.mul_f64(OVERTIME)
    }

    fn closed_loop(&self, shape: LoadShape) -> Step<'a> {
        Step { load: self.load, shape, has_catch_up: false, rate: None, seconds: 0.0 }
    }

    fn measure(&mut self) -> Result<()> {
        let rounds = self.args.rounds as usize;
        self.weight_left = 1 + SEARCH_STEPS_MAX + self.weight_of_rounds();
        let shape = self.find_shape()?;
        self.is_searching = false;
        self.weight_left = self.weight_of_rounds();
        for round in 1..=rounds {
            if round > 1 && self.is_overtime() {
                break;
            }
            let result =
                self.step(&format!("top rate {round}/{rounds}"), self.closed_loop(shape), TOP_WEIGHT)?;
            self.top.push(result);
        }
        let top = RateFigures::of(&self.top).expect("there is a round").records_per_s.median;
        let mut rates = self.offered_rates(top);
        let middle = rates.len() / 2;
        for round in 1..=rounds {
            for (rung, (name, rate)) in rates.clone().into_iter().enumerate() {
                if round > 1 && self.is_overtime() {
                    report::note("the time is up, so the remaining rounds are left out");
                    return Ok(());
                }
                let step = Step { rate: Some(rate), ..self.closed_loop(self.load.scaled(shape, rate / top)) };
                let result = self.step(&format!("{name} {round}/{rounds}"), step, 1)?;
                let is_swamped = result.run.troubles.unanswered > 0;
                self.ladder[rung].push(result);
                if is_swamped {
                    report::note(
                        "the cluster fell far behind, so this rate and higher ones are not offered again",
                    );
                    rates.truncate(rung);
                    break;
                }
                if rung == middle && self.args.catch_up.is_some() {
                    let step = Step { has_catch_up: true, ..step };
                    let result = self.step(&format!("catch-up {round}/{rounds}"), step, 1)?;
                    self.catch_up.push(result);
                }
            }
        }
        Ok(())
    }

    /// Returns the rates of the ladder in ascending order, each with its name.
    fn offered_rates(&self, top: f64) -> Vec<(String, f64)> {
        let mut rates = match &self.args.rates[..] {
            [] => LADDER.map(|share| (percent(share), rounded(top * share))).into(),
            chosen => Vec::from_iter(chosen.iter().map(|rate| (grouped(*rate), *rate))),
        };
        rates.sort_by(|a, b| a.1.total_cmp(&b.1));
        for (name, _) in rates.extract_if(.., |(_, rate)| *rate > OFFERED_SHARE_MAX * top) {
            report::note(&format!("{name} records/s is far above the top rate, and is not offered"));
        }
        rates
    }

    /// Raises the load until that only lengthens a queue. Returns the lightest load that comes near the best rate.
    fn find_shape(&mut self) -> Result<LoadShape> {
        let shapes = self.load.shapes(self.topic.partitions(), self.topic.retained_bytes);
        let (mut chosen, mut best) = (shapes[0], 0.0);
        self.step("warm-up", self.closed_loop(chosen), 1)?;
        for shape in shapes {
            let facts = self.facts.clone();
            let result = self.step("search", self.closed_loop(shape), 1)?;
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

    /// Gives a step its share of the time that is left, and runs it.
    fn step(&mut self, name: &str, mut step: Step<'_>, weight: usize) -> Result<StepResult> {
        let left = self.args.duration.saturating_sub(self.began.elapsed()).as_secs_f64();
        let share = left * weight as f64 / self.weight_left as f64;
        self.weight_left -= weight;
        // After a long wait, a late end is better than steps too short to mean anything.
        let usual = self.args.duration.as_secs_f64() / (SEARCH_STEPS_MAX + self.weight_of_rounds()) as f64;
        step.seconds = (share - self.overhead_s).max(usual * weight as f64 / 2.0).max(STEP_SECONDS_MIN);
        loop {
            let result = self.attempt(name, &step)?;
            if result.rate() > 0.0 || step.rate.is_some() && !result.has_filled_room {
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

    fn attempt(&mut self, name: &str, step: &Step<'_>) -> Result<StepResult> {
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
        let start_s = (result.measured_from - self.began).as_secs_f64();
        self.timeline.extend(result.run.seconds.iter().map(|second| RatePoint {
            at_s: start_s + second.at_s,
            records_per_s: second.records_per_s,
            offered_per_s: step.rate,
            is_search: self.is_searching,
        }));
        let (run, totals) = (&result.run, &mut self.totals);
        writeln!(
            stderr(),
            "{:>4.0} s  {name:<13} {:>4} x batches of {:<5.0} {:>11} records/s {:>11}   p50 {:>8}   p99 {:>8}",
            self.began.elapsed().as_secs_f64(),
            run.config.connections,
            run.mean_batch(),
            grouped(result.rate()),
            byte_rate(result.rate() * self.load.record_bytes as f64),
            micros(run.latency.p50_us),
            micros(run.latency.p99_us)
        )?;
        run.topic.iter().for_each(|facts| self.facts.include(facts));
        totals.acknowledged_records += run.acknowledged_records;
        totals.faults = totals.faults.plus(run.troubles.faults);
        totals.throttled_answers += run.troubles.throttled;
        totals.retried_requests += run.troubles.retried;
        totals.unanswered_requests += run.troubles.unanswered;
        totals.steps_cut_short += usize::from(result.has_filled_room);
        if let Some(failure) = &run.failure {
            match run.troubles.line().as_str() {
                "none" => bail!("{failure}"),
                troubles => bail!("{failure} ({troubles})"),
            }
        }
        ensure!(!run.has_faults(), "records did not arrive as they were sent, in the step `{name}`");
        ensure!(run.troubles.failed == 0, "{}", run.troubles.line());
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
            method: METHOD,
            label: self.args.output.label.clone(),
            started_unix_ms: self.started_unix_ms,
            command: self.command(),
            host: BenchHost::here(),
            nodes: self.survey.nodes,
            topic: self.facts,
            partitions: self.top[typical].run.config.partitions,
            record_bytes: self.load.record_bytes,
            clients: self.load.settings.clone(),
            top_is_lower_bound: matches!(limit.kind, LimitKind::Generator | LimitKind::GeneratorHost),
            top: RateFigures::of(&self.top)?,
            limit: self.survey.is_highwater.then_some(limit),
            load: self.top[typical].evidence.clone(),
            ladder: self.ladder.iter().filter_map(|rounds| RateFigures::of(rounds)).collect(),
            search: self.search,
            catch_up: CatchUpFigures::of(&self.catch_up),
            timeline: self.timeline,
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
