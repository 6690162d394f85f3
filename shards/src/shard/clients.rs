//! The client connections of a shard. This module runs each connection's protocol session, executes the actions that
//! the session requests, and applies backpressure to clients that do not read their responses.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use litemap::LiteMap;

use super::affinity::ShardAffinity;
use super::handoffs::relayed;
use super::{CONTROL, ClientInput, Output, Shard, ShardStopStage, ShardTimer};
use crate::front::{Act, CloseReason, Cx, DuplexEvent, Front, VerifiedCertificate};
use crate::host::{GuestCompletion, GuestId, HostInput};
use crate::ids::{ConnId, Map, PartitionId, ShardId};
use crate::mail::{Answer, Op, PartitionError, ReplyTo, ShardMail, ToControl, Token};
use crate::time::Instant;

/// How long a client may wait for the node to be ready. The client is then disconnected, so that it tries another node.
/// This must be below 10 s: after that long without a first response, Kafka clients assume that the node runs a very
/// old version.
const READY_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct ClientConnections<F: Front> {
    pub by_id: Map<ConnId, ClientConnection<F>>,
    /// Total number of response bytes not yet sent, over all clients.
    unsent_bytes: usize,
    closed: LiteMap<CloseReason, u64>,
    /// Whether the shard has received enough cluster metadata to serve clients.
    pub is_ready: bool,
    /// `(deadline, connection)` for each client that connected before the shard was ready, in arrival order.
    early: VecDeque<(Instant, ConnId)>,
    /// A buffer for a session's actions, reused across calls to avoid allocation.
    acts: Vec<Act<F>>,
    /// Whether clients follow their partitions to other shards.
    pub may_move: bool,
    /// The clients that are ready to go, until the driver hears of them.
    pub clients_to_move: Vec<ConnId>,
}

pub(super) struct ClientConnection<F: Front> {
    pub peer: SocketAddr,
    /// The client's session, or `None` until the node is ready. Until then, arriving frames are kept in `waiting`.
    pub session: Option<F::Session>,
    /// The client's TLS certificate, kept until its session is opened.
    certificate: Option<VerifiedCertificate>,
    pub unsent_bytes: usize,
    /// Frames queued while the client's requests are paused. The driver stops receiving during a pause, so the queue
    /// holds only frames that were already read.
    pub waiting: VecDeque<Bytes>,
    receiving: bool,
    /// Whether the end of the client's input follows `waiting`.
    is_end_waiting: bool,
    pub closing: bool,
    pub affinity: ShardAffinity,
}

impl<F: Front> ClientConnection<F> {
    pub fn new(peer: SocketAddr, closing: bool) -> Self {
        let (session, certificate, waiting, affinity) =
            (None, None, VecDeque::new(), ShardAffinity::default());
        Self {
            peer,
            session,
            certificate,
            unsent_bytes: 0,
            waiting,
            receiving: true,
            is_end_waiting: false,
            closing,
            affinity,
        }
    }
}

impl<F: Front> Default for ClientConnections<F> {
    fn default() -> Self {
        Self {
            by_id: Map::default(),
            unsent_bytes: 0,
            closed: LiteMap::new(),
            is_ready: false,
            early: VecDeque::new(),
            acts: Vec::new(),
            may_move: false,
            clients_to_move: Vec::new(),
        }
    }
}

impl<F: Front> ClientConnections<F> {
    pub fn len(&self) -> usize {
        self.by_id.len() - usize::from(self.by_id.contains_key(&ConnId::INSIDE))
    }

    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns all connections in a fixed order, so that a simulation can be repeated exactly.
    pub fn ids(&self) -> Vec<ConnId> {
        let mut ids: Vec<ConnId> = self.by_id.keys().copied().collect();
        ids.sort_unstable();
        ids
    }

    pub fn closed_by_reason(&self) -> Vec<(&'static str, u64)> {
        self.closed.iter().map(|(reason, n)| (reason_name(*reason), *n)).collect()
    }
}

fn reason_name(reason: CloseReason) -> &'static str {
    match reason {
        CloseReason::Peer => "peer",
        CloseReason::Idle => "idle",
        CloseReason::FrameTooLarge => "frame_too_large",
        CloseReason::Malformed => "malformed",
        CloseReason::UnansweredError => "unanswered_error",
        CloseReason::TooMany => "too_many",
        CloseReason::Stopping => "stopping",
        CloseReason::Superseded => "superseded",
        CloseReason::StalePeer => "stale_peer",
        CloseReason::Unauthenticated => "unauthenticated",
    }
}

