//! Chooses what each stream sends next, reads it from the log, and encodes it.

use bytes::Bytes;

use super::super::core::ReplicationCore;
use super::super::fill::without_gaps;
use super::super::floor_reports::REPORT_EVERY;
use super::super::timer::ReplicationTimer;
use super::throttle::Allowance;
use super::urgency::CatchUpUrgency;
use super::{Leading, Subscriber};
use crate::batch::COPIED_BYTES_MAX;
use crate::front::Throttles;
use crate::ids::ConnId;
use crate::log::Slot;
use crate::log::storage::budgets::SharedRateLimiter;
use crate::log::storage::{ReadFault, ReadLookup, ReadRequest};
use crate::partition::Partition;
use crate::shard::replicas::{ReplicaCore, Replicas, StreamRead};
use crate::stream::{FromLeader, Handle, Refusal};

impl Leading {
    /// Makes the rate for followers outside the ISR that of all shards together.
    pub fn share_catch_up_pacer(&mut self, pacer: SharedRateLimiter) {
        self.rates.share(pacer);
    }

    pub fn set_catch_up_limit(&mut self, core: &mut ReplicationCore, bytes_per_second: Option<u64>) {
        if self.rates.set_node_rate(core.now, bytes_per_second) {
            core.streams.activate_all();
        }
    }

    /// Replaces the replication throttles. A change cancels the pauses that the old throttles imposed on followers.
    pub fn set_throttles(&mut self, core: &mut ReplicationCore, throttles: Throttles) {
        if self.rates.set_throttles(throttles) {
            self.release_throttled(core);
        }
    }

    /// Schedules sends to the followers of each changed partition. The high watermark and log start offset travel with
    /// the records. A follower that needs no records gets these offsets in a separate, delayed message.
    pub fn schedule_changed(&mut self, core: &mut ReplicationCore, replicas: &mut ReplicaCore) {
        let mut changed = std::mem::take(&mut replicas.changed);
        for slot in changed.drain(..) {
            let Some(partition) = replicas.partitions.get(slot) else { continue };
            let Some(in_sync) = partition.in_sync() else { continue };
            let (end, ends) = (partition.log_end(), partition.read_ends());
            let subscribers = self.subscribers.get(&slot).into_iter().flatten();
            for &Subscriber { node, conn, handle } in subscribers {
                let Some(out) = self.outbound.get_mut(&conn) else { continue };
                let Some(sub) = out.subs.get_mut(&handle) else { continue };
                if sub.next < end {
                    if !std::mem::replace(&mut sub.is_busy, true) {
                        let queue = if in_sync.counts(node) { &mut out.ready } else { &mut out.behind };
                        queue.push_back(handle);
                    }
                    core.streams.activate(conn);
                } else if sub.sent_ends != ends {
                    core.timers
                        .set_at_latest(ReplicationTimer::Watermarks, core.now + core.config.watermark_delay);
                    self.watermarks_owed.insert(conn);
                }
            }
        }
        // The emptied vector is kept, so that none is allocated next time.
        replicas.changed = changed;
    }

    /// Sends the high watermark and log start offset to followers that have outdated values and need no records. A
    /// timer calls this after `watermark_delay`, because these offsets normally travel with records.
    pub fn send_watermarks(&mut self, core: &mut ReplicationCore, replicas: &ReplicaCore) {
        while let Some(conn) = self.watermarks_owed.pop_first() {
            let (Some(out), Some(stream)) = (self.outbound.get_mut(&conn), core.streams.get_mut(conn)) else {
                continue;
            };
            for (&handle, sub) in &mut out.subs {
                let Some(partition) = replicas.partitions.get(sub.slot) else { continue };
                let ends = partition.read_ends();
                if sub.sent_ends != ends && sub.next >= partition.log_end() {
                    sub.sent_ends = ends;
                    self.owed.push((handle, ends));
                }
            }
            self.owed.sort_unstable_by_key(|(handle, _)| *handle);
            for (handle, ends) in self.owed.drain(..) {
                stream.encoder().from_leader(FromLeader::Watermark { handle, ends });
            }
            core.streams.activate(conn);
        }
    }

    /// Schedules sends again for the follower replicas that a replication throttle has paused.
    pub fn release_throttled(&mut self, core: &mut ReplicationCore) {
        for (conn, handle) in std::mem::take(&mut self.throttled) {
            if let Some(out) = self.outbound.get_mut(&conn) {
                out.behind.push_back(handle);
                core.streams.activate(conn);
            }
        }
    }

