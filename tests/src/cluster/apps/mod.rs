//! Runs the real services, queues, tiered storage, mirrors and handles on the cluster's logs. Their clients and threads are async tasks.
//!
//! [`Workloads::direct`] has the course of a run. Each wait in it has a bound, which begins when the faults end.

mod env;
mod executor;
mod handles;
mod host;
mod mirror;
mod operator;
mod queue_troubles;
mod queues;
mod services;
mod tier;
mod topics;

use std::cell::Cell;
use std::fmt;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::{join, join_all, join4, join5};
use highwater::control::LocalId;
use highwater::metadata::image::Image;
use highwater::metadata::request::Reply;
use highwater::metadata::slots::TRANSACTIONS_TOPIC;
use highwater_shards::ids::{ConnId, ShardId};
use highwater_shards::mail::tier::TierNotice;
use highwater_shards::mail::{Answer, Token};
use highwater_shards::shard::BoxedHost;
use highwater_shards::time::Instant;

use self::env::{MS, TaskEnv};
pub use self::env::{OF_APPS, TaskEffect};
use self::handles::HandleLoad;
use self::mirror::MirrorLoad;
use self::queues::QueueLoad;
use self::services::ServiceLoad;
use self::tier::TierLoad;
pub use self::tier::restore_alone;
use super::controls::SimClusterEvent;
use super::plane::ClusterCx;
use crate::checkers::Violation;
use crate::config::Config;
use crate::front::SimFront;
use crate::judge::Judge as _;
use crate::net::ProcessState;
use crate::plane::KafkaOutput;
use crate::world::Counts;

pub struct Workloads {
    env: Rc<TaskEnv>,
    services: ServiceLoad,
    queues: Rc<QueueLoad>,
    tier: Rc<TierLoad>,
    handles: Option<HandleLoad>,
    mirror: Option<MirrorLoad>,
    is_over: Cell<bool>,
}

async fn when(is_on: bool, task: impl Future<Output = ()>) {
    if is_on {
        Box::pin(task).await;
    }
}

fn work_done(counts: &Counts) -> u64 {
    counts.service_answers + counts.jobs_delivered + counts.bucket_reads + counts.handle_records_acked
}

impl Workloads {
    async fn direct(self: Rc<Self>) {
        let (env, on) = (&self.env, self.env.config.apps);
        when((on.aborts || on.meddling) && !env.config.transactions, env.create(TRANSACTIONS_TOPIC, 1, &[]))
            .await;
        when(on.services, self.services.create()).await;
        when(on.queues, self.queues.create()).await;
        when(on.bucket, self.tier.create()).await;
        join_all(self.handles.iter().map(HandleLoad::create)).await;
        join_all(self.mirror.iter().map(MirrorLoad::create)).await;
        let deposed =
            [&[services::SERVICE, queues::JOBS, tier::KEPT][..], &handles::TOPICS, &mirror::TOPICS].concat();
        join4(
            self.load(),
            when(on.meddling, operator::meddle(env)),
            when(on.deposals, operator::depose(env, &deposed)),
            when(on.membership, operator::change_membership(env)),
        )
        .await;
        while env.has_faults.get() {
            env.sleep(100 * MS).await;
        }
        if on.minority_down {
            let node = env.any_node();
            env.take_down(node).await;
            env.load_until.set(env.now() + 2 * env.config.session + 500 * MS);
            let before = work_done(&env.counts());
            self.load().await;
            let has_got_on = work_done(&env.counts()) > before;
            env.counts().loads_without_a_node += u64::from(has_got_on && !env.is_up(node));
            env.bring_back(node).await;
        }
        join_all(self.mirror.iter().map(MirrorLoad::audit)).await;
        join_all(self.handles.iter().map(HandleLoad::audit)).await;
        when(on.queues && on.handles, queue_troubles::run(env, self.queues.bytes_max)).await;
        when(on.services, self.services.audit()).await;
        when(on.bucket, self.tier.audit()).await;
        self.is_over.set(true);
    }

    /// Returns when the load has ended, and all that it began is finished.
    async fn load(&self) {
        let on = self.env.config.apps;
        let remote = self.handles.iter().filter(|_| on.services).map(|handles| handles.programs.remote());
        join5(
            when(on.services, self.services.run()),
            when(on.queues, self.queues.run()),
            when(on.bucket, self.tier.run()),
            join(
                join_all(self.handles.iter().map(HandleLoad::run)),
                join_all(self.mirror.iter().map(MirrorLoad::run)),
            ),
            join_all(remote.map(|program| self.services.call_through(program))),
        )
        .await;
    }
}

/// The control planes' handle to the tasks.
pub struct Apps {
    all: Rc<Workloads>,
    /// When the next [`SimClusterEvent::Apps`] comes.
    wakes_at: Option<Instant>,
}

impl fmt::Debug for Apps {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.all.env.config.apps.fmt(f)
    }
}

