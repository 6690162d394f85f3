//! Formats partition names for diagnostic messages.

use std::fmt;

use crate::ids::{PartitionId, ShardId, TopicId};
use crate::mail::copy::CopyRole;
use crate::tier::TieredRange;

/// Looks up a topic's name, and the shard that owns a partition.
pub trait TopicLookup {
    fn name(&self, topic: TopicId) -> Option<&str>;

    fn ignores_floor(&self, topic: TopicId) -> bool;

    /// Returns the shard of this node that owns the replica of `partition`.
    fn owner(&self, partition: PartitionId) -> Option<ShardId>;

    fn tiered(&self, partition: PartitionId) -> Option<TieredRange>;

    fn copy(&self, partition: PartitionId) -> Option<CopyRole>;
}

/// Displays a partition with the name of its topic, as in `orders/4`. If
/// this shard does not know the name, the topic's id is shown instead.
pub struct PartitionDisplay<'a> {
    topic: Option<&'a str>,
    partition: PartitionId,
}

impl<'a> PartitionDisplay<'a> {
    pub(super) fn new(topics: Option<&'a dyn TopicLookup>, partition: PartitionId) -> Self {
        Self { topic: topics.and_then(|topics| topics.name(partition.topic)), partition }
    }
}

impl fmt::Display for PartitionDisplay<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.topic {
            Some(topic) => write!(f, "{topic}/{}", self.partition.index),
            None => self.partition.fmt(f),
        }
    }
}
