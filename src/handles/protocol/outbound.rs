//! The bytes that a session has sent and its socket has not taken yet. All that one poll sends shares a write.
//!
//! A waker may use the session, so the buffer returns those that are due instead of calling them.

use std::rc::Rc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::time::Instant;

use super::ProtocolCoreState;

/// Fewer shared bytes than this are copied, which is cheaper than a part of their own.
const SHARED_BYTES_MIN: usize = 4096;
/// The shard does not report a write that the socket has refused. That is assumed after two such times without room,
/// because a shard that was held up may see one timer ahead of a write's result.
const WRITE_WAIT: Duration = Duration::from_millis(10);

/// How far the connection is from knowing that its socket is full. Room resets it.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WriteTrial {
    NotAsked,
    Asked,
    FirstWait(Instant),
    SecondWait(Instant),
    Failed,
}

pub(super) struct OutboundBuffer {
    core: Rc<ProtocolCoreState>,
    /// What the shard gets next: `parts`, and then `copied`.
    parts: Vec<Bytes>,
    copied: Vec<u8>,
    /// `with_shard <= unsent`
    with_shard: usize,
    unsent: usize,
    /// The bytes that were sent since there was last room.
    excess: usize,
    waiting: Vec<Waker>,
    trial: WriteTrial,
    /// Whether nothing reaches the client any more. Sends are dropped then.
    pub is_broken: bool,
}

impl OutboundBuffer {
    pub fn new(core: &Rc<ProtocolCoreState>) -> Self {
        let (parts, copied, waiting) = Default::default();
        Self {
            core: Rc::clone(core),
            parts,
            copied,
            with_shard: 0,
            unsent: 0,
            excess: 0,
            waiting,
            trial: WriteTrial::NotAsked,
            is_broken: false,
        }
    }

    pub fn push(&mut self, head: &[u8], body: &Bytes) {
        if self.is_broken {
            return;
        }
        let mut len = head.len() + body.len();
        if self.core.frame_len.is_none() {
            self.copied.extend_from_slice(&(len as u32).to_be_bytes());
            len += size_of::<u32>();
        }
        self.copied.extend_from_slice(head);
        if body.len() < SHARED_BYTES_MIN {
            self.copied.extend_from_slice(body);
        } else {
            self.parts.extend([std::mem::take(&mut self.copied).into(), body.clone()]);
        }
        self.excess = if self.has_room() { 0 } else { self.excess + len };
        self.unsent += len;
        self.core.unsent_bytes.update(|all| all + len);
    }

    fn is_memory_short(&self) -> bool {
        self.core.unsent_bytes.get() > self.core.context.memory.answers_bytes_max / 2
    }

    /// A client that has taken everything has room, even if others use up the memory.
    pub fn has_room(&self) -> bool {
        !self.is_broken
            && (self.unsent == 0 || (self.unsent < self.core.limits.unsent_bytes && !self.is_memory_short()))
    }

    /// Is ready with `false` if there will never be room.
    pub fn poll_room(&mut self, cx: &Context<'_>) -> Poll<bool> {
        if self.has_room() || self.is_broken {
            return Poll::Ready(!self.is_broken);
        }
        if !self.waiting.iter().any(|known| known.will_wake(cx.waker())) {
            self.waiting.push(cx.waker().clone());
        }
        Poll::Pending
    }

    /// Waits for room once the client is far behind. That is well before [`Self::is_overrun`], and before the shard stops
    /// reading from the client. A session that asks for room itself does not come so far unless memory is short.
    pub fn poll_pace(&mut self, cx: &Context<'_>) -> Poll<()> {
        let is_far_behind = self.unsent > self.core.context.unsent_bytes_max / 2 || self.is_memory_short();
        if is_far_behind { self.poll_room(cx).map(drop) } else { Poll::Ready(()) }
    }

    /// Is ready with whether there is room, once a write has been tried.
    pub fn poll_written(&mut self, cx: &Context<'_>) -> Poll<bool> {
        if self.trial == WriteTrial::Failed {
            return Poll::Ready(self.has_room());
        }
        let room = self.poll_room(cx);
        if room.is_pending() && self.trial == WriteTrial::NotAsked {
            self.trial = WriteTrial::Asked;
        }
        room
    }

    /// Goes on with the trial of a write. Call it again at [`Self::trial_deadline`].
    #[must_use]
    pub fn advance_trial(&mut self, now: Instant) -> Vec<Waker> {
        match self.trial {
            WriteTrial::Asked => self.trial = WriteTrial::FirstWait(now + WRITE_WAIT),
            WriteTrial::FirstWait(until) if until <= now => {
                self.trial = WriteTrial::SecondWait(now + WRITE_WAIT)
            }
            WriteTrial::SecondWait(until) if until <= now => {
                self.trial = WriteTrial::Failed;
                return std::mem::take(&mut self.waiting);
            }
            _ => {}
        }
        Vec::new()
    }

    pub fn trial_deadline(&self) -> Option<Instant> {
        match self.trial {
            WriteTrial::FirstWait(until) | WriteTrial::SecondWait(until) => Some(until),
            _ => None,
        }
    }

    /// Whether the session goes on sending without room, to a client that has left too much unread.
    pub fn is_overrun(&self) -> bool {
        let context = &self.core.context;
        let is_memory_spent = self.core.unsent_bytes.get() > context.memory.answers_bytes_max;
        let allowed = if is_memory_spent { 0 } else { context.unsent_bytes_max.saturating_mul(2) };
        self.excess > self.core.limits.unsent_bytes
            && self.unsent > self.with_shard
            && self.with_shard > allowed
    }

    pub fn take(&mut self) -> Vec<Bytes> {
        if !self.copied.is_empty() {
            self.parts.push(std::mem::take(&mut self.copied).into());
        }
        self.with_shard = self.unsent;
        std::mem::take(&mut self.parts)
    }

    #[must_use]
    pub fn on_sent(&mut self, bytes: usize) -> Vec<Waker> {
        if self.is_broken {
            return Vec::new();
        }
        (self.with_shard, self.unsent) = (self.with_shard - bytes, self.unsent - bytes);
        self.core.unsent_bytes.update(|all| all - bytes);
        if !self.has_room() {
            return Vec::new();
        }
        self.trial = WriteTrial::NotAsked;
        std::mem::take(&mut self.waiting)
    }

    /// Also returns the unsent parts, whose memory may have an owner of the program's.
    #[must_use]
    pub fn close(&mut self) -> (Vec<Waker>, Vec<Bytes>) {
        let parts = self.take();
        let waiting = self.on_sent(self.unsent);
        self.is_broken = true;
        (waiting, parts)
    }
}
