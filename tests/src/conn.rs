//! The connections between clients and shards, with the kernel's buffers between them.
//!
//! Shards receive whole frames, because their driver splits the bytes into
//! frames. Clients receive bytes, in pieces that are unrelated to the frames.

use bytes::{Bytes, BytesMut};
use highwater_shards::ids::ShardId;

use crate::buffers::{SimReceiveBuffer, SimSendBuffer};
use crate::event_queue::FifoLane;
use crate::rng::Rng;
use crate::sent_batches::BootNumber;

/// What a client sends to its shard.
#[derive(Debug)]
pub enum ClientSend {
    Open,
    Frame(Bytes),
    Close,
}

#[derive(Debug)]
pub struct SimConn {
    pub node: usize,
    pub shard: ShardId,
    pub client: usize,
    /// The incarnation of the node to which the client connected.
    pub incarnation: BootNumber,
    pub up: FifoLane,
    /// Whether the connection is open as far as the shard knows.
    pub open: bool,
    /// Whether the client has closed its side of the connection.
    pub abandoned: bool,
    /// Whether the shard's side of the connection is closed.
    /// The client may still receive bytes that the kernel has buffered.
    pub closed: bool,
    pub inbox: SimReceiveBuffer,
    pub outbox: SimSendBuffer,
    /// Bytes that the kernel has accepted and the client has not read.
    kernel: BytesMut,
    pub reading: bool,
    pub taking: bool,
    pub arriving: bool,
}

impl SimConn {
    pub fn new(node: usize, shard: ShardId, client: usize, incarnation: BootNumber) -> Self {
        Self {
            node,
            shard,
            client,
            incarnation,
            up: FifoLane::default(),
            open: false,
            abandoned: false,
            closed: false,
            inbox: SimReceiveBuffer::default(),
            outbox: SimSendBuffer::default(),
            kernel: BytesMut::new(),
            reading: true,
            taking: false,
            arriving: false,
        }
    }

    /// Whether the kernel's buffer has room for some of the shard's unsent bytes.
    pub fn can_take(&self, socket_bytes: usize) -> bool {
        self.open && !self.outbox.is_empty() && self.kernel.len() < socket_bytes
    }

    /// Moves some of the shard's unsent bytes into the kernel's buffer. Returns how many bytes were moved.
    pub fn take(&mut self, socket_bytes: usize, rng: &mut Rng) -> usize {
        let bytes = self.outbox.take(socket_bytes.saturating_sub(self.kernel.len()), rng);
        self.kernel.extend_from_slice(&bytes);
        bytes.len()
    }

    pub fn has_arrivals(&self) -> bool {
        !self.abandoned && ((self.reading && !self.kernel.is_empty()) || self.closed)
    }

    /// Drains the kernel's buffer, and returns the bytes for delivery to the client.
    pub fn arrivals(&mut self) -> BytesMut {
        std::mem::take(&mut self.kernel)
    }

    /// Closes the node's side of the connection when the node goes down. Bytes in transit to the client may be lost.
    pub fn cut_off(&mut self, rng: &mut Rng) {
        self.closed = true;
        self.open = false;
        self.outbox.clear();
        if rng.flip() {
            self.kernel.clear();
        }
    }
}
