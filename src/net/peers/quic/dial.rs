//! Opens QUIC connections and streams to the peers that are known to offer QUIC.
//!
//! This module runs on the control core's thread.

use std::cell::Cell;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_metadata::image::Endpoint;
use highwater_shards::ids::NodeId;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Connection};
use rustls::client::Resumption;
use tokio::sync::Mutex;
use tokio::time::Instant;

use super::accept::check_key;
use super::{ALPN, QuicEndpoint, channel, token};
use crate::auth::session::Keys;
use crate::auth::{
    Dialer, HELLO_LEN, HandshakeOutcome, PeerIdentity, Purpose, Secret, TlsCredential, VERDICT_LEN,
};
use crate::peers::dial::ReadyConnection;
use crate::peers::link::RpcLink;
use crate::peers::{PeersInner, handshake};
use crate::tls::SERVER_NAME;
use crate::{CallError, Class};

/// Maximum number of peers whose QUIC address and TLS state are cached. Peers announce their QUIC port in the TCP
/// handshake, so the next such handshake restores an evicted entry.
const ROUTES_MAX: usize = 1024;
/// Capacity of the TLS session cache for one peer.
const SESSIONS_MAX: usize = 16;
/// UDP is assumed to be blocked if opening a QUIC stream takes at least this long and then fails. This applies only to
/// peers that QUIC has never reached.
const BLOCKED_AFTER: Duration = Duration::from_millis(900);
/// How long new connections skip QUIC once UDP is considered blocked.
const BLOCKED_PAUSE: Duration = Duration::from_secs(60);

/// The address and TLS state for reaching one peer process over QUIC.
pub(super) struct QuicRoute {
    pub peer: PeerIdentity,
    run: Option<u64>,
    address: SocketAddr,
    credential: TlsCredential,
    /// The TLS settings, with the sessions that this node can resume.
    settings: ClientConfig,
    /// The latest connection to the peer. The lock is held while a stream is being opened, so that all streams share
    /// one connection.
    connection: Mutex<Option<Connection>>,
    has_worked: Cell<bool>,
    blocked_until: Cell<Option<Instant>>,
}

/// An attempt to open a stream. Dropping it records the outcome, so a cancelled attempt counts as a failure.
struct QuicAttempt<'a> {
    quic: &'a QuicEndpoint,
    route: &'a Rc<QuicRoute>,
    began: Instant,
    has_succeeded: bool,
}

impl Drop for QuicAttempt<'_> {
    fn drop(&mut self) {
        if self.has_succeeded {
            self.route.has_worked.set(true);
        } else if !self.route.has_worked.get() && self.began.elapsed() >= BLOCKED_AFTER {
            self.route.blocked_until.set(Some(Instant::now() + BLOCKED_PAUSE));
        } else {
            // The next handshake over TCP shows what has changed.
            self.quic.routes.borrow_mut().retain(|_, other| !Rc::ptr_eq(other, self.route));
        }
    }
}

impl PeersInner {
    /// Remembers how to reach a peer over QUIC, if the peer offered QUIC in its handshake over TCP. `at` is the peer's
    /// TCP endpoint.
    pub(in crate::peers) fn learn_route(&self, at: &Endpoint, ip: IpAddr, negotiated: &HandshakeOutcome) {
        let HandshakeOutcome { peer, params, .. } = *negotiated;
        let (Some(quic), Some(port), Some(credential)) = (self.quic.get(), params.quic_port, params.tls)
        else {
            return;
        };
        let Some(trust) = self.credentials().trust(credential, 0, Some(peer.node)) else { return };
        let mut routes = quic.routes.borrow_mut();
        let run = negotiated.peer_run();
        let is_same = |route: &QuicRoute| {
            (route.peer.node, route.peer.incarnation, route.run) == (peer.node, peer.incarnation, run)
        };
        // A route is to one process, and the name or the address may have passed to another.
        routes.retain(|(host, port), route| {
            is_same(route) || (route.peer.node != peer.node && (host, *port) != (&at.host, at.port))
        });
        if routes.len() >= ROUTES_MAX {
            routes.pop_first();
        }
        routes.entry((at.host.clone(), at.port)).or_insert_with(|| {
            let mut tls = trust.client(ALPN);
            tls.resumption = Resumption::in_memory_sessions(SESSIONS_MAX);
            tls.enable_early_data = true;
            let tls = QuicClientConfig::try_from(tls).expect("the provider has AES-128-GCM");
            let mut settings = ClientConfig::new(Arc::new(tls));
            settings.transport_config(Arc::clone(&quic.transport));
            Rc::new(QuicRoute {
                peer,
                run,
                address: SocketAddr::new(ip, port),
                credential,
                settings,
                connection: Mutex::default(),
                has_worked: Cell::new(false),
                blocked_until: Cell::new(None),
            })
        });
    }

    /// Forgets the routes to the processes of `node` whose numbers are `unwanted`. The next connection then begins over TCP,
    /// which resolves the host name again.
    pub(in crate::peers) fn forget_routes(&self, node: NodeId, unwanted: impl Fn(Option<u64>) -> bool) {
        if let Some(quic) = self.quic.get() {
            quic.routes.borrow_mut().retain(|_, route| route.peer.node != node || !unwanted(route.run));
        }
    }

