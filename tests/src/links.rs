//! A simulated connection between two shards on different nodes. Each direction buffers bytes at three stages:
//! - at the sender, until the kernel accepts them
//! - in transit
//! - at the receiver, until a frame is complete
//!
//! This module only holds state. [`crate::world`] decides when bytes move and when a shard notices a close.

use std::collections::VecDeque;

use bytes::{Bytes, BytesMut};
use highwater_shards::ids::{ConnId, ShardId};
use highwater_shards::time::Instant;

use crate::buffers::{SimReceiveBuffer, SimSendBuffer, take_frame};
use crate::event_queue::FifoLane;
use crate::rng::Rng;

/// One of the two ends of a connection: 0 is the end that dialed, and 1 the other one.
pub type LinkSide = usize;

#[derive(Debug)]
pub struct SimLink {
    pub ends: [SimLinkEnd; 2],
}

#[derive(Debug)]
pub struct SimLinkEnd {
    pub node: usize,
    pub shard: ShardId,
    pub incarnation: u32,
    pub conn: ConnId,
    /// Whether the connection is open as far as the shard knows.
    pub open: bool,
    /// Whether this end is closed. The other end may not know that yet.
    pub closed: bool,
    pub outbox: SimSendBuffer,
    /// Number of bytes that the kernel has accepted and the other end has not acknowledged.
    unconfirmed: usize,
    /// Bytes in transit to the other end, each piece with the earliest time of its arrival.
    pipe: VecDeque<(Instant, Bytes)>,
    lane: FifoLane,
    /// Whether the connection is broken. Everything that this end sends afterwards is lost.
    severed: bool,
    pub taking: bool,
    pub moving: bool,
    /// Bytes that have arrived at this end and are not a whole frame yet.
    received: BytesMut,
    pub inbox: SimReceiveBuffer,
    /// When this end lost contact with the other one; `None` while they are in contact.
    pub silent_since: Option<Instant>,
}

impl SimLinkEnd {
    pub fn new(node: usize, shard: ShardId, incarnation: u32, conn: ConnId) -> Self {
        Self {
            node,
            shard,
            incarnation,
            conn,
            open: false,
            closed: false,
            outbox: SimSendBuffer::default(),
            unconfirmed: 0,
            pipe: VecDeque::new(),
            lane: FifoLane::default(),
            severed: false,
            taking: false,
            moving: false,
            received: BytesMut::new(),
            inbox: SimReceiveBuffer::default(),
            silent_since: None,
        }
    }

    pub fn can_take(&self, socket_bytes: usize) -> bool {
        self.open && !self.outbox.is_empty() && self.unconfirmed < socket_bytes
    }

    /// Simulates a socket write: moves some bytes from this end's outbox into the simulated kernel buffer.
    /// The bytes reach the other end no earlier than `at` says for their number, which this returns.
    pub fn take(&mut self, socket_bytes: usize, at: impl FnOnce(usize) -> Instant, rng: &mut Rng) -> usize {
        let bytes = self.outbox.take(socket_bytes.saturating_sub(self.unconfirmed), rng);
        let len = bytes.len();
        self.unconfirmed += len;
        if !self.severed {
            self.pipe.push_back((self.lane.arrival(at(len)), bytes));
        }
        len
    }

    /// Returns the arrival time of the next bytes in transit, if there are any.
    pub fn next_arrival(&self) -> Option<Instant> {
        self.pipe.front().map(|p| p.0)
    }

    pub fn arrive(&mut self, now: Instant) -> Option<Bytes> {
        self.pipe.front().is_some_and(|p| p.0 <= now).then(|| self.pipe.pop_front().expect("just seen").1)
    }

    pub fn confirmed(&mut self, bytes: usize) {
        self.unconfirmed -= bytes;
    }

    /// Treats all sent bytes as acknowledged by the peer, except bytes that are still in transit.
    pub fn confirm_arrived(&mut self) {
        self.unconfirmed = self.pipe.iter().map(|p| p.1.len()).sum();
    }

    /// Adds bytes that have arrived at this end. Returns the frames that the shard receives now.
    pub fn receive_bytes(&mut self, bytes: &[u8]) -> Vec<Bytes> {
        self.received.extend_from_slice(bytes);
        let mut frames = Vec::new();
        while let Some(frame) = take_frame(&mut self.received) {
            frames.extend(self.inbox.frame(frame));
        }
        frames
    }

    /// Breaks the connection: only some of the bytes in transit still arrive, and nothing after them.
    pub fn lose_some(&mut self, rng: &mut Rng) {
        self.severed = true;
        let kept = rng.index(self.pipe.len() + 1);
        self.pipe.truncate(kept);
    }
}
