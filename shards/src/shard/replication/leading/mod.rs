//! The leader's side of replication: pushes records and high watermarks to followers.
//!
//! A *stream* is the connection to one remote shard. It carries one *subscription* per partition, which tracks the
//! follower's position in that log. A stream pauses when it has no flow-control credit or too many unsent bytes.
//!
//! In-sync followers are served first. They get records from memory, in parallel with the leader's journal write.
//! Partitions take turns of limited size.
//!
//! Followers outside the ISR catch up with the remaining capacity, from segments if necessary:
//! - Few catch-up bytes may be in flight, because new records queue behind them in the follower's journal.
//! - A follower under load slows its catch-up further (see [`super::inbound`]).
//! - To prevent starvation, an occasional send ignores the in-flight limit.
//! - The limit rises while a follower's lag does not shrink, at the cost of produce latency (see [`urgency`]).

mod in_flight;
mod offsets;
mod sending;
mod silence;
mod throttle;
mod urgency;

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use litemap::LiteMap;

use self::in_flight::CatchUpInFlight;
use self::silence::StreamSilence;
use self::throttle::CatchUpRates;
use self::urgency::CatchUpUrgency;
use super::CATCH_UP_SHARE;
use super::core::ReplicationCore;
use super::log_lines::LogLineKind;
use super::peers::Peers;
use super::streams::{ConnSet, StreamPeer};
use crate::ids::{ConnId, LeaderEpoch, Map, NodeId, Offset};
use crate::log::Slot;
use crate::mail::{Durability, ReadEnds};
use crate::marks::{self, RareBranch};
use crate::observation::{self, micros};
use crate::partition::isr::Ends;
use crate::partition::leader::SubscribeOutcome;
use crate::partition::{Member as Subscriber, Partition};
use crate::shard::replicas::ReplicaCore;
use crate::stats::{FollowerStats, Latencies};
use crate::stream::{Ack, FromLeader, Handle, Refusal, ReplicaLogInfo, StreamError, Subscribe};
use crate::time::Instant;

/// The interval between sends to followers outside the ISR once their limit on bytes in flight is reached. These extra
/// sends prevent starvation.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(50);

/// The subscriptions of other nodes to the partitions that this shard leads.
#[derive(Debug, Default)]
pub(super) struct Leading {
    /// The streams that peers have dialed, until they are gone.
    outbound: Map<ConnId, OutboundStream>,
    /// The subscriptions to each partition. No list is empty.
    subscribers: Map<Slot, Vec<Subscriber>>,
    /// The connections whose followers are owed a new high watermark or log start offset. `ReplicationTimer::Watermarks` sends any
    /// update that is still owed when it fires.
    watermarks_owed: ConnSet,
    /// The replica that is about to leave the shard, and takes no new subscriptions.
    frozen: Option<Slot>,
    rates: CatchUpRates,
    /// The subscriptions that a throttle has paused.
    throttled: Vec<(ConnId, Handle)>,
    /// The acknowledgement latencies of in-sync followers, by node.
    ack_latencies: LiteMap<NodeId, Latencies>,
    /// Buffers for the batches to send and for the watermarks that are owed, which are empty between calls.
    batches: Vec<Bytes>,
    owed: Vec<(Handle, ReadEnds)>,
}

/// A follower's progress, which its partition has taken.
#[derive(Clone, Copy, Debug)]
pub(super) struct FollowerProgress {
    pub slot: Slot,
    /// Whether it may call for an ISR proposal.
    pub may_change_isr: bool,
}

