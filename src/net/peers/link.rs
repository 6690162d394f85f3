//! The link to one peer: its calls in flight, its connection if any, and its reconnect backoff.
//!
//! This code runs on the control core's thread. A connection is opened when there is something to send. A call
//! completes when its response arrives, its deadline passes or the connection ends. A call to a peer that is known to
//! be unreachable fails without delay.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::RngCore;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::channel::RpcChannel;
use super::connection::{self, DisconnectReason, Keepalive, MessageHandler, SendPipe};
use super::{Config, Limits};
use crate::auth::DiskId;
use crate::frame::{FrameType, RpcFrameError, RpcFrameHeader, RpcMessage};
use crate::outbox::QueuedMessage;
use crate::stats::{PeerCounters, add};
use crate::{BODY_MAX, CallError, Class, REFUSAL_MAX};

/// A connection that lasted at least this long is reopened without backoff.
pub(super) const STABLE_AFTER: Duration = Duration::from_secs(1);

pub(super) struct RpcLink {
    pub pipe: SendPipe,
    pub counters: Rc<PeerCounters>,
    /// The disk id of the connected peer, or `None` if there is no connection.
    pub disk: Cell<Option<DiskId>>,
    /// The number of that peer's process.
    pub run: Cell<Option<u64>>,
    limits: Limits,
    idle_max: Duration,
    state: RefCell<RpcLinkState>,
}

struct RpcLinkState {
    /// The end time of the reconnect backoff, and the error that started the backoff. Until that time, new calls fail
    /// at once with that error.
    last_failure: Option<(Instant, String)>,
    failures: u32,
    pending: BTreeMap<u64, PendingRpc>,
    /// Number of pending calls in each class, indexed by [`Class`].
    calls: [usize; 3],
    call_next: u64,
    last_call: Instant,
}

struct PendingRpc {
    class: Class,
    reply: oneshot::Sender<Result<Bytes, CallError>>,
}

impl RpcLink {
    pub fn new(config: &Config, counters: Rc<PeerCounters>) -> Self {
        Self {
            pipe: SendPipe::new(config.limits.queued_bytes_max),
            counters,
            disk: Cell::new(None),
            run: Cell::new(None),
            limits: config.limits.clone(),
            idle_max: config.idle_max,
            state: RefCell::new(RpcLinkState {
                last_failure: None,
                failures: 0,
                pending: BTreeMap::new(),
                calls: [0; 3],
                call_next: 0,
                last_call: Instant::now(),
            }),
        }
    }

    pub async fn call(
        &self,
        class: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let began = Instant::now();
        let result = self.call_uncounted(class, kind, body, deadline).await;
        self.counters.called(class, began.elapsed(), result.as_ref().err());
        result
    }

