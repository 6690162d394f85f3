//! Messages between cores: partition operations and their answers, and the messages between shards and the control
//! core.
//!
//! The shard that owns a partition executes the operations on it. A *session* is the protocol handler of one client
//! connection. If the session runs on the owning shard, it passes an operation by function call. Otherwise it sends a
//! message. Record bytes are passed as shared [`Bytes`].

#[doc(hidden)]
pub mod copy;
#[doc(hidden)]
pub mod tier;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::batch::Intake;
pub use crate::error::PartitionError;
use crate::ids::{
    ConnId, LeaderEpoch, NodeId, Offset, PartitionEpoch, PartitionId, RegistrationEpoch, Revision, ShardId,
};
use crate::time::Instant;
use crate::transaction::{Aborted, ActiveProducer, CoordinatorStamp, TransactionClaim, Verification, Write};

/// A correlation id that a session chooses for each operation, request or timer. The answer or timeout carries it back.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Token(pub u64);

/// The session that receives the answer to an operation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct ReplyTo {
    /// The shard on which the session runs.
    pub shard: ShardId,
    /// The session's connection.
    pub conn: ConnId,
    /// The token that the session chose for the operation.
    pub token: Token,
}

/// The point at which a produce request is acknowledged (Kafka's `acks`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Acks {
    /// The client gets no response. The session still gets the result, so that it can close the connection on an error.
    None,
    /// The client gets the response once the leader has appended the records.
    Leader,
    /// The client gets the response once the high watermark has passed the records.
    All,
}

/// One operation on one partition.
#[derive(Clone, Debug)]
pub enum Op {
    /// Appends one or more record batches.
    ///
    /// All batches are validated before the first is appended. If the journal runs out of room partway, the operation
    /// fails, but the batches already appended stay in the log. A retry may then create duplicates, just as it may
    /// after a lost response. An idempotent producer's append holds only one batch, so it cannot fail partway.
    Append {
        /// How far the records must be replicated before the client is answered.
        acks: Acks,
        /// Time at which the append fails with [`PartitionError::TimedOut`] if it is still waiting for other replicas.
        deadline: Instant,
        /// The encoded record batches, as the producer sent them.
        records: Bytes,
    },
    /// Reads complete batches below the high watermark, beginning with the batch that holds `offset`.
    Read {
        /// Whether a follower may serve the read (KIP-392). A follower returns records only up to its own high
        /// watermark.
        from_follower: bool,
        /// The followers that are closer to the client than the leader is (KIP-392). If one of them is known to hold
        /// `offset`, the leader returns no records and names that follower in [`ReadOut::nearer`].
        nearer: Vec<NodeId>,
        /// The leader epoch that the client believes to be current, used for fencing (rule R4 in `shards/README.md`).
        current_epoch: Option<LeaderEpoch>,
        /// The offset of the first record that the client wants.
        offset: Offset,
        /// Maximum total size of the returned batches. With `first_batch_whole`, the first batch may exceed it.
        bytes_max: u32,
        /// Whether the first batch is returned even if it alone is larger than `bytes_max`.
        first_batch_whole: bool,
        /// The reader wants to be notified of new records if the read returns fewer bytes than this. 0 means never.
        ///
        /// The read is answered without waiting. If it returned too few bytes and reached the end of the readable
        /// records, the shard starts a long poll (a *watch*). One [`Answer::Readable`] then follows with the same
        /// request token, when more records are readable or this replica stops serving the partition.
        watch_below_bytes: u32,
    },
    /// Cancels the long poll (watch) registered by the [`Self::Read`] with the same token. There is no response.
    Unwatch,
    /// Looks up the earliest offset, the latest offset or an offset by timestamp, as ListOffsets does. A sole in-sync
    /// replica first flushes the records that it has acknowledged, so that the answer covers them.
    Locate {
        /// The leader epoch that the client believes to be current; `None` skips the fencing check.
        current_epoch: Option<LeaderEpoch>,
        /// The position to look up.
        at: Locate,
    },
    /// Looks up the end offset of `epoch`, or of the largest known epoch below it (KIP-101).
    EpochEnd {
        /// The leader epoch that the client believes to be current; `None` skips the fencing check.
        current_epoch: Option<LeaderEpoch>,
        /// The leader epoch whose end offset is wanted.
        epoch: LeaderEpoch,
    },
    /// Deletes the records before an offset; leader only. Once the deletion is acknowledged, no reader sees
    /// these records again, even after a failure.
    DeleteRecords {
        /// The new log start offset, or `None` for the high watermark. An offset above the high watermark is refused
        /// with [`PartitionError::OffsetOutOfRange`]. An offset below the log start is accepted and changes nothing.
        before: Option<Offset>,
        /// Time at which the operation fails with [`PartitionError::TimedOut`] if the deletion is not yet confirmed as
        /// durable.
        deadline: Instant,
    },
    /// Runs a [`Self::Read`] or [`Self::Locate`] with `read_committed` isolation: the last stable offset takes the
    /// place of the high watermark, and a read also lists the aborted transactions among the returned records.
    Committed(Box<Op>),
    /// Wraps an [`Self::Append`] of a transactional batch. The shard holds the append back until the coordinator has
    /// verified the transaction (KIP-890).
    InTransaction(TransactionClaim, Box<Op>),
    /// Appends transaction markers or transactional batches that come from the control core, not from a produce
    /// request. The answer is the same as for an [`Self::Append`] with [`Acks::All`]. Duplicate markers are skipped. If
    /// a batch is refused, the batches before it stay in the log.
    WriteTransactional {
        /// The leader epoch that the sender believes to be current. The batches are refused if the actual epoch
        /// differs.
        current_epoch: LeaderEpoch,
        /// Time at which the operation is answered with [`PartitionError::TimedOut`].
        deadline: Instant,
        /// The batches, in order.
        writes: Vec<Write>,
    },
    /// Lists the producers that the replica tracks.
    DescribeProducers,
    /// Passes a request to the service that runs on the partition.
    #[doc(hidden)]
    Call(Bytes),
    /// Concerns the records in a bucket.
    #[doc(hidden)]
    Tier(Box<tier::TierCommand>),
    /// Comes from a mirror.
    #[doc(hidden)]
    Copy(Box<copy::CopyOp>),
}

