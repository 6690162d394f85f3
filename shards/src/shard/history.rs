//! What elections read of a replica, and the election itself, for the simulator's checkers.

use super::{ReplicaOffsets, Shard};
use crate::front::Front;
use crate::ids::{LeaderEpoch, NodeId, Offset, PartitionId};
use crate::mail::Durability;
use crate::partition::election::{self, CandidateWait, ElectionReplica, ElectionVerdict};
use crate::partition::epochs::EpochCache;
use crate::stream::ReplicaLogInfo;

/// A replica's leader epochs, and how far it is trusted.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ReplicaHistory<'a> {
    /// The offsets of its log.
    pub offsets: ReplicaOffsets,
    /// The leader epochs of its records.
    pub epochs: &'a EpochCache,
    /// The newest leader epoch that it has joined, if only in memory.
    pub joined: Option<LeaderEpoch>,
    /// The last epoch whose mark it has appended to this shard's journal, and whether that is flushed.
    pub mark: Option<(LeaderEpoch, bool)>,
    /// The durability that it knows.
    pub durability: Durability,
    /// Whether all replicas of the partition compare their logs.
    pub compares: bool,
    /// Whether it has shown that it lacks nothing (rule R33).
    pub is_proven: bool,
    /// Whether it knows that it may lack committed records (rule R56).
    pub is_suspect: bool,
    /// Whether its epochs or its start are a guess (rule R63).
    pub is_rebuilt: bool,
}

/// What a sound replica says of its log after a crash.
#[derive(Clone, Copy, Debug)]
pub struct RecoveredLog(ReplicaLogInfo);

impl RecoveredLog {
    /// Describes a log of `start..end`, which has forgotten its high watermark.
    pub fn new(start: Offset, end: Offset, epochs: &EpochCache, joined: Option<LeaderEpoch>) -> Self {
        let last_epoch = (start < end).then(|| epochs.epoch_of(Offset(end.0 - 1))).flatten();
        Self(ReplicaLogInfo {
            joined: joined.max(last_epoch),
            last_epoch,
            log_start: start,
            log_end: end,
            high_watermark: start,
            ..ReplicaLogInfo::default()
        })
    }
}

/// Returns the replica whose log the first of `replicas` takes for the best once its wait is over, if it has heard enough.
///
/// Each replica comes with whether it is a holder, and with its answer. `needed` holders must answer.
pub fn best_log(replicas: &[(NodeId, bool, Option<RecoveredLog>)], needed: usize) -> Option<NodeId> {
    let voter = |&(node, is_eligible, log): &(NodeId, bool, Option<RecoveredLog>)| ElectionReplica {
        node,
        is_eligible,
        is_running: log.is_some(),
        may_lead: true,
        may_supply: true,
        log_info: log.map(|log| log.0),
    };
    let voters: Vec<ElectionReplica> = replicas.iter().map(voter).collect();
    match election::decide(&voters, needed, CandidateWait::Overdue) {
        ElectionVerdict::Best(node) => Some(node),
        _ => None,
    }
}

impl<F: Front> Shard<F> {
    /// Like [`Self::look`], with what elections read.
    #[doc(hidden)]
    pub fn history(&self, partition: PartitionId) -> Option<ReplicaHistory<'_>> {
        let offsets = self.look(partition)?;
        let slot = self.replicas.slot(partition)?;
        let (replica, storage) = (&self.replicas.partitions[slot], &self.replicas.storage);
        Some(ReplicaHistory {
            offsets,
            epochs: replica.epochs(),
            joined: replica.joined_epoch(),
            mark: storage.joined_mark(slot).map(|(epoch, marker)| (epoch, storage.is_flushed(marker))),
            durability: replica.durability(),
            compares: replica.compares,
            is_proven: replica.trust.doubt().is_none(),
            is_suspect: replica.trust.is_suspect(),
            is_rebuilt: replica.trust.is_rebuilt(),
        })
    }
}
