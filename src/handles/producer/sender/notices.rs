//! What other threads leave for the holder of a producer's lock: answers, timers, batches from the helper, and records.
//!
//! A thread adds its notice and then tries the lock. Each holder unlocks and then looks for notices. A fence lies between
//! the two steps of each, so one of them finds the notice.
//!
//! An acknowledgement that lets no batch go and wakes nobody is only added. A thread that polls for it then keeps the whole
//! producer in its own cache.

use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Arc, Weak};

use highwater_shards::mail::{Answer, Appended, PartitionError, Token};
use highwater_shards::reactor::outside::Answers;
use highwater_shards::reactor::passing::Lane;
use highwater_shards::time::Instant;

use super::{Sender, State};
use crate::errands::Runner;
use crate::handle::{Error, Result};
use crate::handle_env::ProducerIdAndEpoch;
use crate::lock::try_lock;
use crate::producer::delivery::{Awaited, RecordTicket};
use crate::producer::overflow::{CopiedRecord, RESERVED_RECORDS};
use crate::producer::send_queue::{Rework, Reworked};
use crate::record::Record;
use crate::timer::Alarm;
use crate::world::World;

const RING_SLOTS: usize = 16;

pub(super) enum Notice {
    Answer(Token, Result<Appended, PartitionError>, Instant),
    Record(Box<CopiedRecord>),
    Due(Due),
    Reworked(usize, Box<Reworked>),
    Identity(Result<ProducerIdAndEpoch>),
    /// A `Remote` has asked for the topic's partitions after the calls up to this number.
    LookedUp(u64),
    /// Somebody has begun to wait for a record.
    Awaited,
    ShardEnded,
}

/// Whose timer has fired.
#[derive(Clone, Copy)]
pub(super) enum Due {
    Queue(usize),
    Lines,
    Spares,
}

/// The way to a producer, for as long as that exists. It never waits.
#[derive(Debug, Default)]
pub(super) struct Notices {
    pub(super) sender: Weak<Sender>,
    queue: Lane<Notice>,
    /// Whether acknowledgements may wait for the next call of the producer or of a delivery.
    is_polled: AtomicBool,
}

impl Notices {
    pub(super) fn new(sender: Weak<Sender>) -> Arc<Self> {
        Arc::new(Self { sender, queue: Lane::new(RING_SLOTS, RESERVED_RECORDS), ..Self::default() })
    }

    pub(super) fn send(&self, notice: Notice) {
        if let Some(sender) = self.sender.upgrade() {
            self.queue.push(notice);
            sender.serve_notices();
        }
    }

    /// Has acknowledgements handled as they come. Returns whether that is news, so that some may have been left.
    #[inline]
    pub(super) fn want_answers(&self) -> bool {
        self.is_polled.load(Ordering::Relaxed) && self.is_polled.swap(false, Ordering::Relaxed)
    }

    #[cfg(test)]
    pub(super) fn has_left_answer(&self) -> bool {
        self.is_polled.load(Ordering::Relaxed) && !self.queue.is_empty()
    }
}

impl Awaited for Notices {
    fn on_wait(&self, ends_hold: bool, may_sleep: bool) {
        if ends_hold {
            self.send(Notice::Awaited);
        }
        let may_have_answers = if may_sleep { self.want_answers() } else { !self.queue.is_empty() };
        if may_have_answers {
            self.sender.upgrade().into_iter().for_each(|sender| sender.serve_notices());
        }
    }
}

/// Turns what shards, connections and the helper have done into notices.
#[derive(Clone)]
#[repr(align(128))]
pub(super) struct Notifier(pub Arc<Notices>, pub Arc<dyn World>);

impl Answers for Notifier {
    fn on_answer(&self, token: Token, answer: Answer) {
        let Answer::Appended(answer) = answer else { unreachable!("a producer only appends") };
        self.0.queue.push(Notice::Answer(token, answer, self.1.now()));
        fence(Ordering::SeqCst);
        if !(answer.is_ok() && self.0.is_polled.load(Ordering::Relaxed))
            && let Some(sender) = self.0.sender.upgrade()
        {
            sender.overflow.supply(&sender.waiters);
            sender.serve_notices();
        }
    }

