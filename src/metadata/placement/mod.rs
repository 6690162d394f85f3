//! This module assigns partition replicas to nodes. It places new partitions by a configurable strategy. It also plans
//! the fewest replica moves when nodes join, leave or die.
//!
//! This module runs on the control core, and is pure and deterministic: the same nodes, load and request give the same
//! answer. The module does not depend on the metadata image, so it can be used on its own:
//!
//! ```
//! # mod highwater { pub use {highwater_metadata::placement, highwater_shards as shards}; }
//! use highwater::placement::{Change, Load, NewPartitions, NodeView, Placement, Strategy};
//! use highwater::shards::ids::{NodeId, PartitionId, PartitionIndex, TopicId};
//!
//! let node = |id: u32, rack: &str| NodeView { rack: Some(rack.into()), ..NodeView::new(NodeId(id)) };
//! let mut nodes = vec![node(1, "a"), node(2, "b"), node(3, "c"), node(4, "a")];
//! let placement = Placement { strategy: Strategy::LeastLoaded, ..Placement::default() };
//!
//! // Eight partitions of three replicas; the first of each list is the preferred leader.
//! let new = NewPartitions { topic: TopicId(7), first: PartitionIndex(0), count: 8, factor: 3 };
//! let sets = placement.place(&nodes, &Load::default(), &new)?;
//! assert!(sets.iter().all(|set| set.len() == 3));
//!
//! // A fifth node joins: the plan moves its share to it, and nothing else.
//! nodes.push(node(5, "b"));
//! let partitions: Vec<_> = (0..)
//!     .map(|index| PartitionId { topic: TopicId(7), index: PartitionIndex(index) })
//!     .zip(sets)
//!     .map(Into::into)
//!     .collect();
//! let plan = placement.plan(&nodes, &partitions, &Change::Join(vec![NodeId(5)]))?;
//! println!("{plan}");
//! assert!(plan.moves() <= 8 * 3 / 5);
//!
//! // The plan is then carried out a few moves at a time.
//! for batch in plan.batches(2) {
//!     assert!(batch.iter().map(|change| change.moves()).sum::<usize>() <= 2);
//! }
//! # Ok::<(), highwater::placement::PlacementError>(())
//! ```
//!
//! The constraints, in order of priority:
//!
//! 1. No node holds two replicas of a partition.
//! 2. No node exceeds its capacity.
//! 3. With `rack_aware`, the replicas of a partition are spread over as many racks as possible.
//! 4. The strategy chooses among the remaining nodes.

mod leaders;
mod move_plan;
mod node_table;
mod planner;
mod ring;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex, TopicId};
use serde::{Deserialize, Serialize};

pub use self::move_plan::{MovePlan, NodeChange, PartitionChange};
use self::node_table::NodeTable;
use self::ring::{HashRing, mix};

/// Default number of points that each node has on the hash ring.
pub const VIRTUAL_NODES: u32 = 150;
/// Maximum number of points that each node has on the hash ring. More points would cost time without improving the
/// balance.
pub const VIRTUAL_NODES_MAX: u32 = 4096;
/// Maximum number of nodes that placement accepts as input.
pub const NODES_MAX: usize = 4096;
/// Average number of replicas per node that [`Strategy::ConsistentHash`] needs for an even distribution. From this
/// number up, each node's replica count is within 15 % of the average, if capacities and racks allow.
pub const EVEN_FROM_REPLICAS_PER_NODE: usize = 40;

/// How the nodes of new replicas are chosen.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Strategy {
    /// Spreads each topic evenly over all nodes, so that no single topic overloads a node. Ignores how many replicas of
    /// other topics the nodes hold.
    #[default]
    RoundRobin,
    /// Uses consistent hashing with bounded loads. A partition stays near its point on the hash ring as nodes come and
    /// go, and each node's replica count stays close to the mean. See Karger et al. 1997, and Mirrokni, Thorup and
    /// Zadimoghaddam 2018.
    ConsistentHash,
    /// Chooses the nodes with the fewest replicas, counted across all topics. New topics thus even out the cluster.
    LeastLoaded,
}

