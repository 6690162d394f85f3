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
//!
//! The follower applies backpressure through flow-control credit:
//! - If its log cannot accept records, the leader gets no new credit.
//! - If its log is merely under load, the follower withholds part of the credit. The leader reserves scarce credit for
//!   in-sync replicas, so catch-up slows down but producers are not delayed.

mod log_info;
mod receiving;
mod stale;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use super::{ReplicationTimer, ShardReplication, UnhandledFrames};
use crate::front::CloseReason;
use crate::ids::{ConnId, LeaderEpoch, Map, NodeId, Offset, ShardId};
use crate::log::Slot;
use crate::log::journal::Marker;
use crate::mail::ReadEnds;
use crate::partition::Partition;
use crate::partition::follower::Follower;
use crate::shard::io::ReplicationOutput;
use crate::shard::replicas::Replicas;
use crate::stream::{FromFollower, Handle, Hello, Subscribe};
use crate::time::Instant;

/// The remote node and shard of a replication connection.
pub(super) type LeaderLinkId = (NodeId, ShardId);

/// How many times in a row a follower may resubscribe without backoff, for example after truncating its log. The count
/// resets when records arrive.
const TRUNCATIONS_MAX: u32 = 64;

#[derive(Debug, Default)]
pub(super) struct FollowerSide {
    links: BTreeMap<LeaderLinkId, LeaderLink>,
    followed: Map<Slot, LeaderSubscription>,
    by_handle: Map<Handle, Slot>,
    last_handle: u32,
    /// Partitions for which this shard must send an acknowledgement to the leader.
    pub acks: Vec<Slot>,
    /// Links that may have to be opened or closed, or that have subscriptions to send.
    busy: BTreeSet<LeaderLinkId>,
    /// For logs that copy a compacted one, the checkpoint that says which tombstones they lack.
    pub removal_checkpoints: Map<Slot, u64>,
}

#[derive(Debug, Default)]
struct LeaderLink {
    state: LeaderLinkState,
    /// The number of failed dials and lost connections. It is reset when a subscription is accepted.
    tries: u32,
    /// Partitions that need a subscription as soon as the link is open.
    to_subscribe: BTreeSet<Slot>,
    /// `(retry time, partition)` for each subscription that is in backoff.
    later: BTreeSet<(Instant, Slot)>,
    /// Partitions with a pending or accepted subscription on this link.
    asked: BTreeSet<Slot>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum LeaderLinkState {
    #[default]
    Idle,
    /// The link is to be dialed again when its timer fires.
    Waiting,
    Dialing,
    Open(ConnId),
}

impl LeaderLink {
    fn is_needed(&self) -> bool {
        !(self.to_subscribe.is_empty() && self.later.is_empty() && self.asked.is_empty())
    }

