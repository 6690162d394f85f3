//! Counters of the connections between nodes, for each peer and in total.
//!
//! Only the control core's thread uses the counters, so they are `Cell`s rather than atomics.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use hdrhistogram::Histogram;
use highwater_shards::ids::NodeId;

use super::{CallError, Class};

/// Upper bound of the latency histograms, in microseconds. Longer latencies are clamped to it.
const LATENCY_US_MAX: u64 = 60_000_000;

/// A snapshot of all counters for inter-node connections.
#[derive(Clone, Debug, Default)]
pub struct NetStats {
    /// Statistics of each peer, ordered by node id.
    pub peers: Vec<PeerStats>,
    /// Number of refused connections for each reason, since the start of this node.
    pub refusals: Vec<(&'static str, u64)>,
    /// Number of open inbound connections that are authenticated.
    pub inbound: u64,
    /// Number of open inbound connections that are not authenticated yet.
    pub unproven: u64,
    /// Total size of the received calls that this node has not answered yet, in bytes.
    pub incoming_bytes: u64,
}

/// Counters of the traffic between this node and one peer.
#[derive(Clone, Debug)]
pub struct PeerStats {
    /// The peer's node id.
    pub node: NodeId,
    /// Number of bytes received from the peer, excluding handshakes and streams between shards.
    pub bytes_in: u64,
    /// Number of bytes sent to the peer, excluding handshakes and streams between shards.
    pub bytes_out: u64,
    /// Number of frames received from the peer; a large body takes several frames.
    pub frames_in: u64,
    /// Number of frames sent to the peer; a large body takes several frames.
    pub frames_out: u64,
    /// Number of open connections between this node and the peer, both inbound and outbound.
    pub connections: u64,
    /// Number of open connections with the peer that are not encrypted.
    pub connections_unencrypted: u64,
    /// Number of open connections with the peer that are QUIC streams.
    pub connections_quic: u64,
    /// Number of the peer's calls that arrived as 0-RTT data.
    pub early_calls: u64,
    /// Number of connections that this node has opened to the peer since its start, including reconnects.
    pub dialed: u64,
    /// Number of times that this node reconnected to the peer after a connection ended.
    pub reconnects: u64,
    /// Number of failed attempts to connect to the peer.
    pub dial_failures: u64,
    /// Number of shard-to-shard streams that this node has opened to the peer. Their bytes are counted by the shards,
    /// not here.
    pub streams_dialed: u64,
    /// Number of shard-to-shard streams that the peer has opened to this node.
    pub streams_accepted: u64,
    /// Number of shard-to-shard streams that this node failed to open to the peer.
    pub streams_failed: u64,
    /// Number of shard-to-shard streams and Kafka connections that were opened without encryption.
    pub streams_unencrypted: u64,
    /// Statistics of this node's calls in each class, indexed by [`Class`].
    pub classes: [ClassStats; 3],
}

/// Statistics of outbound RPCs, for one peer and one priority [`Class`].
#[derive(Clone, Debug, Default)]
pub struct ClassStats {
    /// Latencies of this node's calls that were answered, in microseconds; `None` before the first one.
    pub latency_us: Option<Histogram<u32>>,
    /// Number of calls that got no response within their deadline.
    pub timed_out: u64,
    /// Number of calls that the peer received and refused.
    pub refused: u64,
    /// Number of calls that were not sent, because the queue to the peer was full.
    pub full: u64,
    /// Number of failed calls, excluding timeouts, refusals and full queues. The usual cause is an unreachable peer.
    pub unreachable: u64,
}

/// The live counters of one peer.
#[derive(Default)]
pub(super) struct PeerCounters {
    pub bytes_in: Cell<u64>,
    pub bytes_out: Cell<u64>,
    pub frames_in: Cell<u64>,
    pub frames_out: Cell<u64>,
    /// Open connections, indexed by [`FrameTransport`].
    connections: [Cell<u64>; 3],
    pub early_calls: Cell<u64>,
    pub dialed: Cell<u64>,
    pub reconnects: Cell<u64>,
    pub dial_failures: Cell<u64>,
    pub streams_dialed: Cell<u64>,
    pub streams_accepted: Cell<u64>,
    pub streams_failed: Cell<u64>,
    pub streams_unencrypted: Cell<u64>,
    classes: RefCell<[ClassStats; 3]>,
}

pub(super) fn add(counter: &Cell<u64>, n: u64) {
    counter.set(counter.get() + n);
}

/// The protocol that carries the frames of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FrameTransport {
    Tcp,
    Tls,
    Quic,
}

/// A guard that increments a count of open connections, and decrements the count on drop.
pub(super) struct OpenConnectionGuard<'a>(&'a Cell<u64>);

impl<'a> OpenConnectionGuard<'a> {
    pub fn new(count: &'a Cell<u64>) -> Self {
        add(count, 1);
        Self(count)
    }
}

impl Drop for OpenConnectionGuard<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl PeerCounters {
    pub fn open(&self, transport: FrameTransport) -> OpenConnectionGuard<'_> {
        OpenConnectionGuard::new(&self.connections[transport as usize])
    }

    pub fn called(&self, class: Class, took: Duration, error: Option<&CallError>) {
        let stats = &mut self.classes.borrow_mut()[class as usize];
        match error {
            None => {
                let histogram = stats.latency_us.get_or_insert_with(|| {
                    Histogram::new_with_bounds(1, LATENCY_US_MAX, 2).expect("sound bounds")
                });
                histogram.saturating_record(u64::try_from(took.as_micros()).unwrap_or(u64::MAX));
            }
            Some(CallError::TimedOut) => stats.timed_out += 1,
            Some(CallError::Refused(_)) => stats.refused += 1,
            Some(CallError::Full) => stats.full += 1,
            Some(_) => stats.unreachable += 1,
        }
    }

    pub fn read(&self, node: NodeId) -> PeerStats {
        PeerStats {
            node,
            bytes_in: self.bytes_in.get(),
            bytes_out: self.bytes_out.get(),
            frames_in: self.frames_in.get(),
            frames_out: self.frames_out.get(),
            connections: self.connections.iter().map(Cell::get).sum(),
            connections_unencrypted: self.connections[FrameTransport::Tcp as usize].get(),
            connections_quic: self.connections[FrameTransport::Quic as usize].get(),
            early_calls: self.early_calls.get(),
            dialed: self.dialed.get(),
            reconnects: self.reconnects.get(),
            dial_failures: self.dial_failures.get(),
            streams_dialed: self.streams_dialed.get(),
            streams_accepted: self.streams_accepted.get(),
            streams_failed: self.streams_failed.get(),
            streams_unencrypted: self.streams_unencrypted.get(),
            classes: self.classes.borrow().clone(),
        }
    }
}
