//! Runs one load on the command's topic, and meanwhile watches the nodes, their disks and this process.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::Result;

use super::catch_up::CatchUpPasses;
use super::generator::{self, GeneratorReading};
use super::limit::{Evidence, NodeLoad, RoundTrip};
use super::load::{ClusterLoad, LoadShape};
use super::metrics::{self, Scrape};
use super::survey::{Survey, SurveyedNode};
use super::topic::OwnTopic;
use crate::cli::{BenchCommand, BenchProduceArgs, ContentArgs};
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

#[derive(Clone, Copy)]
pub struct Step<'a> {
    pub load: &'a ClusterLoad,
    pub shape: LoadShape,
    /// Whether a reader catches up beside the load.
    pub has_catch_up: bool,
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
    /// When the warm-up ended.
    pub measured_from: Instant,
    pub catch_up: Option<CatchUpPasses>,
}

impl StepResult {
    pub fn rate(&self) -> f64 {
        self.run.throughput.records_per_s
    }
}

impl Step<'_> {
    fn args(&self, topic: &OwnTopic) -> Result<BenchProduceArgs> {
        let Step { load, shape, seconds, .. } = self;
        let partitions = topic.partitions();
        let connections = partitions * shape.producers;
        // The consumers get as many threads again.
        let threads = (std::thread::available_parallelism()?.get() / 2).clamp(1, connections);
        let line = format!(
            "e2e -b {} -t {} -p {partitions} -c {connections} --threads {threads} -B {} -w {} --fetch-size {} \
             --warmup {:.3} -d {:.3} --drain 30s --timeout 60s --no-files",
            topic.directory.brokers.join(","),
            topic.spec.name,
            shape.batch,
            shape.in_flight,
            (shape.records_in_flight() * load.record_bytes).clamp(1 << 20, 8 << 20),
            seconds * WARMUP_SHARE,
            seconds * (1.0 - WARMUP_SHARE)
        );
        let BenchCommand::E2e(args) = BenchCommand::of_line(&line)? else { unreachable!("it says so") };
        Ok(BenchProduceArgs {
            rate: self.rate,
            linger: self.rate.map(|_| load.linger),
            idempotent: load.settings.idempotent,
            content: ContentArgs { values: None, keys: load.settings.shaping.keys.map(|count| count as f64) },
            ..args
        })
    }

    pub fn run(&self, survey: &Survey, topic: &OwnTopic) -> Result<StepResult> {
        let args = self.args(topic)?;
        let backlog_end_ns = ((self.seconds + BACKLOG_S_MAX) * 1e9) as u64;
        let readers = self.load.settings.readers;
        let steering =
            RunSteering::new(topic.partitions(), readers, self.shape.records_in_flight(), backlog_end_ns);
        let extras = ProduceExtras {
            steering: Some(steering.clone()),
            values: Some(Arc::clone(&self.load.values)),
            latency_from: self.load.settings.latency_from,
            span: None,
        };
        let watch = StepWatch { steering: &steering, seconds: self.seconds };
        let node_load = |node: &SurveyedNode| {
            let admin = node.admin.as_ref().filter(|_| self.rate.is_none())?;
            watch.node_load(node, || Scrape::take(admin).ok().filter(Scrape::has_all_shards))
        };
        let is_over = Arc::new(AtomicBool::new(false));
        let catch_up = || {
            let bytes = topic
                .backlog_bytes
                .filter(|_| self.has_catch_up && watch.wait_until(self.seconds * WARMUP_SHARE))?;
            let records = bytes.div_ceil(self.load.stored_bytes as u64).max(1);
            Some(CatchUpPasses::run(topic, records, args.run.threads, &is_over))
        };
        let (run, nodes, generator, catch_up) = std::thread::scope(|scope| {
            let catch_up = scope.spawn(catch_up);
            scope.spawn(|| in_parallel(survey.live(), |node| watch.guard_disk(node, topic)));
            let nodes = scope.spawn(|| in_parallel(survey.live(), node_load));
            let own = scope.spawn(|| watch.readings(GeneratorReading::take));
            let paused = scope.spawn(|| watch.share_overslept());
            let run = run::produce_with(&args, RunMode::EndToEnd, &extras);
            steering.abort.store(true, Relaxed);
            is_over.store(true, Relaxed);
            let sound = "no watcher panics";
            (
                run,
                nodes.join().expect(sound),
                generator::load(&own.join().expect(sound), paused.join().expect(sound)),
                catch_up.join().expect(sound),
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
            throttled: run.troubles.throttled_ms as f64 / 1e3 / self.seconds / args.run.connections as f64,
        };
        let measured_from = Instant::now() + args.run.warmup - Duration::from_secs_f64(watch.now());
        Ok(StepResult {
            run,
            evidence,
            has_filled_room: steering.is_cut_short.load(Relaxed),
            measured_from,
            catch_up,
        })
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

    fn node_load(&self, node: &SurveyedNode, scrape: impl Fn() -> Option<Scrape>) -> Option<NodeLoad> {
        let (scrapes, mut handshakes) = std::thread::scope(|scope| {
            let handshakes = scope.spawn(|| self.readings(|| node.time_handshake()));
            (self.readings(scrape), handshakes.join().expect("no watcher panics"))
        });
        handshakes.sort_by(|a, b| a.1.total_cmp(&b.1));
        let loaded_s = handshakes.get(handshakes.len().saturating_sub(1) / 2).map_or(0.0, |median| median.1);
        Some(NodeLoad {
            idle_round_trip_s: node.round_trip_s.unwrap_or(0.0),
            client_round_trip: RoundTrip { idle_s: node.handshake_s.unwrap_or(loaded_s), loaded_s },
            ..metrics::load(node.listed.id, &scrapes)?
        })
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
