//! What other threads leave for the holder of a producer's lock: answers, timers that are due, batches from the helper,
//! and records in the overflow.

use std::sync::Weak;

use highwater_shards::mail::{Answer, Token};
use highwater_shards::reactor::outside::Answers;
use highwater_shards::time::Instant;

use super::{Sender, State};
use crate::errands::Runner;
use crate::handle::{Error, Result};
use crate::handle_env::ProducerIdAndEpoch;
use crate::lock::try_lock;
use crate::producer::delivery::RecordTicket;
use crate::producer::send_queue::{Rework, Reworked};
use crate::record::Record;
use crate::timer::Alarm;

pub(super) enum Notice {
    Answer(Token, Answer),
    Due(Due),
    Reworked(usize, Reworked),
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

/// Passes notices to a producer, for as long as that exists. It never waits.
#[derive(Clone)]
pub(super) struct Notifier(pub Weak<Sender>);

impl Notifier {
    pub fn send(&self, notice: Notice) {
        if let Some(sender) = self.0.upgrade() {
            // Only that notice comes from a thread of the program.
            if !matches!(notice, Notice::Awaited) {
                sender.overflow.supply(&sender.hold);
            }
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
            if !self.overflow.is_empty() {
                self.take_overflow(&mut state);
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
            Notice::Identity(identity) => self.on_identity(state, identity),
            Notice::LookedUp(last_call) => {
                self.refresh(state);
                state.looked_up = last_call;
                state.is_looking_up = false;
                state.may_admit = true;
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

    /// Accepts a record without the lock.
    #[cold]
    pub(super) fn leave_record(&self, record: &Record<'_>) -> RecordTicket {
        let ticket = self.overflow.push(record, &self.hold);
        self.has_notices.raise();
        self.serve_notices();
        ticket
    }

    #[cold]
    pub(super) fn take_overflow(&self, state: &mut State) {
        while let Some(copy) = self.overflow.pop() {
            let record = copy.record();
            let ticket = self.accept(state, &record);
            self.overflow.on_moved(record.bytes(), state.sure_room());
            copy.forward(ticket, &mut state.after_unlock.woken);
            state.overflow_reserve.keep(copy);
        }
    }
}
