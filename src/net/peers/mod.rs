//! Connections to peers over TCP: the peers' addresses, a [`Link`] for each connection
//! that this node opens to a peer, and the listener for connections from other nodes.
//!
//! Runs on the control core's thread, inside a `LocalSet`; nothing in here is `Send`. A connection
//! either carries calls from the node that opened it, or is a stream between two shards, which get
//! it after the handshake ([`streams`]). For its calls to a peer, a node opens two connections: one
//! for urgent and append calls, and one for bulk calls. So a snapshot in flight delays no heartbeat.

mod accept;
mod connection;
mod handshake;
mod link;
mod streams;
mod tcp;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::ids::NodeId;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::SeedableRng;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::auth::{ClusterId, DiskId, HandshakeError, Judged, Known, PeerIdentity, Purpose, Refusal, Secret};
use super::refusals::{Refusals, Who};
use super::stats::{NetStats, PeerCounters, add};
use super::{CallError, Class, Incoming, Network};
use accept::Inbound;
use connection::{Ended, Liveness};
use handshake::Own;
use highwater_metadata::image::Endpoint;
use link::Link;
use streams::Streams;

pub use link::Backoff;
pub use streams::{ACCEPTED_MAX, Registration, Stream};

/// Maximum number of peers that have counters. No cluster has so many nodes. Without this
/// limit, somebody who knows the secret could fill the memory with made-up node ids.
const COUNTED_MAX: usize = 1024;

/// The reason in metrics for a connection that was closed because of an invalid frame.
const BAD_FRAME: &str = "bad frame";

/// Limits on the memory and the sockets of peers.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum number of calls in flight per class and peer.
    pub calls_max: usize,
    /// Maximum number of bytes that wait to be sent to one peer, for
    /// each [`Class`]. An empty queue accepts a body of any length.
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
    /// Maximum number of concurrent [`Peers::probe`] and [`Peers::call_endpoint`] calls.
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
    /// Time limit for opening a stream between shards. It includes
    /// waiting for other streams that are being opened to the same node.
    pub stream_timeout: Duration,
    /// Time limit for an incoming connection to authenticate itself.
    pub handshake_timeout: Duration,
    /// Silence after which the node that opened a connection sends a ping.
    pub ping_after: Duration,
    /// Silence after which the node that opened a connection closes it. The other end waits twice as long.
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

/// Selects one of the two RPC connections to a peer. A call's priority class determines its lane.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Lane {
    Fast,
    Bulk,
}

impl From<Class> for Lane {
    fn from(class: Class) -> Self {
        match class {
            Class::Urgent | Class::Append => Self::Fast,
            Class::Bulk => Self::Bulk,
        }
    }
}

/// The connections of this node with all of its peers. A clone is another handle to them.
#[derive(Clone)]
pub struct Peers {
    inner: Rc<Inner>,
}

struct Inner {
    config: Config,
    secret: Secret,
    me: Cell<PeerIdentity>,
    addresses: RefCell<BTreeMap<NodeId, Endpoint>>,
    /// Each node's disk id in the committed metadata.
    disks: RefCell<BTreeMap<NodeId, DiskId>>,
    links: RefCell<BTreeMap<(NodeId, Lane), Kept>>,
    inbound: RefCell<Inbound>,
    streams: RefCell<Streams>,
    incoming: mpsc::Sender<Incoming>,
    incoming_bytes: Rc<Cell<usize>>,
    one_offs: Cell<usize>,
    counters: RefCell<BTreeMap<NodeId, Rc<PeerCounters>>>,
    refusals: RefCell<Refusals>,
    random: RefCell<Xoshiro256PlusPlus>,
    started: Instant,
    door: Cell<Option<AbortHandle>>,
}

/// A link, and the task that opens its connections.
struct Kept {
    link: Rc<Link>,
    task: AbortHandle,
}

#[derive(Debug, thiserror::Error)]
enum DialError {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("timed out while connecting")]
    TimedOut,
    #[error("{error}")]
    Handshake { at: SocketAddr, error: HandshakeError },
    #[error("{why}")]
    Refused { at: SocketAddr, refusal: Refusal, why: String },
}

