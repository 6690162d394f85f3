//! Answers appends once enough replicas have their records, and holds the answers back while the disk is behind.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::core::{ReplicaCore, ReplicasTimer};
use super::fairness::WriterFlow;
use super::pacing::Pacing;
use crate::ids::Offset;
use crate::log::Slot;
use crate::log::journal::Marker;
use crate::mail::{Acks, Answer, Appended, Durability, PartitionError, ReplyTo};
use crate::partition::waiters::Waiter;
use crate::time::Instant;

/// The reply address, `acks` setting and deadline of an append.
#[derive(Clone, Copy, Debug)]
pub(super) struct AppendOptions {
    pub to: ReplyTo,
    pub acks: Acks,
    pub deadline: Instant,
}

#[derive(Debug, Default)]
pub(super) struct Acknowledgements {
    /// Append responses that are held back while the disk is behind, to slow producers down. Under
    /// `Durability::Replicated`, this limits how many unflushed records a crash can lose.
    held: VecDeque<HeldAppendAnswer>,
    /// For each flow in `held`, the journal position that its newest response waits for.
    held_flows: BTreeMap<WriterFlow, Marker>,
    /// A buffer for the readers to wake, which is empty between calls.
    readers: Vec<ReplyTo>,
}

/// An append response that is delayed until the disk has caught up.
#[derive(Debug)]
struct HeldAppendAnswer {
    to: ReplyTo,
    answer: Answer,
    /// The journal position that must be flushed for the appended records to be durable.
    marker: Marker,
    since: Instant,
    reason: &'static str,
    deadline: Instant,
}

impl Acknowledgements {
    /// Answers an append whose records are in the log. With `Acks::All`,
    /// the answer waits until the high watermark has reached `end`.
    pub fn acknowledge(
        &mut self,
        core: &mut ReplicaCore,
        pacing: &Pacing,
        slot: Slot,
        options: AppendOptions,
        base_offset: Offset,
        end: Offset,
    ) {
        let AppendOptions { to, acks, deadline } = options;
        assert!(base_offset <= end, "records do not end before they begin");
        let log_append_ms = core.partitions[slot].config().intake.log_append_time.then(|| core.wall_ms());
        let flow = WriterFlow::of(to, core.partitions[slot].id);
        let mut throttle = core.storage.throttle();
        if !throttle.is_zero() && pacing.is_modest(core, flow) {
            throttle = Duration::ZERO;
        }
        let partition = &mut core.partitions[slot];
        core.stats.appends_throttled += u64::from(!throttle.is_zero());
        let appended = Appended { base_offset, log_start: partition.first_offset(), throttle, log_append_ms };
        let waiter = Waiter { end, deadline, since: core.now, reply_to: to, appended };
        if acks == Acks::All && partition.high_watermark() < end {
            if let Some(at) = partition.waiters.wait(waiter) {
                core.timers.set(ReplicasTimer::Waiters(slot), at);
            }
            return;
        }
        partition.early_acked_end = partition.early_acked_end.max(end);
        let is_flushed = acks == Acks::All && partition.durability() == Durability::Fsync;
        self.answer_appended(core, pacing, slot, waiter, is_flushed);
    }

    /// Answers an append. If the journal has too large a backlog, the answer is delayed to slow the producer down.
    /// There is no delay if `is_flushed` says that the records are already on disk.
    fn answer_appended(
        &mut self,
        core: &mut ReplicaCore,
        pacing: &Pacing,
        slot: Slot,
        waiter: Waiter,
        is_flushed: bool,
    ) {
        let Waiter { since, deadline, reply_to: to, appended, .. } = waiter;
        let nanos = u64::try_from((core.now - since).as_nanos()).unwrap_or(u64::MAX);
        if let Some(histogram) = &mut core.stats.append_latency {
            histogram.saturating_record(nanos);
        }
        let answer = Answer::Appended(Ok(appended));
        let flow = WriterFlow::of(to, core.partitions[slot].id);
        if !is_flushed && pacing.must_throttle(core, flow, || self.held_flows.contains_key(&flow)) {
            let marker = core.storage.last_marker();
            core.timers.set_at_latest(ReplicasTimer::Held, deadline);
            let reason = core.storage.backlog_reason();
            self.held.push_back(HeldAppendAnswer { to, answer, marker, since: core.now, reason, deadline });
            self.held_flows.insert(flow, marker);
        } else {
            core.answer(to, answer);
        }
    }

