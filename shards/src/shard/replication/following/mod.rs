//! The follower's side of replication: connects to the leaders' shards, and subscribes to partitions.
//!
//! A *link* manages the connection to one remote shard, and reconnects with backoff. All partitions replicated from
//! that shard share the link. The link closes when no partition needs it.
//!
//! Only the leader's node knows which of its shards owns a partition. The follower subscribes at the last known owner,
//! or else at the shard with its own number, which placement prefers. A shard that is not the owner redirects the
//! follower. If a shard cannot be reached it may not exist, so the follower turns to the first.
//!
//! Each subscription has a handle that is never reused, and the leader's messages carry it. So the follower can drop
//! late messages for an earlier leader epoch or log position (rule R22 in `shards/README.md`).

mod links;
mod log_info;
mod receiving;
mod stale;

use bytes::Bytes;

pub(super) use self::links::LeaderLinkId;
use self::links::{LeaderLinks, LinkTask};
use super::core::ReplicationCore;
use super::repair::Repairs;
use crate::ids::{ConnId, LeaderEpoch, Map, Offset, ShardId};
use crate::log::Slot;
use crate::log::journal::Marker;
use crate::mail::ReadEnds;
use crate::partition::Partition;
use crate::partition::follower::Follower;
use crate::shard::replicas::ReplicaCore;
use crate::stream::{FromFollower, Handle, Hello, Subscribe};

/// How many times in a row a follower may resubscribe without backoff, for example after truncating its log. The count
/// resets when records arrive.
const TRUNCATIONS_MAX: u32 = 64;

/// The subscriptions of this shard to the leaders of the partitions that it follows.
#[derive(Debug)]
pub(super) struct Following {
    links: LeaderLinks,
    followed: Map<Slot, LeaderSubscription>,
    by_handle: Map<Handle, Slot>,
    last_handle: u32,
    /// Partitions for which this shard must send an acknowledgement to the leader.
    acks: Vec<Slot>,
    /// Partitions whose acknowledgements are deferred because their stream has too many unsent bytes.
    deferred_acks: Map<ConnId, Vec<Slot>>,
    /// The acknowledgements that were held for earlier journal writes have been released.
    released: Marker,
    /// The checkpoint that says which tombstones a copy of a compacted log lacks, or that a suspect log has caught up.
    awaited_checkpoints: Map<Slot, u64>,
}

/// A partition that this shard follows, and its subscription.
#[derive(Clone, Copy, Debug)]
struct LeaderSubscription {
    link: LeaderLinkId,
    /// The handle of the latest subscription, or `None` once that subscription has ended.
    handle: Option<Handle>,
    is_accepted: bool,
    /// Whether the log info has changed since it was last sent to the leader.
    owes_log_info: bool,
    tries: u32,
    /// Whether an acknowledgement of the partition's progress must still be sent.
    owes_ack: bool,
    /// Where the leader's epoch begins, if its release says so.
    epoch_start: Option<Offset>,
    /// The leader's high watermark when it accepted the subscription.
    committed: Offset,
}

/// Batches from a leader that have yet to be appended.
#[derive(Debug)]
pub(super) struct ReplicatedRecords {
    pub handle: Handle,
    pub epoch: LeaderEpoch,
    pub ends: ReadEnds,
    pub batches: Bytes,
}

impl Following {
    pub fn new(seed: u64) -> Self {
        Self {
            links: LeaderLinks::new(seed),
            followed: Map::default(),
            by_handle: Map::default(),
            last_handle: 0,
            acks: Vec::new(),
            deferred_acks: Map::default(),
            released: Marker(0),
            awaited_checkpoints: Map::default(),
        }
    }

    pub fn is_quiet(&self) -> bool {
        self.acks.is_empty() && self.links.is_quiet()
    }

    /// Begins to follow a partition in the leader epoch of its assignment.
    pub fn follow(
        &mut self,
        core: &mut ReplicationCore,
        repairs: &mut Repairs,
        replicas: &ReplicaCore,
        slot: Slot,
    ) {
        let remembered = self.followed.get(&slot).map(|followed| followed.link);
        self.unfollow(core, repairs, slot);
        let Some(&Follower { leader, .. }) = replicas.partitions.get(slot).and_then(Partition::follower)
        else {
            return;
        };
        if replicas.is_stopping {
            return;
        }
        let link = remembered.filter(|(node, _)| *node == leader).unwrap_or((leader, replicas.shard));
        self.follow_over(slot, link);
    }

    pub fn link_of(&self, slot: Slot) -> Option<LeaderLinkId> {
        Some(self.followed.get(&slot)?.link)
    }

    pub fn follow_over(&mut self, slot: Slot, link: LeaderLinkId) {
        let followed = LeaderSubscription {
            link,
            handle: None,
            is_accepted: false,
            owes_log_info: false,
            tries: 0,
            owes_ack: false,
            epoch_start: None,
            committed: Offset::ZERO,
        };
        self.followed.insert(slot, followed);
        self.links.add(link, slot, None);
    }

    /// Stops following a partition.
    pub fn unfollow(&mut self, core: &mut ReplicationCore, repairs: &mut Repairs, slot: Slot) {
        repairs.set_misses_tombstones(core, slot, false);
        let Some(followed) = self.followed.remove(&slot) else { return };
        let handle = followed.handle.inspect(|handle| {
            self.by_handle.remove(handle);
        });
        self.links.remove(followed.link, slot);
        if let (Some(conn), Some(handle)) = (self.links.conn(followed.link), handle) {
            unsubscribe(core, conn, handle);
        }
    }

