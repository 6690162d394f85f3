//! The planner's working copy of the cluster: nodes and racks by index, and partitions with their weights. A partition
//! that is moving counts as having arrived. This module is pure.

use std::collections::BTreeSet;
use std::rc::Rc;

use highwater_metadata::balance::MoveReason;
use highwater_metadata::image::{Image, PartitionState, Topic};
use highwater_metadata::queues::is_ledger;
use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex};
use litemap::LiteMap;

use super::disks::DISK_MARGIN;
use super::loads::ClusterLoads;

/// Bytes, bytes a second, and a count.
pub(super) type PartitionWeight = [f64; 3];
pub(super) const BYTES: usize = 0;
pub(super) const TRAFFIC: usize = 1;
pub(super) const COUNT: usize = 2;

#[derive(Debug)]
pub(super) struct ClusterModel {
    pub nodes: Vec<ModelNode>,
    pub partitions: Vec<ModelPartition>,
    /// The open nodes of each rack.
    pub racks: Vec<Vec<usize>>,
    /// The share of a disk above which it is relieved.
    pub disk_limit: f64,
}

#[derive(Debug)]
pub(super) struct ModelNode {
    pub id: NodeId,
    pub rack: usize,
    /// Whether the node gives and takes replicas.
    pub is_open: bool,
    /// Whether all its replicas have to go.
    pub must_evacuate: bool,
    pub may_lead: bool,
    /// The size of the disk, and the bytes in use.
    pub disk: Option<(f64, f64)>,
    pub arriving_bytes: f64,
    /// It includes the replicas that have left, as long as they count as used.
    pub leaving_bytes: f64,
}

#[derive(Debug)]
pub(super) struct ModelPartition {
    pub id: PartitionId,
    /// The replicas before the plan.
    pub before: Vec<usize>,
    pub replicas: Vec<usize>,
    pub weight: PartitionWeight,
    /// Whether the partition is whole, at rest and not pinned, so that it may move without need.
    pub is_movable: bool,
    /// The nodes that cannot serve its topic.
    pub unable: Rc<[usize]>,
    /// The first reason for which the plan has changed it.
    pub reason: Option<MoveReason>,
}

/// Says whether a node can serve a topic.
pub(super) type CanServe<'a> = &'a dyn Fn(NodeId, &Topic) -> bool;

pub(super) fn target(state: &PartitionState) -> impl Iterator<Item = NodeId> {
    state.replicas.iter().copied().filter(|node| !state.removing.contains(node))
}

pub(super) fn is_whole(state: &PartitionState) -> bool {
    state.leader.is_some() && !state.is_reassigned() && state.isr.len() == state.replicas.len()
}

impl ClusterModel {
    pub fn new(
        image: &Image,
        loads: &ClusterLoads,
        rack_aware: bool,
        gone: &BTreeSet<NodeId>,
        can_serve: CanServe<'_>,
    ) -> Self {
        let disk_limit = f64::from(loads.disk_percent_max) / 100.0;
        let mut model = Self { nodes: Vec::new(), partitions: Vec::new(), racks: Vec::new(), disk_limit };
        let mut racks = LiteMap::new_vec();
        for info in image.nodes.values() {
            let name = info.rack.as_ref().filter(|_| rack_aware).ok_or(info.id);
            let rack = *racks.entry(name).or_insert(model.racks.len());
            let must_evacuate = gone.contains(&info.id);
            let is_open = info.takes_replicas() && !must_evacuate;
            model.racks.resize(racks.len(), Vec::new());
            model.racks[rack].extend(is_open.then_some(model.nodes.len()));
            model.nodes.push(ModelNode {
                id: info.id,
                rack,
                is_open,
                must_evacuate,
                may_lead: info.capabilities.leader,
                disk: loads
                    .disks
                    .get(&info.id)
                    .map(|&(bytes, free)| (bytes as f64, bytes.saturating_sub(free) as f64)),
                arriving_bytes: 0.0,
                leaving_bytes: loads.returning_bytes(info.id) as f64,
            });
        }
        for topic in image.topics().filter(|topic| !is_ledger(&topic.name)) {
            let ledger = image.ledger_of(topic.id);
            let (unable, unable_for_ledger) =
                (model.unable(topic, can_serve), ledger.map(|it| model.unable(it, can_serve)));
            for (index, state) in (0..).map(PartitionIndex).zip(&topic.partitions) {
                let own = (topic.partition_id(index), state);
                match ledger.and_then(|it| Some((it.partition_id(index), it.partition(index)?))) {
                    // A ledger that lies beside its topic moves with it.
                    Some(ledger) if target(ledger.1).eq(target(state)) => {
                        model.add(&[own, ledger], &unable, image, loads)
                    }
                    Some(ledger) => {
                        model.add(&[own], &unable, image, loads);
                        model.add(
                            &[ledger],
                            unable_for_ledger.as_ref().expect("there is a ledger"),
                            image,
                            loads,
                        );
                        let [own, ledger] = model.partitions.last_chunk_mut().expect("they were just added");
                        // A move of the topic would take the ledger along.
                        own.is_movable &= ledger.is_movable;
                    }
                    None => model.add(&[own], &unable, image, loads),
                }
            }
        }
        model
    }

