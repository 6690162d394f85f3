//! Checks throughout a cluster simulation that every in-sync replica has the last committed record (invariant I4).
//!
//! Only the record's offset and leader epoch are compared. Two logs that agree on both also agree on all earlier
//! records. A separate checker, [`super::committed`], checks the records that clients read.

use std::collections::BTreeMap;

use highwater_shards::ids::{LeaderEpoch, NodeId, Offset, PartitionId};
use highwater_shards::mail::Assignment;

use super::{CheckResult, broken};

pub const NAME: &str = "I4 agreement";

#[derive(Debug, Default)]
pub struct AgreementChecker {
    /// The end of each partition's committed records, as a pair:
    /// - the largest high watermark that any leader has had
    /// - the leader epoch of the last committed record
    last: BTreeMap<PartitionId, (Offset, LeaderEpoch)>,
}

impl AgreementChecker {
    /// Called when a leader has committed all records before `high_watermark`.
    /// `epoch` is the leader epoch of the last of these records.
    pub fn on_committed(&mut self, partition: PartitionId, high_watermark: Offset, epoch: LeaderEpoch) {
        let last = self.last.entry(partition).or_insert((high_watermark, epoch));
        if last.0 < high_watermark {
            *last = (high_watermark, epoch);
        }
    }

    /// Returns the end offset of the partition's committed records, if there are any.
    pub fn end(&self, partition: PartitionId) -> Option<Offset> {
        self.last.get(&partition).map(|last| last.0)
    }

    /// Checks that the replica on `node` has the last committed record. The check applies only if `node` is in the ISR.
    ///
    /// - `committed_assignments` is the partition's current assignment, including its ISR.
    /// - `found` is the leader epoch of the replica's record at the last committed offset.
    pub fn check(
        &self,
        committed_assignments: &Assignment,
        node: NodeId,
        found: Option<LeaderEpoch>,
    ) -> CheckResult {
        let Some(&(end, epoch)) = self.last.get(&committed_assignments.partition) else { return Ok(()) };
        if found != Some(epoch) && committed_assignments.isr.contains(&node) {
            let what = format!(
                "{}: the record before {end} is committed and of epoch {epoch}; node {node}, which is in sync in epoch {}, \
                 version {}, has one of epoch {found:?} there",
                committed_assignments.partition,
                committed_assignments.leader_epoch,
                committed_assignments.partition_epoch
            );
            return Err(broken(NAME, what));
        }
        Ok(())
    }
}
