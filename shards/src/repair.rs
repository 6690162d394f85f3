//! What a shard and the control core tell each other about damage, repair and the comparison of logs. This module has
//! only data types.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use crate::ids::{LeaderEpoch, NodeId, Offset, PartitionEpoch, PartitionId, RegistrationEpoch};
use crate::quorum::Quorum;

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::ElectionParams as Elected;

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{PeerCapabilities as Peer, ShardCommand as Directive};

/// The longest list of damaged replicas that a shard reports.
pub const DAMAGED_LISTED_MAX: usize = 256;

/// A message from the control core to a shard.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ShardCommand {
    /// Lists all nodes whenever one changes. A shard that never gets this compares no logs and repairs nothing from
    /// other nodes.
    Peers(Arc<[PeerCapabilities]>),
    /// Precedes the assignments in which this node leads a partition as the only member of its ISR, or by quorum.
    Elected(Vec<ElectionParams>),
    /// Precedes the assignments of partitions that commit by quorum. An assignment without it commits by the whole ISR.
    Quorums(Vec<(PartitionId, Quorum)>),
    /// Precedes the assignments of partitions whose leader epoch has seen a veto.
    Vetoes(Vec<(PartitionId, Veto)>),
    /// Precedes the assignments of partitions that this node leads and has to drain.
    Successions(Vec<(PartitionId, Succession)>),
    /// Precedes the assignments of partitions to which this node is being added, while it is in neither the ISR nor the ELR.
    Added(Vec<PartitionId>),
    /// Sets the time to add to a wait for one answer of the farthest node.
    Slack(Duration),
    /// Checks all segments now, and replaces the checkpoint.
    Verify,
    /// Gives up the records of a partition that no running replica has. Only its elected leader acts on this.
    AcceptLoss(PartitionId),
}

/// What a node can do.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct PeerCapabilities {
    /// The node.
    pub node: NodeId,
    /// Whether its release takes part in comparisons and repairs.
    pub repairs: bool,
    /// Whether its roles allow it to lead.
    pub may_lead: bool,
    /// Whether its release says when its disk stalls, and takes the lead from a node that says so.
    pub reports_stalls: bool,
    /// Whether its release supports feature level 10.
    pub supports_veto: bool,
    /// Whether its release supports feature level 15.
    #[doc(hidden)]
    pub supports_space: bool,
}

impl PeerCapabilities {
    /// Describes a node that takes part in everything and may lead.
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            repairs: true,
            may_lead: true,
            reports_stalls: true,
            supports_veto: true,
            supports_space: true,
        }
    }
}

/// The parameters with which an elected replica compares its log with the others.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ElectionParams {
    /// The partition.
    pub partition: PartitionId,
    /// The eligible leader replicas, which have all committed records unless their disks lost some.
    pub elr: Vec<NodeId>,
    /// How long to wait for replicas that do not answer.
    pub wait: Duration,
}

impl ElectionParams {
    /// Creates the parameters from their fields.
    pub fn new(partition: PartitionId, elr: Vec<NodeId>, wait: Duration) -> Self {
        Self { partition, elr, wait }
    }
}

/// A planned change that waits until the partition's leader has drained.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Succession {
    /// The next leader, which is the present one if only replicas are dropped. With `None`, the leader takes no more
    /// records and passes nothing on.
    pub to: Option<NodeId>,
    /// The replicas that must have flushed the whole log, because others are dropped.
    pub flushes: Vec<NodeId>,
    /// Whether the leader's node stops, so that the change cannot be put off.
    pub is_stop: bool,
    /// Whether a reassignment waits, which a request with [`HandoverReason::Drained`] would end.
    #[doc(hidden)]
    pub move_waits: bool,
}

impl Succession {
    /// Creates the change from its fields.
    pub fn new(to: Option<NodeId>, flushes: Vec<NodeId>, is_stop: bool) -> Self {
        Self { to, flushes, is_stop, move_waits: false }
    }
}

