//! Handles appends from clients: validates them, writes them to the log, and answers once enough
//! replicas have the records.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use super::fairness::WriterFlow;
use super::tracer::TraceCandidate;
use super::{Replicas, ReplicasTimer, refused};
use crate::batch::{self, BatchHeader, DecompressionExcess, Intake, Limits};
use crate::ids::{LeaderEpoch, Offset, PartitionId};
use crate::log::Slot;
use crate::log::journal::{Marker, Urgency};
use crate::mail::{Acks, Answer, Appended, Durability, PartitionError, ReplyTo};
use crate::partition::Admission;
use crate::partition::waiters::Waiter;
use crate::time::Instant;

/// The reply address, `acks` setting and deadline of an append.
#[derive(Clone, Copy, Debug)]
pub(super) struct AppendOptions {
    pub to: ReplyTo,
    pub acks: Acks,
    pub deadline: Instant,
}

/// What the client protocol asks of an append, beyond the partition's own rules.
#[derive(Clone, Copy)]
pub struct AppendRules<'a> {
    /// Returns a partition's limit on how far record timestamps may lie in the future.
    pub timestamp_ahead_ms_max: &'a dyn Fn(PartitionId) -> i64,
    /// Whether an earlier batch of the producer has to be in the log (rule R74).
    pub follows_batch: bool,
}

/// An append response that is delayed until the disk has caught up.
#[derive(Debug)]
pub(super) struct HeldAppendAnswer {
    to: ReplyTo,
    answer: Answer,
    /// The journal position that must be flushed for the appended records to be durable.
    marker: Marker,
    since: Instant,
    reason: &'static str,
    deadline: Instant,
}

impl Replicas {
    pub(super) fn append(
        &mut self,
        slot: Slot,
        options: AppendOptions,
        records: &Bytes,
        rules: AppendRules<'_>,
    ) {
        match self.write(slot, options.acks, records, rules) {
            Ok((base_offset, end)) => {
                self.on_appended(WriterFlow::of(options.to, self.partitions[slot].id), slot, records.len());
                if self.tracer.is_due(self.now) {
                    let (partition, bytes) = (self.partitions[slot].id, records.len());
                    self.tracer
                        .begin(self.now, TraceCandidate { to: options.to, slot, partition, end, bytes });
                }
                self.acknowledge(slot, options, base_offset, end);
                self.settle(slot);
            }
            Err(error) => {
                self.stats.appends_refused += 1;
                // Batches that were appended before the error stay in the log, so the followers must get them.
                self.mark(slot);
                self.answer(options.to, Answer::Appended(Err(error)));
            }
        }
    }

    /// Appends the batches to the log, unless they are duplicates. Returns their base offset and end offset.
    fn write(
        &mut self,
        slot: Slot,
        acks: Acks,
        records: &Bytes,
        rules: AppendRules<'_>,
    ) -> Result<(Offset, Offset), PartitionError> {
        let partition = &self.partitions[slot];
        partition.check_writable()?;
        let batch_bytes_max = partition.config().batch_bytes_max.min(self.batch_bytes_max);
        let limits = Limits { batch_bytes_max, keys_required: partition.config().log.compact };
        let mut rewritten = Vec::new();
        if self.excess_before.0 != self.now {
            self.excess_before = (self.now, self.excess);
        }
        let intake = partition.config().intake;
        if self.excess.is_too_large(self.excess_before.1)
            && DecompressionExcess::may_grow_by(records, limits.keys_required || intake != Intake::default())
        {
            self.stats.appends_overloaded += 1;
            return Err(PartitionError::Overloaded);
        }
        let mut batches = batch::validate_counted(records, limits, &mut self.excess)?;
        if intake != Intake::default() {
            batches =
                intake.apply(&batches, self.wall_ms(), batch_bytes_max, &mut self.excess, &mut rewritten)?;
        }
        // Few records are ahead of this node's clock, so the topic's limit is rarely looked up.
        let ahead_ms = batches.max_timestamp_ms().saturating_sub(self.wall_ms());
        if ahead_ms > 0 && ahead_ms > (rules.timestamp_ahead_ms_max)(partition.id) {
            return Err(PartitionError::InvalidTimestamp);
        }
        let epoch = match partition.admit(&batches, acks == Acks::All)? {
            Admission::Duplicate { base_offset, end } => return Ok((base_offset, end)),
            Admission::New { epoch } => epoch,
        };
        if let Some(producer) = batches.idempotent().and_then(|header| header.producer) {
            if rules.follows_batch && !partition.knows_producer(producer.id) {
                return Err(PartitionError::BehindRefusal);
            }
            self.arm_producers(slot);
        }
        self.check_floor(slot)?;
        let base_offset = self.partitions[slot].log_end();
        for (header, bytes) in batches.iter() {
            // After an error, the batches before this one stay in the log, as if their answer had been
            // lost. An idempotent producer sends one batch at a time, so nothing is duplicated for it.
            self.put(slot, epoch, header, bytes)?;
        }
        Ok((base_offset, self.partitions[slot].log_end()))
    }