impl<F: Front> Shard<F> {
    pub(super) fn on_client(&mut self, input: ClientInput) {
        match input {
            ClientInput::Opened { conn, peer } => self.on_opened(conn, peer),
            ClientInput::Frame { conn, frame } => self.on_frame(conn, frame),
            ClientInput::Sent { conn, bytes } => {
                self.replicas.stats.bytes_sent += bytes as u64;
                if let Some(client) = self.clients.by_id.get_mut(&conn) {
                    assert!(bytes <= client.unsent_bytes, "no more can have been sent than was given");
                    client.unsent_bytes -= bytes;
                    self.clients.unsent_bytes -= bytes;
                    match self.front.duplex(conn.listener()) {
                        Some(_) => self.notify_duplex(conn, DuplexEvent::Sent(bytes)),
                        None => self.process_frames(conn),
                    }
                }
            }
            ClientInput::Closed { conn, reason } => self.on_closed(conn, reason),
        }
    }

    pub(super) fn notify_duplex(&mut self, conn: ConnId, event: DuplexEvent) {
        match self.clients.by_id.get_mut(&conn) {
            Some(client) if event == DuplexEvent::InputEnded => client.is_end_waiting = true,
            _ => self.with_session(conn, |front, cx, session| front.on_duplex(cx, session, event)),
        }
        self.process_frames(conn);
    }

    fn on_opened(&mut self, conn: ConnId, peer: SocketAddr) {
        self.replicas.stats.connections_opened += u64::from(conn != ConnId::INSIDE);
        let old =
            self.clients.by_id.insert(conn, ClientConnection::new(peer, self.stop != ShardStopStage::No));
        assert!(old.is_none(), "a connection id is never used twice");
        if self.stop != ShardStopStage::No {
            self.outputs.push_back(Output::Close { conn, flush: false, reason: CloseReason::Stopping });
        } else if self.clients.is_ready {
            self.open_session(conn);
        } else {
            self.clients.early.push_back((self.replicas.now + READY_TIMEOUT, conn));
            self.arm_ready_timeout();
        }
    }

    fn arm_ready_timeout(&mut self) {
        if let Some(&(until, _)) = self.clients.early.front() {
            self.timers.set(ShardTimer::Early, until);
        }
    }

    /// Disconnects clients that timed out waiting for the node to be ready.
    pub(super) fn expire_early_clients(&mut self) {
        while let Some(&(until, conn)) = self.clients.early.front()
            && until <= self.replicas.now
        {
            self.clients.early.pop_front();
            self.close(conn, CloseReason::Idle);
        }
        self.arm_ready_timeout();
    }

    fn open_session(&mut self, conn: ConnId) {
        let (Some(client), Some(view)) = (self.clients.by_id.get_mut(&conn), &self.view) else { return };
        if client.session.is_none() && !client.closing {
            let mut acts = std::mem::take(&mut self.clients.acts);
            let mut cx = Cx { now: self.replicas.now, shard: self.config.shard, conn, view, acts: &mut acts };
            client.session = Some(self.front.open(&mut cx, client.peer));
            let certificate = client.certificate.take();
            self.run_acts(conn, acts);
            if let Some(certificate) = certificate {
                self.certify(conn, certificate);
            }
        }
    }

    pub(super) fn certify(&mut self, conn: ConnId, certificate: VerifiedCertificate) {
        match self.clients.by_id.get_mut(&conn) {
            Some(client) if client.session.is_none() => client.certificate = Some(certificate),
            _ => self.with_session(conn, |front, cx, session| front.on_certified(cx, session, &certificate)),
        }
    }

    fn on_frame(&mut self, conn: ConnId, frame: Bytes) {
        if conn == ConnId::INSIDE {
            self.notify_host(HostInput::Wake);
            self.front
                .on_knock(&mut |conn| self.replicas.answers.push_back((conn, Token(0), Answer::Readable)));
        } else {
            self.replicas.stats.frames += 1;
            self.replicas.stats.bytes_received += frame.len() as u64 + 4;
        }
        let Some(client) = self.clients.by_id.get_mut(&conn) else { return };
        if client.closing {
            return;
        }
        client.waiting.push_back(frame);
        self.process_frames(conn);
    }