    /// Sends the delayed append responses once the disk has caught up.
    pub fn release_held(&mut self, core: &mut ReplicaCore) {
        core.timers.cancel(ReplicasTimer::Held);
        self.held_flows.clear();
        while let Some(held) = self.held.pop_front() {
            answer_held(core, held);
        }
    }

    /// Sends the throttled produce responses whose records are now flushed. `upto` is the journal's flush position.
    ///
    /// Each response waits only for the records before it. Waiting for the whole backlog to shrink could take forever,
    /// because other writers keep adding to it.
    pub fn release_flushed(&mut self, core: &mut ReplicaCore, upto: Marker) {
        self.held_flows.retain(|_, marker| *marker > upto);
        while self.held.front().is_some_and(|held| held.marker <= upto)
            && let Some(held) = self.held.pop_front()
        {
            answer_held(core, held);
        }
    }

    pub fn expire_held(&mut self, core: &mut ReplicaCore) {
        let now = core.now;
        let (expired, held): (VecDeque<HeldAppendAnswer>, _) =
            std::mem::take(&mut self.held).into_iter().partition(|h| h.deadline <= now);
        self.held = held;
        if let Some(due) = self.held.iter().map(|h| h.deadline).min() {
            core.timers.set(ReplicasTimer::Held, due);
        }
        for held in expired {
            answer_held(
                core,
                HeldAppendAnswer { answer: Answer::Appended(Err(PartitionError::TimedOut)), ..held },
            );
        }
    }

    /// Answers the produce requests whose records are now below the high watermark, and wakes the fetch requests that
    /// can read more. Call this whenever the high watermark may have moved.
    pub fn answer_committed(&mut self, core: &mut ReplicaCore, pacing: &Pacing, slot: Slot) {
        core.notify_followers(slot);
        let Some(partition) = core.partitions.get_mut(slot) else { return };
        core.tracer.on_progress(core.now, slot, partition);
        let high_watermark = partition.high_watermark();
        let enough = partition.has_quorum();
        let is_flushed = partition.durability() == Durability::Fsync;
        partition.waiters.readable(high_watermark, |to| self.readers.push(to));
        partition.waiters.stable(partition.last_stable(), |to| self.readers.push(to));
        while let Some(waiter) = core.partitions[slot].waiters.release(high_watermark) {
            if enough {
                self.answer_appended(core, pacing, slot, waiter, is_flushed);
            } else {
                let error = PartitionError::NotEnoughReplicasAfterAppend;
                core.answer(waiter.reply_to, Answer::Appended(Err(error)));
            }
        }
        for reader in self.readers.drain(..) {
            core.answer(reader, Answer::Readable);
        }
    }
}

fn answer_held(core: &mut ReplicaCore, held: HeldAppendAnswer) {
    let times = core.stats.stalls.held_answers.entry(held.reason).or_insert_with(crate::stats::durations);
    times.saturating_record((core.now - held.since).as_nanos() as u64);
    core.answer(held.to, held.answer);
}

pub(super) fn expire_waiters(core: &mut ReplicaCore, slot: Slot) {
    let Some(partition) = core.partitions.get_mut(slot) else { return };
    let mut expired = Vec::new();
    if let Some(next) = partition.waiters.expire(core.now, |waiter| expired.push(waiter.reply_to)) {
        core.timers.set(ReplicasTimer::Waiters(slot), next);
    }
    for to in expired {
        core.answer(to, Answer::Appended(Err(PartitionError::TimedOut)));
    }
}