    pub(super) fn wall_ms(&self) -> i64 {
        self.storage.wall_ms_at(self.now)
    }

    /// Appends one accepted batch to the leader's log.
    #[inline]
    pub(super) fn put(
        &mut self,
        slot: Slot,
        epoch: LeaderEpoch,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> Result<(), PartitionError> {
        let partition = &mut self.partitions[slot];
        // Such a batch could never be committed, and would hold up all that follow it.
        if header.len > batch::COPIED_BYTES_MAX && partition.has_other_replicas {
            return Err(PartitionError::BatchTooLarge);
        }
        let base = partition.log_end();
        // A lost marker leaves its transaction hanging, so it does not wait for the flush interval.
        let urgency =
            if header.attributes.is_control() { Urgency::Sync } else { urgency(partition.durability()) };
        if partition.compares {
            self.storage.mark_committed(self.now, slot, partition.high_watermark(), bytes.len());
        }
        let marker =
            self.storage.append(self.now, slot, base, epoch, header, bytes, urgency).map_err(refused)?;
        partition.appended(self.now, header, base);
        let end = partition.log_end();
        let copies = partition.in_sync().map_or(1, |in_sync| in_sync.replicas());
        self.usage.charge(self.now, Some(partition.id), bytes.len() * copies);
        if header.producer.is_some() {
            self.note_transactional(slot, header, base, bytes);
            self.count_producers(slot);
        }
        self.stats.records_appended += u64::from(header.records);
        self.stats.batches_appended += 1;
        self.stats.bytes_appended += u64::from(header.len);
        self.partitions.note_flushing(marker, slot, end);
        Ok(())
    }

    /// Sets the timer that expires idle producers of the partition, unless it is set already.
    pub fn arm_producers(&mut self, slot: Slot) {
        if let Some(at) = self.partitions[slot].arm_producers(self.now) {
            self.timers.set(ReplicasTimer::Producers(slot), at);
        }
    }

    /// Answers an append whose records are in the log. With `Acks::All`,
    /// the answer waits until the high watermark has reached `end`.
    pub(super) fn acknowledge(
        &mut self,
        slot: Slot,
        options: AppendOptions,
        base_offset: Offset,
        end: Offset,
    ) {
        let AppendOptions { to, acks, deadline } = options;
        let log_append_ms = self.partitions[slot].config().intake.log_append_time.then(|| self.wall_ms());
        let flow = WriterFlow::of(to, self.partitions[slot].id);
        let mut throttle = self.storage.throttle();
        if !throttle.is_zero() && self.is_modest(flow) {
            throttle = Duration::ZERO;
        }
        let partition = &mut self.partitions[slot];
        self.stats.appends_throttled += u64::from(!throttle.is_zero());
        let appended = Appended { base_offset, log_start: partition.first_offset(), throttle, log_append_ms };
        let waiter = Waiter { end, deadline, since: self.now, reply_to: to, appended };
        if acks == Acks::All && partition.high_watermark() < end {
            if let Some(at) = partition.waiters.wait(waiter) {
                self.timers.set(ReplicasTimer::Waiters(slot), at);
            }
            return;
        }
        partition.early_acked_end = partition.early_acked_end.max(end);
        let is_flushed = acks == Acks::All && partition.durability() == Durability::Fsync;
        self.answer_appended(slot, waiter, is_flushed);
    }

    /// Answers an append. If the journal has too large a backlog, the answer is delayed to slow the producer down.
    /// There is no delay if `is_flushed` says that the records are already on disk.
    fn answer_appended(&mut self, slot: Slot, waiter: Waiter, is_flushed: bool) {
        let Waiter { since, deadline, reply_to: to, appended, .. } = waiter;
        let nanos = u64::try_from((self.now - since).as_nanos()).unwrap_or(u64::MAX);
        if let Some(histogram) = &mut self.stats.append_latency {
            histogram.saturating_record(nanos);
        }
        let answer = Answer::Appended(Ok(appended));
        let flow = WriterFlow::of(to, self.partitions[slot].id);
        if !is_flushed && self.must_throttle(flow) {
            let marker = self.storage.last_marker();
            self.timers.set_at_latest(ReplicasTimer::Held, deadline);
            let reason = self.storage.backlog_reason();
            self.held.push_back(HeldAppendAnswer { to, answer, marker, since: self.now, reason, deadline });
            self.held_flows.insert(flow, marker);
        } else {
            self.answer(to, answer);
        }
    }

    /// Whether the answers to `flow` wait for the disk. A flow that has turned modest still gets them in order.
    fn must_throttle(&self, flow: WriterFlow) -> bool {
        let is_held = || self.held_flows.contains_key(&flow);
        if self.storage.over_backlog() {
            return !self.is_modest(flow) || is_held() || self.storage.lacks_space();
        }
        // A pause gives each flow one turn, so a flow with little in flight would get little of the disk.
        self.backlog_pacer.holds()
            && (is_held() || self.flow_rates.is_heavy(self.now, self.flow_rates.recent(self.now, flow)))
    }

    /// Whether a follower delays its acknowledgement to slow the partition's producers down. Otherwise they would fill
    /// its log, and the stream would stall for all its partitions.
    pub fn must_throttle_leader(&self, slot: Slot) -> bool {
        let recent = || self.flow_rates.recent_replicated(self.now, self.partitions[slot].id);
        if self.storage.over_backlog() {
            return !self.flow_rates.is_modest(self.now, recent());
        }
        self.backlog_pacer.holds() && self.flow_rates.is_heavy(self.now, recent())
    }

    fn answer_held(&mut self, held: HeldAppendAnswer) {
        let times = self.stats.stalls.held_answers.entry(held.reason).or_insert_with(crate::stats::durations);
        times.saturating_record((self.now - held.since).as_nanos() as u64);
        self.answer(held.to, held.answer);
    }

    /// Sends the delayed append responses once the disk has caught up.
    pub fn release_held(&mut self) {
        self.timers.cancel(ReplicasTimer::Held);
        self.held_flows.clear();
        while let Some(held) = self.held.pop_front() {
            self.answer_held(held);
        }
    }

    /// Sends the throttled produce responses whose records are now flushed. `upto` is the journal's flush position.
    ///
    /// Each response waits only for the records before it. Waiting for the whole backlog to shrink could take forever,
    /// because other writers keep adding to it.
    pub(super) fn release_flushed(&mut self, upto: Marker) {
        self.held_flows.retain(|_, marker| *marker > upto);
        while self.held.front().is_some_and(|held| held.marker <= upto)
            && let Some(held) = self.held.pop_front()
        {
            self.answer_held(held);
        }
    }

    pub(super) fn expire_held(&mut self) {
        let now = self.now;
        let (expired, held): (VecDeque<HeldAppendAnswer>, _) =
            std::mem::take(&mut self.held).into_iter().partition(|h| h.deadline <= now);
        self.held = held;
        if let Some(due) = self.held.iter().map(|h| h.deadline).min() {
            self.timers.set(ReplicasTimer::Held, due);
        }
        for held in expired {
            self.answer_held(HeldAppendAnswer {
                answer: Answer::Appended(Err(PartitionError::TimedOut)),
                ..held
            });
        }
    }

    /// Answers the produce requests whose records are now below the high watermark, and wakes the fetch requests that
    /// can read more. Call this whenever the high watermark may have moved.
    pub fn settle(&mut self, slot: Slot) {
        self.mark(slot);
        let Some(partition) = self.partitions.get_mut(slot) else { return };
        self.tracer.on_progress(self.now, slot, partition);
        let high_watermark = partition.high_watermark();
        let enough = partition.has_quorum();
        let is_flushed = partition.durability() == Durability::Fsync;
        let mut released = Vec::new();
        while let Some(waiter) = partition.waiters.release(high_watermark) {
            released.push(waiter);
        }
        let mut readers = Vec::new();
        partition.waiters.readable(high_watermark, |to| readers.push(to));
        partition.waiters.stable(partition.last_stable(), |to| readers.push(to));
        for waiter in released {
            if enough {
                self.answer_appended(slot, waiter, is_flushed);
            } else {
                let error = PartitionError::NotEnoughReplicasAfterAppend;
                self.answer(waiter.reply_to, Answer::Appended(Err(error)));
            }
        }
        for reader in readers {
            self.answer(reader, Answer::Readable);
        }
    }

    pub(super) fn expire_waiters(&mut self, slot: Slot) {
        let Some(partition) = self.partitions.get_mut(slot) else { return };
        let mut expired = Vec::new();
        if let Some(next) = partition.waiters.expire(self.now, |waiter| expired.push(waiter.reply_to)) {
            self.timers.set(ReplicasTimer::Waiters(slot), next);
        }
        for to in expired {
            self.answer(to, Answer::Appended(Err(PartitionError::TimedOut)));
        }
    }

    pub(super) fn expire_producers(&mut self, slot: Slot) {
        let Some(partition) = self.partitions.get_mut(slot) else { return };
        partition.expire_fences(self.storage.wall_ms());
        if let Some(next) = partition.expire_producers(self.now) {
            self.timers.set(ReplicasTimer::Producers(slot), next);
        }
    }

    /// Fails the pending produce requests, because this replica no longer leads.
    pub fn refuse_waiters(&mut self, slot: Slot) {
        self.tracer.abandon(slot);
        let Some(partition) = self.partitions.get_mut(slot) else { return };
        for waiter in partition.waiters.take_produces() {
            self.answer(waiter.reply_to, Answer::Appended(Err(PartitionError::NotLeader)));
        }
    }

    pub fn refuse_all_waiters(&mut self) {
        self.refuse_all_paused();
        for slot in self.partitions.taken() {
            self.refuse_waiters(slot);
        }
    }

    /// Wakes the pending fetch requests. Call this when the replica loses its leadership or its lease, because it might
    /// be unable to serve them from then on.
    pub fn wake_watchers(&mut self, slot: Slot) {
        let Some(partition) = self.partitions.get_mut(slot) else { return };
        for to in partition.waiters.take_watches() {
            self.answer(to, Answer::Readable);
        }
    }
}

/// Returns how soon the journal must flush the records of a partition.
pub fn urgency(durability: Durability) -> Urgency {
    match durability {
        Durability::Fsync => Urgency::Sync,
        Durability::Replicated => Urgency::Lazy,
    }
}
