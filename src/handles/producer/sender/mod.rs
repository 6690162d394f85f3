//! What the clones of a producer share: its buffer, and a queue of batches for each partition.
//!
//! One lock guards all of it. A record passes through `entering.rs`, after `waiting.rs` if the buffer is full, and its batch
//! leaves through `sending.rs`. A thread that must not wait for the lock leaves its work in `notices.rs`. The program's
//! wakers run only after the unlock, since they may publish.

#![expect(clippy::disallowed_types, reason = "driver: publishing threads share the batches")]

mod claim;
mod entering;
mod notices;
mod sending;
#[cfg(test)]
mod tests;
mod waiting;

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Weak};

use futures_util::future::BoxFuture;
use highwater_shards::batch::Compression;
use highwater_shards::mail::Acks;
use tokio::sync::watch;

pub use self::claim::Claim;
pub(super) use self::entering::Entry;
use self::entering::WallClock;
use self::notices::{Notices, Notifier};
use self::sending::Pause;
use self::waiting::WaitingRoom;
use super::delivery::{Waiters, Woken};
use super::failures::Failures;
use super::index_set::IndexSet;
use super::line::Fill;
use super::overflow::{Overflow, OverflowReserve};
use super::send_queue::{PartitionSendQueue, SendOptions};
use super::spares::Spares;
use crate::errands::{Errands, slots_for};
use crate::handle::{Error, Result};
use crate::handle_env::{HandleEnv, ProducerIdAndEpoch};
use crate::lock::lock;
use crate::metadata::image::{Image, Topic};
use crate::routes::LeaderRoutes;
use crate::stop::{AcceptedWork, Undone};
use crate::timer::Alarm;
use crate::world::Helper;

/// Even a producer with a small buffer may keep so much spare memory.
const SPARE_BYTES_MIN: usize = 4 << 20;

/// Counts the producers that compress, to spread them over the helper threads.
static COMPRESSING: AtomicUsize = AtomicUsize::new(0);

pub(super) struct Sender {
    topic: Arc<str>,
    env: Arc<HandleEnv>,
    routes: LeaderRoutes,
    reworks: Arc<Errands<Notifier>>,
    notices: Arc<Notices>,
    waiters: Arc<Waiters>,
    overflow: Overflow,
    acks: Acks,
    buffer_bytes: usize,
    options: SendOptions,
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
    wall_clock: WallClock,
    fill: Fill,
    spares: Spares,
    spares_timer: Option<Alarm>,
    waiting: WaitingRoom,
    /// The partitions that have records, and those of them that are coalescing or growing.
    busy: IndexSet,
    held: IndexSet,
    overflow_reserve: OverflowReserve,
    pause: Pause,
    /// The partition that receives records without a key. It advances with each new batch.
    turn: usize,
    /// The newest producer id, for partitions that are added to the topic.
    identity: Option<ProducerIdAndEpoch>,
    awaits_identity: bool,
    /// The error with which every record fails once the engine has stopped or the topic is deleted.
    ended: Option<Error>,
    failures: Failures,
    woken: Woken,
    /// Keeps a dropped producer alive until its records are acknowledged.
    orphan: Option<Arc<Sender>>,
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
            let (notices, slots) = (Notices::new(this.clone()), slots_for(topic.partitions.len()));
            let notifier = Notifier(Arc::clone(&notices), Arc::clone(&env.world));
            // Splits are rare, so they need no thread of their own.
            let compresses = options.codec != Compression::None;
            let helper =
                Helper::Batches(if compresses { COMPRESSING.fetch_add(1, Ordering::Relaxed) } else { 0 });
            Self {
                topic: Arc::clone(&topic.name),
                routes: LeaderRoutes::new(topic, &env, Arc::new(notifier.clone())),
                reworks: Errands::new(&env.world, helper, slots, notifier),
                env,
                waiters: Waiters::of(Arc::clone(&notices) as _),
                notices,
                overflow: Overflow::default(),
                acks,
                buffer_bytes,
                options,
                reported: AtomicU64::new(0),
                state: Mutex::new(State {
                    spares: Spares::new(buffer_bytes.max(SPARE_BYTES_MIN)),
                    ..State::default()
                }),
            }
        });
        sender.env.stop.register(&sender)?;
        sender.with(|state| {
            sender.apply_topic(state, topic, &sender.env.image());
            state.images.insert(sender.env.images.clone()).mark_changed();
            if options.is_idempotent {
                sender.request_identity(state);
            }
        });
        Ok(sender)
    }

    #[inline]
    pub fn is_inherited(&self) -> bool {
        self.env.is_inherited()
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
            self.notices.want_answers();
            self.send_all(state);
        });
    }

    #[inline]
    fn with<T>(&self, work: impl FnOnce(&mut State) -> T) -> T {
        self.with_locked(lock(&self.state), work)
    }

    /// Runs `work` and unlocks. The notices that have come before and meanwhile are handled too.
    #[inline]
    fn with_locked<T>(&self, mut state: MutexGuard<'_, State>, work: impl FnOnce(&mut State) -> T) -> T {
        // Earlier records of this thread may be among them.
        self.take_notices(&mut state);
        let outcome = work(&mut state);
        self.unlock(state);
        self.serve_notices();
        outcome
    }

    #[inline]
    fn unlock(&self, state: MutexGuard<'_, State>) {
        if state.waiting.may_admit || state.orphan.is_some() || !state.woken.is_empty() {
            return self.unlock_with_work(state);
        }
        self.overflow.set_room(state.sure_room());
    }

    #[inline(never)]
    fn unlock_with_work(&self, mut state: MutexGuard<'_, State>) {
        let turns = self.admit(&mut state);
        let _orphan = if state.is_idle() { state.orphan.take() } else { None };
        let woken = std::mem::take(&mut state.woken);
        self.overflow.set_room(state.sure_room());
        drop(state);
        woken.wake();
        turns.into_iter().for_each(|turn| turn());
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
            let mut queue = PartitionSendQueue::new(&self.topic, index, self.options, &self.waiters);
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
        state.waiting.may_admit = true;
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
}

impl State {
    /// Returns how much any record could add to the buffer, without overtaking one that waits.
    #[inline]
    fn sure_room(&self) -> usize {
        if self.waiting.lines.is_empty() { self.fill.common_room() } else { 0 }
    }

    #[inline]
    fn is_idle(&self) -> bool {
        self.fill.used_bytes == 0 && self.waiting.lines.is_empty()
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
