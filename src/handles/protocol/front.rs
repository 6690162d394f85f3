//! Runs a [`Protocol`] on one shard: polls each connection's tasks, and ends connections at their limits.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use highwater_shards::front::{CloseReason, Cx, Duplex, DuplexEvent, Front, VerifiedCertificate};
use highwater_shards::ids::{ConnId, ShardId};
use highwater_shards::mail::{Answer, Token};
use highwater_shards::stats::ProtocolStats;
use highwater_shards::time::Instant;
use tokio::sync::oneshot;

use super::inbound::InboundBuffer;
use super::session::SessionTask;
use super::wakes::{SessionWaker, WakeQueue};
use super::{Protocol, ProtocolContext, ProtocolCoreState, Session};
use crate::metadata::image::Image;
use crate::metadata::request::{Reply, Request};
use crate::metadata::security::login::Verdict;
use crate::pacing;
use crate::subscription::TopicFeeds;

/// A connection is not read from while it has so many tasks.
const TASKS_MAX: usize = 1024;
/// How often in a row tasks that wake each other are polled, before other connections have their turn.
const ROUNDS_MAX: usize = 4;
/// How long a client may stall within a large frame while others wait for the memory.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const TIMER: Token = Token(0);
/// Stands for the core's feeds among the sessions that are woken.
const FEEDS: ConnId = ConnId::INSIDE;

pub(crate) struct RunningSession {
    conn: ConnId,
    session: Session,
    tasks: FuturesUnordered<SessionTask>,
    waker: Waker,
    pending_logins: BTreeMap<Token, oneshot::Sender<Verdict>>,
    /// When the client was last known to be alive, and when bytes of it last arrived.
    heard_at: Instant,
    received_at: Instant,
    /// When the session last made progress, once the client has hung up.
    lingers_since: Option<Instant>,
    /// The timer is only ever moved forward when it fires.
    timer: Option<Instant>,
}

impl RunningSession {
    /// Returns whether the session has ended.
    fn poll_tasks(&mut self) -> bool {
        let shared = &self.session.shared;
        for _ in 0..ROUNDS_MAX {
            if !shared.waker.begin_poll() {
                break;
            }
            loop {
                self.tasks.extend(shared.spawned.borrow_mut().iter_mut().flat_map(std::mem::take));
                match self.tasks.poll_next_unpin(&mut Context::from_waker(&self.waker)) {
                    Poll::Ready(Some(false)) => {}
                    Poll::Ready(_) => return true,
                    Poll::Pending => break,
                }
            }
        }
        false
    }

    /// Notes what the tasks have taken. Returns the next deadline, which may have passed.
    fn deadline(&mut self, now: Instant) -> Option<Instant> {
        let shared = &self.session.shared;
        let malformed = shared.inbound.borrow_mut().error.take();
        if let Some(error) = malformed {
            self.session.report("malformed", error);
        }
        let mut inbound = shared.inbound.borrow_mut();
        let taken = std::mem::take(&mut inbound.taken);
        if taken > 0 {
            self.session.count("frames_received", taken);
            self.lingers_since = None;
        }
        if taken > 0 || inbound.is_backed_up() {
            self.heard_at = now;
        }
        if !inbound.holds_up_others() {
            self.received_at = now;
        }
        inbound.reserve(&self.waker);
        if inbound.has_ended || self.session.is_closed() {
            return Some(*self.lingers_since.get_or_insert(now) + shared.core.limits.linger);
        }
        let stall = inbound.is_amid_large_frame().then(|| self.received_at + STALL_TIMEOUT);
        shared.keep_alive.get().map(|time| self.heard_at + time).into_iter().chain(stall).min()
    }

    /// Polls the tasks that were woken, and passes on what they have done. Returns why to close the connection.
    fn advance<P: Protocol>(&mut self, cx: &mut Cx<'_, ProtocolFront<P>>) -> Option<CloseReason> {
        let output = Rc::downgrade(&self.session.shared);
        let is_over = pacing::with_output(Some(output), || self.poll_tasks());
        let deadline = self.deadline(cx.now);
        let shared = &self.session.shared;
        if shared.is_disconnected() {
            return Some(CloseReason::Idle);
        }
        if shared.outbound.borrow().is_overrun() {
            self.session.report("overrun", "it reads too slowly, and its session does not wait for room");
            return Some(CloseReason::Idle);
        }
        let is_due = deadline.is_some_and(|at| at <= cx.now);
        if is_over || is_due {
            shared.close_handle();
        } else {
            shared.forward_handle();
        }
        let parts = shared.outbound.borrow_mut().take();
        if !parts.is_empty() {
            cx.send(parts);
        }
        if self.lingers_since.is_some() && (is_over || is_due) {
            return Some(CloseReason::Peer);
        }
        if is_over {
            return Some(CloseReason::Superseded);
        }
        if is_due {
            self.session
                .report("timed_out", "its next frame is overdue, by its keep-alive or a limit of time");
            return Some(CloseReason::Idle);
        }
        let waiting = shared.outbound.borrow_mut().advance_trial(cx.now);
        let trial_ends = shared.outbound.borrow().trial_deadline();
        if let Some(at) = deadline
            .into_iter()
            .chain(trial_ends)
            .min()
            .filter(|at| self.timer.is_none_or(|timer| *at < timer))
        {
            self.timer = Some(at);
            cx.set_timer(TIMER, at);
        }
        for (check, done) in shared.logins.take() {
            let token = Token(self.pending_logins.keys().next_back().map_or(0, |last| last.0 + 1));
            self.pending_logins.insert(token, done);
            cx.ask(token, Request::Login(check));
        }
        shared.waker.end_poll();
        // What a waker sends from here on gets a poll of its own.
        waiting.into_iter().for_each(Waker::wake);
        None
    }
}

