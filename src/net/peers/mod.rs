//! This module manages this node's connections to its peers. It holds the peers' addresses, a [`RpcLink`] for each
//! outbound RPC connection, and the listener for inbound connections.
//!
//! This code runs on the control core's thread, inside a `LocalSet`; nothing in here is `Send`.
//!
//! An RPC connection carries calls only from the node that opened it. By default, a node opens two connections to each
//! peer: one for urgent and append calls, and one for bulk calls. Snapshots are bulk calls, so they do not delay
//! heartbeats. [`Options`] can change the number of connections. With QUIC, there is one connection, with a separate
//! QUIC stream for each priority class.
//!
//! A connection can also be a byte stream between two shards. Its socket is handed to the local shard after the
//! handshake ([`streams`]).

mod accept;
mod bind;
mod channel;
mod config;
mod connection;
mod credentials;
mod dial;
mod foreign;
mod handshake;
mod kafka;
mod link;
mod ports;
mod processes;
#[cfg(feature = "quic")]
pub mod quic;
mod streams;
mod tcp;
#[cfg(test)]
mod tests;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::ids::NodeId;
use highwater_shards::round_trip;
use litemap::LiteMap;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::SeedableRng;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::auth::{Acceptor, ClusterId, DiskId, KnownPeer, PeerIdentity, Purpose, Secret};
use super::refusals::{RefusalLog, RefusedAddress};
use super::stats::{NetStats, OpenConnectionGuard, PeerCounters, add};
use super::{CallError, Class, Incoming, Network};
use accept::InboundConnections;
use connection::{DisconnectReason, Keepalive};
use credentials::NodeCredentials;
use dial::ReadyConnection;
use highwater_metadata::image::Endpoint;
use link::RpcLink;
use streams::StreamRegistry;

pub use config::{Config, Limits, Options};
#[doc(hidden)]
pub use foreign::ForeignMember;
#[cfg_attr(not(internals), doc(hidden))]
pub use kafka::{Blocking, KafkaStream};
pub use link::Backoff;
#[doc(hidden)]
pub use processes::{Applicant, Visited};
#[cfg_attr(not(internals), doc(hidden))]
pub use streams::{ACCEPTED_MAX, Registration, Stream};

/// Maximum number of peers for which statistics are kept. Real clusters are smaller. Without this limit,
/// anyone who knows the cluster secret could exhaust memory with made-up node ids.
const PEERS_WITH_STATS_MAX: usize = 1024;

/// The metrics label for a connection that was closed because of an invalid frame.
const BAD_FRAME: &str = "bad frame";
/// The metrics label for a connection whose TLS handshake or records were invalid.
const BAD_TLS: &str = "bad tls";

/// The connections of this node with all of its peers. A clone is another handle to them.
#[derive(Clone)]
pub struct Peers {
    inner: Rc<PeersInner>,
}

struct PeersInner {
    config: Config,
    options: Options,
    credentials: RefCell<Rc<NodeCredentials>>,
    #[cfg(feature = "quic")]
    quic: std::cell::OnceCell<quic::QuicEndpoint>,
    me: Cell<PeerIdentity>,
    addresses: RefCell<LiteMap<NodeId, Endpoint>>,
    /// The id of each node's data directory, according to the cluster metadata. A node that presents another id is
    /// refused.
    disks: RefCell<LiteMap<NodeId, DiskId>>,
    /// See [`Peers::doubt_disks`].
    doubts_disks: Cell<bool>,
    /// The outbound RPC links, keyed by peer and priority class. A link that several classes share is stored once,
    /// under the most urgent of them. For example, a link for `Urgent` and `Append` calls is stored under `Urgent`.
    links: RefCell<LiteMap<(NodeId, Class), LinkTask>>,
    inbound: RefCell<InboundConnections>,
    streams: RefCell<StreamRegistry>,
    kafka: RefCell<Option<mpsc::Sender<KafkaStream>>>,
    /// Takes the nodes whose ports are closed.
    closed_ports: RefCell<Option<mpsc::Sender<NodeId>>>,
    foreign_members: RefCell<Option<mpsc::Sender<ForeignMember>>>,
    applicants: RefCell<Option<mpsc::Sender<Applicant>>>,
    /// See [`Peers::avoid`].
    avoided: RefCell<Vec<Endpoint>>,
    incoming: mpsc::Sender<Incoming>,
    incoming_bytes: Rc<Cell<usize>>,
    one_offs: Cell<u64>,
    /// See [`Peers::set_slack`].
    slack: Cell<Option<Duration>>,
    counters: RefCell<LiteMap<NodeId, Rc<PeerCounters>>>,
    refusals: RefCell<RefusalLog>,
    random: RefCell<Xoshiro256PlusPlus>,
    started: Instant,
    accept_task: Cell<Option<AbortHandle>>,
}

