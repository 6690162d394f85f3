//! The brokers listed in Metadata responses: nodes that serve clients, and nodes that recently stopped serving.
//!
//! A node stays listed while it restarts, to work around librdkafka 2.10 and later. That client drops any broker that
//! Metadata no longer lists. If the dropped broker was a group's coordinator, the client stalls for minutes. If the
//! broker stays listed, the client tries to connect, fails, and looks up the new coordinator.
//!
//! Other clients get Kafka's answer, which lacks such a node. To list groups they ask every broker, and Java waits a
//! minute for one that does not answer.
//!
//! This module is pure and runs on each shard core.

use std::sync::Arc;
use std::time::Duration;

use highwater_metadata::image::{Image, NodeInfo, Topic};
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;
use imbl::OrdMap;
use litemap::LiteMap;

/// How long Metadata responses still name a node after it has stopped. Most restarts take less time, and a longer time
/// would keep clients retrying a dead host.
const LISTED_AFTER_STOP_FOR: Duration = Duration::from_secs(60);

/// How the names of some other clients begin. Programs give librdkafka names of their own, so it has no such list.
const OTHER_SOFTWARE: [&str; 6] =
    ["apache-kafka-java", "kgo", "sarama", "kafka-python", "aiokafka", "rpconsole"];

/// Whether a client that gives this name in ApiVersions may be librdkafka, which always gives one.
pub(super) fn may_be_librdkafka(software: &str) -> bool {
    let begins_with =
        |other: &&str| software.get(..other.len()).is_some_and(|it| it.eq_ignore_ascii_case(other));
    !software.is_empty() && !OTHER_SOFTWARE.iter().any(begins_with)
}

/// Whether a client other than librdkafka, which has asked for `topics`, is told of `node`.
///
/// A node that stops is fenced only after it has closed its connections. It leaves the list once it has handed its
/// partitions over, so that a client which has just got the list still reaches it.
pub(super) fn is_needed<'a>(
    node: &NodeInfo,
    image: &'a Image,
    topics: impl Iterator<Item = &'a Arc<Topic>>,
) -> bool {
    let leads = |topic: &Arc<Topic>| topic.partitions.iter().any(|state| state.leader == Some(node.id));
    node.is_active() || (!node.fenced && image.internal_topics().chain(topics).any(leads))
}

#[derive(Debug, Default)]
pub(super) struct ListedBrokers {
    known: OrdMap<NodeId, Arc<NodeInfo>>,
    /// When each departed node stopped serving clients.
    gone: LiteMap<NodeId, Instant>,
}

impl ListedBrokers {
    pub fn on_view(&mut self, now: Instant, image: &Image) {
        if self.known.ptr_eq(&image.nodes) {
            return;
        }
        let known = std::mem::replace(&mut self.known, image.nodes.clone());
        if known.is_empty() {
            // This node starts fenced, and does not know how long other nodes have been away.
            for id in image.nodes.keys() {
                self.gone.insert(*id, now);
            }
        }
        for id in known.values().filter(|info| !info.fenced).map(|info| info.id) {
            self.gone.insert(id, now);
        }
        self.gone.retain(|node, _| image.nodes.get(node).is_some_and(|info| info.fenced));
    }

    pub fn names(&self, node: &NodeInfo, now: Instant) -> bool {
        !node.fenced || self.gone.get(&node.id).is_some_and(|&since| now < since + LISTED_AFTER_STOP_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_restarts_lists_itself_while_it_is_fenced() {
        let (mut listed, mut image) = (ListedBrokers::default(), Image::default());
        let node = NodeInfo { fenced: true, ..NodeInfo::default() };
        image.nodes.insert(node.id, Arc::new(node.clone()));
        listed.on_view(Instant::ZERO, &image);
        assert!(listed.names(&node, Instant::ZERO));
        assert!(!listed.names(&node, Instant::ZERO + LISTED_AFTER_STOP_FOR));
    }
}
