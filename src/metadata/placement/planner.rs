//! The planner finds the fewest replica reassignments when nodes join, leave or are replaced.
//!
//! This module runs on the control core and is pure. To keep the number of moves low, a plan adjusts the current
//! assignment instead of computing a new one from scratch.

use std::collections::BinaryHeap;

use highwater_shards::ids::{Map, NodeId, TopicId};
use litemap::LiteMap;

use super::node_table::NodeTable;
use super::ring::mix;
use super::{
    Change, Load, MovePlan, NodeChange, NodeView, PartitionChange, Placed, Placement, PlacementError,
    Strategy, TieBreak, leaders, point,
};

pub(super) fn plan(
    placement: &Placement,
    nodes: &[NodeView],
    partitions: &[Placed],
    change: &Change,
) -> Result<MovePlan, PlacementError> {
    let load: Load = partitions.iter().map(|p| &p.replicas[..]).collect();
    let mut work = MovePlanner::new(placement, (nodes, &load), partitions)?;
    let mut shortfall = 0;
    match change {
        Change::Join(ids) => {
            let known = |id: &NodeId| work.table.index(*id).ok_or(PlacementError::UnknownNode(*id));
            let newcomers: Vec<usize> = ids.iter().map(known).collect::<Result<_, _>>()?;
            for newcomer in &newcomers {
                work.fill(*newcomer, &newcomers, work.table.total() / nodes.len() as u64);
            }
        }
        Change::Leave(ids) => shortfall = work.clear(ids, None)?,
        Change::Replace { dead, with } => {
            let with = work.table.index(*with).ok_or(PlacementError::UnknownNode(*with))?;
            shortfall = work.clear(&[*dead], Some(with))?;
        }
    }
    work.even_out_leaders();
    Ok(work.into_plan(change, shortfall))
}

/// See [`Placement::rebalance`].
pub(super) fn rebalance(
    placement: &Placement,
    nodes: &[NodeView],
    partitions: &[Placed],
) -> Result<MovePlan, PlacementError> {
    let load: Load = partitions.iter().map(|p| &p.replicas[..]).collect();
    let mut work = MovePlanner::new(placement, (nodes, &load), partitions)?;
    let mean = work.table.total() / nodes.len().max(1) as u64;
    // The second round spreads the remainder of the division.
    for share in [mean, mean + 1] {
        for node in 0..nodes.len() {
            if u64::from(work.table.load(node)) < share {
                work.fill(node, &[node], share);
            }
        }
    }
    work.even_out_leaders();
    let gainers = (0..nodes.len()).filter(|node| work.table.load(*node) > load.of(work.id(*node)).replicas);
    let change = Change::Join(gainers.map(|node| work.id(node)).collect());
    Ok(work.into_plan(&change, 0))
}

/// Moves replicas off the permanently lost nodes in `gone`, and returns each partition's new replica list. This
/// implements [`Placement::refill`].
pub(super) fn refill(
    placement: &Placement,
    cluster: (&[NodeView], &Load),
    partitions: &[Placed],
    gone: &[NodeId],
) -> Result<Vec<Vec<NodeId>>, PlacementError> {
    let mut work = MovePlanner::new(placement, cluster, partitions)?;
    work.clear(gone, None)?;
    let refilled = partitions.iter().zip(&work.sets).map(|(placed, set)| {
        let mut after: Vec<NodeId> = set.iter().map(|node| work.id(*node)).collect();
        let missing = placed.replicas.len() - after.len();
        after.extend(placed.replicas.iter().filter(|node| gone.contains(node)).take(missing));
        after
    });
    Ok(refilled.collect())
}

struct MovePlanner<'a> {
    strategy: Strategy,
    table: NodeTable,
    order: TieBreak,
    partitions: &'a [Placed],
    /// Each partition's replicas, as node indexes. The nodes are numbered in this order:
    /// - the nodes that can take new replicas (the field `table`)
    /// - the nodes that hold replicas but cannot take more (the field `outside`)
    sets: Vec<Vec<usize>>,
    outside: Vec<NodeId>,
    /// The topic of each partition, as an index into `topic_replicas`.
    topics: Vec<usize>,
    topic_replicas: Vec<usize>,
    /// How many replicas of each topic each node holds, keyed by `(topic index, node index)`.
    topic_load: Map<(usize, usize), u32>,
}

