//! Operator requests that need access to the node's disk, shards or Raft group.
//!
//! The control core's I/O driver answers these requests, because the core's state machine sees only the metadata.

use std::collections::BTreeMap;

use highwater_shards::ids::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

/// An operator's request to a running node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeOperation {
    /// Asks for [`Report::LogDir`].
    DescribeLogDir,
    /// Asks for [`Report::Quorum`].
    DescribeQuorum,
    /// Begins to remove a node from the cluster and from its Raft group, like `highwater cluster remove`.
    Remove(NodeId),
}

/// The result of a [`NodeOperation`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Report {
    /// The path and disk usage of the node's data directory.
    LogDir(LogDir),
    /// The state of the Raft group that replicates the metadata log.
    Quorum(Quorum),
    /// The requested change was accepted, and there is no data to return.
    Done,
}

/// A node's data directory and the logs in it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LogDir {
    /// The absolute path.
    pub path: String,
    /// The size of the file system.
    pub total_bytes: u64,
    /// The free space that the node may use.
    pub usable_bytes: u64,
    /// The size of each replica's log.
    pub log_bytes: BTreeMap<PartitionId, u64>,
}

/// The Raft group of the metadata log, as one node sees it. Log positions are entry counts (last index + 1).
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Quorum {
    /// The leader, if one is known.
    pub leader: Option<NodeId>,
    /// The current term.
    pub term: u64,
    /// The number of committed entries (commit index + 1).
    pub committed: u64,
    /// The voters and learners.
    pub members: Vec<QuorumMember>,
}

/// A voter or learner. Only the leader knows the progress of other members.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct QuorumMember {
    /// The member's id.
    pub node: NodeId,
    /// Whether the member is a voter rather than a learner.
    pub is_voter: bool,
    /// The member's log end offset, if this node knows it.
    pub log_end: Option<u64>,
    /// When the member last responded to the leader, in ms since the Unix epoch.
    pub heard_ms: Option<i64>,
}
