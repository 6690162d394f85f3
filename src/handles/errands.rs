//! Work that a shard, or a thread in a `try_` call, leaves to a helper thread, since it may take a lock, allocate or be long.

use std::cell::Cell;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Wake;

use highwater_shards::reactor::outside::is_shard_thread;
use highwater_shards::reactor::passing::SpillQueue;

use super::world::{Helper, World};

thread_local!(static IS_IN_TRY_CALL: Cell<bool> = const { Cell::new(false) });

/// Marks its thread as one that must not sleep, allocate or make a system call, until it is dropped.
pub(super) struct TryCall {
    was_in_one: bool,
}

impl TryCall {
    #[inline]
    pub fn begin() -> Self {
        Self { was_in_one: IS_IN_TRY_CALL.replace(true) }
    }

    pub fn is_running() -> bool {
        IS_IN_TRY_CALL.get()
    }
}

impl Drop for TryCall {
    #[inline]
    fn drop(&mut self) {
        IS_IN_TRY_CALL.set(self.was_in_one);
    }
}

/// Returns the size of a ring for the requests that so many partitions have under way.
pub(super) fn slots_for(partitions: usize) -> usize {
    (5 * partitions).clamp(8, 1024)
}

/// Does errands of one kind.
pub(super) trait Runner: Send + Sync + 'static {
    type Errand: Send;

    fn run(&self, errand: Self::Errand);
}

/// The errands of one runner. They run in order, also after their sender is gone.
pub(super) struct Errands<R: Runner> {
    pub runner: R,
    world: Arc<dyn World>,
    helper: Helper,
    slots: usize,
    queue: OnceLock<Box<SpillQueue<R::Errand>>>,
    unfinished: AtomicUsize,
}

impl<R: Runner> Errands<R> {
    pub fn new(world: &Arc<dyn World>, helper: Helper, slots: usize, runner: R) -> Arc<Self> {
        let (queue, unfinished) = Default::default();
        Arc::new(Self { runner, world: Arc::clone(world), helper, slots, queue, unfinished })
    }

    /// Whether the calling thread may do an errand itself, which saves waking the helper.
    pub fn may_run_here(&self) -> bool {
        !TryCall::is_running() && !is_shard_thread() && self.unfinished.load(Ordering::Acquire) == 0
    }

    pub fn send(self: &Arc<Self>, errand: R::Errand) {
        self.unfinished.fetch_add(1, Ordering::Relaxed);
        self.queue.get_or_init(|| SpillQueue::new(self.slots).into()).push(errand);
        self.world.wake_on(self.helper, Arc::clone(self).into());
    }

    pub fn run_or_send(self: &Arc<Self>, errand: R::Errand) {
        if self.may_run_here() { self.runner.run(errand) } else { self.send(errand) }
    }
}

impl<R: Runner> Wake for Errands<R> {
    fn wake(self: Arc<Self>) {
        self.runner.run(self.queue.get().and_then(|queue| queue.pop()).expect("each wake has its errand"));
        self.unfinished.fetch_sub(1, Ordering::Release);
    }
}
