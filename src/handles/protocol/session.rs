//! One connection, as a protocol's tasks see it. It belongs to the core that has accepted it.

use std::cell::{Cell, OnceCell, RefCell};
use std::fmt;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Wake as _, Waker};
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::ids::ConnId;
use tokio::sync::oneshot;

use super::inbound::InboundBuffer;
use super::outbound::OutboundBuffer;
use super::session_handle::{HandleReceiver, disconnected};
use super::wakes::SessionWaker;
use super::{ProtocolCoreState, SessionHandle, TIME_MAX};
use crate::handle::{Error, ErrorKind, Result};
use crate::handle_env::HandleEnv;
use crate::metadata::security::login::{LoginCheck, Verdict};
use crate::pacing::PacedOutput;
use crate::rights::HandleRights;
use crate::subscription::SubscriberOutput;

const ANONYMOUS: &str = "ANONYMOUS";

/// A task ends with whether the connection is to be closed.
pub(super) type SessionTask = Pin<Box<dyn Future<Output = bool>>>;

/// One client's connection. Clones refer to the same one, and any task of its core may send through them.
#[derive(Clone)]
#[non_exhaustive]
pub struct Session {
    pub(super) shared: Rc<SessionState>,
    /// Whether the user's ACLs apply to the handles that this returns.
    pub(super) enforces_acls: bool,
}

pub(super) struct SessionState {
    pub core: Rc<ProtocolCoreState>,
    pub env: Arc<HandleEnv>,
    pub waker: Arc<SessionWaker>,
    peer: SocketAddr,
    user: RefCell<String>,
    pub rights: RefCell<HandleRights>,
    pub inbound: RefCell<InboundBuffer>,
    /// The task that waits for a frame.
    reader: Cell<Option<Waker>>,
    pub outbound: RefCell<OutboundBuffer>,
    /// Tasks that were not polled yet. `None` once the connection is closed.
    pub spawned: RefCell<Option<Vec<SessionTask>>>,
    pub logins: RefCell<Vec<(LoginCheck, oneshot::Sender<Verdict>)>>,
    pub keep_alive: Cell<Option<Duration>>,
    is_disconnected: Cell<bool>,
    /// Whether the last login was refused. The log has that already, if the protocol ends the connection for it.
    is_login_refused: Cell<bool>,
    /// Whether the task that is being polled waits for a frame that will never come.
    is_starved: Cell<bool>,
    handle: OnceCell<HandleReceiver>,
}

impl SessionState {
    pub fn is_disconnected(&self) -> bool {
        self.is_disconnected.get() || self.handle.get().is_some_and(HandleReceiver::wants_disconnect)
    }

    /// Changes the inbound buffer, cuts the next frame, and wakes the task that waits for it.
    pub fn change_inbound(&self, change: impl FnOnce(&mut InboundBuffer)) {
        change(&mut self.inbound.borrow_mut());
        self.cut();
        if self.inbound.borrow().is_readable() {
            self.reader.take().into_iter().for_each(Waker::wake);
        }
    }

    fn cut(&self) {
        let measured = self.inbound.borrow().measure();
        if let Some(measured) = measured {
            self.inbound.borrow_mut().cut(measured);
        }
    }

    fn poll_frame(&self, cx: &Context<'_>) -> Poll<Option<Bytes>> {
        let frame = self.inbound.borrow_mut().poll_frame();
        if frame.is_ready() {
            self.cut();
        } else {
            self.reader.set(Some(cx.waker().clone()));
        }
        frame
    }

    fn has_room(&self) -> bool {
        self.outbound.borrow().has_room()
    }

    pub fn on_sent(&self, bytes: usize) {
        let waiting = self.outbound.borrow_mut().on_sent(bytes);
        waiting.into_iter().for_each(Waker::wake);
    }

    /// Takes the frames of other threads for as long as there is room.
    pub fn forward_handle(&self) {
        let Some(handle) = self.handle.get() else { return };
        // Cancelled frames are freed even if the client reads nothing.
        handle.collect();
        while self.has_room() && handle.forward(&self.outbound) {}
    }

    /// Takes the last frames of other threads.
    pub fn close_handle(&self) {
        self.handle.get().into_iter().for_each(|handle| handle.close(&self.outbound));
    }

    pub fn close_output(&self) {
        let (waiting, _unsent) = self.outbound.borrow_mut().close();
        waiting.into_iter().for_each(Waker::wake);
        self.close_handle();
    }
}

impl SubscriberOutput for SessionState {
    fn poll_written(&self, cx: &Context<'_>) -> Poll<bool> {
        let written = self.outbound.borrow_mut().poll_written(cx);
        if written.is_pending() {
            self.waker.request_flush();
        }
        written
    }
}

