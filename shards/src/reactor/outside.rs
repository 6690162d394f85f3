//! Lets other threads of this process use a shard's partitions without a socket.
//!
//! A thread sends operations through a [`Visitor`]. Each answer is passed to a callback, which runs on the shard's
//! thread and can wake the waiting thread directly. To the shard, the operations look like messages from another shard,
//! whose id is the reserved value [`OUTSIDE`].

#![expect(clippy::disallowed_types, reason = "driver: a lock for the start and the end of visitors")]

use std::cell::Cell;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::task::Waker;
use std::thread::ThreadId;

use bytes::Bytes;

use super::mailbox::Doorbell;
use super::passing::{Lane, SpillQueue};
use crate::ids::{ConnId, Map, PartitionId, ShardId};
use crate::mail::{Answer, Op, ReplyTo, ShardMail, Token};
use crate::observation::Observation;
use crate::spares;

/// The reserved shard id used as the sender of operations from non-shard threads.
pub(super) const OUTSIDE: ShardId = ShardId::OUTSIDE;

/// Maximum number of messages from other threads that a shard handles per event loop iteration.
const MESSAGES_PER_TURN: usize = 1024;

/// A batch up to this size travels in its message's slot. Its sender's memory then stays in its sender's cache.
#[doc(hidden)]
pub const INLINE_BYTES_MAX: usize = 880;
const RING_SLOTS: usize = 32;
const REPEAT_SLOTS: usize = 64;

thread_local!(static SHARDS_HERE: Cell<usize> = const { Cell::new(0) });

/// Whether a shard of any node runs on the calling thread, which therefore must not block.
#[doc(hidden)]
pub fn is_shard_thread() -> bool {
    SHARDS_HERE.get() > 0
}

/// Receives the results of operations that another thread submitted through a `Visitor`. The methods run on a shard's
/// thread, so they must return quickly and never block.
pub trait Answers: Send + Sync {
    /// Handles the answer to the operation that was submitted with `token`.
    fn on_answer(&self, token: Token, answer: Answer);

    /// Handles the end of the shard, after which no more answers arrive. This method may be called more than once.
    fn on_end(&self);
}

/// The callback of `Gate::observe`. It runs on the shard's thread.
pub(super) type OnObserved = Box<dyn FnOnce(Observation) + Send>;

enum GateMessage {
    Enter(ConnId, Arc<dyn Answers>),
    Op(ConnId, Token, PartitionId, Op),
    Committed(ConnId, Token, PartitionId, Op),
    Wake(Waker),
    Leave(ConnId),
    Observe(OnObserved),
    Knock,
    Cancel,
}

/// An input to the shard from another thread of the process.
pub(super) enum FromOutside {
    Mail(ShardMail),
    Observe(OnObserved),
    /// The program that embeds the engine has work for the shard.
    Knock,
    /// The shard has to end at once, as in a crash.
    Cancel,
}

struct GateShared {
    messages: Lane<GateMessage, INLINE_BYTES_MAX>,
    /// What the shard's own callbacks send, which would take the lane's sending end out of the program's cache.
    repeats: SpillQueue<ShardMail>,
    doorbell: Arc<Doorbell>,
    last: AtomicU64,
    has_ended: AtomicBool,
    /// The thread on which the shard runs, once it has begun.
    thread: OnceLock<ThreadId>,
    /// The callbacks of all in-process clients, used to notify them when the shard ends.
    callbacks: Mutex<Vec<Weak<dyn Answers>>>,
}

/// A handle through which other threads of the process reach one shard. Clones refer to the same shard.
#[derive(Clone)]
pub struct Gate(Arc<GateShared>);

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gate").finish_non_exhaustive()
    }
}

impl Gate {
    pub(super) fn new(doorbell: &Arc<Doorbell>) -> Self {
        Self(Arc::new(GateShared {
            messages: Lane::new(RING_SLOTS, MESSAGES_PER_TURN),
            repeats: SpillQueue::new(REPEAT_SLOTS),
            doorbell: Arc::clone(doorbell),
            last: AtomicU64::new(0),
            has_ended: AtomicBool::new(false),
            thread: OnceLock::new(),
            callbacks: Mutex::default(),
        }))
    }