    /// Opens a QUIC stream. Returns `None` if the peer is not known to offer QUIC, or if UDP to the peer seems blocked.
    ///
    /// The frames in `early` are sent without waiting for the peer's answer to the node handshake. If possible, they go
    /// out as 0-RTT data, before the TLS handshake completes.
    pub(in crate::peers) async fn connect_quic(
        &self,
        at: &Endpoint,
        to: Option<NodeId>,
        early: Option<&[u8]>,
    ) -> Option<io::Result<ReadyConnection>> {
        let quic = self.quic.get()?;
        let route = Rc::clone(quic.routes.borrow().get(&(at.host.clone(), at.port))?);
        let began = Instant::now();
        if route.blocked_until.get().is_some_and(|until| began < until) {
            return None;
        }
        let mut attempt = QuicAttempt { quic, route: &route, began, has_succeeded: false };
        // The limit leaves the caller time for TCP.
        let opened = tokio::time::timeout(
            self.with_dial_slack(self.config.connect_timeout) / 3,
            self.open(quic, &route, to, early),
        );
        let opened = opened.await.unwrap_or_else(|late| Err(late.into()));
        attempt.has_succeeded = opened.is_ok();
        drop(attempt);
        Some(opened)
    }

    async fn open(
        &self,
        quic: &QuicEndpoint,
        route: &QuicRoute,
        to: Option<NodeId>,
        early: Option<&[u8]>,
    ) -> io::Result<ReadyConnection> {
        let credentials = self.credentials();
        let secret = &credentials.secrets[0];
        let mut latest = route.connection.lock().await;
        let connection = match latest.clone().filter(|latest| latest.close_reason().is_none()) {
            Some(connection) => connection,
            None => quic.connect(route, secret, early.is_some()).await?,
        };
        let (mut send, mut receive) = connection.open_bi().await?;
        let mut dialer =
            Dialer::new(self.me.get(), to, Purpose::Calls, &handshake::nonce()?).offering(credentials.offer);
        let proof = dialer.prove_over_quic(secret);
        send.write_all(&[&dialer.hello()[..], &proof, early.unwrap_or_default()].concat()).await?;
        let (mut hello, mut verdict) = ([0; HELLO_LEN], [0; VERDICT_LEN]);
        receive.read_exact(&mut hello).await.map_err(io::Error::other)?;
        receive.read_exact(&mut verdict).await.map_err(io::Error::other)?;
        dialer.read_peer_hello(&hello).map_err(io::Error::other)?;
        let (negotiated, _) =
            dialer.finish(secret, &verdict, &|node| self.known(node)).map_err(io::Error::other)?;
        check_key(&credentials, &connection, &negotiated)?;
        if let Some(why) = negotiated.why() {
            return Err(io::Error::other(why));
        }
        let mut dialed = quic.dialed.borrow_mut();
        dialed.retain(|(_, other)| {
            other.close_reason().is_none() && other.stable_id() != connection.stable_id()
        });
        dialed.push((negotiated.peer, connection.clone()));
        // The TLS handshake is complete now, so streams that share the connection carry no 0-RTT data.
        *latest = Some(connection);
        Ok(ReadyConnection {
            channel: channel(send, receive),
            peer: negotiated.peer,
            run: negotiated.peer_run(),
            address: route.address,
        })
    }

    /// Sends a call as 0-RTT data, if `kind` is listed in `early_kinds`. If this returns `None`, the caller must send
    /// the call the usual way, without 0-RTT.
    pub(in crate::peers) async fn call_early(
        &self,
        at: &Endpoint,
        class: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Option<Result<(PeerIdentity, Bytes), CallError>> {
        self.quic.get().filter(|quic| quic.early_kinds.contains(&kind))?;
        let (link, peer) = (RpcLink::new(&self.config, Rc::default()), Cell::new(None));
        let carry = async {
            let mut frames = Vec::new();
            link.pipe.outbox.borrow_mut().fill(&mut Keys::untagged().send, &mut frames);
            if let Some(Ok(connected)) = self.connect_quic(at, None, Some(&frames)).await {
                peer.set(Some(connected.peer));
                link.run(connected.channel, self.dialer_keepalive()).await;
            }
        };
        tokio::select! {
            // The call is polled first, so that it is in the outbox when `carry` begins.
            biased;
            answer = link.call(class, kind, body, deadline) => peer.get().map(|peer| Ok((peer, answer?))),
            () = carry => None,
        }
    }
}

impl QuicEndpoint {
    /// Opens a connection. If `is_early` is set and a session can be resumed, this returns before the TLS handshake
    /// completes (0-RTT).
    async fn connect(&self, route: &QuicRoute, secret: &Secret, is_early: bool) -> io::Result<Connection> {
        let id = token::seal(secret, route.credential, &handshake::nonce()?);
        let mut settings = route.settings.clone();
        settings.initial_dst_cid_provider(Arc::new(move || id));
        let connecting =
            self.endpoint.connect_with(settings, route.address, SERVER_NAME).map_err(io::Error::other)?;
        let resumed = if is_early { connecting.into_0rtt() } else { Err(connecting) };
        match resumed {
            Ok((connection, _)) => Ok(connection),
            Err(connecting) => Ok(connecting.await?),
        }
    }
}
