//! Plans moves between nodes, for the balancer and for the operator's commands. This module is pure.
//!
//! What has to move is placed first: the replicas of nodes that are gone, of disks that fill, and of crowded racks. Then
//! replicas are evened out, and last the leaderships, which costs no copy. A plan has one move for each partition.

use std::collections::BTreeSet;

use highwater_metadata::balance::MoveReason;
use highwater_metadata::image::{Image, Topic};
use highwater_shards::ids::{NodeId, PartitionId};
use highwater_shards::sort;

use super::disks::DISK_MARGIN;
use super::loads::ClusterLoads;
use super::model::{BYTES, COUNT, ClusterModel, ModelPartition, TRAFFIC};
use super::search::{AT_REST, BalancedRole, LocalSearch, SETTLING, Thresholds};

#[derive(Clone, Copy)]
#[non_exhaustive]
pub enum Goal<'a> {
    /// Replaces the replicas of dead nodes, and relieves full disks. With `evens_out`, also evens out large differences,
    /// and with `settles` those that noise could soon make large.
    Maintain { dead: &'a BTreeSet<NodeId>, evens_out: bool, settles: bool },
    /// Evens out small differences too.
    Rebalance,
    /// Takes all replicas off a node. If too few nodes are left, the topics that `may_shrink` lose a replica.
    Evacuate { node: NodeId, may_shrink: &'a dyn Fn(&str) -> bool },
    /// Changes the number of replicas.
    Resize { partitions: &'a BTreeSet<PartitionId>, replicas: usize },
}

#[derive(Debug, Default)]
#[non_exhaustive]
pub struct BalancePlan {
    /// The urgent moves come first.
    pub moves: Vec<PlannedMove>,
    /// The partitions that have to move and cannot.
    pub blocked: Vec<(PartitionId, Blocker)>,
    /// The nodes whose disks stay above the limit.
    pub full: Vec<NodeId>,
    /// What each node has before and after the plan.
    pub nodes: Vec<(NodeId, [NodeTotals; 2])>,
}

#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct PlannedMove {
    pub partition: PartitionId,
    pub from: Vec<NodeId>,
    pub to: Vec<NodeId>,
    pub reason: MoveReason,
    /// The size of one replica.
    pub bytes: u64,
}

impl PlannedMove {
    /// Returns the nodes that copy the partition.
    pub fn adding(&self) -> impl Iterator<Item = NodeId> {
        self.to.iter().copied().filter(|node| !self.from.contains(node))
    }
}

#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct NodeTotals {
    pub bytes: u64,
    pub bytes_per_second: u64,
    pub replicas: u32,
    pub leaders: u32,
}

/// Why a partition cannot move.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Blocker {
    #[error("there are too few nodes for their replicas: add a node first")]
    TooFewNodes,
    #[error(
        "the other nodes lack the bucket, service, codecs or batch size for them: give them the same settings and program"
    )]
    CannotServe,
    #[error("the nodes that could take them are down or drained: start or undrain one")]
    NodesAway,
    #[error("no disk has room for them: add a node or disk space")]
    NoRoom,
    #[error("they have no leader to copy from: start the nodes that hold them")]
    Offline,
    #[error("a replica that would stay is out of sync: see `highwater cluster lag`")]
    OutOfSync,
    #[error("a replica is damaged, and its repair may need the others: see `highwater cluster status`")]
    Damaged,
}

pub fn plan(image: &Image, loads: &ClusterLoads, rack_aware: bool, goal: Goal<'_>) -> BalancePlan {
    plan_with(image, loads, rack_aware, goal, &|node, topic| image.can_serve(node, topic))
}

