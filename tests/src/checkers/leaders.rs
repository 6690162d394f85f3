//! Checks that a partition has at most one leader in each leader epoch (invariant I5). A node that has restarted counts
//! as a different leader.

use std::collections::BTreeMap;

use highwater_shards::ids::{LeaderEpoch, NodeId, PartitionId};

use super::{CheckResult, broken};

pub const NAME: &str = "I5 leaders";

#[derive(Debug, Default)]
pub struct LeaderChecker {
    by_epoch: BTreeMap<(PartitionId, LeaderEpoch), (NodeId, u32)>,
}

impl LeaderChecker {
    pub fn on_leader(
        &mut self,
        partition: PartitionId,
        epoch: LeaderEpoch,
        node: NodeId,
        incarnation: u32,
    ) -> CheckResult {
        let first = *self.by_epoch.entry((partition, epoch)).or_insert((node, incarnation));
        if first != (node, incarnation) {
            let what = format!(
                "{partition}: node {node} in incarnation {incarnation} leads in epoch {epoch}, in which node {} in incarnation {} led",
                first.0, first.1
            );
            return Err(broken(NAME, what));
        }
        Ok(())
    }

    /// Returns the number of leader epochs that have had a leader so far, over all partitions.
    pub fn len(&self) -> usize {
        self.by_epoch.len()
    }

    pub fn is_empty(&self) -> bool {
        self.by_epoch.is_empty()
    }
}