impl Peers {
    /// Starts to accept connections, with tasks on the current `LocalSet`. The returned receiver gets the calls of
    /// other nodes. Without a listener, this node can make calls but not receive them.
    pub fn start(
        config: Config,
        secret: Secret,
        me: PeerIdentity,
        listener: Option<TcpListener>,
    ) -> (Self, mpsc::Receiver<Incoming>) {
        let (incoming, receiver) = mpsc::channel(config.limits.incoming_max);
        let inner = Rc::new(Inner {
            secret,
            me: Cell::new(me),
            addresses: RefCell::default(),
            disks: RefCell::default(),
            links: RefCell::default(),
            inbound: RefCell::default(),
            streams: RefCell::default(),
            incoming,
            incoming_bytes: Rc::default(),
            one_offs: Cell::new(0),
            counters: RefCell::default(),
            refusals: RefCell::default(),
            random: RefCell::new(Xoshiro256PlusPlus::seed_from_u64(config.seed)),
            started: Instant::now(),
            door: Cell::new(None),
            config,
        });
        if let Some(listener) = listener {
            let door = tokio::task::spawn_local(accept::serve(Rc::clone(&inner), listener));
            inner.door.set(Some(door.abort_handle()));
        }
        (Self { inner }, receiver)
    }

    /// Sets the address of a peer. If it has changed, calls in flight to the old address fail.
    pub fn set_peer(&self, node: NodeId, at: Endpoint) {
        let before = self.inner.addresses.borrow_mut().insert(node, at.clone());
        if before.is_some_and(|before| before != at) {
            self.inner.close_links(|of, _| of == node, "the address of the node has changed");
        }
    }

    /// Forgets a peer's address and counters, and closes this node's call connections to it. Calls in flight fail.
    pub fn remove_peer(&self, node: NodeId) {
        self.inner.addresses.borrow_mut().remove(&node);
        self.inner.close_links(|of, _| of == node, "the node was removed");
        self.inner.counters.borrow_mut().remove(&node);
    }

    /// Sets a node's expected disk id. A peer with this node id but another disk is refused,
    /// and its connections are closed.
    pub fn set_disk(&self, node: NodeId, disk: DiskId) {
        if self.inner.disks.borrow_mut().insert(node, disk) != Some(disk) {
            let is_other = |link: &Link| link.disk.get().is_some_and(|its| its != disk);
            self.inner.close_links(|of, link| of == node && is_other(link), "the node has another disk");
            self.inner.inbound.borrow_mut().close(|peer| peer.node == node && peer.disk != disk);
        }
    }

    /// Undoes [`Self::set_disk`], so that the node is accepted with any disk.
    pub fn forget_disk(&self, node: NodeId) {
        self.inner.disks.borrow_mut().remove(&node);
    }

    /// Sets this node's cluster id. All connections are reopened, so that every peer learns the id. Calls in flight
    /// fail as unreachable.
    pub fn set_cluster(&self, cluster: ClusterId) {
        let me = self.inner.me.get();
        if me.cluster != Some(cluster) {
            self.inner.me.set(PeerIdentity { cluster: Some(cluster), ..me });
            self.inner.close_links(|_, _| true, "this node has become part of a cluster");
            self.inner.inbound.borrow_mut().close_all();
        }
    }

    /// Returns the identity that this node presents in handshakes.
    pub fn me(&self) -> PeerIdentity {
        self.inner.me.get()
    }

    /// Returns the identity of the node at an address. Both ends authenticate each other.
    pub async fn probe(&self, at: &Endpoint, deadline: Duration) -> Result<PeerIdentity, CallError> {
        let probe = async {
            let _one = self.inner.one_off()?;
            let (_, judged, _) =
                self.inner.dial(at, None, Purpose::Calls).await.map_err(|e| self.inner.undialed(at, &e))?;
            Ok(judged.peer)
        };
        tokio::time::timeout(deadline, probe).await.unwrap_or(Err(CallError::TimedOut))
    }