    fn unable(&self, topic: &Topic, can_serve: CanServe<'_>) -> Rc<[usize]> {
        (0..self.nodes.len()).filter(|at| !can_serve(self.nodes[*at].id, topic)).collect()
    }

    /// Adds partitions that move as one, under the id of the first.
    fn add(
        &mut self,
        parts: &[(PartitionId, &PartitionState)],
        unable: &Rc<[usize]>,
        image: &Image,
        loads: &ClusterLoads,
    ) {
        let (mut weight, mut is_movable) = ([0.0, 0.0, 1.0], true);
        for (id, state) in parts {
            let load = loads.partitions.get(id).copied().unwrap_or_default();
            weight[BYTES] += load.bytes as f64;
            weight[TRAFFIC] += load.bytes_per_second;
            is_movable &=
                is_whole(state) && !image.balance.pinned.contains(id) && !loads.damaged.contains(id);
            // A change of leader may be under way, and one that differs in its largest batch could not send a copy.
            is_movable &= image.succession(*id).is_none()
                && unable.iter().all(|node| state.leader != Some(self.nodes[*node].id));
            for node in self.indexes(state.adding.iter().copied()) {
                self.nodes[node].arriving_bytes += load.bytes as f64;
            }
            for node in self.indexes(state.removing.iter().copied()) {
                self.nodes[node].leaving_bytes += load.bytes as f64;
            }
        }
        let (id, replicas) = (parts[0].0, self.indexes(target(parts[0].1)));
        self.partitions.push(ModelPartition {
            id,
            before: replicas.clone(),
            replicas,
            weight,
            is_movable,
            unable: Rc::clone(unable),
            reason: None,
        });
    }

    fn indexes(&self, ids: impl Iterator<Item = NodeId>) -> Vec<usize> {
        ids.filter_map(|id| self.nodes.binary_search_by_key(&id, |node| node.id).ok()).collect()
    }

    pub fn open_nodes(&self) -> impl Iterator<Item = usize> {
        self.racks.iter().flatten().copied()
    }

    pub fn can_serve(&self, partition: usize, node: usize) -> bool {
        !self.partitions[partition].unable.contains(&node)
    }

    fn may_lead(&self, partition: usize, node: usize) -> bool {
        self.nodes[node].may_lead && self.can_serve(partition, node)
    }

    /// Counts the partition's replicas in a rack, without the one on `except` and those that have to go.
    pub fn in_rack(&self, partition: usize, rack: usize, except: Option<usize>) -> usize {
        let counts = |node: &&usize| {
            Some(**node) != except && self.nodes[**node].rack == rack && !self.nodes[**node].must_evacuate
        };
        self.partitions[partition].replicas.iter().filter(counts).count()
    }

    /// Whether at most the share `limit` of the node's disk is in use with the partition. Space that moves will free
    /// does not count, because they may be made in any order.
    pub fn fits(&self, partition: usize, to: usize, limit: f64) -> bool {
        let (node, bytes) = (&self.nodes[to], self.partitions[partition].weight[BYTES]);
        node.disk.is_none_or(|(size, used)| used + node.arriving_bytes + bytes <= size * limit)
    }

    /// Whether the partition can still fail over if `to` takes the place of `from`.
    pub fn preserves_failover(&self, partition: usize, from: Option<usize>, to: usize) -> bool {
        let may_lead = |node: &&usize| Some(**node) != from && self.may_lead(partition, **node);
        self.may_lead(partition, to)
            || from.is_some_and(|from| !self.may_lead(partition, from))
            || self.partitions[partition].replicas.iter().filter(may_lead).count() >= 2
    }

    /// Whether a replica that could stay may move: to a node with room, and without crowding a rack.
    pub fn may_move(&self, partition: usize, from: usize, to: usize) -> bool {
        let ModelPartition { before, replicas, is_movable, .. } = &self.partitions[partition];
        let beside = |node: usize| self.in_rack(partition, self.nodes[node].rack, Some(from));
        (*is_movable || !before.contains(&from))
            && !replicas.contains(&to)
            && self.can_serve(partition, to)
            && beside(to) <= beside(from)
            && self.fits(partition, to, self.disk_limit - DISK_MARGIN)
            && self.preserves_failover(partition, Some(from), to)
    }

    /// Moves, adds or drops one replica.
    pub fn shift(&mut self, partition: usize, from: Option<usize>, to: Option<usize>, why: MoveReason) {
        let ModelPartition { before, replicas, weight, unable, reason, .. } = &mut self.partitions[partition];
        assert!(to.is_none_or(|to| !replicas.contains(&to)), "a node has one replica of a partition");
        match from.and_then(|from| replicas.iter().position(|node| *node == from)) {
            Some(at) => drop(replicas.splice(at..=at, to)),
            None => replicas.extend(to),
        }
        for (node, bytes) in [(from, -weight[BYTES]), (to, weight[BYTES])] {
            match node {
                Some(node) if before.contains(&node) => self.nodes[node].leaving_bytes -= bytes,
                Some(node) => self.nodes[node].arriving_bytes += bytes,
                None => {}
            }
        }
        if let Some(at) =
            replicas.iter().position(|node| self.nodes[*node].may_lead && !unable.contains(node))
        {
            replicas.swap(0, at);
        }
        reason.get_or_insert(why);
    }
}
