//! The replicas of one node, and their sessions with other nodes.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use highwater_base::handle::{Error, ErrorKind, Result};
use highwater_base::task::spawn_local;
use highwater_net::body::{open, schema_of, seal};
use highwater_net::{Incoming, Network};
use highwater_shards::ids::NodeId;
use tokio::task::AbortHandle;

use crate::follow::follow;
use crate::link::LeaderLink;
use crate::log::{Entry, Log};
use crate::partition::{ManagedReplica, failed};
use crate::replica_state::{Assignment, Fault, NO_LEADER, Progress};
use crate::serve::{FollowerSession, serve_single};
use crate::wire::{BYTES_MAX, EntriesRequest, SESSION, SINGLE, SessionRequest, SessionResponse};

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
    leaders: RefCell<BTreeMap<NodeId, LinkTask<N>>>,
    followers: RefCell<BTreeMap<NodeId, FollowerSession>>,
}

struct LinkTask<N> {
    link: Rc<LeaderLink<N>>,
    task: AbortHandle,
}

impl<L, N> Clone for Manager<L, N> {
    fn clone(&self) -> Self {
        Self(Rc::clone(&self.0))
    }
}

impl<L, N> Drop for ManagerShared<L, N> {
    fn drop(&mut self) {
        self.partitions.get_mut().values().for_each(|replica| replica.close());
        self.leaders.get_mut().values().for_each(|leader| leader.task.abort());
    }
}

impl<L: Log, N: Network> Manager<L, N> {
    /// Returns a manager without replicas. A follower that is behind for `lag_max` is proposed out of the ISR. A log
    /// hangs if one of its methods takes half of that time.
    pub fn new(node: NodeId, network: N, lag_max: Duration) -> Self {
        let (partitions, leaders, followers) = Default::default();
        Self(Rc::new(ManagerShared { node, network, lag_max, partitions, leaders, followers }))
    }

    pub(crate) fn partition(&self, id: u64) -> Result<Rc<ManagedReplica<L>>> {
        let unknown = || {
            Error::new(ErrorKind::Unknown, format!("node {} has no replica of partition {id}", self.0.node))
        };
        self.0.partitions.borrow().get(&id).cloned().ok_or_else(unknown)
    }

    fn follow(&self, replica: &Rc<ManagedReplica<L>>) {
        let (leader, epoch) = replica.look(|of| (of.progress.assignment.leader, of.epoch()));
        if leader == self.0.node || leader == NO_LEADER {
            return;
        }
        let mut leaders = self.0.leaders.borrow_mut();
        let LinkTask { link, .. } = leaders.entry(leader).or_insert_with(|| {
            let link = Rc::new(LeaderLink::new(self.0.network.clone(), leader));
            LinkTask { task: spawn_local(Rc::clone(&link).run()).abort_handle(), link }
        });
        spawn_local(follow(Rc::clone(replica), Rc::clone(link), epoch));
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
        let replica = Rc::new(ManagedReplica::new(id, log, self.0.node, self.0.lag_max, assignment));
        self.follow(&replica);
        self.0.partitions.borrow_mut().insert(id, replica);
        Ok(())
    }

    /// Ends a replica. Its log is not changed after this returns.
    pub async fn close(&self, id: u64) {
        let Some(replica) = self.0.partitions.borrow_mut().remove(&id) else { return };
        replica.close();
        replica.release_log().await;
    }

    /// Takes an assignment that the program has committed, without waiting for the log. One that is not newer is ignored.
    ///
    /// # Errors
    /// When the partition is not open.
    pub async fn assign(&self, id: u64, assignment: Assignment) -> Result<()> {
        let replica = self.partition(id)?;
        if replica.change(|of, now| of.assign(now, assignment)) {
            self.follow(&replica);
        }
        Ok(())
    }

    /// Waits until leaders on this node want other assignments, and returns those. Commit each only if the committed one
    /// is its predecessor, by version. It comes again until a newer one is assigned.
    ///
    /// A leader proposes other in-sync replicas, but never fewer than `isr_min`. If its log fails or hangs, it proposes
    /// another leader.
    pub async fn proposals(&self) -> Vec<(u64, Assignment)> {
        loop {
            tokio::time::sleep(PROPOSE_EVERY).await;
            let partitions = self.0.partitions.borrow();
            let led = partitions.values().filter(|replica| replica.look(|of| of.is_leader()));
            let all = Vec::from_iter(
                led.filter_map(|replica| Some((replica.id, replica.change(|of, now| of.proposal(now))?))),
            );
            if !all.is_empty() {
                return all;
            }
        }
    }

