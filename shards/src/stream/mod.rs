//! The messages of the replication protocol, and their wire format. A follower's shard speaks this protocol with the
//! leader's shard on another node. This module does no I/O and has no partition state.
//!
//! A stream is a connection from a follower to a leader, and carries frames ([`crate::frame`]). Each frame holds a
//! sequence of messages. A message consists of its kind (one byte) and its fields (big-endian). Each side sends a
//! [`Hello`] first.
//!
//! A follower subscribes to each partition that it replicates. It identifies each subscription by a number, the handle,
//! which it never reuses on the same stream. A late message for an ended subscription is therefore recognized by its
//! stale handle, and dropped (rule R22 in `shards/README.md`).
//!
//! ```text
//! Hello        0   magic u32, version u16, batch_bytes_max u32
//! Subscribe    1   handle u32, topic u128, partition u32, leader_epoch u32, offset u64, last_epoch i32 (-1: none)
//! Unsubscribe  2   handle u32
//! Ack          3   handle u32, log_start u64, log_end u64, flushed_end u64
//! Credit       4   bytes u32
//! Accepted    16   handle u32, leader_epoch u32, high_watermark u64, log_start u64
//! Diverging   17   handle u32, epoch u32, end u64
//! Refused     18   handle u32, reason u8, a u64, b u64
//! Records     19   handle u32, leader_epoch u32, high_watermark u64, log_start u64, len u32, batches (len bytes)
//! Watermark   20   handle u32, high_watermark u64, log_start u64
//! ```
//!
//! In `Refused`, `a` and `b` hold the fields of the `Refusal` variant, and are zero if unused. Releases that repair
//! exchange further messages; see `repair.rs`.
//!
//! Decoding allocates nothing: messages are read one by one in place, and record bytes
//! share the frame's memory. Nothing that a peer sends can make the decoder panic.

mod decode;
mod encode;
mod repair;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use crate::ids::{LeaderEpoch, Offset, PartitionId, ShardId};
#[doc(hidden)]
pub use crate::mail::ReadEnds as Ends;
use crate::mail::ReadEnds;

pub use decode::{Message, Messages};
pub use encode::Encoder;
pub(crate) use repair::{
    EpochsResponse, LeaderOffsets, RangeRequest, RangeResponse, RepairMessage, ReplicaLogInfo, WithRepair,
};

/// Largest frame that a shard accepts from a peer, in bytes. Frames are normally far smaller, but one large batch makes
/// a large frame.
pub const FRAME_BYTES_MAX: u32 = 128 * 1024 * 1024;
const _: () = assert!(crate::batch::COPIED_BYTES_MAX < FRAME_BYTES_MAX);

/// Target frame size, in bytes. A frame is sent once it reaches this size, and the next message begins a new frame.
pub const FRAME_BYTES_WANTED: usize = 1024 * 1024;

/// The version of this protocol. A peer with another version is refused.
pub const VERSION: u16 = 1;

/// The first field of [`Hello`], which shows that the peer speaks this protocol.
const MAGIC: u32 = 0x4857_5253;

/// Identifies one subscription of a stream. The follower chooses the number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Handle(pub u32);

/// The first message that each side of a stream sends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hello {
    /// The sender's protocol version, which must equal the receiver's [`VERSION`].
    pub version: u16,
    /// The largest batch that the sender takes from a producer, in bytes. Only releases below feature level 15 read it:
    /// they close the stream unless it equals their own.
    pub batch_bytes_max: u32,
}

/// A follower's request for the records from its log end offset onward. It corresponds to Kafka's Fetch request (rule
/// R19 in `shards/README.md`).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Subscribe {
    /// Identifies the subscription in later messages. The follower never reuses a handle on a stream.
    pub handle: Handle,
    /// The partition to replicate.
    pub partition: PartitionId,
    /// The current leader epoch as the follower knows it. The leader refuses the subscription on a mismatch.
    pub leader_epoch: LeaderEpoch,
    /// The follower's log end offset, which is the first offset that it needs.
    pub offset: Offset,
    /// Leader epoch of the last record in the follower's log; `None` if the log is empty.
    pub last_epoch: Option<LeaderEpoch>,
}

/// A follower's acknowledgement, which reports its progress in one subscription.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Ack {
    /// The subscription whose progress is reported.
    pub handle: Handle,
    /// The follower's log start offset, which never exceeds `log_end`.
    pub log_start: Offset,
    /// The follower's log end offset, including records that are not flushed yet.
    pub log_end: Offset,
    /// The offset up to which the follower's log is durable. It never exceeds `log_end`.
    pub flushed_end: Offset,
}

