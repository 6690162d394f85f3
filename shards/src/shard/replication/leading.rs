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
//! - A follower under load slows its catch-up further (see [`super::following`]).
//! - To prevent starvation, an occasional send ignores the in-flight limit.
//! - The limit rises while a follower's lag does not shrink, at the cost of produce latency (see [`super::urgency`]).

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use super::fill::without_gaps;
use super::log_lines::LogLineKind;
use super::urgency::CatchUpUrgency;
use super::{CATCH_UP_SHARE, ReplicationTimer, ShardReplication, StreamSide};
use crate::ids::{ConnId, LeaderEpoch, Map, Offset};
use crate::log::Slot;
use crate::log::storage::{ReadFault, ReadLookup, ReadRequest};
use crate::mail::{Durability, ReadEnds};
use crate::observation::{self, micros};
pub(super) use crate::partition::Member as Subscriber;
use crate::partition::Partition;
use crate::partition::isr::Ends;
use crate::partition::leader::SubscribeOutcome;
use crate::shard::replicas::{Replicas, StreamRead};
use crate::stream::{
    Ack, FromFollower, FromLeader, Handle, Messages, Refusal, RepairMessage, ReplicaLogInfo, StreamError,
    Subscribe, WithRepair,
};
use crate::time::Instant;

/// The interval between sends to followers outside the ISR once their limit on bytes in flight is reached. These extra
/// sends prevent starvation.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(50);

/// The leader's side of one stream: the remote shard's subscriptions and the flow-control state.
#[derive(Debug, Default)]
pub(super) struct OutboundStream {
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
    /// What the follower has said of the log for which it is about to subscribe.
    announced_log_info: Option<(Handle, ReplicaLogInfo)>,
}

#[derive(Clone, Copy, Debug)]
struct FollowerSubscription {
    slot: Slot,
    epoch: LeaderEpoch,
    /// The offset of the next record to send.
    next: Offset,
    /// The high watermark and log start offset last sent to the follower.
    sent_ends: ReadEnds,
    /// Whether a send for this subscription is already pending: queued, throttled, or waiting for a segment read.
    is_busy: bool,
    /// The unacknowledged bytes sent while the follower was outside the ISR, and the offset at which they end. The byte
    /// count resets only when the follower acknowledges that offset.
    catch_up_in_flight: (usize, Offset),
    urgency: CatchUpUrgency,
    /// What the follower last said of its log, or `None` if its release says nothing.
    log_info: Option<ReplicaLogInfo>,
    /// Whether it waits for the repair of a hole at `next`.
    is_held: bool,
}

impl OutboundStream {
    /// Ends all subscriptions, and returns the `Slot` that identifies each subscribed partition in this shard.
    pub fn leave(&mut self) -> Vec<Slot> {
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
        self.catch_up_bytes_in_flight -= sub.catch_up_in_flight.0;
        self.latency_sample = self.latency_sample.filter(|(latency_sample, ..)| *latency_sample != handle);
        Some(sub)
    }

    /// Stops counting a subscription's catch-up bytes as in flight. Call this once the follower has acknowledged them
    /// all.
    fn release_catch_up_bytes(&mut self, handle: Handle) {
        if let Some(sub) = self.subs.get_mut(&handle) {
            self.catch_up_bytes_in_flight -= std::mem::take(&mut sub.catch_up_in_flight.0);
        }
    }