    fn conn(&self) -> Option<ConnId> {
        match self.state {
            LeaderLinkState::Open(conn) => Some(conn),
            _ => None,
        }
    }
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
    /// The journal position of the mark that the log has reached `epoch_start`.
    join: Option<Marker>,
}

/// Unprocessed data received from a leader on one stream.
#[derive(Debug, Default)]
pub(super) struct InboundStream {
    pub frames: UnhandledFrames,
    /// The records that the log could not accept yet. They must be appended before `frames` are handled.
    stalled: Option<ReplicatedRecords>,
    /// Bytes of records that were received and not yet returned to the leader as flow-control credit.
    consumed: u32,
    /// Partitions whose acknowledgements are deferred because the stream has too many unsent bytes.
    pub deferred_acks: Vec<Slot>,
}

#[derive(Debug)]
struct ReplicatedRecords {
    handle: Handle,
    epoch: LeaderEpoch,
    ends: ReadEnds,
    batches: Bytes,
}

impl FollowerSide {
    pub fn is_quiet(&self) -> bool {
        self.acks.is_empty() && self.busy.is_empty()
    }
}

impl ShardReplication {
    /// Begins to follow a partition in the leader epoch of its assignment.
    pub fn follow(&mut self, replicas: &mut Replicas, slot: Slot) {
        let remembered = self.following.followed.get(&slot).map(|followed| followed.link);
        self.unfollow(slot);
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

    pub(super) fn link_of(&self, slot: Slot) -> Option<LeaderLinkId> {
        Some(self.following.followed.get(&slot)?.link)
    }

    pub(super) fn follow_over(&mut self, slot: Slot, link: LeaderLinkId) {
        let followed = LeaderSubscription {
            link,
            handle: None,
            is_accepted: false,
            owes_log_info: false,
            tries: 0,
            owes_ack: false,
            epoch_start: None,
            committed: Offset::ZERO,
            join: None,
        };
        let following = &mut self.following;
        following.followed.insert(slot, followed);
        following.links.entry(link).or_default().to_subscribe.insert(slot);
        following.busy.insert(link);
    }

    /// Stops following a partition.
    pub fn unfollow(&mut self, slot: Slot) {
        self.set_misses_tombstones(slot, false);
        let following = &mut self.following;
        let Some(followed) = following.followed.remove(&slot) else { return };
        let handle = followed.handle.inspect(|handle| {
            following.by_handle.remove(handle);
        });
        let Some(link) = following.links.get_mut(&followed.link) else { return };
        link.to_subscribe.remove(&slot);
        link.later.retain(|&(_, later)| later != slot);
        link.asked.remove(&slot);
        following.busy.insert(followed.link);
        let conn = link.conn();
        if let (Some(conn), Some(handle)) = (conn, handle)
            && let Some(encoder) = self.encoder_for(conn)
        {
            encoder.from_follower(FromFollower::Unsubscribe { handle });
        }
    }

    /// Returns the jittered backoff after `tries` failures.
    fn backoff(&mut self, tries: u32) -> Duration {
        let config = &self.config;
        let most = config.retry_min.saturating_mul(1 << tries.min(20)).min(config.retry_max);
        let nanos = u64::try_from(most.as_nanos()).unwrap_or(u64::MAX).max(2);
        Duration::from_nanos(nanos - self.random() % (nanos / 2))
    }

    /// Restarts a partition's subscription to its leader after a backoff. `at_once` skips the backoff, unless the
    /// subscription has been restarted too many times in a row.
    fn resubscribe(&mut self, slot: Slot, at_once: bool) {
        let following = &mut self.following;
        let Some(followed) = following.followed.get_mut(&slot) else { return };
        if let Some(handle) = followed.handle.take() {
            following.by_handle.remove(&handle);
        }
        followed.is_accepted = false;
        followed.tries += 1;
        let (tries, id) = (followed.tries, followed.link);
        let wait = (!at_once || tries > TRUNCATIONS_MAX).then(|| self.backoff(tries - 1));
        let following = &mut self.following;
        let Some(link) = following.links.get_mut(&id) else { return };
        link.asked.remove(&slot);
        match wait {
            Some(wait) => {
                link.later.insert((self.now + wait, slot));
            }
            None => {
                link.to_subscribe.insert(slot);
            }
        }
        following.busy.insert(id);
    }

    /// Services the connections to leaders that need attention. It opens missing connections, sends pending
    /// subscription requests, and closes unused connections.
    pub(super) fn service_links(&mut self, replicas: &mut Replicas) {
        if replicas.is_stopping {
            self.following.busy.clear();
        }
        while let Some(id) = self.following.busy.pop_first() {
            let Some(link) = self.following.links.get_mut(&id) else { continue };
            if !link.is_needed() {
                // A connection that is being made is not given up. When it opens, it is
                // used if the link is needed again, and closed otherwise.
                match link.state {
                    LeaderLinkState::Dialing => continue,
                    LeaderLinkState::Open(conn) => {
                        self.following.links.remove(&id);
                        self.close_stream(conn, CloseReason::Superseded);
                    }
                    LeaderLinkState::Idle | LeaderLinkState::Waiting => {
                        self.following.links.remove(&id);
                        self.timers.cancel(ReplicationTimer::Link(id.0, id.1));
                    }
                }
                continue;
            }
            match link.state {
                LeaderLinkState::Idle => {
                    link.state = LeaderLinkState::Dialing;
                    self.counters.dials += 1;
                    let (node, shard) = id;
                    self.outputs.push_back(ReplicationOutput::Dial { node, shard });
                }
                LeaderLinkState::Open(conn) => {
                    let to_subscribe = std::mem::take(&mut link.to_subscribe);
                    if let Some(&(due, _)) = link.later.first() {
                        self.timers.set(ReplicationTimer::Link(id.0, id.1), due);
                    }
                    for slot in to_subscribe {
                        self.subscribe(replicas, id, conn, slot);
                    }
                }
                LeaderLinkState::Waiting | LeaderLinkState::Dialing => {}
            }
        }
    }

    fn subscribe(&mut self, replicas: &mut Replicas, id: LeaderLinkId, conn: ConnId, slot: Slot) {
        let Some(partition) = replicas.partitions.get(slot) else { return };
        let Some(follower) = partition.follower() else { return };
        let (offset, last_epoch) = partition.position();
        let (partition, leader_epoch) = (partition.id, follower.epoch);
        let following = &mut self.following;
        following.last_handle = following.last_handle.checked_add(1).expect("fewer than 2^32 subscriptions");
        let handle = Handle(following.last_handle);
        let Some(followed) = following.followed.get_mut(&slot) else { return };
        followed.handle = Some(handle);
        following.by_handle.insert(handle, slot);
        if let Some(link) = following.links.get_mut(&id) {
            link.asked.insert(slot);
        }
        self.send_log_info(replicas, slot, (conn, handle));
        if let Some(encoder) = self.encoder_for(conn) {
            let ask = Subscribe { handle, partition, leader_epoch, offset, last_epoch };
            encoder.from_follower(FromFollower::Subscribe(ask));
        }
        self.flush_when_full(conn);
    }

    pub(super) fn on_link_open(&mut self, id: LeaderLinkId, conn: ConnId, hello: Hello) {
        let is_needed = self.following.links.get(&id).is_some_and(LeaderLink::is_needed);
        if !is_needed {
            self.following.links.remove(&id);
            return self.close_stream(conn, CloseReason::Superseded);
        }
        let bytes = self.config.stream_credit_bytes;
        if let Some(encoder) = self.encoder_for(conn) {
            encoder.from_follower(FromFollower::Hello(hello));
            encoder.from_follower(FromFollower::Credit { bytes });
        }
        if let Some(link) = self.following.links.get_mut(&id) {
            link.state = LeaderLinkState::Open(conn);
        }
        self.timers.cancel(ReplicationTimer::Link(id.0, id.1));
        self.following.busy.insert(id);
    }

    /// Handles a lost connection to a leader's shard. Schedules a reconnect, after which every partition replicated
    /// from that shard is requested again.
    pub(super) fn on_link_lost(&mut self, id: LeaderLinkId, conn: ConnId) {
        let following = &mut self.following;
        let Some(link) = following.links.get_mut(&id).filter(|link| link.conn() == Some(conn)) else {
            return;
        };
        let asked = std::mem::take(&mut link.asked);
        let later = std::mem::take(&mut link.later);
        for slot in asked.into_iter().chain(later.into_iter().map(|(_, slot)| slot)) {
            link.to_subscribe.insert(slot);
            if let Some(followed) = following.followed.get_mut(&slot) {
                followed.is_accepted = false;
                // An acknowledgement that was still owed is lost with the stream.
                followed.owes_ack = false;
                if let Some(handle) = followed.handle.take() {
                    following.by_handle.remove(&handle);
                }
            }
        }
        link.state = LeaderLinkState::Dialing;
        self.dial_later(id);
    }

    pub(super) fn on_dial_failed(&mut self, id: LeaderLinkId) {
        self.counters.dials_failed += 1;
        self.dial_later(id);
        if id.1 != ShardId(0)
            && let Some(link) = self.following.links.get(&id).filter(|link| link.conn().is_none())
        {
            let later = link.later.iter().map(|&(_, slot)| slot);
            for slot in link.to_subscribe.iter().copied().chain(later).collect::<Vec<_>>() {
                // The tries go on, so that a redirection back to this link is followed ever more slowly.
                let tries = self.following.followed.get(&slot).map_or(0, |followed| followed.tries);
                self.unfollow(slot);
                self.follow_over(slot, (id.0, ShardId(0)));
                self.following.followed.entry(slot).and_modify(|followed| followed.tries = tries);
            }
        }
    }

    fn dial_later(&mut self, id: LeaderLinkId) {
        let Some(link) = self.following.links.get_mut(&id) else { return };
        if link.state != LeaderLinkState::Dialing {
            return;
        }
        link.state = LeaderLinkState::Waiting;
        let tries = link.tries;
        link.tries = tries.saturating_add(1);
        let wait = self.backoff(tries);
        self.timers.set(ReplicationTimer::Link(id.0, id.1), self.now + wait);
    }

    /// Handles a link's retry timer: redials the link, or retries the subscriptions that are due.
    pub fn on_link_due(&mut self, id: LeaderLinkId) {
        let now = self.now;
        let following = &mut self.following;
        let Some(link) = following.links.get_mut(&id) else { return };
        if link.state == LeaderLinkState::Waiting {
            link.state = LeaderLinkState::Idle;
        }
        while let Some(&(due, slot)) = link.later.first()
            && due <= now
        {
            link.later.pop_first();
            link.to_subscribe.insert(slot);
        }
        following.busy.insert(id);
    }
}
