//! Keeps producers from filling this node's disk or a follower's (rules R75 and R76).
//!
//! Internal topics go on below the floor, because transactions, groups, queues and services need them to trim logs.

use std::collections::BTreeSet;

use litemap::LiteMap;

use super::core::ReplicaCore;
use crate::ids::{NodeId, Offset, PartitionId};
use crate::log::Slot;
use crate::mail::PartitionError;
use crate::time::Instant;

/// The other nodes whose disks are below their floors.
#[derive(Debug, Default)]
pub struct FullFollowers {
    /// Each with the time until which that is believed.
    nodes: LiteMap<NodeId, Instant>,
    /// The partitions that go on without these nodes. One that gets no records keeps its ISR.
    bypassing: BTreeSet<Slot>,
    /// Those of them whose ISR has yet to shrink.
    to_shrink: Vec<Slot>,
    /// The partitions that have just refused a record because this node's own disk is full.
    to_hand_over: Vec<Slot>,
}

impl FullFollowers {
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Believes until `until` that the disk of `node` is below its floor.
    pub fn set(&mut self, now: Instant, node: NodeId, until: Instant) {
        self.nodes.insert(node, until);
        self.expire(now);
    }

    pub fn expire(&mut self, now: Instant) {
        self.nodes.retain(|_, until| now < *until);
        if self.nodes.is_empty() {
            self.bypassing.clear();
        }
    }

    /// Whether the partition keeps `node` out of its ISR.
    pub fn is_bypassed(&self, slot: Slot, node: NodeId) -> bool {
        self.nodes.contains_key(&node) && self.bypassing.contains(&slot)
    }

    /// Returns the next partition whose ISR has to shrink.
    pub fn pop_to_shrink(&mut self) -> Option<Slot> {
        self.to_shrink.pop()
    }

    /// Returns the next partition whose lead should pass to a follower with room (rule R75).
    pub fn pop_to_hand_over(&mut self) -> Option<Slot> {
        self.to_hand_over.pop()
    }

    /// Whether the partition could take records if a member of its ISR with room led it.
    pub fn has_room_in_isr(&self, core: &ReplicaCore, slot: Slot) -> bool {
        let partition = &core.partitions[slot];
        let is_full = |node| match node == partition.node() {
            true => core.storage.is_below_floor(),
            false => self.nodes.contains_key(&node),
        };
        partition.can_do_without(is_full) == Some(true)
    }

    /// Has the partition go on without its full followers.
    pub fn bypass(&mut self, slot: Slot) {
        self.bypassing.insert(slot);
        self.to_shrink.push(slot);
    }

    /// Refuses new records if this node is below its floor, or a follower that the ISR cannot do without.
    #[inline]
    pub(super) fn check_floor(&mut self, core: &ReplicaCore, slot: Slot) -> Result<(), PartitionError> {
        let is_below_floor = core.storage.is_below_floor();
        if (!is_below_floor && self.is_empty()) || ignores_floor(core, core.partitions[slot].id) {
            return Ok(());
        }
        if is_below_floor {
            if self.to_hand_over.last() != Some(&slot) && self.has_room_in_isr(core, slot) {
                self.to_hand_over.push(slot);
            }
            return Err(PartitionError::StorageFull);
        }
        match core.partitions[slot].can_do_without(|node| self.nodes.contains_key(&node)) {
            Some(false) => return Err(PartitionError::StorageFull),
            Some(true) => self.bypass(slot),
            None => {}
        }
        Ok(())
    }

    /// Whether a follower has to wait for room before it catches up or leads.
    pub fn lacks_room_for(&self, core: &ReplicaCore, node: NodeId, id: PartitionId) -> bool {
        self.nodes.contains_key(&node) && !ignores_floor(core, id)
    }
}

impl ReplicaCore {
    /// Whether a follower has to drop records that were sent with `high_watermark`, and fetch them once it has room.
    #[inline]
    pub(in crate::shard) fn lacks_room_to_catch_up(&self, slot: Slot, high_watermark: Offset) -> bool {
        let partition = &self.partitions[slot];
        self.storage.is_below_floor()
            && partition.log_end() < high_watermark
            && partition.follower().is_some_and(|follower| !follower.in_sync)
            && !ignores_floor(self, partition.id)
    }
}

/// Refuses the same records as the floor does, so that consumers can still commit offsets.
#[inline]
pub(super) fn check_cluster(core: &ReplicaCore, slot: Slot) -> Result<(), PartitionError> {
    if core.is_founded_by_mistake && !ignores_floor(core, core.partitions[slot].id) {
        return Err(PartitionError::FoundedByMistake);
    }
    Ok(())
}

fn ignores_floor(core: &ReplicaCore, id: PartitionId) -> bool {
    core.topics.as_ref().is_some_and(|topics| topics.ignores_floor(id.topic))
}
