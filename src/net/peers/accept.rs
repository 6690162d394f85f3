//! Accepts connections from other nodes and answers the calls on them. Limits the number of both unauthenticated and
//! authenticated connections.
//!
//! This code runs on the control core's thread. An unauthenticated connection costs only a task of a few hundred bytes,
//! and has no timer of its own. At the limit for unauthenticated connections, a new connection evicts the oldest.
//! Authenticated connections have a separate limit.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::reactor::clock;
use highwater_shards::reactor::tls::Tls;
use highwater_shards::time::LogLimit;
use litemap::LiteMap;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc::error::TrySendError;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::channel::RpcChannel;
use super::connection::{self, Keepalive, MessageHandler, SendPipe};
use super::handshake;
use super::{BAD_TLS, PeersInner};
use crate::auth::{Acceptor, HandshakeError, HandshakeOutcome, PeerIdentity, Purpose, Refusal};
use crate::frame::{FrameType, RpcFrameError, RpcFrameHeader, RpcMessage};
use crate::outbox::QueuedMessage;
use crate::refusals::RefusedAddress;
use crate::stats::add;
use crate::{BODY_MAX, Class, Incoming, REFUSAL_MAX};

/// How long to wait after `accept` fails. Such a failure usually means that no file descriptors are left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

const TOO_MANY_CALLS: &str = "the node has too many calls to answer; try again later";

/// This node's inbound connections.
#[derive(Default)]
pub(super) struct InboundConnections {
    next: u64,
    /// The connections that are not authenticated yet, keyed by an id that increases with each new connection.
    pub(super) unproven: BTreeMap<u64, UnauthenticatedConnection>,
    proven: LiteMap<u64, AuthenticatedConnection>,
    by_address: BTreeMap<IpAddr, ConnectionCounts>,
}

pub(super) struct UnauthenticatedConnection {
    from: IpAddr,
    until: Instant,
    task: AbortHandle,
}

struct AuthenticatedConnection {
    from: IpAddr,
    peer: PeerIdentity,
    task: AbortHandle,
}

#[derive(Clone, Copy, Default)]
struct ConnectionCounts {
    unproven: usize,
    proven: usize,
}

impl InboundConnections {
    /// Returns the connection counts as `(authenticated, unauthenticated)`.
    pub fn counts(&self) -> (u64, u64) {
        (self.proven.len() as u64, self.unproven.len() as u64)
    }

    /// Closes the connections of the peers for which `of` returns true.
    pub fn close(&mut self, of: impl Fn(&PeerIdentity) -> bool) {
        let closed: Vec<u64> = self.proven.iter().filter(|(_, p)| of(&p.peer)).map(|(id, _)| *id).collect();
        for id in closed {
            self.remove_proven(id);
        }
    }

    pub fn close_all(&mut self) {
        self.close(|_| true);
        while let Some((&id, _)) = self.unproven.first_key_value() {
            self.remove_unproven(id);
        }
    }

    fn count(&self, from: IpAddr) -> ConnectionCounts {
        self.by_address.get(&from).copied().unwrap_or_default()
    }

    fn recount(&mut self, from: IpAddr, change: impl FnOnce(&mut ConnectionCounts)) {
        let count = self.by_address.entry(from).or_default();
        change(count);
        if count.unproven == 0 && count.proven == 0 {
            self.by_address.remove(&from);
        }
    }

    /// Removes an unauthenticated connection, aborts its task, and returns the remote address. If the connection's own
    /// task calls this, the call must be the last thing that the task does.
    fn remove_unproven(&mut self, id: u64) -> Option<IpAddr> {
        let UnauthenticatedConnection { from, task, .. } = self.unproven.remove(&id)?;
        task.abort();
        self.recount(from, |count| count.unproven -= 1);
        Some(from)
    }

    fn remove_proven(&mut self, id: u64) {
        if let Some(AuthenticatedConnection { from, task, .. }) = self.proven.remove(&id) {
            task.abort();
            self.recount(from, |count| count.proven -= 1);
        }
    }

    /// Returns the oldest unauthenticated connection from the address `of`, or from any address if `of` is `None`.
    fn oldest(&self, of: Option<IpAddr>) -> Option<u64> {
        self.unproven.iter().find(|(_, u)| of.is_none_or(|of| of == u.from)).map(|(id, _)| *id)
    }
}