    async fn call_uncounted(
        &self,
        class: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> Result<Bytes, CallError> {
        let (reply, answer) = oneshot::channel();
        let call = self.enter(class, kind, body, reply)?;
        let _given_up = CancelGuard { link: self, class, call };
        self.pipe.wakeup.notify_one();
        match tokio::time::timeout(deadline, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => {
                Err(CallError::Unreachable("the connection was closed before the answer came".to_owned()))
            }
            Err(_) => Err(CallError::TimedOut),
        }
    }

    fn enter(
        &self,
        class: Class,
        kind: u16,
        body: Bytes,
        reply: oneshot::Sender<Result<Bytes, CallError>>,
    ) -> Result<u64, CallError> {
        if body.len() > BODY_MAX {
            return Err(CallError::TooLarge { len: body.len(), max: BODY_MAX });
        }
        let mut state = self.state.borrow_mut();
        let now = Instant::now();
        if let Some((_, why)) = state.last_failure.as_ref().filter(|(until, _)| *until > now) {
            return Err(CallError::Unreachable(why.clone()));
        }
        if state.calls[class as usize] >= self.limits.calls_max {
            return Err(CallError::Full);
        }
        let call = state.call_next;
        let outgoing = QueuedMessage { what: FrameType::Call, class, kind, call, body };
        self.pipe.outbox.borrow_mut().push(outgoing).map_err(|_| CallError::Full)?;
        state.call_next += 1;
        state.calls[class as usize] += 1;
        state.last_call = now;
        state.pending.insert(call, PendingRpc { class, reply });
        Ok(call)
    }

    /// Waits until there is something to send.
    pub async fn work(&self) {
        while self.pipe.outbox.borrow().is_empty() {
            self.pipe.wakeup.notified().await;
        }
    }

    /// Runs the connection until it ends, and then fails all pending calls.
    pub async fn run(&self, channel: RpcChannel, liveness: Keepalive) -> DisconnectReason {
        add(&self.counters.dialed, 1);
        let ended =
            connection::run(channel, &self.pipe, &self.counters, liveness, &mut ClientEnd(self)).await;
        self.fail_all(&ended.to_string());
        ended
    }

    /// Handles a failed connection attempt: fails all pending calls, and starts a backoff in which
    /// new calls fail at once.
    pub fn failed(&self, why: String, backoff: &Backoff, random: &mut Xoshiro256PlusPlus) {
        add(&self.counters.dial_failures, 1);
        self.fail_all(&why);
        self.rest(why, backoff, random);
    }

    /// Starts a backoff, during which new calls fail immediately with the reason `why`.
    fn rest(&self, why: String, backoff: &Backoff, random: &mut Xoshiro256PlusPlus) {
        let mut state = self.state.borrow_mut();
        let pause = backoff.pause(state.failures, random);
        state.failures = state.failures.saturating_add(1);
        state.last_failure = Some((Instant::now() + pause, why));
    }

    /// Handles a closed connection. If it was short-lived, a backoff starts, during which new calls fail. Without the
    /// backoff, a peer that accepts and then closes connections would be redialed for every call.
    pub fn ended(&self, lasted: Duration, why: &str, backoff: &Backoff, random: &mut Xoshiro256PlusPlus) {
        if lasted >= STABLE_AFTER {
            self.state.borrow_mut().failures = 0;
        } else {
            self.rest(why.to_owned(), backoff, random);
        }
    }

    /// Ends the backoff, because the peer has just connected to this node. The next call connects without delay.
    pub fn end_backoff(&self) {
        let mut state = self.state.borrow_mut();
        state.last_failure = None;
        state.failures = 0;
    }

    /// Fails all pending calls, and drops everything that was not sent yet.
    pub fn fail_all(&self, why: &str) {
        self.pipe.outbox.borrow_mut().clear();
        let mut state = self.state.borrow_mut();
        state.calls = [0; 3];
        for (_, pending) in std::mem::take(&mut state.pending) {
            // This fails if the caller has given up, which does not matter.
            let _ = pending.reply.send(Err(CallError::Unreachable(why.to_owned())));
        }
    }
}

/// A drop guard that cancels a pending RPC when the caller stops waiting for the response.
struct CancelGuard<'a> {
    link: &'a RpcLink,
    class: Class,
    call: u64,
}

impl Drop for CancelGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.link.state.borrow_mut();
        if state.pending.remove(&self.call).is_some() {
            state.calls[self.class as usize] -= 1;
            self.link.pipe.outbox.borrow_mut().cancel(self.class, self.call);
        }
    }
}

/// The client end of a connection.
struct ClientEnd<'a>(&'a RpcLink);

impl MessageHandler for ClientEnd<'_> {
    fn wanted(&mut self, header: &RpcFrameHeader) -> bool {
        let fits = header.what != FrameType::Refusal || header.body_len <= REFUSAL_MAX;
        fits && self.0.state.borrow().pending.contains_key(&header.call)
    }

    fn on_message(&mut self, message: RpcMessage) -> Result<(), RpcFrameError> {
        let is_answer = match message.what {
            FrameType::Answer => true,
            FrameType::Refusal => false,
            _ => return Err(RpcFrameError::Unknown),
        };
        let Some(body) = message.body else { return Ok(()) };
        let mut state = self.0.state.borrow_mut();
        let Some(pending) = state.pending.remove(&message.call) else { return Ok(()) };
        state.calls[pending.class as usize] -= 1;
        let answer = if is_answer {
            Ok(body)
        } else {
            Err(CallError::Refused(String::from_utf8_lossy(&body).into_owned()))
        };
        // This fails if the caller has given up, which does not matter.
        let _ = pending.reply.send(answer);
        Ok(())
    }

    fn is_idle(&self) -> bool {
        let state = self.0.state.borrow();
        state.pending.is_empty() && state.last_call.elapsed() >= self.0.idle_max
    }
}

/// Exponential reconnect backoff. The upper bound of the pause doubles with each failure. The actual pause is random,
/// between half of the bound and the full bound, so that nodes do not all reconnect at the same moment.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    /// Maximum delay of the first reconnection attempt. The actual delay is random, between half of this value and the
    /// full value.
    pub first: Duration,
    /// Upper bound of the pause before reconnecting, however many attempts have failed.
    pub max: Duration,
}

impl Backoff {
    fn pause(&self, failures: u32, random: &mut Xoshiro256PlusPlus) -> Duration {
        let full = self.first.saturating_mul(1 << failures.min(20)).min(self.max);
        let nanos = u64::try_from(full.as_nanos()).unwrap_or(u64::MAX);
        Duration::from_nanos(nanos / 2 + random.next_u64() % (nanos / 2 + 1))
    }
}
