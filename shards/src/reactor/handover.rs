//! The messages that the control core sends to a shard's I/O driver, including the handover of sockets.
//!
//! The control core sets up all connections between shards, over the single node-to-node port. It resolves host names,
//! opens or accepts the connection, and authenticates both ends. Then the shard becomes the socket's sole owner. So a
//! shard never waits for name resolution and never talks to an unauthenticated peer.

use std::fmt;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use super::tls::{ListenerTls, Tls};
use crate::front::Front;
use crate::ids::{NodeId, RegistrationEpoch, ShardId};
use crate::mail::FromControl;

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::AuthenticatedPeerConn as Adopted;

/// A control message for a shard's state machine. `F` is the shard's client protocol handler.
pub type ToShard<F> = FromControl<<F as Front>::View, <F as Front>::Reply>;

/// A message from the control core to a shard's driver. Messages arrive in order.
pub enum ToDriver<F: Front> {
    /// A message that the driver passes on to the shard's state machine.
    Control(ToShard<F>),
    /// An authenticated peer connection that the driver takes over.
    Adopt(AuthenticatedPeerConn),
    /// Like `Adopt`, but the driver runs a TLS handshake on the connection before using it.
    AdoptTls(AuthenticatedPeerConn, Tls),
    /// An authenticated connection from another node, which the shard serves like a client connection. It counts as
    /// accepted on the reserved listener [`crate::ids::ConnId::NODES`].
    AdoptClient {
        /// The stream socket. From now on, only the shard reads and writes it.
        socket: OwnedFd,
        /// The settings for a TLS handshake that the driver runs first, or `None` for a connection without TLS.
        tls: Option<Tls>,
    },
    /// Sets or replaces the TLS settings of a client listener. [`Front::has_tls`] says which listeners need them.
    SetTls {
        /// The index of the listener.
        listener: u8,
        /// The certificate to present, and the CAs against which client certificates are verified.
        tls: Arc<ListenerTls>,
    },
    /// The control core could not open a peer connection that the shard had requested.
    DialFailed {
        /// The node that was dialed.
        node: NodeId,
        /// The shard of `node` that was dialed.
        shard: ShardId,
    },
}

impl<F: Front> fmt::Debug for ToDriver<F> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Control(message) => message.fmt(f),
            Self::Adopt(adopted) | Self::AdoptTls(adopted, _) => adopted.fmt(f),
            Self::AdoptClient { .. } => f.write_str("a client connection of another node"),
            Self::SetTls { listener, .. } => write!(f, "TLS settings of listener {listener}"),
            Self::DialFailed { node, shard } => write!(f, "no connection to shard {shard} of node {node}"),
        }
    }
}

/// An authenticated connection to a shard of another node. See
/// [`crate::shard::PeerInput::Opened`] for the meaning of the fields.
#[derive(Debug)]
pub struct AuthenticatedPeerConn {
    /// The stream socket, after the authentication handshake. From now on, it carries only traffic between the two
    /// shards. The socket may be blocking or non-blocking; the driver sets the mode that it needs.
    pub socket: OwnedFd,
    /// The node at the other end.
    pub node: NodeId,
    /// The shard at the other end.
    pub remote_shard: ShardId,
    /// The peer's registration epoch, authenticated in the handshake.
    pub epoch: RegistrationEpoch,
    /// Whether the local shard dialed the connection. The side that dials is always the follower.
    pub dialed: bool,
}