/// The replica placement policy: a strategy, its settings, and whether to spread replicas over racks.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[doc(alias = "PartitionPlacer")]
pub struct Placement {
    /// How to choose among the nodes that satisfy the capacity and rack constraints.
    pub strategy: Strategy,
    /// Number of points that each node has on the hash ring of
    /// [`Strategy::ConsistentHash`]: 1 to [`VIRTUAL_NODES_MAX`].
    pub virtual_nodes: u32,
    /// Whether replicas of a partition are spread over racks. A node without a rack is a rack of its own.
    pub rack_aware: bool,
}

impl Default for Placement {
    fn default() -> Self {
        Self { strategy: Strategy::default(), virtual_nodes: VIRTUAL_NODES, rack_aware: true }
    }
}

/// A node that can receive replicas. Such a node is configured to hold replicas, and is not fenced, shutting down or
/// drained.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeView {
    /// The node's id, which must be unique in the list of nodes.
    pub id: NodeId,
    /// The node's rack; with `None`, the node counts as a rack of its own.
    pub rack: Option<String>,
    /// Maximum number of replicas that the node may hold; `None` means no bound.
    pub replicas_max: Option<u32>,
}

impl NodeView {
    /// Returns a node that has no rack and no bound on its replicas.
    pub fn new(id: NodeId) -> Self {
        Self { id, rack: None, replicas_max: None }
    }
}

/// How many replicas and preferred leaders each node already has.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Load {
    nodes: BTreeMap<NodeId, NodeLoad>,
}

/// How many replicas a node holds, and how many of those replicas are preferred leaders.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeLoad {
    /// Number of replicas that the node holds, across all topics.
    pub replicas: u32,
    /// Number of partitions of which the node is the preferred leader.
    pub leaders: u32,
}

impl Load {
    /// Adds the replicas of one partition to the counts. The first node is the preferred leader.
    pub fn add(&mut self, replicas: &[NodeId]) {
        for (slot, node) in replicas.iter().enumerate() {
            let load = self.nodes.entry(*node).or_default();
            load.replicas += 1;
            load.leaders += u32::from(slot == 0);
        }
    }

    /// Sets the load of a node, overwriting its previous counts.
    pub fn put(&mut self, node: NodeId, load: NodeLoad) {
        self.nodes.insert(node, load);
    }

    /// Returns the node's load, which is zero for an unknown node.
    pub fn of(&self, node: NodeId) -> NodeLoad {
        self.nodes.get(&node).copied().unwrap_or_default()
    }

    /// Returns the number of partitions. Each partition has one preferred leader, so this is the sum of the leader
    /// counts.
    fn partitions(&self) -> u64 {
        self.nodes.values().map(|load| u64::from(load.leaders)).sum()
    }
}

impl<'a> FromIterator<&'a [NodeId]> for Load {
    fn from_iter<I: IntoIterator<Item = &'a [NodeId]>>(sets: I) -> Self {
        let mut load = Self::default();
        sets.into_iter().for_each(|set| load.add(set));
        load
    }
}

/// Partitions that are about to be created.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct NewPartitions {
    /// The topic's id, which is hashed to place the partitions on the hash ring.
    pub topic: TopicId,
    /// Index of the first new partition: 0 for a new topic.
    pub first: PartitionIndex,
    /// Number of partitions to place.
    pub count: usize,
    /// Number of replicas of each partition.
    pub factor: usize,
}

/// One partition and its replicas, the preferred leader first.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Placed {
    /// The partition that the replicas belong to.
    pub partition: PartitionId,
    /// The distinct nodes that currently hold a replica, the preferred leader first.
    pub replicas: Vec<NodeId>,
}

impl From<(PartitionId, Vec<NodeId>)> for Placed {
    fn from((partition, replicas): (PartitionId, Vec<NodeId>)) -> Self {
        Self { partition, replicas }
    }
}

/// A change in cluster membership that requires replicas to move.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// These nodes are new, and get their share of the replicas.
    Join(Vec<NodeId>),
    /// These nodes are dead or will be removed, so their replicas move to other nodes.
    Leave(Vec<NodeId>),
    /// One node takes the place of a dead node.
    Replace {
        /// The node whose replicas move away.
        dead: NodeId,
        /// The node that receives as many of the dead node's replicas as it can take.
        with: NodeId,
    },
}