    /// Returns the next subscription to serve, with a flag that is `true` if its follower is outside the ISR. In-sync
    /// followers come first.
    fn next(&mut self, now: Instant, may_catch_up: bool, in_flight_max: usize) -> Option<(Handle, bool)> {
        if self.credit <= 0 {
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

impl ShardReplication {
    pub(super) fn on_follower_frame(
        &mut self,
        replicas: &mut Replicas,
        conn: ConnId,
        frame: &Bytes,
    ) -> Result<(), StreamError> {
        for message in Messages::<WithRepair<FromFollower>>::new(frame) {
            let message = message?;
            if !self.has_received_hello(conn) && !matches!(message, WithRepair::Plain(FromFollower::Hello(_)))
            {
                return Err(StreamError::NotAStream);
            }
            let message = match message {
                WithRepair::Plain(message) => message,
                WithRepair::Repair(handle, message) => {
                    self.on_follower_repair(replicas, conn, handle, message)?;
                    continue;
                }
            };
            match message {
                FromFollower::Hello(hello) => self.on_hello(replicas, conn, hello)?,
                FromFollower::Subscribe(asked) => {
                    let announced_log_info = self.out(conn).and_then(|out| out.announced_log_info.take());
                    let log_info =
                        announced_log_info.filter(|(handle, _)| *handle == asked.handle).map(|(_, s)| s);
                    self.on_subscribe(replicas, conn, &asked, log_info)?;
                }
                FromFollower::Unsubscribe { handle } => {
                    self.candidacies.unsubscribe(conn, handle);
                    self.end_subscription(conn, handle);
                }
                FromFollower::Ack(ack) => self.on_ack(replicas, conn, ack)?,
                FromFollower::Credit { bytes } => {
                    if let Some(out) = self.out(conn) {
                        if out.window == 0 {
                            out.window = i64::from(bytes);
                        }
                        out.credit = (out.credit + i64::from(bytes)).min(out.window);
                        self.active.insert(conn);
                    }
                }
            }
        }
        Ok(())
    }

    fn on_follower_repair(
        &mut self,
        replicas: &mut Replicas,
        conn: ConnId,
        handle: Handle,
        message: RepairMessage,
    ) -> Result<(), StreamError> {
        let Some(out) = self.out(conn) else { return Ok(()) };
        match (message, out.subs.get_mut(&handle)) {
            (RepairMessage::LogInfo(log_info), Some(sub)) => {
                sub.log_info = Some(log_info);
                let slot = sub.slot;
                self.advance_tombstone_removal(replicas, slot);
                self.maybe_expand_isr(replicas, slot);
                self.wake_repair(replicas, slot);
            }
            (RepairMessage::LogInfo(log_info), None) => out.announced_log_info = Some((handle, log_info)),
            (RepairMessage::RangeRequest(want), Some(&mut FollowerSubscription { slot, .. })) => {
                self.supply(replicas, slot, (conn, handle), want, true)
            }
            (RepairMessage::EpochsRequest, Some(&mut FollowerSubscription { slot, .. })) => {
                self.send_epochs(replicas, slot, (conn, handle))
            }
            (RepairMessage::EpochsResponse(epochs), _) => {
                self.on_voter_epochs(replicas, (conn, handle), &epochs)
            }
            (RepairMessage::RangeRequest(_) | RepairMessage::EpochsRequest, None) => {}
            (RepairMessage::RangeResponse(supply), _) => match self.copier_of((conn, handle)) {
                Some((slot, from)) => self.on_tail(replicas, slot, from, &supply),
                None => self.on_range_response(replicas, (conn, handle), supply),
            },
            (RepairMessage::Diverges(known), _) => {
                if let Some((slot, _)) = self.copier_of((conn, handle)) {
                    self.on_tail_diverges(replicas, slot, known);
                }
            }
            (RepairMessage::Stalled, _) => self.on_stalled(conn),
            (
                RepairMessage::LeaderOffsets(_)
                | RepairMessage::Tail { .. }
                | RepairMessage::OfferLeadership
                | RepairMessage::ResetLog,
                _,
            ) => {
                return Err(StreamError::Impossible("a leader's message from a follower"));
            }
        }
        Ok(())
    }

    /// Returns the subscribers of a partition that have described their logs.
    pub(super) fn log_infos(&self, slot: Slot) -> impl Iterator<Item = (Subscriber, ReplicaLogInfo)> {
        self.subscribers.get(&slot).into_iter().flatten().filter_map(|subscriber| {
            let StreamSide::Out(out) = &self.streams.get(&subscriber.conn)?.side else { return None };
            let sub = out.subs.get(&subscriber.handle)?;
            Some((*subscriber, ReplicaLogInfo { log_end: sub.next, ..sub.log_info? }))
        })
    }

    /// Lets the subscriptions that wait at a hole read again.
    pub(super) fn resume_held(&mut self, replicas: &mut Replicas, slot: Slot) {
        for (Subscriber { conn, handle, .. }, _) in self.log_infos(slot).collect::<Vec<_>>() {
            if let Some(sub) = self.out(conn).and_then(|out| out.subs.get_mut(&handle)).filter(|s| s.is_held)
            {
                (sub.is_held, sub.is_busy) = (false, false);
                replicas.mark(slot);
            }
        }
    }

    pub(super) fn on_subscribe(
        &mut self,
        replicas: &mut Replicas,
        conn: ConnId,
        asked: &Subscribe,
        log_info: Option<ReplicaLogInfo>,
    ) -> Result<(), StreamError> {
        let Some(stream) = self.streams.get(&conn) else { return Ok(()) };
        let (node, registration) = (stream.node, stream.epoch);
        let StreamSide::Out(out) = &stream.side else { return Ok(()) };
        if out.subs.contains_key(&asked.handle) {
            return Err(StreamError::Impossible("a subscription handle that is already in use"));
        }
        self.counters.subscriptions += 1;
        let handle = asked.handle;
        let Some(slot) = replicas.slot(asked.partition) else {
            let owner = replicas.topics.as_ref().and_then(|topics| topics.owner(asked.partition));
            let reason = match owner.filter(|&owner| owner != replicas.shard) {
                Some(shard) => Refusal::Moved { shard },
                None => Refusal::NotLeader,
            };
            self.refuse(conn, handle, reason);
            return Ok(());
        };
        if self.frozen == Some(slot) {
            self.refuse(conn, handle, Refusal::Moved { shard: replicas.shard });
            return Ok(());
        }
        if replicas.is_stopping || replicas.is_lease_over() {
            self.refuse(conn, handle, Refusal::Unavailable);
            return Ok(());
        }
        if self.try_take_candidate_answer(replicas, slot, conn, asked, log_info) {
            return Ok(());
        }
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
                    self.displace(replicas, (before.conn, before.handle), conn);
                }
                self.subscribers.entry(slot).or_default().push(Subscriber { node, conn, handle });
                let next = asked.offset;
                let sub = FollowerSubscription {
                    slot,
                    epoch,
                    next,
                    sent_ends: ends,
                    is_busy: recopies,
                    catch_up_in_flight: (0, next),
                    urgency: CatchUpUrgency::default(),
                    log_info,
                    is_held: false,
                };
                if let Some(out) = self.out(conn) {
                    out.subs.insert(handle, sub);
                }
                if log_info.is_some() {
                    self.advance_tombstone_removal(replicas, slot);
                    self.send_leader_offsets(replicas, slot, Subscriber { node, conn, handle });
                    self.wake_repair(replicas, slot);
                }
                if let Some(encoder) = self.encoder_for(conn) {
                    encoder.from_leader(FromLeader::Accepted { handle, leader_epoch: epoch, ends });
                }
                replicas.mark(slot);
            }
            SubscribeOutcome::Diverging { epoch, end } => {
                let name = replicas.named(asked.partition);
                self.log_event(LogLineKind::FollowerDiverged, format_args!(
                    "{name}: the log of node {node} diverges at or before offset {end}, where leader epoch {epoch} ends"
                ));
                if let Some(encoder) = self.encoder_for(conn) {
                    encoder.from_leader(FromLeader::Diverging { handle, epoch, end });
                }
            }
            SubscribeOutcome::Refused(reason) => self.refuse(conn, handle, reason),
        }
        Ok(())
    }