    /// Registers an in-process client. The results of its operations are delivered to `answers`.
    pub fn enter(&self, answers: Arc<dyn Answers>) -> Visitor {
        let conn = ConnId(self.0.last.fetch_add(1, Ordering::Relaxed));
        let mut callbacks = self.0.callbacks.lock().unwrap_or_else(PoisonError::into_inner);
        if callbacks.len() == callbacks.capacity() {
            callbacks.retain(|known| known.strong_count() > 0);
            let alive = callbacks.len();
            callbacks.reserve(alive);
        }
        callbacks.push(Arc::downgrade(&answers));
        drop(callbacks);
        let visitor = Visitor { gate: self.clone(), conn, answers: Arc::clone(&answers) };
        visitor.send(GateMessage::Enter(conn, answers));
        visitor
    }

    /// Tells the shard that the embedding program has work for it. The shard's protocol handler receives this wake-up
    /// as an empty frame; see [`Front::has_inside`](crate::front::Front::has_inside).
    pub fn knock(&self) {
        self.0.messages.push(GateMessage::Knock);
        self.0.doorbell.ring();
    }

    /// Requests a detailed report on the shard's state. The request also makes the shard sample append latencies for
    /// the next few seconds. `reply` receives the report on the shard's thread, so it must not block. It is never
    /// called if the shard has ended.
    pub fn observe(&self, reply: impl FnOnce(Observation) + Send + 'static) {
        self.0.messages.push(GateMessage::Observe(Box::new(reply)));
        self.0.doorbell.ring();
    }

    /// Has the shard call `waker`, so that the shard makes the system call which that may need.
    #[doc(hidden)]
    pub fn relay(&self, waker: Waker) {
        if self.0.has_ended.load(Ordering::SeqCst) {
            return waker.wake();
        }
        self.0.messages.push(GateMessage::Wake(waker));
        self.0.doorbell.ring();
    }

    /// Whether the shard runs on the calling thread, which therefore must not wait for it.
    #[doc(hidden)]
    pub fn shares_this_thread(&self) -> bool {
        self.0.thread.get() == Some(&std::thread::current().id())
    }

    /// Ends the shard at once, without flushing anything.
    pub(super) fn cancel(&self) {
        self.0.messages.push(GateMessage::Cancel);
        self.0.doorbell.ring();
    }

    /// Notifies all in-process clients that the shard has ended.
    pub(super) fn end(&self) {
        self.0.has_ended.store(true, Ordering::SeqCst);
        let callbacks = std::mem::take(&mut *self.0.callbacks.lock().unwrap_or_else(PoisonError::into_inner));
        while self.0.messages.pop().is_some() {}
        callbacks.iter().filter_map(Weak::upgrade).for_each(|answers| answers.on_end());
    }
}

/// An in-process client, which sends operations to one shard from any thread. Once it is dropped, outstanding answers
/// are discarded.
// A shard reads it for each record, so no memory that the program writes may share its lines.
#[repr(align(128))]
pub struct Visitor {
    gate: Gate,
    conn: ConnId,
    answers: Arc<dyn Answers>,
}

impl fmt::Debug for Visitor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Visitor").field("conn", &self.conn).finish_non_exhaustive()
    }
}

impl Visitor {
    /// Sends an operation to the shard. The answer comes with the same `token`.
    pub fn submit(&self, token: Token, partition: PartitionId, op: Op) {
        let message = |op| GateMessage::Op(self.conn, token, partition, op);
        if let Op::Append { acks, deadline, ref records } = op
            && self
                .gate
                .0
                .messages
                .push_with(records, || message(Op::Append { acks, deadline, records: Bytes::new() }))
        {
            return self.ring();
        }
        self.send(message(op));
    }

    /// Like [`Self::submit`] with [`Op::Committed`], whose box the shard allocates.
    #[doc(hidden)]
    pub fn submit_committed(&self, token: Token, partition: PartitionId, op: Op) {
        self.send(GateMessage::Committed(self.conn, token, partition, op));
    }

