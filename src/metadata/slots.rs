//! Maps each consumer group to a partition of `__consumer_offsets` (its "slot"), whose leader coordinates the group.
//! Transactional ids map to partitions of `__transaction_state` in the same way.

use std::sync::Arc;

use highwater_shards::ids::{LeaderEpoch, NodeId, PartitionId, PartitionIndex, TopicId};

use crate::image::{FeatureLevel, Image, Topic};
use crate::request::NewTopic;

/// The internal topic that stores committed offsets. It uses Kafka's record format, so that Kafka's tools can read it.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// The internal topic with the state of each transactional id, in Kafka's format.
pub const TRANSACTIONS_TOPIC: &str = "__transaction_state";

/// Number of partitions with which an internal topic is created.
pub const SLOTS: u32 = 50;
/// Replication factor of an internal topic, if the cluster has enough nodes.
pub const REPLICAS: usize = 3;

/// Returns the request that creates `__consumer_offsets` on first use.
pub fn new_offsets_topic(image: &Image) -> NewTopic {
    new_internal_topic(OFFSETS_TOPIC, image)
}

/// Whether `topic` is an internal topic, which clients may not write to.
pub fn is_internal(topic: &str) -> bool {
    topic == OFFSETS_TOPIC || topic == TRANSACTIONS_TOPIC || crate::queues::is_ledger(topic)
}

/// Returns the request that creates the internal topic `name` on first use. Nodes that are down count for its replicas.
pub fn new_internal_topic(name: &str, image: &Image) -> NewTopic {
    let draft = Topic {
        id: TopicId::default(),
        name: name.into(),
        partitions: Default::default(),
        config: Arc::default(),
    };
    let able =
        image.nodes.values().filter(|node| node.takes_replicas_when_up() && image.can_serve(node.id, &draft));
    let nodes = able.count();
    let setting = |name: &str, value: &str| (name.to_owned(), Some(value.to_owned()));
    let mut config = vec![setting("cleanup.policy", "compact"), setting("segment.bytes", "16777216")];
    if name == TRANSACTIONS_TOPIC {
        // A decision that is lost after its first marker would leave half a transaction.
        config.extend([
            setting("highwater.durability", "fsync"),
            setting("unclean.leader.election.enable", "false"),
        ]);
    }
    NewTopic {
        name: name.to_owned(),
        partitions: Some(SLOTS),
        replication_factor: Some(u16::try_from(nodes.clamp(1, REPLICAS)).unwrap_or(1)),
        config,
        automatic: true,
        ..NewTopic::default()
    }
}

/// Hashes a group id to a `__consumer_offsets` partition, as Kafka does. `slots` is the partition count.
pub fn slot_of(group: &str, slots: usize) -> PartitionIndex {
    let hash = group.encode_utf16().fold(0_i32, |hash, c| hash.wrapping_mul(31).wrapping_add(i32::from(c)));
    let slots = u32::try_from(slots).unwrap_or(u32::MAX).max(1);
    PartitionIndex(hash.checked_abs().unwrap_or(0).unsigned_abs() % slots)
}

/// The `__consumer_offsets` partition that a group maps to, with its current leader and leader epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Slot {
    /// The partition that holds the group's committed offsets.
    pub partition: PartitionId,
    /// The partition's leader, which coordinates the group; `None` while the partition has no leader.
    pub coordinator: Option<NodeId>,
    /// The leader epoch of the group's partition in the offsets topic. The epoch fences former coordinators, so that
    /// they cannot change the group.
    pub epoch: LeaderEpoch,
}

impl Image {
    /// Returns the offsets topic, if it exists and the cluster's feature level allows groups.
    pub fn offsets_topic(&self) -> Option<&Arc<Topic>> {
        self.topic(OFFSETS_TOPIC).filter(|_| self.feature_level >= FeatureLevel::GROUPS)
    }

    /// Returns the group's `__consumer_offsets` partition and its leader, or `None` while that topic does not exist.
    pub fn slot_of_group(&self, group: &str) -> Option<Slot> {
        Slot::of(self.offsets_topic()?, group)
    }

    /// Returns the transaction state topic, if it exists and the cluster's feature level allows transactions.
    pub fn transactions_topic(&self) -> Option<&Arc<Topic>> {
        self.topic(TRANSACTIONS_TOPIC).filter(|_| self.feature_level >= FeatureLevel::TRANSACTIONS)
    }

    /// Returns the `__transaction_state` partition that the transactional id maps to, along with the partition's
    /// leader. Returns `None` while that topic does not exist.
    pub fn slot_of_transaction(&self, id: &str) -> Option<Slot> {
        Slot::of(self.transactions_topic()?, id)
    }

    /// Returns the internal topics that exist and that the cluster's feature level allows.
    pub fn internal_topics(&self) -> impl Iterator<Item = &Arc<Topic>> {
        self.offsets_topic().into_iter().chain(self.transactions_topic())
    }
}

impl Slot {
    fn of(topic: &Topic, key: &str) -> Option<Self> {
        let index = slot_of(key, topic.partitions.len());
        let state = topic.partition(index)?;
        let partition = topic.partition_id(index);
        Some(Self { partition, coordinator: state.leader, epoch: state.leader_epoch })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::{DiskId, NodeInfo};

    #[test]
    fn a_node_that_is_down_counts_for_the_replicas_of_internal_topics_unless_it_is_gone_for_good() {
        let replicas = |third: NodeInfo| {
            let mut image = Image::default();
            for (id, info) in (1..).map(NodeId).zip([NodeInfo::default(), NodeInfo::default(), third]) {
                image.nodes.insert(id, Arc::new(NodeInfo { id, ..info }));
            }
            [OFFSETS_TOPIC, TRANSACTIONS_TOPIC]
                .map(|name| new_internal_topic(name, &image).replication_factor)
        };
        assert_eq!(replicas(NodeInfo { fenced: true, ..NodeInfo::default() }), [Some(3); 2]);
        assert_eq!(replicas(NodeInfo { stopping: true, ..NodeInfo::default() }), [Some(3); 2]);
        assert_eq!(
            replicas(NodeInfo { fenced: true, disk: DiskId::NONE, ..NodeInfo::default() }),
            [Some(2); 2]
        );
    }

    #[test]
    fn a_group_has_the_slot_that_kafka_gives_it() {
        // As `Utils.abs("…".hashCode()) % 50` computes them in Java.
        for (name, slot) in [("", 0), ("a", 47), ("test", 48), ("my-group", 12), ("grüße", 23)] {
            assert_eq!(slot_of(name, 50), PartitionIndex(slot), "{name}");
        }
    }
}