    /// Handles the client's queued frames until none is left or the client reaches a backpressure limit. Then tells the
    /// driver to pause receiving if the client is at a limit, or to resume receiving if not.
    pub(super) fn process_frames(&mut self, conn: ConnId) {
        loop {
            let may = self.may_take(conn);
            let Some(client) = self.clients.by_id.get_mut(&conn) else { return };
            if may && let Some(frame) = client.waiting.pop_front() {
                self.with_session(conn, |front, cx, session| front.on_frame(cx, session, frame));
                continue;
            }
            if client.is_end_waiting && client.waiting.is_empty() && client.session.is_some() {
                client.is_end_waiting = false;
                self.with_session(conn, |front, cx, session| {
                    front.on_duplex(cx, session, DuplexEvent::InputEnded)
                });
                continue;
            }
            if client.receiving != may && !client.closing {
                client.receiving = may;
                self.outputs.push_back(Output::Receive { conn, on: may });
            }
            if client.affinity.is_leaving() {
                self.offer(conn);
            }
            return;
        }
    }

    fn may_take(&self, conn: ConnId) -> bool {
        let Some(client) = self.clients.by_id.get(&conn) else { return false };
        let Some(session) = &client.session else { return false };
        self.stop == ShardStopStage::No
            && !client.closing
            && !client.affinity.is_leaving()
            && client.unsent_bytes <= self.config.unsent_bytes_max
            // A client that has received all its answers gets the next one, even
            // if other clients, which do not read theirs, use up the memory.
            && (client.unsent_bytes == 0 || self.clients.unsent_bytes <= self.memory.answers_bytes_max)
            && self.front.in_flight(session) < self.config.in_flight_max
    }

    fn on_closed(&mut self, conn: ConnId, reason: CloseReason) {
        let Some(client) = self.clients.by_id.get_mut(&conn) else { return };
        if reason == CloseReason::Peer && self.stop == ShardStopStage::No {
            // The driver has forgotten the connection, so nothing more may be sent to it.
            client.closing = true;
            let frames = std::mem::take(&mut client.waiting).into();
            self.with_session(conn, |front, cx, session| front.on_hang_up(cx, session, frames));
        }
        if conn != ConnId::INSIDE {
            *self.clients.closed.entry(reason).or_default() += 1;
        }
        self.with_session(conn, |front, cx, session| front.on_closed(cx, session));
        if let Some(client) = self.clients.by_id.remove(&conn) {
            self.clients.unsent_bytes -= client.unsent_bytes;
        }
        self.finish_stop();
    }

    pub(super) fn on_reply(&mut self, conn: ConnId, token: Token, reply: F::Reply) {
        if let Some(guest) = GuestId::at(conn) {
            return self.notify_host(HostInput::Completed(guest, token, GuestCompletion::Reply(reply)));
        }
        self.with_session(conn, |front, cx, session| front.on_reply(cx, session, token, reply));
        self.process_frames(conn);
    }

    pub(super) fn on_session_timeout(&mut self, conn: ConnId, token: Token) {
        self.with_session(conn, |front, cx, session| front.on_timeout(cx, session, token));
        self.process_frames(conn);
    }

    /// Passes the queued results of partition operations to the sessions that submitted them. A session may react by
    /// submitting more operations, but only a bounded number, so the loop terminates.
    pub(super) fn deliver(&mut self) {
        while let Some((conn, token, answer)) = self.replicas.answers.pop_front() {
            if conn == CONTROL {
                let answer = ToControl::Answer { number: token.0, answer };
                self.outputs.push_back(Output::Control(answer));
                continue;
            }
            if let Some(guest) = GuestId::at(conn) {
                self.notify_host(HostInput::Completed(guest, token, GuestCompletion::Answer(answer)));
                continue;
            }
            if let Some(conn) = relayed(conn) {
                self.replicas.answer(ReplyTo { shard: ShardId::OUTSIDE, conn, token }, answer);
                continue;
            }
            self.with_session(conn, |front, cx, session| front.on_answer(cx, session, token, answer));
            self.process_frames(conn);
        }
    }

    /// Checks whether the shard now has enough metadata to serve clients. If so, opens a session for each client that
    /// connected earlier, and handles that client's queued frames.
    pub(super) fn check_ready(&mut self) {
        if self.clients.is_ready || !self.view.as_ref().is_some_and(|view| self.front.is_ready(view)) {
            return;
        }
        self.clients.is_ready = true;
        self.timers.cancel(ShardTimer::Early);
        for (_, conn) in std::mem::take(&mut self.clients.early) {
            self.open_session(conn);
            self.process_frames(conn);
        }
    }

