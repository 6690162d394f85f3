//! Messaging between one shard and the other cores. Each pair of cores has a bounded queue (a *mailbox*) in each
//! direction.
//!
//! This state belongs to one shard core. A batch of messages to another core costs at most one wake-up. The wake-up is
//! an `IORING_OP_MSG_RING` if the kernel supports that, and otherwise a write to the other core's eventfd.
//!
//! When a mailbox is full, further messages wait in order in an overflow queue, and are retried in each event loop
//! iteration. Each message belongs to an in-flight operation, and every core limits its in-flight operations. That
//! bounds the overflow queue far below [`OVERFLOW_MAX`], which only a bug can exceed.

#![expect(unsafe_code, reason = "driver: operations of the ring")]

use std::collections::VecDeque;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Duration;

use super::ring::{Completion, CompletionKind, CompletionTag, Ring, RingOp};
use crate::front::Front;
use crate::ids::ShardId;
use crate::mail::{ShardMail, ToControl};
use crate::reactor::handover::ToDriver;
use crate::reactor::mailbox::{Doorbell, Full, Receiver, Sender};
use crate::reactor::outside::{FromOutside, Gate, GateReceiver, OUTSIDE, OnObserved};
use crate::refusals::Feature;

/// Maximum number of messages in the overflow queue for one receiving core.
const OVERFLOW_MAX: usize = 1 << 20;

/// The longest time that a sender sleeps while its messages wait for room in a full mailbox. The sender must poll,
/// because a receiver does not signal that its mailbox has room.
const RETRY: Duration = Duration::from_micros(200);

struct MailOutbox<T> {
    ring: Sender<T>,
    overflow: VecDeque<T>,
    /// Whether a message was pushed since the last flush.
    pushed: bool,
}

impl<T> MailOutbox<T> {
    fn new(ring: Sender<T>) -> Self {
        Self { ring, overflow: VecDeque::new(), pushed: false }
    }

    fn send(&mut self, message: T) {
        if self.overflow.is_empty() {
            match self.ring.push(message) {
                Ok(()) => self.pushed = true,
                Err(Full(message)) => self.overflow.push_back(message),
            }
        } else {
            assert!(
                self.overflow.len() < OVERFLOW_MAX,
                "a core has a bounded number of operations outstanding"
            );
            self.overflow.push_back(message);
        }
    }

    /// Moves messages from the overflow queue into the receiver's mailbox. Returns whether the receiver has to be
    /// woken.
    fn flush(&mut self) -> bool {
        while let Some(message) = self.overflow.pop_front() {
            match self.ring.push(message) {
                Ok(()) => self.pushed = true,
                Err(Full(message)) => {
                    self.overflow.push_front(message);
                    break;
                }
            }
        }
        std::mem::replace(&mut self.pushed, false) && self.ring.doorbell().knock()
    }
}

/// A shard's endpoints of the message queues to and from all other cores.
pub(crate) struct Mailboxes<F: Front> {
    /// The message queue to each shard, indexed by shard. The entry of the shard itself is `None`.
    pub to_shards: Vec<Option<Sender<ShardMail>>>,
    pub from_shards: Vec<Receiver<ShardMail>>,
    pub to_control: Sender<ToControl<F::Request>>,
    pub from_control: Receiver<ToDriver<F>>,
    /// The handle through which other threads of the process reach this shard.
    pub gate: Gate,
    /// The handle with which other cores wake this shard.
    pub doorbell: Arc<Doorbell>,
}

/// A message from another core.
pub(super) enum IncomingMail<F: Front> {
    FromShard(ShardMail),
    FromControl(ToDriver<F>),
    Observe(OnObserved),
    Knock,
    Cancel,
}

#[derive(Clone, Copy, Default, Debug)]
pub(super) struct MailCounters {
    pub wakes: u64,
    /// Number of messages put in an overflow queue because the receiver's mailbox was full or earlier messages were
    /// still waiting.
    pub overflowed: u64,
}

pub(super) struct MailRouter<F: Front> {
    to_shards: Vec<Option<MailOutbox<ShardMail>>>,
    from_shards: Vec<Receiver<ShardMail>>,
    to_control: MailOutbox<ToControl<F::Request>>,
    from_control: Receiver<ToDriver<F>>,
    gate_receiver: GateReceiver,
    doorbell: Arc<Doorbell>,
    /// The io_uring descriptor of each shard, indexed by shard.
    rings: Vec<RawFd>,
    pub counters: MailCounters,
}