    pub(super) fn refuse(&mut self, conn: ConnId, handle: Handle, reason: Refusal) {
        self.counters.subscriptions_refused += 1;
        if let Some(encoder) = self.encoder_for(conn) {
            encoder.from_leader(FromLeader::Refused { handle, reason });
        }
    }

    /// Has a follower subscribe again whose subscription was replaced by one on the stream `by`. If the follower has
    /// changed shards, the older of the two may have arrived last.
    pub(super) fn displace(&mut self, replicas: &Replicas, (conn, handle): (ConnId, Handle), by: ConnId) {
        if conn != by {
            self.refuse(conn, handle, Refusal::Moved { shard: replicas.shard });
        }
    }

    /// Ends a subscription without notifying the follower.
    fn end_subscription(&mut self, conn: ConnId, handle: Handle) {
        let Some(sub) = self.out(conn).and_then(|out| out.remove(handle)) else { return };
        self.remove_subscribers(sub.slot, |s| (s.conn, s.handle) == (conn, handle));
    }

    /// Removes a partition's subscribers that match the predicate `is`.
    pub(super) fn remove_subscribers(&mut self, slot: Slot, is: impl Fn(&Subscriber) -> bool) {
        if let Some(subscribers) = self.subscribers.get_mut(&slot) {
            subscribers.retain(|subscriber| !is(subscriber));
            if subscribers.is_empty() {
                self.subscribers.remove(&slot);
            }
        }
    }

