//! What the clones of a producer share: its buffer, the calls that wait for room, and a queue for each partition.
//!
//! One lock guards all of it. The engine's threads must never wait for that lock. So they leave a notice, and handle
//! it only if `try_lock` succeeds. Otherwise the lock's holder does: every thread looks for notices after unlocking.
//! The program's wakers run only then too, since they may publish.

#![expect(clippy::disallowed_types, reason = "driver: publishing threads share the batches")]

mod claim;
mod notices;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use highwater_services::keys::of_key;
use highwater_shards::batch::Compression;
use highwater_shards::ids::PartitionIndex;
use highwater_shards::mail::{Acks, Op, PartitionError, Token};
use highwater_shards::reactor::outside::is_shard_thread;
use highwater_shards::reactor::passing::{SpillQueue, WorkFlag};
use highwater_shards::time::Instant;
use tokio::sync::{oneshot, watch};

pub use self::claim::Claim;
use self::notices::{Due, Notice, Notifier};
use super::delivery::{Delivery, Hold, RecordTicket, Woken};
use super::failures::Failures;
use super::index_set::IndexSet;
use super::line::{Fill, Lines, NO_SHARE, Spot};
use super::overflow::{Overflow, OverflowReserve};
use super::send_queue::{PartitionSendQueue, PublishCall, SendOptions, too_large};
use super::spares::Spares;
use crate::coalescing;
use crate::errands::{Errands, slots_for};
use crate::handle::{Error, ErrorKind, Result};
use crate::handle_env::{HandleEnv, ProducerIdAndEpoch};
use crate::lock::{lock, lock_soon};
use crate::metadata::image::{Image, Topic};
use crate::pool::NO_DESCRIPTORS;
use crate::record::{OwnedRecord, Record, negative_timestamp};
use crate::routes::LeaderRoutes;
use crate::stop::{AcceptedWork, Undone};
use crate::timer::Alarm;
use crate::world::Helper;

/// How long a batch may wait for replication before it is sent again.
const APPEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Backoff after a failure to get a producer id.
const IDENTITY_RETRY: Duration = Duration::from_millis(20);
/// Spare memory that was not needed for so long is freed, so that an idle producer keeps none.
const SPARES_KEPT_FOR: Duration = Duration::from_secs(60);
/// A record without a key goes to one of so many next partitions.
const CANDIDATES_MAX: usize = 32;
/// A `Remote` may not have heard of a raised limit yet, so it lets the leader judge records up to this size.
const JUDGED_BYTES_MAX: usize = 8 << 20;
/// Even a producer with a small buffer may keep so much spare memory.
const SPARE_BYTES_MIN: usize = 4 << 20;
/// Notices wait only while the lock is held.
const NOTICE_SLOTS_MAX: usize = 64;

/// Counts the producers that compress, to spread them over the helper threads.
static COMPRESSING: AtomicUsize = AtomicUsize::new(0);

pub(super) struct Sender {
    this: Weak<Self>,
    topic: Arc<str>,
    env: Arc<HandleEnv>,
    routes: LeaderRoutes,
    reworks: Arc<Errands<Notifier>>,
    notices: SpillQueue<Notice>,
    has_notices: WorkFlag,
    overflow: Overflow,
    acks: Acks,
    buffer_bytes: usize,
    options: SendOptions,
    hold: Arc<Hold>,
    /// A copy of `Failures::reported`, so that cloning takes no lock.
    pub reported: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Each partition's queue, and its timer.
    queues: Vec<(PartitionSendQueue, Option<Alarm>)>,
    /// Has seen the metadata from which `limit` and the number of queues were taken.
    images: Option<watch::Receiver<Arc<Image>>>,
    /// The topic's `max.message.bytes`.
    limit: usize,
    /// The last reading of the wall clock, and until when it holds.
    wall_ms: i64,
    wall_ms_until: Instant,
    fill: Fill,
    spares: Spares,
    spares_timer: Option<Alarm>,
    /// The records that wait for room, and the flushes that wait for earlier ones of those.
    lines: Lines<WaitingRecord>,
    flushes: BTreeMap<u64, oneshot::Sender<Vec<Delivery>>>,
    last_call: u64,
    line_timer: Option<Alarm>,
    /// Whether anything has changed that may give a waiting call its turn.
    may_admit: bool,
    /// A `Remote` has asked for the topic's partitions after the calls up to this number, and may be asking again.
    looked_up: u64,
    is_looking_up: bool,
    /// The partitions that have records, and those of them that are coalescing or growing.
    busy: IndexSet,
    held: IndexSet,
    overflow_reserve: OverflowReserve,
    /// The time for which a quota has held any partition back, and the end of the last pause.
    throttled: Duration,
    throttled_until: Instant,
    /// The partition that receives records without a key. It advances with each new batch.
    turn: usize,
    /// The newest producer id, for partitions that are added to the topic.
    identity: Option<ProducerIdAndEpoch>,
    awaits_identity: bool,
    /// The error with which every record fails once the engine has stopped or the topic is deleted.
    ended: Option<Error>,
    failures: Failures,
    after_unlock: AfterUnlock,
    /// Keeps a dropped producer alive until its records are acknowledged.
    orphan: Option<Arc<Sender>>,
}