/// What a veto means for one leader epoch of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum Veto {
    /// The epoch began because this follower refused to truncate. If its leader leads, the followers obey.
    Raised(NodeId),
    /// The epoch's leader has the records that its predecessor lacked, and compares no further.
    Upheld,
    /// The leader was elected uncleanly, so the followers obey without a comparison.
    Overruled,
}

/// Why a [`Handover`] is asked for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum HandoverReason {
    /// The successor has a better log or disk.
    #[default]
    Successor,
    /// The successor refuses to truncate committed records, and asks for a comparison.
    Veto,
    /// The leader has found that veto right.
    VetoUpheld,
    /// The leader has drained for a [`Succession`].
    Drained,
}

/// An elected leader's request to pass the lead to a replica with a better log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Handover {
    /// The partition.
    pub partition: PartitionId,
    /// The leader epoch of the replica that asks.
    pub leader_epoch: LeaderEpoch,
    /// The partition epoch on which the request is based. It is refused if the partition has a newer one.
    pub partition_epoch: PartitionEpoch,
    /// The successor, and the registration under which it described its log.
    pub to: (NodeId, RegistrationEpoch),
    /// The metadata log has a command for each reason, and does not store this.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub reason: HandoverReason,
}

impl Handover {
    /// Creates a request. `epochs` are the partition's.
    pub fn new(
        partition: PartitionId,
        epochs: (LeaderEpoch, PartitionEpoch),
        to: (NodeId, RegistrationEpoch),
    ) -> Self {
        Self {
            partition,
            leader_epoch: epochs.0,
            partition_epoch: epochs.1,
            to,
            reason: HandoverReason::Successor,
        }
    }
}

/// The damage that a shard knows of, and its counters of checks and repairs.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct RepairStats {
    /// Number of replicas that are damaged now.
    pub damaged_replicas: u64,
    /// Number of those that no other replica can repair.
    pub unrepairable_replicas: u64,
    /// Number of elected replicas that do not lead yet, because they compare their log with the others.
    pub comparing: u64,
    /// The first [`DAMAGED_LISTED_MAX`] replicas that are damaged or that compare their log.
    pub replicas: Vec<DamagedReplica>,
    /// Segments that were written anew.
    pub repairs: u64,
    /// Bytes that were received from other replicas for repairs.
    pub fetched_bytes: u64,
    /// Offsets that were given up on an operator's word.
    pub lost_offsets: u64,
    /// Committed offsets that were written to a file before a leader had them truncated.
    pub set_aside_offsets: u64,
    /// Bytes of segments that the scrubber has read.
    pub scrubbed_bytes: u64,
    /// Segments and folders that are to be checked without delay: after [`ShardCommand::Verify`], a start or a failed
    /// read. 0 once those checks have ended.
    pub checks_left: u64,
}

/// A replica that is damaged, or that is elected and does not lead yet.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct DamagedReplica {
    /// The partition.
    pub partition: PartitionId,
    /// The first ranges of offsets that cannot be read. An empty range is damage to a file that costs no record.
    pub holes: Vec<Range<Offset>>,
    /// The offset from which records may have been lost with a part of the journal, or with the checkpoint.
    pub lost_from: Option<Offset>,
    /// What the replica does about it.
    pub state: RepairState,
    /// The replicas whose answer it waits for, or its own node if it waits for disk space.
    pub waits_for: Vec<NodeId>,
}

/// How far the repair of a replica is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum RepairState {
    /// It waits for its turn, or for another replica.
    #[default]
    Waiting,
    /// It is elected, and compares its log with the others before it leads. This alone is no damage.
    Comparing,
    /// It writes a segment anew.
    Rewriting {
        /// The share of the segment's offsets that is written.
        percent: u8,
    },
    /// It reads the repaired log, to learn of its producers and transactions.
    Rereading,
    /// No replica has what it lacks. [`ShardCommand::AcceptLoss`] gives that up.
    Unrepairable,
}
