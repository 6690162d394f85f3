//! A network protocol of the program, as one async function for each connection, on the node's cores.
//!
//! Each connection's futures are polled by its shard, when a frame arrives or something wakes them. Nothing is polled by
//! a timer, and a call to a partition of the same core stays on that thread.

mod close_log;
mod front;
mod handles;
mod inbound;
mod outbound;
mod session;
mod session_handle;
mod wakes;

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use highwater_shards::ids::ConnId;
use highwater_shards::shard::ShardMemory;
use highwater_shards::time::Instant;

pub(super) use self::front::ProtocolFront;
pub use self::session::Session;
pub use self::session_handle::SessionHandle;
use super::host::HostsShared;
use super::resident::AnyResidentQueues;
use super::subscription::{TailReaders, TopicFeeds};
use crate::handle::Result;
use crate::kafka::security::SecurityConfig;

/// A protocol that the node's cores serve; see `Config::protocol`. Each core has one instance.
///
/// Nothing in it may block, since that would stall the core's partitions. A panic ends the node.
pub trait Protocol: 'static {
    /// Whether frames have no length of four bytes in front. [`Self::frame_len`] then cuts them.
    const IS_RAW: bool = false;
    /// Whether clients must use TLS, with the certificate of the node's Kafka listeners.
    const HAS_TLS: bool = false;
    /// The label `protocol` of its metrics.
    const LABEL: &'static str = "own";

    /// Serves one connection. When this returns, what was sent goes out, and the connection is closed.
    ///
    /// After the client has hung up, the future still gets every frame that has arrived. It is dropped when it has
    /// neither taken a frame nor sent a byte for [`ProtocolLimits::linger`], or when a limit ends the connection.
    fn serve(&self, session: Session) -> impl Future<Output = Result<()>>;

    /// With [`Self::IS_RAW`], returns the whole length of the frame that `bytes` begin, which may be more than have
    /// arrived, or `None` if they do not tell yet. By default, bytes are passed on as they come.
    ///
    /// # Errors
    /// When no frame begins so. The frames before it are the connection's last.
    fn frame_len(bytes: &[u8]) -> Result<Option<usize>> {
        Ok(Some(bytes.len()))
    }

    /// Returns the limits of the protocol's connections. Each core asks once.
    fn connection_limits(&self) -> ProtocolLimits {
        ProtocolLimits::default()
    }
}

/// The limits of a [`Protocol`].
#[derive(Clone, Copy, Debug)]
#[must_use]
#[non_exhaustive]
pub struct ProtocolLimits {
    frame_bytes: usize,
    unsent_bytes: usize,
    connections: usize,
    idle: Option<Duration>,
    linger: Duration,
    farewell: Option<Duration>,
}

/// Longer times are cut to this, so that deadlines do not overflow.
const TIME_MAX: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

impl Default for ProtocolLimits {
    fn default() -> Self {
        let linger = Duration::from_secs(10);
        Self {
            frame_bytes: usize::MAX,
            unsent_bytes: 64 << 10,
            connections: usize::MAX,
            idle: None,
            linger,
            farewell: None,
        }
    }
}

impl ProtocolLimits {
    /// A longer frame ends its connection. The default and the most is `kafka.request_bytes_max`.
    pub fn frame_bytes(self, frame_bytes: usize) -> Self {
        Self { frame_bytes, ..self }
    }

    /// A connection has [room](Session::room) while fewer bytes wait for its socket. The default is 64 KiB, and the
    /// most is `kafka.unsent_bytes_max`.
    pub fn unsent_bytes(self, unsent_bytes: usize) -> Self {
        Self { unsent_bytes, ..self }
    }

    /// The node closes further connections at once. `kafka.connections_max` also holds, for all clients of a core.
    pub fn connections(self, connections: usize) -> Self {
        Self { connections, ..self }
    }

    /// Closes a connection without traffic in either direction. The default is `kafka.connection_idle_ms`.
    pub fn idle(self, time: Duration) -> Self {
        Self { idle: Some(time.min(TIME_MAX)), ..self }
    }

    /// How long a session may make no progress after its client has hung up. The default is 10 s.
    pub fn linger(self, time: Duration) -> Self {
        Self { linger: time.min(TIME_MAX), ..self }
    }

    /// Before the node stops, ends each session's input as if its client had hung up, and waits up to `time` for the
    /// sessions to return. Their calls still commit then. By default a stop drops their tasks.
    pub fn farewell(self, time: Duration) -> Self {
        Self { farewell: Some(time.min(TIME_MAX)), ..self }
    }
}

/// What all cores of one protocol share.
pub(super) struct ProtocolContext {
    pub hosts: Arc<HostsShared>,
    pub is_standalone: bool,
    pub security: SecurityConfig,
    pub resident: Option<AnyResidentQueues>,
    /// The protocol's position among those of the node.
    pub index: usize,
    pub tails: Arc<TailReaders>,
    /// The numbers of partitions that the program asks for, by service.
    pub service_partitions: BTreeMap<String, u32>,
    /// The memory of each core's connections. Half of that for answers holds unsent bytes, and half shared records.
    pub memory: ShardMemory,
    pub frame_bytes_max: usize,
    pub unsent_bytes_max: usize,
    pub connections: AtomicUsize,
}

type FrameLen = fn(&[u8]) -> Result<Option<usize>>;

/// What the sessions of one protocol on one core share.
struct ProtocolCoreState {
    context: Arc<ProtocolContext>,
    limits: ProtocolLimits,
    /// `None` if the shard cuts the frames.
    frame_len: Option<FrameLen>,
    /// One handle for each service, so that the calls of all sessions travel together.
    services: RefCell<BTreeMap<String, Box<dyn Any>>>,
    feeds: TopicFeeds,
    label: &'static str,
    close_log: RefCell<close_log::CloseLog>,
    large_frames: RefCell<inbound::LargeFrames>,
    connections: Cell<u64>,
    /// The sessions that are still to hear of a farewell.
    untold: RefCell<BTreeSet<ConnId>>,
    unsent_bytes: Cell<usize>,
    events: RefCell<BTreeMap<&'static str, u64>>,
}

impl ProtocolCoreState {
    fn count(&self, event: &'static str, amount: usize) {
        *self.events.borrow_mut().entry(event).or_default() += amount as u64;
    }

    /// Logs why a client is turned away, so that an operator learns why a device cannot connect.
    fn log(&self, now: Instant, peer: SocketAddr, event: &'static str, why: &str) {
        let why = close_log::printable(why);
        let unlogged = self.close_log.borrow_mut().note(now, peer.ip(), event, &why);
        match unlogged {
            Some(0) => highwater_base::info!(protocol = self.label, "a client at {peer}: {why}"),
            Some(unlogged) => {
                highwater_base::info!(protocol = self.label, unlogged, "a client at {peer}: {why}")
            }
            None => highwater_base::debug!(protocol = self.label, "a client at {peer}: {why}"),
        }
    }
}
