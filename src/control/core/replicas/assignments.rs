//! Derives what a shard is told about a partition from the metadata. This module is pure.

use std::sync::Arc;

use highwater_metadata::image::{Image, Topic};
use highwater_metadata::topic_config::{TopicDefaults, partition_config};
use highwater_shards::ids::{PartitionId, PartitionIndex};
use highwater_shards::mail::{Assignment, Durability, PartitionConfig};

/// Returns the partitions of this node whose effective settings differ from those in `old`.
pub(super) fn reconfigured(old: &Image, image: &Image, defaults: &TopicDefaults) -> Vec<PartitionId> {
    let mut out = Vec::new();
    for topic in image.topics() {
        if partition_config(topic, image, defaults) != partition_config(topic, old, defaults) {
            let ids = (0..).map(PartitionIndex).take(topic.partitions.len());
            let ids = ids.map(|index| topic.partition_id(index));
            out.extend(ids.filter(|id| image.local_shard(*id).is_some()));
        }
    }
    out
}

/// Builds partition assignments for the shards. A topic's config is computed once and reused for consecutive partitions
/// of that topic.
pub(in crate::core) struct AssignmentMaker<'a> {
    image: &'a Image,
    defaults: &'a TopicDefaults,
    last: Option<(&'a Arc<Topic>, PartitionConfig)>,
}

impl<'a> AssignmentMaker<'a> {
    pub fn new(image: &'a Image, defaults: &'a TopicDefaults) -> Self {
        Self { image, defaults, last: None }
    }

    pub fn make(&mut self, partition: PartitionId) -> Assignment {
        let (topic, config) = match self.last {
            Some(last) if last.0.id == partition.topic => last,
            _ => {
                let topic = self.image.topic_by_id(partition.topic);
                let topic = topic.expect("only partitions of the image are assigned");
                (topic, partition_config(topic, self.image, self.defaults))
            }
        };
        self.last = Some((topic, config));
        let state = topic.partition(partition.index).expect("only partitions of the image are assigned");
        // The replicas that stay flush without delay, because the others are dropped only then (rule R68).
        let config = match self.image.has_successions() && state.is_ready_to_drop() {
            true => PartitionConfig { durability: Durability::Fsync, ..config },
            false => config,
        };
        Assignment {
            partition,
            leader: state.leader,
            leader_epoch: state.leader_epoch,
            partition_epoch: state.partition_epoch,
            replicas: state.replicas.clone(),
            isr: state.isr.clone(),
            // Replicas that are still being added do not raise the number of in-sync replicas that `acks=all` needs.
            config: match (state.adding.len(), state.replicas.len()) {
                (0, _) => config,
                (adding, all) => {
                    let had = u32::try_from(all - adding).expect("bounded by REPLICAS_MAX");
                    PartitionConfig { isr_min: config.isr_min.min(had).max(1), ..config }
                }
            },
        }
    }
}
