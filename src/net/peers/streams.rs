//! Opens and accepts streams: connections between a local shard and a shard on another node. Streams use the RPC port.
//! A stream is set up in three steps:
//!
//! 1. The control core, which runs this code, authenticates the other node as for an RPC connection. The committed
//!    metadata must list the other node's current process.
//! 2. The control core hands the socket to the shard, along with the other node's broker epoch.
//! 3. The shard runs the TLS handshake, if any. A thousand streams may open at once, which would overload the control
//!    core.
//!
//! After the handover, the shard itself must close the stream if the other node restarts and registers again.
//!
//! The handover loses no data, because step 1 reads exactly its own fixed-size messages from the socket.

use std::net::IpAddr;
use std::os::fd::OwnedFd;
use std::rc::Rc;

use highwater_shards::ids::{NodeId, RegistrationEpoch, ShardId};
use highwater_shards::reactor::tls::Tls;
use litemap::LiteMap;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc};

use super::dial::DialedSocket;
use super::{CallError, Peers, PeersInner};
use crate::auth::{HandshakeOutcome, Purpose, Refusal};
use crate::stats::add;
use highwater_metadata::image::{Endpoint, Incarnation};

/// Maximum number of accepted streams that wait to be handed to their shards. Further streams are refused, and the
/// nodes that opened them try again.
pub const ACCEPTED_MAX: usize = 256;
/// Maximum number of concurrent attempts to open a stream to one node. Further attempts wait, and the wait counts
/// toward their timeout.
const DIALS_PER_NODE_MAX: usize = 32;

/// The registration of a node in the cluster's metadata.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Registration {
    /// The node's start counter at the time it registered. Streams to and from any other run of the node are refused.
    pub incarnation: Incarnation,
    /// The epoch of the node's registration. It corresponds to Kafka's broker epoch.
    pub epoch: RegistrationEpoch,
}

/// An authenticated connection between a local shard and a shard on another node.
#[derive(Debug)]
pub struct Stream {
    /// The connected socket, which is non-blocking.
    pub socket: OwnedFd,
    /// The node at the other end.
    pub node: NodeId,
    /// The registration epoch (Kafka's broker epoch) of the remote process. It never belongs to an earlier process of
    /// the same node.
    pub epoch: RegistrationEpoch,
    /// The shard of this node that gets the socket.
    pub local_shard: ShardId,
    /// The shard at the other end of the stream.
    pub remote_shard: ShardId,
    /// Whether this node opened the stream.
    pub dialed: bool,
    /// The TLS settings, if the nodes agreed on TLS. A TLS handshake with these settings must precede all other
    /// traffic.
    pub tls: Option<Tls>,
}

#[derive(Default)]
pub(super) struct StreamRegistry {
    registered: LiteMap<NodeId, Registration>,
    sink: Option<StreamSink>,
    /// One semaphore per peer, which limits how many streams are being opened to that peer at once.
    dials: LiteMap<NodeId, Rc<Semaphore>>,
}

/// Delivers accepted streams to the local shards.
struct StreamSink {
    shards: u16,
    accepted: mpsc::Sender<Stream>,
}

impl Peers {
    /// Starts accepting streams for this node's shards, numbered `0..shards`. Returns the channel on which the accepted
    /// streams arrive.
    pub fn take_streams(&self, shards: u16) -> mpsc::Receiver<Stream> {
        let (accepted, streams) = mpsc::channel(ACCEPTED_MAX);
        self.inner.streams.borrow_mut().sink = Some(StreamSink { shards, accepted });
        streams
    }

    /// Sets the nodes that are registered in the cluster's metadata. Streams to and from any other node are refused.
    pub fn set_registered(&self, nodes: impl Iterator<Item = (NodeId, Registration)>) {
        let mut registered = LiteMap::new();
        for (node, registration) in nodes {
            registered.insert(node, registration);
        }
        self.inner.streams.borrow_mut().registered = registered;
    }

