//! A thread that runs timers and errands for one engine's handles. tokio's timers are too coarse for coalescing.

#![expect(
    clippy::disallowed_types,
    reason = "driver: any thread sets timers, and no job runs under the lock"
)]

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use highwater_shards::reactor::clock;
use highwater_shards::reactor::outside::Gate;
use highwater_shards::reactor::passing::SpillQueue;
use highwater_shards::time::Instant;

use crate::core_mask::CoreMask;
use crate::errands::TryCall;
use crate::world::TimerJob;

pub(super) const WAKER_SLOTS: usize = 1024;
/// Timeouts have to fire even if the shard that should wake the thread is stuck.
const RELAYED_SLEEP_MAX: Duration = Duration::from_millis(20);

/// The thread ends when this is dropped.
pub(super) struct HelperThread(Arc<Shared>);

struct Shared {
    timers: Mutex<Timers>,
    wakers: SpillQueue<Waker>,
    thread: OnceLock<Thread>,
    relay: Option<Gate>,
}

#[derive(Default)]
struct Timers {
    jobs: BTreeMap<(Instant, u64), TimerJob>,
    last: u64,
    /// When the thread looks at `jobs` by itself. Only an earlier timer has to wake it.
    wakes_at: Option<Instant>,
    has_ended: bool,
}

impl HelperThread {
    /// `relay` is a shard that polls, and so can be asked to wake this thread without a system call.
    pub fn start(name: &str, cores: CoreMask, relay: Option<Gate>) -> Self {
        let (timers, thread) = Default::default();
        let shared = Arc::new(Shared { timers, thread, relay, wakers: SpillQueue::new(WAKER_SLOTS) });
        let own = Arc::clone(&shared);
        let run = move || {
            highwater_base::handle::forbid_blocking();
            own.run();
        };
        match cores.spawn(name, run) {
            Ok(started) => _ = shared.thread.set(started.thread().clone()),
            // What works at once still works.
            Err(error) => {
                highwater_base::error!(%error, "the engine cannot start its thread `{name}`, so its handles may stall: raise `ulimit -u`")
            }
        }
        Self(shared)
    }

    pub fn is_running(&self) -> bool {
        self.0.thread.get().is_some()
    }

    pub fn call(&self, waker: Waker) {
        self.0.wakers.push(waker);
        match &self.0.relay {
            Some(shard) if TryCall::is_running() => shard.relay(Arc::clone(&self.0).into()),
            _ => self.0.unpark(),
        }
    }

    pub fn set(&self, at: Instant, job: TimerJob) -> u64 {
        let mut timers = self.0.lock();
        timers.last += 1;
        let (number, is_first) = (timers.last, timers.wakes_at.is_none_or(|wakes_at| at < wakes_at));
        timers.jobs.insert((at, number), job);
        if is_first {
            timers.wakes_at = Some(at);
            drop(timers);
            self.0.unpark();
        }
        number
    }

    pub fn cancel(&self, at: Instant, number: u64) {
        // The job may own other timers, so it is dropped without the lock.
        let job = self.0.lock().jobs.remove(&(at, number));
        drop(job);
    }
}

impl Drop for HelperThread {
    fn drop(&mut self) {
        self.0.lock().has_ended = true;
        self.0.unpark();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Timers> {
        self.timers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn unpark(&self) {
        self.thread.get().into_iter().for_each(Thread::unpark);
    }

    fn run(&self) {
        loop {
            self.wakers.pop().into_iter().for_each(Waker::wake);
            let (mut timers, now) = (self.lock(), clock::now());
            if timers.has_ended {
                return;
            }
            if let Some(due) = timers.jobs.first_entry().filter(|first| first.key().0 <= now) {
                let job = due.remove();
                drop(timers);
                job();
                continue;
            }
            // The time of a cancelled timer stays, so that its successors need not wake this thread.
            let first = timers.jobs.keys().next().map(|(at, _)| *at);
            timers.wakes_at = first.into_iter().chain(timers.wakes_at.filter(|at| *at > now)).min();
            let time = timers.wakes_at.map(|at| at - now);
            drop(timers);
            if self.wakers.is_empty() {
                let time = time.into_iter().chain(self.relay.as_ref().map(|_| RELAYED_SLEEP_MAX)).min();
                time.map_or_else(thread::park, thread::park_timeout);
            }
        }
    }
}

impl Wake for Shared {
    fn wake(self: Arc<Self>) {
        self.unpark();
    }
}
