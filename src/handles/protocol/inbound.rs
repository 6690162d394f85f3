//! The bytes of one connection that its session has not taken yet, and how they are cut into frames.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::task::{Poll, Waker};

use bytes::{Bytes, BytesMut};
use highwater_shards::ids::ConnId;

use super::ProtocolCoreState;
use crate::handle::{Error, ErrorKind, Result};

/// What a connection may buffer on its own account.
const AHEAD_BYTES: usize = 8 << 10;

/// The memory of one core for longer frames that have arrived in part.
#[derive(Default)]
pub(super) struct LargeFrames {
    reserved: usize,
    waiting: BTreeMap<ConnId, Waker>,
}

pub(super) struct InboundBuffer {
    core: Rc<ProtocolCoreState>,
    conn: ConnId,
    next: Option<Bytes>,
    /// The bytes behind `next`, and the length of the frame that they begin, once that is known.
    rest: BytesMut,
    wanted: Option<usize>,
    /// This connection's part of [`LargeFrames`].
    reserved: usize,
    pub has_ended: bool,
    /// Why no further frame can be cut.
    pub error: Option<Error>,
    /// The frames that were taken since the front has last looked.
    pub taken: usize,
}

impl InboundBuffer {
    pub fn new(core: &Rc<ProtocolCoreState>, conn: ConnId) -> Self {
        let (core, rest) = (Rc::clone(core), BytesMut::new());
        Self {
            core,
            conn,
            next: None,
            rest,
            wanted: None,
            reserved: 0,
            has_ended: false,
            error: None,
            taken: 0,
        }
    }

    pub fn push(&mut self, bytes: Bytes) {
        match self.core.frame_len {
            _ if self.has_ended => {}
            None if bytes.len() > self.core.limits.frame_bytes => self.refuse(bytes.len()),
            None => assert!(self.next.replace(bytes).is_none(), "a full session gets no frame"),
            Some(_) if self.rest.is_empty() => self.rest = bytes.into(),
            Some(_) => self.rest.extend_from_slice(&bytes),
        }
    }

    /// Returns the argument for [`Self::cut`], if a frame is to be cut. This calls the program.
    pub fn measure(&self) -> Option<Result<Option<usize>>> {
        let frame_len = self.core.frame_len.filter(|_| self.next.is_none() && !self.rest.is_empty())?;
        Some(if self.wanted.is_some() { Ok(self.wanted) } else { frame_len(&self.rest) })
    }

    pub fn cut(&mut self, measured: Result<Option<usize>>) {
        match measured {
            Ok(wanted) => self.wanted = wanted,
            Err(error) => return self.fail(error),
        }
        let len = self.wanted.unwrap_or(self.rest.len() + 1);
        if !(1..=self.core.limits.frame_bytes).contains(&len) {
            return self.refuse(len);
        }
        if len > self.rest.len() {
            return;
        }
        (self.next, self.wanted) = (Some(self.rest.split_to(len).freeze()), None);
        // What remains must not keep the memory of earlier frames.
        if self.rest.is_empty() || len > AHEAD_BYTES {
            self.rest = BytesMut::from(&self.rest[..]);
        }
    }

    fn refuse(&mut self, len: usize) {
        let words = format!("a frame has {len} bytes, and 1 to {} are allowed", self.core.limits.frame_bytes);
        self.fail(Error::new(ErrorKind::Invalid, words));
    }

    fn fail(&mut self, error: Error) {
        (self.rest, self.error) = (BytesMut::new(), Some(error));
        self.end();
    }

    pub fn end(&mut self) {
        self.has_ended = true;
    }

    pub fn close(&mut self) {
        (self.next, self.rest) = Default::default();
        self.core.large_frames.borrow_mut().waiting.remove(&self.conn);
        self.release();
        self.end();
    }

    pub fn is_readable(&self) -> bool {
        self.next.is_some() || self.has_ended
    }

    pub fn poll_frame(&mut self) -> Poll<Option<Bytes>> {
        if let Some(frame) = self.next.take() {
            self.taken += 1;
            self.release();
            return Poll::Ready(Some(frame));
        }
        if self.has_ended { Poll::Ready(None) } else { Poll::Pending }
    }

    /// Whether the shard is to stop reading from the client.
    pub fn is_full(&self) -> bool {
        match self.core.frame_len {
            None => self.next.is_some(),
            Some(_) => self.rest.len() >= AHEAD_BYTES && !self.is_amid_large_frame(),
        }
    }

    /// Whether it is the node's turn, and not the client's.
    pub fn is_backed_up(&self) -> bool {
        self.next.is_some() || self.is_full()
    }

    pub fn is_amid_large_frame(&self) -> bool {
        self.reserved > 0 && self.next.is_none()
    }

    /// Reserves memory for the rest of a large frame, if one has begun, or has `waker` woken when there may be some.
    /// Below the limit a frame of any size is admitted, so that none starves.
    pub fn reserve(&mut self, waker: &Waker) {
        if self.next.is_some() || !self.is_full() {
            return;
        }
        let mut large = self.core.large_frames.borrow_mut();
        if large.reserved >= self.core.context.memory.requests_bytes_max {
            large.waiting.insert(self.conn, waker.clone());
            return;
        }
        self.reserved = self.wanted.unwrap_or(self.core.limits.frame_bytes);
        large.reserved += self.reserved;
    }

    pub fn holds_up_others(&self) -> bool {
        self.is_amid_large_frame() && !self.core.large_frames.borrow().waiting.is_empty()
    }

    pub fn is_exhausted(&self) -> bool {
        self.has_ended && self.next.is_none()
    }

    fn release(&mut self) {
        if self.reserved > 0 {
            let mut large = self.core.large_frames.borrow_mut();
            large.reserved -= std::mem::take(&mut self.reserved);
            std::mem::take(&mut large.waiting).into_values().for_each(Waker::wake);
        }
    }
}
