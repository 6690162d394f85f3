//! The partition's side of transactions (KIP-98, KIP-890). This module does no I/O.
//!
//! This file has the messages between a partition and the transaction coordinator. [`marker`] is the control batch that
//! ends a transaction, and [`ledger`] tracks the open and the aborted transactions of one log.

pub mod ledger;
pub mod marker;

use std::sync::Arc;

use bytes::Bytes;

pub use crate::ids::Producer;
use crate::ids::{LeaderEpoch, Offset, PartitionId, ProducerId, Sequence};

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{CoordinatorStamp as Stamp, EndTransactionRequest as Ending, TransactionClaim as Claim};

/// How a transaction ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum Outcome {
    /// `read_committed` consumers skip the records.
    Abort,
    /// The transaction is committed, so its records are visible to `read_committed` consumers too.
    Commit,
}

/// A logical timestamp that the transaction coordinator puts on its messages to partition leaders. The order holds
/// across coordinator changes.
///
/// A leader ignores any message that is not newer than the producer's last commit or abort marker. This prevents two
/// errors:
///
/// - A delayed confirmation that the partition is in a transaction reopens that transaction after its end.
/// - A delayed marker of one transaction ends the producer's next transaction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct CoordinatorStamp {
    /// The transaction coordinator's epoch, which is the leader epoch of its `__transaction_state` partition.
    pub coordinator_epoch: LeaderEpoch,
    /// The coordinator's sequence number for this stamp. It starts at 1 in each coordinator epoch.
    pub serial: u64,
}

/// The transaction to which a produce request claims to belong.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct TransactionClaim {
    /// The producer's `transactional.id`.
    pub id: Arc<str>,
    /// Whether the request adds its partitions to the transaction (KIP-890). Otherwise the producer
    /// must have added them beforehand.
    pub adds: bool,
}

/// A request from a partition's leader to the transaction coordinator. It asks whether the partition is part of a
/// producer's ongoing transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Verification {
    /// A correlation id, which the response repeats.
    pub number: u64,
    /// The transaction to which the produce request claims to belong.
    pub claim: TransactionClaim,
    /// The producer of the batch that is waiting for the coordinator's answer.
    pub producer: Producer,
    /// The partition that the batch is for.
    pub partition: PartitionId,
}

/// A transactional write that comes from the node itself instead of a produce request. Examples are a group's
/// transactional offset commit, and the marker that ends a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Write {
    /// A record batch without producer sequence numbers, such as a group's offset commits. The `CoordinatorStamp` tells when the
    /// coordinator verified the transaction, so that a delayed batch cannot reopen an ended transaction.
    Records(CoordinatorStamp, Bytes),
    /// A transaction marker, which commits or aborts the transaction.
    End(EndTransactionRequest),
}

/// A request to end a producer's transaction in a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub enum EndTransactionRequest {
    /// A commit or abort decided by the coordinator. Its marker also fences the producer's older epochs.
    Decided(Producer, Outcome, CoordinatorStamp),
    /// An abort forced by an operator (KIP-664). The given producer epoch must equal the epoch of the open transaction.
    Forced(Producer),
}

/// An aborted transaction, as a Fetch response lists it. The transaction extends from `first` to the
/// producer's next marker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Aborted {
    /// The offset of the transaction's first record.
    pub first: Offset,
    /// The transaction's producer.
    pub producer: ProducerId,
}

/// A producer that a partition tracks, as DescribeProducers lists it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ActiveProducer {
    /// The producer's id and newest epoch.
    pub producer: Producer,
    /// The sequence number of the producer's last record in its newest epoch.
    pub last_sequence: Option<Sequence>,
    /// When the producer was last active, in ms since 1970.
    pub last_ms: i64,
    /// The coordinator epoch of the producer's last marker.
    pub coordinator_epoch: Option<LeaderEpoch>,
    /// The first offset of the producer's open transaction.
    pub open_since: Option<Offset>,
}
