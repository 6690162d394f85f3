//! The cluster's replica placement, as returned by `GET /cluster/layout`. Operator commands use it to plan
//! reassignments.

use std::collections::BTreeMap;

use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex, TopicId};
use serde::{Deserialize, Serialize};

use crate::metadata::collect::Collect as _;
use crate::metadata::image::{Capabilities, FeatureLevel, Image};
use crate::metadata::placement::Placement;

#[derive(Debug, Serialize, Deserialize)]
pub struct ClusterLayout {
    pub placement: Placement,
    pub nodes: BTreeMap<NodeId, NodeLayout>,
    pub partitions: Vec<PartitionLayout>,
    /// Number of partitions with a replica outside the ISR, other than one that the balancer is adding.
    pub under_replicated: usize,
    /// Whether the metadata tells the planner's moves from a person's.
    #[serde(default)]
    pub has_pins: bool,
    /// The nodes that cannot serve a topic, by its name. It is empty if only moving partitions are listed.
    #[serde(default)]
    pub unable: BTreeMap<String, Vec<NodeId>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct NodeLayout {
    pub rack: Option<String>,
    pub is_up: bool,
    pub takes_replicas: bool,
    pub replicas: u64,
    pub leaders: u64,
    #[serde(default)]
    pub roles: Capabilities,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PartitionLayout {
    pub topic: String,
    /// The topic id as `[high half, low half]`. It is split because a JSON number cannot hold 128 bits.
    topic_id: [u64; 2],
    pub partition: u32,
    pub leader: Option<NodeId>,
    pub replicas: Vec<NodeId>,
    pub in_sync: Vec<NodeId>,
    pub adding: Vec<NodeId>,
    pub removing: Vec<NodeId>,
    #[serde(default)]
    pub is_pinned: bool,
    /// Whether the leader is draining, to pass the lead on or to drop replicas.
    #[serde(default)]
    pub is_draining: bool,
}

impl ClusterLayout {
    /// Builds the replica layout from the cluster metadata. With `only_moving`, the partition list holds only
    /// partitions that are being reassigned. Totals, such as replicas per node, still cover all partitions.
    pub fn of(image: &Image, placement: Placement, only_moving: bool) -> Self {
        let nodes = image.nodes.iter().map(|(id, info)| {
            let (is_up, takes_replicas) = (info.is_active(), info.takes_replicas());
            (
                *id,
                NodeLayout {
                    rack: info.rack.clone(),
                    is_up,
                    takes_replicas,
                    replicas: 0,
                    leaders: 0,
                    roles: info.capabilities,
                },
            )
        });
        let has_pins = image.feature_level >= FeatureLevel::BALANCE;
        let (nodes, partitions, unable) = (nodes.collect_tree(), Vec::new(), BTreeMap::new());
        let mut layout = Self { placement, nodes, partitions, under_replicated: 0, has_pins, unable };
        for topic in image.topics() {
            let unable = image.nodes.keys().filter(|node| !only_moving && !image.can_serve(**node, topic));
            let unable = Vec::from_iter(unable.copied());
            if !unable.is_empty() {
                layout.unable.insert(topic.name.to_string(), unable);
            }
            for (partition, state) in (0..).zip(&topic.partitions) {
                let id = topic.partition_id(PartitionIndex(partition));
                let is_extra = |node| state.adding.contains(node) && image.balance.is_moving(id);
                let is_whole = state.replicas.iter().all(|node| state.isr.contains(node) || is_extra(node));
                layout.under_replicated += usize::from(!is_whole);
                for id in &state.replicas {
                    if let Some(node) = layout.nodes.get_mut(id) {
                        node.replicas += 1;
                        node.leaders += u64::from(state.leader == Some(*id));
                    }
                }
                if !only_moving || state.is_reassigned() {
                    layout.partitions.push(PartitionLayout {
                        topic: topic.name.to_string(),
                        topic_id: [(topic.id.0 >> 64) as u64, topic.id.0 as u64],
                        partition,
                        leader: state.leader,
                        replicas: state.replicas.clone(),
                        in_sync: state.isr.clone(),
                        adding: state.adding.clone(),
                        removing: state.removing.clone(),
                        is_pinned: image.balance.pinned.contains(&id),
                        is_draining: image.succession(id).is_some(),
                    });
                }
            }
        }
        layout
    }
}

impl PartitionLayout {
    pub fn id(&self) -> PartitionId {
        let [high, low] = self.topic_id.map(u128::from);
        PartitionId { topic: TopicId(high << 64 | low), index: PartitionIndex(self.partition) }
    }

    pub fn name(&self) -> String {
        format!("{}:{}", self.topic, self.partition)
    }

    pub fn is_moving(&self) -> bool {
        !(self.adding.is_empty() && self.removing.is_empty())
    }

    /// Returns the replicas that the partition has once its reassignment, if any, is complete.
    pub fn target(&self) -> Vec<NodeId> {
        self.replicas.iter().copied().filter(|node| !self.removing.contains(node)).collect()
    }
}
