//! Refuses requests that would make the metadata outgrow its share of the node's memory. This module is pure.
//!
//! The node that gets a request checks it, and takes the other nodes to be of its own size. The check is no part of
//! applying a command, which must have the same result on every node.

use highwater_metadata::command::{Edit, QueueChange};
use highwater_metadata::image::Image;
use highwater_metadata::request::ConfigResource;
use highwater_metadata::request::{MorePartitions, NewTopic, Refusal, Request, Why};
use highwater_metadata::security::SecurityChange;
use highwater_metadata::slots::is_internal;
use highwater_metadata::topic_config::REMOTE;
use highwater_shards::ids::TopicId;

use super::{PlanContext, RequestPlan};

/// The memory that every node takes for a topic.
const TOPIC_BYTES: usize = 8 * 1024;
/// The memory that every node takes for a partition.
const PARTITION_BYTES: usize = 512;
/// The memory that a node takes for a replica that it holds.
const REPLICA_BYTES: usize = 4 * 1024;
/// The memory that every node takes for a user, an ACL or a client's quotas.
const RULE_BYTES: usize = 1024;
/// The memory that every node takes for the history of a tiered partition, with a million objects.
const HISTORY_BYTES: usize = 6 * 1024;
/// One share group in one partition.
const QUEUE_BYTES: usize = 4096;

impl RequestPlan {
    /// Refuses the request's remaining items if they do not all fit into `bytes_max`.
    pub fn check_memory(&mut self, request: &Request, context: &PlanContext<'_>, bytes_max: usize) {
        let image = context.image;
        let rules = image.security.users.len() + image.security.acls.len() + image.quotas.len();
        let partitions = |growth: usize| {
            let bytes = bytes_of(image, image.topic_count(), image.partition_count(), image.replica_count());
            let tiered: usize = image.tiers.shelves.keys().map(|topic| partitions_of(*topic, image)).sum();
            ("topics and partitions", bytes + tiered * HISTORY_BYTES + rules * RULE_BYTES, growth, bytes_max)
        };
        // Too many topics must not keep an operator from changing rights.
        let more_rules =
            |growth: usize| ("users, ACLs and quotas", rules * RULE_BYTES, growth, bytes_max / 4);
        let (what, used, growth, bytes_max) = match request {
            Request::CreateTopics { topics, .. } => {
                partitions(self.sum(topics, |topic| topic_bytes(topic, context)))
            }
            Request::CreatePartitions { topics, .. } => {
                partitions(self.sum(topics, |more| added_bytes(more, image)))
            }
            Request::Security(changes) => more_rules(self.sum(changes, |change| match change {
                SecurityChange::CreateAcl(_) => RULE_BYTES,
                SecurityChange::AlterUser { name, .. } if !image.security.users.contains_key(name) => {
                    RULE_BYTES
                }
                _ => 0,
            })),
            Request::AlterQuotas { changes, .. } => more_rules(self.sum(changes, |change| {
                if image.quotas.contains_key(&change.entity) { 0 } else { RULE_BYTES }
            })),
            Request::Queues(changes) => {
                let (_, used, ..) = partitions(0);
                let growth = self.sum(changes, |change| queue_bytes(change, image));
                ("topics, partitions and share groups", used + of_groups(image), growth, bytes_max)
            }
            Request::AlterConfigs { resources, .. } => {
                let growth = self.sum(resources, |alter| match &alter.resource {
                    ConfigResource::Group(name) if image.config_of_group(name).is_empty() => {
                        group_bytes(name)
                    }
                    _ => 0,
                });
                ("share groups and the settings of groups", of_groups(image), growth, bytes_max / 4)
            }
            _ => return,
        };
        if growth > 0 && used + growth > bytes_max {
            let words = format!(
                "the memory of node {} allows {} KiB for {what}; {} KiB are used, and the request needs {} more: delete \
                 some, or allow the nodes more memory (`memory_bytes`)",
                context.node,
                bytes_max / 1024,
                used / 1024,
                growth.div_ceil(1024)
            );
            self.give_up(&Refusal::new(Why::LimitReached, words));
        }
    }

    /// Sums `bytes` over the items that have no result yet.
    fn sum<T>(&self, items: &[T], bytes: impl Fn(&T) -> usize) -> usize {
        items
            .iter()
            .zip(&self.slots)
            .filter(|(_, result)| result.is_none())
            .map(|(item, _)| bytes(item))
            .sum()
    }
}

/// Returns the memory that these take on one node if the replicas are spread evenly.
fn bytes_of(image: &Image, topics: usize, partitions: usize, replicas: usize) -> usize {
    let nodes = image.nodes.values().filter(|node| node.capabilities.replica).count().max(1);
    topics * TOPIC_BYTES + partitions * PARTITION_BYTES + replicas * REPLICA_BYTES / nodes
}

fn topic_bytes(topic: &NewTopic, context: &PlanContext<'_>) -> usize {
    if is_internal(&topic.name) || context.image.topic(&topic.name).is_some() {
        return 0;
    }
    let (partitions, factor) = match topic.assignment.first() {
        Some((_, replicas)) => (topic.assignment.len(), replicas.len()),
        None => (
            topic.partitions.unwrap_or(context.defaults.partitions_in(context.image)) as usize,
            topic.replication_factor.unwrap_or(context.defaults.replication_factor_in(context.image)).into(),
        ),
    };
    let is_tiered =
        topic.config.iter().any(|(name, value)| name == REMOTE && value.as_deref() == Some("true"));
    bytes_of(context.image, 1, partitions, partitions * factor)
        + usize::from(is_tiered) * partitions * HISTORY_BYTES
}

fn added_bytes(more: &MorePartitions, image: &Image) -> usize {
    let Some(topic) = image.topic(&more.topic) else { return 0 };
    let added = (more.total as usize).saturating_sub(topic.partitions.len());
    bytes_of(image, 0, added, added * topic.partitions.head().map_or(1, |first| first.replicas.len()))
}

fn group_bytes(name: &str) -> usize {
    RULE_BYTES + name.len()
}

/// Returns the memory of share groups and of the settings of groups. Each queue takes some on its leader, even if idle.
fn of_groups(image: &Image) -> usize {
    let names = image.group_configs.keys().chain(image.share_groups.keys());
    let subscriptions = image.share_groups.values().flat_map(|group| group.iter());
    let deleted = image.deleted_queue_topics.values().flat_map(|topics| topics.iter());
    names.chain(deleted).map(|name| group_bytes(name)).sum::<usize>()
        + subscriptions
            .map(|(topic, own)| own.bytes() + QUEUE_BYTES * partitions_of(*topic, image))
            .sum::<usize>()
}

fn partitions_of(topic: TopicId, image: &Image) -> usize {
    image.topic_by_id(topic).map_or(0, |topic| topic.partitions.len())
}

fn queue_bytes(QueueChange { group, edit }: &QueueChange, image: &Image) -> usize {
    let known = image.share_groups.get(group.as_str());
    let of_topic = match *edit {
        Edit::Open(Some(id)) | Edit::Seek(id, _) if known.is_none_or(|group| !group.contains_key(&id)) => {
            let (count, topic) = (partitions_of(id, image), image.topic_by_id(id));
            let replicas =
                topic.map_or(0, |topic| topic.partitions.iter().map(|state| state.replicas.len()).sum());
            let lacks_ledger = image.ledger_of(id).is_none();
            QUEUE_BYTES * count + if lacks_ledger { bytes_of(image, 1, count, replicas) } else { 0 }
        }
        _ => 0,
    };
    of_topic + if known.is_none() { group_bytes(group) } else { 0 }
}
