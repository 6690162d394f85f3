//! Checks where replicas are put: a node gets only what it can serve, and an internal topic gets all its replicas even
//! while nodes are down.

use highwater::metadata::image::{Image, Topic};
use highwater::metadata::slots::{REPLICAS, is_internal};
use highwater::metadata::topic_config::is_tiered;
use highwater_shards::ids::NodeId;

use super::{CheckResult, broken};

pub const NAME: &str = "placement";

/// Checks a topic that an entry has made or changed. `old` is the image before that entry.
pub fn check(topic: &Topic, old: &Image, lacks_bucket: impl Fn(NodeId) -> bool) -> CheckResult {
    let (name, before) = (&topic.name, old.topic_by_id(topic.id));
    for (index, state) in topic.partitions.iter().enumerate() {
        let had = before.map_or(&[][..], |before| &before.partitions[index].replicas);
        let mut new = state.replicas.iter().filter(|node| !had.contains(node));
        if let Some(node) = new.find(|node| is_tiered(&topic.config) && lacks_bucket(**node)) {
            return Err(broken(NAME, format!("node {node} has no bucket, and is given {name}/{index}")));
        }
        let (replicas, nodes) = (state.replicas.len(), old.nodes.len());
        if before.is_none() && is_internal(name) && replicas < REPLICAS.min(nodes) {
            return Err(broken(NAME, format!("{name} is made with {replicas} replicas among {nodes} nodes")));
        }
    }
    Ok(())
}
