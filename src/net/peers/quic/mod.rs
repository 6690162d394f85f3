//! Calls over QUIC: one connection to each peer, with one stream for each class of calls.
//!
//! This code runs on the control core's thread. A node learns from a handshake over TCP that a peer offers QUIC, and
//! falls back to TCP whenever QUIC fails. A cluster can therefore switch transports one node at a time. Each stream
//! begins with a shortened node handshake (see [`crate::auth`]) and then carries the same frames as a TCP connection.
//!
//! The `socket` module shares the UDP port with gossip, and `token` filters out dialers that lack the cluster secret.
//! `dial` and `accept` implement the two ends of a connection.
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
//!     let (_server, mut calls, at) = Peers::bind_quic(config.clone(), Secret::new(secret)?, NodeId(1), any_port).await?;
//!     tokio::task::spawn_local(async move {
//!         while let Some(call) = calls.recv().await {
//!             call.answer("pong".into());
//!         }
//!     });
//!
//!     let (client, ..) = Peers::bind_quic(config, Secret::new(secret)?, NodeId(2), any_port).await?;
//!     client.set_peer(NodeId(1), at);
//!     // Calls use TCP until the peer's offer is known.
//!     while client.stats().peers.iter().all(|peer| peer.connections_quic == 0) {
//!         assert_eq!(client.call(NodeId(1), Class::Append, 0x0400, "ping".into(), Duration::from_secs(60)).await?, "pong");
//!     }
//!     Ok::<(), Box<dyn std::error::Error>>(())
//! })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod accept;
mod dial;
mod reset;
mod socket;
#[cfg(test)]
mod tests;
mod token;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use highwater_metadata::image::Incarnation;
use highwater_shards::ids::NodeId;
use quinn::congestion::BbrConfig;
use quinn::{Connection, RecvStream, SendStream, TokioRuntime, TransportConfig, VarInt};
use tokio::task::AbortHandle;

use self::dial::QuicRoute;
pub use self::socket::SharedSocket;
use self::token::DialToken;
use super::channel::RpcChannel;
use super::{Config, Peers};
use crate::Class;
use crate::auth::{PeerIdentity, TlsCredential};
use crate::stats::FrameTransport;

const ALPN: &[u8] = b"highwater-calls";
/// The application error code with which a node closes its connections.
const CLOSED: VarInt = VarInt::from_u32(0);

/// The settings for [`Peers::serve_quic`].
#[derive(Clone, Copy, Debug)]
pub struct QuicOptions {
    /// The UDP port at which other nodes reach this one.
    pub port: u16,
    /// Whether congestion control is BBR instead of CUBIC.
    pub uses_bbr: bool,
    /// The kinds of calls that [`Peers::call_endpoint`] may send as 0-RTT data. These calls must be idempotent.
    pub early_kinds: &'static [u16],
}

pub(super) struct QuicEndpoint {
    endpoint: quinn::Endpoint,
    transport: Arc<TransportConfig>,
    early_kinds: &'static [u16],
    /// The peers that offer QUIC, by the host and port of their TCP listener.
    routes: RefCell<BTreeMap<(String, u16), Rc<QuicRoute>>>,
    /// The connections that this node has opened. Adding a connection also removes the closed connections.
    dialed: RefCell<Vec<(PeerIdentity, Connection)>>,
    /// Cached QUIC server configurations, one for each way in which a dialer can authenticate. Each has its own cache
    /// of resumable TLS sessions.
    servers: RefCell<BTreeMap<DialToken, Arc<quinn::ServerConfig>>>,
    tasks: [AbortHandle; 2],
}

impl Peers {
    /// Offers QUIC to other nodes, and uses it for calls to nodes that offer it too. This method must run before the
    /// first RPC.
    ///
    /// # Errors
    /// When the socket cannot be used.
    ///
    /// # Panics
    /// When it is called twice.
    pub fn serve_quic(&self, socket: Arc<SharedSocket>, options: QuicOptions) -> io::Result<()> {
        let inner = &self.inner;
        let transport = Arc::new(transport(&inner.config, options.uses_bbr));
        let mut config = reset::endpoint_config(&inner.credentials().secrets[0], self.me(), options.port);
        // This bit tells QUIC from gossip.
        config.grease_quic_bit(false);
        let trust =
            inner.credentials().trust(TlsCredential::Derived, 0, None).expect("every secret has a key");
        // The endpoint listens only if it has settings. Each connection gets those that its token names.
        let server = Some(accept::settings(trust, &transport));
        let endpoint = quinn::Endpoint::new_with_abstract_socket(
            config,
            server,
            Arc::clone(&socket) as _,
            Arc::new(TokioRuntime),
        )?;
        let tasks = [
            tokio::task::spawn_local(socket.run()).abort_handle(),
            tokio::task::spawn_local(accept::serve(Rc::clone(inner))).abort_handle(),
        ];
        let quic = QuicEndpoint {
            endpoint,
            transport,
            early_kinds: options.early_kinds,
            routes: RefCell::default(),
            dialed: RefCell::default(),
            servers: RefCell::default(),
            tasks,
        };
        assert!(inner.quic.set(quic).is_ok(), "QUIC is served once");
        inner.change_credentials(|credentials| credentials.offer.quic_port = Some(options.port));
        Ok(())
    }

    /// Closes the outbound QUIC connections to a dead process of `node`, and to that node's earlier processes. The
    /// parameter `ended` identifies the dead process.
    ///
    /// The kernel resets a dead process's TCP connections, but QUIC connections would linger until they time out.
    pub fn close_quic(&self, node: NodeId, ended: Incarnation) {
        let Some(quic) = self.inner.quic.get() else { return };
        let has_ended = |peer: &PeerIdentity| peer.node == node && peer.incarnation <= ended;
        quic.routes.borrow_mut().retain(|_, route| !has_ended(&route.peer));
        for (_, connection) in quic.dialed.borrow().iter().filter(|(peer, _)| has_ended(peer)) {
            connection.close(CLOSED, b"the node was reported dead");
        }
    }
}

impl QuicEndpoint {
    /// Drops all TLS settings and resumable sessions, because the credentials have changed. Open streams continue.
    pub(super) fn forget_sessions(&self) {
        self.routes.take();
        self.servers.take();
    }

    pub(super) fn close(&self) {
        self.endpoint.close(CLOSED, b"the node is stopping");
        self.tasks.iter().for_each(AbortHandle::abort);
    }
}

fn transport(config: &Config, uses_bbr: bool) -> TransportConfig {
    let streams = u32::try_from(Class::ALL.len() + config.limits.one_off_max).unwrap_or(u32::MAX);
    let mut transport = TransportConfig::default();
    // Streams send pings, so a connection is idle only if it has no streams or its peer is gone.
    transport
        .max_idle_timeout(config.silence_max.try_into().ok())
        .initial_rtt(config.connect_timeout / 60)
        .max_concurrent_bidi_streams(streams.into())
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None);
    if uses_bbr {
        transport.congestion_controller_factory(Arc::new(BbrConfig::default()));
    }
    transport
}

fn channel(send: SendStream, receive: RecvStream) -> RpcChannel {
    RpcChannel::encrypted(Box::new(tokio::io::join(receive, send)), FrameTransport::Quic)
}
