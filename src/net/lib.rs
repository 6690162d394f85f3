//! RPC between nodes: requests and responses over authenticated connections.
//!
//! This module does I/O, and runs entirely on the control core's thread, inside a `LocalSet`. It only carries messages,
//! and has no logic from higher-level protocols.
//!
//! A node makes calls through the [`Network`] trait, and receives each call as an [`Incoming`]. These two types do not
//! depend on sockets, so tests can supply their own network.
//!
//! [`peers::Peers`] is the network over TCP, TLS or QUIC, with pooled connections and keepalive.
//! It can be used on its own:
//!
//! ```
//! use std::time::Duration;
//!
//! # mod highwater { pub use {highwater_net as net, highwater_shards as shards}; }
//! use highwater::net::auth::Secret;
//! use highwater::net::peers::{Config, Peers};
//! use highwater::net::{Class, Network as _};
//! use highwater::shards::ids::NodeId;
//!
//! let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
//! tokio::task::LocalSet::new().block_on(&runtime, async {
//!     let (config, secret, any_port) = (Config::default(), b"16 bytes or more of secret", "127.0.0.1:0".parse()?);
//! #   let long = Duration::from_secs(60);
//! #   let config = Config { connect_timeout: long, handshake_timeout: long, silence_max: long, ..config };
//!     let (_server, mut calls, at) = Peers::bind(config.clone(), Secret::new(secret)?, NodeId(1), any_port).await?;
//!     tokio::task::spawn_local(async move {
//!         while let Some(call) = calls.recv().await {
//!             let answer = format!("{} bytes from node {}", call.body.len(), call.from);
//!             call.answer(answer.into());
//!         }
//!     });
//!
//!     // The first call opens the connection, and later ones share it. Kinds from 0x0400 on are free.
//!     let (client, ..) = Peers::bind(config, Secret::new(secret)?, NodeId(2), any_port).await?;
//!     client.set_peer(NodeId(1), at);
//!     let answer = client.call(NodeId(1), Class::Append, 0x0400, "hello".into(), Duration::from_secs(60)).await?;
//!     assert_eq!(answer, "5 bytes from node 2");
//!     Ok::<(), Box<dyn std::error::Error>>(())
//! })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod auth;
pub mod body;
mod frame;
mod outbox;
pub mod peers;
mod refusals;
#[cfg_attr(not(internals), doc(hidden))]
pub mod stats;
#[cfg(feature = "tls")]
#[cfg_attr(not(internals), doc(hidden))]
pub mod tls;

use std::fmt;
use std::future::Future;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::ids::NodeId;
use tokio::sync::oneshot;

use auth::{PeerIdentity, Refusal};

/// Maximum length of a request or response body, in bytes. A sender has to split larger data.
pub const BODY_MAX: usize = 8 * 1024 * 1024;
/// Maximum length of the reason for a refusal, in bytes. A longer one is truncated.
pub const REFUSAL_MAX: usize = 512;

/// The priority of an RPC. Each class has its own send queue. Messages are sent in chunks of up to 64 KiB, so
/// lower-priority traffic delays an RPC by at most one chunk.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Class {
    /// This class is for votes and heartbeats, which must not be delayed.
    Urgent,
    /// This class is for log replication and forwarded proposals.
    Append,
    /// This class is for snapshots.
    Bulk,
}

impl Class {
    /// All classes, the most urgent first.
    pub const ALL: [Self; 3] = [Self::Urgent, Self::Append, Self::Bulk];

    /// Returns the name that metrics use for this class.
    pub fn name(self) -> &'static str {
        match self {
            Self::Urgent => "urgent",
            Self::Append => "append",
            Self::Bulk => "bulk",
        }
    }
}

/// Makes calls to other nodes. It is used on one thread, so its futures
/// need not be `Send`. A clone is another handle to the same network.
pub trait Network: Clone + 'static {
    /// Calls a node and waits for its response, for at most `deadline`. Dropping the future cancels the call, but the
    /// peer may have run it already.
    fn call(
        &self,
        to: NodeId,
        class: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> impl Future<Output = Result<Bytes, CallError>>;
}

/// Why a call failed.
///
/// The peer may have run the call despite the error, unless the variant says that the call was not sent. Only
/// [`CallError::Refused`] confirms that the peer received the call.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CallError {
    /// No connection could be opened, or it ended before the response arrived; the text gives the cause.
    #[error("unreachable: {0}")]
    Unreachable(String),
    /// Authentication succeeded, but one end refused the connection, for example because the nodes belong to different
    /// clusters. The call was not sent.
    #[error("{why}")]
    Rejected {
        /// The reason code from the handshake.
        refusal: Refusal,
        /// The explanation for the operator.
        why: String,
    },
    /// No response arrived within the call's deadline.
    #[error("no answer in time")]
    TimedOut,
    /// The call was not sent, because its body is too large.
    #[error("the body has {len} bytes, above the limit of {max}: split it into several calls")]
    TooLarge {
        /// Length of the body, in bytes.
        len: usize,
        /// Maximum length of a body, in bytes.
        max: usize,
    },
    /// The call was not sent, because the queue of calls to this peer is full.
    #[error("too many calls wait for this peer already; try again later")]
    Full,
    /// The peer received the call and refused it, for the given reason.
    #[error("refused by the peer: {0}")]
    Refused(String),
}

/// A request from an authenticated peer. Dropping it without a response sends the caller a refusal.
pub struct Incoming {
    /// The node that made the call.
    pub from: NodeId,
    /// The type of the call, which selects its handler and the format of its body.
    pub kind: u16,
    /// The encoded request, which the network does not interpret.
    pub body: Bytes,
    peer: Option<Rc<PeerIdentity>>,
    run: Option<u64>,
    reply: Option<ReplyFn>,
}

/// A function that sends the response to a call, or the reason for its refusal.
type ReplyFn = Box<dyn FnOnce(Result<Bytes, String>)>;

impl Incoming {
    /// Creates a call for an in-process [`Network`]. Returns the call and the channel on which its response arrives.
    pub fn new(from: NodeId, kind: u16, body: Bytes) -> (Self, oneshot::Receiver<Result<Bytes, String>>) {
        let (reply, answered) = oneshot::channel();
        let reply: ReplyFn = Box::new(move |answer| {
            // This fails if the caller has given up, which does not matter.
            let _ = reply.send(answer);
        });
        (Self { from, kind, body, peer: None, run: None, reply: Some(reply) }, answered)
    }

    /// Returns the authenticated identity of the caller, or `None` if the call comes from the same process.
    pub fn peer(&self) -> Option<&PeerIdentity> {
        self.peer.as_deref()
    }

    /// Returns the caller's number from [`peers::Peers::take_applicants`].
    #[doc(hidden)]
    pub fn run(&self) -> Option<u64> {
        self.run
    }

    /// Sends the response to the caller. `body` must have at most [`BODY_MAX`] bytes.
    pub fn answer(mut self, body: Bytes) {
        self.finish(Ok(body));
    }

    /// Refuses the call. `why` is a human-readable reason, which the caller gets in [`CallError::Refused`].
    pub fn refuse(mut self, why: &str) {
        self.finish(Err(why.to_owned()));
    }

    fn finish(&mut self, answer: Result<Bytes, String>) {
        if let Some(reply) = self.reply.take() {
            reply(answer);
        }
    }
}

impl fmt::Debug for Incoming {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { from, kind, body, .. } = self;
        write!(f, "call {kind:#06x} of node {from}, {} bytes", body.len())
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        self.finish(Err("the call was dropped without an answer".to_owned()));
    }
}