struct WaitingRecord {
    record: OwnedRecord,
    /// The time of its call, or the end of the pause that lasted then, and `State::throttled` at the call.
    called: Instant,
    throttled: Duration,
    /// Its part of `State::fill`, if it has room and waits only for a `Remote` to hear of its partition.
    reserved_bytes: usize,
    done: oneshot::Sender<RecordTicket>,
}

/// All that runs wakers.
#[derive(Default)]
struct AfterUnlock {
    woken: Woken,
    records: Vec<(oneshot::Sender<RecordTicket>, RecordTicket)>,
    flushes: Vec<(oneshot::Sender<Vec<Delivery>>, Vec<Delivery>)>,
}

impl AfterUnlock {
    fn is_empty(&self) -> bool {
        self.woken.is_empty() && self.records.is_empty() && self.flushes.is_empty()
    }

    fn run(self) {
        self.woken.wake();
        // Nobody may be waiting for a turn any more.
        self.records.into_iter().for_each(|(done, ticket)| _ = done.send(ticket));
        self.flushes.into_iter().for_each(|(done, deliveries)| _ = done.send(deliveries));
    }
}

/// A call that waits. Dropping it cancels the call, if that has a `spot` and has not had its turn.
pub(super) struct Place<T> {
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
                state.may_admit = true;
                (state.lines.remove(spot), state.flushes.remove(&spot.0))
            });
        }
    }
}

impl Sender {
    pub fn open(
        env: Arc<HandleEnv>,
        topic: &Topic,
        acks: Acks,
        buffer_bytes: usize,
        options: SendOptions,
    ) -> Result<Arc<Self>> {
        let sender = Arc::new_cyclic(|this: &Weak<Self>| {
            let (notifier, slots) = (Notifier(this.clone()), slots_for(topic.partitions.len()));
            // Splits are rare, so they need no thread of their own.
            let compresses = options.codec != Compression::None;
            let helper =
                Helper::Batches(if compresses { COMPRESSING.fetch_add(1, Ordering::Relaxed) } else { 0 });
            Self {
                this: this.clone(),
                topic: Arc::clone(&topic.name),
                routes: LeaderRoutes::new(topic, &env, Arc::new(notifier.clone())),
                reworks: Errands::new(&env.world, helper, slots, notifier),
                env,
                notices: SpillQueue::new(slots.min(NOTICE_SLOTS_MAX)),
                has_notices: WorkFlag::default(),
                overflow: Overflow::new(),
                acks,
                buffer_bytes,
                options,
                hold: Arc::default(),
                reported: AtomicU64::new(0),
                state: Mutex::new(State {
                    spares: Spares::new(buffer_bytes.max(SPARE_BYTES_MIN)),
                    ..State::default()
                }),
            }
        });
        sender.env.stop.register(&sender)?;
        let notifier = Notifier(Arc::downgrade(&sender));
        sender.hold.release.get_or_init(|| coalescing::waker(move || notifier.send(Notice::Awaited)));
        sender.with(|state| {
            sender.apply_topic(state, topic, &sender.env.image());
            state.images.insert(sender.env.images.clone()).mark_changed();
            if options.is_idempotent {
                sender.request_identity(state);
            }
        });
        Ok(sender)
    }

