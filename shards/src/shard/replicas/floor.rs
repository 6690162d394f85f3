//! Keeps producers from filling this node's disk or a follower's (rules R75 and R76).
//!
//! Internal topics go on below the floor, because transactions, groups, queues and services need them to trim logs.

use std::collections::BTreeSet;

use litemap::LiteMap;

use super::core::ReplicaCore;
use crate::ids::{NodeId, PartitionId};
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

    /// Refuses new records if this node is below its floor, or a follower that the ISR cannot do without.
    #[inline]
    pub(super) fn check_floor(&mut self, core: &ReplicaCore, slot: Slot) -> Result<(), PartitionError> {
        let is_below_floor = core.storage.is_below_floor();
        if (!is_below_floor && self.is_empty()) || ignores_floor(core, core.partitions[slot].id) {
            return Ok(());
        }
        if is_below_floor {
            return Err(PartitionError::StorageFull);
        }
        match core.partitions[slot].can_do_without(|node| self.nodes.contains_key(&node)) {
            Some(false) => return Err(PartitionError::StorageFull),
            Some(true) => {
                self.bypassing.insert(slot);
                self.to_shrink.push(slot);
            }
            None => {}
        }
        Ok(())
    }

    /// Whether a follower outside the ISR has to wait for room before it catches up.
    pub fn lacks_room_for(&self, core: &ReplicaCore, node: NodeId, id: PartitionId) -> bool {
        self.nodes.contains_key(&node) && !ignores_floor(core, id)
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
