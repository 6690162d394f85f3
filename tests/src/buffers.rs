//! The user-space send and receive buffers of a shard's simulated connections.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};
use highwater_shards::front::CloseReason;

use crate::rng::Rng;

/// The send buffer of a simulated connection. It holds bytes that the shard has sent and the kernel has not accepted
/// yet.
#[derive(Debug, Default)]
pub struct SimSendBuffer {
    parts: VecDeque<Bytes>,
    len: usize,
    closing: Option<CloseReason>,
}

impl SimSendBuffer {
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn send(&mut self, parts: Vec<Bytes>) {
        if self.closing.is_none() {
            self.len += parts.iter().map(Bytes::len).sum::<usize>();
            self.parts.extend(parts);
        }
    }

    /// Starts closing the shard's side of the connection. Buffered bytes are sent first if `flush` is true, and are
    /// discarded otherwise.
    ///
    /// Returns the close reason if the connection can close now, and `None` if bytes remain to be sent.
    pub fn close(&mut self, flush: bool, reason: CloseReason) -> Option<CloseReason> {
        if !flush {
            self.clear();
        }
        self.closing.get_or_insert(reason);
        self.flushed_for_close()
    }

    pub fn flushed_for_close(&self) -> Option<CloseReason> {
        self.closing.filter(|_| self.is_empty())
    }

    pub fn clear(&mut self) {
        self.parts.clear();
        self.len = 0;
    }

    /// Simulates one write to the socket: removes and returns at most `room` buffered bytes. Usually takes all bytes
    /// that fit, but sometimes simulates a short write.
    pub fn take(&mut self, room: usize, rng: &mut Rng) -> Bytes {
        let most = self.len.min(room);
        let piece = if rng.chance(800) { most } else { 1 + rng.index(most.max(1)) }.min(most);
        let mut bytes = BytesMut::with_capacity(piece);
        while bytes.len() < piece {
            let part = self.parts.front_mut().expect("`len` counts their bytes");
            let n = (piece - bytes.len()).min(part.len());
            bytes.extend_from_slice(&part.split_to(n));
            if part.is_empty() {
                self.parts.pop_front();
            }
        }
        self.len -= piece;
        bytes.freeze()
    }
}

/// The receive buffer of a simulated connection. It holds back incoming frames while the shard has paused receiving.
#[derive(Debug, Default)]
pub struct SimReceiveBuffer {
    paused: bool,
    /// How many more frames to deliver despite the pause. Simulates frames that the I/O driver had already parsed.
    cut_already: u64,
    held: VecDeque<Bytes>,
}

impl SimReceiveBuffer {
    /// Handles a frame that has arrived. Returns it if the shard receives it now, and `None` if it is held back.
    pub fn frame(&mut self, frame: Bytes) -> Option<Bytes> {
        if !self.paused {
            return Some(frame);
        }
        if self.held.is_empty() && self.cut_already > 0 {
            self.cut_already -= 1;
            return Some(frame);
        }
        self.held.push_back(frame);
        None
    }

    /// Resumes receiving if `on` is true, and pauses receiving otherwise. On resuming, returns the frames that were
    /// held back during the pause.
    pub fn receive(&mut self, on: bool, rng: &mut Rng) -> VecDeque<Bytes> {
        self.paused = !on;
        if on {
            return std::mem::take(&mut self.held);
        }
        self.cut_already = rng.below(4);
        VecDeque::new()
    }
}

/// Removes the first frame from the received bytes, without its length prefix. Returns `None` if it is not whole yet.
pub fn take_frame(received: &mut BytesMut) -> Option<Bytes> {
    let len = u32::from_be_bytes(*received.first_chunk::<4>()?) as usize;
    if received.len() < 4 + len {
        return None;
    }
    received.advance(4);
    Some(received.split_to(len).freeze())
}
