//! Sends partition assignments to the shards: the full set at startup, then the changes from each committed entry.
//!
//! This module runs on the control core and is pure. Before a partition is assigned to a shard, the node durably stores
//! which shard owns the partition.
//!
//! New changes have to wait while that write is in flight, or while shards are still applying earlier changes. Waiting
//! changes are merged, which bounds the backlog. Every shard still sees revisions in order.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use highwater_shards::ids::{PartitionId, PartitionIndex, Revision, ShardId};
use highwater_shards::mail::{Assignment, Durability, FromControl, PartitionConfig, PeerNode};

use super::{Control, ControlPhase};
use crate::io::{ControlFatal, KeepId, Output, Placements};
use crate::limits::DELTAS_MAX;
use crate::shard_load::ShardLoad;
use highwater_metadata::delta::Delta;
use highwater_metadata::image::{Image, Topic};
use highwater_metadata::topic_config::{TopicDefaults, partition_config};

/// Changes that are sent to the shards together.
#[derive(Debug)]
struct PublicationBatch {
    view: Arc<Image>,
    assign: BTreeSet<PartitionId>,
    /// Partitions to unassign, each with its shard. Several shards may hold an old log of the same partition.
    unassign: BTreeSet<(PartitionId, ShardId)>,
    /// Updates to the partition-to-shard mapping that must be written to disk before the shards are told.
    keep: Placements,
}

impl PublicationBatch {
    fn concerns(&self, partition: PartitionId) -> bool {
        self.assign.contains(&partition) || self.unassign.iter().any(|(of, _)| *of == partition)
    }

    /// Merges `later` into this batch. Returns `Err(later)` if `later` assigns a partition that this batch unassigns,
    /// because one message cannot do both.
    fn merge(&mut self, later: Self) -> Result<(), Self> {
        if self.unassign.iter().any(|(id, _)| later.assign.contains(id)) {
            return Err(later);
        }
        for (id, shard) in later.unassign {
            self.assign.remove(&id);
            self.unassign.insert((id, shard));
        }
        self.assign.extend(later.assign);
        self.keep.extend(later.keep);
        self.view = later.view;
        Ok(())
    }
}

/// What a write to the node's database is for.
#[derive(Debug)]
enum StoreWritePurpose {
    Batch(PublicationBatch),
    /// The new shard of a partition, which decides its handoff.
    Handoff(PartitionId, ShardId),
    /// Notes of handoffs, for which nobody waits.
    Notes,
}

/// Changes that were sent to the shards, and changes that are still to be sent.
#[derive(Debug, Default)]
pub(super) struct Publications {
    /// The changes that wait for a disk write of the partition-to-shard mapping, and the id of that write. The shards
    /// are told once the write is durable.
    storing: Option<(KeepId, StoreWritePurpose)>,
    /// Whether the last write of the partition-to-shard mapping failed. Consecutive failures are logged only once.
    has_persist_failed: bool,
    /// Whether the write for `storing` has failed, and waits to be repeated.
    is_unwritten: bool,
    next_persist_id: u64,
    /// Partition assignment changes that are queued for the shards, oldest first. They wait behind any in-flight write
    /// of the partition-to-shard mapping.
    waiting: VecDeque<PublicationBatch>,
    /// The revisions (metadata log positions) that were sent to the shards, but that some shard has not yet applied.
    sent: VecDeque<Revision>,
    /// The list of nodes that was last sent to the shards.
    nodes: Option<Arc<[PeerNode]>>,
    /// The last metadata revision that was sent to the shards.
    sent_last: Revision,
    /// The view that was sent with it.
    view: Option<Arc<Image>>,
}

impl Publications {
    pub(super) fn on_applied(&mut self, applied: Revision) {
        while self.sent.front().is_some_and(|first| *first <= applied) {
            self.sent.pop_front();
        }
    }

    /// Returns the last revision that was sent to the shards.
    pub(super) fn sent_last(&self) -> Revision {
        self.sent_last
    }

    /// Returns the number of partitions whose changes have not been sent to the shards yet.
    pub(super) fn changes_waiting(&self) -> usize {
        self.unsent().map(|batch| batch.assign.len() + batch.unassign.len()).sum()
    }

