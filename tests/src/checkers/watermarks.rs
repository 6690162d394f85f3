//! Checks that a partition's high watermark in a cluster never regresses within a leader epoch (invariant I2).
//!
//! Also checks that a leader of epoch N never reports less than clients received in epochs up to N. Epochs after N do
//! not count, because a deposed leader may keep answering until its lease expires.

use std::collections::BTreeMap;

use highwater_shards::ids::{LeaderEpoch, NodeId, Offset, PartitionId};

use super::{CheckResult, broken};

pub const NAME: &str = "I2 high watermark";

#[derive(Debug, Default)]
pub struct ClusterWatermarkChecker {
    /// The latest leader epoch of each partition, with the last high watermark that its leader was seen to have.
    epochs: BTreeMap<PartitionId, (LeaderEpoch, Offset)>,
    /// The largest high watermark that any leader of a partition has had. Everything below it is committed.
    committed: BTreeMap<PartitionId, Offset>,
    /// The largest high watermark that clients received while each leader epoch was current. Includes responses from
    /// deposed leaders.
    heard: BTreeMap<(PartitionId, LeaderEpoch), u64>,
    /// The latest leader epoch in which a node was seen to lead a partition.
    led: BTreeMap<(PartitionId, NodeId), LeaderEpoch>,
}

impl ClusterWatermarkChecker {
    pub fn on_leader(
        &mut self,
        partition: PartitionId,
        node: NodeId,
        epoch: LeaderEpoch,
        high_watermark: Offset,
    ) -> CheckResult {
        self.led.insert((partition, node), epoch);
        let last = self.epochs.entry(partition).or_insert((epoch, high_watermark));
        if last.0 == epoch && high_watermark < last.1 {
            let what = format!(
                "{partition}: on node {node} it went from {} to {high_watermark} within epoch {epoch}",
                last.1
            );
            return Err(broken(NAME, what));
        }
        if last.0 <= epoch {
            *last = (epoch, high_watermark);
        }
        let committed = self.committed.entry(partition).or_default();
        *committed = high_watermark.max(*committed);
        Ok(())
    }

    pub fn committed(&self, partition: PartitionId) -> Offset {
        self.committed.get(&partition).copied().unwrap_or_default()
    }

    /// Called when a client was told that all records before `end` are committed. `epoch` is the latest leader epoch.
    pub fn heard(&mut self, partition: PartitionId, epoch: LeaderEpoch, end: u64) {
        let heard = self.heard.entry((partition, epoch)).or_default();
        *heard = end.max(*heard);
    }

    /// Returns the latest leader epoch in which the node was seen to lead the partition.
    pub fn led(&self, partition: PartitionId, node: NodeId) -> Option<LeaderEpoch> {
        self.led.get(&(partition, node)).copied()
    }

    /// Returns the lowest high watermark that `node`, as the partition's leader, may report for a request sent now.
    pub fn floor(&self, partition: PartitionId, node: NodeId) -> u64 {
        let Some(led) = self.led(partition, node) else { return 0 };
        let up_to = (partition, LeaderEpoch(0))..=(partition, led);
        self.heard.range(up_to).map(|(_, &end)| end).max().unwrap_or_default()
    }

    /// Checks that the high watermark `offset`, which a leader reported to a client, has not regressed. `floor` is the
    /// lowest valid value, computed by [`Self::floor`] when the request was sent.
    pub fn on_latest(
        &mut self,
        partition: PartitionId,
        epoch: LeaderEpoch,
        offset: u64,
        floor: u64,
    ) -> CheckResult {
        if offset < floor {
            let what = format!("{partition}: the end is {offset}, though {floor} had been heard before");
            return Err(broken(NAME, what));
        }
        self.heard(partition, epoch, offset);
        Ok(())
    }
}