/// Why replicas cannot be placed, or their moves cannot be planned.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PlacementError {
    /// The replication factor is 0.
    #[error("a partition needs at least one replica")]
    NoReplicas,
    /// The replication factor exceeds the number of available nodes.
    #[error(
        "{factor} replicas need {factor} nodes, but only {nodes} can take replicas: add or undrain nodes, or ask for \
         fewer replicas"
    )]
    TooFewNodes {
        /// The requested replication factor.
        factor: usize,
        /// Number of nodes that can take replicas.
        nodes: usize,
    },
    /// The new replicas do not fit within the nodes' `replicas_max` limits.
    #[error(
        "{wanted} more replicas exceed the capacity of the nodes, which have room for {room} on distinct nodes: raise \
         their bound or add nodes"
    )]
    NoRoom {
        /// Number of replicas to place: partitions times replication factor.
        wanted: u64,
        /// Number of replicas that the nodes have room for. A node can take at most one replica of each partition.
        room: u64,
    },
    /// The list of nodes is longer than [`NODES_MAX`].
    #[error("replicas cannot be placed on more than {NODES_MAX} nodes")]
    TooManyNodes,
    /// The list of nodes contains this node twice.
    #[error("node {0} is in the list of nodes twice")]
    NodeTwice(NodeId),
    /// A joining or replacement node is missing from the list of nodes.
    #[error("node {0} joins, but is not among the nodes that take replicas")]
    UnknownNode(NodeId),
    /// The input is contradictory: this node is leaving or dead, but is also listed as able to take replicas.
    #[error("node {0} leaves, but is still among the nodes that take replicas")]
    StillThere(NodeId),
    /// A partition lists one node twice among its replicas.
    #[error("partition {0} has node {1} twice among its replicas")]
    ReplicaTwice(PartitionId, NodeId),
    /// `virtual_nodes` is 0 or above [`VIRTUAL_NODES_MAX`].
    #[error("`virtual_nodes` must be 1 to {VIRTUAL_NODES_MAX}, not {0}")]
    VirtualNodes(u32),
}

impl Placement {
    /// Returns a replica set for each new partition: `factor` distinct nodes, with the preferred leader first.
    ///
    /// Preferred leaders are spread over the nodes as evenly as the replica sets allow. [`Strategy::RoundRobin`]
    /// balances them only within the topic. The other strategies balance the preferred leaders of all topics together.
    pub fn place(
        &self,
        nodes: &[NodeView],
        load: &Load,
        new: &NewPartitions,
    ) -> Result<Vec<Vec<NodeId>>, PlacementError> {
        let mut table = self.table(nodes, load)?;
        let factor = new.factor;
        if factor == 0 {
            return Err(PlacementError::NoReplicas);
        }
        if factor > nodes.len() {
            return Err(PlacementError::TooFewNodes { factor, nodes: nodes.len() });
        }
        table.check_room(new.count, factor)?;
        let order = self.order(&table, load.partitions());
        let total = table.total() + (new.count * factor) as u64;
        let mut sets = Vec::with_capacity(new.count);
        let mut positions = vec![0; nodes.len()];
        let mut dealt = vec![0_u32; nodes.len()];
        for n in 0..new.count {
            let index = u64::from(new.first.0) + n as u64;
            order.positions(new.topic, index, &mut positions);
            let must = table.must_take(new.count - n, factor);
            let mut set = Vec::with_capacity(factor);
            for slot in 0..factor {
                let tier = |node: usize| match self.strategy {
                    Strategy::RoundRobin => (dealt[node], 0),
                    Strategy::LeastLoaded => (table.load(node), dealt[node]),
                    Strategy::ConsistentHash => (table.load_class(node, total), 0),
                };
                let only = must.node_filter(&table, &set, factor - slot);
                let node = table.pick(&set, |node| (tier(node), positions[node]), only);
                let node = node.expect("there is room on as many nodes as needed: it was checked");
                table.take(node);
                dealt[node] += 1;
                set.push(node);
            }
            sets.push(set);
        }
        let mut leads = match self.strategy {
            Strategy::RoundRobin => vec![0; nodes.len()],
            Strategy::ConsistentHash | Strategy::LeastLoaded => table.leaders(),
        };
        leaders::choose(&mut sets, &mut leads);
        leaders::even_out(&mut sets, &mut leads);
        Ok(sets.iter().map(|set| table.ids(set)).collect())
    }