    fn unsent(&self) -> impl Iterator<Item = &PublicationBatch> {
        let storing = self.storing.iter().filter_map(|(_, storing)| match storing {
            StoreWritePurpose::Batch(batch) => Some(batch),
            StoreWritePurpose::Handoff(..) | StoreWritePurpose::Notes => None,
        });
        storing.chain(&self.waiting)
    }

    /// Whether the shards have yet to be told of a change of this partition.
    pub(super) fn has_unsent_change(&self, partition: PartitionId) -> bool {
        self.unsent().any(|batch| batch.concerns(partition))
    }

    /// Moves a partition to another shard in all changes that wait. Returns the shards' view with that move.
    pub(super) fn replace(&mut self, partition: PartitionId, (from, to): (ShardId, ShardId)) -> Arc<Image> {
        for batch in &mut self.waiting {
            if batch.view.local_shard(partition).is_some() {
                Arc::make_mut(&mut batch.view).put_local_shard(partition, to);
            }
            if batch.unassign.remove(&(partition, from)) {
                batch.unassign.insert((partition, to));
            }
            for (_, shard) in batch.keep.iter_mut().filter(|(of, _)| *of == partition) {
                *shard = shard.and(Some(to));
            }
        }
        let view = self.view.as_mut().expect("a shard was told of the partition");
        Arc::make_mut(view).put_local_shard(partition, to);
        Arc::clone(view)
    }
}

/// The result of comparing the partition-to-shard mapping with the logs that the shards recovered.
struct Reconciliation {
    changes: Placements,
    /// Logs of partitions that have no replica on this node, each with the shard that holds it.
    strays: Vec<(PartitionId, ShardId)>,
}

impl Control {
    /// Sends the shards all of their partitions, once this node is registered and every shard has recovered.
    pub(super) fn assign_when_all_recovered(&mut self) {
        let ready_to_assign = self.phase == ControlPhase::Starting
            && self.is_registered
            // The shards would otherwise delete by a retention that this start is about to lengthen.
            && (self.image.declarations.of(self.node()).is_none() || self.declare().is_none())
            && self.shards.iter().all(|s| s.recovered.is_some());
        if !ready_to_assign {
            return;
        }
        let Reconciliation { mut changes, strays } = match self.reconcile() {
            Ok(reconciled) => reconciled,
            Err(reason) => return self.fatal(reason),
        };
        self.load = ShardLoad::of(&self.image, self.config.shards);
        self.place_all(&mut changes);
        self.phase = ControlPhase::Assigning { revision: self.image.revision };
        self.send_lease_to_shards();
        let all = self.image.local_shards().map(|(id, _)| id).collect();
        self.push_publication(all, strays.into_iter().collect(), changes);
    }

    /// Reconciles the stored partition-to-shard mapping with the logs that the shards recovered. The two can disagree:
    /// a log may be missing from the mapping, or may have moved because the node's shard count changed. The mapping is
    /// then corrected to match the logs.
    ///
    /// A recovered log may belong to a partition that no longer has a replica on this node, for example because the
    /// topic was deleted. Such logs are returned in `strays`, for the caller to unassign.
    fn reconcile(&mut self) -> Result<Reconciliation, ControlFatal> {
        let mut changes = Vec::new();
        let mut held: BTreeMap<PartitionId, Vec<ShardId>> = BTreeMap::new();
        for (shard, state) in (0..).map(ShardId).zip(&mut self.shards) {
            for partition in state.recovered.take().expect("the caller saw that all recovered") {
                held.entry(partition).or_default().push(shard);
            }
        }
        let placed: Vec<_> = self.image.local_shards().collect();
        for (partition, owner) in placed {
            let is_here = self.has_local_replica(partition);
            if !is_here || (owner.0 >= self.config.shards && !held.contains_key(&partition)) {
                self.image.remove_local_shard(partition);
                self.arrivals
                    .on_displaced(partition, Some(owner).filter(|owner| owner.0 < self.config.shards));
                changes.push((partition, None));
            }
        }
        let mut strays = Vec::new();
        for (partition, shards) in held {
            if !self.has_local_replica(partition) {
                strays.extend(shards.into_iter().map(|shard| (partition, shard)));
                continue;
            }
            if let [first, second, ..] = shards[..] {
                return Err(ControlFatal::HeldTwice { partition, first, second });
            }
            if self.image.local_shard(partition) != Some(shards[0]) {
                self.image.put_local_shard(partition, shards[0]);
                self.arrivals.forget(partition);
                changes.push((partition, Some(shards[0])));
            }
        }
        if !strays.is_empty() {
            let count = strays.len();
            tracing::info!(
                "deleting the records of {count} partitions that no longer have a replica on this node"
            );
        }
        Ok(Reconciliation { changes, strays })
    }