    pub(super) fn pause_all_clients(&mut self) {
        for conn in self.clients.ids() {
            self.process_frames(conn);
        }
    }

    fn with_session(&mut self, conn: ConnId, call: impl FnOnce(&mut F, &mut Cx<'_, F>, &mut F::Session)) {
        let Some(client) = self.clients.by_id.get_mut(&conn) else { return };
        let (Some(session), Some(view)) = (&mut client.session, &self.view) else { return };
        let mut acts = std::mem::take(&mut self.clients.acts);
        let mut cx = Cx { now: self.replicas.now, shard: self.config.shard, conn, view, acts: &mut acts };
        call(&mut self.front, &mut cx, session);
        self.run_acts(conn, acts);
    }

    pub(super) fn run_acts(&mut self, conn: ConnId, mut acts: Vec<Act<F>>) {
        for act in acts.drain(..) {
            match act {
                Act::Submit { shard, partition, token, op } => self.submit(conn, shard, partition, token, op),
                Act::Ask { token, request } => {
                    self.outputs.push_back(Output::Control(ToControl::Request { conn, token, request }));
                }
                Act::Send { parts } => self.send(conn, parts),
                Act::SetTimer { token, at } => self.timers.set(ShardTimer::Session(conn, token), at),
                Act::CancelTimer { token } => self.timers.cancel(ShardTimer::Session(conn, token)),
                Act::Answer { to, answer } => self.replicas.answer(to, answer),
                Act::Close { reason } => self.close(conn, reason),
                Act::LimitFrames { bytes_max } => {
                    self.outputs.push_back(Output::LimitFrames { conn, bytes_max })
                }
            }
        }
        self.clients.acts = acts;
    }

    /// Closes every connection. If `flush` is set, queued bytes are written first.
    pub(super) fn close_all(&mut self, flush: bool) {
        for conn in self.clients.ids() {
            if let Some(client) = self.clients.by_id.get_mut(&conn) {
                client.closing = true;
                client.waiting.clear();
            }
            self.outputs.push_back(Output::Close { conn, flush, reason: CloseReason::Stopping });
        }
    }

    fn send(&mut self, conn: ConnId, parts: Vec<Bytes>) {
        let Some(client) = self.clients.by_id.get_mut(&conn) else { return };
        if !client.closing {
            let bytes = parts.iter().map(Bytes::len).sum::<usize>();
            client.unsent_bytes += bytes;
            self.clients.unsent_bytes += bytes;
            self.outputs.push_back(Output::Send { conn, parts });
        }
    }

    fn close(&mut self, conn: ConnId, reason: CloseReason) {
        let Some(client) = self.clients.by_id.get_mut(&conn) else { return };
        if !client.closing {
            client.closing = true;
            client.waiting.clear();
            let flush = reason != CloseReason::Idle || self.front.duplex(conn.listener()).is_none();
            self.outputs.push_back(Output::Close { conn, flush, reason });
        }
    }

    pub(super) fn submit(
        &mut self,
        conn: ConnId,
        shard: ShardId,
        partition: PartitionId,
        token: Token,
        op: Op,
    ) {
        let Some((shard, op)) = self.route(shard, partition, (conn, token, op)) else { return };
        if self.clients.may_move && !matches!(op, Op::Unwatch) {
            self.record_affinity(conn, shard);
        }
        let reply_to = ReplyTo { shard: self.config.shard, conn, token };
        if shard == self.config.shard {
            self.run(reply_to, partition, op);
            return;
        }
        // `Op::Unwatch` is not answered, so it does not count as an operation that waits for an answer.
        if !matches!(op, Op::Unwatch) {
            if self.remote_ops >= self.config.remote_ops_max {
                self.replicas.answers.push_back((
                    conn,
                    token,
                    Answer::refusal(&op, PartitionError::Overloaded),
                ));
                return;
            }
            self.remote_ops += 1;
            let bytes = if let Op::Append { records, .. } = &op { records.len() } else { 0 };
            let now = self.replicas.now;
            self.replicas.usage.charge(now, None, bytes);
        }
        self.replicas.stats.mail_sent += 1;
        self.outputs.push_back(Output::Mail { to: shard, mail: ShardMail::Op { reply_to, partition, op } });
    }
}