impl PacedOutput for SessionState {
    fn poll_pace(&self, cx: &Context<'_>) -> Poll<()> {
        self.outbound.borrow_mut().poll_pace(cx)
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the session of {}", self.shared.peer)
    }
}

impl Session {
    pub(super) fn new(
        core: &Rc<ProtocolCoreState>,
        env: &Arc<HandleEnv>,
        conn: ConnId,
        peer: SocketAddr,
        waker: Arc<SessionWaker>,
    ) -> Self {
        let shared = SessionState {
            core: Rc::clone(core),
            env: Arc::clone(env),
            waker,
            peer,
            user: RefCell::new(ANONYMOUS.into()),
            rights: RefCell::new(HandleRights::of(&[ANONYMOUS.into()], peer.ip(), &core.context.security)),
            inbound: RefCell::new(InboundBuffer::new(core, conn)),
            reader: Cell::new(None),
            outbound: RefCell::new(OutboundBuffer::new(core)),
            spawned: RefCell::new(Some(Vec::new())),
            logins: RefCell::default(),
            keep_alive: Cell::new(None),
            is_disconnected: Cell::new(false),
            is_login_refused: Cell::new(false),
            is_starved: Cell::new(false),
            handle: OnceCell::new(),
        };
        Self { shared: Rc::new(shared), enforces_acls: true }
    }

    /// Returns the client's address.
    pub fn peer(&self) -> SocketAddr {
        self.shared.peer
    }

    /// Returns the next frame, or `None` after the client's last. Unless the protocol is raw, it comes without the four
    /// bytes of its length. One task at a time may wait for it, and may give that up without losing a frame.
    pub async fn next_frame(&self) -> Option<Bytes> {
        let frame = poll_fn(|cx| self.shared.poll_frame(cx)).await;
        self.shared.waker.request_flush();
        frame
    }

    /// Whether the client is known to have hung up, and all its frames are taken.
    pub fn has_left(&self) -> bool {
        self.shared.inbound.borrow().is_exhausted()
    }

    /// Like [`Self::next_frame`], but after the last frame the task that waits here is dropped. The connection is closed
    /// when the session's other tasks have ended too.
    pub async fn frame(&self) -> Bytes {
        if let Some(frame) = self.next_frame().await {
            return frame;
        }
        self.shared.is_starved.set(true);
        std::future::pending().await
    }

    /// Sends a frame, as an answer or unasked, whether there is [room](Self::room) or not. A client that leaves twice
    /// `kafka.unsent_bytes_max` unread is disconnected. A [`Consumer`](crate::Consumer) waits for the client before that.
    pub fn send(&self, frame: &[u8]) {
        self.send_shared(frame, &Bytes::new());
    }

    /// Like [`Self::send`], for one frame of `head` and `body`. A body of 4 KiB or more is not copied.
    pub fn send_shared(&self, head: &[u8], body: &Bytes) {
        // This thread may have sent through the handle before.
        self.shared.handle.get().into_iter().for_each(|handle| _ = handle.forward(&self.shared.outbound));
        self.shared.outbound.borrow_mut().push(head, body);
        self.shared.waker.request_flush();
    }

    /// Whether the client has read enough for one more frame of any size. Frames that were sent since this task last
    /// waited count as unread, so judge a client by [`Self::keeps_up`].
    pub fn has_room(&self) -> bool {
        self.shared.has_room()
    }

    /// Like [`Self::has_room`], but first gives the socket 20 ms to make room. After a `false` it does not wait again
    /// before there has been room.
    pub async fn keeps_up(&self) -> bool {
        poll_fn(|cx| self.shared.poll_written(cx)).await
    }

    /// Waits until [`Self::has_room`]. A session that does so before each frame never loses a client for being slow.
    ///
    /// # Errors
    /// When the client is gone.
    pub async fn room(&self) -> Result<()> {
        poll_fn(|cx| self.shared.outbound.borrow_mut().poll_room(cx))
            .await
            .then_some(())
            .ok_or_else(disconnected)
    }

    /// Whether nothing reaches the client any more.
    pub fn is_closed(&self) -> bool {
        self.shared.outbound.borrow().is_broken
    }

    /// Closes the connection at once. Its tasks are dropped, and so is what they have sent and the client has not read.
    pub fn disconnect(&self) {
        self.shared.is_disconnected.set(true);
        self.shared.waker.request_flush();
    }

    /// Disconnects the client once it has sent no frame for `time`. A frame that waits for the session keeps it alive.
    pub fn keep_alive(&self, time: Option<Duration>) {
        self.shared.keep_alive.set(time.map(|time| time.clamp(Duration::from_millis(1), TIME_MAX)));
        self.shared.waker.request_flush();
    }

