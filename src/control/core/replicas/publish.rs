//! Sends partition assignments to the shards: the full set at startup, then the changes from each committed entry.
//!
//! This module runs on the control core and is pure.
//!
//! New changes have to wait while their placements are written, or while shards are still applying earlier changes.
//! Waiting changes are merged, which bounds the backlog. Every shard still sees revisions in order.

use std::collections::VecDeque;
use std::sync::Arc;

use highwater_metadata::image::Image;
use highwater_metadata::topic_config::TopicDefaults;
use highwater_shards::handoff::Handoff;
use highwater_shards::ids::{PartitionId, Revision, ShardId};
use highwater_shards::mail::{FromControl, PeerNode};

use super::assignments::AssignmentMaker;
use super::placement::ReplicaChanges;
use super::repair::LogComparisons;
use crate::core::outbox::Outbox;
use crate::io::Placements;

/// Changes that are sent to the shards together.
#[derive(Debug)]
pub(super) struct PublicationBatch {
    view: Arc<Image>,
    changes: ReplicaChanges,
}

impl PublicationBatch {
    pub fn concerns(&self, partition: PartitionId) -> bool {
        self.changes.assign.contains(&partition)
            || self.changes.unassign.iter().any(|(of, _)| *of == partition)
    }

    /// Returns the number of partitions that it assigns or unassigns.
    pub fn count(&self) -> usize {
        self.changes.assign.len() + self.changes.unassign.len()
    }

    /// Returns what must be durable before the batch is sent.
    pub fn placements(&self) -> &Placements {
        &self.changes.keep
    }

    /// Merges `later` into this batch. Returns `Err(later)` if `later` assigns a partition that this batch unassigns,
    /// because one message cannot do both.
    fn merge(&mut self, later: Self) -> Result<(), Self> {
        assert!(later.view.revision >= self.view.revision, "the metadata never goes back");
        if self.changes.unassign.iter().any(|(id, _)| later.changes.assign.contains(id)) {
            return Err(later);
        }
        for (id, shard) in later.changes.unassign {
            self.changes.assign.remove(&id);
            self.changes.unassign.insert((id, shard));
        }
        self.changes.assign.extend(later.changes.assign);
        self.changes.keep.extend(later.changes.keep);
        self.view = later.view;
        Ok(())
    }
}

/// Changes that are still to be sent to the shards, and what the shards were sent last.
#[derive(Debug)]
pub(super) struct Publications {
    shards: u16,
    /// Partition assignment changes that are queued for the shards, oldest first. They wait behind any in-flight write
    /// of the partition-to-shard mapping.
    waiting: VecDeque<PublicationBatch>,
    /// The list of nodes that was last sent to the shards.
    nodes: Option<Arc<[PeerNode]>>,
    /// The view that was last sent to the shards.
    view: Option<Arc<Image>>,
}

impl Publications {
    pub fn new(shards: u16) -> Self {
        Self { shards, waiting: VecDeque::new(), nodes: None, view: None }
    }

    pub fn waiting(&self) -> impl Iterator<Item = &PublicationBatch> {
        self.waiting.iter()
    }

    pub fn push(&mut self, changes: ReplicaChanges, image: &Image) {
        let batch = PublicationBatch { view: Arc::new(image.clone()), changes };
        let later = match self.waiting.back_mut() {
            Some(last) => last.merge(batch).err(),
            None => Some(batch),
        };
        self.waiting.extend(later);
    }

    pub fn pop(&mut self) -> Option<PublicationBatch> {
        self.waiting.pop_front()
    }

    /// Moves a partition to another shard in all changes that wait. Returns the shards' view with that move.
    pub fn on_moved(&mut self, Handoff { partition, from, to, .. }: Handoff) -> Arc<Image> {
        for batch in &mut self.waiting {
            if batch.view.local_shard(partition).is_some() {
                Arc::make_mut(&mut batch.view).put_local_shard(partition, to);
            }
            if batch.changes.unassign.remove(&(partition, from)) {
                batch.changes.unassign.insert((partition, to));
            }
            for (_, shard) in batch.changes.keep.iter_mut().filter(|(of, _)| *of == partition) {
                *shard = shard.and(Some(to));
            }
        }
        let view = self.view.as_mut().expect("a shard was told of the partition");
        Arc::make_mut(view).put_local_shard(partition, to);
        Arc::clone(view)
    }

    /// Sends a batch whose placements are durable. Returns its revision.
    pub fn send(
        &mut self,
        batch: PublicationBatch,
        defaults: &TopicDefaults,
        comparisons: &mut LogComparisons,
        out: &mut Outbox,
    ) -> Revision {
        let PublicationBatch { view, changes: ReplicaChanges { assign, unassign, .. } } = batch;
        self.view = Some(Arc::clone(&view));
        let shards = usize::from(self.shards);
        let mut assigns = vec![Vec::new(); shards];
        let mut unassigns = vec![Vec::new(); shards];
        let mut maker = AssignmentMaker::new(&view, defaults);
        for partition in assign {
            let shard = view.local_shard(partition).expect("only partitions of this node are assigned");
            assigns[usize::from(shard.0)].push(maker.make(partition));
        }
        for (partition, shard) in unassign {
            unassigns[usize::from(shard.0)].push(partition);
        }
        comparisons.send_peer_capabilities(&view, out);
        self.send_node_list(&view, out);
        let revision = view.revision;
        for ((shard, assign), unassign) in (0..self.shards).map(ShardId).zip(assigns).zip(unassigns) {
            comparisons.send_commands(shard, &view, &assign, out);
            out.send(shard, FromControl::Delta { revision, view: view.clone(), assign, unassign });
        }
        revision
    }

    /// Sends the list of nodes if it changed. Shards must get it before assignments that name new nodes.
    fn send_node_list(&mut self, view: &Image, out: &mut Outbox) {
        let nodes: Arc<[PeerNode]> = view
            .nodes
            .values()
            .map(|info| PeerNode { node: info.id, epoch: info.epoch, eligible: info.is_active() })
            .collect();
        if self.nodes.as_ref() != Some(&nodes) {
            out.broadcast(|| FromControl::Nodes(nodes.clone()));
            self.nodes = Some(nodes);
        }
    }
}
