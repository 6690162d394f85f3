//! A follower refuses to truncate committed records, and its leader answers for them (rules R59 and R60).
//!
//! The follower tells the controller, which begins a new leader epoch with the same leader. That one is a candidate until
//! it has heard the others. If it has committed nothing where their histories part, the follower leads. Otherwise it goes
//! on, and in that epoch the followers set their records aside.

use std::time::Duration;

use super::ShardReplication;
use crate::ids::{NodeId, Offset};
use crate::log::Slot;
use crate::marks::{self, RareBranch};
use crate::partition::Partition;
use crate::repair::{Handover, HandoverReason, Veto};
use crate::shard::replicas::Replicas;
use crate::stream::ReplicaLogInfo;

/// How long a leader waits for the other replicas after a veto. The partition takes no records meanwhile.
pub(super) const VETO_WAIT: Duration = Duration::from_secs(2);

/// A veto that a candidate has yet to decide.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingVeto {
    pub by: NodeId,
    /// Where the records begin that the candidate added in the epoch before, if it led in that.
    pub added_from: Option<Offset>,
}

impl PendingVeto {
    /// Whether `other` has committed records that `own` lacks, and `own` has none in their place that may be committed.
    fn favours(&self, own: &Partition, other: &ReplicaLogInfo) -> bool {
        let shared = other.last_epoch.and_then(|epoch| own.end_of_epoch(epoch));
        let parts_at = shared.map_or(own.log_start(), |shared| shared.end.min(other.log_end));
        // An earlier leader's high watermark may have been ahead of this one's.
        let inherited = self.added_from.unwrap_or(own.log_end());
        let has_inherited = inherited > parts_at && own.epoch_of(Offset(inherited.0 - 1)) > other.last_epoch;
        other.last_epoch.is_some()
            && own.high_watermark() <= parts_at
            && parts_at < other.high_watermark
            && !has_inherited
    }
}

impl ShardReplication {
    /// Returns whether a follower refuses to truncate from `kept` on. It then asks for a comparison.
    pub(super) fn try_veto(&mut self, replicas: &Replicas, slot: Slot, kept: Offset) -> bool {
        let partition = &replicas.partitions[slot];
        let (Some(follower), Some(own)) = (partition.follower(), self.nodes.get(&partition.node())) else {
            return false;
        };
        // Such a log could not lead. One that the bucket contradicts would be emptied first (rule R55).
        let is_unfit = partition.derived_end().is_some() || partition.history_end_if_apart().is_some();
        let is_judged = matches!(partition.veto, Some(Veto::Raised(_) | Veto::Overruled));
        if is_unfit || is_judged || !self.all_support_veto() || !replicas.has_committed_from(slot, kept) {
            return false;
        }
        // A fenced node is not given the lead, so it waits with its one veto.
        if own.eligible {
            marks::reach(RareBranch::VetoRaised);
            let epochs = (follower.epoch, partition.partition_epoch());
            let request = Handover::new(partition.id, epochs, (partition.node(), own.epoch));
            self.handovers.push(Handover { reason: HandoverReason::Veto, ..request });
        }
        true
    }

    /// Whether all nodes know the commands and formats of feature level 10.
    pub(super) fn all_support_veto(&self) -> bool {
        !self.peers.is_empty() && self.peers.values().all(|peer| peer.supports_veto)
    }

    /// Whether every replica that can answer a veto has done so.
    pub(super) fn has_answers_for_veto(&self, slot: Slot, pending_veto: PendingVeto) -> bool {
        let answers = &self.candidacies.all[&slot].answers;
        self.candidacies.others(slot).all(|node| {
            let is_awaited = node == pending_veto.by || self.is_running(node);
            !is_awaited || answers.iter().any(|answer| answer.node == node)
        })
    }

    /// Returns the replica that is to lead in the place of a candidate, because of a veto.
    pub(super) fn veto_successor(
        &self,
        replicas: &Replicas,
        slot: Slot,
        pending_veto: PendingVeto,
    ) -> Option<NodeId> {
        let logs =
            self.candidacies.all[&slot].answers.iter().filter_map(|answer| Some((answer, answer.log_info?)));
        let better = logs.filter(|(answer, log)| {
            let can_lead = self.may_be_successor(answer.node)
                && self.is_running(answer.node)
                && !log.lacks_producer_state;
            can_lead && pending_veto.favours(&replicas.partitions[slot], log)
        });
        better.max_by_key(|(_, log)| (log.joined, log.log_end)).map(|(answer, _)| answer.node)
    }
}
