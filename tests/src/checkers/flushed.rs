//! Checks that what was flushed stays flushed: a move drops a replica only when the replicas that stay have flushed its
//! committed records, and a forced removal never takes the only copy of some.

use std::collections::BTreeMap;

use highwater::metadata::image::{Image, PartitionState};
use highwater_shards::ids::{NodeId, Offset, PartitionId};
use highwater_shards::shard::ReplicaOffsets;

use super::balance::partitions;
use super::{CheckResult, broken};

pub const NAME: &str = "flushed";

#[derive(Debug, Default)]
pub struct FlushedChecker {
    /// The state in which each replica was seen last.
    replicas: BTreeMap<(PartitionId, NodeId), ReplicaOffsets>,
}

impl FlushedChecker {
    pub fn on_look(&mut self, partition: PartitionId, node: NodeId, look: &ReplicaOffsets) {
        self.replicas.insert((partition, node), *look);
    }

    fn flushed(&self, partition: PartitionId, node: NodeId) -> Offset {
        self.replicas.get(&(partition, node)).map_or(Offset::ZERO, |look| look.flushed_end)
    }

    /// Returns the end of the records that the replica has flushed and knows as committed.
    fn kept(&self, partition: PartitionId, node: NodeId) -> Offset {
        let look = self.replicas.get(&(partition, node)).filter(|look| look.flushed_end > look.log_start);
        look.map_or(Offset::ZERO, |look| look.flushed_end.min(look.high_watermark))
    }

    /// Checks a change of a partition. A replica that a cancelled move was adding takes away nothing that was there before.
    pub fn check_move(&self, id: PartitionId, old: &PartitionState, new: &PartitionState) -> CheckResult {
        let is_dropped = |node: &&NodeId| !new.replicas.contains(node) && !old.adding.contains(node);
        for &dropped in old.isr.iter().filter(is_dropped) {
            let kept = self.kept(id, dropped);
            if let Some(&node) = new.isr.iter().find(|&&node| self.flushed(id, node) < kept) {
                let flushed = self.flushed(id, node);
                let what = format!(
                    "{id}: node {dropped} is dropped with {kept} on its disk, and node {node} has flushed only {flushed}"
                );
                return Err(broken(NAME, what));
            }
        }
        Ok(())
    }

    /// Checks a forced removal that was accepted. `is_durable` is whether a partition commits only what is flushed.
    pub fn check_removal(
        &self,
        removed: NodeId,
        image: &Image,
        is_durable: impl Fn(PartitionId) -> bool,
    ) -> CheckResult {
        for (id, state) in partitions(image).filter(|(id, _)| is_durable(*id)) {
            let kept = self.kept(id, removed);
            let has_copy = |&node: &NodeId| node != removed && self.flushed(id, node) >= kept;
            if kept > Offset::ZERO && !state.replicas.iter().any(has_copy) {
                let what =
                    format!("{id}: node {removed} is removed, and no other has the records up to {kept}");
                return Err(broken(NAME, what));
            }
        }
        Ok(())
    }
}
