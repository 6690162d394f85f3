//! Sends to a connection from any thread. A frame takes its place in line at the call, and the connection's core admits
//! those that wait for room. No sender waits for another thread, and the core waits for no sender.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::Waker;

use bytes::Bytes;
use highwater_base::fork::Owner;
use highwater_shards::reactor::passing::SpillQueue;
use tokio::sync::{Notify, oneshot};

use super::outbound::OutboundBuffer;
use crate::handle::{Error, ErrorKind, Pending, Result};

/// What a frame costs on its way between threads, beside its bytes.
const FRAME_OVERHEAD_BYTES: usize = 64;
const OFFER_SLOTS: usize = 4;

/// A handle to a connection for other cores and threads; see [`Session::handle`](super::Session::handle).
///
/// Frames go out in the order of the calls, whether those are awaited or not. All that were accepted go out before
/// the connection is closed because [`Protocol::serve`](super::Protocol::serve) has returned. So may the frame of a
/// call that fails because the connection closes during that call.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct SessionHandle(Arc<HandleShared>);

#[derive(Debug)]
struct HandleShared {
    offers: SpillQueue<Offer>,
    /// The cost of the frames that were accepted since the connection last had room.
    bytes: AtomicUsize,
    bytes_max: usize,
    /// The number of frames that wait for room. No later frame may overtake them.
    waiting: AtomicUsize,
    has_cancelled: AtomicBool,
    /// Has the connection's core take the offers.
    session: Waker,
    wants_disconnect: AtomicBool,
    is_closed: AtomicBool,
    on_close: Notify,
    owner: Owner,
}

#[derive(Debug)]
enum Offer {
    Accepted(Bytes),
    Waiting(WaitingFrame),
}

#[derive(Debug)]
struct WaitingFrame {
    frame: Bytes,
    /// Whoever sets this first decides: the core admits the frame, or the caller cancels it.
    is_settled: Arc<AtomicBool>,
    /// It is dropped if the connection closes first.
    admission: oneshot::Sender<()>,
}

pub(super) fn disconnected() -> Error {
    Error::new(ErrorKind::Disconnected, "the client has gone")
}

impl HandleShared {
    fn cost(&self, frame: &Bytes) -> usize {
        (frame.len() + FRAME_OVERHEAD_BYTES).min(self.bytes_max)
    }

    /// Takes the room for a frame, if there is enough.
    fn reserve(&self, frame: &Bytes) -> bool {
        let add = |bytes: usize| Some(bytes + self.cost(frame)).filter(|sum| *sum <= self.bytes_max);
        self.bytes.fetch_update(Ordering::SeqCst, Ordering::SeqCst, add).is_ok()
    }

    fn may_accept(&self, frame: &Bytes) -> bool {
        self.waiting.load(Ordering::SeqCst) == 0 && self.reserve(frame)
    }

    fn check_open(&self) -> Result<()> {
        if self.owner.is_parent() {
            return Err(Error::stopped());
        }
        if self.is_closed.load(Ordering::SeqCst) { Err(disconnected()) } else { Ok(()) }
    }

    fn offer(&self, offer: Offer) -> Result<()> {
        self.offers.push(offer);
        // The core closes before it takes the last offers, so it finds each one that passes this.
        self.check_open()?;
        self.session.wake_by_ref();
        Ok(())
    }
}

/// Takes a frame that still waits out of the line when its caller gives up.
struct PlaceInLine {
    shared: Arc<HandleShared>,
    is_settled: Arc<AtomicBool>,
}

impl Drop for PlaceInLine {
    fn drop(&mut self) {
        if !self.is_settled.swap(true, Ordering::SeqCst) && !self.shared.owner.is_parent() {
            self.shared.waiting.fetch_sub(1, Ordering::SeqCst);
            self.shared.has_cancelled.store(true, Ordering::SeqCst);
            self.shared.session.wake_by_ref();
        }
    }
}

impl SessionHandle {
    /// Sends a frame if there is room, and no earlier frame waits for it.
    ///
    /// # Errors
    /// `Overloaded` if there is none, and `Disconnected` if the client is gone.
    pub fn try_send(&self, frame: Bytes) -> Result<()> {
        self.0.check_open()?;
        if !self.0.may_accept(&frame) {
            return Err(Error::new(ErrorKind::Overloaded, "the client has not read the earlier frames yet"));
        }
        self.0.offer(Offer::Accepted(frame))
    }

    /// Sends a frame as soon as there is room. Fails as `Disconnected` if the client is gone. Dropping the result
    /// cancels the frame only while that still waits for room.
    pub fn send(&self, frame: Bytes) -> Pending<()> {
        if let Err(closed) = self.0.check_open() {
            return Pending::ready(Err(closed));
        }
        if self.0.may_accept(&frame) {
            return Pending::ready(self.0.offer(Offer::Accepted(frame)));
        }
        let (admission, admitted) = oneshot::channel();
        let place = PlaceInLine { shared: Arc::clone(&self.0), is_settled: Arc::default() };
        let waiting = WaitingFrame { frame, is_settled: Arc::clone(&place.is_settled), admission };
        self.0.waiting.fetch_add(1, Ordering::SeqCst);
        let offered = self.0.offer(Offer::Waiting(waiting));
        Pending::new(async move {
            let _place = place;
            offered?;
            admitted.await.map_err(|_| disconnected())
        })
    }