/// What [`Op::Locate`] looks for in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Locate {
    /// The log start offset.
    Earliest,
    /// The high watermark. A consumer that starts "at the end" begins to read at this offset.
    Latest,
    /// The committed record with the largest timestamp. If there is a tie, the first such record.
    LargestTimestamp,
    /// The first record with at least this timestamp, in ms since the epoch.
    Timestamp(i64),
}

/// The answer to an [`Op`]. An [`Op::Append`] with [`Acks::None`] is
/// answered, too, so that the session can close the connection on an error.
#[derive(Clone, Debug)]
pub enum Answer {
    /// The result of [`Op::Append`].
    Appended(Result<Appended, PartitionError>),
    /// The result of [`Op::Read`].
    Read(Result<ReadOut, ReadError>),
    /// Wakes a long-polling read: more records can be read, or this replica no longer serves the partition.
    Readable,
    /// The result of [`Op::Locate`]; `None` if no committed record matches.
    Located(Result<Option<Located>, PartitionError>),
    /// The result of [`Op::EpochEnd`]; `None` if no end offset is known for the epoch.
    EpochEnd(Result<Option<EpochEnd>, PartitionError>),
    /// The log start offset after [`Op::DeleteRecords`].
    Deleted(Result<Offset, PartitionError>),
    /// The result of [`Op::DescribeProducers`], ordered by producer id.
    Producers(Result<Vec<ActiveProducer>, PartitionError>),
    /// The response to [`Op::Call`].
    #[doc(hidden)]
    Called(Result<Bytes, PartitionError>),
    /// A message for the thread that reaches the bucket.
    #[doc(hidden)]
    Tier(Box<tier::TierNotice>),
}