    /// Opens a stream from a shard of this node to a shard of another node, within
    /// [`Config::stream_timeout`](super::Config::stream_timeout).
    ///
    /// # Errors
    /// When the other node cannot be reached, refuses the stream, or is not registered in this node's metadata.
    pub async fn open_stream(
        &self,
        from: ShardId,
        to: NodeId,
        shard: ShardId,
        at: &Endpoint,
    ) -> Result<Stream, CallError> {
        let inner = &self.inner;
        let counters = inner.counters_of(to);
        let opened = tokio::time::timeout(
            inner.with_dial_slack(inner.config.stream_timeout),
            inner.open_stream(from, to, shard, at),
        );
        let opened = opened.await.unwrap_or(Err(CallError::TimedOut));
        add(if opened.is_ok() { &counters.streams_dialed } else { &counters.streams_failed }, 1);
        opened
    }
}

impl PeersInner {
    async fn open_stream(
        &self,
        from: ShardId,
        to: NodeId,
        shard: ShardId,
        at: &Endpoint,
    ) -> Result<Stream, CallError> {
        let places = {
            let dials = &mut self.streams.borrow_mut().dials;
            dials.retain(|_, places| Rc::strong_count(places) > 1);
            Rc::clone(dials.entry(to).or_insert_with(|| Rc::new(Semaphore::new(DIALS_PER_NODE_MAX))))
        };
        let _place = places.acquire().await.expect("nobody closes it");
        let purpose = Purpose::Stream { from, to: shard };
        let DialedSocket { stream, negotiated, tls, .. } = self.dial_member(at, to, purpose).await?;
        let broken = |error: std::io::Error| CallError::Unreachable(error.to_string());
        let epoch = self.registered_as(to, negotiated.peer.incarnation);
        let epoch =
            epoch.ok_or_else(|| CallError::Unreachable("the node's registration has changed".into()))?;
        let socket = stream.into_std().map_err(broken)?.into();
        self.count_stream(to, tls.as_ref());
        Ok(Stream { socket, node: to, epoch, local_shard: from, remote_shard: shard, dialed: true, tls })
    }

    /// Returns the current incarnation of a node according to the metadata.
    pub(super) fn registered(&self, node: NodeId) -> Option<Incarnation> {
        self.streams.borrow().registered.get(&node).map(|registered| registered.incarnation)
    }

    fn registered_as(&self, node: NodeId, incarnation: Incarnation) -> Option<RegistrationEpoch> {
        let streams = self.streams.borrow();
        let registered = streams.registered.get(&node)?;
        (registered.incarnation == incarnation).then_some(registered.epoch)
    }

    /// Returns a refusal if shard `to` does not accept streams, or if the queue of accepted streams is full.
    pub(super) fn stream_refusal(&self, to: ShardId) -> Option<Refusal> {
        match &self.streams.borrow().sink {
            Some(sink) if to.0 < sink.shards => {
                (sink.accepted.capacity() == 0).then_some(Refusal::TooManyConnections)
            }
            _ => Some(Refusal::NoSuchShard),
        }
    }

    /// Hands an inbound stream to its shard, or closes the stream if the handover is no longer possible.
    pub(super) fn deliver_stream(
        &self,
        socket: TcpStream,
        from: IpAddr,
        negotiated: &HandshakeOutcome,
        tls: Option<Tls>,
    ) {
        let Purpose::Stream { from: remote_shard, to: local_shard } = negotiated.purpose else {
            unreachable!("only streams are given away")
        };
        let node = negotiated.peer.node;
        self.count_stream(node, tls.as_ref());
        let given = || {
            let epoch = self.registered_as(node, negotiated.peer.incarnation)?;
            let socket = socket.into_std().ok()?.into();
            let stream = Stream { socket, node, epoch, local_shard, remote_shard, dialed: false, tls };
            let streams = self.streams.borrow();
            streams.sink.as_ref()?.accepted.try_send(stream).ok()
        };
        match given() {
            Some(()) => add(&self.counters_of(node).streams_accepted, 1),
            None => tracing::debug!(
                %node,
                %from,
                "closed a new stream from a peer: its registration has changed, or this node takes no more \
                 streams"
            ),
        }
    }

    pub(super) fn count_stream(&self, peer: NodeId, tls: Option<&Tls>) {
        add(&self.counters_of(peer).streams_unencrypted, u64::from(tls.is_none()));
    }

    /// Stops accepting streams from other nodes.
    pub(super) fn refuse_streams(&self) {
        self.streams.borrow_mut().sink = None;
    }
}
