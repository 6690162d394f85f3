//! Chooses a record's partition, and copies the record into a batch if the buffer has room.

use std::sync::{Arc, PoisonError};

use highwater_services::keys::of_key;
use highwater_shards::batch::Compression;
use highwater_shards::reactor::outside::is_shard_thread;
use highwater_shards::time::Instant;

use super::waiting::Place;
use super::{Sender, State};
use crate::handle::{Error, ErrorKind};
use crate::lock::lock_soon;
use crate::producer::delivery::RecordTicket;
use crate::producer::send_queue::{PublishCall, too_large};
use crate::record::{Record, negative_timestamp};

/// A record without a key goes to one of so many next partitions.
const CANDIDATES_MAX: usize = 32;
/// A `Remote` may not have heard of a raised limit yet, so it lets the leader judge records up to this size.
const JUDGED_BYTES_MAX: usize = 8 << 20;

/// What has come of a call that may wait for room.
pub(in crate::producer) enum Entry {
    Taken(RecordTicket),
    Waiting(Place<RecordTicket>),
}

/// The last reading of the wall clock, and until when it holds.
#[derive(Default)]
pub(super) struct WallClock(i64, Instant);

impl Sender {
    /// Enqueues a record, unless it would have to wait for room.
    pub fn try_push(&self, record: &Record<'_>) -> Option<RecordTicket> {
        if self.is_inherited() {
            return Some(RecordTicket::refused(Error::stopped()));
        }
        let Some(state) = lock_soon(&self.state) else {
            return self.overflow.has_room().then(|| self.leave_record(record));
        };
        self.with_locked(state, |state| {
            let (call, index) = self.route(state, record, record.bytes());
            self.on_try_call(state, call.bytes);
            self.may_enter(state, index, call.bytes).then(|| self.take(state, index, &call))
        })
    }

    /// Enqueues a record, or gives it a place in its partition's line.
    pub fn push(self: &Arc<Self>, record: &Record<'_>) -> Entry {
        if self.is_inherited() {
            return Entry::Taken(RecordTicket::refused(Error::stopped()));
        }
        let state = match lock_soon(&self.state) {
            Some(state) => state,
            None if is_shard_thread() && self.overflow.has_room() => {
                return Entry::Taken(self.leave_record(record));
            }
            None => self.state.lock().unwrap_or_else(PoisonError::into_inner),
        };
        self.with_locked(state, |state| {
            let (call, index) = self.route(state, record, record.bytes());
            // A `Remote` may not have heard of a new partition yet.
            let is_unknown = self.env.remote.is_some()
                && index as usize >= state.queues.len()
                && !state.failures.is_stopping();
            if !is_unknown && self.may_enter(state, index, call.bytes) {
                return Entry::Taken(self.take(state, index, &call));
            }
            Entry::Waiting(self.line_up(state, index, &call, is_unknown))
        })
    }

    /// Enqueues a record that had room at its call.
    pub(super) fn accept(&self, state: &mut State, record: &Record<'_>) -> RecordTicket {
        let (call, index) = self.route(state, record, record.bytes());
        self.take(state, index, &call)
    }

