//! All connections of one shard, to clients and to shards of other nodes. This module splits received bytes into frames
//! for the shard's logic (its *state machine*), sends the state machine's output, and closes connections.
//!
//! The connections belong to one shard core. A connection has at most one receive and one send in flight, and is freed
//! only when both have completed. So an operation never outlives the memory that it uses.
//!
//! Client connections come from the listeners. Peer connections lead to shards of other nodes. The control core dials
//! or accepts them, authenticates both ends, and hands them over ([`crate::reactor::handover`]). Peer connections have
//! their own connection limit and frame size limit. They have no idle timeout: the shards decide how long to keep a
//! silent connection, and TCP detects a dead host.
//!
//! This module does not interpret the content of frames, and sends only the state machine's output.

mod handshakes;
mod moving;

pub(super) use moving::DetachedSocket;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tracing::{debug, warn};

use super::buffers::RecvBuffers;
use super::conn::{
    PendingClose, RECORDS_SPARE_BYTES, RecvFailure, RecvInFlight, RecvOptions, RemoteKind, SocketConn,
    SocketEvent, address_of,
};
use super::pipes::{PART_BYTES_MIN, PipedWindows};
use super::receive_budget::ReceiveBudget;
use super::ring::{Completion, CompletionTag, Ring, SLOT_BITS, is_transient};
use super::send::SendQueue;
use super::tls::{TlsLayer, wipe_stack};
use crate::frame::{FrameAssembler, FrameError, foreign_protocol};
use crate::front::{CloseReason, Duplex, DuplexEvent};
use crate::ids::ConnId;
use crate::reactor::handover::AuthenticatedPeerConn;
use crate::reactor::permits::{DescriptorPermit, DescriptorPermits};
use crate::reactor::tls::{Tls, TlsSession};
use crate::shard::{ClientInput, PeerInput};
use crate::spares;
use crate::stream;
use crate::time::{Instant, LogLimit, TimerTable};
use handshakes::TlsHandshakes;

/// Limits of one shard's connections.
#[derive(Clone, Copy, Debug)]
pub struct LinkConfig {
    /// The size in bytes of the largest frame that a client may send.
    pub frame_bytes_max: u32,
    /// The largest number of client connections, at most 2^24. The
    /// shard closes further ones as soon as it has accepted them.
    pub connections_max: u32,
    /// The idle timeout of a client connection. Traffic in either direction resets it.
    pub connection_idle: Duration,
    /// The largest number of connections to shards of other nodes. The shard closes any excess connection at once.
    /// Allow two connections for each remote shard.
    pub peers_max: u32,
    /// The number of buffers that all receives of the shard share. It must be a power of two, and at most 32768.
    pub recv_buffers: u16,
    /// The size of each shared receive buffer.
    pub recv_buffer_bytes: u32,
}

impl Default for LinkConfig {
    fn default() -> Self {
        Self {
            frame_bytes_max: 100 * 1024 * 1024,
            connections_max: 10_000,
            connection_idle: Duration::from_secs(600),
            peers_max: 8192,
            recv_buffers: 64,
            recv_buffer_bytes: 16 * 1024,
        }
    }
}

/// How long a client may stall in the middle of a large request before it is disconnected. This limit applies only
/// while other requests wait for memory.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum number of spare buffers kept for reuse by single-shot receives.
const SPARE_MAX: usize = 64;

/// Small sends bypass io_uring if at most this many connections are active in an event loop iteration.
///
/// With few connections, a non-blocking system call per send gives lower latency. With many connections, one io_uring
/// submission for all sends is cheaper: by 5 to 10 % with 64 clients that each wait for a response.
const DIRECT_SEND_CONNECTIONS_MAX: usize = 4;

/// Placeholder address for an in-process client, which has no socket.
const NO_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The listener on which a client arrived.
#[derive(Clone, Copy)]
pub(super) struct ListenerOptions {
    pub listener: u8,
    /// Whether the client's bytes are passed on without being split into frames.
    pub is_raw: bool,
    pub has_tls: bool,
    pub duplex: Option<Duplex>,
}

struct ConnSlot {
    generation: u32,
    conn: Option<Box<SocketConn>>,
}