/// Like [`plan`], for an image that lacks the nodes' declarations.
#[doc(hidden)]
pub fn plan_with(
    image: &Image,
    loads: &ClusterLoads,
    rack_aware: bool,
    goal: Goal<'_>,
    can_serve: &dyn Fn(NodeId, &Topic) -> bool,
) -> BalancePlan {
    let gone = match goal {
        Goal::Maintain { dead, .. } => dead.clone(),
        Goal::Evacuate { node, .. } => [node].into(),
        Goal::Rebalance | Goal::Resize { .. } => BTreeSet::new(),
    };
    let mut model = ClusterModel::new(image, loads, rack_aware, &gone, can_serve);
    // The small partitions come last, to fill the gaps.
    let mut order: Vec<usize> = (0..model.partitions.len()).collect();
    sort::by(&mut order, |a, b| {
        model.partitions[*b].weight[BYTES].total_cmp(&model.partitions[*a].weight[BYTES])
    });
    let mut planner =
        BalancePlanner { image, loads, goal, search: LocalSearch::new(&mut model, BalancedRole::Replica) };
    let mut plan = BalancePlan::default();
    for &partition in &order {
        let id = planner.search.model.partitions[partition].id;
        plan.blocked.extend(planner.meet_goal(partition).err().map(|blocker| (id, blocker)));
    }
    if matches!(goal, Goal::Maintain { .. } | Goal::Rebalance) {
        for node in Vec::from_iter(planner.search.model.open_nodes()) {
            let id = planner.search.model.nodes[node].id;
            plan.full.extend((loads.needs_relief(id) && !planner.relieve(node)).then_some(id));
        }
    }
    if let Some(thresholds) = thresholds(goal, loads) {
        order.iter().for_each(|partition| planner.spread(*partition));
        planner.search.even_out(thresholds);
        LocalSearch::new(&mut model, BalancedRole::Leader).even_out(thresholds);
    }
    let [before, after] = [totals(&model, |it| &it.before), totals(&model, |it| &it.replicas)];
    plan.nodes =
        model.nodes.iter().enumerate().map(|(at, node)| (node.id, [before[at], after[at]])).collect();
    plan.moves = model.partitions.iter().filter_map(|partition| move_of(&model, partition)).collect();
    sort::by_key(&mut plan.moves, |it| !it.reason.is_urgent());
    plan
}

/// Returns `None` unless the goal is to even out.
fn thresholds(goal: Goal<'_>, loads: &ClusterLoads) -> Option<Thresholds> {
    let mut thresholds = SETTLING;
    match goal {
        Goal::Maintain { evens_out: true, settles: true, .. } => {}
        Goal::Maintain { evens_out: true, .. } => thresholds = AT_REST,
        Goal::Rebalance => {
            thresholds.stop[COUNT] = 0.0;
            thresholds.start = thresholds.stop;
        }
        _ => return None,
    }
    if !loads.knows_traffic {
        thresholds.start[TRAFFIC] = f64::INFINITY;
    }
    Some(thresholds)
}

fn totals(model: &ClusterModel, replicas: fn(&ModelPartition) -> &Vec<usize>) -> Vec<NodeTotals> {
    let mut all = vec![NodeTotals::default(); model.nodes.len()];
    for partition in &model.partitions {
        for (place, &node) in replicas(partition).iter().enumerate() {
            all[node].bytes += partition.weight[BYTES] as u64;
            all[node].bytes_per_second += partition.weight[TRAFFIC] as u64;
            all[node].replicas += 1;
            all[node].leaders += u32::from(place == 0);
        }
    }
    all
}

fn move_of(model: &ClusterModel, partition: &ModelPartition) -> Option<PlannedMove> {
    let ModelPartition { id, before, replicas, weight, .. } = partition;
    let reason = partition.reason?;
    let is_within = |some: &[usize], all: &[usize]| some.iter().all(|node| all.contains(node));
    let is_same =
        before.first() == replicas.first() && is_within(before, replicas) && is_within(replicas, before);
    let [from, to] = [before, replicas].map(|nodes| nodes.iter().map(|node| model.nodes[*node].id).collect());
    (!is_same).then_some(PlannedMove { partition: *id, from, to, reason, bytes: weight[BYTES] as u64 })
}

