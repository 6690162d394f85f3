//! What the cluster stores about balancing between nodes, and the changes to that.
//!
//! This module is pure. Its types are stored, so new variants go to the end.

use std::fmt;
use std::ops::Range;

use highwater_shards::ids::{NodeId, PartitionEpoch, PartitionId, TopicId};
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Balance {
    /// Whether the cluster was founded with the balancer, which then acts unless the configuration says otherwise.
    pub is_on_by_default: bool,
    pub is_paused: bool,
    /// The partitions whose nodes a person has chosen.
    pub pinned: OrdSet<PartitionId>,
    /// The reassignments in progress that the planner has chosen.
    pub moves: OrdMap<PartitionId, BalanceMove>,
}

impl Balance {
    /// Whether the balancer is moving the partition.
    pub fn is_moving(&self, partition: PartitionId) -> bool {
        self.moves.get(&partition).is_some_and(|it| it.automatic.is_some())
    }
}

/// Each change raises the feature level to [`crate::image::FeatureLevel::BALANCE`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum BalanceChange {
    Enable {
        by_default: bool,
    },
    Pause(bool),
    Pin {
        topic: TopicId,
        indexes: Range<u32>,
        is_pinned: bool,
    },
    /// Begins or changes a reassignment, and pins nothing.
    Move(PartitionId, BalanceMove),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct BalanceMove {
    /// The replicas afterwards, the preferred leader first.
    pub replicas: Vec<NodeId>,
    pub reason: MoveReason,
    /// The controller's term and the partition epoch for which the balancer has decided. The move is refused if either
    /// has changed. `None` for an operator's command.
    pub automatic: Option<(u64, PartitionEpoch)>,
    /// The limit on what each new replica receives.
    pub bytes_per_second: Option<u64>,
}

impl BalanceMove {
    pub fn new(replicas: Vec<NodeId>, reason: MoveReason) -> Self {
        Self { replicas, reason, automatic: None, bytes_per_second: None }
    }
}

/// Why a partition moves.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum MoveReason {
    Dead(NodeId),
    DiskFull(NodeId),
    Racks,
    Above(NodeId, Measure),
    Below(NodeId, Measure),
    Leaving(NodeId),
    ReplicationFactor,
    Cancelled,
}

/// What is evened out between nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Measure {
    Bytes,
    Traffic,
    Replicas,
    LeaderTraffic,
    Leaders,
}

impl MoveReason {
    /// Whether records are at risk until the move is made.
    pub fn is_urgent(self) -> bool {
        matches!(self, Self::Dead(_) | Self::DiskFull(_))
    }

    /// Whether the balancer makes such a move of a pinned partition. A replica on a dead node is gone in any case.
    pub fn overrides_pin(self) -> bool {
        matches!(self, Self::Dead(_) | Self::Cancelled)
    }
}

impl fmt::Display for MoveReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dead(node) => write!(f, "node {node} is dead"),
            Self::DiskFull(node) => write!(f, "the disk of node {node} is filling up"),
            Self::Racks => f.write_str("replicas share a rack"),
            Self::Above(node, measure) => write!(f, "node {node} has more than its share of {measure}"),
            Self::Below(node, measure) => write!(f, "node {node} has less than its share of {measure}"),
            Self::Leaving(node) => write!(f, "node {node} is being emptied"),
            Self::ReplicationFactor => f.write_str("the number of replicas changes"),
            Self::Cancelled => f.write_str("an earlier move is cancelled"),
        }
    }
}

impl fmt::Display for Measure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Bytes => "bytes on disk",
            Self::Traffic => "traffic",
            Self::Replicas => "replicas",
            Self::LeaderTraffic => "producers' traffic",
            Self::Leaders => "leaders",
        })
    }
}
