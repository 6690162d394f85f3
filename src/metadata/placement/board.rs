//! Tracks each node's load, remaining capacity and rack during replica placement.
//!
//! This module runs on the control core and is pure. It identifies a node by its index in the sorted list of node ids.

use std::collections::BTreeMap;

use highwater_shards::ids::NodeId;

use super::{Load, NODES_MAX, NodeView, PlacementError};

pub(super) struct Board {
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

impl Board {
    pub(super) fn new(nodes: &[NodeView], load: &Load, rack_aware: bool) -> Result<Self, PlacementError> {
        if nodes.len() > NODES_MAX {
            return Err(PlacementError::TooManyNodes);
        }
        let mut sorted: Vec<&NodeView> = nodes.iter().collect();
        sorted.sort_unstable_by_key(|node| node.id);
        if let Some(pair) = sorted.windows(2).find(|pair| pair[0].id == pair[1].id) {
            return Err(PlacementError::NodeTwice(pair[0].id));
        }
        let mut by_name = BTreeMap::new();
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

    /// Records that the node loses a replica.
    pub(super) fn give(&mut self, node: usize) {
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

    /// Classifies the node's load (its replica count) against a tolerance band around the mean. Returns 0 if the load
    /// is below the band, and 1 if it is within the band. Above the band it returns `2 + load`, so that overloaded
    /// nodes sort by load.
    ///
    /// - The upper bound is 110 % of the final mean, that is, the mean after all `total` replicas are placed.
    /// - The lower bound is 90 % of the current mean, minus one replica. The final mean would be useless here, because
    ///   all nodes start far below it.
    pub(super) fn band(&self, node: usize, total: u64) -> u32 {
        let (load, nodes) = (u64::from(self.load[node]), self.len() as u64);
        if (load + 1) * 10 * nodes < 9 * self.total {
            return 0;
        }
        let most = (11 * total).div_ceil(10 * nodes);
        if load < most { 1 } else { 2 + self.load[node] }
    }

    /// Returns all nodes, interleaved by rack so that consecutive nodes are in different racks where possible.
    pub(super) fn racks_in_turn(&self) -> Vec<usize> {
        let mut in_rack = vec![0; self.rack_count];
        let mut nodes: Vec<(usize, usize, usize)> = Vec::with_capacity(self.len());
        for (node, rack) in self.racks.iter().enumerate() {
            nodes.push((in_rack[*rack], *rack, node));
            in_rack[*rack] += 1;
        }
        if self.rack_aware {
            nodes.sort_unstable();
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

    /// Returns the nodes or racks that the next partition must use so that the rest still fit. `left` is the number of
    /// partitions still to place, including the next one. `factor` is the replication factor.
    ///
    /// A node has one free slot for each replica that it can still take. It takes at most one replica per partition, so
    /// at most `left` of its free slots are usable. The partitions fit if all nodes together have at least `left *
    /// factor` usable slots. Any slots beyond that are slack.
    ///
    /// Suppose that a node has `left` usable slots, and the next partition skips it. Only `left - 1` partitions remain,
    /// so one slot is wasted. The next partition may therefore skip only as many such nodes as there are slack slots.
    ///
    /// The same reasoning applies to racks.
    pub(super) fn must_take(&self, left: usize, factor: usize) -> MustTake {
        if !self.bounded {
            return MustTake { of: Of::None, count: 0 };
        }
        let (left, factor) = (left as u64, factor as u64);
        let node_room: Vec<u64> = self.room.iter().map(|room| u64::from(*room)).collect();
        if self.rack_aware && self.rack_count as u64 >= factor {
            let mut rack_room = vec![0_u64; self.rack_count];
            for (rack, room) in self.racks.iter().zip(&node_room) {
                rack_room[*rack] += room;
            }
            if let Some((large, count)) = large(&rack_room, left, factor) {
                return MustTake { of: Of::Racks(large), count };
            }
        }
        match large(&node_room, left, factor) {
            Some((large, count)) => MustTake { of: Of::Nodes(large), count },
            None => MustTake { of: Of::None, count: 0 },
        }
    }
}

/// Finds the "large" nodes or racks. A node or rack is large if it has room for at least `left` replicas, one for each
/// remaining partition.
///
/// Returns `(flags, count)`. `flags[i]` says whether `room[i]` is large. The next partition must use at least `count`
/// large nodes or racks. Returns `None` if the partitions do not fit.
fn large(room: &[u64], left: u64, factor: u64) -> Option<(Vec<bool>, usize)> {
    let usable: u64 = room.iter().map(|room| (*room).min(left)).sum();
    let slack = usable.checked_sub(left * factor)?;
    let large: Vec<bool> = room.iter().map(|room| *room >= left).collect();
    let count = large.iter().filter(|large| **large).count() as u64;
    Some((large, usize::try_from(count.saturating_sub(slack)).expect("at most the number of units")))
}

pub(super) struct MustTake {
    of: Of,
    count: usize,
}

enum Of {
    None,
    Nodes(Vec<bool>),
    Racks(Vec<bool>),
}

impl MustTake {
    /// Returns a filter that accepts the nodes allowed to take a partition's next replica. `set` holds the nodes chosen
    /// so far, and `left` is the number of replicas that still need a node.
    ///
    /// At least `self.count` replicas must go to the nodes or racks that `self.of` marks. If all `left` replicas are
    /// needed to reach that count, the filter accepts only marked nodes or racks. Otherwise it accepts any node.
    pub(super) fn narrows<'a>(
        &'a self,
        board: &'a Board,
        set: &[usize],
        left: usize,
    ) -> impl Fn(usize) -> bool + 'a {
        let large = |node: usize| match &self.of {
            Of::None => false,
            Of::Nodes(large) => large[node],
            Of::Racks(large) => large[board.racks[node]],
        };
        let taken = set.iter().filter(|node| large(**node)).count();
        let narrow = self.count.saturating_sub(taken) >= left;
        move |node| !narrow || large(node)
    }
}
