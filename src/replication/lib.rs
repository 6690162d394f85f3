//! Replicates logs that your program stores itself, without a node of the engine.
//!
//! You implement [`Log`], and decide who leads. A [`Manager`] on each node runs the follower fetchers over a
//! [`Network`], truncates logs that have diverged, tracks the in-sync replicas, and moves the high watermark. It runs on
//! one thread, inside a tokio `LocalSet`.
//!
//! ```
//! use std::io;
//! use std::time::Duration;
//!
//! use highwater::net::auth::Secret;
//! use highwater::net::peers::{Config, Peers};
//! use highwater::replication::{Assignment, Entry, Log, Manager};
//! use highwater::shards::ids::NodeId;
//!
//! #[derive(Default)]
//! struct InMemory(Vec<Entry>);
//!
//! impl Log for InMemory {
//!     fn end(&self) -> u64 {
//!         self.0.len() as u64
//!     }
//!     async fn append(&mut self, entries: &[Entry]) -> io::Result<()> {
//!         Ok(self.0.extend_from_slice(entries))
//!     }
//!     async fn read(&mut self, from: u64, _bytes_max: usize) -> io::Result<Vec<Entry>> {
//!         Ok(vec![self.0[from as usize].clone()])
//!     }
//!     async fn truncate(&mut self, end: u64) -> io::Result<()> {
//!         Ok(self.0.truncate(end as usize))
//!     }
//! }
//!
//! let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
//! tokio::task::LocalSet::new().block_on(&runtime, async {
//!     let (nodes, mut networks, mut managers) = (vec![NodeId(1), NodeId(2)], Vec::new(), Vec::new());
//!     for node in nodes.clone() {
//!         let secret = Secret::new(b"16 bytes or more of secret")?;
//!         let (peers, mut calls, at) = Peers::bind(Config::default(), secret, node, "127.0.0.1:0".parse()?).await?;
//!         let manager = Manager::new(node, peers.clone(), Duration::from_secs(10));
//!         let serving = manager.clone();
//!         tokio::task::spawn_local(async move {
//!             while let Some(call) = calls.recv().await {
//!                 serving.serve(call);
//!             }
//!         });
//!         networks.push((node, at, peers));
//!         managers.push(manager);
//!     }
//!     networks[0].2.set_peer(networks[1].0, networks[1].1.clone());
//!     networks[1].2.set_peer(networks[0].0, networks[0].1.clone());
//!
//!     let first = Assignment::new(nodes, 1);
//!     for manager in &managers {
//!         manager.open(7, InMemory::default(), first.clone())?;
//!     }
//!     assert_eq!(managers[0].append(7, vec!["filled".into()]).await?, 0);
//!
//!     // Node 1 has died. Your program commits the next assignment, and node 2 has the entry.
//!     managers[1].assign(7, first.without(NodeId(1)).expect("node 2 is in sync")).await?;
//!     assert_eq!(managers[1].read(7, 0, 1 << 20).await?[0].payload, "filled");
//!     Ok::<(), Box<dyn std::error::Error>>(())
//! })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod fetch;
mod log;
mod partition;
mod replica_state;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use highwater_base::task::spawn_local;
use highwater_shards::ids::NodeId;

pub use self::fetch::KIND;
use self::fetch::{BYTES_MAX, EntriesRequest, SCHEMA};
pub use self::log::{Entry, Log};
use self::partition::{ManagedReplica, now};
use self::replica_state::StandaloneReplicaState;
pub use self::replica_state::{Assignment, Progress};
use highwater_base::handle::{Error, ErrorKind, Result};
use highwater_net::body::{open, seal};
use highwater_net::{Incoming, Network};

const PROPOSE_EVERY: Duration = Duration::from_millis(100);

/// The replicas of one node, each under a number that is the same on all nodes. Clones are the same manager. Its replicas
/// stop when the last one is dropped.
#[non_exhaustive]
#[doc(alias = "ReplicationManager")]
pub struct Manager<L, N>(Rc<ManagerShared<L, N>>);