/// The leader's side of one stream: the remote shard's subscriptions and the flow-control state.
#[derive(Debug)]
struct OutboundStream {
    peer: StreamPeer,
    /// The subscriptions by handle. There is at most one for each partition of this shard.
    subs: Map<Handle, FollowerSubscription>,
    /// The remaining flow-control credit, in record bytes. It goes negative if the last batch overdraws it.
    credit: i64,
    /// The size of the first credit grant that the follower sent. `credit` never exceeds it.
    window: i64,
    /// The in-sync follower replicas that wait to be sent records, in serving order. Each is listed at most once
    /// across `ready` and `behind`.
    ready: VecDeque<Handle>,
    /// Subscriptions that have records to send to followers outside the ISR.
    behind: VecDeque<Handle>,
    /// When this connection last served a follower outside the ISR. Used to throttle catch-up traffic.
    last_catch_up_send: Instant,
    /// The unacknowledged bytes sent to followers outside the ISR, summed over all partitions on this connection.
    catch_up_bytes_in_flight: usize,
    /// The number of segment reads in progress.
    reads: usize,
    /// The send whose acknowledgement latency is being measured, as `(subscription, end offset, send time)`. Only sends
    /// to in-sync followers are measured, one at a time.
    latency_sample: Option<(Handle, Offset, Instant)>,
    /// Record bytes sent since the stream was opened.
    bytes_sent: u64,
    silence: StreamSilence,
    /// What the follower has said of the log for which it is about to subscribe.
    announced_log_info: Option<(Handle, ReplicaLogInfo)>,
}

#[derive(Clone, Copy, Debug)]
struct FollowerSubscription {
    slot: Slot,
    epoch: LeaderEpoch,
    /// The offset of the next record to send.
    next: Offset,
    /// The log end in the follower's last acknowledgement. `acked <= next`.
    acked: Option<Offset>,
    /// The high watermark and log start offset last sent to the follower.
    sent_ends: ReadEnds,
    /// Whether a send for this subscription is already pending: queued, throttled, or waiting for a segment read.
    is_busy: bool,
    catch_up_in_flight: CatchUpInFlight,
    urgency: CatchUpUrgency,
    /// What the follower last said of its log, or `None` if its release says nothing.
    log_info: Option<ReplicaLogInfo>,
    /// Whether it waits for the repair of a hole at `next`.
    is_held: bool,
}

impl OutboundStream {
    fn new(now: Instant, peer: StreamPeer) -> Self {
        Self {
            peer,
            subs: Map::default(),
            credit: 0,
            window: 0,
            ready: VecDeque::new(),
            behind: VecDeque::new(),
            last_catch_up_send: Instant::ZERO,
            catch_up_bytes_in_flight: 0,
            reads: 0,
            latency_sample: None,
            bytes_sent: 0,
            silence: StreamSilence::since(now),
            announced_log_info: None,
        }
    }

    /// Ends all subscriptions, and returns the `Slot` that identifies each subscribed partition in this shard.
    fn leave(&mut self) -> Vec<Slot> {
        let in_flight: usize = self.subs.values().map(|sub| sub.catch_up_in_flight.bytes()).sum();
        assert_eq!(in_flight, self.catch_up_bytes_in_flight, "each byte in flight belongs to a subscription");
        self.ready.clear();
        self.behind.clear();
        self.catch_up_bytes_in_flight = 0;
        self.latency_sample = None;
        let mut slots: Vec<Slot> = self.subs.drain().map(|(_, sub)| sub.slot).collect();
        slots.sort_unstable();
        slots
    }

    fn remove(&mut self, handle: Handle) -> Option<FollowerSubscription> {
        let sub = self.subs.remove(&handle)?;
        self.silence.on_unsubscribed();
        assert!(
            sub.catch_up_in_flight.bytes() <= self.catch_up_bytes_in_flight,
            "the stream counts these bytes too"
        );
        self.catch_up_bytes_in_flight -= sub.catch_up_in_flight.bytes();
        self.latency_sample = self.latency_sample.filter(|(latency_sample, ..)| *latency_sample != handle);
        Some(sub)
    }

