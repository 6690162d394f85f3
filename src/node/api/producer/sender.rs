//! What the clones of a producer share: its buffer, the line of calls that wait for room, and a queue for each partition.
//!
//! One lock guards all of it. A shard needs that lock to report the result of an append, but must never block. So it
//! puts the result in an inbox, and empties that only if `try_lock` succeeds. Otherwise the lock's holder does: every
//! thread looks at the inbox after unlocking.

#![expect(clippy::disallowed_types, reason = "driver: publishing threads share the batches")]

use std::collections::BTreeMap;
use std::sync::atomic::{Ordering, fence};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, TryLockError, Weak};
use std::time::Duration;

use highwater_services::keys::of_key;
use highwater_shards::batch::Compression;
use highwater_shards::ids::PartitionIndex;
use highwater_shards::mail::{Acks, Answer, Op, PartitionError, Token};
use highwater_shards::time::Instant;
use tokio::sync::{oneshot, watch};

use super::delivery::Delivery;
use super::send_queue::{PartitionSendQueue, SendOptions, too_large};
use crate::api::handle_env::{HandleEnv, ProducerIdAndEpoch};
use crate::api::inbox::{InboxOwner, ResponseInbox};
use crate::api::record::{OwnedRecord, Record};
use crate::api::routes::LeaderRoutes;
use crate::api::timer::Timer;
use crate::handle::{Error, ErrorKind, Result};
use crate::metadata::image::{Image, Topic};

/// How long a batch may wait for replication before it is sent again.
const APPEND_TIMEOUT: Duration = Duration::from_secs(10);
/// Backoff after a failure to get a producer id.
const IDENTITY_RETRY: Duration = Duration::from_millis(20);
/// A record without a key goes to one of so many next partitions.
const CANDIDATES_MAX: usize = 32;
/// A `Remote` may not have heard of a raised limit yet, so it lets the leader judge records up to this size.
const JUDGED_BYTES_MAX: usize = 8 << 20;

pub(super) struct Sender {
    this: Weak<Self>,
    topic: Arc<str>,
    env: Arc<HandleEnv>,
    routes: LeaderRoutes,
    inbox: Arc<ResponseInbox>,
    acks: Acks,
    buffer_bytes: usize,
    options: SendOptions,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// Each partition's queue, and its timer.
    queues: Vec<(PartitionSendQueue, Option<Timer>)>,
    /// Has seen the metadata from which `limit` and the number of queues were taken.
    images: Option<watch::Receiver<Arc<Image>>>,
    /// The topic's `max.message.bytes`.
    limit: usize,
    /// Size of all records that are not acknowledged yet.
    used_bytes: usize,
    /// The calls that wait for room, by their places.
    line: BTreeMap<u64, Waiter>,
    last_place: u64,
    line_timer: Option<Timer>,
    /// The longest time for which a quota has held a partition back.
    throttled: Duration,
    /// The partition that receives records without a key. It advances with each new batch.
    turn: usize,
    /// The newest producer id, for partitions that are added to the topic.
    identity: Option<ProducerIdAndEpoch>,
    awaits_identity: bool,
    /// The error with which every record fails once the engine has stopped or the topic is deleted.
    ended: Option<Error>,
    /// The error of the first record that no batch has taken, since the last flush.
    refused: Option<Error>,
    /// Keeps a dropped producer alive until its records are acknowledged.
    orphan: Option<Arc<Sender>>,
}

enum Waiter {
    /// With the time of its call, and `State::throttled` then.
    Record(OwnedRecord, Instant, Duration, oneshot::Sender<Delivery>),
    Flush(oneshot::Sender<Vec<Delivery>>),
}

/// A call's place in the line. Dropping it cancels the call, unless that has had its turn.
pub(super) struct Place<T> {
    sender: Arc<Sender>,
    place: Option<u64>,
    turn: oneshot::Receiver<T>,
}

impl<T> Place<T> {
    pub async fn turn(mut self) -> Result<T> {
        let outcome = (&mut self.turn).await.map_err(|_| Error::stopped());
        self.place = None;
        outcome
    }
}