    /// Answers a call of the kind [`KIND`](crate::KIND) from another node's manager.
    pub fn serve(&self, call: Incoming) {
        if schema_of(&call.body) == Some(SINGLE.schema) {
            let fetch = open::<EntriesRequest>(SINGLE, &call.body).map_err(Error::other);
            return match fetch.and_then(|fetch| Ok((self.partition(fetch.partition)?, fetch))) {
                Ok((replica, fetch)) => drop(spawn_local(serve_single(replica, fetch, call))),
                Err(error) => call.refuse(&error.to_string()),
            };
        }
        let mut followers = self.0.followers.borrow_mut();
        match open(SESSION, &call.body) {
            Ok(SessionRequest::Open) => {
                let number = followers.get(&call.from).map_or(0, |last| last.number + 1);
                followers.insert(call.from, FollowerSession::new(number));
                call.answer(seal(SESSION, &number).into());
            }
            Ok(SessionRequest::Poll { number, earlier, fetches }) => {
                let Some(session) =
                    followers.get_mut(&call.from).filter(|session| session.is_continued_by(number, earlier))
                else {
                    return call.answer(seal::<SessionResponse>(SESSION, &None).into());
                };
                for fetch in fetches {
                    session.add(call.from, fetch, self.partition(fetch.1.partition));
                }
                session.poll(call);
            }
            Err(error) => call.refuse(&error.to_string()),
        }
    }

    /// Appends entries of up to 4 MiB each. Returns the offset of the first, once all in-sync replicas have them.
    /// Appends that wait at the same time share one [`Log::append`].
    ///
    /// # Errors
    /// When this node does not lead, too few replicas are in sync, or the log fails or hangs. [`Error::outcome`] says
    /// whether the entries may be committed all the same.
    pub async fn append(&self, id: u64, payloads: Vec<Bytes>) -> Result<u64> {
        if payloads.iter().any(|payload| payload.len() > BYTES_MAX) {
            return Err(Error::new(ErrorKind::Invalid, format!("partition {id}: an entry may have 4 MiB")));
        }
        self.partition(id)?.append(payloads).await
    }

    /// Returns committed entries from `from` on, as soon as there are some. Any replica serves this.
    ///
    /// # Errors
    /// When the partition is not open, or the log fails, hangs or no longer has the entry.
    pub async fn read(&self, id: u64, from: u64, bytes_max: usize) -> Result<Vec<Entry>> {
        let replica = self.partition(id)?;
        let missing =
            || Error::new(ErrorKind::Unknown, format!("this replica of partition {id} has no offset {from}"));
        loop {
            replica.until(|of| of.progress.high_watermark > from).await;
            let locked = Rc::clone(&replica);
            let read = replica.with_log(async move |log| {
                // The log may have started again meanwhile.
                let committed = locked.look(|of| of.progress.high_watermark).saturating_sub(from);
                let mut entries = log.read(from, bytes_max).await?;
                entries.iter_mut().for_each(|entries| entries.truncate(committed as usize));
                Ok(entries)
            });
            match replica.as_long_as(|of| of.progress.fault != Some(Fault::Hangs), read).await {
                Some(Ok(Some(entries))) if entries.is_empty() => {}
                Some(Ok(entries)) => return entries.ok_or_else(missing),
                Some(Err(error)) => return Err(failed(id, &error)),
                None if replica.look(|of| of.is_closed) => return Err(missing()),
                None => {
                    let why =
                        format!("the log of partition {id} hangs on this node: read from another replica");
                    return Err(Error::new(ErrorKind::NotAvailable, why));
                }
            }
        }
    }

    /// Has this node's log delete its entries before `offset`, with [`Log::delete_before`]. The last committed entry
    /// stays, since logs are compared by it.
    ///
    /// # Errors
    /// When the partition is not open, `offset` is above the high watermark, or the log fails or cannot delete.
    pub async fn trim(&self, id: u64, offset: u64) -> Result<()> {
        let replica = self.partition(id)?;
        let high_watermark = replica.look(|of| of.progress.high_watermark);
        if offset > high_watermark {
            let why = format!(
                "partition {id} cannot be trimmed to {offset}: its high watermark is {high_watermark}"
            );
            return Err(Error::new(ErrorKind::Invalid, why));
        }
        let locked = Rc::clone(&replica);
        let trimmed = replica.with_log(async move |log| {
            let offset = offset.min(locked.look(|of| of.progress.high_watermark).saturating_sub(1));
            if offset > log.start() { log.delete_before(offset).await } else { Ok(()) }
        });
        trimmed.await.map_err(|error| match error.kind() {
            io::ErrorKind::Unsupported => Error::new(ErrorKind::Invalid, format!("partition {id}: {error}")),
            _ => failed(id, &error),
        })
    }

    /// Lets a replica that stands with [`Fault::LeaderLacks`] truncate the committed entries that its leader lacks.
    ///
    /// # Errors
    /// When the partition is not open, or its replica does not stand for that reason.
    pub fn accept_loss(&self, id: u64) -> Result<()> {
        self.partition(id)?.change(|of, _| {
            let Some(Fault::LeaderLacks(offset)) = of.progress.fault else {
                return Err(Error::new(
                    ErrorKind::Invalid,
                    format!("this replica of partition {id} knows of no loss"),
                ));
            };
            highwater_base::warn!("partition {id}: giving up the committed entries from offset {offset} on");
            of.progress.high_watermark = of.progress.high_watermark.min(offset);
            of.progress.fault = None;
            Ok(())
        })
    }

    /// Returns a replica's ISR, epoch, high watermark and fault, if the partition is open.
    pub fn progress(&self, id: u64) -> Option<Progress> {
        self.partition(id).ok().map(|replica| replica.look(|of| of.progress.clone()))
    }
}
