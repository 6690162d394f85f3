//! Programs that use the real public handles, on nodes and as a `Remote`. They check the laws of `docs/embed.md`.
//!
//! The handles reach their own node's shards directly, and all else through the shards' Kafka front.

mod drafts;
mod drills;
mod local;
mod logs;
mod network;
mod opener;
mod pipeline;
mod process;
mod program;
mod programs;
mod stops;
mod streams;
mod workers;

use std::collections::BTreeMap;
use std::rc::Rc;

use futures_util::future::{join, join_all, join4};
use highwater::metadata::command::Command;
use highwater::metadata::quotas::{EntityType, Quota, QuotaChange, Rate};
use highwater::metadata::slots::{OFFSETS_TOPIC, TRANSACTIONS_TOPIC};

pub use self::local::Local;
pub use self::opener::Handles;
use self::pipeline::Pipeline;
pub use self::program::Program;
use self::programs::Programs;
use self::stops::Stops;
use self::streams::{Stream, StreamKind};
pub use self::workers::QUEUE_GROUP;
use self::workers::Workers;
use super::env::{MS, TaskEnv};
use super::when;

/// The checkers, one for each law. [`TaskEnv::check_progress`] also finds waits that never end.
const BEHAVIOUR: &str = "handles: one behaviour";
const ORDER: &str = "handles: order";
const ONCE: &str = "handles: once";
const OWNERSHIP: &str = "handles: ownership";
const CANCELLATION: &str = "handles: cancellation";
const PROGRESS: &str = "handles: progress";
const LATENCY: &str = "handles: latency";
const LIMITS: &str = "handles: limits";
const MEMORY: &str = "handles: memory";
const END: &str = "handles: end";
const STOP: &str = "handles: stop";

/// The topics whose leaders are deposed.
pub const TOPICS: [&str; 4] =
    [StreamKind::Durable.topic(), pipeline::ORDERS, pipeline::BILLS, workers::TASKS];

pub struct HandleLoad {
    env: Rc<TaskEnv>,
    pub programs: Rc<Programs>,
    streams: Vec<Rc<Stream>>,
    pipeline: Option<Rc<Pipeline>>,
    workers: Option<Rc<Workers>>,
    stops: Option<Rc<Stops>>,
}

impl HandleLoad {
    pub fn new(env: &Rc<TaskEnv>) -> Self {
        let programs = Programs::new(env);
        // Damage is within the budget only with three replicas.
        let odds = [
            (StreamKind::Durable, 700),
            (StreamKind::Remade, 300),
            (StreamKind::Strict, 400),
            (StreamKind::Lossy, if env.config.damage.is_some() || env.config.absences { 0 } else { 400 }),
        ];
        let kinds = odds.into_iter().filter(|(_, odds)| env.chance(*odds));
        let streams = kinds.map(|(kind, _)| Stream::new(env, &programs, kind)).collect();
        let pipeline = env.chance(550).then(|| Pipeline::new(env, &programs));
        let workers = env.chance(350).then(|| Workers::new(env, &programs));
        let stops = (!env.config.apps.mirror && env.chance(600)).then(|| Stops::new(env, &programs));
        Self { env: Rc::clone(env), programs, streams, pipeline, workers, stops }
    }

    pub async fn create(&self) {
        let env = &self.env;
        for topic in [OFFSETS_TOPIC, TRANSACTIONS_TOPIC] {
            when(env.partitions(topic).is_empty(), env.create(topic, 1, &[("cleanup.policy", "compact")]))
                .await;
        }
        env.create(streams::IDLE, 1, &[]).await;
        for stream in &self.streams {
            stream.create().await;
        }
        join_all(self.pipeline.iter().map(|pipeline| pipeline.create())).await;
        join_all(self.workers.iter().map(|workers| workers.create())).await;
        join_all(self.stops.iter().map(|stops| stops.create())).await;
        self.programs.start(None);
    }

    /// Whether groups and transactions get on without one node. Other clients' internal topics may have one replica.
    fn are_coordinators_replicated(&self) -> bool {
        !self.env.config.groups && !self.env.config.transactions
    }

    /// Returns when the load has ended, and all its results are checked.
    pub async fn run(&self) {
        let has_faults = self.env.has_faults.get();
        let streams = self.streams.iter().filter(|stream| has_faults || stream.kind == StreamKind::Durable);
        let pipeline = self.pipeline.iter().filter(|_| has_faults || self.are_coordinators_replicated());
        let clients = join4(
            join_all(streams.map(Stream::run)),
            join_all(pipeline.map(Pipeline::run)),
            join_all(self.workers.iter().map(Workers::run)),
            join_all(self.stops.iter().map(Stops::run)),
        );
        join(clients, when(self.env.strikes(200), self.throttle())).await;
    }

    /// Gives clients small quotas while the faults last.
    async fn throttle(&self) {
        let set = |rate| {
            let entity = BTreeMap::from([(EntityType::ClientId, None)]);
            let rates = BTreeMap::from([(Quota::Produce, rate), (Quota::Fetch, rate)]);
            self.env.commit(vec![Command::AlterQuotas(vec![QuotaChange { entity, rates }])])
        };
        self.programs.have_quotas.set(true);
        set(Rate::new(4000.0)).await;
        while self.env.has_faults.get() {
            self.env.sleep(100 * MS).await;
        }
        set(None).await;
    }

    /// Checks the laws that are about time, on a cluster without other load or faults.
    pub async fn audit(&self) {
        let env = &self.env;
        drills::run(env, &self.programs, self.are_coordinators_replicated()).await;
        // Damage is within the budget only with three replicas.
        let goes_offline = !env.config.apps.mirror && env.config.damage.is_none() && env.chance(300);
        when(goes_offline, drills::beside_offline_partition(env, &self.programs)).await;
        self.programs.check_released().await;
        join_all(self.stops.iter().map(Stops::audit)).await;
    }
}
