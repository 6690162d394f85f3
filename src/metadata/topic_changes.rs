//! Changes of an existing topic, which the commands of clients and those of mirrors share.

use highwater_shards::ids::{NodeId, PartitionIndex, TopicId};
use serde::{Deserialize, Serialize};

/// Partitions to add to an existing topic, with their replica placement already decided.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CreatePartitions {
    /// The topic that gets the partitions.
    pub topic: TopicId,
    /// Index of the first new partition: the number of partitions that the topic has so far.
    pub first: PartitionIndex,
    /// The replicas of each new partition, the preferred leader first.
    pub replicas: Vec<Vec<NodeId>>,
}

/// Changes settings of a topic: all of `changes`, or none if one of them is refused.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SetTopicConfig {
    /// The topic whose settings change.
    pub topic: TopicId,
    /// The changes, at most one per setting.
    pub changes: Vec<ConfigChange>,
}

/// A change to one setting, as in Kafka's IncrementalAlterConfigs request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ConfigChange {
    /// Name of the setting, such as `retention.ms`.
    pub key: String,
    /// The operation to apply to the setting's value.
    pub op: ConfigOp,
}

/// An operation on the value of a setting (KIP-339).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ConfigOp {
    /// Sets the value, replacing any previous value.
    Set(String),
    /// Removes the value, so that the default applies again.
    Delete,
    /// Adds the given comma-separated items to a setting whose value is a list. Items already in the list are skipped.
    Append(String),
    /// Removes the given comma-separated items from a setting whose value is a list.
    Subtract(String),
}

impl ConfigOp {
    /// Alias of [`Self::Delete`], so that programs that use the earlier name `SettingOp::Unset` still compile.
    #[expect(non_upper_case_globals, reason = "it stands for a variant")]
    pub const Unset: Self = Self::Delete;
}