impl Answer {
    /// Wraps `error` in the answer variant that matches `op`.
    pub fn refusal(op: &Op, error: PartitionError) -> Self {
        match op {
            Op::Copy(op) if matches!(op.step, copy::CopyStep::Trim(_)) => Self::Deleted(Err(error)),
            Op::Append { .. } | Op::WriteTransactional { .. } | Op::Copy(_) => Self::Appended(Err(error)),
            Op::Committed(op) | Op::InTransaction(_, op) => Self::refusal(op, error),
            Op::DescribeProducers => Self::Producers(Err(error)),
            Op::Call(_) => Self::Called(Err(error)),
            Op::Read { .. } => Self::Read(Err(error.into())),
            Op::Locate { .. } | Op::Tier(_) => Self::Located(Err(error)),
            Op::EpochEnd { .. } => Self::EpochEnd(Err(error)),
            Op::DeleteRecords { .. } => Self::Deleted(Err(error)),
            Op::Unwatch => unreachable!("an unwatch is not answered"),
        }
    }
}

/// The result of a successful [`Op::Append`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Appended {
    /// The offset assigned to the first record.
    pub base_offset: Offset,
    /// The log start offset, below which records are deleted.
    pub log_start: Offset,
    /// How long the producer should pause, so that the disk can keep up. It is zero unless the disk falls behind.
    pub throttle: Duration,
    /// The timestamp that the leader gave the records, if the topic has `message.timestamp.type=LogAppendTime`.
    pub log_append_ms: Option<i64>,
}

/// The result of a successful [`Op::Read`].
#[derive(Clone, Debug, Default)]
pub struct ReadOut {
    /// The offset after the last record that the replica knows to be committed.
    pub high_watermark: Offset,
    /// The log start offset, below which records are deleted.
    pub log_start: Offset,
    /// Complete record batches in order, one per element.
    pub records: Vec<Bytes>,
    /// Whether the shard watches the partition for this reader. If so, an [`Answer::Readable`] will announce new
    /// records.
    pub watching: bool,
    /// An in-sync follower that is nearer to the client and holds
    /// the offset. The client should read from it instead (KIP-392).
    pub nearer: Option<NodeId>,
    /// The first offset that is not stable yet, which Kafka calls the last stable offset. `None` if it equals the high
    /// watermark.
    pub first_unstable: Option<Offset>,
    /// The aborted transactions among `records`, ordered by first offset. Empty unless the read has `read_committed`
    /// isolation ([`Op::Committed`]).
    pub aborted: Vec<Aborted>,
}

/// A refused read. It may include the log's readable range, to help the client find a valid offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadError {
    /// Why the read was refused.
    pub error: PartitionError,
    /// The readable range of the log, or `None` if the refusal does not report it.
    pub ends: Option<ReadEnds>,
}

impl From<PartitionError> for ReadError {
    fn from(error: PartitionError) -> Self {
        Self { error, ends: None }
    }
}

/// The readable range of a partition's log. `log_start <= high_watermark`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReadEnds {
    /// The offset after the last record that the replica knows to be committed.
    pub high_watermark: Offset,
    /// The log start offset, below which records are deleted.
    pub log_start: Offset,
}

/// The position that [`Op::Locate`] found.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Located {
    /// The offset of the matching record. For `Earliest` it is the log start offset, and for `Latest` the high
    /// watermark.
    pub offset: Offset,
    /// The record's timestamp, in ms since the epoch, or `None` if the lookup was for `Earliest` or `Latest`.
    pub timestamp_ms: Option<i64>,
    /// The leader epoch that covers `offset`, or `None` if no known epoch does.
    pub leader_epoch: Option<LeaderEpoch>,
}

/// Where a leader epoch ends in the log (KIP-101).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EpochEnd {
    /// The requested leader epoch, or the largest known epoch below it.
    pub epoch: LeaderEpoch,
    /// The offset at which the next epoch begins, or the log end offset for the latest epoch.
    pub end: Offset,
}

/// How durable a record must be on the in-sync replicas before an append with [`Acks::All`] is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Durability {
    /// Every in-sync replica has flushed the record to its disk.
    #[default]
    Fsync,
    /// Every in-sync replica has the record in memory, and flushes it at most `flush_interval` later.
    Replicated,
}