/// An outbound link to a peer, and the background task that connects and reconnects it.
struct LinkTask {
    link: Rc<RpcLink>,
    task: AbortHandle,
}

impl Peers {
    /// Does the same as [`Self::start_with`], but never encrypts.
    pub fn start(
        config: Config,
        secret: Secret,
        me: PeerIdentity,
        listener: Option<TcpListener>,
    ) -> (Self, mpsc::Receiver<Incoming>) {
        Self::start_with(config, Options { encryption: None, ..Options::default() }, secret, me, listener)
    }

    /// Starts to accept connections, with tasks on the current `LocalSet`. Calls from other nodes arrive on the
    /// returned channel. Without a listener, this node can make calls but not receive them.
    ///
    /// # Panics
    /// When `options` ask for encryption in a build without the feature `tls`.
    pub fn start_with(
        config: Config,
        mut options: Options,
        secret: Secret,
        me: PeerIdentity,
        listener: Option<TcpListener>,
    ) -> (Self, mpsc::Receiver<Incoming>) {
        assert!(cfg!(feature = "tls") || options.encryption.is_none(), "encryption needs the feature `tls`");
        let (incoming, receiver) = mpsc::channel(config.limits.incoming_max);
        let next = options.next_secret.take();
        let inner = Rc::new(PeersInner {
            options,
            credentials: RefCell::default(),
            #[cfg(feature = "quic")]
            quic: std::cell::OnceCell::new(),
            me: Cell::new(me),
            addresses: RefCell::default(),
            disks: RefCell::default(),
            doubts_disks: Cell::new(false),
            links: RefCell::default(),
            inbound: RefCell::default(),
            streams: RefCell::default(),
            kafka: RefCell::default(),
            closed_ports: RefCell::default(),
            foreign_members: RefCell::default(),
            applicants: RefCell::default(),
            avoided: RefCell::default(),
            incoming,
            incoming_bytes: Rc::default(),
            one_offs: Cell::new(0),
            slack: Cell::new(None),
            counters: RefCell::default(),
            refusals: RefCell::default(),
            random: RefCell::new(Xoshiro256PlusPlus::seed_from_u64(config.seed)),
            started: Instant::now(),
            accept_task: Cell::new(None),
            config,
        });
        if let Some(listener) = listener {
            let accept_task = tokio::task::spawn_local(accept::serve(Rc::clone(&inner), listener));
            inner.accept_task.set(Some(accept_task.abort_handle()));
        }
        inner.change_credentials(|credentials| credentials.offer.encryption = inner.options.encryption);
        let peers = Self { inner };
        peers.set_secrets(secret, next);
        (peers, receiver)
    }

    /// Sets the address of a peer. If it has changed, calls in flight to the old address fail.
    pub fn set_peer(&self, node: NodeId, at: Endpoint) {
        let before = self.inner.addresses.borrow_mut().insert(node, at.clone());
        if before.is_some_and(|before| before != at) {
            self.inner.close_links(|of, _| of == node, "the address of the node has changed");
        }
    }

    /// Forgets a peer's address and counters, and closes this node's outbound RPC connections to it. Calls in flight
    /// fail.
    pub fn remove_peer(&self, node: NodeId) {
        self.inner.addresses.borrow_mut().remove(&node);
        self.inner.close_links(|of, _| of == node, "the node was removed");
        self.inner.counters.borrow_mut().remove(&node);
    }

    /// Sets a node's expected disk id. A peer with this node id but another disk is refused,
    /// and its connections are closed.
    pub fn set_disk(&self, node: NodeId, disk: DiskId) {
        if self.inner.disks.borrow_mut().insert(node, disk) != Some(disk) {
            let is_other = |link: &RpcLink| link.disk.get().is_some_and(|its| its != disk);
            self.inner.close_links(|of, link| of == node && is_other(link), "the node has another disk");
            self.inner.inbound.borrow_mut().close(|peer| peer.node == node && peer.disk != disk);
        }
    }