    /// Returns the next subscription to serve, with a flag that is `true` if its follower is outside the ISR. In-sync
    /// followers come first.
    fn next(&mut self, now: Instant, may_catch_up: bool, in_flight_max: usize) -> Option<(Handle, bool)> {
        if self.credit <= 0 {
            if self.window > 0 && !self.ready.is_empty() {
                marks::reach(RareBranch::CreditRunsOut);
            }
            return None;
        }
        if let Some(handle) = self.ready.pop_front() {
            return Some((handle, false));
        }
        if !may_catch_up || self.next_catch_up_send(in_flight_max)? > now {
            return None;
        }
        let handle = self.behind.pop_front()?;
        self.last_catch_up_send = now;
        Some((handle, true))
    }

    /// Returns the earliest time for this connection's next send to a replica outside the ISR. Such sends are throttled
    /// to protect produce latency.
    ///
    /// Returns `None` if no such replica is waiting, or if there is too little flow-control credit.
    fn next_catch_up_send(&self, in_flight_max: usize) -> Option<Instant> {
        let front = self.behind.front()?;
        let urgency = self.subs.get(front).map_or_else(CatchUpUrgency::default, |sub| sub.urgency);
        if self.credit > 0 && self.has_room_to_catch_up(urgency, in_flight_max) {
            return Some(self.last_catch_up_send);
        }
        (self.credit > 0 && self.credit * 2 >= self.window)
            .then(|| self.last_catch_up_send + CATCH_UP_INTERVAL)
    }

    fn has_room_to_catch_up(&self, urgency: CatchUpUrgency, in_flight_max: usize) -> bool {
        let share = if urgency.is_urgent() { 2 } else { CATCH_UP_SHARE };
        self.catch_up_bytes_in_flight < urgency.scale(in_flight_max)
            && (self.window - self.credit) * i64::from(share) < self.window
    }
}

impl Leading {
    pub fn new(catch_up_bytes_per_second: Option<u64>) -> Self {
        Self { rates: CatchUpRates::new(catch_up_bytes_per_second), ..Self::default() }
    }

    pub fn on_stream_opened(&mut self, now: Instant, conn: ConnId, peer: StreamPeer) {
        assert!(!peer.leads, "a follower has dialed the stream");
        let before = self.outbound.insert(conn, OutboundStream::new(now, peer));
        assert!(before.is_none(), "a stream opens once");
    }

    /// Ends the subscriptions of a stream that is no longer used.
    pub fn leave_stream(&mut self, conn: ConnId) {
        self.watermarks_owed.remove(conn);
        for slot in self.outbound.get_mut(&conn).expect("a stream is left before it is forgotten").leave() {
            self.remove_subscribers(slot, |subscriber| subscriber.conn == conn);
        }
    }

    pub fn forget_stream(&mut self, conn: ConnId) {
        self.outbound.remove(&conn);
    }

    pub fn forget_removed_nodes(&mut self, peers: &Peers) {
        self.ack_latencies.retain(|&node, _| peers.status(node).is_some());
    }

    /// Names the replica that is about to leave the shard, if there is one.
    pub fn set_frozen(&mut self, slot: Option<Slot>) {
        self.frozen = slot;
    }

    pub fn on_credit(&mut self, core: &mut ReplicationCore, conn: ConnId, bytes: u32) {
        let Some(out) = self.outbound.get_mut(&conn) else { return };
        if out.window == 0 {
            out.window = i64::from(bytes);
        }
        out.credit = (out.credit + i64::from(bytes)).min(out.window);
        core.streams.activate(conn);
    }

    /// Returns the partition of a subscription, or `None` if that has ended.
    pub fn subscribed(&self, conn: ConnId, handle: Handle) -> Option<Slot> {
        Some(self.outbound.get(&conn)?.subs.get(&handle)?.slot)
    }

    pub fn is_subscribed(&self, slot: Slot, node: NodeId) -> bool {
        self.subscribers.get(&slot).into_iter().flatten().any(|subscriber| subscriber.node == node)
    }

    /// Notes what a follower says of its log. Returns the partition, unless the subscription is yet to come.
    pub fn on_log_info(&mut self, conn: ConnId, handle: Handle, log_info: ReplicaLogInfo) -> Option<Slot> {
        let out = self.outbound.get_mut(&conn)?;
        let Some(sub) = out.subs.get_mut(&handle) else {
            out.announced_log_info = Some((handle, log_info));
            return None;
        };
        sub.log_info = Some(log_info);
        Some(sub.slot)
    }

