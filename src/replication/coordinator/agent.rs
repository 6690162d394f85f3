//! Makes one node's replicas do what the cluster's state says, and reports to that state what they need.
//!
//! An agent has neither sockets nor a store. Its driver commits its [`Proposal`]s, and hands it the changes of the state.

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use highwater_base::handle::{Error, ErrorKind, Result};
use highwater_metadata::placement::{Load, NewPartitions, NodeView, Placement};
use highwater_net::Network;
use highwater_shards::ids::{NodeId, PartitionIndex, TopicId};
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::state::{ClusterState, Command, LogEnd, PartitionRecord};
use crate::appends::led_elsewhere;
use crate::log::{Entry, Log};
use crate::manager::Manager;
use crate::partition::{ManagedReplica, unless_panicked};
use crate::replica_state::Fault;

/// One command for each of so many fits into the queue of a Raft store.
pub(crate) const PARTITIONS_MAX: usize = 50_000;
const RETRY: Duration = Duration::from_millis(100);
/// The pause before a log is opened again. It doubles while the log keeps failing.
const REOPEN_FIRST: Duration = Duration::from_millis(250);
const REOPEN_MAX: Duration = Duration::from_secs(8);

/// A command to commit, and where to send the revision that has it.
pub type Proposal = (Command, oneshot::Sender<Result<u64>>);

/// What an agent knows of its process. `CoordinatorConfig` describes the fields.
#[derive(Clone, Copy, Debug)]
#[expect(missing_docs, reason = "they are described elsewhere")]
pub struct AgentSettings {
    pub node: NodeId,
    pub run: u64,
    pub address: SocketAddr,
    pub isr_min: u32,
    pub lag_max: Duration,
    pub election_wait: Duration,
}

/// The part of a coordinator that runs in the simulator too.
pub struct Agent<L, N> {
    pub(crate) settings: AgentSettings,
    /// Has the replicas whose logs are open.
    pub manager: Manager<L, N>,
    view: RefCell<ClusterState>,
    /// Wakes all who wait for the view, or for a replica to catch up with it.
    changed: Notify,
    /// Wakes the task of each replica on this node.
    hosted: RefCell<BTreeMap<u64, Rc<Notify>>>,
    unstarted: RefCell<Vec<u64>>,
    proposals: mpsc::UnboundedSender<Proposal>,
    is_stopping: Cell<bool>,
}

pub(crate) fn stopped() -> Error {
    Error::new(ErrorKind::Stopped, "the coordinator has stopped")
}

impl<L: Log, N: Network> Agent<L, N> {
    /// Returns an agent and its proposals. Each of its tasks and callers waits for one of those at a time.
    pub fn new(settings: AgentSettings, network: N) -> (Rc<Self>, mpsc::UnboundedReceiver<Proposal>) {
        let (proposals, proposed) = mpsc::unbounded_channel();
        let agent = Self {
            settings,
            manager: Manager::new(settings.node, network, settings.lag_max),
            view: RefCell::default(),
            changed: Notify::new(),
            hosted: RefCell::default(),
            unstarted: RefCell::default(),
            proposals,
            is_stopping: Cell::new(false),
        };
        (Rc::new(agent), proposed)
    }

