//! Sends to a connection from any thread. A frame takes its place in line at the call, and whoever frees room admits
//! the next ones.

#![expect(clippy::disallowed_types, reason = "driver: threads queue frames under a short lock")]

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;

use bytes::Bytes;
use tokio::sync::{Notify, oneshot};

use super::outbound::OutboundBuffer;
use super::session::disconnected;
use crate::handle::{Error, ErrorKind, Pending, Result};

/// What a frame costs on its way between threads, beside its bytes.
const FRAME_OVERHEAD_BYTES: usize = 64;

/// Tells a waiting call that its frame is accepted. It is dropped if the connection closes first.
type Admission = oneshot::Sender<()>;

/// A handle to a connection for other cores and threads; see [`Session::handle`](super::Session::handle).
///
/// Frames go out in the order of the calls, whether those are awaited or not. All that were accepted go out before
/// the connection is closed because [`Protocol::serve`](super::Protocol::serve) has returned.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SessionHandle(Arc<HandleShared>);

#[derive(Debug)]
struct HandleShared {
    line: Mutex<FrameLine>,
    /// Has the connection's core take the accepted frames.
    session: Waker,
    wants_disconnect: AtomicBool,
    on_close: Notify,
}

#[derive(Debug, Default)]
struct FrameLine {
    accepted: Vec<Bytes>,
    /// The cost of the frames that were accepted since the connection last had room.
    bytes: usize,
    bytes_max: usize,
    /// The frames that wait for room, by the numbers of their calls.
    waiting: BTreeMap<u64, (Bytes, Admission)>,
    calls: u64,
    is_closed: bool,
}

impl FrameLine {
    fn cost(&self, frame: &Bytes) -> usize {
        (frame.len() + FRAME_OVERHEAD_BYTES).min(self.bytes_max)
    }

    fn fits(&self, frame: &Bytes) -> bool {
        self.bytes + self.cost(frame) <= self.bytes_max
    }

    fn accept(&mut self, frame: Bytes) {
        self.bytes += self.cost(&frame);
        self.accepted.push(frame);
    }

    /// Accepts the first waiting frames that fit. Their callers are to be told without the lock.
    fn admit(&mut self) -> Vec<Admission> {
        let mut admitted = Vec::new();
        while self.waiting.first_key_value().is_some_and(|(_, (frame, _))| self.fits(frame))
            && let Some((_, (frame, admission))) = self.waiting.pop_first()
        {
            self.accept(frame);
            admitted.push(admission);
        }
        admitted
    }
}

fn tell(admitted: Vec<Admission>) {
    // A caller may just have given up its wait.
    admitted.into_iter().for_each(|admission| _ = admission.send(()));
}

/// Takes a frame that still waits out of the line when its caller gives up.
struct PlaceInLine(SessionHandle, u64);

impl Drop for PlaceInLine {
    fn drop(&mut self) {
        let mut line = self.0.line();
        let Some(_cancelled) = line.waiting.remove(&self.1) else { return };
        let admitted = line.admit();
        drop(line);
        tell(admitted);
        self.0.0.session.wake_by_ref();
    }
}

impl SessionHandle {
    pub(super) fn new(session: Waker, bytes_max: usize) -> Self {
        let line = Mutex::new(FrameLine { bytes_max: bytes_max.max(1), ..FrameLine::default() });
        Self(Arc::new(HandleShared {
            line,
            session,
            wants_disconnect: false.into(),
            on_close: Notify::new(),
        }))
    }

    fn line(&self) -> MutexGuard<'_, FrameLine> {
        self.0.line.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Accepts a frame, or returns it with the line if it has to wait. The lock comes first, so that it is released before
    /// the frame's owner is dropped.
    fn offer(&self, frame: Bytes) -> Result<Option<(MutexGuard<'_, FrameLine>, Bytes)>> {
        let mut line = self.line();
        if line.is_closed {
            return Err(disconnected());
        }
        if !line.waiting.is_empty() || !line.fits(&frame) {
            return Ok(Some((line, frame)));
        }
        line.accept(frame);
        drop(line);
        self.0.session.wake_by_ref();
        Ok(None)
    }

    /// Sends a frame if there is room, and no earlier frame waits for it.
    ///
    /// # Errors
    /// `Overloaded` if there is none, and `Disconnected` if the client is gone.
    pub fn try_send(&self, frame: Bytes) -> Result<()> {
        match self.offer(frame)? {
            None => Ok(()),
            Some(_) => {
                Err(Error::new(ErrorKind::Overloaded, "the client has not read the earlier frames yet"))
            }
        }
    }

    /// Sends a frame as soon as there is room. Fails as `Disconnected` if the client is gone. Dropping the result
    /// cancels the frame only while that still waits for room.
    pub fn send(&self, frame: Bytes) -> Pending<()> {
        let (mut line, frame) = match self.offer(frame) {
            Ok(Some(refused)) => refused,
            outcome => return Pending::ready(outcome.map(drop)),
        };
        let ((admission, admitted), call) = (oneshot::channel(), line.calls);
        line.calls += 1;
        line.waiting.insert(call, (frame, admission));
        drop(line);
        let place = PlaceInLine(self.clone(), call);
        Pending::new(async move {
            let _place = place;
            admitted.await.map_err(|_| disconnected())
        })
    }

    /// See [`Session::disconnect`](super::Session::disconnect).
    pub fn disconnect(&self) {
        self.0.wants_disconnect.store(true, Ordering::SeqCst);
        self.0.session.wake_by_ref();
    }

    /// Whether the client is gone. A client that has only hung up may still be reading; see
    /// [`ProtocolLimits::linger`](super::ProtocolLimits::linger).
    pub fn is_closed(&self) -> bool {
        self.line().is_closed
    }

    /// Resolves once [`Self::is_closed`].
    pub async fn closed(&self) {
        let closing = self.0.on_close.notified();
        if !self.is_closed() {
            closing.await;
        }
    }

    pub(super) fn wants_disconnect(&self) -> bool {
        self.0.wants_disconnect.load(Ordering::SeqCst)
    }

    /// Passes the accepted frames on. Only room at the connection makes room for more, and this returns whether there
    /// are such.
    pub(super) fn forward(&self, outbound: &RefCell<OutboundBuffer>) -> bool {
        let mut line = self.line();
        let frames = std::mem::take(&mut line.accepted);
        if outbound.borrow().has_room() {
            line.bytes = 0;
        }
        let admitted = line.admit();
        drop(line);
        frames.iter().for_each(|frame| outbound.borrow_mut().push(&[], frame));
        let has_more = !admitted.is_empty();
        tell(admitted);
        has_more
    }

    /// Passes the accepted frames on, and fails all others.
    pub(super) fn close(&self, outbound: &RefCell<OutboundBuffer>) {
        let line =
            std::mem::replace(&mut *self.line(), FrameLine { is_closed: true, ..FrameLine::default() });
        line.accepted.iter().for_each(|frame| outbound.borrow_mut().push(&[], frame));
        self.0.on_close.notify_waiters();
    }
}
