//! Encodes messages into frames, one frame at a time. A frame is a
//! list of parts, so that record bytes are sent without being copied.

use bytes::{BufMut, Bytes, BytesMut};

use super::{Ack, FromFollower, FromLeader, Handle, Hello, MAGIC, ReadEnds, Refusal, Subscribe};
use crate::frame::PREFIX;
use crate::ids::{LeaderEpoch, ShardId};
use crate::spares;

/// The buffer of messages takes this much room at a time, once it has less than [`MESSAGE_BYTES`].
const BUFFER_BYTES: usize = 1024;
/// The length field and a message of the usual kinds fit into this.
const MESSAGE_BYTES: usize = 64;

/// Collects messages into one frame. Record bytes are not copied.
#[derive(Debug, Default)]
pub struct Encoder {
    /// The frame's immutable buffers, in order. Index 0 is a placeholder for the buffer in `first`.
    parts: Vec<Bytes>,
    /// The first buffer of a multi-buffer frame. It stays mutable so that the frame's length can be filled in last.
    first: Option<BytesMut>,
    /// The buffer at the end of the frame, to which the next message is written.
    open: BytesMut,
    /// Size of the frame's body so far, in bytes.
    len: usize,
}

impl Encoder {
    /// Whether no message was added since the last frame was taken.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the size of the frame's body so far, in bytes.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Completes the frame and returns its parts, including the length field. Returns `None` if no message was added
    /// since the last call.
    pub fn take(&mut self) -> Option<Vec<Bytes>> {
        if self.is_empty() {
            return None;
        }
        let len = u32::try_from(self.len).expect("a frame is closed before it has 4 GiB");
        let mut parts = std::mem::take(&mut self.parts);
        match self.first.take() {
            Some(mut first) => {
                first[..PREFIX].copy_from_slice(&len.to_be_bytes());
                parts[0] = first.freeze();
                if !self.open.is_empty() {
                    parts.push(self.open.split().freeze());
                }
            }
            None => {
                self.open[..PREFIX].copy_from_slice(&len.to_be_bytes());
                parts.push(self.open.split().freeze());
            }
        }
        self.len = 0;
        Some(parts)
    }

    /// Adds one message. `kind` is its first byte, and `put` writes its fields.
    pub(super) fn put(&mut self, kind: u8, put: impl FnOnce(&mut BytesMut)) {
        if self.open.capacity() - self.open.len() < MESSAGE_BYTES {
            self.open.reserve(BUFFER_BYTES);
        }
        if self.len == 0 {
            self.parts = spares::list();
            self.open.put_bytes(0, PREFIX);
        }
        let before = self.open.len();
        self.open.put_u8(kind);
        put(&mut self.open);
        self.len += self.open.len() - before;
    }

    /// Like [`Self::put`], for the short messages that every record causes. Each write to a `BytesMut` is a call, so
    /// this collects the fields first.
    fn put_short(&mut self, kind: u8, put: impl FnOnce(&mut &mut [u8])) {
        let mut fields = [0; MESSAGE_BYTES];
        let mut rest = &mut fields[..];
        put(&mut rest);
        let len = MESSAGE_BYTES - rest.len();
        self.put(kind, |out| out.extend_from_slice(&fields[..len]));
    }

    /// Adds `part` to the frame without copying it.
    pub(super) fn put_part(&mut self, part: Bytes) {
        self.len += part.len();
        let open = self.open.split();
        if self.first.is_none() {
            self.parts.push(Bytes::new());
            self.first = Some(open);
        } else if !open.is_empty() {
            self.parts.push(open.freeze());
        }
        self.parts.push(part);
    }

    fn hello(&mut self, hello: Hello) {
        self.put(0, |out| {
            out.put_u32(MAGIC);
            out.put_u16(hello.version);
            out.put_u32(hello.batch_bytes_max);
        });
    }