/// The committed metadata of one partition. It is sent to the shard that hosts the partition on this node.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct Assignment {
    /// The partition that is assigned.
    pub partition: PartitionId,
    /// The partition's leader, or `None` while it has no leader.
    pub leader: Option<NodeId>,
    /// The current leader epoch.
    pub leader_epoch: LeaderEpoch,
    /// The version of this assignment. The leader quotes this version when it proposes an ISR change.
    pub partition_epoch: PartitionEpoch,
    /// All nodes that hold a replica, including the leader.
    pub replicas: Vec<NodeId>,
    /// The committed in-sync replicas, a subset of `replicas`.
    pub isr: Vec<NodeId>,
    /// The topic settings that apply to the partition.
    pub config: PartitionConfig,
}

/// The topic settings that concern a single partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct PartitionConfig {
    /// Whether an append with [`Acks::All`] waits for the in-sync replicas to flush.
    pub durability: Durability,
    /// Minimum ISR size for an append with [`Acks::All`], capped at the number of replicas.
    pub isr_min: u32,
    /// Size of the largest record batch that a producer may send (`max.message.bytes`).
    pub batch_bytes_max: u32,
    /// Segment, retention and compaction settings.
    pub log: LogConfig,
    /// How the leader processes a producer's batches before it appends them.
    pub intake: Intake,
}

impl Default for PartitionConfig {
    fn default() -> Self {
        Self {
            durability: Durability::Fsync,
            isr_min: 1,
            batch_bytes_max: 1024 * 1024 + 12,
            log: LogConfig::default(),
            intake: Intake::default(),
        }
    }
}

/// The settings of one log: its segments, retention and compaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct LogConfig {
    /// Size at which the active segment is rolled.
    pub segment_bytes: u32,
    /// Age at which the active segment is rolled. A value below one second counts as one second.
    pub segment_ms: i64,
    /// Whether old segments are deleted, according to `retention_ms` and `retention_bytes`.
    pub delete: bool,
    /// Whether only the last record of each key is kept.
    pub compact: bool,
    /// A segment is deleted once its newest record reaches this age. `None` sets no limit.
    pub retention_ms: Option<i64>,
    /// Size limit of the log, or `None` for no limit. The oldest segment is deleted if the remaining segments add up to
    /// at least this size.
    pub retention_bytes: Option<u64>,
    /// Age that records must have before they are compacted.
    pub compaction_lag_ms: i64,
    /// Age at which a closed segment is compacted even if the log's dirty ratio is low. `None` sets no limit.
    pub compaction_lag_ms_max: Option<i64>,
    /// How long a compacted log keeps a tombstone, which is the record that deletes a key.
    pub tombstone_ms: i64,
    /// Minimum dirty ratio (the uncompacted share of the log) that triggers a compaction, in thousandths.
    pub dirty_permille: u32,
}

impl Default for LogConfig {
    fn default() -> Self {
        const HOUR_MS: i64 = 60 * 60 * 1000;
        Self {
            segment_bytes: 1024 * 1024 * 1024,
            segment_ms: 7 * 24 * HOUR_MS,
            delete: true,
            compact: false,
            retention_ms: Some(7 * 24 * HOUR_MS),
            retention_bytes: None,
            compaction_lag_ms: 0,
            compaction_lag_ms_max: None,
            tombstone_ms: 24 * HOUR_MS,
            dirty_permille: 500,
        }
    }
}

/// What shards need to know about another node of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct PeerNode {
    /// The peer's node id.
    pub node: NodeId,
    /// The epoch of the peer's current registration (Kafka's broker epoch). It fences the peer's earlier incarnations.
    pub epoch: RegistrationEpoch,
    /// Whether the node's replicas may join an ISR. This is `true` if the node is neither fenced nor stopping (rule R7
    /// in `shards/README.md`).
    pub eligible: bool,
}