struct ManagerShared<L, N> {
    node: NodeId,
    network: N,
    lag_max: Duration,
    partitions: RefCell<BTreeMap<u64, Rc<ManagedReplica<L>>>>,
}

impl<L, N> Clone for Manager<L, N> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<L, N> Drop for ManagerShared<L, N> {
    fn drop(&mut self) {
        self.partitions
            .get_mut()
            .values()
            .for_each(|partition| partition.change(|_| partition.is_closed.set(true)));
    }
}

impl<L: Log, N: Network> Manager<L, N> {
    /// Returns a manager without replicas. A follower that is behind for `lag_max` is proposed out of the ISR.
    pub fn new(node: NodeId, network: N, lag_max: Duration) -> Self {
        Self(Rc::new(ManagerShared { node, network, lag_max, partitions: RefCell::default() }))
    }

    fn partition(&self, id: u64) -> Result<Rc<ManagedReplica<L>>> {
        let unknown = || {
            Error::new(ErrorKind::Unknown, format!("node {} has no replica of partition {id}", self.0.node))
        };
        self.0.partitions.borrow().get(&id).cloned().ok_or_else(unknown)
    }

    fn follow(&self, id: u64, partition: &Rc<ManagedReplica<L>>) {
        let (leader, epoch) =
            partition.look(|of| (of.progress.assignment.leader, of.progress.assignment.epoch));
        if leader != self.0.node {
            spawn_local(fetch::follow(self.0.network.clone(), id, Rc::clone(partition), leader, epoch));
        }
    }

    /// Begins to lead or follow a partition with this log.
    ///
    /// A leader that restarts needs a new epoch first, unless its log has kept all that it was given; see
    /// [`Assignment::without`].
    ///
    /// # Errors
    /// When the partition is open already.
    pub fn open(&self, id: u64, log: L, assignment: Assignment) -> Result<()> {
        if self.partition(id).is_ok() {
            return Err(Error::new(ErrorKind::Exists, format!("partition {id} is open already")));
        }
        let state = StandaloneReplicaState::new(now(), self.0.node, assignment, log.end(), log.start());
        let partition = Rc::new(ManagedReplica::new(log, state));
        self.follow(id, &partition);
        self.0.partitions.borrow_mut().insert(id, partition);
        Ok(())
    }

    /// Ends a replica. Its log is not changed after this returns.
    pub async fn close(&self, id: u64) {
        let Some(partition) = self.0.partitions.borrow_mut().remove(&id) else { return };
        partition.change(|_| partition.is_closed.set(true));
        drop(partition.log.lock().await);
    }

    /// Takes an assignment that the program has committed. One that is not newer is ignored.
    ///
    /// # Errors
    /// When the partition is not open.
    pub async fn assign(&self, id: u64, assignment: Assignment) -> Result<()> {
        let partition = self.partition(id)?;
        let _log = partition.log.lock().await;
        if partition.change(|of| of.assign(now(), self.0.node, assignment)) {
            self.follow(id, &partition);
        }
        Ok(())
    }

    /// Waits until leaders on this node want other in-sync replicas, and returns the assignments for that. Commit each
    /// only if the committed one is its predecessor, by version. It comes again until a newer one is assigned.
    pub async fn proposals(&self) -> Vec<(u64, Assignment)> {
        loop {
            tokio::time::sleep(PROPOSE_EVERY).await;
            let wanted = |(id, partition): (&u64, &Rc<ManagedReplica<L>>)| {
                Some((*id, partition.change(|of| of.proposal(now(), self.0.lag_max))?))
            };
            let all: Vec<_> = self.0.partitions.borrow().iter().filter_map(wanted).collect();
            if !all.is_empty() {
                return all;
            }
        }
    }