    /// Calls the node at an address over a one-off connection. Returns the node's identity and its response.
    pub async fn call_endpoint(
        &self,
        at: &Endpoint,
        class: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<(PeerIdentity, Bytes), CallError> {
        let call = async {
            let inner = &self.inner;
            let _one = inner.one_off()?;
            let (stream, judged, _) =
                inner.dial(at, None, Purpose::Calls).await.map_err(|e| inner.undialed(at, &e))?;
            let Judged { peer, keys, .. } = *judged;
            let link = Link::new(&inner.config, Rc::default());
            tokio::select! {
                biased;
                answer = link.call(class, kind, body, deadline) => answer.map(|answer| (peer, answer)),
                ended = link.run(stream, keys, inner.dialers_liveness()) => {
                    Err(CallError::Unreachable(ended.to_string()))
                }
            }
        };
        tokio::time::timeout(deadline, call).await.unwrap_or(Err(CallError::TimedOut))
    }

    /// Closes all connections, fails the calls in flight, and stops listening.
    pub fn close(&self) {
        if let Some(door) = self.inner.door.take() {
            door.abort();
        }
        self.inner.addresses.borrow_mut().clear();
        self.inner.close_links(|_, _| true, "this node is stopping");
        self.inner.refuse_streams();
        self.inner.inbound.borrow_mut().close_all();
    }

    /// Returns the current values of all connection counters.
    pub fn stats(&self) -> NetStats {
        let inner = &self.inner;
        let (inbound, unproven) = inner.inbound.borrow().counts();
        NetStats {
            peers: inner.counters.borrow().iter().map(|(node, counters)| counters.read(*node)).collect(),
            refusals: inner.refusals.borrow().counts(),
            inbound,
            unproven,
            incoming_bytes: inner.incoming_bytes.get() as u64,
        }
    }
}

impl Network for Peers {
    async fn call(
        &self,
        to: NodeId,
        class: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let link = self
            .inner
            .link(to, class.into())
            .ok_or_else(|| CallError::Unreachable(format!("no address of node {to} is known")))?;
        link.call(class, kind, body, deadline).await
    }
}

/// Counts a [`Peers::probe`] or [`Peers::call_endpoint`] as running until this value is dropped.
struct OneOff<'a>(&'a Cell<usize>);

impl Drop for OneOff<'_> {
    fn drop(&mut self) {
        self.0.set(self.0.get() - 1);
    }
}

impl Inner {
    fn link(self: &Rc<Self>, to: NodeId, lane: Lane) -> Option<Rc<Link>> {
        if let Some(kept) = self.links.borrow().get(&(to, lane)) {
            return Some(Rc::clone(&kept.link));
        }
        let at = self.addresses.borrow().get(&to)?.clone();
        let link = Rc::new(Link::new(&self.config, self.counters_of(to)));
        let task = tokio::task::spawn_local(Rc::clone(self).keep_linked(to, at, Rc::clone(&link)));
        self.links
            .borrow_mut()
            .insert((to, lane), Kept { link: Rc::clone(&link), task: task.abort_handle() });
        Some(link)
    }

    fn close_links(&self, of: impl Fn(NodeId, &Link) -> bool, why: &str) {
        let closes = |((node, _), kept): (&(NodeId, Lane), &Kept)| of(*node, &kept.link);
        let closed: Vec<_> =
            self.links.borrow().iter().filter(|entry| closes(*entry)).map(|(at, _)| *at).collect();
        for at in closed {
            let kept = self.links.borrow_mut().remove(&at);
            if let Some(Kept { link, task }) = kept {
                task.abort();
                link.fail_all(why);
            }
        }
    }

    /// Opens a connection whenever there is something to send and no connection.
    async fn keep_linked(self: Rc<Self>, to: NodeId, at: Endpoint, link: Rc<Link>) {
        let mut was_linked = false;
        loop {
            link.work().await;
            match self.dial(&at, Some(to), Purpose::Calls).await {
                Ok((stream, judged, address)) => {
                    if std::mem::replace(&mut was_linked, true) {
                        add(&link.counters.reconnects, 1);
                    }
                    link.disk.set(Some(judged.peer.disk));
                    let began = Instant::now();
                    let ended = link.run(stream, judged.keys, self.dialers_liveness()).await;
                    link.disk.set(None);
                    let why = format!("node {to} at {address}: {ended}");
                    tracing::debug!("connection ended: {why}");
                    if matches!(ended, Ended::Frame(_)) {
                        self.note_refusal(Who::Outbound(address), BAD_FRAME, &why);
                    }
                    if !matches!(ended, Ended::Idle) {
                        link.ended(
                            began.elapsed(),
                            &why,
                            &self.config.backoff,
                            &mut self.random.borrow_mut(),
                        );
                    }
                }
                Err(error) => {
                    let why = format!("node {to} at {}:{}: {error}", at.host, at.port);
                    self.note_undialed(&why, &error);
                    link.failed(why, &self.config.backoff, &mut self.random.borrow_mut());
                }
            }
        }
    }