impl<'a> MovePlanner<'a> {
    fn new(
        placement: &Placement,
        (nodes, load): (&[NodeView], &Load),
        partitions: &'a [Placed],
    ) -> Result<Self, PlacementError> {
        let table = placement.table(nodes, load)?;
        let mut outside: Vec<NodeId> = Vec::new();
        let mut numbers: Map<TopicId, usize> = Map::default();
        let (mut topics, mut topic_replicas) = (Vec::with_capacity(partitions.len()), Vec::new());
        let mut topic_load = Map::default();
        let mut sets = Vec::with_capacity(partitions.len());
        for placed in partitions {
            let next = numbers.len();
            let topic = *numbers.entry(placed.partition.topic).or_insert(next);
            if topic == next {
                topic_replicas.push(0);
            }
            topic_replicas[topic] += placed.replicas.len();
            topics.push(topic);
            let mut set = Vec::with_capacity(placed.replicas.len());
            for id in &placed.replicas {
                let node = table.index(*id).unwrap_or_else(|| {
                    let known = outside.iter().position(|other| other == id);
                    table.len()
                        + known.unwrap_or_else(|| {
                            outside.push(*id);
                            outside.len() - 1
                        })
                });
                if set.contains(&node) {
                    return Err(PlacementError::ReplicaTwice(placed.partition, *id));
                }
                *topic_load.entry((topic, node)).or_default() += 1;
                set.push(node);
            }
            sets.push(set);
        }
        Ok(Self {
            strategy: placement.strategy,
            order: placement.order(&table, 0),
            table,
            partitions,
            sets,
            outside,
            topics,
            topic_replicas,
            topic_load,
        })
    }

    /// Moves all replicas off the nodes in `ids`, which are leaving or dead. The replacement node (`with`), if any, is
    /// the first choice for each replica. Returns the number of replicas that no other node can take.
    fn clear(&mut self, ids: &[NodeId], with: Option<usize>) -> Result<u64, PlacementError> {
        if let Some(id) = ids.iter().find(|id| self.table.index(**id).is_some()) {
            return Err(PlacementError::StillThere(*id));
        }
        let nodes = self.table.len();
        let gone: Vec<usize> =
            (nodes..).zip(&self.outside).filter(|(_, id)| ids.contains(id)).map(|(node, _)| node).collect();
        let homeless: usize =
            self.sets.iter().map(|set| set.iter().filter(|n| gone.contains(n)).count()).sum();
        let total = self.table.total() + homeless as u64;
        let mut positions = vec![0; nodes];
        let mut shortfall = 0;
        for partition in 0..self.sets.len() {
            while let Some(slot) = self.sets[partition].iter().position(|node| gone.contains(node)) {
                let left = self.sets[partition].remove(slot);
                let set = &self.sets[partition];
                let home = match with {
                    Some(with) if self.table.has_room(with) && !set.contains(&with) => Some(with),
                    _ => self.home(partition, total, &mut positions),
                };
                let Some(home) = home else {
                    shortfall += 1;
                    continue;
                };
                self.table.take(home);
                self.count_move(partition, left, home);
                // The node `with` takes over the old node's place in the order of preference as leader. Any other node
                // comes last in that order, because it has no records yet.
                let slot = if Some(home) == with { slot } else { self.sets[partition].len() };
                self.sets[partition].insert(slot, home);
            }
        }
        Ok(shortfall)
    }

    /// Returns the node that the strategy chooses for one more replica of the partition.
    fn home(&self, partition: usize, total: u64, positions: &mut [u32]) -> Option<usize> {
        let id = self.partitions[partition].partition;
        self.order.positions(id.topic, u64::from(id.index.0), positions);
        let topic = self.topics[partition];
        let of_topic = |node: usize| self.topic_load.get(&(topic, node)).copied().unwrap_or(0);
        let rank = |node: usize| {
            let load = self.table.load(node);
            let tier = match self.strategy {
                Strategy::RoundRobin => (of_topic(node), load),
                Strategy::LeastLoaded => (load, of_topic(node)),
                Strategy::ConsistentHash => (self.table.load_class(node, total), 0),
            };
            (tier, positions[node])
        };
        self.table.pick(&self.sets[partition], rank, |_| true)
    }

