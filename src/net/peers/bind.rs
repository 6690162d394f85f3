//! Short constructors for programs that use the network without a node.

use std::io;
use std::net::SocketAddr;

use highwater_metadata::image::{Endpoint, Incarnation};
use highwater_shards::ids::NodeId;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::{Config, Options, Peers};
use crate::Incoming;
use crate::auth::{DiskId, PeerIdentity, Secret, VERSION};

impl Peers {
    /// Listens on TCP at `address`, with tasks on the current `LocalSet`. Returns the network, the calls of other nodes,
    /// and the bound address, which has the chosen port if `address` has port 0.
    ///
    /// The node is known by its id alone. Use [`Self::start_with`] to tell its disks and its restarts apart.
    ///
    /// # Errors
    /// When the address cannot be bound.
    pub async fn bind(
        config: Config,
        secret: Secret,
        node: NodeId,
        address: SocketAddr,
    ) -> io::Result<(Self, mpsc::Receiver<Incoming>, Endpoint)> {
        let listener = TcpListener::bind(address).await?;
        let at = Endpoint { host: address.ip().to_string(), port: listener.local_addr()?.port() };
        let disk = DiskId(node.0.into());
        let me = PeerIdentity { node, disk, cluster: None, incarnation: Incarnation(1), version: VERSION };
        let (peers, calls) = Self::start_with(config, Options::default(), secret, me, Some(listener));
        Ok((peers, calls, at))
    }

    /// Does the same as [`Self::bind`], and also offers [QUIC](super::quic) on UDP at `address`. For BBR, 0-RTT calls or
    /// a translated port, call [`Self::bind`] and then [`Self::serve_quic`].
    ///
    /// # Errors
    /// When the address cannot be bound for TCP or for UDP.
    #[cfg(feature = "quic")]
    #[doc(alias = "QuicTransport")]
    pub async fn bind_quic(
        config: Config,
        secret: Secret,
        node: NodeId,
        address: SocketAddr,
    ) -> io::Result<(Self, mpsc::Receiver<Incoming>, Endpoint)> {
        use super::quic::{QuicOptions, SharedSocket};

        // UDP comes first, so that a taken port leaves no task behind.
        let udp = std::net::UdpSocket::bind(address)?;
        let options = QuicOptions { port: udp.local_addr()?.port(), uses_bbr: false, early_kinds: &[] };
        let socket = SharedSocket::new(udp)?;
        let (peers, calls, at) = Self::bind(config, secret, node, address).await?;
        peers.serve_quic(socket.into(), options)?;
        Ok((peers, calls, at))
    }
}
