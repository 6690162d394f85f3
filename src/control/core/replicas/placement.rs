//! Keeps the partition-to-shard mapping in the image in step with the replicas that the metadata gives this node.
//!
//! This module runs on the control core and is pure.

use std::collections::BTreeSet;
use std::sync::Arc;

use highwater_metadata::delta::Delta;
use highwater_metadata::image::{Image, Topic};
use highwater_shards::ids::{NodeId, PartitionId, ShardId, TopicId};

use super::arrivals::ArrivalNotes;
use crate::io::{ControlFatal, Placements};
use crate::reservations::Reservations;
use crate::shard_load::ShardLoad;

/// What the shards and the node's database have to learn about this node's replicas.
#[derive(Debug, Default)]
pub(in crate::core) struct ReplicaChanges {
    pub(super) assign: BTreeSet<PartitionId>,
    /// Partitions to unassign, each with its shard. Several shards may hold an old log of the same partition.
    pub(super) unassign: BTreeSet<(PartitionId, ShardId)>,
    /// Updates to the partition-to-shard mapping that must be written to disk before the shards are told.
    pub(super) keep: Placements,
}

#[derive(Debug)]
pub(super) struct ShardPlacement {
    node: NodeId,
    shards: u16,
    /// Counts the image's mapping.
    load: ShardLoad,
    reservations: Reservations,
}

impl ShardPlacement {
    pub fn new(node: NodeId, shards: u16, image: &Image) -> Self {
        Self { node, shards, load: ShardLoad::of(image, shards), reservations: Reservations::default() }
    }

    pub fn set_reservations(&mut self, reservations: Reservations) {
        self.reservations = reservations;
    }

    /// Reconciles the stored partition-to-shard mapping with the logs that the shards `recovered`. The two can disagree:
    /// a log may be missing from the mapping, or may have moved because the node's shard count changed. The mapping is
    /// then corrected to match the logs.
    ///
    /// A recovered log may belong to a partition that no longer has a replica on this node, for example because the
    /// topic was deleted. Such logs are unassigned.
    pub fn reconcile(
        &mut self,
        recovered: Vec<Vec<PartitionId>>,
        image: &mut Image,
        arrivals: &mut ArrivalNotes,
    ) -> Result<ReplicaChanges, ControlFatal> {
        assert_eq!(recovered.len(), usize::from(self.shards), "every shard has recovered");
        let mut changes = ReplicaChanges::default();
        let mut held = BTreeSet::new();
        for (shard, partitions) in (0..).map(ShardId).zip(recovered) {
            held.extend(partitions.into_iter().map(|partition| (partition, shard)));
        }
        let held = Vec::from_iter(held);
        let is_held = |partition| held.binary_search_by_key(&partition, |(of, _)| *of).is_ok();
        let placed: Vec<_> = image.local_shards().collect();
        for (partition, owner) in placed {
            if !self.is_local(partition, image) || (owner.0 >= self.shards && !is_held(partition)) {
                image.remove_local_shard(partition);
                arrivals.on_displaced(partition, Some(owner).filter(|owner| owner.0 < self.shards));
                changes.keep.push((partition, None));
            }
        }
        for logs in held.chunk_by(|one, next| one.0 == next.0) {
            let (partition, first) = logs[0];
            if !self.is_local(partition, image) {
                changes.unassign.extend(logs);
                arrivals.on_displaced(partition, image.partition(partition).map(|_| first));
            } else if let Some(&(_, second)) = logs.get(1) {
                return Err(ControlFatal::HeldTwice { partition, first, second });
            } else if image.local_shard(partition) != Some(first) {
                image.put_local_shard(partition, first);
                arrivals.on_recovered(partition, first);
                changes.keep.push((partition, Some(first)));
            }
        }
        if !changes.unassign.is_empty() {
            let count = changes.unassign.len();
            tracing::info!(
                "deleting the records of {count} partitions that no longer have a replica on this node"
            );
        }
        self.assign_all(image, arrivals, &mut changes);
        Ok(changes)
    }

