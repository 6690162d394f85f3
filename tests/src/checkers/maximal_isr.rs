//! Checks that every in-sync replica has all records that any leader ever considered committed (invariant I3).
//!
//! The high watermark must not exceed any ISR member's log end, or its flushed end with `Durability::Fsync`.
//!
//! Where a quorum commits, that holds for as many members of the ISR and the ELR as the metadata assures.
//!
//! The ISR here is the one in the cluster metadata. A leader may wait for further replicas too. The checker ignores
//! them, because waiting can only lower the high watermark.

use std::collections::BTreeMap;

use highwater_shards::ids::{NodeId, Offset, PartitionId};
use highwater_shards::mail::{Assignment, Durability};
use highwater_shards::quorum::Quorum;

use super::{CheckResult, broken};

pub const NAME: &str = "I3 maximal ISR";

#[derive(Debug, Default)]
pub struct MaximalIsrChecker {
    ends: BTreeMap<(PartitionId, NodeId), Offset>,
}

impl MaximalIsrChecker {
    /// Records the log end and the flushed end of a replica.
    pub fn on_ends(
        &mut self,
        committed_assignments: &Assignment,
        node: NodeId,
        log_end: Offset,
        flushed_end: Offset,
    ) {
        let end = match committed_assignments.config.durability {
            Durability::Fsync => flushed_end,
            Durability::Replicated => log_end,
        };
        self.ends.insert((committed_assignments.partition, node), end);
    }

    /// Forgets the replica of a node that no longer holds the partition.
    pub fn on_left(&mut self, partition: PartitionId, node: NodeId) {
        self.ends.remove(&(partition, node));
    }

    /// Checks that every member of the committed ISR has all committed records.
    /// `committed` is the largest high watermark that any leader has had so far. `excused` has a bad disk.
    pub fn check(
        &self,
        committed_assignments: &Assignment,
        quorum: Option<&Quorum>,
        committed: Offset,
        excused: Option<NodeId>,
    ) -> CheckResult {
        if let Some(quorum) = quorum {
            return self.check_copies(committed_assignments, quorum, committed, excused);
        }
        for &member in committed_assignments.isr.iter().filter(|&&member| Some(member) != excused) {
            let end = self.ends.get(&(committed_assignments.partition, member)).copied().unwrap_or_default();
            if end < committed {
                let what = format!(
                    "{}: a high watermark is {committed}, and node {member}, which is in sync in epoch {}, version {}, \
                     has records up to {end}",
                    committed_assignments.partition,
                    committed_assignments.leader_epoch,
                    committed_assignments.partition_epoch
                );
                return Err(broken(NAME, what));
            }
        }
        Ok(())
    }

    fn check_copies(
        &self,
        committed_assignments: &Assignment,
        quorum: &Quorum,
        committed: Offset,
        excused: Option<NodeId>,
    ) -> CheckResult {
        let end = |node| self.ends.get(&(committed_assignments.partition, node)).copied().unwrap_or_default();
        let holders = || committed_assignments.isr.iter().chain(&quorum.elr).copied();
        let copies = holders().filter(|&node| end(node) >= committed || Some(node) == excused).count();
        if copies < quorum.assured.min(holders().count()) {
            let ends: Vec<_> = holders().map(|node| (node.0, end(node).0)).collect();
            let what = format!(
                "{}: a high watermark is {committed}, version {} assures {} copies, and the ISR and ELR end at {ends:?}",
                committed_assignments.partition, committed_assignments.partition_epoch, quorum.assured
            );
            return Err(broken(NAME, what));
        }
        Ok(())
    }
}