    /// Enqueues a record, unless it would have to wait for room.
    pub fn try_push(&self, record: &Record<'_>) -> Option<RecordTicket> {
        if self.is_inherited() {
            return Some(RecordTicket::refused(Error::stopped()));
        }
        let Some(state) = lock_soon(&self.state) else {
            return self.overflow.has_room().then(|| self.leave_record(record));
        };
        self.with_locked(state, |state| {
            let call = self.call(state, record);
            state.overflow_reserve.on_call(&self.overflow, call.bytes);
            let index = self.partition_of(state, &call);
            self.push_if_room(state, index, &call)
        })
    }

    /// Enqueues a record, or gives it a place in its partition's line.
    pub fn push(self: &Arc<Self>, record: &Record<'_>) -> Result<RecordTicket, Place<RecordTicket>> {
        if self.is_inherited() {
            return Ok(RecordTicket::refused(Error::stopped()));
        }
        let state = match lock_soon(&self.state) {
            Some(state) => state,
            None if is_shard_thread() && self.overflow.has_room() => return Ok(self.leave_record(record)),
            None => self.state.lock().unwrap_or_else(PoisonError::into_inner),
        };
        self.with_locked(state, |state| {
            let call = self.call(state, record);
            let index = self.partition_of(state, &call);
            // A `Remote` may not have heard of a new partition yet.
            let is_unknown = self.env.remote.is_some() && index as usize >= state.queues.len();
            if (!is_unknown || state.failures.is_stopping())
                && let Some(ticket) = self.push_if_room(state, index, &call)
            {
                return Ok(ticket);
            }
            Err(self.line_up(state, index, &call, is_unknown))
        })
    }

    #[inline]
    pub fn is_inherited(&self) -> bool {
        self.env.is_inherited()
    }

    /// Reads the clocks. That needs the lock, or the timestamps and deadlines of several threads would go backwards.
    #[inline(always)]
    fn call<'a>(&self, state: &mut State, record: &'a Record<'a>) -> PublishCall<'a> {
        let now = self.env.now();
        PublishCall::new(record, now, self.wall_ms(state, now))
    }

    /// Reads the wall clock once in each of its milliseconds.
    #[inline(always)]
    fn wall_ms(&self, state: &mut State, now: Instant) -> i64 {
        if now >= state.wall_ms_until {
            let (wall_ms, lasts) = self.env.world.lasting_wall_ms();
            (state.wall_ms, state.wall_ms_until) = (wall_ms, now + lasts);
        }
        state.wall_ms
    }

    #[cold]
    fn line_up(
        self: &Arc<Self>,
        state: &mut State,
        index: u32,
        call: &PublishCall<'_>,
        is_unknown: bool,
    ) -> Place<RecordTicket> {
        let has_room = is_unknown && state.fill.has_room(NO_SHARE, call.bytes, true);
        let reserved_bytes = if has_room { call.bytes } else { 0 };
        state.fill.add(NO_SHARE, reserved_bytes);
        state.last_call += 1;
        state.may_admit |= !state.lines.has(index);
        let ((done, turn), spot) = (oneshot::channel(), (state.last_call, index));
        let (record, throttled) = (call.record.clone().into_owned(), state.throttled);
        let called = call.at.max(state.throttled_until);
        state.lines.push(spot, WaitingRecord { record, called, throttled, reserved_bytes, done });
        Place { sender: Arc::clone(self), spot: (!has_room).then_some(spot), turn }
    }

    /// Sends all batches now. The turn yields deliveries that end when all earlier calls have.
    pub fn flush(self: &Arc<Self>) -> Place<Vec<Delivery>> {
        let (done, turn) = oneshot::channel();
        self.with(|state| {
            (state.last_call, state.may_admit) = (state.last_call + 1, true);
            state.flushes.insert(state.last_call, done);
            self.send_all(state);
            Place { sender: Arc::clone(self), spot: Some((state.last_call, 0)), turn }
        })
    }

    /// Returns the error of a record that has failed since the last call with this `seen`.
    pub fn report_failure(&self, seen: &AtomicU64) -> Option<Error> {
        self.with(|state| {
            self.reported.store(state.failures.count, Ordering::Relaxed);
            state.failures.report(seen.swap(state.failures.count, Ordering::Relaxed))
        })
    }

    /// Goes on without a handle, until all records have ended.
    pub fn orphan(self: &Arc<Self>) {
        self.with(|state| {
            state.orphan = Some(Arc::clone(self));
            self.send_all(state);
        });
    }

