//! A cluster for logs that a program stores itself.
//!
//! `state` decides, `agent` applies the decisions to a manager, and `driver` connects both to sockets, gossip and Raft.

pub(crate) mod agent;
mod config;
mod driver;
mod members;
pub(crate) mod state;

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use highwater_base::handle::{Error, ErrorKind, Result};
use highwater_base::task::spawn_local;
use highwater_shards::ids::NodeId;
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio::time::timeout;

use self::agent::{PARTITIONS_MAX, stopped};
pub use self::config::CoordinatorConfig;
use self::driver::CoordinatorShared;
use self::state::PartitionRecord;
use crate::log::{Entry, Log};
use crate::replica_state::Fault;

/// How long a node that stops tries to hand over what it leads.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);

/// One node of a cluster that replicates your logs. It forms the cluster, places replicas, fences dead nodes, elects
/// leaders and replaces lost disks.
///
/// With three replicas and an `isr_min` of 2, and if [`Log::append`] flushes, an acknowledged entry survives any crashes
/// together with the loss or failure of one log. Without flushes it survives while one member of the ISR keeps running
/// and can be reached.
///
/// It runs on one thread, inside a tokio `LocalSet`. Clones are the same node, which stops when the last is dropped.
/// `docs/parts.md` and the example `own_log` have whole programs.
#[doc(alias = "ClusterCoordinator")]
pub struct Coordinator<L: Log>(Rc<RunningCoordinator<L>>);

struct RunningCoordinator<L: Log> {
    shared: Rc<CoordinatorShared<L>>,
    ending: Rc<CoordinatorEnding>,
    driver: AbortHandle,
    seeds: usize,
    timeout: Duration,
}

#[derive(Default)]
struct CoordinatorEnding {
    error: OnceCell<Error>,
    has_come: Notify,
}

/// A partition, as one node sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PartitionStatus {
    /// The partition's number.
    pub partition: u64,
    /// The node that takes appends, unless an election is under way.
    pub leader: Option<NodeId>,
    /// Grows at least with every new leader.
    pub epoch: u32,
    /// All replicas.
    pub replicas: Vec<NodeId>,
    /// The replicas that a commit waits for.
    pub isr: Vec<NodeId>,
    /// The other replicas that can be elected. Without a leader, the election waits for these.
    pub elr: Vec<NodeId>,
    /// The offset after the last entry that this node knows as committed, if it has an open replica.
    pub high_watermark: Option<u64>,
    /// What is wrong with this node's open replica, if anything.
    pub fault: Option<Fault>,
}

impl<L: Log> Clone for Coordinator<L> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<L: Log> Drop for RunningCoordinator<L> {
    fn drop(&mut self) {
        self.driver.abort();
        self.shared.peers.close();
    }
}

impl CoordinatorEnding {
    fn end(&self, error: Error) {
        self.error.get_or_init(|| error);
        self.has_come.notify_waiters();
    }

    async fn wait(&self) -> Error {
        loop {
            if let Some(error) = self.error.get() {
                return error.clone();
            }
            self.has_come.notified().await;
        }
    }
}

impl<L: Log> Coordinator<L> {
    /// Binds the node's ports and returns. The node then joins its cluster, or forms it with the other seeds.
    ///
    /// `open_log` returns the log of a partition, which is empty if there was none. If a log fails or hangs, another
    /// replica takes over. The log is dropped once its method has returned, and `open_log` is called again after a pause.
    ///
    /// # Errors
    /// When a setting is invalid, a port is taken, or the folder cannot be used.
    pub async fn start(
        config: CoordinatorConfig,
        open_log: impl AsyncFn(u64) -> io::Result<L> + 'static,
    ) -> Result<Self> {
        config.check()?;
        let (seeds, timeout) = (config.seeds.len(), config.timeout);
        let (shared, driver, calls) = driver::prepare(config).await?;
        let (shared, ending) = (Rc::new(shared), Rc::<CoordinatorEnding>::default());
        let run = {
            let (shared, ending) = (Rc::clone(&shared), Rc::clone(&ending));
            async move {
                let Err(error) = tokio::select! {
                    biased;
                    never = shared.serve(calls) => Ok(never),
                    ended = shared.drive(driver, open_log) => ended,
                };
                highwater_base::error!("the coordinator has ended: {error}");
                shared.peers.close();
                ending.end(error);
            }
        };
        let driver = spawn_local(run).abort_handle();
        Ok(Self(Rc::new(RunningCoordinator { shared, ending, driver, seeds, timeout })))
    }