#[derive(Clone, Copy, Default, Debug)]
pub(super) struct LinkCounters {
    /// Client connections that were refused because there were too many.
    pub refused: u64,
    /// Peer connections that were refused, mostly because there were too many.
    pub peers_refused: u64,
    pub peers_opened: u64,
    pub peers_closed: u64,
    pub peer_bytes_received: u64,
    pub peer_bytes_sent: u64,
    /// How many receives failed because all shared receive buffers were in use.
    pub no_buffers: u64,
    /// How many receives wrote into a large frame's own buffer instead of an ordinary receive buffer.
    pub bulk: u64,
    /// How many sends transferred at least one byte.
    pub sends: u64,
    /// How many sends were submitted through io_uring.
    pub ring_sends: u64,
    /// How many TLS handshakes succeeded.
    pub tls_handshakes: u64,
    /// How many connections were closed for a TLS error or an invalid certificate.
    pub tls_failures: u64,
}

impl LinkCounters {
    fn sent(&mut self, conn: &SocketConn, bytes: usize) {
        self.sends += 1;
        if conn.remote_kind == RemoteKind::Peer {
            self.peer_bytes_sent += bytes as u64;
        }
    }
}

pub(super) struct ConnTable {
    config: LinkConfig,
    permits: Arc<DescriptorPermits>,
    /// The name of the protocol that clients should speak, for log messages.
    protocol: &'static str,
    /// Rate limits for the log messages about clients that use the wrong protocol. The key is the protocol that the
    /// client appears to speak.
    wrong_protocol_logs: BTreeMap<&'static str, LogLimit>,
    full: LogLimit,
    slots: Vec<ConnSlot>,
    free: Vec<u32>,
    buffers: Option<RecvBuffers>,
    spare: Vec<Box<[u8]>>,
    receive_budget: ReceiveBudget,
    /// Idle deadlines of client connections, by connection table index.
    idle: TimerTable<u32>,
    handshakes: TlsHandshakes,
    /// Table indexes of the connections that [`Self::flush`] has to handle.
    dirty: Vec<u32>,
    /// Events for the shard to handle, in order.
    pub events: Vec<SocketEvent>,
    pub counters: LinkCounters,
    pub pipes: PipedWindows,
}

impl ConnTable {
    pub fn new(
        config: LinkConfig,
        permits: Arc<DescriptorPermits>,
        protocol: &'static str,
        requests_bytes_max: usize,
        ring: &mut Ring,
    ) -> Self {
        assert!(config.connections_max <= 1 << SLOT_BITS, "a shard has at most 2^24 connections");
        let mut buffers = None;
        if ring.kernel.recv_multi {
            match RecvBuffers::register(ring, config.recv_buffers, config.recv_buffer_bytes as usize) {
                Ok(registered) => buffers = Some(registered),
                Err(error) => debug!(%error, "cannot register a buffer ring; using single receives"),
            }
        }
        Self {
            config,
            permits,
            protocol,
            wrong_protocol_logs: BTreeMap::new(),
            full: LogLimit::default(),
            slots: Vec::new(),
            free: Vec::new(),
            buffers,
            spare: Vec::new(),
            receive_budget: ReceiveBudget::new(requests_bytes_max),
            idle: TimerTable::default(),
            handshakes: TlsHandshakes::default(),
            dirty: Vec::new(),
            events: Vec::new(),
            counters: LinkCounters::default(),
            pipes: PipedWindows::default(),
        }
    }

