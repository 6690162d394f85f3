//! A candidate that commits by quorum copies the end of a better log, and then leads (rule R50).
//!
//! Under load some other replica is nearly always a few records ahead. Passing the lead to it would undo every planned
//! handover, and cost a failover a second change of the metadata.

use std::time::Duration;

use super::append::append_batch;
use super::core::ReplicationCore;
use super::held_subscription::HeldSubscription;
use super::relinquish::{cut, reset_log};
use super::timer::ReplicationTimer;
use crate::ids::{ConnId, NodeId};
use crate::log::Slot;
use crate::mail::EpochEnd;
use crate::marks::{self, RareBranch};
use crate::partition::follower::Truncation;
use crate::shard::replicas::{ReplicaCore, Replicas};
use crate::stream::{Handle, RangeResponse, Refusal, RepairMessage};
use crate::time::Instant;

/// How long a candidate copies before it passes the lead on instead, and how long it waits for one answer.
const COPY_TIME_MAX: Duration = Duration::from_millis(500);

/// A candidate's progress in copying the end of a better log.
#[derive(Debug, Default)]
pub(super) struct TailCopy {
    /// The time from which the lead is passed on, if the better replica can take it.
    gives_up_at: Option<Instant>,
    /// The subscription that was asked for records and has not answered.
    asked: Option<(ConnId, Handle)>,
    /// The time until which an answer is awaited, or until which nothing is asked after a failure.
    waits_until: Instant,
    /// The node that has given the last answer, if that was of no use. A full journal here is not its failure.
    pub failed: Option<NodeId>,
}

impl TailCopy {
    pub fn has_asked(&self, source: (ConnId, Handle)) -> bool {
        self.asked == Some(source)
    }

    /// Asks for the records that follow this log in that of `best`. Returns `false` if `best` should get the lead instead.
    pub fn ask(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &ReplicaCore,
        slot: Slot,
        answers: &mut Vec<HeldSubscription>,
        best: HeldSubscription,
    ) -> bool {
        let (own, source) = (replicas.log_info(slot), best.id());
        let can_lead = core.peers.may_be_successor(best.node) && core.peers.is_running(best.node);
        let gives_up_at = *self.gives_up_at.get_or_insert(core.now + COPY_TIME_MAX + core.slack);
        if can_lead && (gives_up_at <= core.now || own.lacks_producer_state || own.has_holes) {
            return false;
        }
        let is_answer = |answer: &HeldSubscription| self.has_asked(answer.id());
        let is_void = self.asked.is_some() && !answers.iter().any(is_answer);
        let waits = core.now < self.waits_until && !is_void;
        if !waits && self.asked.take() == Some(source) {
            // A node that stands still must not keep the others from deciding without it. If it runs, it answers again.
            answers.retain(|answer| answer.node != best.node);
            core.refuse(source.0, source.1, Refusal::NotLeader);
            core.timers.set(ReplicationTimer::Candidate(slot), core.now);
            return true;
        }
        if !waits {
            (self.asked, self.waits_until) = (Some(source), core.now + COPY_TIME_MAX + 4 * core.slack);
        }
        let due = if can_lead { self.waits_until.min(gives_up_at) } else { self.waits_until };
        core.timers.set(ReplicationTimer::Candidate(slot), due);
        if !waits && let Some(encoder) = core.streams.encoder_for(source.0) {
            encoder.repair(source.1, RepairMessage::Tail { from: own.log_end, last_epoch: own.last_epoch });
        }
        true
    }

    /// Appends the batches that `from` has sent.
    pub fn on_tail(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut Replicas,
        slot: Slot,
        from: HeldSubscription,
        supply: &RangeResponse,
    ) {
        let before = replicas.partitions[slot].log_end();
        // All records of this log are deleted. Any other source would be passed the lead instead.
        let is_deleted = before <= supply.log_start && supply.batches.is_empty();
        let mut is_useful = supply.from != before;
        if supply.from == before && is_deleted && !core.peers.may_be_successor(from.node) {
            is_useful = replicas.partitions[slot].log_start() < supply.log_start;
            reset_log(core, replicas, slot, supply.log_start);
        }
        let mut rest = &supply.batches[..];
        while supply.from == before
            && let Some(newest) = from.asked.last_epoch
            && let Ok(appended) = append_batch(core, replicas, slot, rest, |partition, header| {
                partition.continues(header, newest)
            })
        {
            is_useful = true;
            let Some(len) = appended else { break };
            rest = &rest[len..];
        }
        self.failed = (!is_useful).then_some(from.node);
        let has_grown = replicas.partitions[slot].log_end() > before;
        if has_grown {
            marks::reach(RareBranch::CandidateCopiesTail);
        }
        self.on_answer(core.now, has_grown);
    }

    /// Truncates the records that the better log does not have. Committed ones stay: the lead is passed on instead.
    pub fn on_tail_diverges(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut ReplicaCore,
        slot: Slot,
        from: NodeId,
        known: EpochEnd,
    ) {
        let partition = &replicas.partitions[slot];
        let uncommitted = partition.high_watermark()..partition.log_end();
        let end = match partition.truncation_for_divergence(known.epoch, known.end) {
            Truncation::Cut { end } => Some(end).filter(|end| uncommitted.contains(end)),
            Truncation::Anew { .. } => None,
        };
        self.failed = end.is_none().then_some(from);
        let is_cut = end.is_some_and(|end| cut(core, replicas, slot, end));
        if is_cut {
            marks::reach(RareBranch::CandidateTruncates);
            core.counters.truncations += 1;
        }
        self.on_answer(core.now, is_cut);
    }

    fn on_answer(&mut self, now: Instant, has_changed: bool) {
        assert!(self.asked.take().is_some(), "only the replica that was asked is heard");
        if has_changed {
            self.waits_until = now;
        } else {
            self.gives_up_at = Some(now);
        }
    }
}