    #[cfg(test)]
    pub(crate) async fn store_status(&self) -> highwater_raft::Status {
        let store = self.0.shared.store.borrow().clone();
        store.expect("the node has joined").status().await.expect("its store runs")
    }

    async fn unless_ended<T>(&self, work: impl Future<Output = Result<T>>) -> Result<T> {
        if let Some(error) = self.0.ending.error.get() {
            return Err(error.clone());
        }
        tokio::select! {
            biased;
            outcome = work => outcome,
            error = self.0.ending.wait() => Err(error.unknown()),
        }
    }

    async fn in_time<T>(
        &self,
        work: impl Future<Output = Result<T>>,
        why: impl FnOnce() -> String,
    ) -> Result<T> {
        let late = |_| {
            Err(Error::new(ErrorKind::TimedOut, format!("after {:?}, {}", self.0.timeout, why())).unknown())
        };
        timeout(self.0.timeout, self.unless_ended(work)).await.unwrap_or_else(late)
    }

    /// Creates those of the partitions that do not exist, each with `replicas` replicas, and waits until all take
    /// appends. Every node may call this at every start.
    ///
    /// # Errors
    /// When a partition exists with another number of replicas, or the cluster would have more than 50,000. If too few
    /// nodes run, the error is `TimedOut`, and the call can be repeated.
    pub async fn ensure_partitions(
        &self,
        partitions: impl IntoIterator<Item = u64>,
        replicas: usize,
    ) -> Result<()> {
        let ids = Vec::from_iter(partitions.into_iter().take(PARTITIONS_MAX + 1));
        if replicas == 0 || ids.len() > PARTITIONS_MAX {
            let why =
                format!("a cluster can have {PARTITIONS_MAX} partitions, each with one replica or more");
            return Err(Error::new(ErrorKind::Invalid, why));
        }
        let ids = Vec::from_iter(BTreeSet::from_iter(ids));
        let CoordinatorShared { agent, waits_for, .. } = &*self.0.shared;
        let why = || {
            let view = agent.view();
            if !agent.has_joined(&view) {
                return format!(
                    "node {} has not joined its cluster: {}",
                    agent.settings.node,
                    waits_for.borrow()
                );
            }
            let live = view.nodes.keys().filter(|node| view.is_live(**node)).count();
            format!(
                "the partitions are not ready: {live} nodes run, for {replicas} replicas whose logs must open"
            )
        };
        self.in_time(agent.ensure_partitions(&ids, replicas, self.0.seeds), why).await
    }

    /// Appends entries of up to 4 MiB each. Returns the offset of the first, once all in-sync replicas have them.
    ///
    /// # Errors
    /// When this node does not lead, and then [`Error::leader`] names the node that does, if one is known. Also when too
    /// few replicas are in sync, the log fails, or the time is over. [`Error::outcome`] says whether the entries may be
    /// committed all the same.
    pub async fn append(&self, partition: u64, payloads: Vec<Bytes>) -> Result<u64> {
        let why =
            || format!("the append to partition {partition} is not committed: check that most nodes run");
        self.in_time(self.0.shared.agent.append(partition, payloads), why).await
    }

    /// Returns committed entries from `from` on, as soon as there are some. Any replica serves this.
    ///
    /// # Errors
    /// When this node has no open replica, or its log fails or no longer has the entry.
    pub async fn read(&self, partition: u64, from: u64, bytes_max: usize) -> Result<Vec<Entry>> {
        self.unless_ended(self.0.shared.agent.read(partition, from, bytes_max)).await
    }