    /// Ends all subscriptions to a partition, and sends `reason` to the followers.
    pub fn end_subscriptions(&mut self, slot: Slot, reason: Refusal) {
        for Subscriber { conn, handle, .. } in self.subscribers.remove(&slot).unwrap_or_default() {
            if let Some(out) = self.out(conn) {
                out.remove(handle);
            }
            self.refuse(conn, handle, reason);
        }
    }

    /// Ends the subscriptions of nodes that a reassignment has removed from the partition's replicas.
    pub fn unsubscribe_removed_replicas(&mut self, replicas: &mut Replicas, slot: Slot) {
        let Some(in_sync) = replicas.partitions.get(slot).and_then(Partition::in_sync) else { return };
        let subscribers = self.subscribers.get(&slot).into_iter().flatten();
        let strangers: Vec<Subscriber> =
            subscribers.filter(|s| !in_sync.is_replica(s.node)).copied().collect();
        for Subscriber { conn, handle, .. } in strangers {
            self.end_subscription(conn, handle);
            self.refuse(conn, handle, Refusal::NotReplica);
        }
    }

    fn on_ack(&mut self, replicas: &mut Replicas, conn: ConnId, ack: Ack) -> Result<(), StreamError> {
        let Some(stream) = self.streams.get(&conn) else { return Ok(()) };
        let (node, registration) = (stream.node, stream.epoch);
        let StreamSide::Out(out) = &stream.side else { return Ok(()) };
        // An acknowledgement for a subscription that has ended is ignored,
        // because it is for another leader epoch or another position in the log.
        let Some(&sub) = out.subs.get(&ack.handle) else { return Ok(()) };
        if ack.log_end > sub.next {
            return Err(StreamError::Impossible("an acknowledgement of records that were not sent"));
        }
        let ends = Ends { log: ack.log_end, flushed: ack.flushed_end };
        let partition = &mut replicas.partitions[sub.slot];
        partition.on_follower_progress(self.now, node, registration, ends, ack.log_start);
        let is_in_sync = partition.in_sync().is_some_and(|in_sync| in_sync.counts(node));
        let owes_confirmation = partition.owes_confirmation();
        let waits_for_flushes = partition.durability() == Durability::Fsync;
        let safe = if waits_for_flushes { ack.flushed_end } else { ack.log_end };
        replicas.tracer.on_acked(self.now, sub.slot, node, safe);
        if let Some(out) = self.out(conn)
            && let Some((_, _, sent)) = out
                .latency_sample
                .take_if(|(latency_sample, end, _)| *latency_sample == ack.handle && *end <= safe)
        {
            self.acks.entry(node).or_default().record(self.now - sent);
        }
        let (bytes, end) = sub.catch_up_in_flight;
        if bytes > 0
            && end <= safe
            && let Some(out) = self.out(conn)
        {
            out.release_catch_up_bytes(ack.handle);
            self.active.insert(conn);
        }
        if !is_in_sync || owes_confirmation {
            self.maybe_expand_isr(replicas, sub.slot);
        }
        replicas.settle(sub.slot);
        replicas.finish_deletions();
        Ok(())
    }