    /// Moves replicas to the joining node `newcomer` until it holds `share` replicas, if possible. Each replica comes
    /// from the fullest node that can spare one.
    fn fill(&mut self, newcomer: usize, newcomers: &[usize], share: u64) {
        let mut offers = self.offers(newcomer, newcomers);
        let mut fullest: BinaryHeap<(u32, std::cmp::Reverse<usize>)> = (0..self.table.len())
            .filter(|node| !newcomers.contains(node))
            .map(|node| (self.table.load(node), std::cmp::Reverse(node)))
            .collect();
        while u64::from(self.table.load(newcomer)) < share && self.table.has_room(newcomer) {
            let Some((load, std::cmp::Reverse(donor))) = fullest.pop() else { return };
            if load <= self.table.load(newcomer) + 1 {
                return;
            }
            // A donor without an offer is not put back into `fullest`, so that it is not asked twice.
            let Some(partition) = self.next_offer(&mut offers[donor], newcomer) else { continue };
            let slot = self.sets[partition].iter().position(|node| *node == donor);
            // The newcomer takes over the donor's place in the order of
            // preference as leader, and so gets about its share of the leaders.
            self.sets[partition][slot.expect("an offer is of a replica that is there")] = newcomer;
            self.table.release_replica(donor);
            self.table.take(newcomer);
            self.count_move(partition, donor, newcomer);
            fullest.push((self.table.load(donor), std::cmp::Reverse(donor)));
        }
    }

    /// Lists, for each node, the replicas that the node could give to the joining node `newcomer`. A replica qualifies
    /// if its move does not reduce rack diversity. `newcomers` lists all joining nodes, which give no replicas.
    fn offers(&self, newcomer: usize, newcomers: &[usize]) -> Vec<MovableReplicas> {
        let mut offers: Vec<MovableReplicas> =
            (0..self.table.len()).map(|_| MovableReplicas::default()).collect();
        let mut positions = vec![0; self.table.len()];
        for (partition, set) in self.sets.iter().enumerate() {
            if set.contains(&newcomer) {
                continue;
            }
            let id = self.partitions[partition].partition;
            if self.strategy == Strategy::ConsistentHash {
                self.order.positions(id.topic, u64::from(id.index.0), &mut positions);
            }
            let beside = self.table.in_rack_of(newcomer, set);
            for &donor in set.iter().filter(|node| **node < self.table.len() && !newcomers.contains(node)) {
                let same = self.table.in_rack_of(newcomer, &[donor]);
                let (before, after) = (self.table.in_rack_of(donor, set).saturating_sub(1), beside - same);
                if after > before {
                    continue;
                }
                let wanted = match self.strategy {
                    Strategy::ConsistentHash => i64::from(positions[newcomer]) - i64::from(positions[donor]),
                    // The order does not matter, as long as it does not
                    // prefer the same partition indexes in every topic.
                    Strategy::RoundRobin | Strategy::LeastLoaded => {
                        (mix(point(id.topic, u64::from(id.index.0)) ^ newcomer as u64) >> 1) as i64
                    }
                };
                offers[donor].first.push((after as i64 - before as i64, wanted, partition));
            }
        }
        for offers in &mut offers {
            // The best offer is last, where `pop` takes it.
            offers.first.sort_unstable_by(|a, b| b.cmp(a));
        }
        offers
    }