/// A leader's proposal to change its partition's ISR. The committed ISR comes back in an [`Assignment`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub struct IsrChange {
    /// The partition whose ISR is to change.
    pub partition: PartitionId,
    /// The leader epoch of the proposing leader.
    pub leader_epoch: LeaderEpoch,
    /// The partition epoch on which the proposal is based. The proposal is refused if the partition has a newer one.
    pub partition_epoch: PartitionEpoch,
    /// The members of the proposed ISR, each with its registration epoch as known to the leader.
    pub isr: Vec<(NodeId, RegistrationEpoch)>,
}

/// Why an [`IsrChange`] was refused (rules R9 and R10 in `shards/README.md`).
///
/// A refusal is reported only if the change is certain not to take effect. If the outcome is uncertain, the leader
/// keeps its proposal until an [`Assignment`] arrives. Until then, either ISR may be in force, so the leader commits a
/// record only once the members of both the old and the proposed ISR have it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub enum IsrRefusal {
    /// A proposed member is fenced or stopping, or its registration epoch (Kafka's broker epoch) in the proposal is
    /// outdated.
    Ineligible,
    /// The leader's proposal was never submitted to the metadata log.
    NotAttempted,
}

/// Messages from the control core to a shard. They arrive in metadata revision order. `V` is the immutable metadata
/// snapshot that sessions read, and `R` is the reply to a session's request.
#[derive(Clone, Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub enum FromControl<V, R> {
    /// Announces a committed metadata change. The shard applies it and replies with [`ToControl::Applied`]. If
    /// `revision` is not newer than the shard's, the shard ignores the message and does not reply.
    Delta {
        /// The metadata revision after the change.
        revision: Revision,
        /// The complete metadata snapshot at `revision`.
        view: V,
        /// The partitions that are new to the shard, or whose metadata has changed.
        assign: Vec<Assignment>,
        /// The partitions whose local replicas the shard must remove, with their logs.
        unassign: Vec<PartitionId>,
    },
    /// The reply to a session's [`ToControl::Request`].
    Reply {
        /// The connection of the requesting session.
        conn: ConnId,
        /// The token that the session chose for the request.
        token: Token,
        /// The outcome of the request.
        reply: R,
    },
    /// Lists all nodes of the cluster. The list is sent whenever a node's state changes, and arrives before any delta
    /// that refers to the changed node.
    Nodes(Arc<[PeerNode]>),
    /// Reports that an ISR change proposed with [`ToControl::AlterIsr`] was refused and will not take effect.
    IsrRefused {
        /// The partition whose ISR was to change.
        partition: PartitionId,
        /// The partition epoch on which the proposal was based.
        partition_epoch: PartitionEpoch,
        /// Why the proposal was refused.
        refusal: IsrRefusal,
    },
    /// Asks the shard to run an operation on one of its partitions, on behalf of the control core. The answer is
    /// [`ToControl::Answer`].
    Op {
        /// A correlation id that the control core chooses and the response echoes.
        number: u64,
        /// The partition that the operation targets.
        partition: PartitionId,
        /// The operation to execute.
        op: Op,
    },
    /// The transaction coordinator's answer to one or more of the verifications requested with [`ToControl::Verify`].
    Verified {
        /// The ids ([`Verification::number`]) of the verification requests being answered.
        numbers: Vec<u64>,
        /// `Ok` confirms that the partition belongs to the producer's transaction. `Err` holds the error for the
        /// producer.
        ///
        /// The `CoordinatorStamp` is a logical timestamp. The leader uses it to ignore a confirmation that predates the producer's
        /// last commit or abort.
        verdict: Result<CoordinatorStamp, PartitionError>,
    },
    /// Renews the leadership lease. Once the lease expires, the shard refuses operations as if it were not the leader
    /// of any partition.
    Lease {
        /// The time at which the lease expires.
        until: Instant,
    },
    /// Requests the shard's statistics. The shard responds with [`ToControl::Stats`] and the same `id`.
    Stats {
        /// A correlation id that the control core chooses and the response echoes.
        id: u64,
    },
    /// Requests a shutdown: the shard stops accepting connections and records, flushes, and then sends
    /// [`ToControl::Stopped`]. Connections that are still open after `deadline` are closed.
    Stop {
        /// The shutdown grace period for open connections. It starts when the shard receives `Stop`.
        deadline: Duration,
    },
    /// Limits the rate at which the shard sends records to followers outside the ISR, in bytes per second. `None` sets
    /// no limit.
    CatchUpLimit(Option<u64>),
    /// Whether producers get [`PartitionError::FoundedByMistake`].
    #[doc(hidden)]
    FoundedByMistake(bool),
    /// Concerns damage, repair, or the comparison of logs.
    Repair(crate::repair::ShardCommand),
    /// A step in moving a replica to another shard.
    #[doc(hidden)]
    Handoff(crate::handoff::Handoff, crate::handoff::HandoffCommand),
    /// A replica has moved. The view says so, and has the revision of the last one.
    #[doc(hidden)]
    Placed(crate::handoff::Handoff, V),
}

