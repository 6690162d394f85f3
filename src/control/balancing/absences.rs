//! Tells nodes that are dead from those that are away for a moment, for maintenance, or behind a cut network.
//!
//! This module is pure. Every node keeps these clocks, so that a new controller need not begin to count anew.

use std::time::Duration;

use highwater_metadata::image::Image;
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;

#[derive(Debug, Default)]
pub(super) struct Absences {
    /// When each node that is down was first seen so. Drained nodes, and nodes without replicas, are left out.
    since: Vec<(NodeId, Instant)>,
    /// Whether they are half of the nodes or more.
    pub is_half_down: bool,
}

impl Absences {
    pub fn update(&mut self, now: Instant, image: &Image) {
        let down =
            image.loads().map(|(id, _)| id).filter(|id| !image.is_active(*id) && !image.is_drained(*id));
        // Nodes return from a cut one by one, so their time counts from its end.
        let known = |id| self.since.iter().find(|(node, _)| *node == id).map(|(_, since)| *since);
        let since = |id| known(id).filter(|_| !self.is_half_down).unwrap_or(now);
        self.since = down.map(|id| (id, since(id))).collect();
        let up = image.nodes.values().filter(|node| node.is_active() && node.capabilities.replica).count();
        self.is_half_down = self.since.len() >= up.max(1);
    }

    /// Returns the nodes that are down, each with the time that counts towards its death.
    pub fn down(&self, now: Instant) -> impl Iterator<Item = (NodeId, Duration)> {
        self.since
            .iter()
            .map(move |(id, since)| (*id, if self.is_half_down { Duration::ZERO } else { now.since(*since) }))
    }
}
