//! What the balancer shows to operators. These types are sent between nodes.

use highwater_metadata::image::Image;
use highwater_shards::ids::NodeId;
use highwater_shards::sort;
use serde::{Deserialize, Serialize};

use super::{BalanceMode, BalancePlan, PlannedMove};

/// Maximum number of topics that a sentence names.
const TOPICS_MAX: usize = 10;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BalancerStatus {
    pub mode: BalanceMode,
    pub is_paused: bool,
    /// What the balancer waits for or cannot do, in sentences.
    pub notes: Vec<String>,
    pub pinned: usize,
    pub moving: usize,
    pub planned: usize,
    /// The first moves of the plan.
    pub next: Vec<ShownMove>,
    /// The moves that this controller has begun last, newest first.
    pub latest: Vec<ShownMove>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ShownMove {
    pub topic: String,
    pub partition: u32,
    pub from: Vec<NodeId>,
    pub to: Vec<NodeId>,
    pub size_bytes: u64,
    pub reason: String,
}

impl BalancerStatus {
    /// Describes the state in one line.
    pub fn summary(&self) -> String {
        let Self { moving, planned, pinned, .. } = self;
        let state = match self.mode {
            BalanceMode::Off => return "balancing is off".into(),
            _ if self.is_paused => "is paused",
            BalanceMode::Advise => "only advises",
            BalanceMode::On => "is on",
        };
        format!("balancing {state}; partitions: {moving} moving, {planned} planned, {pinned} pinned")
    }
}

impl ShownMove {
    pub(super) fn of(planned: &PlannedMove, image: &Image) -> Option<Self> {
        Some(Self {
            topic: image.topic_by_id(planned.partition.topic)?.name.to_string(),
            partition: planned.partition.index.0,
            from: planned.from.clone(),
            to: planned.to.clone(),
            size_bytes: planned.bytes,
            reason: planned.reason.to_string(),
        })
    }
}

impl BalancePlan {
    /// Describes all that is in the plan's way, with one sentence for each cause.
    pub fn obstacles(&self, image: &Image) -> Vec<String> {
        let named =
            self.blocked.iter().filter_map(|(id, why)| Some((*why, &*image.topic_by_id(id.topic)?.name)));
        let mut named: Vec<_> = named.collect();
        sort::by(&mut named, Ord::cmp);
        named.dedup();
        let blocked = named.chunk_by(|a, b| a.0 == b.0).map(|same| {
            let mut topics = Vec::from_iter(same.iter().take(TOPICS_MAX).map(|(_, name)| *name)).join(", ");
            if same.len() > TOPICS_MAX {
                topics += &format!(" and {} more", same.len() - TOPICS_MAX);
            }
            format!("partitions of {topics} cannot move, because {}", same[0].0)
        });
        let full = self.full.iter().map(|node| {
            format!("the disk of node {node} is filling up, and too few of its replicas can move: add a node or disk space")
        });
        blocked.chain(full).collect()
    }
}