    /// See [`Session::disconnect`](super::Session::disconnect).
    pub fn disconnect(&self) {
        if !self.0.owner.is_parent() {
            self.0.wants_disconnect.store(true, Ordering::SeqCst);
            self.0.session.wake_by_ref();
        }
    }

    /// Whether the client is gone. A client that has only hung up may still be reading; see
    /// [`ProtocolLimits::linger`](super::ProtocolLimits::linger).
    pub fn is_closed(&self) -> bool {
        self.0.is_closed.load(Ordering::SeqCst) || self.0.owner.is_parent()
    }

    /// Resolves once [`Self::is_closed`].
    pub async fn closed(&self) {
        let closing = self.0.on_close.notified();
        if !self.is_closed() {
            closing.await;
        }
    }
}

/// The connection's end of a [`SessionHandle`].
pub(super) struct HandleReceiver {
    pub handle: SessionHandle,
    line: RefCell<FrameLine>,
}

#[derive(Default)]
struct FrameLine {
    accepted: Vec<Bytes>,
    waiting: VecDeque<WaitingFrame>,
    /// The part of `HandleShared::bytes` that the outbound buffer has got.
    forwarded_bytes: usize,
}

impl HandleReceiver {
    pub fn new(session: Waker, bytes_max: usize) -> Self {
        let shared = HandleShared {
            offers: SpillQueue::new(OFFER_SLOTS),
            bytes: 0.into(),
            bytes_max: bytes_max.max(1),
            waiting: 0.into(),
            has_cancelled: false.into(),
            session,
            wants_disconnect: false.into(),
            is_closed: false.into(),
            on_close: Notify::new(),
            owner: Owner::default(),
        };
        Self { handle: SessionHandle(Arc::new(shared)), line: RefCell::default() }
    }

    pub fn wants_disconnect(&self) -> bool {
        self.handle.0.wants_disconnect.load(Ordering::SeqCst)
    }

    /// Takes the offers, forgets cancelled frames, and admits those that fit. Returns whether any frame is accepted.
    pub fn collect(&self) -> bool {
        let shared = &*self.handle.0;
        let has_cancelled = shared.has_cancelled.swap(false, Ordering::SeqCst);
        let mut line = self.line.borrow_mut();
        while let Some(offer) = shared.offers.pop() {
            match offer {
                Offer::Accepted(frame) => line.accepted.push(frame),
                Offer::Waiting(waiting) => line.waiting.push_back(waiting),
            }
        }
        if has_cancelled {
            line.waiting.retain(|waiting| !waiting.is_settled.load(Ordering::SeqCst));
        }
        let mut admissions = Vec::new();
        while line.waiting.front().is_some_and(|first| shared.reserve(&first.frame))
            && let Some(WaitingFrame { frame, is_settled, admission }) = line.waiting.pop_front()
        {
            if is_settled.swap(true, Ordering::SeqCst) {
                shared.bytes.fetch_sub(shared.cost(&frame), Ordering::SeqCst);
                continue;
            }
            line.accepted.push(frame);
            shared.waiting.fetch_sub(1, Ordering::SeqCst);
            admissions.push(admission);
        }
        let has_accepted = !line.accepted.is_empty();
        // A caller's waker may send through the session. The caller may also just have given up its wait.
        drop(line);
        admissions.into_iter().for_each(|admission| _ = admission.send(()));
        has_accepted
    }

    /// Passes the accepted frames on. Only room at the connection makes room for more, and this returns whether there
    /// are such.
    pub fn forward(&self, outbound: &RefCell<OutboundBuffer>) -> bool {
        let shared = &*self.handle.0;
        self.collect();
        let mut line = self.line.borrow_mut();
        let frames = std::mem::take(&mut line.accepted);
        line.forwarded_bytes += frames.iter().map(|frame| shared.cost(frame)).sum::<usize>();
        if outbound.borrow().has_room() {
            shared.bytes.fetch_sub(std::mem::take(&mut line.forwarded_bytes), Ordering::SeqCst);
        }
        let has_waiting = !line.waiting.is_empty();
        drop(line);
        frames.iter().for_each(|frame| outbound.borrow_mut().push(&[], frame));
        has_waiting && self.collect()
    }

    /// Passes the accepted frames on, and fails all others.
    pub fn close(&self, outbound: &RefCell<OutboundBuffer>) {
        self.handle.0.is_closed.store(true, Ordering::SeqCst);
        self.collect();
        self.line.take().accepted.iter().for_each(|frame| outbound.borrow_mut().push(&[], frame));
        self.handle.0.on_close.notify_waiters();
    }
}