    /// Connects to a node and runs the handshake. It is an error if either end refuses the connection.
    async fn dial(
        &self,
        at: &Endpoint,
        to: Option<NodeId>,
        purpose: Purpose,
    ) -> Result<(TcpStream, Box<Judged>, SocketAddr), DialError> {
        let limit = self.config.connect_timeout;
        let dial = async {
            let (mut stream, at) = tcp::connect(at, limit).await?;
            tcp::set_up(&stream, purpose, true)?;
            let me = self.me.get();
            let own = Own { secret: &self.secret, me, knows: &|node| self.known(node) };
            let judged = handshake::dial(&mut stream, &own, to, purpose, &handshake::nonce()?)
                .await
                .map_err(|error| DialError::Handshake { at, error })?;
            match (judged.refusal, judged.why()) {
                (Some(refusal), Some(why)) => Err(DialError::Refused { at, refusal, why }),
                _ => Ok((stream, judged, at)),
            }
        };
        tokio::time::timeout(limit, dial).await.unwrap_or(Err(DialError::TimedOut))
    }

    fn undialed(&self, at: &Endpoint, error: &DialError) -> CallError {
        let why = format!("{}:{}: {error}", at.host, at.port);
        self.note_undialed(&why, error);
        match error {
            DialError::Refused { refusal, .. } => CallError::Rejected { refusal: *refusal, why },
            _ => CallError::Unreachable(why),
        }
    }

    fn note_undialed(&self, why: &str, error: &DialError) {
        let (at, reason) = match error {
            // These errors are normal when peers start and stop. Callers report them if they matter.
            DialError::Io(_) | DialError::TimedOut => return tracing::debug!("{why}"),
            DialError::Handshake { at, error } => (at, error.name()),
            DialError::Refused { at, refusal, .. } => (at, refusal.name()),
        };
        match error {
            DialError::Refused { refusal, .. } if refusal.is_passing() => self.count_refusal(reason, why),
            _ => self.note_refusal(Who::Outbound(*at), reason, why),
        }
    }

    /// Counts a transient refusal. It is not logged as a warning.
    fn count_refusal(&self, reason: &'static str, why: &str) {
        self.refusals.borrow_mut().count(reason);
        tracing::debug!("peer connection refused: {why}");
    }

    fn note_refusal(&self, who: Who, reason: &'static str, why: &str) {
        if let Some(untold) = self.refusals.borrow_mut().note(self.started.elapsed(), who, reason) {
            tracing::warn!(untold, "peer connection refused: {why}");
        }
    }

    fn known(&self, node: NodeId) -> Known {
        Known { disk: self.disks.borrow().get(&node).copied(), registered: self.registered(node) }
    }

    fn counters_of(&self, node: NodeId) -> Rc<PeerCounters> {
        let mut counters = self.counters.borrow_mut();
        if counters.len() >= COUNTED_MAX && !counters.contains_key(&node) {
            return Rc::default();
        }
        Rc::clone(counters.entry(node).or_default())
    }

    fn one_off(&self) -> Result<OneOff<'_>, CallError> {
        if self.one_offs.get() >= self.config.limits.one_off_max {
            return Err(CallError::Full);
        }
        self.one_offs.set(self.one_offs.get() + 1);
        Ok(OneOff(&self.one_offs))
    }

    fn dialers_liveness(&self) -> Liveness {
        Liveness { ping_after: Some(self.config.ping_after), silence_max: self.config.silence_max }
    }
}
