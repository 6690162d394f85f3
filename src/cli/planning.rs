//! Runs the balancer's planner for a command. The plan is made here, so that it also works with nodes of older releases.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use highwater_metadata::collect::Collect as _;
use serde_json::Value;

use super::AdminArgs;
use super::moves::{PartitionMove, layout};
use super::output::{printable, refused};
use super::progress::step;
use highwater_admin::layout::{ClusterLayout, PartitionLayout};
use highwater_base::error::Failure;
use highwater_control::balancing::{BalancePlan, ClusterLoads, Goal, plan_with};
use highwater_metadata::image::{Image, NodeInfo, PartitionState, Topic};
use highwater_net::body::open;
use highwater_runtime::BALANCER_SCHEMA;

/// A plan with the layout that it was made for.
pub(super) struct LayoutPlan {
    pub layout: ClusterLayout,
    pub plan: BalancePlan,
    pub obstacles: Vec<String>,
}

impl LayoutPlan {
    pub fn new(admin: &AdminArgs, goal: Goal<'_>) -> Result<Self, Failure> {
        let (loads, layout) = (loads(admin), layout(admin)?);
        if loads.is_none() && layout.nodes.len() > 1 {
            step("not all nodes report their load, so the plan counts replicas instead of bytes");
        }
        let image = image_of(&layout);
        let can_serve = |node, topic: &Topic| {
            layout.unable.get(&*topic.name).is_none_or(|unable| !unable.contains(&node))
        };
        let plan =
            plan_with(&image, &loads.unwrap_or_default(), layout.placement.rack_aware, goal, &can_serve);
        Ok(Self { obstacles: plan.obstacles(&image), layout, plan })
    }

    /// Fails if anything is in the plan's way.
    pub fn complete(self) -> Result<Self, Failure> {
        if self.obstacles.is_empty() { Ok(self) } else { Err(refused(printable(&self.obstacles.join("; ")))) }
    }

    /// Returns the moves in progress that `is_awaited` selects, and then the plan's.
    pub fn moves(&self, is_awaited: impl Fn(&PartitionLayout) -> bool) -> Vec<PartitionMove<'_>> {
        let planned: BTreeMap<_, _> = self.plan.moves.iter().map(|it| (it.partition, it)).collect_tree();
        let all = self.layout.partitions.iter().filter_map(|partition| match planned.get(&partition.id()) {
            Some(it) => Some(PartitionMove {
                partition,
                to: it.to.clone(),
                reason: Some(it.reason),
                has_begun: false,
            }),
            None if partition.is_moving() && is_awaited(partition) => {
                Some(PartitionMove { partition, to: partition.target(), reason: None, has_begun: true })
            }
            None => None,
        });
        let mut moves: Vec<_> = all.collect();
        moves.sort_by_key(|it| !it.partition.is_moving());
        moves
    }
}

fn loads(admin: &AdminArgs) -> Option<ClusterLoads> {
    let answer: Value = admin.get("/cluster/loads").ok()?;
    let loads: ClusterLoads =
        open(BALANCER_SCHEMA, &BASE64_STANDARD.decode(answer["base64"].as_str()?).ok()?).ok()?;
    loads.missing.is_empty().then_some(loads)
}

/// Rebuilds as much of the metadata as the planner reads.
fn image_of(layout: &ClusterLayout) -> Image {
    let mut image = Image::default();
    for (&id, node) in &layout.nodes {
        let (rack, fenced, drained) = (node.rack.clone(), !node.is_up, !node.takes_replicas);
        let info = NodeInfo { id, rack, fenced, drained, capabilities: node.roles, ..NodeInfo::default() };
        image.nodes.insert(id, Arc::new(info));
    }
    let state = |partition: &PartitionLayout| {
        let PartitionLayout { leader, replicas, in_sync: isr, adding, removing, .. } = partition.clone();
        PartitionState { leader, replicas, isr, adding, removing, ..PartitionState::default() }
    };
    for all in layout.partitions.chunk_by(|a, b| a.topic == b.topic) {
        let (id, name) = (all[0].id().topic, all[0].topic.as_str().into());
        image.put_topic(Topic {
            id,
            name,
            partitions: all.iter().map(state).collect(),
            config: Arc::default(),
        });
    }
    image.balance.pinned =
        layout.partitions.iter().filter(|it| it.is_pinned).map(PartitionLayout::id).collect();
    image
}