    fn has_local_replica(&self, partition: PartitionId) -> bool {
        self.image.partition(partition).is_some_and(|p| p.replicas.contains(&self.node()))
    }

    /// Chooses a shard for each of the topic's replicas on this node, unless the replica already has a shard.
    fn place(&mut self, topic: &Topic, changes: &mut Placements) {
        let (node, last) = (self.node(), |partition| self.arrivals.last_shard(partition));
        for (partition, shard) in self.load.place_within(topic, (node, &self.image), &self.reservations, last)
        {
            self.image.put_local_shard(partition, shard);
            changes.push((partition, Some(shard)));
        }
    }

    fn place_all(&mut self, changes: &mut Placements) {
        let topics: Vec<Arc<Topic>> = self.image.topics().cloned().collect();
        for topic in &topics {
            self.place(topic, changes);
        }
    }

    /// Removes a partition from the partition-to-shard mapping, because it no longer has a replica on this node.
    fn remove_placement(&mut self, partition: PartitionId, out: &mut LocalReplicaChanges) {
        let shard = self.image.local_shard(partition);
        let last = shard.or(self.arrivals.last_shard(partition));
        self.arrivals.on_displaced(partition, last.filter(|_| self.image.partition(partition).is_some()));
        if let Some(shard) = shard {
            self.image.remove_local_shard(partition);
            out.changes.push((partition, None));
            out.unassign.insert((partition, shard));
        }
    }

    /// Sends the changes of a committed entry to the shards.
    pub(super) fn publish(&mut self, old: &Image, delta: &Delta) {
        let mut moved = LocalReplicaChanges::default();
        for &partition in &delta.removed {
            self.remove_placement(partition, &mut moved);
        }
        // Topics with partitions that have no shard yet.
        let mut touched = BTreeSet::new();
        for &partition in &delta.changed {
            if !self.has_local_replica(partition) {
                self.remove_placement(partition, &mut moved);
            } else if self.image.local_shard(partition).is_none() {
                touched.insert(partition.topic);
            }
        }
        for &partition in BTreeSet::from_iter(delta.removed.iter().chain(&delta.changed)) {
            self.load.recount(partition, old, &self.image);
        }
        for id in touched {
            let topic = self.image.topic_by_id(id).expect("changed partitions are in the image").clone();
            self.place(&topic, &mut moved.changes);
        }
        let is_local = |id: &PartitionId| self.image.local_shard(*id).is_some();
        let mut assign: BTreeSet<PartitionId> = delta.changed.iter().copied().filter(is_local).collect();
        if delta.cluster_config {
            assign.extend(self.reconfigured(old));
        }
        if delta.cluster_config || !delta.nodes.is_empty() {
            assign.extend(self.replanned(old));
        }
        self.push_publication(assign, moved.unassign, moved.changes);
    }

    /// Copies the partition-to-shard mapping from `old`, because snapshots do not include it.
    pub(super) fn copy_placements_from(&mut self, old: &Image) {
        self.image.clear_local_shards();
        for (partition, shard) in old.local_shards() {
            self.image.put_local_shard(partition, shard);
        }
    }

    /// Resends all assignments to the shards after a snapshot is installed, because a snapshot does not say what
    /// changed.
    pub(super) fn publish_all(&mut self, old: &Image) {
        let mut moved = LocalReplicaChanges::default();
        for (partition, _) in old.local_shards() {
            if !self.has_local_replica(partition) {
                self.remove_placement(partition, &mut moved);
            }
        }
        self.load = ShardLoad::of(&self.image, self.config.shards);
        self.place_all(&mut moved.changes);
        let all = self.image.local_shards().map(|(id, _)| id).collect();
        self.push_publication(all, moved.unassign, moved.changes);
    }