    /// Follows the entry that led from `old` to `image`.
    pub fn on_committed(
        &mut self,
        old: &Image,
        image: &mut Image,
        delta: &Delta,
        arrivals: &mut ArrivalNotes,
    ) -> ReplicaChanges {
        let mut changes = ReplicaChanges::default();
        for &partition in &delta.removed {
            remove(partition, image, arrivals, &mut changes);
        }
        let mut unplaced = BTreeSet::new();
        for &partition in &delta.changed {
            if !self.is_local(partition, image) {
                remove(partition, image, arrivals, &mut changes);
            } else if image.local_shard(partition).is_none() {
                unplaced.insert(partition);
            }
        }
        let mut affected = BTreeSet::<PartitionId>::new();
        affected.extend(delta.removed.iter().chain(&delta.changed));
        for partition in affected {
            self.load.recount(partition, old, image);
        }
        let mut topics: Vec<TopicId> = unplaced.into_iter().map(|partition| partition.topic).collect();
        topics.dedup();
        for id in topics {
            let topic = image.topic_by_id(id).expect("changed partitions are in the image").clone();
            self.place(&topic, image, arrivals, &mut changes);
        }
        changes.assign.extend(delta.changed.iter().filter(|id| image.local_shard(**id).is_some()));
        changes
    }

    /// Assigns all partitions again, because a snapshot does not say what changed.
    pub fn on_snapshot(
        &mut self,
        old: &Image,
        image: &mut Image,
        arrivals: &mut ArrivalNotes,
    ) -> ReplicaChanges {
        let mut changes = ReplicaChanges::default();
        for (partition, _) in old.local_shards() {
            if !self.is_local(partition, image) {
                remove(partition, image, arrivals, &mut changes);
            }
        }
        self.assign_all(image, arrivals, &mut changes);
        changes
    }

    /// Follows a handoff. The metadata may have taken the replica from this node meanwhile.
    pub fn on_moved(&mut self, partition: PartitionId, to: ShardId, image: &mut Image) {
        if image.local_shard(partition).is_some() {
            let old = image.clone();
            image.put_local_shard(partition, to);
            self.load.recount(partition, &old, image);
        }
    }

    /// Whether the reservations let the partition run on `shard`.
    pub fn allows(&self, partition: PartitionId, shard: ShardId, image: &Image) -> bool {
        image
            .topic_by_id(partition.topic)
            .is_some_and(|topic| self.reservations.allows(&topic.name, partition.index, shard))
    }

    /// Says why the partition cannot move to the shard `to`, if it cannot.
    pub fn move_refusal(&self, partition: PartitionId, to: ShardId, image: &Image) -> Option<String> {
        let (node, last) = (self.node, self.shards - 1);
        if to.0 > last {
            Some(format!("node {node} has the cores 0 to {last}"))
        } else if image.local_shard(partition).is_none() {
            Some(format!("node {node} has no replica of it"))
        } else if !self.allows(partition, to, image) {
            Some(format!("`cores.reserved` of node {node} does not let it run on core {to}"))
        } else {
            None
        }
    }

    /// Returns the partitions that the reservations have displaced since the last start, each with a better shard.
    pub fn misplaced(&self, image: &Image) -> Vec<(PartitionId, ShardId)> {
        if self.reservations.is_empty() { Vec::new() } else { self.load.misplaced(image, &self.reservations) }
    }

    fn is_local(&self, partition: PartitionId, image: &Image) -> bool {
        image.partition(partition).is_some_and(|p| p.replicas.contains(&self.node))
    }

    /// Chooses a shard for each of the topic's replicas on this node, unless the replica already has a shard.
    fn place(
        &mut self,
        topic: &Topic,
        image: &mut Image,
        arrivals: &mut ArrivalNotes,
        changes: &mut ReplicaChanges,
    ) {
        let last = |partition| arrivals.last_shard(partition);
        for (partition, shard) in self.load.place_within(topic, (self.node, image), &self.reservations, last)
        {
            assert!(shard.0 < self.shards, "a replica is placed on a shard that exists");
            image.put_local_shard(partition, shard);
            arrivals.on_placed(partition);
            changes.keep.push((partition, Some(shard)));
        }
    }

    fn assign_all(&mut self, image: &mut Image, arrivals: &mut ArrivalNotes, changes: &mut ReplicaChanges) {
        self.load = ShardLoad::of(image, self.shards);
        let topics: Vec<Arc<Topic>> = image.topics().cloned().collect();
        for topic in &topics {
            self.place(topic, image, arrivals, changes);
        }
        changes.assign.extend(image.local_shards().map(|(id, _)| id));
    }
}

/// Removes a partition from the partition-to-shard mapping, because it no longer has a replica on this node.
fn remove(
    partition: PartitionId,
    image: &mut Image,
    arrivals: &mut ArrivalNotes,
    changes: &mut ReplicaChanges,
) {
    let shard = image.local_shard(partition);
    let last = shard.or(arrivals.last_shard(partition));
    arrivals.on_displaced(partition, last.filter(|_| image.partition(partition).is_some()));
    if let Some(shard) = shard {
        image.remove_local_shard(partition);
        changes.keep.push((partition, None));
        changes.unassign.insert((partition, shard));
    }
}
