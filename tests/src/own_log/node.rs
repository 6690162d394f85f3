//! One process. Its tasks are in a set of their own, which is dropped at a crash and not polled during a pause.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use highwater::net::body::schema_of;
use highwater::net::{CallError, Class, Incoming, Network};
use highwater::replication::Manager;
use highwater::replication::internals::{Agent, AgentSettings, Proposal};
use highwater_shards::ids::NodeId;
use tokio::sync::{Notify, mpsc};
use tokio::task::{AbortHandle, LocalSet, spawn_local};
use tokio::time::sleep;

use super::laws::ReplicaSighting;
use super::log::{LogContent, SimLog};
use super::world::{LAG_MAX, OwnLogWorld, PARTITIONS, REPLICAS};
use crate::rafts::net::SimTransport;

/// Tells the world's loop of each message, since that sleeps until the next one is due.
#[derive(Clone)]
pub struct WakingTransport(SimTransport, Rc<Notify>);

impl Network for WakingTransport {
    async fn call(
        &self,
        to: NodeId,
        class: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        self.1.notify_one();
        self.0.call(to, class, kind, body, deadline).await
    }
}

pub struct OpenLog {
    pub content: Weak<RefCell<LogContent>>,
    pub seen: ReplicaSighting,
}

pub struct OwnLogProcess {
    pub node: NodeId,
    pub run: u64,
    pub manager: Manager<SimLog, WakingTransport>,
    /// `None` in a program that drives its manager itself.
    pub agent: Option<Rc<Agent<SimLog, WakingTransport>>>,
    pub logs: RefCell<BTreeMap<u64, OpenLog>>,
    pub calls: mpsc::UnboundedSender<Incoming>,
    pub is_paused: Cell<bool>,
    paused_waker: Cell<Option<Waker>>,
    tasks: RefCell<Option<AbortHandle>>,
}

impl OwnLogProcess {
    pub fn start(world: &Rc<OwnLogWorld>, node: NodeId, run: u64) -> Rc<Self> {
        let disk = world.drive(node).disk.borrow().clone();
        let transport = SimTransport { me: node, disk, hub: Rc::clone(&world.net) };
        let network = WakingTransport(transport, Rc::clone(&world.has_sent));
        // Logs that do not flush keep the law only if the election hears them all.
        let election_wait = Duration::from_secs(if world.drive(node).flushes { 1 } else { 3600 });
        let address = ([127, 0, 0, 1], 1).into();
        let settings = AgentSettings { node, run, address, isr_min: 2, lag_max: LAG_MAX, election_wait };
        let (agent, proposals) =
            world.has_coordinators.then(|| Agent::new(settings, network.clone())).unzip();
        let manager = agent
            .as_ref()
            .map_or_else(|| Manager::new(node, network, LAG_MAX), |agent| agent.manager.clone());
        let (calls, received) = mpsc::unbounded_channel();
        let (logs, is_paused, paused_waker, tasks) = Default::default();
        let process =
            Rc::new(Self { node, run, manager, agent, logs, calls, is_paused, paused_waker, tasks });

        let mut tasks = LocalSet::new();
        tasks.spawn_local(Rc::clone(&process).serve(Rc::clone(world), received));
        tasks.spawn_local(Rc::clone(&process).hear(Rc::clone(world)));
        tasks.spawn_local(Rc::clone(&process).use_partitions(Rc::clone(world)));
        tasks.spawn_local(Rc::clone(&process).orchestrate(Rc::clone(world)));
        if let Some(proposals) = proposals {
            spawn_local(commit(Rc::clone(world), node, run, proposals));
        }
        let polled = Rc::clone(&process);
        let task = spawn_local(std::future::poll_fn(move |cx| {
            if !polled.is_paused.get() {
                return Pin::new(&mut tasks).poll(cx);
            }
            polled.paused_waker.set(Some(cx.waker().clone()));
            Poll::Pending
        }));
        process.tasks.replace(Some(task.abort_handle()));
        process
    }

    pub fn resume(&self) {
        self.is_paused.set(false);
        self.paused_waker.take().into_iter().for_each(Waker::wake);
    }

    pub fn kill(&self) {
        self.tasks.take().iter().for_each(AbortHandle::abort);
    }

    pub fn content(&self, partition: u64) -> Option<Rc<RefCell<LogContent>>> {
        self.logs.borrow().get(&partition)?.content.upgrade()
    }

    fn open_log(&self, world: &OwnLogWorld, partition: u64) -> std::io::Result<SimLog> {
        assert!(self.content(partition).is_none(), "a log is opened twice");
        let log = SimLog::open(world.drive(self.node), partition)?;
        let open = OpenLog { content: Rc::downgrade(&log.content), seen: ReplicaSighting::default() };
        self.logs.borrow_mut().insert(partition, open);
        Ok(log)
    }

