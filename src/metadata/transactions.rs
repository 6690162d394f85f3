//! Requests to the transaction coordinator, and its replies.
//!
//! This module has only data types. Nodes exchange them over the network, so new enum variants must be added at the
//! end.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use highwater_shards::ids::{LeaderEpoch, PartitionId, PartitionIndex, ProducerId};
use highwater_shards::transaction::{
    CoordinatorStamp, EndTransactionRequest, Outcome, Producer, TransactionClaim,
};
use serde::{Deserialize, Serialize};

use crate::groups::request::CommitOffsets;

/// A request about transactions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TxnRequest {
    /// A request from, or on behalf of, the producer with this `transactional.id`.
    Step(Arc<str>, TxnStep),
    /// Appends a commit or abort marker to each listed partition. The receiving node must lead the partition in the
    /// given leader epoch. Answered by [`TxnReply::Marked`].
    Mark(EndTransactionRequest, Vec<(PartitionId, LeaderEpoch)>),
    /// A DescribeTransactions request for these transactional ids. Answered by [`TxnReply::Described`].
    Describe(Vec<String>),
    /// A ListTransactions request. Answered by [`TxnReply::Listed`].
    List(TxnFilter),
}

/// What a transactional producer requests from its coordinator.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TxnStep {
    /// InitProducerId: fences earlier producers and aborts their transaction. Answered by [`TxnReply::Producer`].
    Init {
        /// How long each transaction may stay open.
        timeout_ms: u32,
        /// The producer's current id and epoch, if it is already running and asks for an epoch bump (KIP-360). A newly
        /// started producer passes `None`.
        running: Option<Producer>,
    },
    /// Adds partitions to the ongoing transaction, or begins a transaction with them. Answered by
    /// [`TxnReply::Verified`].
    Add(Producer, Vec<PartitionId>),
    /// Checks that the ongoing transaction has these partitions. Answered by [`TxnReply::Verified`].
    Verify(Producer, Vec<PartitionId>),
    /// EndTxn: commits or aborts the transaction. Answered by [`TxnReply::Producer`] once the outcome is stored. The
    /// markers are written afterwards.
    End {
        /// The producer id and epoch that the transaction used.
        producer: Producer,
        /// Whether to commit or to abort.
        outcome: Outcome,
        /// Whether the producer gets a new epoch for its next transaction (KIP-890).
        bumps_epoch: bool,
    },
}

/// A TxnOffsetCommit request: offsets that take effect if the transaction commits (KIP-447).
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnOffsets {
    /// The transactional id, and whether to add the group's `__consumer_offsets` partition to the transaction
    /// implicitly (KIP-890).
    pub claim: TransactionClaim,
    /// The transaction's producer.
    pub producer: Producer,
    /// The offsets to commit, the consumer group and, optionally, the member that commits them.
    pub commit: CommitOffsets,
}

/// The filters of a ListTransactions request. A transactional id must match all of them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TxnFilter {
    /// Names of the transaction states to list; empty means all.
    pub states: BTreeSet<String>,
    /// Only transactions with one of these producer ids are listed. An empty set matches all.
    pub producers: BTreeSet<ProducerId>,
    /// An optional minimum age, in ms. A transactional id is listed only if its latest transaction is older than this.
    pub older_than_ms: Option<i64>,
    /// A regular expression that must match the whole transactional id.
    pub pattern: Option<String>,
}

/// The result of a [`TxnRequest`].
pub type TxnResult = Result<TxnReply, TxnError>;

/// The successful reply to a [`TxnRequest`]. It may still contain errors for individual partitions or ids.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TxnReply {
    /// The producer id and epoch that the producer must use from now on.
    Producer(Producer),
    /// Confirms that the requested partitions are in the ongoing transaction. The `CoordinatorStamp` is a logical timestamp. It
    /// lets a partition leader ignore a confirmation that arrives after the transaction has ended.
    Verified(CoordinatorStamp),
    /// For each partition, whether its marker is replicated.
    Marked(Vec<Result<(), TxnError>>),
    /// One result per requested id.
    Described(Vec<Result<Transaction, TxnError>>),
    /// The matching transactional ids that this node coordinates, each with its producer id and state.
    Listed(Vec<(Arc<str>, ProducerId, TxnState)>),
}