impl Drop for RunningSession {
    fn drop(&mut self) {
        // Other sessions may keep clones of this one, and tasks that were never run refer to it.
        let shared = &self.session.shared;
        drop((shared.spawned.take(), shared.logins.take()));
        shared.change_inbound(InboundBuffer::close);
        shared.close_output();
        shared.core.connections.update(|open| open - 1);
        if shared.core.limits.farewell.is_some() {
            shared.core.untold.borrow_mut().remove(&self.conn);
            shared.core.context.hosts.farewell.on_closed();
        }
        shared.core.context.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

pub(crate) struct ProtocolFront<P> {
    protocol: Rc<P>,
    core: Rc<ProtocolCoreState>,
    woken: Arc<WakeQueue>,
    feeds_waker: Arc<SessionWaker>,
}

impl<P: Protocol> ProtocolFront<P> {
    pub fn new(protocol: P, context: &Arc<ProtocolContext>, shard: ShardId) -> Self {
        let woken = WakeQueue::new(&context.hosts, shard);
        let feeds_waker = SessionWaker::new(&woken, FEEDS);
        let mut limits = protocol.connection_limits();
        limits.frame_bytes = limits.frame_bytes.min(context.frame_bytes_max);
        limits.unsent_bytes = limits.unsent_bytes.min(context.unsent_bytes_max);
        let core = ProtocolCoreState {
            context: Arc::clone(context),
            limits,
            frame_len: P::IS_RAW.then_some(P::frame_len),
            services: RefCell::default(),
            feeds: TopicFeeds::new(
                &context.tails,
                context.memory.answers_bytes_max / 2,
                Arc::clone(&feeds_waker).into(),
            ),
            label: P::LABEL,
            close_log: RefCell::default(),
            large_frames: RefCell::default(),
            connections: Cell::new(0),
            untold: RefCell::default(),
            unsent_bytes: Cell::new(0),
            events: RefCell::default(),
        };
        Self { protocol: Rc::new(protocol), core: Rc::new(core), woken, feeds_waker }
    }

    fn is_leaving(&self) -> bool {
        self.core.limits.farewell.is_some() && self.core.context.hosts.farewell.has_begun()
    }

    /// Applies an event to a connection, and polls the tasks that it wakes without a way through the queue.
    fn step(
        cx: &mut Cx<'_, Self>,
        slot: &mut Option<RunningSession>,
        event: impl FnOnce(&mut RunningSession),
    ) {
        let Some(running) = slot else { return };
        if running.session.shared.waker.begin_poll() {
            running.waker.wake_by_ref();
        }
        event(running);
        if let Some(reason) = running.advance(cx) {
            *slot = None;
            cx.close(reason);
        }
    }
}

impl<P: Protocol> Front for ProtocolFront<P> {
    type Session = Option<RunningSession>;
    type View = Arc<Image>;
    type Request = Request;
    type Reply = Reply;

    fn is_raw(&self, _: u8) -> bool {
        P::IS_RAW
    }

    fn has_tls(&self, _: u8) -> bool {
        P::HAS_TLS
    }

    fn duplex(&self, _: u8) -> Option<Duplex> {
        Some(Duplex { idle: self.core.limits.idle })
    }

    fn open(&mut self, cx: &mut Cx<'_, Self>, peer: SocketAddr) -> Option<RunningSession> {
        let ProtocolCoreState { context, limits, connections, .. } = &*self.core;
        let Some(env) = context.hosts.env().filter(|_| !self.is_leaving()) else {
            cx.close(CloseReason::Stopping);
            return None;
        };
        let admit = |open: usize| (open < limits.connections).then_some(open + 1);
        if context.connections.fetch_update(Ordering::Relaxed, Ordering::Relaxed, admit).is_err() {
            self.core.count("refused", 1);
            let why =
                format!("it is refused, because the protocol has its {} connections", limits.connections);
            self.core.log(cx.now, peer, "refused", &why);
            cx.close(CloseReason::TooMany);
            return None;
        }
        connections.update(|open| open + 1);
        if let Some(time) = limits.farewell {
            context.hosts.farewell.on_opened(time);
            self.core.untold.borrow_mut().insert(cx.conn);
        }
        self.core.count("opened", 1);
        cx.limit_frames(limits.frame_bytes.try_into().ok());
        let waker = SessionWaker::new(&self.woken, cx.conn);
        let session = Session::new(&self.core, env, cx.conn, peer, Arc::clone(&waker));
        let (protocol, served) = (Rc::clone(&self.protocol), session.clone());
        // The first poll comes after the client's certificate.
        session.add_task(async move { protocol.serve(served).await }, true);
        Some(RunningSession {
            conn: cx.conn,
            session,
            tasks: FuturesUnordered::new(),
            waker: waker.into(),
            pending_logins: BTreeMap::new(),
            heard_at: cx.now,
            received_at: cx.now,
            lingers_since: None,
            timer: None,
        })
    }

    fn on_certified(
        &mut self,
        cx: &mut Cx<'_, Self>,
        running: &mut Option<RunningSession>,
        certified: &VerifiedCertificate,
    ) {
        let rules = &self.core.context.security.mapping_rules;
        let users = rules.users(&certified.certificate.subject, &certified.java_subject);
        match running {
            Some(running) if !users.is_empty() => running.session.set_user(&users),
            _ => {
                if let Some(running) = running.take() {
                    running.session.report("failed", "no mapping rule gives a user for its certificate");
                }
                cx.close(CloseReason::Unauthenticated);
            }
        }
    }

    fn on_frame(&mut self, cx: &mut Cx<'_, Self>, running: &mut Option<RunningSession>, frame: Bytes) {
        self.core.count("bytes_received", frame.len());
        let now = cx.now;
        Self::step(cx, running, |running| {
            running.received_at = now;
            running.session.shared.change_inbound(|inbound| inbound.push(frame));
        });
    }

    fn on_duplex(&mut self, cx: &mut Cx<'_, Self>, running: &mut Option<RunningSession>, event: DuplexEvent) {
        Self::step(cx, running, |RunningSession { session, lingers_since, .. }| match event {
            DuplexEvent::Sent(bytes) => {
                *lingers_since = None;
                session.count("bytes_sent", bytes);
                session.shared.on_sent(bytes);
            }
            DuplexEvent::InputEnded => session.shared.change_inbound(InboundBuffer::end),
            DuplexEvent::OutputBroken => session.shared.close_output(),
        });
    }

    fn on_knock(&mut self, wake: &mut dyn FnMut(ConnId)) {
        if self.is_leaving() {
            self.core.untold.take().into_iter().for_each(&mut *wake);
        }
        let mut are_feeds_due = false;
        for conn in self.woken.drain() {
            if conn == FEEDS {
                are_feeds_due = true;
            } else {
                wake(conn);
            }
        }
        if are_feeds_due {
            self.feeds_waker.begin_poll();
            self.core.feeds.poll();
            self.feeds_waker.end_poll();
        }
    }

    fn on_answer(
        &mut self,
        cx: &mut Cx<'_, Self>,
        running: &mut Option<RunningSession>,
        _: Token,
        _: Answer,
    ) {
        let is_leaving = self.is_leaving();
        Self::step(cx, running, |running| {
            if is_leaving {
                running.session.shared.change_inbound(InboundBuffer::end);
            }
        });
    }

    fn on_reply(
        &mut self,
        _: &mut Cx<'_, Self>,
        running: &mut Option<RunningSession>,
        token: Token,
        reply: Reply,
    ) {
        let done = running.as_mut().and_then(|running| running.pending_logins.remove(&token));
        if let (Some(done), Reply::Login(verdict)) = (done, reply) {
            // The task may have given the login up.
            let _ = done.send(verdict);
        }
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_, Self>, running: &mut Option<RunningSession>, _: Token) {
        Self::step(cx, running, |running| running.timer = None);
    }

    fn on_closed(&mut self, cx: &mut Cx<'_, Self>, running: &mut Option<RunningSession>) {
        *running = None;
        cx.cancel_timer(TIMER);
    }

    fn in_flight(&self, running: &Option<RunningSession>) -> usize {
        let is_full =
            |of: &RunningSession| of.tasks.len() >= TASKS_MAX || of.session.shared.inbound.borrow().is_full();
        if running.as_ref().is_some_and(is_full) { usize::MAX } else { 0 }
    }

    fn protocols(&self) -> Vec<ProtocolStats> {
        let (core, mut stats) = (&self.core, ProtocolStats::default());
        (stats.name, stats.index) = (P::LABEL, core.context.index);
        (stats.connections, stats.unsent_bytes) = (core.connections.get(), core.unsent_bytes.get() as u64);
        let mut events = core.events.borrow().clone();
        events.extend(core.feeds.reads());
        stats.events = events.into_iter().collect();
        vec![stats]
    }
}