    /// Returns a handle with which other cores and threads send to this connection.
    pub fn handle(&self) -> SessionHandle {
        let open = || {
            let SessionState { waker, core, outbound, .. } = &*self.shared;
            let receiver = HandleReceiver::new(Arc::clone(waker).into(), core.limits.unsent_bytes);
            if self.is_closed() {
                receiver.close(outbound);
            }
            // Like any task, this keeps the connection open behind the client's last frame.
            let watched = receiver.handle.clone();
            self.spawn(async move {
                watched.closed().await;
                Ok(())
            });
            receiver
        };
        self.shared.handle.get_or_init(open).handle.clone()
    }

    /// Runs a task beside the session's other ones. The connection is closed if it fails.
    pub fn spawn(&self, task: impl Future<Output = Result<()>> + 'static) {
        self.add_task(task, false);
    }

    pub(super) fn add_task(&self, task: impl Future<Output = Result<()>> + 'static, is_main: bool) {
        let (session, mut task) = (self.clone(), Box::pin(task));
        let watched = poll_fn(move |cx| {
            session.shared.is_starved.set(false);
            match task.as_mut().poll(cx) {
                Poll::Ready(outcome) => Poll::Ready(
                    outcome.inspect_err(|error| session.report_failure(error)).is_err() || is_main,
                ),
                Poll::Pending if session.shared.is_starved.get() => Poll::Ready(false),
                Poll::Pending => Poll::Pending,
            }
        });
        if let Some(spawned) = &mut *self.shared.spawned.borrow_mut() {
            spawned.push(Box::pin(watched));
        }
        self.shared.waker.wake_by_ref();
    }

    /// Counts and logs why the connection ends.
    pub(super) fn report(&self, event: &'static str, why: impl fmt::Display) {
        self.count(event, 1);
        self.log(event, &format!("its connection is closed: {why}"));
    }

    fn report_failure(&self, error: &Error) {
        if error.kind() != ErrorKind::Disconnected && !self.shared.is_login_refused.get() {
            return self.report("failed", error);
        }
        self.count("failed", 1);
        highwater_base::debug!("the connection of a client at {} is closed: {error}", self.peer());
    }

    fn log(&self, event: &'static str, why: &str) {
        self.shared.core.log(self.shared.env.now(), self.peer(), event, why);
    }

    /// Logs that a request is refused while the connection goes on. Like the reasons for which connections end, this
    /// gets a line at `info`, limited in rate.
    pub fn log_refusal(&self, why: impl fmt::Display) {
        self.log("request", &why.to_string());
    }

    /// Whether the node is no part of a cluster, so that no other node can have a connection of this client.
    pub fn is_standalone(&self) -> bool {
        self.shared.core.context.is_standalone
    }

    /// Adds to the metric `highwater_protocol_events_total` with this `event`.
    pub fn count(&self, event: &'static str, amount: usize) {
        self.shared.core.count(event, amount);
    }

    /// Checks a password against the node's users. From then on, that user's ACLs apply.
    ///
    /// # Errors
    /// When the user or the password is wrong.
    pub async fn log_in(&self, user: &str, password: &str) -> Result<()> {
        if self.shared.spawned.borrow().is_none() {
            return Err(disconnected());
        }
        let (done, verdict) = oneshot::channel();
        let check = LoginCheck::Password { user: user.into(), password: password.into() };
        self.shared.logins.borrow_mut().push((check, done));
        self.shared.waker.request_flush();
        let outcome = match verdict.await {
            Ok(Verdict::Accepted { user, .. }) => {
                self.set_user(&[user]);
                Ok(())
            }
            Ok(Verdict::Rejected(why)) => Err(Error::new(ErrorKind::Denied, why)),
            _ => Err(Error::new(ErrorKind::NotAvailable, "the node cannot check a password now; try again")),
        };
        self.shared.is_login_refused.set(outcome.is_err());
        outcome.inspect_err(|why| self.log("login", &format!("its login as {user:?} is refused: {why}")))
    }

    pub(super) fn set_user(&self, spellings: &[String]) {
        self.shared.rights.replace(HandleRights::of(
            spellings,
            self.peer().ip(),
            &self.shared.core.context.security,
        ));
        self.shared.user.replace(spellings[0].clone());
    }

    /// Returns the user of the login or of the client's certificate, or `ANONYMOUS`.
    pub fn user(&self) -> String {
        self.shared.user.borrow().clone()
    }

    /// Waits, without holding up the core.
    pub async fn sleep(&self, time: Duration) {
        self.shared.env.sleep(time.min(TIME_MAX)).await;
    }
}
