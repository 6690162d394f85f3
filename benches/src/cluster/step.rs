//! Runs one load on the command's topic, and meanwhile watches the nodes, their disks and this process.

use std::sync::atomic::Ordering::Relaxed;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde::{Deserialize, Serialize};

use super::generator::{self, GeneratorReading};
use super::limit::Evidence;
use super::metrics::{self, Scrape};
use super::survey::{Survey, SurveyedNode};
use super::topic::OwnTopic;
use crate::cli::{BenchCommand, BenchProduceArgs};
use crate::load::steering::RunSteering;
use crate::parallel::in_parallel;
use crate::report::summary::{RunMode, RunSummary};
use crate::run::{self, ProduceExtras};
use crate::waiting::check_signals;

const WARMUP_SHARE: f64 = 0.2;
/// How long after its end a step may still send records that were due in it.
const BACKLOG_S_MAX: f64 = 2.0;
const READINGS: u32 = 8;
const TICK: Duration = Duration::from_millis(10);
const DISK_LOOK_INTERVAL_S: f64 = 0.25;

/// What the producer of each partition sends.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadShape {
    pub batch: usize,
    pub in_flight: usize,
}

pub struct Step {
    pub shape: LoadShape,
    pub record_bytes: usize,
    /// `None` is a closed loop.
    pub rate: Option<f64>,
    /// This includes the warm-up.
    pub seconds: f64,
}

pub struct StepResult {
    pub run: RunSummary,
    /// It has no nodes after an open loop, whose latencies a scrape would disturb.
    pub evidence: Evidence,
    pub has_filled_room: bool,
}

impl StepResult {
    pub fn rate(&self) -> f64 {
        self.run.throughput.records_per_s
    }
}

impl Step {
    fn args(&self, topic: &OwnTopic) -> Result<BenchProduceArgs> {
        let (Step { shape: LoadShape { batch, in_flight }, record_bytes, seconds, .. }, partitions) =
            (self, topic.partitions());
        // The consumers get as many threads again.
        let threads = (std::thread::available_parallelism()?.get() / 2).clamp(1, partitions);
        let line = format!(
            "e2e -b {} -t {} -p {partitions} -c {partitions} --threads {threads} -s {record_bytes} -B {batch} -w {in_flight} \
             --fetch-size {} --warmup {:.3} -d {:.3} --drain 30s --timeout 60s --no-files",
            topic.directory.brokers.join(","),
            topic.spec.name,
            (batch * in_flight * record_bytes).clamp(1 << 20, 8 << 20),
            seconds * WARMUP_SHARE,
            seconds * (1.0 - WARMUP_SHARE)
        );
        let BenchCommand::E2e(args) = BenchCommand::of_line(&line)? else { unreachable!("it says so") };
        Ok(BenchProduceArgs { rate: self.rate, ..args })
    }

    pub fn run(&self, survey: &Survey, topic: &OwnTopic) -> Result<StepResult> {
        let args = self.args(topic)?;
        let backlog_end_ns = ((self.seconds + BACKLOG_S_MAX) * 1e9) as u64;
        let steering =
            RunSteering::new(topic.partitions(), self.shape.batch * self.shape.in_flight, backlog_end_ns);
        let extras = ProduceExtras { steering: Some(steering.clone()), span: None };
        let watch = StepWatch { steering: &steering, seconds: self.seconds };
        let node_load = |node: &SurveyedNode| {
            let admin = node.admin.as_ref().filter(|_| self.rate.is_none())?;
            metrics::load(
                node.listed.id,
                &watch.readings(|| Scrape::take(admin).ok().filter(Scrape::has_all_shards)),
            )
        };
        let (run, nodes, generator) = std::thread::scope(|scope| {
            scope.spawn(|| in_parallel(survey.live(), |node| watch.guard_disk(node, topic)));
            let nodes = scope.spawn(|| in_parallel(survey.live(), node_load));
            let own = scope.spawn(|| watch.readings(GeneratorReading::take));
            let paused = scope.spawn(|| watch.share_overslept());
            let run = run::produce_with(&args, RunMode::EndToEnd, &extras);
            steering.abort.store(true, Relaxed);
            let sound = "no watcher panics";
            (
                run,
                nodes.join().expect(sound),
                generator::load(&own.join().expect(sound), paused.join().expect(sound)),
            )
        });
        check_signals()?;
        let run = run?;
        let durability = run.topic.as_ref().and_then(|topic| topic.settings.get("highwater.durability"));
        let is_out_of_sync = |node: &&SurveyedNode| {
            run.topic.iter().any(|it| it.nodes_out_of_sync.contains(&node.listed.broker_id))
        };
        let evidence = Evidence {
            generator,
            is_complete: nodes.iter().all(Option::is_some),
            nodes: nodes.into_iter().flatten().collect(),
            waits_for_flushes: durability.is_none_or(|durability| durability == "fsync"),
            end_to_end_s: run.latency.mean_us / 1e6,
            retries: run.troubles.retried,
            nodes_out_of_sync: survey.live().filter(is_out_of_sync).map(|node| node.listed.id).collect(),
        };
        Ok(StepResult { run, evidence, has_filled_room: steering.is_cut_short.load(Relaxed) })
    }
}

struct StepWatch<'a> {
    steering: &'a RunSteering,
    seconds: f64,
}

impl StepWatch<'_> {
    /// The seconds since the load began.
    fn now(&self) -> f64 {
        self.steering.clock.get().map_or(0.0, |clock| clock.now() as f64 / 1e9)
    }

    /// Returns false if the step has ended before that time.
    fn wait_until(&self, seconds: f64) -> bool {
        while !self.steering.abort.load(Relaxed) {
            match Duration::try_from_secs_f64(seconds - self.now()) {
                Ok(left) => sleep(left.min(5 * TICK)),
                Err(_) => return true,
            }
        }
        false
    }

    /// Takes readings from the end of the warm-up until shortly before the end of the load.
    fn readings<T>(&self, read: impl Fn() -> Option<T>) -> Vec<(f64, T)> {
        let (mut all, mut due) = (Vec::new(), self.seconds * WARMUP_SHARE);
        let interval = (self.seconds - due) / f64::from(READINGS);
        while (due < self.seconds || all.len() < 2) && self.wait_until(due) {
            let asked = self.now();
            all.extend(read().map(|reading| (asked, reading)));
            due = self.now().max(asked + interval);
        }
        all
    }

    /// Returns the share of the step by which this thread has overslept. It also ends the step after a signal.
    fn share_overslept(&self) -> f64 {
        let (began, mut slept) = (Instant::now(), Duration::ZERO);
        while !self.steering.abort.fetch_or(check_signals().is_err(), Relaxed) {
            sleep(TICK);
            slept += TICK;
        }
        1.0 - slept.div_duration_f64(began.elapsed())
    }

    /// Cuts the step short if the room on the node's disk may not last for two more looks.
    fn guard_disk(&self, node: &SurveyedNode, topic: &OwnTopic) {
        let (mut client, mut before) = (None, None);
        while node.disk.is_some() {
            client = client.or_else(|| node.connect().ok());
            match client.as_mut().and_then(|client| topic.room_used(node, client)) {
                Some(used) => {
                    let growth: f64 = used - before.replace(used).unwrap_or(used);
                    self.steering.is_cut_short.fetch_or(used + 2.0 * growth.max(0.0) > 0.95, Relaxed);
                }
                None => client = None,
            }
            if !self.wait_until(self.now() + DISK_LOOK_INTERVAL_S) {
                return;
            }
        }
    }
}
