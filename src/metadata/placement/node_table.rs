//! Tracks each node's load, remaining capacity and rack during replica placement.
//!
//! This module runs on the control core and is pure. It identifies a node by its index in the sorted list of node ids.

use highwater_shards::ids::NodeId;
use litemap::LiteMap;

use super::{Load, NODES_MAX, NodeView, PlacementError};
use crate::collect::Collect as _;

pub(super) struct NodeTable {
    ids: Vec<NodeId>,
    /// Each node's rack, as an index in `0..rack_count`.
    racks: Vec<usize>,
    rack_count: usize,
    rack_aware: bool,
    load: Vec<u32>,
    leaders: Vec<u32>,
    /// How many replicas each node can still take; `u32::MAX` means no bound.
    room: Vec<u32>,
    bounded: bool,
    total: u64,
}

impl NodeTable {
    pub(super) fn new(nodes: &[NodeView], load: &Load, rack_aware: bool) -> Result<Self, PlacementError> {
        if nodes.len() > NODES_MAX {
            return Err(PlacementError::TooManyNodes);
        }
        let order = nodes.iter().map(|node| node.id).zip(0usize..).collect_sorted();
        let sorted: Vec<&NodeView> = order.into_iter().map(|(_, at)| &nodes[at]).collect();
        if let Some(pair) = sorted.windows(2).find(|pair| pair[0].id == pair[1].id) {
            return Err(PlacementError::NodeTwice(pair[0].id));
        }
        let mut by_name = LiteMap::new_vec();
        let mut rack_count = 0;
        let racks = sorted.iter().map(|node| {
            let next = rack_count;
            let rack = node.rack.as_deref().map_or(next, |name| *by_name.entry(name).or_insert(next));
            rack_count += usize::from(rack == next);
            rack
        });
        let racks = racks.collect();
        let loads: Vec<_> = sorted.iter().map(|node| load.of(node.id)).collect();
        let room = sorted.iter().zip(&loads).map(|(node, load)| {
            node.replicas_max.map_or(u32::MAX, |max| max.saturating_sub(load.replicas).min(u32::MAX - 1))
        });
        Ok(Self {
            ids: sorted.iter().map(|node| node.id).collect(),
            racks,
            rack_count,
            rack_aware,
            room: room.collect(),
            bounded: nodes.iter().any(|node| node.replicas_max.is_some()),
            total: loads.iter().map(|load| u64::from(load.replicas)).sum(),
            load: loads.iter().map(|load| load.replicas).collect(),
            leaders: loads.iter().map(|load| load.leaders).collect(),
        })
    }

    pub(super) fn len(&self) -> usize {
        self.ids.len()
    }

    pub(super) fn all_ids(&self) -> &[NodeId] {
        &self.ids
    }

    pub(super) fn ids(&self, set: &[usize]) -> Vec<NodeId> {
        set.iter().map(|node| self.ids[*node]).collect()
    }

    pub(super) fn index(&self, id: NodeId) -> Option<usize> {
        self.ids.binary_search(&id).ok()
    }

    pub(super) fn load(&self, node: usize) -> u32 {
        self.load[node]
    }

    pub(super) fn leaders(&self) -> Vec<u32> {
        self.leaders.clone()
    }

    /// Returns the total number of replicas, summed over all nodes.
    pub(super) fn total(&self) -> u64 {
        self.total
    }

    pub(super) fn has_room(&self, node: usize) -> bool {
        self.room[node] > 0
    }

    /// Records that the node gains a replica.
    pub(super) fn take(&mut self, node: usize) {
        assert!(self.has_room(node), "a node is given no more than it has room for");
        if self.room[node] != u32::MAX {
            self.room[node] -= 1;
        }
        self.load[node] += 1;
        self.total += 1;
    }

    /// Makes the node give up one replica, which lowers its load and frees room for another replica.
    pub(super) fn release_replica(&mut self, node: usize) {
        // `u32::MAX` means no bound, and must not change.
        self.room[node] = self.room[node].saturating_add(1);
        self.load[node] -= 1;
        self.total -= 1;
    }

    /// Counts the nodes in `set` that share a rack with `node`. Nodes that cannot take replicas are not counted.
    /// Returns 0 if placement ignores racks.
    pub(super) fn in_rack_of(&self, node: usize, set: &[usize]) -> usize {
        if !self.rack_aware {
            return 0;
        }
        let rack = self.racks[node];
        set.iter().filter(|other| self.racks.get(**other) == Some(&rack)).count()
    }

    /// Chooses a node to add to the replica set `set`. Prefers the racks that `set` uses least, then the node with the
    /// lowest `rank`. Skips nodes for which `only` returns false.
    pub(super) fn pick<R: Ord>(
        &self,
        set: &[usize],
        rank: impl Fn(usize) -> R,
        only: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        (0..self.len())
            .filter(|node| self.has_room(*node) && !set.contains(node) && only(*node))
            .min_by_key(|node| (self.in_rack_of(*node, set), rank(*node)))
    }