/// The stored state of one transactional id.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Transaction {
    /// The current producer id and epoch. If a transaction is ending, its markers are written with this id and epoch.
    pub producer: Producer,
    /// The producer id and epoch before the last epoch bump. They identify retries from a producer that missed the
    /// response with its new epoch.
    pub previous: Option<Producer>,
    /// The new producer id, if the current id has run out of epochs. The new id takes effect once the commit or abort
    /// markers are written.
    pub next_id: Option<ProducerId>,
    /// How long a transaction may stay open.
    pub timeout_ms: u32,
    /// The state of the latest transaction.
    pub state: TxnState,
    /// The partitions that need a commit or abort marker, by topic name.
    pub partitions: BTreeMap<Arc<str>, BTreeSet<PartitionIndex>>,
    /// When the latest transaction began, in ms since the Unix epoch; -1 if there was none.
    pub started_ms: i64,
    /// When the state last changed, in ms since the Unix epoch.
    pub updated_ms: i64,
}

/// The state of a transaction in the two-phase commit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum TxnState {
    /// The producer has not begun a transaction yet.
    Empty,
    /// A transaction is open, and is not yet being committed or aborted.
    Ongoing,
    /// The outcome is decided, and the markers are being written.
    Prepare(Outcome),
    /// The transaction has ended, and all its commit or abort markers are replicated.
    Complete(Outcome),
}

impl TxnState {
    /// All states. A state's index in this array is its numeric id in Kafka.
    pub const ALL: [Self; 6] = [
        Self::Empty,
        Self::Ongoing,
        Self::Prepare(Outcome::Commit),
        Self::Prepare(Outcome::Abort),
        Self::Complete(Outcome::Commit),
        Self::Complete(Outcome::Abort),
    ];

    /// Returns Kafka's name for the state.
    pub fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::Ongoing => "Ongoing",
            Self::Prepare(Outcome::Commit) => "PrepareCommit",
            Self::Prepare(Outcome::Abort) => "PrepareAbort",
            Self::Complete(Outcome::Commit) => "CompleteCommit",
            Self::Complete(Outcome::Abort) => "CompleteAbort",
        }
    }
}

/// Why a request about transactions is refused. The Kafka protocol layer maps each reason to its own error code.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum TxnError {
    /// The client must look up the coordinator again.
    #[error("this node does not coordinate the transactional id")]
    NotCoordinator,
    /// The coordinator is still loading its log, or is waiting for metadata or for unused producer ids. The client
    /// should retry.
    #[error("the coordinator is not ready yet")]
    Loading,
    /// A write or a call to another node did not complete in time. It may still take effect.
    #[error("the request did not complete in time")]
    NotAvailable,
    /// The markers of the previous transaction are not written yet. The client should retry.
    #[error("the previous transaction is still ending")]
    Concurrent,
    /// The producer's epoch is not the current one.
    #[error("the producer is fenced by a newer one, or its transaction timed out")]
    Fenced,
    /// The request's producer id does not belong to the transactional id, or the transactional id has expired.
    #[error("the producer id does not belong to the transactional id")]
    WrongProducerId,
    /// The request does not fit the state of the transaction.
    #[error("the transaction is not in a state that allows the request")]
    InvalidState,
    /// The transactional id is empty, or the transaction's state would exceed the maximum record size.
    #[error("the transactional id is empty or too long, or the transaction has too many partitions")]
    InvalidRequest,
    /// The transactional id to describe is unknown.
    #[error("the transactional id does not exist")]
    NotFound,
    /// The filter's pattern cannot be compiled.
    #[error("the pattern is not a valid regular expression")]
    InvalidPattern,
    /// The node that received a marker does not lead the partition in the given leader epoch.
    #[error("this node does not lead the partition")]
    NotLeader,
}