impl<T> Drop for Place<T> {
    fn drop(&mut self) {
        if let Some(place) = self.place {
            self.sender.with(|state| state.line.remove(&place));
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
    ) -> Arc<Self> {
        let sender = Arc::new_cyclic(|this: &Weak<Self>| {
            let inbox = ResponseInbox::new(this.clone() as Weak<dyn InboxOwner>);
            let (routes, name) =
                (LeaderRoutes::new(topic, &env, Arc::clone(&inbox) as _), Arc::clone(&topic.name));
            Self {
                this: this.clone(),
                topic: name,
                env,
                routes,
                inbox,
                acks,
                buffer_bytes,
                options,
                state: Mutex::default(),
            }
        });
        sender.with(|state| {
            sender.apply_topic(state, topic, &sender.env.image());
            state.images.insert(sender.env.images.clone()).mark_changed();
            if options.is_idempotent {
                sender.request_identity(state);
            }
        });
        sender
    }

    /// Enqueues a record, unless it would have to wait for room.
    pub fn try_push(&self, record: &Record<'_>) -> Option<Delivery> {
        self.with(|state| self.push_if_room(state, record))
    }

    /// Enqueues a record, or gives it a place in the line.
    pub fn push(self: &Arc<Self>, record: &Record<'_>) -> Result<Delivery, Place<Delivery>> {
        // A `Remote` may not have heard of a new partition yet. If the lookup fails, so does the record.
        if self.env.remote.is_some()
            && record.partition.is_some_and(|index| index as usize >= self.env.partitions(&self.topic))
        {
            let _ = self.env.load_topic_blocking(&self.topic);
        }
        self.with(|state| {
            self.push_if_room(state, record).ok_or_else(|| {
                let (now, throttled) = (self.env.now(), state.throttled);
                self.line_up(state, |done| Waiter::Record(record.clone().into_owned(), now, throttled, done))
            })
        })
    }

    /// Sends all batches now. The turn yields deliveries that end when all earlier calls have.
    pub fn flush(self: &Arc<Self>) -> Place<Vec<Delivery>> {
        self.with(|state| self.line_up(state, Waiter::Flush))
    }

    /// Returns the error of a record that has failed since the last call.
    pub fn take_error(&self) -> Option<Error> {
        self.with(|state| {
            state
                .queues
                .iter_mut()
                .map(|(queue, _)| queue.take_error())
                .fold(state.refused.take(), Option::or)
        })
    }

    /// Goes on without a handle, until all records have ended.
    pub fn orphan(self: &Arc<Self>) {
        self.with(|state| {
            state.orphan = Some(Arc::clone(self));
            self.send_all(state);
        });
    }

    fn line_up<T>(
        self: &Arc<Self>,
        state: &mut State,
        waiter: impl FnOnce(oneshot::Sender<T>) -> Waiter,
    ) -> Place<T> {
        let (done, turn) = oneshot::channel();
        state.last_place += 1;
        state.line.insert(state.last_place, waiter(done));
        Place { sender: Arc::clone(self), place: Some(state.last_place), turn }
    }

    /// Runs `work` under the lock, and then handles the answers that have come meanwhile.
    fn with<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let outcome = work(&mut state);
        if self.release(state) {
            self.on_answers();
        }
        outcome
    }

    /// Lets in who has room now, and unlocks. Returns whether the caller has to look at the inbox.
    fn release(&self, mut state: MutexGuard<'_, State>) -> bool {
        if !state.line.is_empty() {
            self.admit(&mut state);
        }
        let is_done = state.used_bytes == 0 && state.line.is_empty();
        let (_orphan, is_over) = (state.orphan.take_if(|_| is_done), state.ended.is_some());
        drop(state);
        fence(Ordering::SeqCst);
        !self.inbox.is_empty() || (self.inbox.has_ended() && !is_over)
    }

    fn has_room(&self, state: &State, len: usize) -> bool {
        state.used_bytes == 0 || state.used_bytes + len <= self.buffer_bytes
    }