    /// Like [`Self::submit_committed`], from within [`Answers::on_answer`]. It may overtake other operations.
    #[doc(hidden)]
    pub fn repeat_committed(&self, token: Token, partition: PartitionId, op: Op) {
        let reply_to = ReplyTo { shard: OUTSIDE, conn: self.conn, token };
        self.gate.0.repeats.push(ShardMail::Op { reply_to, partition, op: Op::Committed(Box::new(op)) });
        self.ring();
    }

    fn send(&self, message: GateMessage) {
        self.gate.0.messages.push(message);
        self.ring();
    }

    fn ring(&self) {
        let shared = &self.gate.0;
        shared.doorbell.ring();
        // The shard may have ended before it saw the message.
        if shared.has_ended.load(Ordering::SeqCst) {
            self.answers.on_end();
        }
    }
}

impl Drop for Visitor {
    fn drop(&mut self) {
        self.gate.0.messages.push(GateMessage::Leave(self.conn));
        self.gate.0.doorbell.ring();
    }
}

/// The receiving end of a [`Gate`]. The shard uses it to take messages from other threads and to answer them.
pub(super) struct GateReceiver {
    gate: Gate,
    callbacks: Map<ConnId, Arc<dyn Answers>>,
}

impl Drop for GateReceiver {
    fn drop(&mut self) {
        SHARDS_HERE.set(SHARDS_HERE.get().saturating_sub(1));
    }
}

impl GateReceiver {
    pub fn new(gate: Gate) -> Self {
        SHARDS_HERE.set(SHARDS_HERE.get() + 1);
        gate.0.thread.get_or_init(|| std::thread::current().id());
        Self { gate, callbacks: Map::default() }
    }

    #[inline]
    pub fn next_repeat(&self) -> Option<ShardMail> {
        self.gate.0.repeats.pop()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.gate.0.messages.is_empty() && self.gate.0.repeats.is_empty()
    }

    /// Returns the next input from another thread. An in-process client's operation appears as a message from the
    /// reserved shard id [`OUTSIDE`].
    fn next(&mut self) -> Option<FromOutside> {
        let mail = |conn, token, partition, op| {
            let reply_to = ReplyTo { shard: OUTSIDE, conn, token };
            Some(FromOutside::Mail(ShardMail::Op { reply_to, partition, op }))
        };
        let with_bytes = |mut message, bytes: &[u8]| {
            if let (GateMessage::Op(.., Op::Append { records, .. }), false) = (&mut message, bytes.is_empty())
            {
                *records = spares::copy_plain(bytes);
            }
            message
        };
        if let Some(repeat) = self.next_repeat() {
            return Some(FromOutside::Mail(repeat));
        }
        loop {
            match self.gate.0.messages.pop_with(with_bytes)? {
                GateMessage::Enter(conn, answers) => {
                    self.callbacks.insert(conn, answers);
                }
                GateMessage::Leave(conn) => {
                    self.callbacks.remove(&conn);
                }
                GateMessage::Observe(reply) => return Some(FromOutside::Observe(reply)),
                GateMessage::Knock => return Some(FromOutside::Knock),
                GateMessage::Cancel => return Some(FromOutside::Cancel),
                GateMessage::Op(conn, token, partition, op) => return mail(conn, token, partition, op),
                GateMessage::Wake(waker) => waker.wake(),
                GateMessage::Committed(conn, token, partition, op) => {
                    return mail(conn, token, partition, Op::Committed(Box::new(op)));
                }
            }
        }
    }

    /// Delivers an answer to the in-process client that sent the request. The answer is discarded if that client is
    /// gone.
    pub fn answer(&self, mail: ShardMail) {
        let ShardMail::Answer { conn, token, answer } = mail else {
            unreachable!("visitors are asked nothing")
        };
        if let Some(answers) = self.callbacks.get(&conn) {
            answers.on_answer(token, answer);
        }
    }

    pub fn turn(&mut self) -> impl Iterator<Item = FromOutside> + '_ {
        std::iter::from_fn(|| self.next()).take(MESSAGES_PER_TURN)
    }
}