    /// Returns the partitions of this node whose effective settings differ from those in `old`.
    fn reconfigured(&self, old: &Image) -> Vec<PartitionId> {
        let mut out = Vec::new();
        for topic in self.image.topics() {
            let defaults = &self.config.defaults;
            if partition_config(topic, &self.image, defaults) != partition_config(topic, old, defaults) {
                let ids = (0..).map(PartitionIndex).take(topic.partitions.len());
                let ids = ids.map(|index| topic.partition_id(index));
                out.extend(ids.filter(|id| self.image.local_shard(*id).is_some()));
            }
        }
        out
    }

    fn push_publication(
        &mut self,
        assign: BTreeSet<PartitionId>,
        unassign: BTreeSet<(PartitionId, ShardId)>,
        keep: Placements,
    ) {
        let batch = PublicationBatch { view: Arc::new(self.image.clone()), assign, unassign, keep };
        let later = match self.publications.waiting.back_mut() {
            Some(last) => last.merge(batch).err(),
            None => Some(batch),
        };
        self.publications.waiting.extend(later);
        self.send_publications();
    }

    pub(super) fn on_placements_persisted(&mut self, id: KeepId) {
        let (kept, storing) = self.publications.storing.take().expect("only what was to be kept is kept");
        assert_eq!(kept, id, "one placement is written at a time");
        if std::mem::take(&mut self.publications.has_persist_failed) {
            tracing::info!("the assignment of partitions to shards is stored again");
        }
        self.arrivals.end_write(true);
        match storing {
            StoreWritePurpose::Batch(batch) => self.tell(batch),
            StoreWritePurpose::Handoff(..) => self.on_handoff_decided(),
            StoreWritePurpose::Notes => {}
        }
        self.send_publications();
    }

    pub(super) fn on_persist_failed(&mut self, id: KeepId, reason: &str) {
        let storing = self.publications.storing.as_ref().map(|(id, _)| *id);
        assert_eq!(storing, Some(id), "one placement is written at a time");
        if !std::mem::replace(&mut self.publications.has_persist_failed, true) {
            tracing::warn!(
                "the assignment of partitions to shards could not be stored, retrying until it is: {reason}"
            );
        }
        self.arrivals.end_write(false);
        self.publications.is_unwritten = true;
        // A full disk must not keep the shards from hearing of new leaders for the sake of a note.
        if self
            .publications
            .storing
            .take_if(|(_, storing)| matches!(storing, StoreWritePurpose::Notes))
            .is_some()
        {
            self.send_publications();
        }
    }

    pub(super) fn retry_persist(&mut self) {
        match self.publications.storing.take() {
            Some((_, storing)) if self.publications.is_unwritten => self.keep(storing),
            None if self.arrivals.has_unwritten() && !self.handoffs.blocks_publications() => {
                self.keep(StoreWritePurpose::Notes)
            }
            storing => self.publications.storing = storing,
        }
    }

    fn keep(&mut self, storing: StoreWritePurpose) {
        let id = KeepId(self.publications.next_persist_id);
        self.publications.next_persist_id += 1;
        let changes = match &storing {
            StoreWritePurpose::Batch(batch) => batch.keep.clone(),
            &StoreWritePurpose::Handoff(partition, shard) => vec![(partition, Some(shard))],
            StoreWritePurpose::Notes => Vec::new(),
        };
        self.outputs.push_back(match self.arrivals.begin_write() {
            arrivals if arrivals.is_empty() => Output::Keep { id, changes },
            arrivals => Output::KeepWithArrivals { id, changes, arrivals },
        });
        (self.publications.storing, self.publications.is_unwritten) = (Some((id, storing)), false);
    }

    pub(super) fn send_publications(&mut self) {
        while self.publications.storing.is_none() && !self.handoffs.blocks_publications() {
            if let Some((partition, shard)) = self.decide_handoff() {
                self.keep(StoreWritePurpose::Handoff(partition, shard));
            } else if self.publications.sent.len() < DELTAS_MAX
                && let Some(batch) = self.publications.waiting.pop_front()
            {
                if batch.keep.is_empty() {
                    self.tell(batch);
                } else {
                    self.keep(StoreWritePurpose::Batch(batch));
                }
            } else if self.arrivals.has_unwritten() && !self.publications.has_persist_failed {
                self.keep(StoreWritePurpose::Notes);
            } else {
                return;
            }
        }
    }