    fn push_if_room(&self, state: &mut State, record: &Record<'_>) -> Option<Delivery> {
        if state.line.is_empty() && !self.has_room(state, record.bytes()) {
            self.send_all(state);
        }
        (state.line.is_empty() && self.has_room(state, record.bytes()))
            .then(|| self.take(state, record, self.env.now()))
    }

    /// Gives the waiting calls their turns, in order.
    fn admit(&self, state: &mut State) {
        let (now, last) = (self.env.now(), state.line.keys().next().copied());
        // Nobody may be waiting for a turn: its place is dropped right after this.
        while let Some((place, waiter)) = state.line.pop_first() {
            match waiter {
                Waiter::Flush(done) => {
                    self.send_all(state);
                    let _ = done.send(state.queues.iter().flat_map(|(queue, _)| queue.last()).collect());
                }
                Waiter::Record(record, called, throttled, done) => {
                    let since = called + (state.throttled - throttled);
                    let deadline = since + self.options.linger + self.options.timeout;
                    if deadline <= now {
                        let why = format!(
                            "the producer's timeout is over, and its buffer for `{}` is still full",
                            self.topic
                        );
                        let _ = done.send(refuse(state, Error::new(ErrorKind::TimedOut, why)));
                    } else if self.has_room(state, record.borrow().bytes()) {
                        let _ = done.send(self.take(state, &record.borrow(), since.min(now)));
                    } else {
                        state.line.insert(place, Waiter::Record(record, called, throttled, done));
                        if last != Some(place) {
                            self.send_all(state);
                        }
                        return self.arm(&mut state.line_timer, deadline, |_, state| state.line_timer = None);
                    }
                }
            }
        }
    }

    fn take(&self, state: &mut State, record: &Record<'_>, called: Instant) -> Delivery {
        self.refresh(state);
        let count = state.queues.len();
        let index = match (record.partition, record.key) {
            (Some(partition), _) => partition as usize,
            (None, Some(key)) => of_key(key, u32::try_from(count).unwrap_or(u32::MAX)) as usize,
            (None, None) => self.next_turn(state, called),
        };
        if let Some(error) = state.ended.clone() {
            return refuse(state, error);
        } else if index >= count {
            self.env.mark_metadata_stale();
            let why = format!("there is no partition {index}: the last one is {}", count - 1);
            return refuse(state, Error::new(ErrorKind::Unknown, why));
        } else if self.is_too_large(state, record) {
            return refuse(state, too_large(&self.topic, record.batch_bytes_min()));
        }
        let (delivery, is_new) = state.queues[index].0.push(record, called, self.env.wall_ms());
        state.used_bytes += record.bytes();
        if is_new {
            if record.partition.is_none() && record.key.is_none() {
                state.turn = (index + 1) % state.queues.len();
            }
            self.work(state, index);
        }
        delivery
    }

    /// Returns the partition for a record without a key. It passes over those that do not get on (KIP-794).
    fn next_turn(&self, state: &mut State, now: Instant) -> usize {
        let count = state.queues.len();
        let mut candidates = (0..count.min(CANDIDATES_MAX)).map(|step| (state.turn + step) % count);
        state.turn = candidates
            .find(|index| !state.queues[*index].0.is_stalled(now))
            .unwrap_or((state.turn + 1) % count);
        state.turn
    }

    /// Whether the leader is sure to refuse the record.
    fn is_too_large(&self, state: &State, record: &Record<'_>) -> bool {
        let limit = if self.env.remote.is_some() { state.limit.max(JUDGED_BYTES_MAX) } else { state.limit };
        self.options.codec == Compression::None && record.batch_bytes_min() > limit
    }

    /// Picks up partitions that were added to the topic, and a change of its size limit.
    fn refresh(&self, state: &mut State) {
        if let Some(images) = state.images.as_mut().filter(|images| images.has_changed().unwrap_or(false)) {
            let image = Arc::clone(&images.borrow_and_update());
            image
                .topic_by_id(self.routes.id)
                .into_iter()
                .for_each(|topic| self.apply_topic(state, topic, &image));
        }
    }