    /// Schedules sends to the followers of each changed partition. The high watermark and log start offset travel with
    /// the records. A follower that needs no records gets these offsets in a separate, delayed message.
    pub(super) fn schedule_changed(&mut self, replicas: &mut Replicas) {
        let mut changed = std::mem::take(&mut replicas.changed);
        for slot in changed.drain(..) {
            let Some(partition) = replicas.partitions.get(slot) else { continue };
            let Some(in_sync) = partition.in_sync() else { continue };
            let (end, ends) = (partition.log_end(), partition.read_ends());
            let subscribers = self.subscribers.get(&slot).into_iter().flatten();
            for &Subscriber { node, conn, handle } in subscribers {
                let Some(StreamSide::Out(out)) = self.streams.get_mut(&conn).map(|stream| &mut stream.side)
                else {
                    continue;
                };
                let Some(sub) = out.subs.get_mut(&handle) else { continue };
                if sub.next < end {
                    if !std::mem::replace(&mut sub.is_busy, true) {
                        let queue = if in_sync.counts(node) { &mut out.ready } else { &mut out.behind };
                        queue.push_back(handle);
                    }
                    self.active.insert(conn);
                } else if sub.sent_ends != ends {
                    self.timers
                        .set_at_latest(ReplicationTimer::Watermarks, self.now + self.config.watermark_delay);
                    self.watermarks_owed.insert(conn);
                }
            }
        }
        // The emptied vector is kept, so that none is allocated next time.
        replicas.changed = changed;
    }

    /// Sends the high watermark and log start offset to followers that have outdated values and need no records. A
    /// timer calls this after `watermark_delay`, because these offsets normally travel with records.
    pub fn send_watermarks(&mut self, replicas: &mut Replicas) {
        for conn in std::mem::take(&mut self.watermarks_owed) {
            let Self { streams, active, .. } = self;
            let Some(stream) = streams.get_mut(&conn) else { continue };
            let StreamSide::Out(out) = &mut stream.side else { continue };
            let mut subs: Vec<(Handle, &mut FollowerSubscription)> =
                out.subs.iter_mut().map(|(h, s)| (*h, s)).collect();
            subs.sort_unstable_by_key(|(handle, _)| *handle);
            for (handle, sub) in subs {
                let Some(partition) = replicas.partitions.get(sub.slot) else { continue };
                let ends = partition.read_ends();
                if sub.sent_ends != ends && sub.next >= partition.log_end() {
                    sub.sent_ends = ends;
                    stream.encoder.from_leader(FromLeader::Watermark { handle, ends });
                }
            }
            active.insert(conn);
        }
    }

    /// Schedules sends again for the follower replicas that a replication throttle has paused.
    pub(super) fn release_throttled(&mut self) {
        for (conn, handle) in std::mem::take(&mut self.throttled) {
            if let Some(out) = self.out(conn) {
                out.behind.push_back(handle);
                self.active.insert(conn);
            }
        }
    }

