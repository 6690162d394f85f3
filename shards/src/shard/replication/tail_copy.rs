//! A candidate that commits by quorum copies the end of a better log, and then leads (rule R50).
//!
//! Under load some other replica is nearly always a few records ahead. Passing the lead to it would undo every planned
//! handover, and cost a failover a second change of the metadata.

use std::time::Duration;

use super::candidacy::HeldSubscription;
use super::{ReplicationTimer, ShardReplication};
use crate::ids::{ConnId, LeaderEpoch, Offset};
use crate::log::Slot;
use crate::mail::EpochEnd;
use crate::marks::{self, RareBranch};
use crate::partition::follower::Truncation;
use crate::shard::replicas::Replicas;
use crate::stream::{Handle, RangeRequest, RangeResponse, Refusal, RepairMessage};

/// How long a candidate copies before it passes the lead on instead, and how long it waits for one answer.
const COPY_TIME_MAX: Duration = Duration::from_millis(500);

impl ShardReplication {
    /// Asks for the records that follow this log in that of `best`. Returns `false` if `best` should get the lead instead.
    pub(super) fn copy_tail(&mut self, replicas: &Replicas, slot: Slot, best: HeldSubscription) -> bool {
        let (own, source) = (replicas.log_info(slot), (best.conn, best.asked.handle));
        let can_lead = self.may_be_successor(best.node) && self.is_running(best.node);
        let candidate = self.candidacies.all.get_mut(&slot).expect("it stands");
        let tail = &mut candidate.tail;
        let gives_up_at = *tail.gives_up_at.get_or_insert(self.now + COPY_TIME_MAX);
        if can_lead && (gives_up_at <= self.now || own.lacks_producer_state || own.has_holes) {
            return false;
        }
        let is_answer = |answer: &HeldSubscription| tail.asked == Some((answer.conn, answer.asked.handle));
        let is_void = tail.asked.is_some() && !candidate.answers.iter().any(is_answer);
        let waits = self.now < tail.waits_until && !is_void;
        if !waits && tail.asked.take() == Some(source) {
            // A node that stands still must not keep the others from deciding without it. If it runs, it answers again.
            candidate.answers.retain(|answer| answer.node != best.node);
            self.refuse(source.0, source.1, Refusal::NotLeader);
            self.timers.set(ReplicationTimer::Candidate(slot), self.now);
            return true;
        }
        if !waits {
            (tail.asked, tail.waits_until) = (Some(source), self.now + COPY_TIME_MAX);
        }
        let due = if can_lead { tail.waits_until.min(gives_up_at) } else { tail.waits_until };
        self.timers.set(ReplicationTimer::Candidate(slot), due);
        if !waits && let Some(encoder) = self.encoder_for(source.0) {
            encoder.repair(source.1, RepairMessage::Tail { from: own.log_end, last_epoch: own.last_epoch });
        }
        true
    }

    /// Answers a candidate whose log ends at `from`, with a record of `last_epoch`.
    pub(super) fn supply_tail(
        &mut self,
        replicas: &mut Replicas,
        slot: Slot,
        to: (ConnId, Handle),
        (from, last_epoch): (Offset, Option<LeaderEpoch>),
    ) {
        let partition = &replicas.partitions[slot];
        let (log_start, end) = (partition.log_start(), partition.log_end());
        // A log that ends before removed tombstones has to be recopied, which only a follower does (rule R40).
        let first = log_start.max(partition.removal.removed);
        let message = match last_epoch.map(|epoch| (epoch, partition.end_of_epoch(epoch))) {
            Some((epoch, Some(known))) if known.epoch < epoch || known.end < from => {
                RepairMessage::Diverges(known)
            }
            None | Some((_, Some(_))) if (first..end).contains(&from) => {
                let want = RangeRequest { from, to: end, cleaned: Offset::ZERO, anchor: None };
                return self.supply(replicas, slot, to, want, true);
            }
            // This log has no such epoch. If it is whole, it has none of the candidate's records.
            Some((epoch, None)) if log_start == Offset::ZERO => {
                RepairMessage::Diverges(EpochEnd { epoch, end: log_start })
            }
            _ => RepairMessage::RangeResponse(RangeResponse {
                from,
                log_start,
                resumes: end,
                batches: bytes::Bytes::new(),
            }),
        };
        if let Some(encoder) = self.encoder_for(to.0) {
            encoder.repair(to.1, message);
        }
    }

    /// Returns the candidate that waits for records from the subscription `source`, and that subscription.
    pub(super) fn copier_of(&self, source: (ConnId, Handle)) -> Option<(Slot, HeldSubscription)> {
        let (&slot, candidate) = self.candidacies.all.iter().find(|(_, c)| c.tail.asked == Some(source))?;
        let answer = candidate.answers.iter().find(|answer| (answer.conn, answer.asked.handle) == source)?;
        Some((slot, *answer))
    }

    /// Appends the batches that `from` has sent.
    pub(super) fn on_tail(
        &mut self,
        replicas: &mut Replicas,
        slot: Slot,
        from: HeldSubscription,
        supply: &RangeResponse,
    ) {
        let before = replicas.partitions[slot].log_end();
        let mut rest = &supply.batches[..];
        while supply.from == before
            && let Some(newest) = from.asked.last_epoch
            && let Ok(Some(len)) = self
                .append_batch(replicas, slot, rest, |partition, header| partition.continues(header, newest))
        {
            rest = &rest[len..];
        }
        let has_grown = replicas.partitions[slot].log_end() > before;
        if has_grown {
            marks::reach(RareBranch::CandidateCopiesTail);
        }
        self.on_copied(replicas, slot, has_grown);
    }

    /// Truncates the records that the better log does not have. Committed ones stay: the lead is passed on instead.
    pub(super) fn on_tail_diverges(&mut self, replicas: &mut Replicas, slot: Slot, known: EpochEnd) {
        let partition = &replicas.partitions[slot];
        let uncommitted = partition.high_watermark()..partition.log_end();
        let is_cut = match partition.truncation_for_divergence(known.epoch, known.end) {
            Truncation::Cut { end } => uncommitted.contains(&end) && self.cut(replicas, slot, end),
            Truncation::Anew { .. } => false,
        };
        if is_cut {
            marks::reach(RareBranch::CandidateTruncates);
            self.counters.truncations += 1;
        }
        self.on_copied(replicas, slot, is_cut);
    }

    fn on_copied(&mut self, replicas: &mut Replicas, slot: Slot, has_changed: bool) {
        let tail = &mut self.candidacies.all.get_mut(&slot).expect("it has asked").tail;
        tail.asked = None;
        if has_changed {
            tail.waits_until = self.now;
        } else {
            tail.gives_up_at = Some(self.now);
        }
        self.decide(replicas, slot);
    }
}
