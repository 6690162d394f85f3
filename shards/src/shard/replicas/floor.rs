//! Keeps producers from filling this node's disk or a follower's (rules R75 and R76).
//!
//! Internal topics go on below the floor, because transactions, groups, queues and services need them to trim logs.

use std::collections::BTreeSet;

use litemap::LiteMap;

use super::Replicas;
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
    pub to_shrink: Vec<Slot>,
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
}

impl Replicas {
    fn ignores_floor(&self, id: PartitionId) -> bool {
        self.topics.as_ref().is_some_and(|topics| topics.ignores_floor(id.topic))
    }

    /// Refuses new records if this node is below its floor, or a follower that the ISR cannot do without.
    #[inline]
    pub(super) fn check_floor(&mut self, slot: Slot) -> Result<(), PartitionError> {
        let is_below_floor = self.storage.is_below_floor();
        if (!is_below_floor && self.full_followers.is_empty()) || self.ignores_floor(self.partitions[slot].id)
        {
            return Ok(());
        }
        if is_below_floor {
            return Err(PartitionError::StorageFull);
        }
        let full = &mut self.full_followers;
        match self.partitions[slot].can_do_without(|node| full.nodes.contains_key(&node)) {
            Some(false) => return Err(PartitionError::StorageFull),
            Some(true) => {
                full.bypassing.insert(slot);
                full.to_shrink.push(slot);
            }
            None => {}
        }
        Ok(())
    }

    /// Whether a follower outside the ISR has to wait for room before it catches up.
    pub fn lacks_room_for(&self, node: NodeId, id: PartitionId) -> bool {
        self.full_followers.nodes.contains_key(&node) && !self.ignores_floor(id)
    }
}