/// Accepts connections until the task is aborted.
pub(super) async fn serve(inner: Rc<PeersInner>, listener: TcpListener) {
    let mut failure = LogLimit::default();
    loop {
        let overdue = inner.inbound.borrow().unproven.first_key_value().map(|(id, u)| (*id, u.until));
        let too_late = async {
            match overdue {
                Some((id, until)) => {
                    tokio::time::sleep_until(until).await;
                    id
                }
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            id = too_late => inner.evict(Some(id), "handshake timeout", "it did not authenticate in time"),
            accepted = listener.accept() => match accepted {
                Ok((stream, from)) => inner.start_handshake(stream, from.ip().to_canonical()),
                Err(error) => {
                    if failure.is_due(clock::now()) {
                        tracing::warn!(%error, "cannot accept connections from peers, retrying");
                    }
                    // Closing the oldest connection frees a file descriptor, which may be what is missing.
                    let oldest = inner.inbound.borrow().oldest(None);
                    inner.evict(oldest, "no file descriptor", "this process has no file descriptors left");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            },
        }
    }
}

impl PeersInner {
    fn start_handshake(self: &Rc<Self>, stream: TcpStream, from: IpAddr) {
        let limits = &self.config.limits;
        let crowded = |limit| format!("{limit} connections wait for their handshake already");
        let count = self.inbound.borrow().count(from);
        if count.unproven >= limits.unproven_per_address_max {
            let oldest = self.inbound.borrow().oldest(Some(from));
            self.evict(oldest, "crowded out", &crowded(limits.unproven_per_address_max));
        } else if self.inbound.borrow().unproven.len() >= limits.unproven_max {
            let oldest = self.inbound.borrow().oldest(None);
            self.evict(oldest, "crowded out", &crowded(limits.unproven_max));
        }
        let mut inbound = self.inbound.borrow_mut();
        let id = inbound.next;
        inbound.next += 1;
        let task = tokio::task::spawn_local(greet(Rc::clone(self), stream, from, id)).abort_handle();
        let until = Instant::now() + self.config.handshake_timeout;
        inbound.unproven.insert(id, UnauthenticatedConnection { from, until, task });
        inbound.recount(from, |count| count.unproven += 1);
    }

    fn evict(&self, unproven: Option<u64>, reason: &'static str, why: &str) {
        let evicted = unproven.and_then(|id| self.inbound.borrow_mut().remove_unproven(id));
        if let Some(from) = evicted {
            self.note_inbound(from, reason, why);
        }
    }

    pub(super) fn note_inbound(&self, from: IpAddr, reason: &'static str, why: &str) {
        self.note_refusal(RefusedAddress::Inbound(from), reason, &format!("from {from}: {why}"));
    }

    /// Returns the reason to refuse a new connection, if there is one. Checks only conditions that do not depend on the
    /// peer's identity, such as connection limits.
    pub(super) fn reason_to_refuse(&self, from: IpAddr, purpose: Purpose) -> Option<Refusal> {
        match purpose {
            Purpose::Stream { to, .. } => return self.stream_refusal(to),
            Purpose::Kafka => return self.kafka_refusal(),
            Purpose::Calls => {}
        }
        let inbound = self.inbound.borrow();
        let limits = &self.config.limits;
        let has_room = inbound.proven.len() < limits.inbound_max
            && inbound.count(from).proven < limits.inbound_per_address_max;
        (!has_room).then_some(Refusal::TooManyConnections)
    }

    /// Handles the outcome of an inbound handshake, and returns whether both ends accept the connection. A refusal is
    /// counted in the metrics. An accepted connection ends this node's reconnect backoff for the peer.
    pub(super) fn on_handshake_done(&self, from: IpAddr, negotiated: &HandshakeOutcome) -> bool {
        self.report_if_foreign(from, negotiated);
        match (negotiated.refusal, negotiated.why()) {
            (Some(refusal), Some(why)) if refusal.is_passing() => {
                self.count_refusal(refusal.name(), &format!("from {from}: {why}"));
            }
            (Some(refusal), Some(why)) => self.note_inbound(from, refusal.name(), &why),
            _ => {
                for ((node, _), link_task) in &*self.links.borrow() {
                    if *node == negotiated.peer.node {
                        link_task.link.end_backoff();
                    }
                }
            }
        }
        negotiated.refusal.is_none()
    }

    /// Spawns a task that serves an authenticated peer. The task waits for `channel`, and then answers the peer's RPCs.
    pub(super) fn admit(
        self: &Rc<Self>,
        from: IpAddr,
        (peer, run): (PeerIdentity, Option<u64>),
        channel: impl Future<Output = io::Result<RpcChannel>> + 'static,
    ) {
        let mut inbound = self.inbound.borrow_mut();
        let (id, inner) = (inbound.next, Rc::clone(self));
        inbound.next += 1;
        let task = tokio::task::spawn_local(async move {
            let channel = tokio::time::timeout(inner.config.handshake_timeout, channel).await;
            match channel.unwrap_or_else(|late| Err(late.into())) {
                Ok(channel) => answer(&inner, channel, from, peer, run).await,
                Err(error) if error.kind() != io::ErrorKind::InvalidData => {
                    inner.count_refusal(HandshakeError::Unfinished.name(), &format!("from {from}: {error}"));
                }
                Err(error) => {
                    let why = format!("the TLS handshake with node {} failed: {error}", peer.node);
                    inner.note_inbound(from, BAD_TLS, &why);
                }
            }
            inner.inbound.borrow_mut().remove_proven(id);
        });
        inbound.proven.insert(id, AuthenticatedConnection { from, peer, task: task.abort_handle() });
        inbound.recount(from, |count| count.proven += 1);
    }
}

/// Runs the handshake with an unknown peer. This function's future must stay small, because every unauthenticated
/// connection holds one.
async fn greet(inner: Rc<PeersInner>, mut stream: TcpStream, from: IpAddr, id: u64) {
    let credentials = inner.credentials();
    let hear = |hello: &_| {
        // The nonce is drawn only now, so that a connection without a hello costs no entropy.
        let nonce = handshake::nonce().map_err(|_| HandshakeError::Unfinished)?;
        Ok(Acceptor::new(&inner.me.get(), hello, &nonce)?.offering(credentials.offer))
    };
    let judge = |acceptor: &Acceptor, proof: &_| {
        let reason_to_refuse = inner.reason_to_refuse(from, acceptor.purpose());
        credentials
            .verdict(|secret| acceptor.verdict(secret, proof, &inner.knows_of(acceptor), reason_to_refuse))
    };
    let result = handshake::accept(&mut stream, hear, judge).await;
    match result {
        Err(error) => inner.note_inbound(from, error.name(), &error.to_string()),
        Ok(negotiated) => {
            if inner.on_handshake_done(from, &negotiated) {
                welcome(&inner, stream, from, credentials.tls(&negotiated), *negotiated);
            }
        }
    }
    // This comes last, because it aborts the current task.
    inner.inbound.borrow_mut().remove_unproven(id);
}

fn welcome(
    inner: &Rc<PeersInner>,
    stream: TcpStream,
    from: IpAddr,
    tls: Option<Tls>,
    negotiated: HandshakeOutcome,
) {
    if let Err(error) = inner.set_up(&stream, negotiated.purpose, false) {
        return tracing::debug!(%from, "a peer's connection broke right after its handshake: {error}");
    }
    match negotiated.purpose {
        Purpose::Calls => inner.admit(
            from,
            (negotiated.peer, negotiated.peer_run()),
            RpcChannel::over_tcp(stream, tls, negotiated.keys),
        ),
        Purpose::Stream { .. } | Purpose::Kafka => inner.vet(stream, from, negotiated, tls),
    }
}

/// Answers a peer's calls until its connection ends.
async fn answer(
    inner: &Rc<PeersInner>,
    channel: RpcChannel,
    from: IpAddr,
    peer: PeerIdentity,
    run: Option<u64>,
) {
    let node = peer.node;
    let counters = inner.counters_of(node);
    let pipe = Rc::new(SendPipe::new(inner.config.limits.queued_bytes_max));
    let mut answerer = ServerEnd {
        peer: Rc::new(peer),
        run,
        pipe: Rc::clone(&pipe),
        open: [const { Cell::new(0) }; 3].into(),
        reservations: Default::default(),
        early_kinds: channel.early_kinds,
        inner: Rc::clone(inner),
    };
    let liveness = Keepalive { ping_after: None, silence_max: inner.config.silence_max * 2 };
    let ended = connection::run(channel, &pipe, &counters, liveness, &mut answerer).await;
    tracing::debug!(peer = %node, "connection from a peer ended: {ended}");
    if let Some(reason) = ended.violation() {
        inner.note_inbound(from, reason, &format!("node {node}: {ended}"));
    }
}

/// A memory reservation for one incoming request. The reserved bytes count against this node's limit for unanswered
/// requests. Dropping the reservation releases the bytes.
struct IncomingReservation {
    bytes: usize,
    of: Rc<Cell<usize>>,
}

impl Drop for IncomingReservation {
    fn drop(&mut self) {
        self.of.set(self.of.get() - self.bytes);
    }
}

/// The server end of a connection.
struct ServerEnd {
    inner: Rc<PeersInner>,
    peer: Rc<PeerIdentity>,
    run: Option<u64>,
    pipe: Rc<SendPipe>,
    /// Number of pending calls in each class, indexed by [`Class`].
    open: Rc<[Cell<usize>; 3]>,
    /// The memory reservation ([`IncomingReservation`]) of each partly received request, indexed by [`Class`].
    reservations: [Option<IncomingReservation>; 3],
    /// The RPC types to accept, or `None` to accept all. See [`RpcChannel::early_kinds`].
    early_kinds: Option<&'static [u16]>,
}

impl MessageHandler for ServerEnd {
    fn wanted(&mut self, header: &RpcFrameHeader) -> bool {
        let limits = &self.inner.config.limits;
        let held = &self.inner.incoming_bytes;
        let class = header.class as usize;
        let room = held.get() + header.body_len <= limits.incoming_bytes_max
            && self.open[class].get() < limits.calls_max;
        if room && header.what == FrameType::Call {
            held.set(held.get() + header.body_len);
            self.reservations[class] =
                Some(IncomingReservation { bytes: header.body_len, of: Rc::clone(held) });
        }
        room
    }

    fn on_message(&mut self, message: RpcMessage) -> Result<(), RpcFrameError> {
        let RpcMessage { what: FrameType::Call, class, kind, call, body } = message else {
            return Err(RpcFrameError::Unknown);
        };
        let charge = self.reservations[class as usize].take();
        let refuse = |why: &str| put(&self.pipe, class, kind, call, Err(why.to_owned()));
        let Some(body) = body else {
            refuse(TOO_MANY_CALLS);
            return Ok(());
        };
        if let Some(kinds) = self.early_kinds {
            if !kinds.contains(&kind) {
                refuse("this call must not be sent as 0-RTT data");
                return Ok(());
            }
            add(&self.inner.counters_of(self.peer.node).early_calls, 1);
        }
        let pipe: Weak<SendPipe> = Rc::downgrade(&self.pipe);
        let open = Rc::clone(&self.open);
        open[class as usize].set(open[class as usize].get() + 1);
        let reply = Box::new(move |answer| {
            drop(charge);
            open[class as usize].set(open[class as usize].get() - 1);
            // If the connection has ended, nobody waits for the answer.
            if let Some(pipe) = pipe.upgrade() {
                put(&pipe, class, kind, call, answer);
            }
        });
        let peer = Some(Rc::clone(&self.peer));
        let incoming = Incoming { from: self.peer.node, kind, body, peer, run: self.run, reply: Some(reply) };
        match self.inner.incoming.try_send(incoming) {
            Ok(()) => {}
            Err(TrySendError::Full(incoming)) => incoming.refuse(TOO_MANY_CALLS),
            Err(TrySendError::Closed(incoming)) => incoming.refuse("the node is stopping"),
        }
        Ok(())
    }

    fn is_idle(&self) -> bool {
        false
    }
}

/// Sends the response to a call, or the reason for its refusal.
fn put(pipe: &SendPipe, class: Class, kind: u16, call: u64, answer: Result<Bytes, String>) {
    let refusal = |why: &str| {
        let end = (0..=why.len().min(REFUSAL_MAX)).rfind(|end| why.is_char_boundary(*end)).unwrap_or(0);
        let body = Bytes::copy_from_slice(&why.as_bytes()[..end]);
        QueuedMessage { what: FrameType::Refusal, class, kind, call, body }
    };
    let outgoing = match answer {
        Ok(body) if body.len() > BODY_MAX => refusal("the answer is too large"),
        Ok(body) => QueuedMessage { what: FrameType::Answer, class, kind, call, body },
        Err(why) => refusal(&why),
    };
    let mut outbox = pipe.outbox.borrow_mut();
    let put = outbox
        .push(outgoing)
        .or_else(|_| outbox.push(refusal("the caller does not read the earlier answers")));
    if put.is_err() {
        pipe.overrun.set(true);
    }
    pipe.wakeup.notify_one();
}