    /// Adds a follower's message to the frame.
    pub fn from_follower(&mut self, message: FromFollower) {
        match message {
            FromFollower::Hello(hello) => self.hello(hello),
            FromFollower::Subscribe(Subscribe { handle, partition, leader_epoch, offset, last_epoch }) => {
                self.put(1, |out| {
                    out.put_u32(handle.0);
                    out.put_u128(partition.topic.0);
                    out.put_u32(partition.index.0);
                    out.put_u32(leader_epoch.0);
                    out.put_u64(offset.0);
                    out.put_i32(last_epoch.map_or(-1, LeaderEpoch::wire));
                });
            }
            FromFollower::Unsubscribe { handle } => self.put(2, |out| out.put_u32(handle.0)),
            FromFollower::Ack(Ack { handle, log_start, log_end, flushed_end }) => self.put_short(3, |out| {
                out.put_u32(handle.0);
                out.put_u64(log_start.0);
                out.put_u64(log_end.0);
                out.put_u64(flushed_end.0);
            }),
            FromFollower::Credit { bytes } => self.put(4, |out| out.put_u32(bytes)),
        }
    }

    /// Adds a leader's message to the frame, without copying record bytes.
    pub fn from_leader(&mut self, message: FromLeader) {
        match message {
            FromLeader::Hello(hello) => self.hello(hello),
            FromLeader::Accepted { handle, leader_epoch, ends } => self.put(16, |out| {
                out.put_u32(handle.0);
                out.put_u32(leader_epoch.0);
                put_ends(out, ends);
            }),
            FromLeader::Diverging { handle, epoch, end } => self.put(17, |out| {
                out.put_u32(handle.0);
                out.put_u32(epoch.0);
                out.put_u64(end.0);
            }),
            FromLeader::Refused { handle, reason } => self.put(18, |out| {
                out.put_u32(handle.0);
                let (code, a, b) = match reason {
                    Refusal::NotLeader => (1, 0, 0),
                    Refusal::FencedEpoch => (2, 0, 0),
                    Refusal::UnknownEpoch => (3, 0, 0),
                    Refusal::NotReplica => (4, 0, 0),
                    Refusal::Moved { shard: ShardId(shard) } => (5, u64::from(shard), 0),
                    Refusal::OutOfRange { start, end } => (6, start.0, end.0),
                    Refusal::Unavailable => (7, 0, 0),
                };
                out.put_u8(code);
                out.put_u64(a);
                out.put_u64(b);
            }),
            FromLeader::Records { handle, leader_epoch, ends, batches } => {
                self.records(handle, leader_epoch, ends, spares::list_of(batches));
            }
            FromLeader::Watermark { handle, ends } => self.put(20, |out| {
                out.put_u32(handle.0);
                put_ends(out, ends);
            }),
        }
    }

    /// Adds a [`FromLeader::Records`] message whose batches are in several buffers.
    pub fn records(
        &mut self,
        handle: Handle,
        leader_epoch: LeaderEpoch,
        ends: ReadEnds,
        mut batches: Vec<Bytes>,
    ) {
        self.drain_records(handle, leader_epoch, ends, &mut batches);
        spares::keep_list(batches);
    }

    /// Like [`Self::records`], but leaves the emptied vector to the caller.
    pub(crate) fn drain_records(
        &mut self,
        handle: Handle,
        leader_epoch: LeaderEpoch,
        ends: ReadEnds,
        batches: &mut Vec<Bytes>,
    ) {
        let len: usize = batches.iter().map(Bytes::len).sum();
        let len = u32::try_from(len).expect("a frame is closed before it has 4 GiB");
        self.put_short(19, |out| {
            out.put_u32(handle.0);
            out.put_u32(leader_epoch.0);
            put_ends(out, ends);
            out.put_u32(len);
        });
        for part in batches.drain(..) {
            self.put_part(part);
        }
    }
}

fn put_ends(out: &mut impl BufMut, ends: ReadEnds) {
    out.put_u64(ends.high_watermark.0);
    out.put_u64(ends.log_start.0);
}