    /// While `doubts` holds, takes calls from a node of this cluster whatever its disk is. It may be a leader whose
    /// replacement this node has missed. This node's own calls still go only to the expected disks.
    #[doc(hidden)]
    pub fn doubt_disks(&self, doubts: bool) {
        if self.inner.doubts_disks.replace(doubts) && !doubts {
            let disks = self.inner.disks.borrow();
            let is_other = |peer: &PeerIdentity| disks.get(&peer.node).is_some_and(|disk| *disk != peer.disk);
            self.inner.inbound.borrow_mut().close(is_other);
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

    /// Lengthens all deadlines for far peers, by `slack` for each answer. Until the next call of this method, the slack
    /// also rises with the time that a new connection takes, since a node that starts has measured nothing else.
    #[doc(hidden)]
    pub fn set_slack(&self, slack: Duration) {
        self.inner.slack.set(Some(slack));
    }

    /// Returns the identity that this node presents in handshakes.
    pub fn me(&self) -> PeerIdentity {
        self.inner.me.get()
    }

    /// Connects to `at`, runs the mutual authentication, and returns the identity of the node there.
    pub async fn probe(&self, at: &Endpoint, deadline: Duration) -> Result<PeerIdentity, CallError> {
        let deadline = self.inner.with_dial_slack(deadline);
        let probe = async {
            let _one = self.inner.one_off()?;
            Ok(self.inner.connect(at, None).await.map_err(|e| self.inner.dial_failure(at, &e))?.peer)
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
        let deadline = self.inner.with_dial_slack(deadline);
        let call = async {
            let inner = &self.inner;
            let _one = inner.one_off()?;
            #[cfg(feature = "quic")]
            if let Some(answer) = inner.call_early(at, class, kind, body.clone(), deadline).await {
                return answer;
            }
            let connection = inner.connect(at, None).await.map_err(|e| inner.dial_failure(at, &e))?;
            inner.call_once(connection, class, kind, body, deadline).await
        };
        tokio::time::timeout(deadline, call).await.unwrap_or(Err(CallError::TimedOut))
    }

    /// Like [`Self::call_endpoint`], for a node that is probably down. TCP finds a closed port at once, where QUIC waits
    /// for a timeout.
    #[doc(hidden)]
    pub async fn call_over_tcp(
        &self,
        at: &Endpoint,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<(PeerIdentity, Bytes), CallError> {
        let deadline = self.inner.with_dial_slack(deadline);
        let call = async {
            let inner = &self.inner;
            let _one = inner.one_off()?;
            let connection = inner.connect_tcp(at, None).await.map_err(|e| inner.dial_failure(at, &e))?;
            inner.call_once(connection, Class::Urgent, kind, body, deadline).await
        };
        tokio::time::timeout(deadline, call).await.unwrap_or(Err(CallError::TimedOut))
    }

    /// Closes all connections, fails the calls in flight, and stops listening.
    pub fn close(&self) {
        if let Some(accept_task) = self.inner.accept_task.take() {
            accept_task.abort();
        }
        self.inner.addresses.borrow_mut().clear();
        self.inner.close_links(|_, _| true, "this node is stopping");
        self.inner.refuse_streams();
        self.inner.kafka.take();
        #[cfg(feature = "quic")]
        if let Some(quic) = self.inner.quic.get() {
            quic.close();
        }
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
            .link(to, class)
            .ok_or_else(|| CallError::Unreachable(format!("no address of node {to} is known")))?;
        let slack = round_trip::slack_for_bytes(self.inner.slack.get().unwrap_or_default(), body.len());
        let deadline =
            if link.disk.get().is_some() { deadline } else { self.inner.with_dial_slack(deadline) };
        link.call(class, kind, body, deadline.saturating_add(slack)).await
    }
}

impl PeersInner {
    /// Lengthens a time limit that covers the several round trips of a new connection.
    fn with_dial_slack(&self, limit: Duration) -> Duration {
        limit.saturating_add(3 * self.slack.get().unwrap_or_default())
    }

    fn link(self: &Rc<Self>, to: NodeId, class: Class) -> Option<Rc<RpcLink>> {
        let has_quic = self.credentials.borrow().offer.quic_port.is_some();
        let lane = if has_quic { class } else { self.options.lane(class) };
        if let Some(link_task) = self.links.borrow().get(&(to, lane)) {
            return Some(Rc::clone(&link_task.link));
        }
        let at = self.addresses.borrow().get(&to)?.clone();
        let link = Rc::new(RpcLink::new(&self.config, self.counters_of(to)));
        let task = tokio::task::spawn_local(Rc::clone(self).connect_on_demand(to, at, Rc::clone(&link)));
        self.links
            .borrow_mut()
            .insert((to, lane), LinkTask { link: Rc::clone(&link), task: task.abort_handle() });
        Some(link)
    }

    async fn call_once(
        &self,
        ReadyConnection { channel, peer, .. }: ReadyConnection,
        class: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<(PeerIdentity, Bytes), CallError> {
        let link = RpcLink::new(&self.config, Rc::default());
        tokio::select! {
            biased;
            answer = link.call(class, kind, body, deadline) => answer.map(|answer| (peer, answer)),
            ended = link.run(channel, self.dialer_keepalive()) => Err(CallError::Unreachable(ended.to_string())),
        }
    }

    fn close_links(&self, of: impl Fn(NodeId, &RpcLink) -> bool, why: &str) {
        let closes = |((node, _), link_task): (&(NodeId, Class), &LinkTask)| of(*node, &link_task.link);
        let closed: Vec<_> =
            self.links.borrow().iter().filter(|entry| closes(*entry)).map(|(at, _)| *at).collect();
        for at in closed {
            let link_task = self.links.borrow_mut().remove(&at);
            if let Some(LinkTask { link, task }) = link_task {
                task.abort();
                link.fail_all(why);
            }
        }
    }

    /// Opens a connection whenever the link has something to send but is not connected.
    async fn connect_on_demand(self: Rc<Self>, to: NodeId, at: Endpoint, link: Rc<RpcLink>) {
        let mut was_linked = false;
        let mut early = None;
        loop {
            let connected = match early.take() {
                Some(connected) => Ok(connected),
                None => {
                    link.work().await;
                    self.connect(&at, Some(to)).await
                }
            };
            let vetted = async {
                let connected = connected?;
                // From here on, the link is closed as soon as another process counts.
                link.disk.set(Some(connected.peer.disk));
                link.run.set(connected.run);
                self.vet_dialed(connected.peer, connected.run).await.inspect_err(|_| link.disk.set(None))?;
                Ok(connected)
            };
            match vetted.await {
                Ok(ReadyConnection { channel, address, .. }) => {
                    if std::mem::replace(&mut was_linked, true) {
                        add(&link.counters.reconnects, 1);
                    }
                    let began = Instant::now();
                    let ended = link.run(channel, self.dialer_keepalive()).await;
                    link.disk.set(None);
                    let why = format!("node {to} at {address}: {ended}");
                    tracing::debug!("connection ended: {why}");
                    if let Some(reason) = ended.violation() {
                        self.note_refusal(RefusedAddress::Outbound(address), reason, &why);
                    }
                    if !matches!(ended, DisconnectReason::Idle) {
                        link.ended(
                            began.elapsed(),
                            &why,
                            &self.config.backoff,
                            &mut self.random.borrow_mut(),
                        );
                        if began.elapsed() >= link::STABLE_AFTER
                            && matches!(ended, DisconnectReason::Closed | DisconnectReason::Io(_))
                        {
                            early = self.probe_port(to, &at).await;
                        }
                    }
                }
                Err(error) => {
                    let why = format!("node {to} at {}:{}: {error}", at.host, at.port);
                    self.note_dial_failure(&why, &error);
                    link.failed(why, &self.config.backoff, &mut self.random.borrow_mut());
                }
            }
        }
    }

    /// Counts a transient refusal of a connection, and logs it at debug level only.
    fn count_refusal(&self, reason: &'static str, why: &str) {
        self.refusals.borrow_mut().count(reason);
        tracing::debug!("peer connection refused: {why}");
    }

    fn note_refusal(&self, who: RefusedAddress, reason: &'static str, why: &str) {
        if let Some(suppressed) = self.refusals.borrow_mut().note(self.started.elapsed(), who, reason) {
            tracing::warn!(suppressed, "peer connection refused: {why}");
        }
    }

    fn known(&self, node: NodeId) -> KnownPeer {
        KnownPeer { disk: self.disks.borrow().get(&node).copied(), registered: self.registered(node) }
    }

    /// Like [`Self::known`], for the node that has dialed `acceptor`.
    fn knows_of(&self, acceptor: &Acceptor) -> impl Fn(NodeId) -> KnownPeer {
        let is_member = acceptor.cluster().is_some() && acceptor.purpose() == Purpose::Calls;
        let doubts = self.doubts_disks.get() && is_member;
        move |node| {
            let known = self.known(node);
            KnownPeer { disk: known.disk.filter(|_| !doubts), ..known }
        }
    }

    fn counters_of(&self, node: NodeId) -> Rc<PeerCounters> {
        let mut counters = self.counters.borrow_mut();
        if counters.len() >= PEERS_WITH_STATS_MAX && !counters.contains_key(&node) {
            return Rc::default();
        }
        Rc::clone(counters.entry(node).or_default())
    }

    fn one_off(&self) -> Result<OpenConnectionGuard<'_>, CallError> {
        if self.one_offs.get() >= self.config.limits.one_off_max as u64 {
            return Err(CallError::Full);
        }
        Ok(OpenConnectionGuard::new(&self.one_offs))
    }

    fn dialer_keepalive(&self) -> Keepalive {
        Keepalive { ping_after: Some(self.config.ping_after), silence_max: self.config.silence_max }
    }
}