    fn on_end(&self) {
        self.0.send(Notice::ShardEnded);
    }
}

impl Runner for Notifier {
    type Errand = (usize, Rework);

    fn run(&self, (index, rework): Self::Errand) {
        self.0.send(Notice::Reworked(index, rework.run().into()));
    }
}

impl Sender {
    /// Handles the notices, unless another thread has the lock. That one does it after it lets go.
    #[inline]
    pub(super) fn serve_notices(&self) {
        loop {
            fence(Ordering::SeqCst);
            let has_notices = !self.notices.queue.is_empty();
            let Some(mut state) = has_notices.then(|| try_lock(&self.state)).flatten() else { return };
            self.take_notices(&mut state);
            self.unlock(state);
        }
    }

    #[inline]
    pub(super) fn take_notices(&self, state: &mut State) {
        while let Some(notice) = self.notices.queue.pop() {
            self.on_notice(state, notice);
        }
    }

    #[inline(never)]
    fn on_notice(&self, state: &mut State, notice: Notice) {
        match notice {
            Notice::Answer(Token(token), answer, at) => {
                let (attempt, index) = ((token >> 32) as u32, token as u32 as usize);
                let queue = &mut state.queues[index].0;
                queue.on_answer(at, attempt, answer);
                let now = if queue.is_idle() { at } else { self.env.now() };
                self.work(state, index, now);
            }
            Notice::Record(copy) => {
                // Its thread may have begun to wait before a `try_` call found the producer idle.
                self.notices.want_answers();
                let record = copy.record();
                let ticket = self.accept(state, &record);
                self.overflow.on_moved(record.bytes(), state.sure_room());
                copy.forward(ticket, &mut state.woken);
                state.overflow_reserve.keep(copy);
            }
            Notice::Reworked(index, reworked) => {
                state.queues[index].0.on_reworked(*reworked);
                self.work(state, index, self.env.now());
            }
            Notice::Due(Due::Queue(index)) => {
                state.queues[index].1.iter_mut().for_each(Alarm::on_fired);
                self.on_timer(state, index);
            }
            Notice::Due(Due::Lines) => {
                state.waiting.timer.iter_mut().for_each(Alarm::on_fired);
                state.waiting.may_admit = true;
            }
            Notice::Due(Due::Spares) => {
                state.spares_timer.iter_mut().for_each(Alarm::on_fired);
                state.spares.trim();
                self.watch_spares(state, self.env.now());
            }
            Notice::Identity(identity) => self.on_identity(state, identity),
            Notice::LookedUp(last_call) => self.on_looked_up(state, last_call),
            Notice::Awaited => self.end_holds(state),
            Notice::ShardEnded if state.ended.is_some() => {}
            Notice::ShardEnded => self.end(state, &Error::stopped()),
        }
    }

    /// Notes a `try_` call for a record of `bytes`. Nobody waits for an idle producer, so its caller may be all who look.
    #[inline]
    pub(super) fn on_try_call(&self, state: &mut State, bytes: usize) {
        if state.overflow_reserve.on_call(&self.overflow, bytes) {
            self.notices.want_answers();
        } else if state.is_idle() && !self.notices.is_polled.load(Ordering::Relaxed) {
            self.notices.is_polled.store(true, Ordering::Relaxed);
        }
    }

    /// Has `due` come at `at`, or earlier.
    pub(super) fn arm(&self, timer: &mut Option<Alarm>, at: Instant, due: Due) {
        let new = || {
            let notices = Arc::clone(&self.notices);
            Alarm::new(&self.env.world, move || {
                notices
                    .sender
                    .upgrade()
                    .into_iter()
                    .for_each(|sender| sender.overflow.supply(&sender.waiters));
                notices.send(Notice::Due(due));
            })
        };
        timer.get_or_insert_with(new).set(at);
    }

    /// Accepts a record without the lock.
    #[cold]
    pub(super) fn leave_record(&self, record: &Record<'_>) -> RecordTicket {
        let (ticket, copy) = self.overflow.copy(record, &self.waiters);
        self.notices.send(Notice::Record(copy));
        ticket
    }
}
