//! What other threads leave for the holder of a producer's lock: answers, timers that are due, batches from the helper,
//! and records in the overflow.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, Weak};

use highwater_shards::mail::{Answer, Token};
use highwater_shards::reactor::outside::Answers;
use highwater_shards::time::Instant;

use super::{Sender, State};
use crate::errands::Runner;
use crate::handle::Error;
use crate::producer::delivery::{RecordTicket, Runs};
use crate::producer::lock::{lock, try_lock};
use crate::producer::overflow::Overflow;
use crate::producer::send_queue::{Rework, Reworked};
use crate::record::Record;
use crate::timer::Alarm;

/// A producer reserves memory for its overflow at this `try_` call, so that one which is hardly used has none.
const TRIES_BEFORE_RESERVE: u64 = 64;

pub(super) enum Notice {
    Answer(Token, Answer),
    Due(Due),
    Reworked(usize, Reworked),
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

/// Passes notices to a producer, for as long as that exists. It never waits.
#[derive(Clone)]
pub(super) struct Notifier(pub Weak<Sender>);

impl Notifier {
    pub fn send(&self, notice: Notice) {
        if let Some(sender) = self.0.upgrade() {
            sender.notices.push(notice);
            sender.has_notices.raise();
            sender.serve_notices();
        }
    }
}

impl Answers for Notifier {
    fn on_answer(&self, token: Token, answer: Answer) {
        self.send(Notice::Answer(token, answer));
    }

    fn on_end(&self) {
        self.send(Notice::ShardEnded);
    }
}

impl Runner for Notifier {
    type Errand = (usize, Rework);

    fn run(&self, (index, rework): Self::Errand) {
        self.send(Notice::Reworked(index, rework.run()));
    }
}

impl Sender {
    /// If another thread has the lock, that one does this after it lets go.
    #[inline(never)]
    pub(super) fn serve_notices(&self) {
        while let Some(mut state) = try_lock(&self.state) {
            self.has_notices.take();
            if self.has_overflow.load(Ordering::Relaxed)
                && let Some(overflow) = try_lock(&self.overflow)
            {
                self.take_overflow(&mut state, overflow);
            }
            while let Some(notice) = self.notices.pop() {
                self.on_notice(&mut state, notice);
            }
            if !self.release(state) {
                return;
            }
        }
    }

    fn on_notice(&self, state: &mut State, notice: Notice) {
        match notice {
            Notice::Answer(Token(token), answer) => {
                let Answer::Appended(answer) = answer else { unreachable!("a producer only appends") };
                let (attempt, index) = ((token >> 32) as u32, token as u32 as usize);
                state.queues[index].0.on_answer(self.env.now(), attempt, answer);
                self.work(state, index);
            }
            Notice::Reworked(index, reworked) => {
                state.queues[index].0.on_reworked(reworked);
                self.work(state, index);
            }
            Notice::Due(Due::Queue(index)) => self.on_timer(state, index),
            Notice::Due(Due::Lines) => {
                state.line_timer.iter_mut().for_each(Alarm::on_fired);
                state.may_admit = true;
            }
            Notice::Due(Due::Spares) => {
                state.spares_timer.iter_mut().for_each(Alarm::on_fired);
                state.spares.trim();
                self.watch_spares(state, self.env.now());
            }
            Notice::Awaited => self.end_holds(state),
            Notice::ShardEnded if state.ended.is_some() => {}
            Notice::ShardEnded => self.end(state, &Error::stopped()),
        }
    }

    /// Has `due` come at `at`, or earlier.
    pub(super) fn arm(&self, timer: &mut Option<Alarm>, at: Instant, due: Due) {
        let new = || {
            let notifier = Notifier(self.this.clone());
            Alarm::new(&self.env.world, move || notifier.send(Notice::Due(due)))
        };
        timer.get_or_insert_with(new).set(at);
    }

    #[inline]
    pub(super) fn count_try(&self, state: &mut State) {
        state.tries += 1;
        if state.tries == TRIES_BEFORE_RESERVE {
            state.next_overflow.reserve(&self.hold);
            lock(&self.overflow).reserve(&self.hold);
        }
    }

    /// Accepts a record without the lock, if the buffer is sure to have room.
    #[cold]
    pub(super) fn overflow(&self, record: &Record<'_>) -> Option<RecordTicket> {
        let mut overflow = lock(&self.overflow);
        let ticket = overflow.push(record, self.sure_room(), &self.hold);
        self.has_overflow.fetch_or(ticket.is_some(), Ordering::Relaxed);
        drop(overflow);
        // Even without a new record, this thread may have kept the holder from the earlier ones.
        self.has_notices.raise();
        self.serve_notices();
        ticket
    }

    #[cold]
    pub(super) fn take_overflow(&self, state: &mut State, mut overflow: MutexGuard<'_, Overflow>) {
        let mut taken = std::mem::replace(&mut *overflow, std::mem::take(&mut state.next_overflow));
        self.has_overflow.store(false, Ordering::Relaxed);
        drop(overflow);
        let mut runs = Runs::new();
        taken.drain(|index, record| {
            let ticket = self.accept(state, record);
            if runs.last().is_none_or(|(_, run)| !Arc::ptr_eq(&run.batch, &ticket.batch)) {
                runs.push((index, ticket));
            }
        });
        let ticket = taken.ticket.replace(state.spares.ticket(0, &self.hold)).expect("it had a record");
        ticket.split(runs, &mut state.after_unlock.woken);
        state.spares.keep_ticket(ticket);
        state.next_overflow = taken;
    }
}