    /// Returns what the follower has said of its log just before it subscribed with `handle`.
    pub fn take_announced_log_info(&mut self, conn: ConnId, handle: Handle) -> Option<ReplicaLogInfo> {
        let (announced, log_info) = self.outbound.get_mut(&conn)?.announced_log_info.take()?;
        (announced == handle).then_some(log_info)
    }

    /// Returns the subscribers of a partition that have described their logs.
    pub fn log_infos(&self, slot: Slot) -> impl Iterator<Item = (Subscriber, ReplicaLogInfo)> {
        self.subscribers.get(&slot).into_iter().flatten().filter_map(|subscriber| {
            let sub = self.outbound.get(&subscriber.conn)?.subs.get(&subscriber.handle)?;
            Some((*subscriber, ReplicaLogInfo { log_end: sub.next, ..sub.log_info? }))
        })
    }

    /// Lets the subscriptions that wait at a hole read again.
    pub fn resume_held(&mut self, replicas: &mut ReplicaCore, slot: Slot) {
        for (Subscriber { conn, handle, .. }, _) in self.log_infos(slot).collect::<Vec<_>>() {
            if let Some(sub) =
                self.outbound.get_mut(&conn).and_then(|out| out.subs.get_mut(&handle)).filter(|s| s.is_held)
            {
                (sub.is_held, sub.is_busy) = (false, false);
                replicas.notify_followers(slot);
            }
        }
    }

    /// Returns the replica that a subscription is for. Refuses the subscription if this shard cannot serve it now.
    pub fn admit(
        &self,
        core: &mut ReplicationCore,
        replicas: &ReplicaCore,
        conn: ConnId,
        asked: &Subscribe,
    ) -> Result<Option<Slot>, StreamError> {
        let Some(out) = self.outbound.get(&conn) else { return Ok(None) };
        if out.subs.contains_key(&asked.handle) {
            return Err(StreamError::Impossible("a subscription handle that is already in use"));
        }
        core.counters.subscriptions += 1;
        let reason = match replicas.slot(asked.partition) {
            None => {
                let owner = replicas.topics.as_ref().and_then(|topics| topics.owner(asked.partition));
                match owner.filter(|&owner| owner != replicas.shard) {
                    Some(shard) => Refusal::Moved { shard },
                    None => Refusal::NotLeader,
                }
            }
            Some(slot) if self.frozen == Some(slot) => Refusal::Moved { shard: replicas.shard },
            Some(_) if replicas.is_stopping || replicas.is_lease_over() => Refusal::Unavailable,
            Some(slot) => return Ok(Some(slot)),
        };
        core.refuse(conn, asked.handle, reason);
        Ok(None)
    }