    /// Sends pending records on the replication connection `conn`, as far as its limits allow. One connection serves
    /// the follower replicas of many partitions.
    pub(super) fn pump(&mut self, replicas: &mut Replicas, conn: ConnId) {
        loop {
            let config = &self.config;
            let may_catch_up = self.catch_up_from <= self.now;
            let Some(stream) = self.streams.get_mut(&conn) else { return };
            if stream.closing || stream.unsent_bytes + stream.encoder.len() > config.unsent_bytes_max {
                return;
            }
            let StreamSide::Out(out) = &mut stream.side else { return };
            let has_reads = out.reads < config.reads_in_flight_max;
            let Some((handle, catches_up)) =
                out.next(self.now, may_catch_up && has_reads, config.catch_up_in_flight_max)
            else {
                if has_reads && let Some(turn) = out.next_catch_up_send(config.catch_up_in_flight_max) {
                    // All streams share one timer. When it fires, each stream that still has to wait sets it again.
                    self.timers.set_at_latest(ReplicationTimer::CatchUp, turn.max(self.catch_up_from));
                }
                return;
            };
            let Some(sub) = out.subs.get_mut(&handle) else { continue };
            sub.is_busy = false;
            let Some(partition) = replicas.partitions.get(sub.slot) else { continue };
            if sub.next < partition.log_start() {
                self.unsubscribe_below_log_start(conn, handle, partition);
                continue;
            }
            let credit = usize::try_from(out.credit).unwrap_or(0);
            let end = partition.log_end();
            let most = if catches_up {
                // If a rate is configured, it decides alone how much these
                // followers are sent, so none of them gets priority.
                let throttle = self.throttles.get(&(partition.id, stream.node));
                let limits = || throttle.into_iter().flat_map(|throttle| throttle.limits(stream.node));
                let until = limits().filter_map(|(node, _)| self.throttled_until.get(&node)).max();
                if let Some(&until) = until.filter(|&&until| self.now < until) {
                    sub.is_busy = true;
                    self.throttled.push((conn, handle));
                    self.timers.set_at_latest(ReplicationTimer::Throttle, until);
                    continue;
                }
                if config.catch_up_bytes_per_second.is_none() && throttle.is_none() {
                    sub.urgency.adjust_priority(self.now, sub.next, end);
                }
                let per_second =
                    limits().filter_map(|(_, rate)| usize::try_from(rate).ok()).fold(usize::MAX, usize::min);
                (sub.urgency.scale(config.catch_up_in_flight_max).min(per_second) / 4).max(1)
            } else {
                sub.urgency = CatchUpUrgency::default();
                usize::MAX
            };
            let wanted = ReadRequest {
                from: sub.next,
                below: end,
                bytes_max: config.turn_bytes.min(most).min(credit),
                first_whole: true,
                is_urgent: sub.urgency.is_urgent(),
            };
            let slot = sub.slot;
            match replicas.storage.read_for_replica(self.now, slot, wanted, replicas.reads.next_ticket()) {
                ReadLookup::Nothing => {}
                ReadLookup::Memory(parts) => self.send_records(replicas, conn, handle, catches_up, parts),
                ReadLookup::Later => {
                    sub.is_busy = true;
                    out.reads += 1;
                    let read = StreamRead { conn, handle, from: wanted.from, catches_up };
                    replicas.reads.wait_for_stream(slot, read);
                }
            }
        }
    }

    /// Ends a subscription whose next records were deleted. Fillers in their place would hide the markers and sequence
    /// numbers among them, so the follower starts anew (rule R38).
    fn unsubscribe_below_log_start(&mut self, conn: ConnId, handle: Handle, partition: &Partition) {
        self.end_subscription(conn, handle);
        self.refuse(
            conn,
            handle,
            Refusal::OutOfRange { start: partition.log_start(), end: partition.log_end() },
        );
    }

    fn send_records(
        &mut self,
        replicas: &mut Replicas,
        conn: ConnId,
        handle: Handle,
        catches_up: bool,
        batches: Vec<Bytes>,
    ) {
        let Self { streams, counters: stats, catch_up_from, .. } = self;
        let Some(stream) = streams.get_mut(&conn) else { return };
        let StreamSide::Out(out) = &mut stream.side else { return };
        let Some(sub) = out.subs.get_mut(&handle) else { return };
        let Some(partition) = replicas.partitions.get(sub.slot) else { return };
        let Some((parts, next)) = without_gaps(partition, sub.next, batches) else {
            let (id, offset) = (partition.id, sub.next);
            tracing::error!(partition = %replicas.named(id), %offset, "a read of the log returned invalid batches");
            return;
        };
        if parts.is_empty() {
            return;
        }
        let bytes: usize = parts.iter().map(Bytes::len).sum();
        let ends = partition.read_ends();
        stream.encoder.records(handle, sub.epoch, ends, parts);
        sub.sent_ends = ends;
        sub.next = next;
        out.credit -= bytes as i64;
        out.bytes_sent += bytes as u64;
        stats.bytes_out += bytes as u64;
        if catches_up {
            sub.catch_up_in_flight = (sub.catch_up_in_flight.0 + bytes, next);
            if next >= partition.log_end() {
                sub.urgency.reached_end();
            }
            out.catch_up_bytes_in_flight += bytes;
            stats.bytes_out_catch_up += bytes as u64;
            stats.bytes_out_urgent += if sub.urgency.is_urgent() { bytes as u64 } else { 0 };
            let throttle = self.throttles.get(&(partition.id, stream.node)).copied().unwrap_or_default();
            for (node, rate) in throttle.limits(stream.node) {
                let until = self.throttled_until.entry(node).or_insert(self.now);
                *until = after(self.now.max(*until), bytes as u64, rate);
            }
            if let Some(rate) = self.config.catch_up_bytes_per_second {
                let time = after(self.now, bytes as u64, rate) - self.now;
                *catch_up_from = self.catch_up_pacer.reserve(self.now, time);
            }
        }
        let counts = partition.in_sync().is_some_and(|in_sync| in_sync.counts(stream.node));
        if counts {
            out.latency_sample.get_or_insert((handle, next, self.now));
            replicas.tracer.on_sent(self.now, sub.slot, stream.node, next);
        }
        if next < partition.log_end() && !std::mem::replace(&mut sub.is_busy, true) {
            (if counts { &mut out.ready } else { &mut out.behind }).push_back(handle);
        }
        self.flush_when_full(conn);
    }