    /// Answers a call of the kind [`KIND`] from another node's manager.
    pub fn serve(&self, call: Incoming) {
        let fetch = open::<EntriesRequest>(SCHEMA, &call.body).map_err(|error| error.to_string());
        match fetch.and_then(|fetch| {
            Ok((self.partition(fetch.partition).map_err(|error| error.to_string())?, fetch))
        }) {
            Ok((partition, fetch)) => drop(spawn_local(async move {
                match fetch::serve(&partition, call.from, &fetch).await {
                    Ok(fetched) => call.answer(seal(SCHEMA, &fetched).into()),
                    Err(error) => call.refuse(&error.to_string()),
                }
            })),
            Err(why) => call.refuse(&why),
        }
    }

    /// Appends entries of up to 4 MiB each. Returns the offset of the first, once all in-sync replicas have them.
    ///
    /// # Errors
    /// When this node does not lead, too few replicas are in sync, or the log fails. [`Error::outcome`] says whether
    /// the entries may be committed all the same.
    pub async fn append(&self, id: u64, payloads: Vec<Bytes>) -> Result<u64> {
        if payloads.iter().any(|payload| payload.len() > BYTES_MAX) {
            return Err(Error::new(ErrorKind::Invalid, format!("partition {id}: an entry may have 4 MiB")));
        }
        // A task of its own lets the log finish, even if the caller gives up.
        let appended = spawn_local(append(id, self.partition(id)?, payloads));
        appended.await.unwrap_or_else(|_| Err(Error::stopped().unknown()))
    }

    /// Returns committed entries from `from` on, as soon as there are some. Any replica serves this.
    ///
    /// # Errors
    /// When the partition is not open, or the log fails or no longer has the entry.
    pub async fn read(&self, id: u64, from: u64, bytes_max: usize) -> Result<Vec<Entry>> {
        let partition = self.partition(id)?;
        partition.until(|of| of.high_watermark > from).await;
        let read = spawn_local(async move {
            let mut log = partition.log.lock().await;
            if partition.is_closed.get() || from < log.start() {
                return Err(Error::new(
                    ErrorKind::Unknown,
                    format!("this replica of partition {id} has no offset {from}"),
                ));
            }
            let mut entries = log.read(from, bytes_max).await.map_err(|error| failed(id, &error))?;
            entries.truncate((partition.look(|of| of.progress.high_watermark) - from) as usize);
            Ok(entries)
        });
        read.await.unwrap_or_else(|_| Err(Error::stopped()))
    }

    /// Returns a replica's ISR, epoch and high watermark, if the partition is open.
    pub fn progress(&self, id: u64) -> Option<Progress> {
        self.partition(id).ok().map(|partition| partition.look(|of| of.progress.clone()))
    }
}

fn failed(id: u64, error: &std::io::Error) -> Error {
    Error::new(ErrorKind::Damaged, format!("the log of partition {id} has failed: {error}"))
}

async fn append<L: Log>(id: u64, partition: Rc<ManagedReplica<L>>, payloads: Vec<Bytes>) -> Result<u64> {
    let mut log = partition.log.lock().await;
    let (epoch, first) = (partition.look(|of| of.progress.assignment.epoch), log.end());
    let obstacle = || {
        partition.look(|of| match of.progress.assignment.leader {
            leader if partition.is_closed.get() || !of.leads_in(epoch) => {
                Err(Error::new(ErrorKind::NotAvailable, format!("node {leader} leads partition {id} now"))
                    .led_by(Some(leader)))
            }
            _ if !of.has_enough_replicas() => Err(Error::new(
                ErrorKind::NotEnoughReplicas,
                format!("too few replicas of partition {id} are in sync"),
            )),
            _ => Ok(()),
        })
    };
    obstacle()?;
    let appended =
        log.append(&Vec::from_iter(payloads.into_iter().map(|payload| Entry { epoch, payload }))).await;
    let end = log.end();
    partition.change(|of| of.on_end(now(), end));
    drop(log);
    appended.map_err(|error| failed(id, &error).unknown())?;
    partition.until(|of| of.high_watermark >= end || obstacle().is_err()).await;
    // In a later epoch the high watermark may cover other entries at these offsets.
    let is_committed = partition.look(|of| of.leads_in(epoch) && of.progress.high_watermark >= end);
    if is_committed { Ok(first) } else { obstacle().map(|()| first).map_err(Error::unknown) }
}
