//! A follower refuses to truncate committed records, and its leader answers for them (rules R59 and R60).
//!
//! The follower tells the controller, which begins a new leader epoch with the same leader. That one is a candidate until
//! it has heard the others. If it has committed nothing where their histories part, the follower leads. Otherwise it goes
//! on, and in that epoch the followers set their records aside.

use std::time::Duration;

use super::core::ReplicationCore;
use super::held_subscription::HeldSubscription;
use super::peers::Peers;
use crate::ids::{NodeId, Offset};
use crate::log::Slot;
use crate::marks::{self, RareBranch};
use crate::partition::Partition;
use crate::partition::election::rank;
use crate::repair::{Handover, HandoverReason, Veto};
use crate::shard::replicas::ReplicaCore;
use crate::stream::ReplicaLogInfo;
use crate::trust::Privilege;

/// How long a leader waits for the other replicas after a veto. The partition takes no records meanwhile.
pub(super) const VETO_WAIT: Duration = Duration::from_secs(2);

/// A veto that a candidate has yet to decide.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingVeto {
    by: NodeId,
    /// Where the records begin that the candidate added in the epoch before, if it led in that.
    added_from: Option<Offset>,
}

impl PendingVeto {
    /// Call this before `own` stops leading.
    pub fn new(by: NodeId, own: &Partition) -> Self {
        Self { by, added_from: own.epoch_start() }
    }

    /// Whether the candidate led in the epoch before.
    pub fn has_led(&self) -> bool {
        self.added_from.is_some()
    }

    /// Whether each of the `others` that can answer has done so.
    pub fn is_answered(
        &self,
        peers: &Peers,
        mut others: impl Iterator<Item = NodeId>,
        answers: &[HeldSubscription],
    ) -> bool {
        others.all(|node| {
            let is_awaited = node == self.by || peers.is_running(node);
            !is_awaited || answers.iter().any(|answer| answer.node == node)
        })
    }

    /// Returns the replica that is to lead in the place of the candidate `own`.
    pub fn successor(
        &self,
        peers: &Peers,
        own: &Partition,
        answers: &[HeldSubscription],
    ) -> Option<HeldSubscription> {
        let logs = answers.iter().filter_map(|answer| Some((answer, answer.log_info?)));
        let better = logs.filter(|(answer, log)| {
            let can_lead = peers.may_be_successor(answer.node)
                && peers.is_running(answer.node)
                && !log.lacks_producer_state
                && log.trust.may(Privilege::Correct);
            can_lead && self.favours(own, log)
        });
        better.max_by_key(|(_, log)| rank(log)).map(|(answer, _)| *answer)
    }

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

/// Returns whether a follower refuses to truncate from `kept` on. It then asks for a comparison.
pub(super) fn try_veto(core: &mut ReplicationCore, replicas: &ReplicaCore, slot: Slot, kept: Offset) -> bool {
    let partition = &replicas.partitions[slot];
    let (Some(follower), Some(own)) = (partition.follower(), core.peers.status(partition.node())) else {
        return false;
    };
    // Such a log could not lead. One that the bucket contradicts would be emptied first (rule R55).
    let is_unfit =
        partition.exact_end() != Some(partition.log_end()) || partition.history_end_if_apart().is_some();
    let is_judged = matches!(partition.veto, Some(Veto::Raised(_) | Veto::Overruled));
    if is_unfit
        || is_judged
        || !core.peers.all_support_veto()
        || !replicas.can_read_any(slot, kept..partition.high_watermark())
    {
        return false;
    }
    // A fenced node is not given the lead, so it waits with its one veto.
    if own.eligible {
        marks::reach(RareBranch::VetoRaised);
        let epochs = (follower.epoch, partition.partition_epoch());
        let request = Handover::new(partition.id, epochs, (partition.node(), own.epoch));
        core.request_handover(Handover { reason: HandoverReason::Veto, ..request });
    }
    true
}
