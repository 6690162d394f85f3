//! The inputs and outputs of a shard: the contract between [`super::Shard`] and its drivers.
//!
//! A driver turns I/O completions into a batch of inputs and passes each input to `handle`. It then drains
//! `poll_output`, and sleeps until the next completion or the `poll_timeout` deadline. The simulator is one such
//! driver.

use std::net::SocketAddr;

use bytes::Bytes;

use crate::front::{CloseReason, Front};
use crate::ids::{ConnId, NodeId, RegistrationEpoch, ShardId};
pub use crate::log::FatalReason;
use crate::log::disk::{DiskEvent, DiskOp};
use crate::mail::{FromControl, IsrChange, ShardMail, ToControl};
use crate::repair::Handover;

/// An event that a driver passes to its shard.
#[derive(Debug)]
pub enum Input<F: Front> {
    /// The deadline returned by `poll_timeout` has been reached.
    Timeout,
    /// A message from the control core.
    Control(FromControl<F::View, F::Reply>),
    /// A message from another shard of this node, or from a thread of the embedding program.
    Mail(ShardMail),
    /// An event of a client connection.
    Client(ClientInput),
    /// An event of a replication connection to another node.
    Peer(PeerInput),
    /// The completion of a disk operation.
    Disk(DiskEvent),
}

/// Events of client connections. The driver owns the sockets and splits the byte stream into frames ([`crate::frame`]).
#[derive(Debug)]
pub enum ClientInput {
    /// A client has connected. This is the first event of every connection.
    Opened {
        /// The id that the driver gave to the connection.
        conn: ConnId,
        /// The client's address.
        peer: SocketAddr,
    },
    /// One frame without its length prefix.
    Frame {
        /// The connection on which the frame arrived.
        conn: ConnId,
        /// The frame's payload.
        frame: Bytes,
    },
    /// The kernel has accepted more of the bytes queued by `Output::Send`.
    Sent {
        /// The connection on which the bytes were sent.
        conn: ConnId,
        /// The number of bytes that the kernel has accepted since the previous `Sent` event for this connection.
        bytes: usize,
    },
    /// The connection has closed. This is its last event, and is delivered exactly once for each `Opened`.
    Closed {
        /// The connection that ended.
        conn: ConnId,
        /// Why the connection ended.
        reason: CloseReason,
    },
}

/// Events of peer connections, which link shards of different nodes. Failed connection attempts are reported too.
///
/// Peer connections use the same framing as client connections ([`crate::frame`]), with
/// [`crate::stream::FRAME_BYTES_MAX`] as the size limit. Both kinds share one connection id space and the same `Output`
/// variants. The driver authenticates a peer before it hands the connection to the shard.
#[derive(Debug)]
pub enum PeerInput {
    /// An authenticated connection to a shard of another node is ready for use.
    Opened {
        /// The id that the driver gave to the connection.
        conn: ConnId,
        /// The node at the other end.
        node: NodeId,
        /// The shard at the other end.
        remote_shard: ShardId,
        /// The peer's registration epoch, authenticated in the handshake.
        epoch: RegistrationEpoch,
        /// Whether this shard dialed the connection ([`ToControl::Dial`]). The dialing shard is the follower.
        dialed: bool,
    },
    /// One frame without its length prefix.
    Frame {
        /// The connection on which the frame arrived.
        conn: ConnId,
        /// The frame's payload.
        frame: Bytes,
    },
    /// The kernel has accepted more of the bytes queued by `Output::Send`.
    Sent {
        /// The connection on which the bytes were sent.
        conn: ConnId,
        /// The number of bytes that the kernel has newly accepted. This is not a running total.
        bytes: usize,
    },
    /// The connection has closed. This is its last event, and is delivered exactly once for each `Opened`.
    Closed {
        /// The connection that ended.
        conn: ConnId,
        /// Why the connection ended.
        reason: CloseReason,
    },
    /// A [`ToControl::Dial`] request failed.
    DialFailed {
        /// The node that was dialed.
        node: NodeId,
        /// The shard of `node` that was dialed.
        shard: ShardId,
    },
}

/// An action that a shard requests from its driver.
#[derive(Debug)]
pub enum Output<F: Front> {
    /// Sends a message to the control core.
    Control(ToControl<F::Request>),
    /// Sends a message to another shard of this node, or to a thread of the embedding program.
    Mail {
        /// The receiving shard.
        to: ShardId,
        /// The operation or answer to deliver.
        mail: ShardMail,
    },
    /// Sends `parts` in order to a client or a peer. The parts already include the length prefixes of their frames. As
    /// the kernel accepts the bytes, the driver reports progress with [`ClientInput::Sent`] or [`PeerInput::Sent`].
    Send {
        /// The connection to write to.
        conn: ConnId,
        /// The bytes to write, in order.
        parts: Vec<Bytes>,
    },
    /// Pauses or resumes receiving on this connection. Frames that were already read may still be delivered.
    Receive {
        /// The connection to pause or resume.
        conn: ConnId,
        /// `true` resumes receiving, and `false` pauses it.
        on: bool,
    },
    /// Lowers the limit on the length of a client's frames. A longer frame closes the connection.
    LimitFrames {
        /// The client's connection.
        conn: ConnId,
        /// The maximum frame length in bytes. `None` restores the node-wide maximum.
        bytes_max: Option<u32>,
    },
    /// Closes the connection. If `flush` is set, queued bytes are written first.
    /// [`ClientInput::Closed`] or [`PeerInput::Closed`] follows.
    Close {
        /// The connection to close.
        conn: ConnId,
        /// Whether queued bytes are written first instead of being discarded.
        flush: bool,
        /// The reason to report in the `Closed` event. It is ignored if the connection is already closing.
        reason: CloseReason,
    },
    /// Starts a disk operation. Completions arrive as [`Input::Disk`].
    Disk(DiskOp),
    /// The shard has failed and answers nothing more. The driver ends the process with this reason as the message.
    Fatal(FatalReason),
}

/// An output of the replication code. Unlike `Output`, this type is not generic over the client protocol.
#[derive(Debug)]
pub(super) enum ReplicationOutput {
    AlterIsr(Vec<IsrChange>),
    HandOver(Vec<Handover>),
    Dial { node: NodeId, shard: ShardId },
    Send { conn: ConnId, parts: Vec<Bytes> },
    Receive { conn: ConnId, on: bool },
    Close { conn: ConnId, reason: CloseReason },
}

impl<F: Front> From<ReplicationOutput> for Output<F> {
    fn from(out: ReplicationOutput) -> Self {
        match out {
            ReplicationOutput::AlterIsr(changes) => Self::Control(ToControl::AlterIsr { changes }),
            ReplicationOutput::HandOver(handovers) => Self::Control(ToControl::HandOver(handovers)),
            ReplicationOutput::Dial { node, shard } => Self::Control(ToControl::Dial { node, shard }),
            ReplicationOutput::Send { conn, parts } => Self::Send { conn, parts },
            ReplicationOutput::Receive { conn, on } => Self::Receive { conn, on },
            ReplicationOutput::Close { conn, reason } => Self::Close { conn, flush: false, reason },
        }
    }
}