    async fn serve(self: Rc<Self>, world: Rc<OwnLogWorld>, mut calls: mpsc::UnboundedReceiver<Incoming>) {
        while let Some(call) = calls.recv().await {
            let is_single = schema_of(&call.body) == Some(1);
            world.counts.borrow_mut().single_fetches += u64::from(is_single);
            match world.knows_no_sessions == Some(self.node) && !is_single {
                true => call.refuse("written by another version of Highwater"),
                false => self.manager.serve(call),
            }
        }
    }

    /// Hands the committed metadata to the agent or the manager, with a delay.
    async fn hear(self: Rc<Self>, world: Rc<OwnLogWorld>) {
        loop {
            world.consensus(self.node).await;
            let changed = world.has_committed.notified();
            let (changes, assignments) = {
                let metadata = world.metadata.borrow();
                let seen = self.agent.as_ref().map_or(0, |agent| agent.view().revision);
                (metadata.state.changes_since(seen), metadata.assignments.clone())
            };
            self.agent.iter().for_each(|agent| agent.handle_changes(changes.clone()));
            for (partition, assignment) in assignments {
                if self.manager.assign(partition, assignment.clone()).await.is_err() {
                    let log = self.open_log(&world, partition).expect("the disk has power");
                    self.manager.open(partition, log, assignment).expect("it was not open");
                }
            }
            changed.await;
        }
    }

    async fn orchestrate(self: Rc<Self>, world: Rc<OwnLogWorld>) {
        if let Some(agent) = self.agent.clone() {
            let ensuring = Rc::clone(&agent);
            let nodes = world.drives.len();
            spawn_local(async move { ensuring.ensure_partitions(&PARTITIONS, REPLICAS, nodes).await });
            match agent.run(async move |partition| self.open_log(&world, partition)).await {}
        }
        loop {
            let proposals = self.manager.proposals().await;
            world.consensus(self.node).await;
            for (partition, next) in proposals {
                world.assign(partition, |last| Some(next).filter(|next| next.version == last.version + 1));
            }
        }
    }

    /// Appends, reads and trims at random, and mostly where this node leads.
    async fn use_partitions(self: Rc<Self>, world: Rc<OwnLogWorld>) {
        for number in 0.. {
            sleep(Duration::from_millis(world.below(120))).await;
            let partition = PARTITIONS[world.below(PARTITIONS.len() as u64) as usize];
            let Some(progress) = self.manager.progress(partition).filter(|_| world.has_clients.get()) else {
                continue;
            };
            let (process, world) = (Rc::clone(&self), Rc::clone(&world));
            match world.below(20) {
                0 if world.trims => drop(spawn_local(async move {
                    let offset = progress.high_watermark.saturating_sub(world.below(4));
                    match &process.agent {
                        Some(agent) => agent.trim(partition, offset).await,
                        None => process.manager.trim(partition, offset).await,
                    }
                })),
                1..4 => drop(spawn_local(async move {
                    let from = (progress.high_watermark + 2).saturating_sub(world.below(10));
                    let entries = process.manager.read(partition, from, 3).await.unwrap_or_default();
                    world.counts.borrow_mut().entries_read += entries.len() as u64;
                    world.on_committed(partition, from, entries.iter().map(|entry| &entry.payload));
                })),
                choice if choice == 4 || progress.assignment.leader == self.node => {
                    for part in 0..=world.below(2) {
                        let name = |index| Bytes::from(format!("{}.{number}.{part}.{index}", self.run));
                        let payloads = Vec::from_iter((0..=world.below(2)).map(name));
                        spawn_local(Rc::clone(&process).append(Rc::clone(&world), partition, payloads));
                    }
                }
                _ => {}
            }
        }
    }

    async fn append(self: Rc<Self>, world: Rc<OwnLogWorld>, partition: u64, payloads: Vec<Bytes>) {
        match self.manager.append(partition, payloads.clone()).await {
            Ok(offset) => {
                world.counts.borrow_mut().appends_acknowledged += 1;
                world.on_committed(partition, offset, payloads.iter());
            }
            Err(error) => {
                world.counts.borrow_mut().appends_failed += 1;
                if error.outcome() == highwater::Outcome::NotWritten {
                    world.never_written.borrow_mut().extend(payloads);
                }
            }
        }
    }
}

/// Commits a process's commands in order. Those that are under way may commit after its crash.
async fn commit(
    world: Rc<OwnLogWorld>,
    node: NodeId,
    run: u64,
    mut proposals: mpsc::UnboundedReceiver<Proposal>,
) {
    let mut batch = Vec::new();
    while proposals.recv_many(&mut batch, 100).await > 0 {
        world.consensus(node).await;
        // Without flushes, such a command could drop the very member for whose sake the crash was allowed.
        if !world.drive(node).flushes && world.process(node).is_none_or(|process| process.run != run) {
            return;
        }
        for (command, reply) in batch.drain(..) {
            let _ = reply.send(Ok(world.commit(command)));
        }
    }
}