impl Drop for Apps {
    /// The tasks refer to their executor.
    fn drop(&mut self) {
        self.all.handles.iter().for_each(|handles| handles.programs.clear());
        self.all.env.executor.kill(None);
    }
}

impl Apps {
    pub fn new(config: &Config) -> Self {
        let env = TaskEnv::new(config);
        let (services, queues, tier) = (ServiceLoad::new(&env), QueueLoad::new(&env), TierLoad::new(&env));
        let handles = config.apps.handles.then(|| HandleLoad::new(&env));
        let mirror = config.apps.mirror.then(|| MirrorLoad::new(&env));
        Self {
            all: Rc::new(Workloads {
                env,
                services,
                queues,
                tier,
                handles,
                mirror,
                is_over: Cell::new(false),
            }),
            wakes_at: None,
        }
    }

    /// Starts the clients, once all nodes are registered.
    pub fn begin(&self) {
        self.all.env.spawn(None, Rc::clone(&self.all).direct());
    }

    /// Starts a node's threads, and returns the hosts of its shards.
    pub fn start(&self, node: usize, process: ProcessState) -> Vec<BoxedHost<SimFront>> {
        if self.all.env.config.apps.bucket {
            self.all.tier.start(node);
        }
        self.all.mirror.iter().for_each(|mirror| mirror.start(node));
        let links = self.all.handles.as_ref().map(|handles| {
            handles.programs.start(Some((node, process)));
            handles.programs.start_hosts(node, process)
        });
        host::hosts(&self.all, node, process, links)
    }

    pub fn on_down(&self, node: usize) {
        let env = &self.all.env;
        self.all.handles.iter().for_each(|handles| handles.programs.on_down(node));
        env.executor.kill(Some(node));
        env.leases.borrow_mut().remove(&node);
        self.on_applied(node, &Arc::default());
        env.answers.borrow_mut().retain(|(of, _), _| *of != node);
        env.replies.borrow_mut().retain(|(of, _), _| *of != node);
        env.has_work.set(true);
    }

    pub fn on_committed(&self, now: Instant, image: &Image) {
        self.all.env.executor.now.set(now);
        let before = self.all.env.newest.replace(Arc::new(image.clone()));
        self.all.tier.on_committed(&before, image);
    }

    pub fn on_applied(&self, node: usize, image: &Arc<Image>) {
        let old = std::mem::replace(&mut self.all.env.images.borrow_mut()[node], Arc::clone(image));
        if let Some(handles) = self.all.handles.as_ref().filter(|_| !Arc::ptr_eq(&old, image)) {
            handles.programs.on_applied(node, image);
        }
    }

    pub fn on_lease(&self, node: usize, until: Instant) {
        self.all.env.leases.borrow_mut().insert(node, until);
    }

    pub fn on_answer(&self, node: usize, shard: ShardId, (conn, token): (ConnId, Token), answer: Answer) {
        let env = &self.all.env;
        env.has_work.set(true);
        if let Answer::Tier(notice) = &answer
            && let TierNotice::Job(to, partition, job) = TierNotice::clone(notice)
        {
            self.all.tier.on_job((node, shard), to, partition, job);
        } else if let Some(handles) = self.all.handles.as_ref().filter(|_| conn != ConnId(0)) {
            handles.programs.on_answer(node, (conn, token), &answer);
        } else if let Some(asker) = env.answers.borrow_mut().remove(&(node, token)) {
            // The task may have stopped waiting.
            let _ = asker.send(answer);
        }
    }

    pub fn on_kafka_output(&self, conn: ConnId, output: KafkaOutput) {
        self.all.handles.as_ref().expect("only they connect").programs.network.on_output(conn, output);
    }

    pub fn on_reply(&self, node: usize, id: LocalId, reply: Reply) {
        self.all.env.has_work.set(true);
        if let Some(asker) = self.all.env.replies.borrow_mut().remove(&(node, id.0)) {
            let _ = asker.send(reply);
        }
    }

    pub fn heal(&self) {
        self.all.env.has_faults.set(false);
    }

    pub fn has_work(&self) -> bool {
        self.all.env.has_work.get()
    }

    pub fn is_over(&self) -> bool {
        self.all.is_over.get()
    }

    /// Runs the tasks that are ready, and returns what they ask for.
    pub fn run(&mut self, cx: &mut ClusterCx<'_>) -> Result<Vec<TaskEffect>, Violation> {
        let env = &self.all.env;
        env.net.borrow_mut().copy_from(cx.net);
        env.is_traced.set(cx.judge.commentary().is_some());
        let due = env.executor.run(cx.now, &|node| cx.net.node(node).paused_until);
        env.has_work.set(false);
        if let Some(due) = due.filter(|due| self.wakes_at.is_none_or(|at| at <= cx.now || *due < at)) {
            self.wakes_at = Some(due);
            cx.later.push((due, SimClusterEvent::Apps));
        }
        env.violation.take().map_or_else(|| Ok(env.effects.take()), Err)
    }

    pub fn count(&self, counts: &mut Counts) {
        counts.add(&self.all.env.counts());
    }
}