    /// Returns the number of connections, including those that are being closed.
    pub fn open(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Returns the time at which [`Self::on_time`] must be called next.
    pub fn next(&self) -> Option<Instant> {
        self.idle.next().into_iter().chain(self.handshakes.next()).chain(self.pipes.next()).min()
    }

    /// Returns the number of connections to shards of other nodes, including those that are being closed.
    fn peers(&self) -> usize {
        let open = self.counters.peers_opened - self.counters.peers_closed;
        usize::try_from(open).expect("connections are bounded below 2^24")
    }

    /// Takes over the connection of a client.
    pub fn on_accepted(&mut self, now: Instant, at: ListenerOptions, socket: OwnedFd, peer: SocketAddr) {
        let begin = || match self.handshakes.listeners.get(&at.listener) {
            Some(settings) => Ok(TlsLayer::new(settings.tls.begin()?, Some(Arc::clone(settings)))),
            None => Err("its listener has no certificate yet".to_owned()),
        };
        match at.has_tls.then(begin).transpose() {
            Ok(tls) => self.add_client(now, at, socket, peer, tls),
            Err(why) => self.refuse(now, peer, &why),
        }
    }

    /// Takes over a connection on which another node sends client requests to this shard.
    pub fn adopt_client(&mut self, now: Instant, socket: OwnedFd, tls: Option<&Tls>) {
        let peer = address_of(&socket).unwrap_or(NO_ADDRESS);
        let at =
            ListenerOptions { listener: ConnId::NODES, is_raw: false, has_tls: tls.is_some(), duplex: None };
        match prepare(&socket, tls.map(Tls::begin)) {
            Ok(tls) => self.add_client(now, at, socket, peer, tls),
            Err(why) => self.refuse(now, peer, &why),
        }
    }

    fn refuse(&mut self, now: Instant, peer: SocketAddr, why: &str) {
        self.counters.refused += 1;
        if self.full.is_due(now) {
            warn!("refusing a client at {peer}: {why}");
        }
    }

    fn add_client(
        &mut self,
        now: Instant,
        at: ListenerOptions,
        socket: OwnedFd,
        peer: SocketAddr,
        tls: Option<Box<TlsLayer>>,
    ) {
        let ListenerOptions { listener, is_raw, duplex, .. } = at;
        let clients = self.open() - self.peers();
        let max = self.config.connections_max as usize;
        if clients >= max || self.open() >= 1 << SLOT_BITS {
            self.counters.refused += 1;
            if self.full.is_due(now) {
                warn!(
                    "a shard has reached its limit of {max} client connections; refusing new ones, now from {peer}"
                );
            }
            return;
        }
        let Some(permit) = self.permits.take() else {
            self.counters.refused += 1;
            return;
        };
        let frames = match is_raw {
            true => FrameAssembler::raw(),
            false => FrameAssembler::new(self.config.frame_bytes_max),
        };
        let (slot, conn) = self.put(now, socket, RemoteKind::Client, listener, frames, Some(permit));
        self.slots[slot as usize].conn.as_mut().expect("it was just put there").duplex = duplex;
        let own_idle = duplex.and_then(|duplex| duplex.idle).unwrap_or(Duration::MAX);
        self.idle.set(slot, now + own_idle.min(self.config.connection_idle));
        self.announce(now, conn, SocketEvent::Client(ClientInput::Opened { conn, peer }), tls);
    }

    /// Starts serving an established connection to a shard of another node. On failure, the socket is closed. If this
    /// shard had requested the connection, it also gets a `DialFailed` event.
    pub fn adopt(&mut self, now: Instant, adopted: AuthenticatedPeerConn, tls: Option<&Tls>) {
        let AuthenticatedPeerConn { socket, node, remote_shard, epoch, dialed } = adopted;
        let room = self.peers() < self.config.peers_max as usize && self.open() < 1 << SLOT_BITS;
        let prepared = if room {
            prepare(&socket, tls.map(Tls::begin_with_peer))
        } else {
            Err("too many such connections are open".into())
        };
        let tls = match prepared {
            Ok(tls) => tls,
            Err(why) => {
                self.counters.peers_refused += 1;
                warn!(%node, shard = %remote_shard, "refusing a connection to a shard of another node: {why}");
                let failed = PeerInput::DialFailed { node, shard: remote_shard };
                return self.events.extend(dialed.then_some(SocketEvent::Peer(failed)));
            }
        };
        self.counters.peers_opened += 1;
        let mut frames = FrameAssembler::new(stream::FRAME_BYTES_MAX);
        frames.spare_bytes = if tls.is_some() { RECORDS_SPARE_BYTES } else { 0 };
        let (_, conn) = self.put(now, socket, RemoteKind::Peer, 0, frames, None);
        self.announce(
            now,
            conn,
            SocketEvent::Peer(PeerInput::Opened { conn, node, remote_shard, epoch, dialed }),
            tls,
        );
    }

    fn put(
        &mut self,
        now: Instant,
        socket: OwnedFd,
        remote_kind: RemoteKind,
        listener: u8,
        frames: FrameAssembler,
        permit: Option<DescriptorPermit>,
    ) -> (u32, ConnId) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(ConnSlot { generation: 0, conn: None });
            u32::try_from(self.slots.len() - 1).expect("connections are bounded below 2^24")
        });
        let free = &mut self.slots[slot as usize];
        // The id is used again only after 2^32 connections in this slot, when nothing of the first one is left.
        free.generation = free.generation.wrapping_add(1);
        let listener = u64::from(listener) << ConnId::LISTENER_SHIFT;
        let id = ConnId(listener | u64::from(free.generation) << SLOT_BITS | u64::from(slot));
        free.conn = Some(Box::new(SocketConn {
            id,
            remote_kind,
            socket,
            frames,
            recv: RecvInFlight::None,
            cancelled: false,
            is_receive_enabled: true,
            is_held: false,
            expects_large_frames: false,
            reserved: 0,
            send: SendQueue::default(),
            duplex: None,
            has_input_ended: false,
            tls: None,
            opening: None,
            closing: None,
            dirty: false,
            last_activity_at: now,
            _permit: permit,
        }));
        self.mark(slot);
        (slot, id)
    }

    pub fn send(&mut self, id: ConnId, parts: Vec<Bytes>) {
        if let Some((slot, conn)) = self.find(id)
            && conn.closing.is_none()
        {
            let is_plain_client = conn.tls.is_none() && conn.remote_kind == RemoteKind::Client;
            let may_splice = is_plain_client && parts.iter().any(|part| part.len() >= PART_BYTES_MIN);
            conn.queue(parts);
            self.pipes.has_large_part |= may_splice;
            self.mark(slot);
        }
    }

    pub fn receive(&mut self, ring: &mut Ring, id: ConnId, on: bool) {
        let Some((slot, conn)) = self.find(id) else { return };
        conn.is_receive_enabled = on;
        if !on {
            conn.stop_receiving(ring);
        }
        self.mark(slot);
    }

    /// Stops or resumes receiving because of the connection's frames in the driver's backlog.
    pub fn hold(&mut self, ring: &mut Ring, id: ConnId, is_held: bool) {
        let Some((slot, conn)) = self.find(id).filter(|(_, conn)| conn.is_held != is_held) else { return };
        conn.is_held = is_held;
        if is_held {
            conn.stop_receiving(ring);
        } else {
            self.mark(slot);
        }
    }

    pub fn limit_frames(&mut self, ring: &mut Ring, id: ConnId, bytes_max: Option<u32>) {
        let limit = bytes_max.unwrap_or(u32::MAX).min(self.config.frame_bytes_max);
        let Some((slot, conn)) = self.find(id) else { return };
        conn.frames.set_limit(limit);
        // A longer frame may have begun before the session was opened.
        if conn.frames.missing().max(conn.reserved) > limit as usize {
            self.begin_close(ring, slot, PendingClose { reason: CloseReason::FrameTooLarge, flush: false });
        }
    }

    /// Opens the in-process session for the program that embeds this node. The session has no socket.
    pub fn open_in_process(&mut self) {
        self.events.push(SocketEvent::Client(ClientInput::Opened { conn: ConnId::INSIDE, peer: NO_ADDRESS }));
    }

    pub fn close(&mut self, ring: &mut Ring, id: ConnId, flush: bool, reason: CloseReason) {
        if id == ConnId::INSIDE {
            self.events.push(SocketEvent::Client(ClientInput::Closed { conn: id, reason }));
            // It was closed because the node took long to be ready, or it ends with the shard.
            if reason != CloseReason::Stopping {
                self.open_in_process();
            }
            return;
        }
        if let Some((slot, _)) = self.find(id) {
            self.begin_close(ring, slot, PendingClose { reason, flush });
        }
    }

    /// Begins to close every connection, without first sending the queued bytes. A connection is freed once its
    /// operations in flight have completed.
    pub fn close_all(&mut self, ring: &mut Ring, reason: CloseReason) {
        for slot in 0..u32::try_from(self.slots.len()).expect("connections are bounded below 2^24") {
            if self.slots[slot as usize].conn.is_some() {
                self.begin_close(ring, slot, PendingClose { reason, flush: false });
            }
        }
    }

    /// Advances TLS handshakes, and closes connections whose idle timeout has expired. Idle timers are reset lazily:
    /// when a timer fires, it is rearmed if the connection had traffic in the meantime.
    pub fn on_time(&mut self, ring: &mut Ring, now: Instant) {
        self.advance_handshakes(ring, now);
        self.pipes.on_time(now);
        while let Some(slot) = self.idle.pop_due(now) {
            let conn = self.slots[slot as usize].conn.as_ref().expect("a free slot has no deadline");
            let is_in_the_way = conn.reserved > 0 && self.receive_budget.has_waiters();
            let usual = self.config.connection_idle;
            let own = conn
                .duplex
                .and_then(|duplex| duplex.idle)
                .filter(|own| conn.closing.is_none() || *own < usual);
            let idle_max = if is_in_the_way { STALL_TIMEOUT } else { own.unwrap_or(usual) };
            let deadline = conn.last_activity_at + idle_max;
            if deadline > now {
                let look_again = now + if conn.reserved > 0 { STALL_TIMEOUT } else { usual };
                self.idle.set(slot, deadline.min(look_again));
            } else {
                self.begin_close(ring, slot, PendingClose { reason: CloseReason::Idle, flush: false });
            }
        }
    }

    pub fn on_recv(&mut self, ring: &mut Ring, now: Instant, c: &Completion) {
        let slot = c.tag.slot;
        let conn = conn_of(&mut self.slots, c.tag);
        let received_bytes = usize::try_from(c.result).unwrap_or(0);
        let mut fed = Ok(());
        if received_bytes > 0 {
            conn.last_activity_at = now;
            if conn.remote_kind == RemoteKind::Peer {
                self.counters.peer_bytes_received += received_bytes as u64;
            }
        }
        if let Some(id) = c.buffer() {
            let buffers = self.buffers.as_mut().expect("a buffer comes from the ring of buffers");
            let received = buffers.received(id, received_bytes);
            fed = if conn.remote_kind == RemoteKind::Peer {
                let next = spares::buffer(self.config.recv_buffer_bytes as usize);
                conn.ingest_buffer(
                    std::mem::replace(received, next),
                    &mut self.receive_budget,
                    &mut self.events,
                )
            } else {
                // A session may keep a small request for long, and that would hold the whole buffer.
                conn.ingest(received, &mut self.receive_budget, &mut self.events)
            };
            buffers.give_back(id);
        }
        if !c.more() {
            conn.cancelled = false;
            match std::mem::replace(&mut conn.recv, RecvInFlight::None) {
                RecvInFlight::None => unreachable!("a receive completes once"),
                RecvInFlight::Multi => {}
                RecvInFlight::Single(buffer) => {
                    fed = conn.ingest(&buffer[..received_bytes], &mut self.receive_budget, &mut self.events);
                    if self.spare.len() < SPARE_MAX {
                        self.spare.push(buffer);
                    }
                }
                RecvInFlight::Bulk(body) => {
                    conn.ingest_bulk(body, received_bytes, &mut self.receive_budget, &mut self.events)
                }
                RecvInFlight::BulkRecords(body, plain_len) => {
                    let (budget, events) = (&mut self.receive_budget, &mut self.events);
                    fed = conn.ingest_bulk_records((body, plain_len), received_bytes, budget, events);
                }
                RecvInFlight::Records(records) => {
                    fed = conn.ingest_tls_records(
                        records,
                        received_bytes,
                        &mut self.receive_budget,
                        &mut self.events,
                    );
                }
            }
        }
        match -c.result {
            ..0 | libc::ECANCELED => {}
            // The client has closed its sending half while answers are still being sent. It may still read them.
            0 if conn.closing.is_some() => {}
            libc::ENOBUFS => self.counters.no_buffers += 1,
            errno if errno > 0 && is_transient(errno) => {}
            // The stream has ended, or the connection is broken.
            _ => fed = fed.and(Err(RecvFailure::Ended)),
        }
        match fed {
            Err(broken) => self.on_broken(ring, now, slot, broken),
            // Replication does not wait behind a crowd of reconnecting clients.
            Ok(()) if conn.waits_for_handshake() && conn.remote_kind == RemoteKind::Peer => {
                self.handshakes.queue.push_front(conn.id)
            }
            Ok(()) if conn.waits_for_handshake() => self.handshakes.queue.push_back(conn.id),
            Ok(()) => conn.make_way_for_bulk(ring),
        }
        self.mark(slot);
    }

    fn on_broken(&mut self, ring: &mut Ring, now: Instant, slot: u32, broken: RecvFailure) {
        let conn = self.slots[slot as usize].conn.as_mut().expect("only a connection breaks");
        let closing = match broken {
            RecvFailure::Ended if conn.allows_half_close() => {
                conn.has_input_ended = true;
                conn.stop_receiving(ring);
                self.receive_budget.release(&mut conn.reserved);
                return self.events.push(SocketEvent::Duplex(conn.id, DuplexEvent::InputEnded));
            }
            RecvFailure::Ended => PendingClose { reason: CloseReason::Peer, flush: false },
            RecvFailure::Frame(error) => {
                if matches!(error, FrameError::TooLarge { announced, .. } if foreign_protocol(announced).is_none())
                {
                    // Without a reset, a client that is still sending can wait minutes for the closed socket's window.
                    let _ = rustix::net::sockopt::set_socket_linger(&conn.socket, Some(Duration::ZERO));
                }
                if let (Some(peer), RemoteKind::Client) = (conn.address(), conn.remote_kind) {
                    self.on_wrong_protocol(now, peer, error);
                }
                PendingClose { reason: CloseReason::FrameTooLarge, flush: false }
            }
            RecvFailure::Tls(why) => {
                // A failed handshake sends its alert. A plain client gets no byte: Java reads an alert as a huge
                // length.
                let flush = conn.opening.is_some() && conn.tls.as_ref().is_some_and(|tls| tls.has_begun);
                self.log_failure(now, slot, &why);
                PendingClose { reason: CloseReason::Malformed, flush }
            }
        };
        self.begin_close(ring, slot, closing);
    }

    /// Logs that a client is disconnected for sending an invalid frame. The message includes a guess at the protocol
    /// that the client speaks. Logs at most once a minute per guessed protocol.
    fn on_wrong_protocol(&mut self, now: Instant, peer: SocketAddr, error: FrameError) {
        let speaks = match error {
            FrameError::TooLarge { announced, .. } => foreign_protocol(announced),
            FrameError::Negative(_) => None,
        };
        if !self.wrong_protocol_logs.entry(speaks.unwrap_or_default()).or_default().is_due(now) {
            return;
        }
        let protocol = self.protocol;
        match speaks {
            Some(speaks) => warn!("a client at {peer} speaks {speaks}; this port is plain {protocol}"),
            None => warn!("the connection of a client at {peer} is closed: {error}"),
        }
    }

    pub fn on_send(&mut self, ring: &mut Ring, now: Instant, c: &Completion) {
        let slot = c.tag.slot;
        let conn = conn_of(&mut self.slots, c.tag);
        let taken = usize::try_from(c.result).unwrap_or(0);
        conn.send.on_completion(taken);
        if taken > 0 && conn.tls.is_some() {
            // `flush` reports the plaintext once all its records are sent.
            conn.last_activity_at = now;
        } else if taken > 0 {
            conn.sent(now, taken, &mut self.events);
            self.counters.sent(conn, taken);
        } else if !is_transient(-c.result) && conn.allows_half_close() {
            // The kernel may still hold frames of the client.
            conn.send.clear();
            self.events.push(SocketEvent::Duplex(conn.id, DuplexEvent::OutputBroken));
        } else if !is_transient(-c.result) {
            self.begin_close(ring, slot, PendingClose { reason: CloseReason::Peer, flush: false });
        }
        self.mark(slot);
    }

    /// Starts sends and receives on all connections marked dirty, and removes the connections that have finished
    /// closing.
    pub fn flush(&mut self, ring: &mut Ring, now: Instant) {
        for slot in self.receive_budget.freed() {
            self.mark(slot);
        }
        let mut dirty = std::mem::take(&mut self.dirty);
        let may_at_once = dirty.len() <= DIRECT_SEND_CONNECTIONS_MAX || !ring.batches_sends();
        // A follower that a direct send wakes may take this core, and the next follower would wait for it.
        let is_sending_peer = |slot: &&u32| {
            let conn = self.slots[**slot as usize].conn.as_ref();
            conn.is_some_and(|conn| conn.remote_kind == RemoteKind::Peer && conn.has_unsent())
        };
        let peers_share_call =
            may_at_once && ring.batches_sends() && dirty.iter().filter(is_sending_peer).count() > 1;
        for slot in dirty.drain(..) {
            let entry = &mut self.slots[slot as usize];
            let Some(conn) = &mut entry.conn else { continue };
            conn.dirty = false;
            if conn.closing.is_some_and(|c| !c.flush) {
                conn.send.clear();
            }
            let was_in_flight = conn.send.is_in_flight();
            let may_at_once = may_at_once && !(peers_share_call && conn.remote_kind == RemoteKind::Peer);
            let taken = conn.start_send(ring, &mut self.pipes, may_at_once);
            if taken > 0 {
                conn.sent(now, taken, &mut self.events);
                self.counters.sent(conn, taken);
            }
            self.counters.ring_sends += u64::from(!was_in_flight && conn.send.is_in_flight());
            if let Some(PendingClose { reason, .. }) = conn.closing {
                if conn.send.is_done() && matches!(conn.recv, RecvInFlight::None) {
                    self.events.extend(conn.last_event(reason));
                    self.counters.peers_closed += u64::from(conn.remote_kind == RemoteKind::Peer);
                    self.receive_budget.release(&mut conn.reserved);
                    if conn.tls.take().is_some() {
                        self.handshakes.deadlines.cancel(slot);
                        wipe_stack();
                    }
                    entry.conn = None;
                    self.idle.cancel(slot);
                    self.free.push(slot);
                }
            } else if conn.is_receive_enabled
                && !conn.is_held
                && !conn.has_input_ended
                && matches!(conn.recv, RecvInFlight::None)
                && !conn.waits_for_handshake()
            {
                let had = conn.reserved;
                if !conn.try_reserve_frame(&mut self.receive_budget) {
                    continue;
                }
                if had == 0 && conn.reserved > 0 {
                    self.idle.set(slot, now + STALL_TIMEOUT);
                }
                let with = RecvOptions {
                    multi: self.buffers.is_some(),
                    spare: &mut self.spare,
                    buffer_bytes: self.config.recv_buffer_bytes as usize,
                };
                conn.start_receive(ring, with);
                self.counters.bulk += u64::from(matches!(
                    conn.recv,
                    RecvInFlight::Bulk(_) | RecvInFlight::Records(_) | RecvInFlight::BulkRecords(..)
                ));
            }
        }
        assert!(self.dirty.is_empty(), "flushing one connection touches no other");
        self.dirty = dirty;
    }

    fn find(&mut self, id: ConnId) -> Option<(u32, &mut SocketConn)> {
        let slot = (id.0 & ((1 << SLOT_BITS) - 1)) as u32;
        let conn = self.slots.get_mut(slot as usize)?.conn.as_deref_mut()?;
        (conn.id == id).then_some((slot, conn))
    }

    fn mark(&mut self, slot: u32) {
        if let Some(conn) = &mut self.slots[slot as usize].conn
            && !std::mem::replace(&mut conn.dirty, true)
        {
            self.dirty.push(slot);
        }
    }

    /// Begins to close a connection.
    ///
    /// If the connection is already closing, the original close reason stays. A later call can turn a graceful close,
    /// which first sends the queued bytes, into an immediate close. The reverse is not possible.
    fn begin_close(&mut self, ring: &mut Ring, slot: u32, closing: PendingClose) {
        let conn = self.slots[slot as usize].conn.as_mut().expect("only a connection is closed");
        match &mut conn.closing {
            None => conn.closing = Some(closing),
            Some(earlier) if earlier.flush && !closing.flush => earlier.flush = false,
            Some(_) => return,
        }
        if closing.flush {
            conn.stop_receiving(ring);
        } else {
            // This ends the operations in flight: receives find the end of the stream, sends a closed socket.
            let _ = rustix::net::shutdown(&conn.socket, rustix::net::Shutdown::Both);
        }
        self.mark(slot);
    }
}

/// Clears `O_NONBLOCK` on a socket, so that io_uring operations wait for data instead of failing. Returns the TLS layer
/// for a new `session`.
fn prepare(
    socket: &OwnedFd,
    session: Option<Result<Box<dyn TlsSession>, String>>,
) -> Result<Option<Box<TlsLayer>>, String> {
    // On a non-blocking socket, the ring's operations would fail instead of waiting for bytes.
    rustix::io::ioctl_fionbio(socket, false).map_err(|_| "its socket cannot be set to blocking mode")?;
    Ok(session.transpose()?.map(|session| TlsLayer::new(session, None)))
}

fn conn_of(slots: &mut [ConnSlot], tag: CompletionTag) -> &mut SocketConn {
    let slot = &mut slots[tag.slot as usize];
    assert!(slot.generation == tag.generation, "a slot is free only when its operations completed");
    slot.conn.as_mut().expect("a connection is kept until its operations completed")
}