    /// Reads the clocks, and chooses the partition. Without the lock, the timestamps and deadlines of several threads
    /// would go backwards.
    #[inline(always)]
    pub(super) fn route<'a>(
        &self,
        state: &mut State,
        record: &'a Record<'a>,
        bytes: usize,
    ) -> (PublishCall<'a>, u32) {
        let at = self.env.now();
        let call = PublishCall { record, bytes, at, waits_since: None, wall_ms: self.wall_ms(state, at) };
        self.refresh(state);
        let index = match (record.partition, record.key) {
            (Some(partition), _) => partition,
            (None, Some(key)) => of_key(key, u32::try_from(state.queues.len()).unwrap_or(u32::MAX)),
            (None, None) if self.takes_keyless(state, state.turn, bytes, at) => state.turn as u32,
            (None, None) => self.next_turn(state, bytes, at) as u32,
        };
        (call, index)
    }

    /// Reads the wall clock once in each of its milliseconds.
    #[inline(always)]
    pub(super) fn wall_ms(&self, state: &mut State, now: Instant) -> i64 {
        if now >= state.wall_clock.1 {
            let (wall_ms, lasts) = self.env.world.lasting_wall_ms();
            state.wall_clock = WallClock(wall_ms, now + lasts);
        }
        state.wall_clock.0
    }

    #[inline(always)]
    fn takes_keyless(&self, state: &State, index: usize, len: usize, now: Instant) -> bool {
        !state.queues[index].0.is_stalled(now)
            && !state.waiting.lines.has(index as u32)
            && self.has_room(state, index as u32, len)
    }

    /// Returns the partition for a record without a key. It passes over those that do not get on (KIP-794).
    #[inline(never)]
    fn next_turn(&self, state: &mut State, len: usize, now: Instant) -> usize {
        let count = state.queues.len();
        let candidates = (0..count.min(CANDIDATES_MAX)).map(|step| (state.turn + step) % count);
        let mut sound = candidates.filter(|index| !state.queues[*index].0.is_stalled(now));
        let is_free = |index: &usize| self.takes_keyless(state, *index, len, now);
        // Where all are full, the records that wait are spread over the lines.
        let index = sound.clone().find(is_free).or_else(|| sound.clone().nth(1)).or_else(|| sound.next());
        state.turn = index.unwrap_or((state.turn + 1) % count);
        state.turn
    }

    /// A record that is certain to fail needs no room.
    #[inline(always)]
    pub(super) fn has_room(&self, state: &State, index: u32, len: usize) -> bool {
        let queue = state.queues.get(index as usize).filter(|_| state.ended.is_none());
        queue.is_none_or(|(queue, _)| state.fill.has_room(queue.buffered_bytes(), len, queue.is_offline))
    }

    /// Whether a record has room, and no earlier one waits for that. One that comes during a stop needs none.
    #[inline(always)]
    pub(super) fn may_enter(&self, state: &mut State, index: u32, len: usize) -> bool {
        let is_first = !state.waiting.lines.has(index);
        if is_first && !self.has_room(state, index, len) {
            self.send_all(state);
        }
        state.failures.is_stopping() || (is_first && self.has_room(state, index, len))
    }

    /// Whether a batch takes the record.
    #[inline(always)]
    pub(super) fn is_acceptable(&self, state: &State, index: u32, record: &Record<'_>) -> bool {
        let limit = if self.env.remote.is_some() { state.limit.max(JUDGED_BYTES_MAX) } else { state.limit };
        state.ended.is_none()
            && (index as usize) < state.queues.len()
            && !record.has_negative_timestamp()
            && (self.options.codec != Compression::None || record.batch_bytes_min() <= limit)
    }

    /// Copies a record into a batch, or fails it.
    pub(super) fn take(&self, state: &mut State, index: u32, call: &PublishCall<'_>) -> RecordTicket {
        if state.failures.is_stopping() && call.waits_since.is_none() {
            state.failures.add_late_call();
            return RecordTicket::refused(Error::stopped());
        }
        if !self.is_acceptable(state, index, call.record) {
            let error = self.refusal(state, index as usize, call.record);
            return state.refuse(error);
        }
        let added = state.queues[index as usize].0.push(call, &mut state.spares);
        self.on_added(state, index as usize, call, added)
    }

    #[inline(always)]
    pub(super) fn on_added(
        &self,
        state: &mut State,
        index: usize,
        call: &PublishCall<'_>,
        (ticket, is_new): (RecordTicket, bool),
    ) -> RecordTicket {
        if is_new && call.record.partition.is_none() && call.record.key.is_none() {
            state.turn = (index + 1) % state.queues.len();
        }
        let queue = &mut state.queues[index].0;
        state.fill.add(queue.buffered_bytes() - call.bytes, call.bytes);
        if is_new || queue.has_grown(call.at) {
            self.work(state, index, call.waits_since.map_or(call.at, |_| self.env.now()));
        }
        ticket
    }

    /// Says why no batch takes a record.
    #[cold]
    fn refusal(&self, state: &State, index: usize, record: &Record<'_>) -> Error {
        if let Some(error) = &state.ended {
            error.clone()
        } else if index >= state.queues.len() {
            self.env.mark_metadata_stale();
            let why = format!("there is no partition {index}: the last one is {}", state.queues.len() - 1);
            Error::new(ErrorKind::Unknown, why)
        } else if record.has_negative_timestamp() {
            negative_timestamp(&self.topic)
        } else {
            too_large(&self.topic, record.batch_bytes_min())
        }
    }
}

impl State {
    /// Fails a record that no batch takes.
    pub(super) fn refuse(&mut self, error: Error) -> RecordTicket {
        self.failures.add(1, error.clone());
        RecordTicket::refused(error)
    }
}