    /// Handles the result of a segment read for a subscription.
    pub fn on_stream_read(
        &mut self,
        replicas: &mut Replicas,
        read: StreamRead,
        result: Result<Vec<Bytes>, ReadFault>,
    ) {
        let StreamRead { conn, handle, from, catches_up } = read;
        let Some(out) = self.out(conn) else { return };
        out.reads -= 1;
        self.active.insert(conn);
        let Some(out) = self.out(conn) else { return };
        let Some(sub) = out.subs.get_mut(&handle).filter(|sub| sub.next == from) else { return };
        let slot = sub.slot;
        // The follower may have what another hole lacks, and only a subscriber is asked.
        sub.is_held = sub.log_info.is_some()
            && matches!(result, Err(ReadFault::Hole { .. }))
            && replicas.storage.damage(slot).and_then(|d| d.hole_from(from)).is_some_and(|h| h.start <= from);
        sub.is_busy = sub.is_held;
        if sub.is_held {
            return self.wake_repair(replicas, slot);
        }
        if let Some(partition) =
            replicas.partitions.get(slot).filter(|partition| from < partition.log_start())
        {
            return self.unsubscribe_below_log_start(conn, handle, partition);
        }
        match result {
            Ok(batches) if !batches.is_empty() => {
                self.send_records(replicas, conn, handle, catches_up, batches)
            }
            // The follower subscribes again after a delay, and gets what the log holds at that time.
            nothing => {
                if let (Some(partition), Err(failed)) = (replicas.partitions.get(slot), &nothing)
                    && !matches!(failed, ReadFault::Hole { .. })
                {
                    let partition = replicas.named(partition.id);
                    tracing::error!(%partition, %failed, "the log could not be read for a follower");
                }
                self.end_subscription(conn, handle);
                self.refuse(conn, handle, Refusal::Unavailable);
            }
        }
    }

    /// Returns the flow-control state and the lag of each stream on which this shard leads partitions.
    pub fn observe(&self, now: Instant, replicas: &Replicas) -> Vec<observation::Stream> {
        let mut streams = Vec::new();
        for stream in self.streams.values() {
            let StreamSide::Out(out) = &stream.side else { continue };
            let mut seen = observation::Stream {
                node: stream.node,
                shard: stream.shard,
                bytes_sent: out.bytes_sent,
                credit_bytes: u64::try_from(out.credit).unwrap_or(0),
                window_bytes: u64::try_from(out.window).unwrap_or(0),
                ..observation::Stream::default()
            };
            let lag_of = |sub: &FollowerSubscription| {
                let partition = replicas.partitions.get(sub.slot)?;
                partition.in_sync()?.followers(now, partition.log_end()).find(|lag| lag.node == stream.node)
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

    /// Marks every replication connection for another send attempt, so that delayed sends to followers outside the ISR
    /// resume.
    pub fn go_on_catching_up(&mut self) {
        let conns = self.conns();
        self.active.extend(conns);
    }
}

/// Returns when a transfer of `bytes` finishes if it starts at `from` and runs at `bytes_per_second`.
fn after(from: Instant, bytes: u64, bytes_per_second: u64) -> Instant {
    let nanos = u128::from(bytes) * 1_000_000_000 / u128::from(bytes_per_second.max(1));
    from + std::time::Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}