    /// Sends pending records on the replication connection `conn`, as far as its limits allow. One connection serves
    /// the follower replicas of many partitions.
    pub fn pump(&mut self, core: &mut ReplicationCore, replicas: &mut Replicas, conn: ConnId) {
        loop {
            let config = &core.config;
            let may_catch_up = self.rates.resumes_at() <= core.now;
            let Some(out) = self.outbound.get_mut(&conn) else { return };
            if !core.streams.has_room(conn, config.unsent_bytes_max) {
                return;
            }
            let has_reads = out.reads < config.reads_in_flight_max;
            let Some((handle, catches_up)) =
                out.next(core.now, may_catch_up && has_reads, config.catch_up_in_flight_max)
            else {
                if has_reads && let Some(turn) = out.next_catch_up_send(config.catch_up_in_flight_max) {
                    // All streams share one timer. When it fires, each stream that still has to wait sets it again.
                    core.timers.set_at_latest(ReplicationTimer::CatchUp, turn.max(self.rates.resumes_at()));
                }
                return;
            };
            let Some(sub) = out.subs.get_mut(&handle) else { continue };
            sub.is_busy = false;
            let Some(partition) = replicas.partitions.get(sub.slot) else { continue };
            if sub.next < partition.log_start() {
                self.unsubscribe_below_log_start(core, conn, handle, partition);
                continue;
            }
            // The partition may wait for this follower, which enters the ISR only once it gets records (rule R7).
            let is_awaited = || {
                partition.is_under_min()
                    && Some(sub.next) >= partition.epoch_start().max(Some(partition.high_watermark()))
                    && !replicas.full_followers.is_bypassed(sub.slot, out.peer.node)
            };
            let is_limited = catches_up && !is_awaited();
            if is_limited && replicas.full_followers.lacks_room_for(replicas, out.peer.node, partition.id) {
                // The log start lets the follower free space.
                let ends = partition.read_ends();
                if std::mem::replace(&mut sub.sent_ends, ends).log_start != ends.log_start
                    && let Some(stream) = core.streams.get_mut(conn)
                {
                    stream.encoder().from_leader(FromLeader::Watermark { handle, ends });
                }
                sub.is_busy = true;
                self.throttled.push((conn, handle));
                core.timers.set_at_latest(ReplicationTimer::Throttle, core.now + REPORT_EVERY);
                continue;
            }
            let credit = usize::try_from(out.credit).unwrap_or(0);
            let end = partition.log_end();
            let most = if is_limited {
                let per_second = match self.rates.allowance(core.now, partition.id, out.peer.node) {
                    Allowance::PausedUntil(until) => {
                        sub.is_busy = true;
                        self.throttled.push((conn, handle));
                        core.timers.set_at_latest(ReplicationTimer::Throttle, until);
                        continue;
                    }
                    // If a rate is configured, it decides alone how much these
                    // followers are sent, so none of them gets priority.
                    Allowance::BytesPerSecond(rate) => rate,
                    Allowance::Unlimited => {
                        sub.urgency.adjust_priority(core.now, sub.next, end);
                        usize::MAX
                    }
                };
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
            if replicas.storage.read_recent(slot, wanted, &mut self.batches) {
                let batches = std::mem::take(&mut self.batches);
                self.send_records(core, replicas, conn, handle, catches_up, batches);
                continue;
            }
            let ticket = replicas.reads.next_ticket();
            match replicas.storage.read_for_replica(core.now, slot, wanted, ticket) {
                ReadLookup::Nothing => {}
                ReadLookup::Memory(parts) => {
                    self.send_records(core, replicas, conn, handle, catches_up, parts)
                }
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
    fn unsubscribe_below_log_start(
        &mut self,
        core: &mut ReplicationCore,
        conn: ConnId,
        handle: Handle,
        partition: &Partition,
    ) {
        self.end_subscription(conn, handle);
        core.refuse(
            conn,
            handle,
            Refusal::OutOfRange { start: partition.log_start(), end: partition.log_end() },
        );
    }

    fn send_records(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut ReplicaCore,
        conn: ConnId,
        handle: Handle,
        catches_up: bool,
        batches: Vec<Bytes>,
    ) {
        let Some(out) = self.outbound.get_mut(&conn) else { return };
        let read_bytes: usize = batches.iter().map(Bytes::len).sum();
        core.streams.make_room(&mut core.outputs, conn, read_bytes);
        let stream = core.streams.get_mut(conn).expect("both sides of a stream are forgotten together");
        let (node, stats) = (out.peer.node, &mut core.counters);
        let Some(sub) = out.subs.get_mut(&handle) else { return };
        let Some(partition) = replicas.partitions.get(sub.slot) else { return };
        if read_bytes > COPIED_BYTES_MAX as usize {
            // The follower would close the stream, which other partitions share. The subscription gets no further turn.
            sub.is_busy = true;
            let (id, offset) = (partition.id, sub.next);
            tracing::error!(
                partition = %replicas.named(id), %offset, %node,
                "a batch is too large to replicate; cancel the reassignment, or delete the records up to this batch and \
                 reassign again"
            );
            return;
        }
        let Some((mut parts, next)) = without_gaps(partition, sub.next, batches) else {
            let (id, offset) = (partition.id, sub.next);
            tracing::error!(partition = %replicas.named(id), %offset, "a read of the log returned invalid batches");
            return;
        };
        if parts.is_empty() {
            return;
        }
        let bytes: usize = parts.iter().map(Bytes::len).sum();
        let ends = partition.read_ends();
        stream.encoder().drain_records(handle, sub.epoch, ends, &mut parts);
        self.batches = parts;
        sub.sent_ends = ends;
        sub.next = next;
        out.credit -= bytes as i64;
        out.silence.on_sent(core.now);
        out.bytes_sent += bytes as u64;
        stats.bytes_out += bytes as u64;
        if catches_up {
            let limit = sub.urgency.scale(core.config.catch_up_in_flight_max);
            sub.catch_up_in_flight.on_sent(bytes, next, out.catch_up_bytes_in_flight >= limit);
            if next >= partition.log_end() {
                sub.urgency.reached_end();
            }
            out.catch_up_bytes_in_flight += bytes;
            stats.bytes_out_catch_up += bytes as u64;
            stats.bytes_out_urgent += if sub.urgency.is_urgent() { bytes as u64 } else { 0 };
            self.rates.on_sent(core.now, partition.id, node, bytes as u64);
        }
        let counts = partition.in_sync().is_some_and(|in_sync| in_sync.counts(node));
        if counts {
            out.latency_sample.get_or_insert((handle, next, core.now));
            replicas.tracer.on_sent(core.now, sub.slot, node, next);
        }
        if next < partition.log_end() && !std::mem::replace(&mut sub.is_busy, true) {
            (if counts { &mut out.ready } else { &mut out.behind }).push_back(handle);
        }
        if stream.has_full_frame() {
            core.streams.flush(&mut core.outputs, conn);
        }
        if catches_up && replicas.partitions[sub.slot].on_catch_up_sent(core.now, node, next) {
            core.check_isrs_soon();
        }
    }

    /// Handles the result of a segment read for a subscription. Returns the partition if the subscription now waits
    /// for the repair of a hole.
    pub fn on_stream_read(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut ReplicaCore,
        read: StreamRead,
        result: Result<Vec<Bytes>, ReadFault>,
    ) -> Option<Slot> {
        let StreamRead { conn, handle, from, catches_up } = read;
        let out = self.outbound.get_mut(&conn)?;
        assert!(out.reads > 0, "each read ends once");
        out.reads -= 1;
        core.streams.activate(conn);
        let sub = out.subs.get_mut(&handle).filter(|sub| sub.next == from)?;
        let slot = sub.slot;
        // The follower may have what another hole lacks, and only a subscriber is asked.
        // The hole may begin within the follower's next batch.
        sub.is_held = sub.log_info.is_some()
            && matches!(result, Err(ReadFault::Hole { from: at, .. }) if replicas.holes(slot).iter().any(|hole| hole.contains(&at)));
        sub.is_busy = sub.is_held;
        if sub.is_held {
            return Some(slot);
        }
        if let Some(partition) =
            replicas.partitions.get(slot).filter(|partition| from < partition.log_start())
        {
            self.unsubscribe_below_log_start(core, conn, handle, partition);
            return None;
        }
        match result {
            Ok(batches) if !batches.is_empty() => {
                self.send_records(core, replicas, conn, handle, catches_up, batches)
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
                core.refuse(conn, handle, Refusal::Unavailable);
            }
        }
        None
    }
}
