//! The settings of the connections between nodes.

use std::time::Duration;

use super::Backoff;
use crate::Class;
use crate::auth::{Encryption, Secret};

/// Limits on the memory and sockets that connections to peers may use.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum number of calls in flight for one peer, counted separately for each priority class.
    pub calls_max: usize,
    /// Maximum number of bytes queued for one peer, per [`Class`]. If the queue is empty, it accepts one message even
    /// if that message exceeds the limit.
    pub queued_bytes_max: [usize; 3],
    /// Maximum number of received calls that wait in this node's queue.
    pub incoming_max: usize,
    /// Maximum total size of the calls from all peers that this node has not answered yet, in bytes.
    pub incoming_bytes_max: usize,
    /// Maximum number of authenticated connections from other nodes.
    pub inbound_max: usize,
    /// Maximum number of authenticated connections from one IP address.
    pub inbound_per_address_max: usize,
    /// Maximum number of unauthenticated inbound connections. At the limit, a new connection evicts the oldest.
    pub unproven_max: usize,
    /// Maximum number of unauthenticated connections from one IP address. At the limit, the oldest is evicted.
    pub unproven_per_address_max: usize,
    /// Maximum number of concurrent [`super::Peers::probe`] and [`super::Peers::call_endpoint`] calls.
    pub one_off_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        const MIB: usize = 1 << 20;
        Self {
            calls_max: 1024,
            queued_bytes_max: [4 * MIB, 32 * MIB, 64 * MIB],
            incoming_max: 4096,
            incoming_bytes_max: 256 * MIB,
            inbound_max: 1024,
            inbound_per_address_max: 256,
            unproven_max: 1024,
            unproven_per_address_max: 256,
            one_off_max: 32,
        }
    }
}

/// Timeouts and limits of the connections between nodes.
#[derive(Clone, Debug)]
pub struct Config {
    /// Bounds on queued calls and open connections.
    pub limits: Limits,
    /// Time limit for name resolution, connection and handshake together.
    pub connect_timeout: Duration,
    /// Timeout for opening a stream to a shard on another node. It includes time spent queued behind other attempts to
    /// reach that node.
    pub stream_timeout: Duration,
    /// Time limit for an incoming connection to authenticate itself.
    pub handshake_timeout: Duration,
    /// The dialing node sends a ping after it has received nothing for this long.
    pub ping_after: Duration,
    /// The dialing node closes the connection after it has received nothing for this long. The accepting node waits
    /// twice as long.
    pub silence_max: Duration,
    /// Time without calls after which a connection is closed.
    pub idle_max: Duration,
    /// The pause before reconnecting to a peer after a failure.
    pub backoff: Backoff,
    /// Seeds the reconnect jitter.
    pub seed: u64,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            limits: Limits::default(),
            connect_timeout: Duration::from_secs(3),
            stream_timeout: Duration::from_secs(2),
            handshake_timeout: Duration::from_secs(3),
            ping_after: Duration::from_secs(2),
            silence_max: Duration::from_secs(6),
            idle_max: Duration::from_secs(60),
            backoff: Backoff { first: Duration::from_millis(50), max: Duration::from_millis(500) },
            seed: 0,
        }
    }
}

/// Encryption and TCP settings for [`Peers::start_with`](super::Peers::start_with).
pub struct Options {
    /// A second cluster secret that is also accepted; see [`Peers::set_secrets`](super::Peers::set_secrets).
    pub next_secret: Option<Secret>,
    /// The encryption policy. `None` disables encryption, and is the only choice without the `tls` feature.
    pub encryption: Option<Encryption>,
    /// Number of TCP connections for calls to each peer, 1 to 3. With 1, all priority classes share the connection.
    /// With 2, bulk calls get their own connection. With 3, each class has its own.
    pub connections_per_peer: usize,
    /// The congestion control algorithm for all TCP connections, such as `bbr`. `None` means the host's default.
    pub congestion: Option<&'static str>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            next_secret: None,
            encryption: cfg!(feature = "tls").then_some(Encryption::On),
            connections_per_peer: 2,
            congestion: None,
        }
    }
}

impl Options {
    /// Selects the connection for an RPC of this priority class. Returns `class` itself if that class has a dedicated
    /// connection, and otherwise `Urgent`, which stands for the shared connection.
    ///
    /// `Bulk` has a dedicated connection if there are at least two connections per peer. `Append` needs at least three.
    pub(super) fn lane(&self, class: Class) -> Class {
        match (class, self.connections_per_peer) {
            (Class::Bulk, 2..) | (Class::Append, 3..) => class,
            _ => Class::Urgent,
        }
    }
}
