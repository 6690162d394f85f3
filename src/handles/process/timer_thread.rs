//! Runs the timers of one engine's handles on a thread. tokio's timers are too coarse for coalescing.

#![expect(
    clippy::disallowed_types,
    reason = "driver: any thread sets timers, and no job runs under the lock"
)]

use std::collections::BTreeMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use highwater_shards::reactor::clock;
use highwater_shards::time::Instant;

use crate::core_mask::CoreMask;
use crate::world::TimerJob;

/// The thread ends when this is dropped.
pub(super) struct TimerThread(Arc<Shared>);

#[derive(Default)]
struct Shared {
    timers: Mutex<Timers>,
    changed: Condvar,
}

#[derive(Default)]
struct Timers {
    jobs: BTreeMap<(Instant, u64), TimerJob>,
    last: u64,
    /// When the thread looks at `jobs` by itself. Only an earlier timer has to wake it.
    wakes_at: Option<Instant>,
    has_ended: bool,
}

impl TimerThread {
    pub fn start(cores: CoreMask) -> Self {
        let shared = Arc::new(Shared::default());
        let own = Arc::clone(&shared);
        let run = move || {
            highwater_base::handle::forbid_blocking();
            own.run();
        };
        // Without the thread nothing is tried again, but what works at once still works.
        if let Err(error) = cores.spawn("engine-alarm", run) {
            highwater_base::error!(%error, "the engine cannot start a thread, so failed operations are not repeated");
        }
        Self(shared)
    }

    pub fn set(&self, at: Instant, job: TimerJob) -> u64 {
        let mut timers = self.0.lock();
        timers.last += 1;
        let (number, is_first) = (timers.last, timers.wakes_at.is_none_or(|wakes_at| at < wakes_at));
        timers.jobs.insert((at, number), job);
        if is_first {
            timers.wakes_at = Some(at);
            drop(timers);
            self.0.changed.notify_one();
        }
        number
    }

    pub fn cancel(&self, at: Instant, number: u64) {
        // The job may own other timers, so it is dropped without the lock.
        let job = self.0.lock().jobs.remove(&(at, number));
        drop(job);
    }
}

impl Drop for TimerThread {
    fn drop(&mut self) {
        self.0.lock().has_ended = true;
        self.0.changed.notify_one();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Timers> {
        self.timers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self) {
        let mut timers = self.lock();
        while !timers.has_ended {
            let now = clock::now();
            if let Some(due) = timers.jobs.first_entry().filter(|first| first.key().0 <= now) {
                let job = due.remove();
                drop(timers);
                job();
                timers = self.lock();
                continue;
            }
            // The time of a cancelled timer stays, so that its successors need not wake this thread.
            let first = timers.jobs.keys().next().map(|(at, _)| *at);
            timers.wakes_at = first.into_iter().chain(timers.wakes_at.filter(|at| *at > now)).min();
            timers = match timers.wakes_at {
                Some(at) => {
                    self.changed.wait_timeout(timers, at - now).unwrap_or_else(PoisonError::into_inner).0
                }
                None => self.changed.wait(timers).unwrap_or_else(PoisonError::into_inner),
            };
        }
    }
}
