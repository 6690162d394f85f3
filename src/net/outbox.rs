//! The send queues at one end of a connection: one queue of message bodies for each priority class. The most urgent
//! class is sent first. Bodies are split into chunks when they are sent.
//!
//! This module is pure. Each queue is bounded, and a full one refuses further bodies.

use std::collections::VecDeque;

use bytes::Bytes;

use super::Class;
use super::auth::session::FrameKey;
use super::frame::{self, CHUNK_MAX, FRAME_MAX, FRAME_OVERHEAD, FrameType, RpcFrameHeader};

/// Smallest chunk, in bytes, that is split off a message body to fill the rest of the send buffer. If less room is
/// left, the body waits for the next write.
const CHUNK_MIN: usize = 4096;

/// Bytes added to each body's size when a queue's limit is checked. Without this overhead, a queue could hold any
/// number of empty bodies.
const MESSAGE_OVERHEAD_BYTES: usize = 64;

/// A queued body, with the header fields for its frames.
#[derive(Debug)]
pub struct QueuedMessage {
    pub what: FrameType,
    pub class: Class,
    pub kind: u16,
    pub call: u64,
    pub body: Bytes,
}

/// The queue is full; the body was not queued.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OutboxFull;

pub struct RpcOutbox {
    queues: [VecDeque<(QueuedMessage, usize)>; 3],
    /// Bytes queued in each priority class, including an overhead of [`MESSAGE_OVERHEAD_BYTES`] per message. A message is
    /// subtracted only once it is completely sent.
    bytes: [usize; 3],
    bytes_max: [usize; 3],
    ping: bool,
    pong: bool,
}

impl RpcOutbox {
    /// Creates an outbox with a byte limit for each priority class. A single message may exceed the limit if its queue
    /// is empty.
    pub fn new(bytes_max: [usize; 3]) -> Self {
        Self { queues: Default::default(), bytes: [0; 3], bytes_max, ping: false, pong: false }
    }

    pub fn push(&mut self, outgoing: QueuedMessage) -> Result<(), OutboxFull> {
        let class = outgoing.class as usize;
        let bytes = self.bytes[class] + cost(&outgoing);
        if bytes > self.bytes_max[class] && !self.queues[class].is_empty() {
            return Err(OutboxFull);
        }
        self.bytes[class] = bytes;
        self.queues[class].push_back((outgoing, 0));
        Ok(())
    }

    /// Removes a call's body from its queue. Returns `false`, and removes nothing, if the body is not queued or is
    /// already partly sent.
    pub fn cancel(&mut self, class: Class, call: u64) -> bool {
        let queue = &mut self.queues[class as usize];
        let Some(at) = queue.iter().position(|(o, sent)| o.call == call && *sent == 0) else { return false };
        let cancelled = queue.remove(at).map_or(0, |(o, _)| cost(&o));
        self.bytes[class as usize] -= cancelled;
        true
    }

    pub fn ping(&mut self) {
        self.ping = true;
    }

    pub fn pong(&mut self) {
        self.pong = true;
    }

    pub fn is_empty(&self) -> bool {
        !self.ping && !self.pong && self.queues.iter().all(VecDeque::is_empty)
    }

    pub fn clear(&mut self) {
        *self = Self::new(self.bytes_max);
    }

    /// Appends the next frames to `out`, at most [`FRAME_MAX`] bytes in total, and returns the number of frames. The
    /// caller sends these frames in one write. The size limit bounds how long that write can delay an urgent body that
    /// is queued just afterwards.
    pub fn fill(&mut self, key: &mut FrameKey, out: &mut Vec<u8>) -> u64 {
        let end = out.len() + FRAME_MAX;
        let mut frames = 0;
        for (flag, what) in [(&mut self.pong, FrameType::Pong), (&mut self.ping, FrameType::Ping)] {
            if std::mem::take(flag) {
                frame::seal(&RpcFrameHeader::bare(what), &[], key, out);
                frames += 1;
            }
        }
        for class in Class::ALL {
            let queue = &mut self.queues[class as usize];
            while let Some((outgoing, sent)) = queue.front_mut() {
                let left = outgoing.body.len() - *sent;
                let Some(room) = (end - out.len()).checked_sub(FRAME_OVERHEAD) else { return frames };
                if left > room && room < CHUNK_MIN {
                    return frames;
                }
                let len = left.min(room).min(CHUNK_MAX);
                let header = RpcFrameHeader {
                    chunk_len: len,
                    what: outgoing.what,
                    class,
                    kind: outgoing.kind,
                    call: outgoing.call,
                    body_len: outgoing.body.len(),
                    at: *sent,
                };
                frame::seal(&header, &outgoing.body[*sent..*sent + len], key, out);
                frames += 1;
                *sent += len;
                if *sent == outgoing.body.len() {
                    self.bytes[class as usize] -= cost(outgoing);
                    queue.pop_front();
                }
            }
        }
        frames
    }
}