    /// Answers a subscription that [`Self::admit`] has let through. Returns whether it is accepted.
    pub fn subscribe(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut ReplicaCore,
        slot: Slot,
        conn: ConnId,
        asked: &Subscribe,
        log_info: Option<ReplicaLogInfo>,
    ) -> bool {
        assert_ne!(self.frozen, Some(slot), "a replica that leaves the shard takes no subscription");
        let StreamPeer { node, epoch: registration, .. } = self.outbound[&conn].peer;
        let handle = asked.handle;
        let partition = &mut replicas.partitions[slot];
        match partition.follow(node, registration, asked) {
            SubscribeOutcome::Accepted { epoch } => {
                let ends = partition.read_ends();
                // Such a follower takes no records until it has recopied its log, and then subscribes again (rule R57).
                let recopies =
                    log_info.is_some_and(|log| log.is_stale && log.log_end < partition.removal.removed);
                let before =
                    self.subscribers.get(&slot).into_iter().flatten().find(|s| s.node == node).copied();
                if let Some(before) = before {
                    self.end_subscription(before.conn, before.handle);
                    core.displace(replicas, (before.conn, before.handle), conn);
                }
                self.subscribers.entry(slot).or_default().push(Subscriber { node, conn, handle });
                let next = asked.offset;
                let sub = FollowerSubscription {
                    slot,
                    epoch,
                    next,
                    acked: None,
                    sent_ends: ends,
                    is_busy: recopies,
                    catch_up_in_flight: CatchUpInFlight::default(),
                    urgency: CatchUpUrgency::default(),
                    log_info,
                    is_held: false,
                };
                let out = self.outbound.get_mut(&conn).expect("it was just found");
                assert!(out.subs.insert(handle, sub).is_none(), "a handle names one subscription");
                out.silence.on_sent(core.now);
                if log_info.is_some() {
                    self.advance_tombstone_removal(core, replicas, slot);
                    offsets::send_leader_offsets(core, replicas, slot, Subscriber { node, conn, handle });
                }
                if let Some(encoder) = core.streams.encoder_for(conn) {
                    encoder.from_leader(FromLeader::Accepted { handle, leader_epoch: epoch, ends });
                }
                replicas.notify_followers(slot);
                return true;
            }
            SubscribeOutcome::Diverging { epoch, end } => {
                let name = replicas.named(asked.partition);
                core.log_event(LogLineKind::FollowerDiverged, format_args!(
                    "{name}: the log of node {node} diverges at or before offset {end}, where leader epoch {epoch} ends"
                ));
                if let Some(encoder) = core.streams.encoder_for(conn) {
                    encoder.from_leader(FromLeader::Diverging { handle, epoch, end });
                }
            }
            SubscribeOutcome::Refused(reason) => core.refuse(conn, handle, reason),
        }
        false
    }

    /// Ends a subscription without notifying the follower.
    pub fn end_subscription(&mut self, conn: ConnId, handle: Handle) {
        let Some(sub) = self.outbound.get_mut(&conn).and_then(|out| out.remove(handle)) else { return };
        self.remove_subscribers(sub.slot, |s| (s.conn, s.handle) == (conn, handle));
    }

    /// Removes a partition's subscribers that match the predicate `is`.
    fn remove_subscribers(&mut self, slot: Slot, is: impl Fn(&Subscriber) -> bool) {
        if let Some(subscribers) = self.subscribers.get_mut(&slot) {
            subscribers.retain(|subscriber| !is(subscriber));
            if subscribers.is_empty() {
                self.subscribers.remove(&slot);
            }
        }
    }

    /// Ends all subscriptions to a partition, and sends `reason` to the followers.
    pub fn end_subscriptions(&mut self, core: &mut ReplicationCore, slot: Slot, reason: Refusal) {
        for Subscriber { conn, handle, .. } in self.subscribers.remove(&slot).unwrap_or_default() {
            if let Some(out) = self.outbound.get_mut(&conn) {
                out.remove(handle);
            }
            core.refuse(conn, handle, reason);
        }
    }

    /// Ends the subscriptions of nodes that a reassignment has removed from the partition's replicas.
    pub fn unsubscribe_removed_replicas(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &ReplicaCore,
        slot: Slot,
    ) {
        let Some(in_sync) = replicas.partitions.get(slot).and_then(Partition::in_sync) else { return };
        let subscribers = self.subscribers.get(&slot).into_iter().flatten();
        let strangers: Vec<Subscriber> =
            subscribers.filter(|s| !in_sync.is_replica(s.node)).copied().collect();
        for Subscriber { conn, handle, .. } in strangers {
            self.end_subscription(conn, handle);
            core.refuse(conn, handle, Refusal::NotReplica);
        }
    }