/// Messages from a shard to the control core. `Q` is a session's request.
#[derive(Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub enum ToControl<Q> {
    /// The shard has recovered its journal and is ready for partition assignments.
    Recovered {
        /// The partitions whose logs the shard found on disk.
        partitions: Vec<PartitionId>,
    },
    /// Confirms that the shard has applied a [`FromControl::Delta`].
    Applied {
        /// The revision of the cluster metadata that the shard has now applied.
        revision: Revision,
    },
    /// A session's request, which the control core answers with [`FromControl::Reply`].
    Request {
        /// The connection of the requesting session.
        conn: ConnId,
        /// Identifies the request in its reply.
        token: Token,
        /// The request for the control core.
        request: Q,
    },
    /// The answer to the [`FromControl::Op`] with this number.
    Answer {
        /// The correlation id of the operation.
        number: u64,
        /// The result of the operation.
        answer: Answer,
    },
    /// Asks the transaction coordinators to verify transactions (KIP-890). The shard keeps resending each request until
    /// [`FromControl::Verified`] answers it.
    Verify(Vec<Verification>),
    /// Proposes ISR changes for partitions that the shard leads.
    AlterIsr {
        /// The proposals, each for one partition.
        changes: Vec<IsrChange>,
    },
    /// Requests a connection to a shard on another node. The control core opens and authenticates the connection, and
    /// hands it to the I/O driver of the requesting shard. That shard then receives exactly one result:
    /// [`crate::shard::PeerInput::Opened`] or [`crate::shard::PeerInput::DialFailed`]. After a failure, the shard
    /// retries with backoff.
    Dial {
        /// The node to connect to.
        node: NodeId,
        /// The target shard on that node.
        shard: ShardId,
    },
    /// The answer to [`FromControl::Stats`].
    Stats {
        /// The correlation id of the request.
        id: u64,
        /// A snapshot of the shard's counters.
        stats: Box<crate::stats::ShardStats>,
    },
    /// The answer to [`FromControl::Stop`]: the shard has flushed its records and closed its connections.
    Stopped,
    /// Asks to pass the lead of partitions to other replicas. The shard repeats this until an assignment answers it.
    HandOver(Vec<crate::repair::Handover>),
    /// Concerns the moving of replicas between shards.
    #[doc(hidden)]
    Handoff(crate::handoff::HandoffReport),
}

/// Messages from one shard to another of the same node.
#[derive(Clone, Debug)]
#[cfg_attr(not(internals), doc(hidden))]
pub enum ShardMail {
    /// Forwards an operation to the shard that owns the partition.
    Op {
        /// The session that receives the answer.
        reply_to: ReplyTo,
        /// The partition that the operation targets.
        partition: PartitionId,
        /// The operation to execute.
        op: Op,
    },
    /// Returns an answer to the shard whose session submitted the operation.
    Answer {
        /// The session's connection.
        conn: ConnId,
        /// The token that the session chose for the operation.
        token: Token,
        /// The result of the operation.
        answer: Answer,
    },
    /// Concerns a replica or a connection that changes shards.
    #[doc(hidden)]
    Handoff(crate::handoff::Mail),
}