fn cost(outgoing: &QueuedMessage) -> usize {
    outgoing.body.len() + MESSAGE_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auth::session::tests::pair;
    use crate::frame::{VerifiedFrame, open};

    const MIB: usize = 1 << 20;

    fn body(class: Class, call: u64, len: usize) -> QueuedMessage {
        QueuedMessage { what: FrameType::Call, class, kind: 1, call, body: Bytes::from(vec![0; len]) }
    }

    #[test]
    fn an_urgent_body_waits_for_one_write_of_a_chunk_and_no_more() {
        let (mut a, mut b) = pair();
        let mut outbox = RpcOutbox::new([MIB, MIB, 65 * MIB]);
        for call in 0..8 {
            outbox.push(body(Class::Bulk, call, 8 * MIB)).unwrap();
        }
        let mut bytes = Vec::new();
        outbox.fill(&mut a.send, &mut bytes);
        assert_eq!(bytes.len(), FRAME_MAX, "one write");
        outbox.push(body(Class::Append, 100, 3 * CHUNK_MAX)).unwrap();
        outbox.fill(&mut a.send, &mut bytes);
        outbox.push(body(Class::Urgent, 101, 10)).unwrap();
        while !outbox.is_empty() {
            let before = bytes.len();
            outbox.fill(&mut a.send, &mut bytes);
            assert!(bytes.len() - before <= FRAME_MAX);
        }
        let mut order = Vec::new();
        let mut rest = &bytes[..];
        while let Some(VerifiedFrame { header, used, .. }) = open(rest, &mut b.receive).unwrap() {
            if order.last() != Some(&header.call) {
                order.push(header.call);
            }
            rest = &rest[used..];
        }
        assert!(rest.is_empty());
        assert_eq!(order, [0, 100, 101, 100, 0, 1, 2, 3, 4, 5, 6, 7]);
    }

    #[test]
    fn a_full_class_has_no_room_and_leaves_the_others_theirs() {
        let mut outbox = RpcOutbox::new([1000; 3]);
        outbox.push(body(Class::Append, 1, 5000)).unwrap();
        assert_eq!(outbox.push(body(Class::Append, 2, 0)), Err(OutboxFull));
        outbox.push(body(Class::Urgent, 3, 900)).unwrap();
        let mut empty = 0;
        while outbox.push(body(Class::Bulk, 4, 0)).is_ok() {
            empty += 1;
        }
        assert_eq!(empty, 1000 / MESSAGE_OVERHEAD_BYTES, "empty bodies are bounded too");
        assert!(outbox.cancel(Class::Append, 1));
        outbox.push(body(Class::Append, 2, 0)).unwrap();
    }

    #[test]
    fn what_is_on_its_way_is_not_taken_back() {
        let (mut a, _) = pair();
        let mut outbox = RpcOutbox::new([MIB; 3]);
        outbox.push(body(Class::Append, 1, 2 * CHUNK_MAX)).unwrap();
        outbox.push(body(Class::Append, 2, 10)).unwrap();
        outbox.fill(&mut a.send, &mut Vec::new());
        assert!(!outbox.cancel(Class::Append, 1));
        assert!(outbox.cancel(Class::Append, 2));
        assert!(!outbox.cancel(Class::Append, 2));
        outbox.fill(&mut a.send, &mut Vec::new());
        assert!(outbox.is_empty());
        assert_eq!(outbox.bytes, [0; 3]);
    }
}