    /// Has all replicas delete their entries before `offset`, also those that are down now. The last committed entry
    /// stays. The logs need [`Log::start`], [`Log::start_at`] and [`Log::delete_before`].
    ///
    /// # Errors
    /// When this node has no open replica, `offset` is above its high watermark, or its log fails or cannot delete.
    pub async fn trim(&self, partition: u64, offset: u64) -> Result<()> {
        let why = || format!("partition {partition} is not trimmed: check that most nodes run");
        self.in_time(self.0.shared.agent.trim(partition, offset), why).await
    }

    /// Lets this node's replica, which stands with [`Fault::LeaderLacks`], truncate the entries that its leader lacks.
    ///
    /// # Errors
    /// When the replica does not stand for that reason.
    pub fn accept_loss(&self, partition: u64) -> Result<()> {
        self.0.shared.agent.manager.accept_loss(partition)
    }

    /// Returns a partition, if this node has heard of it.
    pub fn status(&self, partition: u64) -> Option<PartitionStatus> {
        self.0.shared.agent.view().partitions.get(&partition).map(|record| self.status_of(partition, record))
    }

    fn status_of(&self, partition: u64, record: &PartitionRecord) -> PartitionStatus {
        let PartitionRecord { leader, epoch, replicas, isr, elr, .. } = record.clone();
        let progress = self.0.shared.agent.manager.progress(partition);
        let high_watermark = progress.as_ref().map(|progress| progress.high_watermark);
        let fault = progress.and_then(|progress| progress.fault);
        PartitionStatus { partition, leader, epoch, replicas, isr, elr, high_watermark, fault }
    }

    /// Waits until partitions have been created or got another leader or ISR, and returns those. `seen` begins at 0, and
    /// notes how far the caller has come.
    ///
    /// # Errors
    /// When the node has stopped, for example because its Raft store has failed.
    pub async fn changes(&self, seen: &mut u64) -> Result<Vec<PartitionStatus>> {
        let agent = &self.0.shared.agent;
        let is_new = |record: &PartitionRecord| record.changed > *seen;
        let mut looked = *seen;
        let changed = agent.until(|view| {
            let is_newer = std::mem::replace(&mut looked, view.revision) != view.revision;
            is_newer && view.partitions.values().any(is_new)
        });
        self.unless_ended(async {
            changed.await;
            Ok(())
        })
        .await?;
        let view = agent.view();
        let changed = view.partitions.iter().filter(|(_, record)| is_new(record));
        let all = changed.map(|(partition, record)| self.status_of(*partition, record)).collect();
        *seen = view.revision;
        Ok(all)
    }

    /// Hands over what this node leads, drops its logs, and frees its folder. Drop all clones to free its ports.
    ///
    /// # Errors
    /// When a log hangs, or the Raft store has failed.
    pub async fn shutdown(self) -> Result<()> {
        let CoordinatorShared { agent, peers, store, .. } = &*self.0.shared;
        if agent.has_joined(&agent.view()) && self.0.ending.error.get().is_none() {
            // Otherwise the others find this node dead.
            let _ = timeout(HANDOVER_TIMEOUT, agent.fence_self()).await;
        }
        self.0.ending.end(stopped());
        self.0.driver.abort();
        peers.close();
        while !self.0.driver.is_finished() {
            tokio::task::yield_now().await;
        }
        let ids = Vec::from_iter(agent.view().partitions.keys().copied());
        let closed =
            timeout(self.0.timeout, join_all(ids.into_iter().map(|id| agent.manager.close(id)))).await;
        if let Some(store) = store.take() {
            store.shutdown().await?;
        }
        closed.map(drop).map_err(|_| Error::new(ErrorKind::TimedOut, "a log hangs, and is still open"))
    }
}