    fn apply_topic(&self, state: &mut State, topic: &Topic, image: &Image) {
        state.limit = self.env.batch_bytes_max(topic, image);
        for index in (0..).take(topic.partitions.len()).skip(state.queues.len()) {
            let mut queue = PartitionSendQueue::new(&self.topic, index, self.options);
            state.identity.into_iter().for_each(|identity| queue.on_identity(identity));
            state.queues.push((queue, None));
        }
        for ((queue, _), partition) in state.queues.iter_mut().zip(&topic.partitions) {
            queue.set_limit(state.limit);
            queue.is_offline = partition.leader.is_none();
        }
    }

    /// Ends the linger of all batches.
    fn send_all(&self, state: &mut State) {
        for index in 0..state.queues.len() {
            if state.queues[index].0.end_linger() {
                self.work(state, index);
            }
        }
    }

    /// Sends what a partition has ready, and sets its timer.
    fn work(&self, state: &mut State, index: usize) {
        let now = self.env.now();
        let queue = &mut state.queues[index].0;
        let this = self.this.clone();
        let release = move || this.upgrade().map_or((), |this| this.with(|state| this.work(state, index)));
        if !queue.holds(now, release)
            && !queue.is_idle()
            && let Err(error) = self.send(queue, index as u32, now)
        {
            self.end(state, &error);
        }
        let (queue, timer) = &mut state.queues[index];
        state.used_bytes -= queue.take_freed_bytes();
        state.throttled = state.throttled.max(queue.throttled);
        if let Some(at) = queue.poll_timeout(now) {
            self.arm(timer, at, move |this, state| this.on_timer(state, index));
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
        Ok(())
    }

    /// Has `job` run at `at`, unless the timer fires before. A timer that is too early costs less than moving it.
    fn arm(
        &self,
        timer: &mut Option<Timer>,
        at: Instant,
        job: impl FnOnce(&Self, &mut State) + Send + 'static,
    ) {
        if timer.as_ref().is_none_or(|timer| at < timer.at()) {
            let this = self.this.clone();
            let fire = move || this.upgrade().map_or((), |this| this.with(|state| job(&this, state)));
            *timer = Some(Timer::new(&self.env.world, at, fire));
        }
    }

    fn on_timer(&self, state: &mut State, index: usize) {
        let (queue, timer) = &mut state.queues[index];
        *timer = None;
        let why = if queue.needs_identity() {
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
                    identity => {
                        return this
                            .upgrade()
                            .map_or((), |this| this.with(|state| this.on_identity(state, identity)));
                    }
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

    fn end(&self, state: &mut State, error: &Error) {
        state.ended.get_or_insert_with(|| error.clone());
        for (queue, timer) in &mut state.queues {
            queue.fail_all(error);
            state.used_bytes -= queue.take_freed_bytes();
            *timer = None;
        }
    }
}

/// Fails a record that no batch takes.
fn refuse(state: &mut State, error: Error) -> Delivery {
    state.refused.get_or_insert_with(|| error.clone());
    Delivery::refused(error)
}

impl InboxOwner for Sender {
    fn on_answers(&self) {
        fence(Ordering::SeqCst);
        loop {
            let mut state = match self.state.try_lock() {
                Ok(state) => state,
                Err(TryLockError::Poisoned(state)) => state.into_inner(),
                // Whoever holds the lock looks again after it lets go.
                Err(TryLockError::WouldBlock) => return,
            };
            let has_ended = self.inbox.has_ended();
            while let Some((Token(token), answer)) = self.inbox.next() {
                let Answer::Appended(answer) = answer else { unreachable!("a producer only appends") };
                let (attempt, index) = ((token >> 32) as u32, token as u32 as usize);
                state.queues[index].0.on_answer(self.env.now(), attempt, answer);
                self.work(&mut state, index);
            }
            if has_ended && state.ended.is_none() {
                self.end(&mut state, &Error::stopped());
            }
            if !self.release(state) {
                return;
            }
        }
    }
}