    /// Returns the state as far as this node has heard.
    pub fn view(&self) -> Ref<'_, ClusterState> {
        self.view.borrow()
    }

    /// Takes the result of [`ClusterState::changes_since`] the view's revision.
    pub fn handle_changes(&self, changes: ClusterState) {
        let mut view = self.view.borrow_mut();
        view.revision = changes.revision;
        view.nodes = changes.nodes;
        for (id, record) in changes.partitions {
            if record.replicas.contains(&self.settings.node) {
                let mut hosted = self.hosted.borrow_mut();
                let wake = hosted.entry(id).or_insert_with(|| {
                    self.unstarted.borrow_mut().push(id);
                    Rc::default()
                });
                wake.notify_waiters();
            }
            view.partitions.insert(id, record);
        }
        self.changed.notify_waiters();
    }

    pub(crate) fn has_joined(&self, view: &ClusterState) -> bool {
        view.nodes.get(&self.settings.node).is_some_and(|own| own.run == self.settings.run)
    }

    pub(crate) async fn until(&self, mut holds: impl FnMut(&ClusterState) -> bool) {
        while !holds(&self.view()) {
            self.changed.notified().await;
        }
    }

    /// Commits a command, and waits until the view has it.
    pub(crate) async fn try_commit(&self, command: Command) -> Result<()> {
        let (reply, revision) = oneshot::channel();
        let _ = self.proposals.send((command, reply));
        let revision = revision.await.map_err(|_| stopped())??;
        self.until(|view| view.revision >= revision).await;
        Ok(())
    }

    async fn commit(&self, command: Command) {
        while let Err(error) = self.try_commit(command.clone()).await {
            highwater_base::debug!("cannot commit {command:?} yet: {error}");
            sleep(RETRY).await;
        }
    }

    /// Registers the node, and then runs its replicas.
    pub async fn run(self: Rc<Self>, open_log: impl AsyncFn(u64) -> io::Result<L> + 'static) -> Infallible {
        let AgentSettings { node, run, address, .. } = self.settings;
        let register = Command::Register { node, run, address };
        // Before this, the state may still trust what an earlier process had stored.
        self.commit(register.clone()).await;
        let stay_registered = async {
            loop {
                let is_registered = |view: &ClusterState| view.is_live(node) && self.has_joined(view);
                self.until(|view| !is_registered(view) && !self.is_stopping.get()).await;
                highwater_base::warn!("node {node} was fenced, and registers again");
                self.commit(register.clone()).await;
            }
        };
        let start_replicas = async {
            let open_log = Rc::new(open_log);
            let mut tasks = JoinSet::new();
            loop {
                self.until(|_| !self.unstarted.borrow().is_empty()).await;
                for id in self.unstarted.take() {
                    tasks.spawn_local(Rc::clone(&self).host(id, Rc::clone(&open_log)));
                }
            }
        };
        tokio::select! {
            biased;
            never = stay_registered => never,
            never = start_replicas => never,
            never = self.commit_proposals() => never,
        }
    }

    async fn commit_proposals(&self) -> Infallible {
        loop {
            // A leader whose log has failed leaves through `Withdraw` instead.
            let stays = self
                .manager
                .proposals()
                .await
                .into_iter()
                .filter(|(_, next)| next.leader == self.settings.node);
            let commits = stays.map(|(partition, next)| {
                self.try_commit(Command::AlterIsr { partition, version: next.version - 1, isr: next.isr })
            });
            // Those that fail are proposed again.
            join_all(commits).await;
        }
    }

    /// Runs one replica, and opens its log again whenever it has failed.
    async fn host(self: Rc<Self>, id: u64, open_log: Rc<impl AsyncFn(u64) -> io::Result<L>>) {
        let mut pause = Duration::ZERO;
        loop {
            match unless_panicked(async { open_log(id).await }).await {
                Ok(log) => {
                    let opened = Instant::now();
                    self.run_until_failure(id, log).await;
                    let withdraw = Command::Withdraw { partition: id, node: self.settings.node };
                    join(self.manager.close(id), self.commit(withdraw)).await;
                    if opened.elapsed() > REOPEN_MAX {
                        pause = Duration::ZERO;
                    }
                }
                Err(error) => {
                    highwater_base::error!("cannot open the log of partition {id}, and keeps trying: {error}")
                }
            }
            pause = (pause * 2).clamp(REOPEN_FIRST, REOPEN_MAX);
            sleep(pause).await;
        }
    }

    async fn run_until_failure(&self, id: u64, log: L) {
        let record = || self.view().partitions[&id].clone();
        assert!(!record().isr.contains(&self.settings.node), "a log that was just opened is not trusted");
        self.manager.open(id, log, record().assignment()).expect("only this task opens the partition");
        let replica = self.manager.partition(id).expect("it was just opened");
        let wake = Rc::clone(&self.hosted.borrow()[&id]);
        loop {
            let changed = wake.notified();
            let record = record();
            let duties = async {
                self.do_duties(&replica, &record).await;
                std::future::pending().await
            };
            tokio::select! {
                biased;
                () = replica.until(|of| matches!(of.progress.fault, Some(Fault::Failed(_) | Fault::Hangs))) => return,
                () = changed => {}
                () = duties => {}
            }
        }
    }

    /// Does what one version of a partition asks of this replica. The next version cancels it.
    async fn do_duties(&self, replica: &Rc<ManagedReplica<L>>, record: &PartitionRecord) {
        let (node, partition, version) = (self.settings.node, replica.id, record.version);
        if record.leader == Some(node) && record.is_unconfirmed() {
            return self.commit(Command::AlterIsr { partition, version, isr: record.isr.clone() }).await;
        }
        self.manager.assign(partition, record.assignment()).await.expect("the partition is open");
        self.changed.notify_waiters();
        if record.is_asked(node) {
            let end = replica.with_log(async |log| {
                let end = log.end();
                Ok(LogEnd { last_epoch: log.epoch_before(end).await?, end })
            });
            let Ok(log) = end.await else { return };
            let tell = |has_waited| Command::Tell { partition, version, node, log, has_waited };
            self.commit(tell(false)).await;
            loop {
                sleep(self.settings.election_wait).await;
                self.commit(tell(true)).await;
            }
        }
        if record.start > 0 {
            replica.until(|of| of.progress.high_watermark >= record.start).await;
            // A failure of the log is noticed as the replica's fault.
            let _ = self.manager.trim(partition, record.start).await;
        }
    }

    /// Hands over what this node leads.
    pub(crate) async fn fence_self(&self) {
        self.is_stopping.set(true);
        self.commit(Command::Fence { node: self.settings.node, run: self.settings.run }).await;
    }

    /// Creates those of `ids` that do not exist, and waits until all take appends. `nodes_min` nodes have to be known.
    pub async fn ensure_partitions(&self, ids: &[u64], factor: usize, nodes_min: usize) -> Result<()> {
        let is_missing = |view: &ClusterState, id: &u64| !view.partitions.contains_key(id);
        let live =
            |view: &ClusterState| Vec::from_iter(view.nodes.keys().copied().filter(|id| view.is_live(*id)));
        let can_place = |view: &ClusterState| live(view).len() >= factor && view.nodes.len() >= nodes_min;
        self.until(|view| {
            self.has_joined(view) && (can_place(view) || !ids.iter().any(|id| is_missing(view, id)))
        })
        .await;
        let commands = {
            let view = self.view();
            ids.iter().try_for_each(|id| check_factor(&view, *id, factor))?;
            let missing = Vec::from_iter(ids.iter().copied().filter(|id| is_missing(&view, id)));
            self.place(&view, &live(&view), missing, factor)?
        };
        join_all(commands.into_iter().map(|command| self.commit(command))).await;
        for id in ids {
            // Another node may have created it meanwhile.
            check_factor(&self.view(), *id, factor)?;
            self.until(|view| self.takes_appends(*id, &view.partitions[id])).await;
        }
        Ok(())
    }

    fn place(
        &self,
        view: &ClusterState,
        live: &[NodeId],
        ids: Vec<u64>,
        factor: usize,
    ) -> Result<Vec<Command>> {
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        if view.partitions.len() + ids.len() > PARTITIONS_MAX {
            return Err(Error::new(
                ErrorKind::Invalid,
                format!("a cluster can have {PARTITIONS_MAX} partitions"),
            ));
        }
        let mut load = Load::default();
        view.partitions.values().for_each(|record| load.add(&record.replicas));
        let nodes = Vec::from_iter(live.iter().copied().map(NodeView::new));
        let first = PartitionIndex(view.partitions.len() as u32);
        let new = NewPartitions { topic: TopicId(0), first, count: ids.len(), factor };
        let sets = Placement::default().place(&nodes, &load, &new);
        let sets = sets.map_err(|error| Error::new(ErrorKind::Invalid, error.to_string()))?;
        let isr_min = self.settings.isr_min;
        Ok(ids
            .into_iter()
            .zip(sets)
            .map(|(partition, replicas)| Command::Create { partition, replicas, isr_min })
            .collect())
    }

    fn takes_appends(&self, id: u64, record: &PartitionRecord) -> bool {
        let has_heard =
            || self.manager.progress(id).is_some_and(|own| own.assignment.version == record.version);
        record.has_enough_replicas()
            && record.elr.is_empty()
            && (record.leader != Some(self.settings.node) || has_heard())
    }

    /// Returns an error that says where to turn, unless this node's replica is open.
    pub(crate) fn check_open(&self, id: u64) -> Result<()> {
        if self.manager.partition(id).is_ok() {
            return Ok(());
        }
        let node = self.settings.node;
        let view = self.view();
        let Some(record) = view.partitions.get(&id) else {
            return Err(match self.has_joined(&view) {
                true => Error::new(
                    ErrorKind::Unknown,
                    format!("there is no partition {id}: call `ensure_partitions`"),
                ),
                false => {
                    Error::new(ErrorKind::NotAvailable, format!("node {node} has not joined its cluster yet"))
                }
            });
        };
        let error = led_elsewhere(id, record.leader.filter(|leader| *leader != node));
        let why = format!("node {node} has no open replica, and {error}");
        Err(error.reworded(why))
    }

    /// See `Coordinator::append`.
    pub async fn append(&self, id: u64, payloads: Vec<Bytes>) -> Result<u64> {
        self.check_open(id)?;
        self.manager.append(id, payloads).await
    }

    /// See `Coordinator::read`.
    pub async fn read(&self, id: u64, from: u64, bytes_max: usize) -> Result<Vec<Entry>> {
        self.check_open(id)?;
        self.manager.read(id, from, bytes_max).await.or_else(|error| self.check_open(id).and(Err(error)))
    }

    /// See `Coordinator::trim`.
    pub async fn trim(&self, id: u64, start: u64) -> Result<()> {
        self.check_open(id)?;
        self.manager.trim(id, start).await?;
        self.try_commit(Command::Trim { partition: id, start }).await
    }
}

fn check_factor(view: &ClusterState, id: u64, factor: usize) -> Result<()> {
    let found = view.partitions.get(&id).map_or(factor, |record| record.replicas.len());
    let why = || format!("partition {id} exists with {found} replicas, which cannot be changed to {factor}");
    if found == factor { Ok(()) } else { Err(Error::new(ErrorKind::Exists, why())) }
}