    /// Passes an acknowledgement to its partition. The caller then settles that.
    pub fn on_ack(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut ReplicaCore,
        conn: ConnId,
        ack: Ack,
    ) -> Result<Option<FollowerProgress>, StreamError> {
        let Some(out) = self.outbound.get_mut(&conn) else { return Ok(None) };
        let StreamPeer { node, epoch: registration, .. } = out.peer;
        // An acknowledgement for a subscription that has ended is ignored,
        // because it is for another leader epoch or another position in the log.
        let Some(sub) = out.subs.get_mut(&ack.handle) else { return Ok(None) };
        if ack.log_end > sub.next {
            return Err(StreamError::Impossible("an acknowledgement of records that were not sent"));
        }
        (sub.acked, out.silence) = (Some(ack.log_end), StreamSilence::since(core.now));
        let ends = Ends { log: ack.log_end, flushed: ack.flushed_end };
        let partition = &mut replicas.partitions[sub.slot];
        partition.on_follower_progress(core.now, node, registration, ends, ack.log_start);
        let is_in_sync = partition.in_sync().is_some_and(|in_sync| in_sync.counts(node));
        let owes_confirmation = partition.owes_confirmation();
        let waits_for_flushes = partition.durability() == Durability::Fsync;
        let safe = if waits_for_flushes { ack.flushed_end } else { ack.log_end };
        replicas.tracer.on_acked(core.now, sub.slot, node, safe);
        if let Some((_, _, sent)) = out
            .latency_sample
            .take_if(|(latency_sample, end, _)| *latency_sample == ack.handle && *end <= safe)
        {
            self.ack_latencies.entry(node).or_default().record(core.now - sent);
        }
        let released = sub.catch_up_in_flight.on_acked(safe);
        if released > 0 {
            out.catch_up_bytes_in_flight -= released;
            core.streams.activate(conn);
        }
        Ok(Some(FollowerProgress { slot: sub.slot, may_change_isr: !is_in_sync || owes_confirmation }))
    }

    /// Returns the flow-control state and the lag of each stream on which this shard leads partitions.
    pub fn observe(&self, now: Instant, replicas: &ReplicaCore) -> Vec<observation::Stream> {
        let mut streams = Vec::new();
        for out in self.outbound.values() {
            let mut seen = observation::Stream {
                node: out.peer.node,
                shard: out.peer.shard,
                bytes_sent: out.bytes_sent,
                credit_bytes: u64::try_from(out.credit).unwrap_or(0),
                window_bytes: u64::try_from(out.window).unwrap_or(0),
                ..observation::Stream::default()
            };
            let lag_of = |sub: &FollowerSubscription| {
                let partition = replicas.partitions.get(sub.slot)?;
                partition.in_sync()?.followers(now, partition.log_end()).find(|lag| lag.node == out.peer.node)
            };
            for lag in out.subs.values().filter_map(lag_of) {
                seen.partitions += 1;
                seen.out_of_sync += u64::from(!lag.in_sync);
                seen.lag_records += lag.records;
                seen.lag_us = seen.lag_us.max(lag.time.filter(|_| lag.in_sync).map_or(0, micros));
            }
            streams.extend((seen.partitions > 0).then_some(seen));
        }
        streams.sort_unstable_by_key(|stream| (stream.node, stream.shard));
        streams
    }

    /// Returns the lag and acknowledgement latencies of each node that follows a partition led by this shard.
    pub fn follower_stats(&self, now: Instant, replicas: &ReplicaCore) -> Vec<FollowerStats> {
        let mut followers: LiteMap<NodeId, FollowerStats> = LiteMap::new();
        for partition in replicas.partitions.iter() {
            let Some(in_sync) = partition.in_sync() else { continue };
            for lag in in_sync.followers(now, partition.log_end()) {
                let of_node = followers.entry(lag.node).or_default();
                of_node.out_of_sync += u64::from(!lag.in_sync);
                of_node.lag_records_max = of_node.lag_records_max.max(lag.records);
                of_node.lag_max = of_node.lag_max.max(lag.time.unwrap_or_default());
            }
        }
        let acks = |node| self.ack_latencies.get(&node).copied().unwrap_or_default();
        followers.into_iter().map(|(node, stats)| FollowerStats { node, acks: acks(node), ..stats }).collect()
    }
}