    /// Returns a sort key that ranks a node by its load, which is its number of replicas:
    ///
    /// - 0 if underloaded: `load + 1` is below 90% of the current mean.
    /// - `2 + load` if overloaded: `load` is at least 110% of the final mean, with all `total` replicas placed.
    /// - 1 otherwise.
    pub(super) fn load_class(&self, node: usize, total: u64) -> u32 {
        let (load, nodes) = (u64::from(self.load[node]), self.len() as u64);
        // This test uses the current mean, because all nodes start far below the final mean.
        if (load + 1) * 10 * nodes < 9 * self.total {
            return 0;
        }
        let most = (11 * total).div_ceil(10 * nodes);
        if load < most { 1 } else { 2 + self.load[node] }
    }

    /// Returns all nodes, interleaved by rack so that consecutive nodes are in different racks where possible.
    pub(super) fn interleaved_by_rack(&self) -> Vec<usize> {
        let mut in_rack = vec![0; self.rack_count];
        let mut nodes: Vec<(usize, usize, usize)> = Vec::with_capacity(self.len());
        for (node, rack) in self.racks.iter().enumerate() {
            nodes.push((in_rack[*rack], *rack, node));
            in_rack[*rack] += 1;
        }
        if self.rack_aware {
            nodes = nodes.into_iter().collect_sorted();
        }
        nodes.into_iter().map(|(_, _, node)| node).collect()
    }

    /// Checks that there is room for `count` partitions of `factor`
    /// replicas each, with no two replicas of a partition on one node.
    pub(super) fn check_room(&self, count: usize, factor: usize) -> Result<(), PlacementError> {
        if !self.bounded {
            return Ok(());
        }
        let room: u64 = self.room.iter().map(|room| u64::from(*room).min(count as u64)).sum();
        let wanted = count as u64 * factor as u64;
        if room < wanted { Err(PlacementError::NoRoom { wanted, room }) } else { Ok(()) }
    }

    /// Returns the nodes or racks that the next partition must use, so that the later partitions still fit.
    ///
    /// For example, two partitions with two replicas each remain, and nodes A, B and C have room for 2, 1 and 1
    /// replicas. The next partition must use A, or the last partition would need A twice.
    ///
    /// - `left`: the number of partitions still to place, including the next partition.
    /// - `factor`: the replication factor.
    pub(super) fn must_take(&self, left: usize, factor: usize) -> MustTake {
        if !self.bounded {
            return MustTake { of: MustTakeFrom::None, count: 0 };
        }
        let (left, factor) = (left as u64, factor as u64);
        let node_room: Vec<u64> = self.room.iter().map(|room| u64::from(*room)).collect();
        if self.rack_aware && self.rack_count as u64 >= factor {
            let mut rack_room = vec![0_u64; self.rack_count];
            for (rack, room) in self.racks.iter().zip(&node_room) {
                rack_room[*rack] += room;
            }
            if let Some((large, count)) = large(&rack_room, left, factor) {
                return MustTake { of: MustTakeFrom::Racks(large), count };
            }
        }
        match large(&node_room, left, factor) {
            Some((large, count)) => MustTake { of: MustTakeFrom::Nodes(large), count },
            None => MustTake { of: MustTakeFrom::None, count: 0 },
        }
    }
}

/// Returns which nodes are "large", and how many of them the next partition must use so that the later partitions fit.
/// A node is large if it has room for at least `left` more replicas.
///
/// - `room`: how many more replicas each node can take. The caller may pass racks instead of nodes.
/// - `left`: the number of partitions still to place.
/// - `factor`: their replication factor.
///
/// Returns `None` if the partitions do not fit.
fn large(room: &[u64], left: u64, factor: u64) -> Option<(Vec<bool>, usize)> {
    // A node takes at most one replica per partition. Each large node that a partition skips thus costs one replica
    // of slack.
    let usable: u64 = room.iter().map(|room| (*room).min(left)).sum();
    let slack = usable.checked_sub(left * factor)?;
    let large: Vec<bool> = room.iter().map(|room| *room >= left).collect();
    let count = large.iter().filter(|large| **large).count() as u64;
    Some((large, usize::try_from(count.saturating_sub(slack)).expect("at most the number of units")))
}

pub(super) struct MustTake {
    of: MustTakeFrom,
    count: usize,
}

enum MustTakeFrom {
    None,
    Nodes(Vec<bool>),
    Racks(Vec<bool>),
}

impl MustTake {
    /// Returns a filter for the nodes that may take a partition's next replica.
    ///
    /// `self` requires some replicas to be on particular nodes or racks. If all remaining replicas must go there, only
    /// those nodes pass. Otherwise every node passes.
    ///
    /// - `set`: the nodes chosen so far.
    /// - `left`: the number of replicas that still need a node.
    pub(super) fn node_filter<'a>(
        &'a self,
        table: &'a NodeTable,
        set: &[usize],
        left: usize,
    ) -> impl Fn(usize) -> bool + 'a {
        let large = |node: usize| match &self.of {
            MustTakeFrom::None => false,
            MustTakeFrom::Nodes(large) => large[node],
            MustTakeFrom::Racks(large) => large[table.racks[node]],
        };
        let taken = set.iter().filter(|node| large(**node)).count();
        let narrow = self.count.saturating_sub(taken) >= left;
        move |node| !narrow || large(node)
    }
}