    /// Runs `work` under the lock, and then handles the notices that have come meanwhile.
    #[inline]
    fn with<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        self.with_locked(lock(&self.state), work)
    }

    #[inline]
    fn with_locked<T>(&self, mut state: MutexGuard<'_, State>, work: impl FnOnce(&mut State) -> T) -> T {
        // Earlier records of this thread may be there.
        if !self.overflow.is_empty() {
            self.take_overflow(&mut state);
        }
        let outcome = work(&mut state);
        if self.release(state) {
            self.serve_notices();
        }
        outcome
    }

    /// Admits the waiting calls that now fit, and unlocks. Returns whether the caller has to look for notices.
    #[inline]
    fn release(&self, state: MutexGuard<'_, State>) -> bool {
        if state.may_admit || state.orphan.is_some() || !state.after_unlock.is_empty() {
            self.release_with_work(state);
        } else {
            self.unlock(state);
        }
        self.has_notices.is_raised_after_unlock()
    }

    #[inline]
    fn unlock(&self, state: MutexGuard<'_, State>) {
        self.overflow.set_room(state.sure_room());
    }

    #[inline(never)]
    fn release_with_work(&self, mut state: MutexGuard<'_, State>) {
        while std::mem::take(&mut state.may_admit) {
            self.admit(&mut state);
        }
        let is_done = state.fill.used_bytes == 0 && state.lines.is_empty();
        let _orphan = state.orphan.take_if(|_| is_done);
        let after_unlock = std::mem::take(&mut state.after_unlock);
        self.unlock(state);
        after_unlock.run();
    }

    /// A record that is certain to fail needs no room.
    #[inline(always)]
    fn has_room(&self, state: &State, index: u32, len: usize) -> bool {
        let queue = state.queues.get(index as usize).filter(|_| state.ended.is_none());
        queue.is_none_or(|(queue, _)| state.fill.has_room(queue.buffered_bytes(), len, queue.is_offline))
    }

    fn push_if_room(&self, state: &mut State, index: u32, call: &PublishCall<'_>) -> Option<RecordTicket> {
        if state.failures.is_stopping() {
            return Some(refuse_late_call(state));
        }
        self.may_enter(state, index, call.bytes).then(|| self.take(state, index, call))
    }

    /// Whether a record has room, and no earlier one waits for that.
    #[inline(always)]
    fn may_enter(&self, state: &mut State, index: u32, len: usize) -> bool {
        let is_first = !state.lines.has(index);
        if is_first && !self.has_room(state, index, len) {
            self.send_all(state);
            return self.has_room(state, index, len);
        }
        is_first
    }

    /// Enqueues a record that had room at its call.
    fn accept(&self, state: &mut State, record: &Record<'_>) -> RecordTicket {
        if state.failures.is_stopping() {
            return refuse_late_call(state);
        }
        let call = self.call(state, record);
        let index = self.partition_of(state, &call);
        self.take(state, index, &call)
    }

    /// Gives the waiting calls their turns, the oldest first.
    fn admit(&self, state: &mut State) {
        let (mut after, mut has_moved) = (0, false);
        while let Some((spot @ (number, index), waiting)) = state.lines.head_after(after) {
            after = number;
            let (now, len) = (self.env.now(), waiting.record.borrow().bytes());
            let since = waiting.called + (state.throttled - waiting.throttled);
            let deadline = since + self.options.linger + self.options.timeout;
            let needs_lookup =
                index as usize >= state.queues.len() && number > state.looked_up && state.ended.is_none();
            if now < deadline && (needs_lookup || !self.has_room(state, index, len)) {
                if needs_lookup {
                    self.look_up_partitions(state);
                }
                self.arm(&mut state.line_timer, deadline, Due::Lines);
                continue;
            }
            let WaitingRecord { record, reserved_bytes, done, .. } =
                state.lines.remove(spot).expect("it is first");
            state.fill.free(NO_SHARE, reserved_bytes);
            let ticket = if now < deadline {
                let wall_ms = self.wall_ms(state, now);
                let record = record.borrow();
                let call = PublishCall::new(&record, since.min(now), wall_ms);
                self.take(state, index, &PublishCall { waits_since: Some(since), ..call })
            } else {
                let why = if needs_lookup { "no node has described" } else { "its buffer is still full for" };
                let words = format!("the producer's timeout is over, and {why} {}/{index}", self.topic);
                refuse(state, Error::new(ErrorKind::TimedOut, words))
            };
            state.after_unlock.records.push((done, ticket));
            has_moved = true;
        }
        // What lingers holds the room that others wait for.
        if has_moved && !state.lines.is_empty() {
            self.send_all(state);
        }
        let oldest = state.lines.head_after(0).map_or(u64::MAX, |((number, _), _)| number);
        while let Some(flush) = state.flushes.first_entry().filter(|flush| *flush.key() < oldest) {
            let done = flush.remove();
            self.send_all(state);
            let deliveries =
                state.busy.members().iter().flat_map(|index| state.queues[*index].0.last()).collect();
            state.after_unlock.flushes.push((done, deliveries));
        }
    }

    /// If the lookup fails, so do the records that wait for it.
    fn look_up_partitions(&self, state: &mut State) {
        if std::mem::replace(&mut state.is_looking_up, true) {
            return;
        }
        let (this, last_call) = (self.this.upgrade().expect("the caller holds it"), state.last_call);
        self.env.spawn(async move {
            let _ = this.env.load_topic(&this.topic).await;
            Notifier(this.this.clone()).send(Notice::LookedUp(last_call));
        });
    }

    #[inline(always)]
    fn partition_of(&self, state: &mut State, call: &PublishCall<'_>) -> u32 {
        self.refresh(state);
        match (call.record.partition, call.record.key) {
            (Some(partition), _) => partition,
            (None, Some(key)) => of_key(key, u32::try_from(state.queues.len()).unwrap_or(u32::MAX)),
            (None, None) if self.keeps_turn(state, call) => state.turn as u32,
            (None, None) => self.next_turn(state, call.bytes, call.at) as u32,
        }
    }

    fn take(&self, state: &mut State, index: u32, call: &PublishCall<'_>) -> RecordTicket {
        let (index, record) = (index as usize, call.record);
        if state.ended.is_some() || index >= state.queues.len() || self.is_bad(state, record) {
            let error = self.refusal(state, index, record);
            return refuse(state, error);
        }
        let added = state.queues[index].0.push(call, &mut state.spares);
        self.on_added(state, index, call, added)
    }

    #[inline(always)]
    fn on_added(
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
            self.work(state, index);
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

    /// Whether a record without a key can go to the partition whose turn it is, as nearly all can.
    #[inline(always)]
    fn keeps_turn(&self, state: &State, call: &PublishCall<'_>) -> bool {
        !state.queues[state.turn].0.is_stalled(call.at)
            && !state.lines.has(state.turn as u32)
            && self.has_room(state, state.turn as u32, call.bytes)
    }

    /// Returns the partition for a record without a key. It passes over those that do not get on (KIP-794).
    #[inline(never)]
    fn next_turn(&self, state: &mut State, len: usize, now: Instant) -> usize {
        let count = state.queues.len();
        let candidates = (0..count.min(CANDIDATES_MAX)).map(|step| (state.turn + step) % count);
        let mut sound = candidates.filter(|index| !state.queues[*index].0.is_stalled(now));
        let is_free =
            |index: &usize| !state.lines.has(*index as u32) && self.has_room(state, *index as u32, len);
        // Where all are full, the records that wait are spread over the lines.
        let index = sound.clone().find(is_free).or_else(|| sound.clone().nth(1)).or_else(|| sound.next());
        state.turn = index.unwrap_or((state.turn + 1) % count);
        state.turn
    }

    /// Whether the leader is sure to refuse the record.
    #[inline(always)]
    fn is_bad(&self, state: &State, record: &Record<'_>) -> bool {
        let limit = if self.env.remote.is_some() { state.limit.max(JUDGED_BYTES_MAX) } else { state.limit };
        record.has_negative_timestamp()
            || (self.options.codec == Compression::None && record.batch_bytes_min() > limit)
    }

    /// Picks up partitions that were added to the topic, and a change of its size limit.
    #[inline(always)]
    fn refresh(&self, state: &mut State) {
        if state.images.as_ref().is_some_and(|images| images.has_changed().unwrap_or(false)) {
            self.apply_newest_image(state);
        }
    }

    #[cold]
    fn apply_newest_image(&self, state: &mut State) {
        let image = Arc::clone(&state.images.as_mut().expect("they have changed").borrow_and_update());
        image
            .topic_by_id(self.routes.id)
            .into_iter()
            .for_each(|topic| self.apply_topic(state, topic, &image));
    }

    fn apply_topic(&self, state: &mut State, topic: &Topic, image: &Image) {
        state.limit = self.env.batch_bytes_max(topic, image);
        for index in (0..).take(topic.partitions.len()).skip(state.queues.len()) {
            let mut queue = PartitionSendQueue::new(&self.topic, index, self.options, &self.hold);
            state.identity.into_iter().for_each(|identity| queue.on_identity(identity));
            state.queues.push((queue, None));
        }
        for ((queue, _), partition) in state.queues.iter_mut().zip(&topic.partitions) {
            queue.set_limit(state.limit);
            queue.is_offline = partition.leader.is_none();
        }
        state.busy.resize(state.queues.len());
        state.held.resize(state.queues.len());
        state.fill.divide(self.buffer_bytes, state.queues.iter().map(|(queue, _)| queue.buffered_bytes()));
        state.may_admit = true;
    }

    /// Ends the linger of all batches.
    fn send_all(&self, state: &mut State) {
        // A partition that becomes idle on the way is replaced by one that has had its turn.
        for place in (0..state.busy.members().len()).rev() {
            if let Some(&index) = state.busy.members().get(place)
                && state.queues[index].0.end_linger()
            {
                self.work(state, index);
            }
        }
    }

    fn end_holds(&self, state: &mut State) {
        while let Some(&index) = state.held.members().last() {
            state.queues[index].0.end_hold();
            self.work(state, index);
        }
    }

    /// Sends what a partition has ready, and sets its timer.
    fn work(&self, state: &mut State, index: usize) {
        let now = self.env.now();
        let queue = &mut state.queues[index].0;
        let is_held = queue.holds(now);
        state.held.set(index, is_held);
        if !is_held
            && !queue.is_idle()
            && let Err(error) = self.send(queue, index as u32, now)
        {
            self.end(state, &error);
        }
        state.take_ended(index);
        self.watch_spares(state, now);
        state.share_pause(index, now);
        let (queue, timer) = &mut state.queues[index];
        if let Some(at) = queue.poll_timeout(now) {
            self.arm(timer, at, Due::Queue(index));
        }
        if queue.needs_identity() && !queue.is_idle() {
            self.request_identity(state);
        }
    }

    fn send(&self, queue: &mut PartitionSendQueue, index: u32, now: Instant) -> Result<()> {
        let image = self.env.image();
        let topic = image.topic_by_id(self.routes.id).ok_or_else(|| Error::deleted(&self.topic))?;
        let (leader, epoch) =
            topic.partition(PartitionIndex(index)).map(|of| (of.leader, of.leader_epoch)).unwrap_or_default();
        while let Some((attempt, records)) = queue.poll_send(now, epoch) {
            let op = Op::Append {
                acks: self.acks,
                deadline: now + APPEND_TIMEOUT.min(self.options.timeout),
                records,
            };
            let token = Token(u64::from(attempt) << 32 | u64::from(index));
            if !leader.is_some_and(|leader| self.routes.submit_to(topic, &image, leader, index, token, op)) {
                self.env.mark_metadata_stale();
                queue.on_answer(now, attempt, Err(PartitionError::NotOwned));
            }
        }
        if let Some(rework) = queue.rework.take() {
            self.reworks.send((index as usize, rework));
        }
        Ok(())
    }

    fn watch_spares(&self, state: &mut State, now: Instant) {
        if !state.spares.is_empty() {
            self.arm(&mut state.spares_timer, now + SPARES_KEPT_FOR, Due::Spares);
        }
    }

    fn on_timer(&self, state: &mut State, index: usize) {
        // A record that waits in line may have room once its partition has a leader again.
        self.refresh(state);
        let (queue, timer) = &mut state.queues[index];
        timer.iter_mut().for_each(Alarm::on_fired);
        queue.lacks_descriptors = self.env.pools.shortage.lasts(self.env.now());
        let why = if queue.needs_identity() && queue.lacks_descriptors {
            NO_DESCRIPTORS
        } else if queue.needs_identity() {
            "the cluster has given out no producer id"
        } else {
            "the leader has not answered"
        };
        queue.on_timeout(self.env.now(), why);
        self.work(state, index);
    }

    fn request_identity(&self, state: &mut State) {
        if std::mem::replace(&mut state.awaits_identity, true) {
            return;
        }
        let (this, env) = (self.this.clone(), Arc::clone(&self.env));
        self.env.spawn(async move {
            while this.strong_count() > 0 {
                match env.new_identity().await {
                    Err(error) if error.is_retriable() => env.sleep(IDENTITY_RETRY).await,
                    identity => return Notifier(this).send(Notice::Identity(identity)),
                }
            }
        });
    }

    fn on_identity(&self, state: &mut State, identity: Result<ProducerIdAndEpoch>) {
        let identity = match identity {
            Ok(identity) => identity,
            Err(error) => return self.end(state, &error),
        };
        (state.identity, state.awaits_identity) = (Some(identity), false);
        for index in 0..state.queues.len() {
            state.queues[index].0.on_identity(identity);
            self.work(state, index);
        }
    }

    fn failure_in_stop(&self) -> Option<Error> {
        let (count, error) = self.with(|state| state.failures.in_stop.clone())?;
        let words = format!(
            "{count} of the records for `{}` got no acknowledgement: {}",
            self.topic,
            error.as_ref()?
        );
        Some(error?.reworded(words))
    }

    fn end(&self, state: &mut State, error: &Error) {
        state.ended.get_or_insert_with(|| error.clone());
        for index in 0..state.queues.len() {
            let (queue, timer) = &mut state.queues[index];
            queue.fail_all(error);
            *timer = None;
            state.take_ended(index);
        }
        (state.spares, state.spares_timer) = Default::default();
        state.may_admit = true;
    }
}