    /// Restarts a partition's subscription to its leader after a backoff. `at_once` skips the backoff, unless the
    /// subscription has been restarted too many times in a row.
    fn resubscribe(&mut self, core: &ReplicationCore, slot: Slot, at_once: bool) {
        let Some(followed) = self.followed.get_mut(&slot) else { return };
        if let Some(handle) = followed.handle.take() {
            self.by_handle.remove(&handle);
        }
        followed.is_accepted = false;
        followed.tries += 1;
        let (tries, id) = (followed.tries, followed.link);
        let wait = (!at_once || tries > TRUNCATIONS_MAX).then(|| self.links.backoff(core, tries - 1));
        self.links.retry(id, slot, wait.map(|wait| core.now + wait));
    }

    /// Opens missing connections to leaders, and sends pending subscription requests. Returns a stream that is no longer
    /// used, which the caller closes. Call this until it returns `None`.
    pub fn service_links(
        &mut self,
        core: &mut ReplicationCore,
        repairs: &Repairs,
        replicas: &ReplicaCore,
    ) -> Option<ConnId> {
        if replicas.is_stopping {
            self.links.drop_tasks();
        }
        loop {
            match self.links.poll_task(core)? {
                LinkTask::Close(conn) => return Some(conn),
                LinkTask::Subscribe(id, conn, slots) => {
                    slots
                        .into_iter()
                        .for_each(|slot| self.subscribe(core, repairs, replicas, id, conn, slot));
                }
            }
        }
    }

    fn subscribe(
        &mut self,
        core: &mut ReplicationCore,
        repairs: &Repairs,
        replicas: &ReplicaCore,
        id: LeaderLinkId,
        conn: ConnId,
        slot: Slot,
    ) {
        let Some(partition) = replicas.partitions.get(slot) else { return };
        let Some(follower) = partition.follower() else { return };
        let (offset, last_epoch) = partition.position();
        let (partition, leader_epoch) = (partition.id, follower.epoch);
        self.last_handle = self.last_handle.checked_add(1).expect("fewer than 2^32 subscriptions");
        let handle = Handle(self.last_handle);
        let Some(followed) = self.followed.get_mut(&slot) else { return };
        followed.handle = Some(handle);
        let before = self.by_handle.insert(handle, slot);
        assert!(before.is_none(), "a handle is never used twice");
        self.links.on_subscribed(id, slot);
        self.send_log_info(core, repairs, replicas, slot, (conn, handle));
        if let Some(encoder) = core.streams.encoder_for(conn) {
            let ask = Subscribe { handle, partition, leader_epoch, offset, last_epoch };
            encoder.from_follower(FromFollower::Subscribe(ask));
        }
        core.flush_when_full(conn);
    }

    /// Greets a leader's shard. Returns `false` if no partition needs the stream any more.
    pub fn on_link_open(
        &mut self,
        core: &mut ReplicationCore,
        id: LeaderLinkId,
        conn: ConnId,
        hello: Hello,
    ) -> bool {
        let is_needed = self.links.on_open(core, id, conn);
        if is_needed && let Some(encoder) = core.streams.encoder_for(conn) {
            encoder.from_follower(FromFollower::Hello(hello));
            encoder.from_follower(FromFollower::Credit { bytes: core.config.stream_credit_bytes });
        }
        is_needed
    }

    /// Handles a lost connection to a leader's shard. Schedules a reconnect, after which every partition replicated
    /// from that shard is requested again.
    pub fn on_link_lost(&mut self, core: &mut ReplicationCore, id: LeaderLinkId, conn: ConnId) {
        // A partition that has left the link meanwhile would owe its acknowledgement for ever, and send no other.
        self.on_sent(conn);
        for slot in self.links.on_lost(core, id, conn) {
            if let Some(followed) = self.followed.get_mut(&slot) {
                followed.is_accepted = false;
                // An acknowledgement that was still owed is lost with the stream.
                followed.owes_ack = false;
                if let Some(handle) = followed.handle.take() {
                    self.by_handle.remove(&handle);
                }
            }
        }
    }

    pub fn on_dial_failed(&mut self, core: &mut ReplicationCore, repairs: &mut Repairs, id: LeaderLinkId) {
        core.counters.dials_failed += 1;
        self.links.dial_later(core, id);
        if id.1 != ShardId(0) {
            for slot in self.links.waiting(id) {
                // The tries go on, so that a redirection back to this link is followed ever more slowly.
                let tries = self.followed.get(&slot).map_or(0, |followed| followed.tries);
                self.unfollow(core, repairs, slot);
                self.follow_over(slot, (id.0, ShardId(0)));
                self.followed.entry(slot).and_modify(|followed| followed.tries = tries);
            }
        }
    }

    pub fn on_link_due(&mut self, core: &ReplicationCore, id: LeaderLinkId) {
        self.links.on_due(core.now, id);
    }
}

fn unsubscribe(core: &mut ReplicationCore, conn: ConnId, handle: Handle) {
    if let Some(encoder) = core.streams.encoder_for(conn) {
        encoder.from_follower(FromFollower::Unsubscribe { handle });
    }
}