struct BalancePlanner<'a> {
    image: &'a Image,
    loads: &'a ClusterLoads,
    goal: Goal<'a>,
    search: LocalSearch<'a>,
}

impl BalancePlanner<'_> {
    /// Makes the changes of one partition that the goal demands.
    fn meet_goal(&mut self, partition: usize) -> Result<(), Blocker> {
        let ClusterModel { nodes, partitions, .. } = &*self.search.model;
        let ModelPartition { id, ref replicas, .. } = partitions[partition];
        let count = replicas.len();
        let gone: Vec<_> =
            replicas.iter().filter(|at| nodes[**at].must_evacuate).map(|at| (*at, nodes[*at].id)).collect();
        match self.goal {
            Goal::Resize { partitions, replicas } if partitions.contains(&id) => {
                (count..replicas)
                    .try_for_each(|_| self.add(partition, None, MoveReason::ReplicationFactor))?;
                (replicas..count).try_for_each(|_| {
                    self.remove(partition, self.replica_to_drop(partition), MoveReason::ReplicationFactor)
                })
            }
            Goal::Evacuate { may_shrink, .. } => gone.into_iter().try_for_each(|(from, node)| {
                let shrinks =
                    count > 1 && self.image.topic_by_id(id.topic).is_some_and(|it| may_shrink(&it.name));
                match self.add(partition, Some(from), MoveReason::Leaving(node)) {
                    Err(Blocker::TooFewNodes) if shrinks => {
                        self.remove(partition, from, MoveReason::Leaving(node))
                    }
                    added => added,
                }
            }),
            _ => gone
                .into_iter()
                .try_for_each(|(from, node)| self.add(partition, Some(from), MoveReason::Dead(node))),
        }
    }

    /// Returns the partition's ISR, if its replicas can change now.
    fn in_sync(&self, partition: usize) -> Result<&[NodeId], Blocker> {
        let id = self.search.model.partitions[partition].id;
        let is_served = !self.loads.unserved.contains(&id);
        let state = self
            .image
            .partition(id)
            .filter(|state| is_served && state.leader.is_some())
            .ok_or(Blocker::Offline)?;
        if self.loads.damaged.contains(&id) { Err(Blocker::Damaged) } else { Ok(&state.isr) }
    }

    /// Adds a replica that is needed, in place of the one on `from`.
    fn add(&mut self, partition: usize, from: Option<usize>, reason: MoveReason) -> Result<(), Blocker> {
        self.in_sync(partition)?;
        let model = &*self.search.model;
        // Only an operator fills a disk beyond its limit.
        let limit = if reason.is_urgent() { model.disk_limit } else { 1.0 };
        let Some(to) = self.destination(partition, from, |to| model.fits(partition, to, limit)) else {
            let others =
                (0..).zip(&model.nodes).filter(|(at, _)| !model.partitions[partition].replicas.contains(at));
            let able = others
                .filter(|(_, node)| !node.must_evacuate && self.image.nodes[&node.id].capabilities.replica);
            let blockers = able.map(|(at, node)| match node.is_open {
                _ if !model.can_serve(partition, at) => Blocker::CannotServe,
                true => Blocker::NoRoom,
                false => Blocker::NodesAway,
            });
            return Err(blockers.max().unwrap_or(Blocker::TooFewNodes));
        };
        self.search.shift(partition, from, Some(to), reason);
        Ok(())
    }

    fn remove(&mut self, partition: usize, from: usize, reason: MoveReason) -> Result<(), Blocker> {
        let (model, in_sync) = (&*self.search.model, self.in_sync(partition)?);
        let is_in_sync = |node: &usize| in_sync.contains(&model.nodes[*node].id);
        if is_in_sync(&from) && !model.partitions[partition].replicas.iter().all(is_in_sync) {
            return Err(Blocker::OutOfSync);
        }
        self.search.shift(partition, Some(from), None, reason);
        Ok(())
    }

    /// Returns the replica to drop: one that is out of sync or cannot be served, or else a follower in the most crowded rack.
    fn replica_to_drop(&self, partition: usize) -> usize {
        let (model, in_sync) = (&*self.search.model, self.in_sync(partition).unwrap_or_default());
        let rank = |&(place, &at): &(usize, &usize)| {
            let node = &model.nodes[at];
            (
                !in_sync.contains(&node.id),
                !model.can_serve(partition, at),
                place > 0,
                model.in_rack(partition, node.rack, None),
                self.search.held[at].len(),
            )
        };
        *model.partitions[partition].replicas.iter().enumerate().max_by_key(rank).expect("it has too many").1
    }

    /// Returns the best node that `may` take a replica: racks count first, and evenness last.
    fn destination(
        &self,
        partition: usize,
        from: Option<usize>,
        may: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let model = &*self.search.model;
        let rank = |to: usize| {
            let is_tight = !model.fits(partition, to, model.disk_limit - DISK_MARGIN);
            let beside = model.in_rack(partition, model.nodes[to].rack, from);
            (
                (!model.preserves_failover(partition, from, to), beside, is_tight),
                self.search.penalty_for_taking(partition, to),
                to,
            )
        };
        let is_new = |to: &usize| !model.partitions[partition].replicas.contains(to);
        let able = model.open_nodes().filter(|to| is_new(to) && model.can_serve(partition, *to) && may(*to));
        able.map(rank).min_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1))).map(|(.., to)| to)
    }

    /// Takes replicas off a full disk until it is well below its limit. Returns whether it gets below the limit at all.
    fn relieve(&mut self, from: usize) -> bool {
        let excess = |model: &ClusterModel, margin: f64| {
            let node = &model.nodes[from];
            node.disk
                .map_or(0.0, |(size, used)| used - node.leaving_bytes - size * (model.disk_limit - margin))
        };
        let sized =
            self.search.held[from].iter().map(|at| (self.search.model.partitions[*at].weight[BYTES], *at));
        let mut held: Vec<_> = sized.filter(|(bytes, _)| *bytes > 0.0).collect();
        sort::by(&mut held, |a, b| a.0.total_cmp(&b.0));
        while !held.is_empty() && excess(self.search.model, DISK_MARGIN / 2.0) > 0.0 {
            let model = &*self.search.model;
            // The smallest replica that is enough goes, or else the largest.
            let enough = held.partition_point(|(bytes, _)| *bytes < excess(model, DISK_MARGIN / 2.0));
            let (_, partition) = held.remove(enough.min(held.len() - 1));
            if let Some(to) =
                self.destination(partition, Some(from), |to| model.may_move(partition, from, to))
            {
                self.search.shift(
                    partition,
                    Some(from),
                    Some(to),
                    MoveReason::DiskFull(model.nodes[from].id),
                );
            }
        }
        excess(self.search.model, 0.0) <= 0.0
    }

    /// Moves replicas that share a rack to racks that have fewer, from the nodes with the most load first.
    fn spread(&mut self, partition: usize) {
        let mut replicas = self.search.model.partitions[partition].replicas.clone();
        sort::by(&mut replicas, |a, b| {
            self.search
                .penalty_for_taking(partition, *b)
                .total_cmp(&self.search.penalty_for_taking(partition, *a))
        });
        for from in replicas {
            let model = &*self.search.model;
            let beside = |rack: usize| model.in_rack(partition, rack, Some(from));
            let here = beside(model.nodes[from].rack);
            if here == 0
                || !model.nodes[from].is_open
                || (0..model.racks.len()).all(|rack| beside(rack) >= here)
            {
                continue;
            }
            let helps =
                |to: usize| beside(model.nodes[to].rack) < here && model.may_move(partition, from, to);
            if let Some(to) = self.destination(partition, Some(from), helps) {
                self.search.shift(partition, Some(from), Some(to), MoveReason::Racks);
            }
        }
    }
}