/// Messages from a follower to a leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FromFollower {
    /// The handshake, which is the follower's first message on a stream.
    Hello(Hello),
    /// Asks the leader to start sending a partition's records.
    Subscribe(Subscribe),
    /// Asks the leader to stop sending a partition's records.
    Unsubscribe {
        /// The subscription to end.
        handle: Handle,
    },
    /// Reports the follower's progress. The leader uses these reports to advance the high watermark.
    Ack(Ack),
    /// Allows the leader to send this many more record bytes.
    Credit {
        /// Number of bytes added to the flow-control credit, which all subscriptions of the stream share.
        bytes: u32,
    },
}

/// Why a subscription was refused or ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// The node does not lead the partition any more, or does not lead it yet.
    NotLeader,
    /// The follower's leader epoch is older than the leader's.
    FencedEpoch,
    /// The follower's leader epoch is newer than the leader's.
    UnknownEpoch,
    /// The follower is not in the leader's replica set for the partition, or the request comes from an earlier
    /// incarnation of the follower's node.
    NotReplica,
    /// The refusal is temporary: the node is stopping, has no leadership lease, or could not read its log.
    Unavailable,
    /// The partition belongs to `shard`, which is another shard of the same node.
    Moved {
        /// The shard that the follower should connect to for this partition.
        shard: ShardId,
    },
    /// The follower's log end offset is outside the leader's offset range, or the two logs have no leader epoch in
    /// common.
    OutOfRange {
        /// The leader's log start offset.
        start: Offset,
        /// The leader's log end offset.
        end: Offset,
    },
}

/// Messages from a leader to a follower.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum FromLeader {
    /// The handshake, which is the leader's first message on a stream.
    Hello(Hello),
    /// The subscription is accepted. Records follow, beginning at the requested offset.
    Accepted {
        /// The handle from the follower's [`Subscribe`].
        handle: Handle,
        /// The leader's current epoch.
        leader_epoch: LeaderEpoch,
        /// The leader's high watermark and log start offset.
        ends: ReadEnds,
    },
    /// The subscription is refused because the two logs diverge at or before `end` (rules R19-R21 in
    /// `shards/README.md`).
    Diverging {
        /// The handle from the follower's [`Subscribe`].
        handle: Handle,
        /// The largest epoch in the leader's log that does not exceed the follower's last epoch.
        epoch: LeaderEpoch,
        /// The end offset of `epoch` in the leader's log.
        end: Offset,
    },
    /// The subscription is refused or has ended.
    Refused {
        /// The subscription that is refused or ended.
        handle: Handle,
        /// Why the leader does not serve the subscription.
        reason: Refusal,
    },
    /// Carries the next batches for the follower to append.
    Records {
        /// The subscription that the batches belong to.
        handle: Handle,
        /// The leader's current epoch. The batches themselves may have older epochs.
        leader_epoch: LeaderEpoch,
        /// The leader's high watermark and log start offset.
        ends: ReadEnds,
        /// Complete batches as the leader stores them, in order and without gaps.
        batches: Bytes,
    },
    /// Announces the leader's high watermark and log start offset without sending records.
    Watermark {
        /// The subscription that the offsets belong to.
        handle: Handle,
        /// The leader's high watermark and log start offset.
        ends: ReadEnds,
    },
}

/// A protocol violation by a peer. The connection must be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StreamError {
    /// The frame ends in the middle of a message.
    #[error("the frame ends within a message")]
    CutShort,
    /// The message kind is unknown, or not valid in this direction of the stream.
    #[error("message kind {0} is unknown, or not valid from this peer")]
    UnknownKind(u8),
    /// A `Refused` message has an unknown reason code.
    #[error("refusal code {0} is unknown")]
    UnknownRefusal(u8),
    /// The stream does not begin with the magic number of the replication protocol.
    #[error("the stream does not begin with the magic number of the replication protocol")]
    NotAStream,
    /// The peer speaks the given protocol version, which differs from [`VERSION`].
    #[error(
        "the peer speaks version {0} of this protocol, and this node {VERSION}; run the same release on all nodes"
    )]
    Version(u16),
    /// A message contains an invalid value. The string describes the problem.
    #[error("the message has an invalid value: {0}")]
    Impossible(&'static str),
}