impl State {
    /// Returns how much any record could add to the buffer, without overtaking one that waits.
    #[inline]
    fn sure_room(&self) -> usize {
        if self.lines.is_empty() { self.fill.common_room() } else { 0 }
    }

    /// A node pauses the whole connection, so a pause that one partition has heard of holds for all.
    fn share_pause(&mut self, index: usize, now: Instant) {
        let (from, until) = (self.throttled_until.max(now), self.queues[index].0.throttled_until);
        if until > from {
            (self.throttled, self.throttled_until) = (self.throttled + until.since(from), until);
            self.queues.iter_mut().for_each(|(queue, _)| queue.on_pause(now, until));
        }
    }

    fn take_ended(&mut self, index: usize) {
        let queue = &mut self.queues[index].0;
        self.busy.set(index, !queue.is_idle());
        let (own_bytes, ended) = (queue.buffered_bytes(), &mut queue.ended);
        self.may_admit |= ended.freed_bytes > 0 && !self.lines.is_empty();
        self.fill.free(own_bytes, std::mem::take(&mut ended.freed_bytes));
        self.after_unlock.woken.append(&mut ended.woken);
        if !ended.spent.is_empty() {
            ended.spent.drain(..).for_each(|(ticket, bytes)| self.spares.keep(ticket, bytes));
        }
        if let Some(error) = ended.error.take() {
            self.failures.add(std::mem::take(&mut ended.failed), error);
        }
    }
}

impl AcceptedWork for Sender {
    fn finish(self: Arc<Self>) -> BoxFuture<'static, Result<()>> {
        self.with(|state| state.failures.begin_stop());
        let flushed = self.flush();
        Box::pin(async move {
            for delivery in flushed.turn().await? {
                // The failures are counted below.
                let _ = delivery.whole_batch().await;
            }
            self.failure_in_stop().map_or(Ok(()), Err)
        })
    }

    fn abandon(&self) -> Undone {
        self.with(|state| self.end(state, &Error::stopped()));
        let late = || format!("the records for `{}` were acknowledged only then", self.topic);
        Undone::Work(self.failure_in_stop().map_or_else(late, |error| error.to_string()))
    }
}

fn refuse_late_call(state: &mut State) -> RecordTicket {
    state.failures.add_late_call();
    RecordTicket::refused(Error::stopped())
}

/// Fails a record that no batch takes.
fn refuse(state: &mut State, error: Error) -> RecordTicket {
    state.failures.add(1, error.clone());
    RecordTicket::refused(error)
}
