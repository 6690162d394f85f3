//! Checks that every in-sync replica has all records that any leader ever considered committed (invariant I3).
//!
//! The high watermark must not exceed any ISR member's log end, or its flushed end with `Durability::Fsync`.
//!
//! The ISR here is the one in the cluster metadata. A leader may wait for further replicas too. The checker ignores
//! them, because waiting can only lower the high watermark.

use std::collections::BTreeMap;

use highwater_shards::ids::{NodeId, Offset, PartitionId};
use highwater_shards::mail::{Assignment, Durability};

use super::{Verdict, broken};

pub const NAME: &str = "I3 maximal ISR";

#[derive(Debug, Default)]
pub struct MaximalIsr {
    ends: BTreeMap<(PartitionId, NodeId), Offset>,
}

impl MaximalIsr {
    /// Records the log end and the flushed end of a replica.
    pub fn on_ends(&mut self, truth: &Assignment, node: NodeId, log_end: Offset, flushed_end: Offset) {
        let end = match truth.config.durability {
            Durability::Fsync => flushed_end,
            Durability::Replicated => log_end,
        };
        self.ends.insert((truth.partition, node), end);
    }

    /// Forgets the replica of a node that no longer holds the partition.
    pub fn on_left(&mut self, partition: PartitionId, node: NodeId) {
        self.ends.remove(&(partition, node));
    }

    /// Checks that every member of the committed ISR has all committed records.
    /// `committed` is the largest high watermark that any leader has had so far. `excused` has a bad disk.
    pub fn check(&self, truth: &Assignment, committed: Offset, excused: Option<NodeId>) -> Verdict {
        for &member in truth.isr.iter().filter(|&&member| Some(member) != excused) {
            let end = self.ends.get(&(truth.partition, member)).copied().unwrap_or_default();
            if end < committed {
                let what = format!(
                    "{}: a high watermark is {committed}, and node {member}, which is in sync in epoch {}, version {}, \
                     has records up to {end}",
                    truth.partition, truth.leader_epoch, truth.partition_epoch
                );
                return Err(broken(NAME, what));
            }
        }
        Ok(())
    }
}