    fn tell(&mut self, batch: PublicationBatch) {
        self.cancel_handoff("its replicas or settings keep changing", |partition| batch.concerns(partition));
        let PublicationBatch { view, assign, unassign, .. } = batch;
        self.publications.view = Some(Arc::clone(&view));
        let shards = usize::from(self.config.shards);
        let mut assigns = vec![Vec::new(); shards];
        let mut unassigns = vec![Vec::new(); shards];
        let mut maker = AssignmentMaker { image: &view, defaults: &self.config.defaults, last: None };
        for partition in assign {
            let shard = view.local_shard(partition).expect("only partitions of this node are assigned");
            assigns[usize::from(shard.0)].push(maker.make(partition));
        }
        for (partition, shard) in unassign {
            unassigns[usize::from(shard.0)].push(partition);
        }
        self.send_peer_capabilities(&view);
        self.send_node_list(&view);
        let revision = view.revision;
        self.publications.sent.push_back(revision);
        self.publications.sent_last = revision;
        for ((shard, assign), unassign) in self.shard_ids().zip(assigns).zip(unassigns) {
            self.send_election_params(shard, &view, &assign);
            self.send_vetoes(shard, &view, &assign);
            self.send_successions(shard, &view, &assign);
            let message = FromControl::Delta { revision, view: view.clone(), assign, unassign };
            self.outputs.push_back(Output::ToShard { shard, message });
        }
    }
}

impl Control {
    /// Sends the list of nodes if it changed. Shards must get it before assignments that name new nodes.
    fn send_node_list(&mut self, view: &Image) {
        let nodes: Arc<[PeerNode]> = view
            .nodes
            .values()
            .map(|info| PeerNode { node: info.id, epoch: info.epoch, eligible: info.is_active() })
            .collect();
        if self.publications.nodes.as_ref() == Some(&nodes) {
            return;
        }
        self.publications.nodes = Some(nodes.clone());
        for shard in self.shard_ids() {
            let message = FromControl::Nodes(nodes.clone());
            self.outputs.push_back(Output::ToShard { shard, message });
        }
    }
}

/// The effects of adding replicas to this node or removing them:
///
/// - `changes`: updates to write to the partition-to-shard mapping on disk.
/// - `unassign`: partitions to drop, each with the shard that must drop it.
#[derive(Debug, Default)]
struct LocalReplicaChanges {
    changes: Placements,
    unassign: BTreeSet<(PartitionId, ShardId)>,
}

/// Builds partition assignments for the shards. A topic's config is computed once and reused for consecutive partitions
/// of that topic.
pub(super) struct AssignmentMaker<'a> {
    pub(super) image: &'a Image,
    pub(super) defaults: &'a TopicDefaults,
    pub(super) last: Option<(&'a Arc<Topic>, PartitionConfig)>,
}

impl AssignmentMaker<'_> {
    pub(super) fn make(&mut self, partition: PartitionId) -> Assignment {
        let (topic, config) = match self.last {
            Some(last) if last.0.id == partition.topic => last,
            _ => {
                let topic = self.image.topic_by_id(partition.topic);
                let topic = topic.expect("only partitions of the image are assigned");
                (topic, partition_config(topic, self.image, self.defaults))
            }
        };
        self.last = Some((topic, config));
        let state = topic.partition(partition.index).expect("only partitions of the image are assigned");
        // The replicas that stay flush without delay, because the others are dropped only then (rule R68).
        let config = match self.image.has_successions() && state.is_ready_to_drop() {
            true => PartitionConfig { durability: Durability::Fsync, ..config },
            false => config,
        };
        Assignment {
            partition,
            leader: state.leader,
            leader_epoch: state.leader_epoch,
            partition_epoch: state.partition_epoch,
            replicas: state.replicas.clone(),
            isr: state.isr.clone(),
            // Replicas that are still being added do not raise the number of in-sync replicas that `acks=all` needs.
            config: match (state.adding.len(), state.replicas.len()) {
                (0, _) => config,
                (adding, all) => {
                    let had = u32::try_from(all - adding).expect("bounded by REPLICAS_MAX");
                    PartitionConfig { isr_min: config.isr_min.min(had).max(1), ..config }
                }
            },
        }
    }
}