    /// Plans the fewest replica moves for a membership change. `nodes` lists the nodes that can take replicas after the
    /// change. The moves depend on the variant of `change`:
    ///
    /// - `Join`: replicas move from the fullest nodes to the new nodes, until each new node has a fair share. A move
    ///   never reduces a partition's number of racks. Moves that increase this number are preferred.
    /// - `Leave`: only the replicas of the leaving nodes move. A replica that fits on no other node is counted in
    ///   [`MovePlan::shortfall`].
    /// - `Replace`: the dead node's replicas move to the replacement node where possible, and otherwise to other nodes.
    ///
    /// Finally, the plan balances the preferred leaders, which moves no data.
    pub fn plan(
        &self,
        nodes: &[NodeView],
        partitions: &[Placed],
        change: &Change,
    ) -> Result<MovePlan, PlacementError> {
        planner::plan(self, nodes, partitions, change)
    }

    /// Plans replica moves that even out the nodes' replica counts, and then balances the preferred leaders. The final
    /// counts differ by at most one, unless the rack constraint prevents that.
    ///
    /// The plan's `change` field lists the nodes that gain replicas as if they were joining the cluster.
    pub fn rebalance(&self, nodes: &[NodeView], partitions: &[Placed]) -> Result<MovePlan, PlacementError> {
        planner::rebalance(self, nodes, partitions)
    }

    /// Moves replicas off the permanently lost nodes in `gone`. Returns the new replica list for each of `partitions`.
    ///
    /// A new replica comes last in the leader preference order. A replica stays in place if no other node can take it.
    /// `load` counts all replicas that the nodes hold, not only those of `partitions`.
    pub fn refill(
        &self,
        nodes: &[NodeView],
        load: &Load,
        partitions: &[Placed],
        gone: &[NodeId],
    ) -> Result<Vec<Vec<NodeId>>, PlacementError> {
        planner::refill(self, (nodes, load), partitions, gone)
    }

    fn table(&self, nodes: &[NodeView], load: &Load) -> Result<NodeTable, PlacementError> {
        if !(1..=VIRTUAL_NODES_MAX).contains(&self.virtual_nodes) {
            return Err(PlacementError::VirtualNodes(self.virtual_nodes));
        }
        NodeTable::new(nodes, load, self.rack_aware)
    }

    /// Returns the order that breaks ties between equally good nodes. `turn` is the number of partitions that were
    /// placed earlier; round-robin uses it to continue where it left off.
    fn order(&self, table: &NodeTable, turn: u64) -> TieBreak {
        match self.strategy {
            Strategy::ConsistentHash => TieBreak::Ring(HashRing::new(table.all_ids(), self.virtual_nodes)),
            Strategy::RoundRobin | Strategy::LeastLoaded => {
                TieBreak::Rounds { nodes: table.interleaved_by_rack(), turn }
            }
        }
    }
}

/// The order that breaks ties between nodes that are equally good for a partition.
enum TieBreak {
    /// Assigns leaders round-robin. As in Kafka, the followers shift one place further along the node list after each
    /// pass over the nodes. This keeps a leader from always having the same followers.
    Rounds {
        nodes: Vec<usize>,
        turn: u64,
    },
    Ring(HashRing),
}

impl TieBreak {
    /// Ranks the nodes for partition `index` of `topic`, and writes each node's rank to `positions[node]`. Rank 0 is
    /// the most preferred, and there are no ties.
    fn positions(&self, topic: TopicId, index: u64, positions: &mut [u32]) {
        match self {
            _ if positions.is_empty() => {}
            Self::Ring(ring) => ring.positions(point(topic, index), positions),
            Self::Rounds { nodes, turn } => {
                let count = nodes.len() as u64;
                let turn = turn.wrapping_add(index);
                let (round, leader) = (turn / count, turn % count);
                let at = |n: u64| nodes[usize::try_from(n % count).expect("less than the number of nodes")];
                positions[at(leader)] = 0;
                for (position, step) in (1..count).zip(1_u32..) {
                    let follower = leader + 1 + (round + position - 1) % (count - 1);
                    positions[at(follower)] = step;
                }
            }
        }
    }
}

/// Returns the point of a partition on the hash ring.
fn point(topic: TopicId, index: u64) -> u64 {
    let [high, low] = [(topic.0 >> 64) as u64, topic.0 as u64];
    mix(mix(mix(high) ^ low) ^ index)
}
