//! Moves replicas between the shards of their nodes, as an operator would.

use std::collections::BTreeMap;

use highwater::control::{Input, LocalId};
use highwater_shards::ids::{PartitionId, ShardId};

use super::{ControlPlanes, SimClusterEvent};
use crate::checkers::CheckResult;
use crate::cluster::node_id;
use crate::cluster::plane::ClusterCx;
use crate::config::DamageScope;
use crate::rng::Rng;

#[derive(Debug, Default)]
pub(super) struct HandoffWorkload {
    /// The unanswered request of each node.
    asked: BTreeMap<usize, PartitionId>,
    /// The last move's node and replica, and the shard that it has left.
    last: Option<(usize, PartitionId, ShardId)>,
    pub done: u64,
}

impl HandoffWorkload {
    pub fn on_down(&mut self, node: usize) {
        self.asked.remove(&node);
    }

    pub fn why_unrecovered(&self) -> Option<String> {
        let (node, partition) = self.asked.first_key_value()?;
        Some(format!("node {} is still moving {partition} to another shard", node_id(*node)))
    }
}

impl ControlPlanes {
    pub(super) fn hand_off(&mut self, cx: &mut ClusterCx<'_>) -> CheckResult {
        let Some(every) = cx.config.handoff_every.as_ref().filter(|_| !self.is_healing) else {
            return Ok(());
        };
        cx.later.push((cx.now + cx.rng.between(every.start, every.end), SimClusterEvent::Handoff));
        // Going back finds the entries of the earlier stay in the journal.
        let back = self.handoffs.last.filter(|_| cx.rng.chance(400));
        let node = back.map_or_else(|| cx.rng.index(self.members.len()), |(node, ..)| node);
        let (host, shards) = (&self.members[node].host, cx.config.shards[node]);
        let is_free = shards > 1 && cx.net.runs(node, cx.now) && !self.handoffs.asked.contains_key(&node);
        let Some(control) = host.control.as_ref().filter(|_| is_free) else { return Ok(()) };
        let placed: Vec<_> = control.image().local_shards().collect();
        let Some(&(any, at)) = placed.get(cx.rng.index(placed.len().max(1))) else { return Ok(()) };
        let next = ShardId((at.0 + 1 + cx.rng.below(u64::from(shards) - 1) as u16) % shards);
        let (partition, to) = back.map_or((any, next), |(_, partition, to)| (partition, to));
        self.handoffs.last = control.image().local_shard(partition).map(|from| (node, partition, from));
        self.handoffs.asked.insert(node, partition);
        if cx.config.damage == Some(DamageScope::OneNode(node))
            && Rng::new(cx.config.seed, "older homes", self.handoffs.done).chance(100)
        {
            self.members[node].host.keep_older_homes();
            cx.judge
                .tell(|| format!("damage on node {}: it will restart with an older database", node_id(node)));
        }
        cx.judge.tell(|| format!("node {} is to move {partition} to shard {to}", node_id(node)));
        self.input(node, Input::Move { id: LocalId(0), partition, to }, cx)
    }

    pub(super) fn on_moved(&mut self, node: usize, result: &Result<(), String>, cx: &mut ClusterCx<'_>) {
        let partition = self.handoffs.asked.remove(&node).expect("each request is answered once");
        cx.judge.tell(|| format!("node {} has moved {partition}: {result:?}", node_id(node)));
    }
}
