//! Defines the errors that partition operations return. This module does no I/O.

use crate::ids::Offset;

fn lost(from: Offset, to: Option<Offset>) -> String {
    match to {
        Some(to) => format!("at offsets {from} to {}", to.0.saturating_sub(1)),
        None => format!("from offset {from} on, if there were any,"),
    }
}

/// Why a partition refused an operation. The client protocol maps the variants to its wire error codes in one place.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PartitionError {
    /// The shard holds no replica of the partition.
    #[error("this shard does not own the partition")]
    NotOwned,
    /// This node does not lead the partition, or its leadership lease has expired.
    #[error("this node does not lead the partition")]
    NotLeader,
    /// The request's leader epoch is older than the replica's.
    #[error("the leader epoch is older than the partition's")]
    FencedLeaderEpoch,
    /// The request's leader epoch is newer than the replica's.
    #[error("the leader epoch is newer than the partition's")]
    UnknownLeaderEpoch,
    /// The offset lies outside the log, or a request to delete records names an offset above the high watermark.
    #[error("the offset lies outside the log")]
    OffsetOutOfRange,
    /// The offset cannot be served yet, for one of two reasons:
    /// - The replica is a new leader, and its high watermark has not reached the first offset of its leader epoch.
    /// - The replica is a follower, and has not replicated the requested offset.
    #[error("the high watermark of this epoch is not known yet")]
    OffsetNotAvailable,
    /// A batch has a wrong length or CRC.
    #[error("the batch is damaged (length or CRC)")]
    CorruptBatch,
    /// A batch violates the record format or the rules for idempotent producers.
    #[error("the batch breaks a rule of its format or of idempotent producers")]
    InvalidBatch,
    /// A batch has a format version (magic byte) other than 2.
    #[error("only record batches of format version 2 are accepted")]
    UnsupportedFormat,
    /// A record for a compacted topic has no key.
    #[error("the topic is compacted, and a record of the batch has no key")]
    KeyMissing,
    /// A batch exceeds the topic's `max.message.bytes`.
    #[error("the batch is larger than the topic allows")]
    BatchTooLarge,
    /// A record's timestamp is further ahead of the node's clock than `message.timestamp.after.max.ms` allows.
    #[error(
        "a record's timestamp is further ahead of the broker's clock than the topic allows \
         (message.timestamp.after.max.ms): timestamps are milliseconds since 1970"
    )]
    InvalidTimestamp,
    /// A record's timestamp is further behind the node's clock than `message.timestamp.before.max.ms` allows.
    #[error("a record's timestamp is older than the topic allows (message.timestamp.before.max.ms)")]
    TimestampTooOld,
    /// A batch's sequence number is not the next one expected from its producer.
    #[error("the sequence number does not follow the producer's last one")]
    OutOfOrderSequence,
    /// The producer is fenced by a newer producer epoch.
    #[error("the producer is fenced: its id is in use with a newer producer epoch")]
    InvalidProducerEpoch,
    /// The ISR is smaller than the topic's minimum, so nothing was appended.
    #[error("too few replicas are in sync")]
    NotEnoughReplicas,
    /// The ISR fell below the topic's minimum after the records were appended.
    #[error("too few replicas were in sync once the records were appended")]
    NotEnoughReplicasAfterAppend,
    /// The deadline passed before enough replicas confirmed the operation. It may still take effect.
    #[error("the deadline passed before enough replicas had the records")]
    TimedOut,
    /// The disk of the leader, or of a follower that the ISR needs, is full or below its floor. Appends are accepted again
    /// once there is space.
    #[error(
        "the disk is full or below its floor, on the leader or an in-sync replica; delete records or free some space, and \
         the node continues by itself"
    )]
    StorageFull,
    /// A queue of the shard is full, or its journal is not ready. The client should retry.
    #[error("the shard's queue of unwritten records is full; try again")]
    Overloaded,
    /// Another node's ACLs do not allow the operation. A shard never says this itself.
    #[error("no ACL allows this user the operation; `highwater acl list` shows them")]
    Denied,
    /// The log could not be read from disk.
    #[error("the log could not be read")]
    StorageFailed,
    /// The partition is not part of the producer's ongoing transaction, or the producer sent a
    /// non-transactional batch during a transaction.
    #[error("the batch is not part of its producer's ongoing transaction")]
    NotInTransaction,
    /// The transactional id is mapped to a different producer id, or has expired.
    #[error("the producer id does not belong to the transactional id")]
    WrongProducerId,
    /// A newer transaction coordinator has written a marker for the producer.
    #[error("the transaction coordinator is fenced by a newer one")]
    FencedCoordinator,
    /// Records are damaged or missing, and no replica has them.
    #[error(
        "the records {} are damaged or missing, and no replica has them; restore the files from a copy, or give the \
         records up with `highwater partition accept-loss`, or `highwater bucket accept-loss` if they were in the bucket", lost(*.from, *.to)
    )]
    Damaged {
        /// The first offset that is lost.
        from: Offset,
        /// The offset at which the log goes on, or `None` if its end may be lost.
        to: Option<Offset>,
    },
    /// A transactional batch has sequence numbers that its producer has used in an earlier transaction.
    #[error(
        "the batch repeats sequence numbers of an earlier transaction: abort this one, and go on with a new producer epoch"
    )]
    SequenceBeforeMarker,
    /// The topic is a mirror's copy, and not promoted.
    #[error("the topic is a mirror's copy, and takes no writes until `highwater mirror promote`")]
    ReadOnly,
    /// The batch would overtake a refused one of its producer. The client should send both again, in order.
    #[error(
        "an earlier batch of this producer was refused, and has to be stored first; send both again in order"
    )]
    BehindRefusal,
    /// The node's cluster was founded on the empty disks of another cluster's nodes.
    #[error(
        "this node's cluster was founded by mistake beside another one, and takes no records: see `highwater cluster status`"
    )]
    FoundedByMistake,
}