impl<F: Front> MailRouter<F> {
    pub fn new(mail: Mailboxes<F>, rings: Vec<RawFd>) -> Self {
        assert_eq!(mail.to_shards.len(), rings.len(), "every shard has a ring");
        Self {
            to_shards: mail.to_shards.into_iter().map(|ring| ring.map(MailOutbox::new)).collect(),
            from_shards: mail.from_shards,
            to_control: MailOutbox::new(mail.to_control),
            from_control: mail.from_control,
            gate_receiver: GateReceiver::new(mail.gate),
            doorbell: mail.doorbell,
            rings,
            counters: MailCounters::default(),
        }
    }

    pub fn doorbell(&self) -> &Doorbell {
        &self.doorbell
    }

    pub fn send_to_shard(&mut self, to: ShardId, mail: ShardMail) {
        if to == OUTSIDE {
            return self.gate_receiver.answer(mail);
        }
        let outbox = self.to_shards[usize::from(to.0)].as_mut().expect("a shard sends no mail to itself");
        outbox.send(mail);
        self.counters.overflowed += u64::from(!outbox.overflow.is_empty());
    }

    pub fn send_to_control(&mut self, message: ToControl<F::Request>) {
        self.to_control.send(message);
        self.counters.overflowed += u64::from(!self.to_control.overflow.is_empty());
    }

    /// Calls `each` with every received message. Takes no more messages from a sender than its mailbox can hold, so
    /// that one busy sender cannot keep this core from its other work.
    pub fn drain(&mut self, mut each: impl FnMut(IncomingMail<F>)) {
        // Metadata comes first, because another shard may already have sent operations that rely on it.
        let ring = &self.from_control;
        for message in std::iter::from_fn(|| ring.pop()).take(ring.slots()) {
            each(IncomingMail::FromControl(message));
        }
        for ring in &self.from_shards {
            for mail in std::iter::from_fn(|| ring.pop()).take(ring.slots()) {
                each(IncomingMail::FromShard(mail));
            }
        }
        self.gate_receiver.turn().for_each(|incoming| match incoming {
            FromOutside::Mail(mail) => each(IncomingMail::FromShard(mail)),
            FromOutside::Observe(reply) => each(IncomingMail::Observe(reply)),
            FromOutside::Knock => each(IncomingMail::Knock),
            FromOutside::Cancel => each(IncomingMail::Cancel),
        });
    }

    #[inline]
    pub fn next_repeat(&mut self) -> Option<ShardMail> {
        self.gate_receiver.next_repeat()
    }

    pub fn has_outside_mail(&self) -> bool {
        !self.gate_receiver.is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.from_control.is_empty()
            && self.gate_receiver.is_empty()
            && self.from_shards.iter().all(Receiver::is_empty)
    }

    /// Moves messages from the overflow queues into the mailboxes, and wakes each sleeping receiver that has new
    /// messages.
    pub fn flush(&mut self, ring: &mut Ring) {
        for (to, outbox) in (0..).zip(&mut self.to_shards) {
            let Some(outbox) = outbox else { continue };
            if !outbox.flush() {
                continue;
            }
            self.counters.wakes += 1;
            if ring.kernel.msg_ring {
                let target = if Feature::RingWakes.is_refused() { -1 } else { self.rings[to as usize] };
                // SAFETY: the operation points to no memory.
                unsafe {
                    ring.push(RingOp::Wake { ring: target }, CompletionTag::slot(CompletionKind::Wake, to))
                };
            } else {
                outbox.ring.doorbell().wake();
            }
        }
        if self.to_control.flush() {
            self.counters.wakes += 1;
            self.to_control.ring.doorbell().wake();
        }
    }

    /// Falls back to the target core's eventfd if a wake-up through io_uring failed. Such a wake-up fails if the
    /// target's io_uring is closed. On an old kernel, it also fails if that io_uring is full.
    pub fn on_wake_completion(&self, c: &Completion) {
        if c.result < 0
            && let Some(Some(outbox)) = self.to_shards.get(c.tag.slot as usize)
        {
            outbox.ring.doorbell().wake();
        }
    }

    /// Returns the delay before retrying messages that did not fit into a full channel. Returns `None` if no message is
    /// waiting.
    pub fn retry(&self) -> Option<Duration> {
        let waits = !self.to_control.overflow.is_empty()
            || self.to_shards.iter().flatten().any(|o| !o.overflow.is_empty());
        waits.then_some(RETRY)
    }
}
