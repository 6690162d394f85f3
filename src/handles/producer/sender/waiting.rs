//! The records that wait for room in the buffer, and the flushes that wait for earlier ones of those.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use highwater_shards::time::Instant;
use tokio::sync::oneshot;

use super::notices::{Due, Notice};
use super::{Sender, State};
use crate::handle::{Error, ErrorKind, Result};
use crate::producer::delivery::{Delivery, RecordTicket};
use crate::producer::line::{Lines, NO_SHARE, Spot};
use crate::producer::send_queue::PublishCall;
use crate::record::OwnedRecord;
use crate::timer::Alarm;

/// Tells a call that it has had its turn. That runs the program's waker.
type Turn = Box<dyn FnOnce()>;

#[derive(Default)]
pub(super) struct WaitingRoom {
    pub lines: Lines<WaitingRecord>,
    flushes: BTreeMap<u64, oneshot::Sender<Vec<Delivery>>>,
    last_call: u64,
    pub timer: Option<Alarm>,
    /// Whether anything has changed that may give a call its turn.
    pub may_admit: bool,
    /// A `Remote` has asked for the topic's partitions after the calls up to this number, and may be asking again.
    looked_up: u64,
    is_looking_up: bool,
}

pub(super) struct WaitingRecord {
    record: OwnedRecord,
    /// The time of its call, or the end of the pause that lasted then, and the sum of all pauses at the call.
    called: Instant,
    throttled: Duration,
    /// Its part of `State::fill`, if it has room and waits only for a `Remote` to hear of its partition.
    reserved_bytes: usize,
    done: oneshot::Sender<RecordTicket>,
}

/// A call that waits. Dropping it cancels the call, if that has a `spot` and has not had its turn.
pub(in crate::producer) struct Place<T> {
    sender: Arc<Sender>,
    spot: Option<Spot>,
    turn: oneshot::Receiver<T>,
}

impl<T> Place<T> {
    pub async fn turn(mut self) -> Result<T> {
        let outcome = (&mut self.turn).await.map_err(|_| Error::stopped());
        self.spot = None;
        outcome
    }
}

impl<T> Drop for Place<T> {
    fn drop(&mut self) {
        if let Some(spot) = self.spot.filter(|_| !self.sender.is_inherited()) {
            self.sender.with(|state| {
                state.waiting.may_admit = true;
                (state.waiting.lines.remove(spot), state.waiting.flushes.remove(&spot.0))
            });
        }
    }
}

impl Sender {
    #[cold]
    pub(super) fn line_up(
        self: &Arc<Self>,
        state: &mut State,
        index: u32,
        call: &PublishCall<'_>,
        is_unknown: bool,
    ) -> Place<RecordTicket> {
        let has_room = is_unknown && state.fill.has_room(NO_SHARE, call.bytes, true);
        let reserved_bytes = if has_room { call.bytes } else { 0 };
        state.fill.add(NO_SHARE, reserved_bytes);
        state.waiting.last_call += 1;
        self.notices.want_answers();
        state.waiting.may_admit |= !state.waiting.lines.has(index);
        let ((done, turn), spot) = (oneshot::channel(), (state.waiting.last_call, index));
        let (record, throttled) = (call.record.clone().into_owned(), state.pause.total);
        let called = call.at.max(state.pause.until);
        state.waiting.lines.push(spot, WaitingRecord { record, called, throttled, reserved_bytes, done });
        Place { sender: Arc::clone(self), spot: (!has_room).then_some(spot), turn }
    }

    /// Sends all batches now. The turn yields deliveries that end when all earlier calls have.
    pub fn flush(self: &Arc<Self>) -> Place<Vec<Delivery>> {
        let (done, turn) = oneshot::channel();
        self.with(|state| {
            (state.waiting.last_call, state.waiting.may_admit) = (state.waiting.last_call + 1, true);
            state.waiting.flushes.insert(state.waiting.last_call, done);
            self.send_all(state);
            Place { sender: Arc::clone(self), spot: Some((state.waiting.last_call, 0)), turn }
        })
    }

    /// Gives the waiting calls their turns, the oldest first. The result is to be run after the unlock.
    pub(super) fn admit(&self, state: &mut State) -> Vec<Turn> {
        let mut turns = Vec::new();
        while std::mem::take(&mut state.waiting.may_admit) {
            self.admit_once(state, &mut turns);
        }
        turns
    }

    fn admit_once(&self, state: &mut State, turns: &mut Vec<Turn>) {
        let (mut after, mut has_moved) = (0, false);
        while let Some((spot @ (number, index), waiting)) = state.waiting.lines.head_after(after) {
            after = number;
            let (now, len) = (self.env.now(), waiting.record.borrow().bytes());
            let since = waiting.called + (state.pause.total - waiting.throttled);
            let deadline = since + self.options.linger + self.options.timeout;
            let needs_lookup = index as usize >= state.queues.len()
                && number > state.waiting.looked_up
                && state.ended.is_none();
            if now < deadline && (needs_lookup || !self.has_room(state, index, len)) {
                if needs_lookup {
                    self.look_up_partitions(state);
                }
                self.arm(&mut state.waiting.timer, deadline, Due::Lines);
                continue;
            }
            let WaitingRecord { record, reserved_bytes, done, .. } =
                state.waiting.lines.remove(spot).expect("it is first");
            state.fill.free(NO_SHARE, reserved_bytes);
            let ticket = if now < deadline {
                let wall_ms = self.wall_ms(state, now);
                let record = record.borrow();
                let call = PublishCall::new(&record, since.min(now), wall_ms);
                self.take(state, index, &PublishCall { waits_since: Some(since), ..call })
            } else {
                let why = if needs_lookup { "no node has described" } else { "its buffer is still full for" };
                let words = format!("the producer's timeout is over, and {why} {}/{index}", self.topic);
                state.refuse(Error::new(ErrorKind::TimedOut, words))
            };
            // Nobody may be waiting for a turn any more.
            turns.push(Box::new(|| _ = done.send(ticket)));
            has_moved = true;
        }
        // What lingers holds the room that others wait for.
        if has_moved && !state.waiting.lines.is_empty() {
            self.send_all(state);
        }
        let oldest = state.waiting.lines.head_after(0).map_or(u64::MAX, |((number, _), _)| number);
        while let Some(flush) = state.waiting.flushes.first_entry().filter(|flush| *flush.key() < oldest) {
            let done = flush.remove();
            self.send_all(state);
            let deliveries =
                state.busy.members().iter().flat_map(|index| state.queues[*index].0.last()).collect();
            turns.push(Box::new(|| _ = done.send(deliveries)));
        }
    }

    /// If the lookup fails, so do the records that wait for it.
    fn look_up_partitions(&self, state: &mut State) {
        if std::mem::replace(&mut state.waiting.is_looking_up, true) {
            return;
        }
        let (this, last_call) =
            (self.notices.sender.upgrade().expect("the caller holds it"), state.waiting.last_call);
        self.env.spawn(async move {
            let _ = this.env.load_topic(&this.topic).await;
            this.notices.send(Notice::LookedUp(last_call));
        });
    }

    pub(super) fn on_looked_up(&self, state: &mut State, last_call: u64) {
        self.refresh(state);
        (state.waiting.looked_up, state.waiting.is_looking_up, state.waiting.may_admit) =
            (last_call, false, true);
    }
}