    fn next_offer(&self, offers: &mut MovableReplicas, newcomer: usize) -> Option<usize> {
        while let Some((_, _, partition)) = offers.first.pop() {
            if self.sets[partition].contains(&newcomer) {
                continue;
            }
            let topic = self.topics[partition];
            let has = self.topic_load.get(&(topic, newcomer)).map_or(0, |load| *load as usize);
            let share = self.topic_replicas[topic].div_ceil(self.table.len());
            if self.strategy == Strategy::ConsistentHash || has < share {
                return Some(partition);
            }
            offers.later.push(partition);
        }
        loop {
            let partition = offers.later.pop()?;
            if !self.sets[partition].contains(&newcomer) {
                return Some(partition);
            }
        }
    }

    fn count_move(&mut self, partition: usize, from: usize, to: usize) {
        let topic = self.topics[partition];
        if let Some(load) = self.topic_load.get_mut(&(topic, from)) {
            *load -= 1;
        }
        *self.topic_load.entry((topic, to)).or_default() += 1;
    }

    /// Evens out the preferred leaders among the nodes that can take replicas. Skips partitions whose preferred leader
    /// is not one of these nodes.
    fn even_out_leaders(&mut self) {
        let nodes = self.table.len();
        let mut leads = vec![0; nodes];
        let led: Vec<usize> = (0..self.sets.len())
            .filter(|p| self.sets[*p].first().is_some_and(|leader| *leader < nodes))
            .collect();
        let mut sets = Vec::with_capacity(led.len());
        for partition in &led {
            let set: Vec<usize> =
                self.sets[*partition].iter().copied().filter(|node| *node < nodes).collect();
            leads[set[0]] += 1;
            sets.push(set);
        }
        leaders::even_out(&mut sets, &mut leads);
        for (partition, even) in led.into_iter().zip(sets) {
            let set = &mut self.sets[partition];
            let slot = set.iter().position(|node| *node == even[0]).expect("the leader is one of the set");
            set.swap(0, slot);
        }
    }

    fn id(&self, node: usize) -> NodeId {
        match node.checked_sub(self.table.len()) {
            None => self.table.all_ids()[node],
            Some(outside) => self.outside[outside],
        }
    }

    fn into_plan(self, change: &Change, shortfall: u64) -> MovePlan {
        let mut nodes: LiteMap<NodeId, NodeChange> = LiteMap::new();
        let mut entry = |id: NodeId, count: &dyn Fn(&mut NodeChange)| {
            let empty = NodeChange {
                node: id,
                replicas_before: 0,
                replicas_after: 0,
                leaders_before: 0,
                leaders_after: 0,
            };
            count(nodes.entry(id).or_insert(empty));
        };
        self.table.all_ids().iter().for_each(|id| entry(*id, &|_| {}));
        let (mut moving, mut leading, mut replicas) = (Vec::new(), Vec::new(), 0);
        for (placed, set) in self.partitions.iter().zip(&self.sets) {
            let after: Vec<NodeId> = set.iter().map(|node| self.id(*node)).collect();
            replicas += placed.replicas.len() as u64;
            for (slot, node) in placed.replicas.iter().enumerate() {
                entry(*node, &|change| {
                    change.replicas_before += 1;
                    change.leaders_before += u32::from(slot == 0);
                });
            }
            for (slot, node) in after.iter().enumerate() {
                entry(*node, &|change| {
                    change.replicas_after += 1;
                    change.leaders_after += u32::from(slot == 0);
                });
            }
            if after != placed.replicas {
                let change =
                    PartitionChange { partition: placed.partition, before: placed.replicas.clone(), after };
                let list = if change.moves() > 0 { &mut moving } else { &mut leading };
                list.push(change);
            }
        }
        moving.append(&mut leading);
        MovePlan {
            change: change.clone(),
            replicas,
            shortfall,
            nodes: nodes.into_iter().map(|(_, change)| change).collect(),
            partitions: moving,
        }
    }
}

/// The replicas that an existing node can give to a joining node.
#[derive(Default)]
struct MovableReplicas {
    /// The partitions to move first, with the best candidate at the end. Each tuple is
    /// `(rack cost, tie-breaker, partition index)`, and the lowest tuple is best. A negative rack cost means that the
    /// move improves rack diversity.
    first: Vec<(i64, i64, usize)>,
    /// The partitions to move only when `first` is empty. The joining node already has its fair share of their topics.
    later: Vec<usize>,
}
