//! A thread that runs timers and errands for one engine's handles. tokio's timers are too coarse for coalescing.

#![expect(
    clippy::disallowed_types,
    reason = "driver: any thread sets timers, and no job runs under the lock"
)]

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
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
const CHANGE_SLOTS: usize = 64;
/// Timeouts have to fire even if the shard that should wake the thread is stuck.
const RELAYED_SLEEP_MAX: Duration = Duration::from_millis(20);

/// The thread ends when this is dropped.
pub(super) struct HelperThread(Arc<Shared>);

struct Shared {
    /// Only the thread itself waits for this lock. Others leave their change in `deferred` instead.
    timers: Mutex<Timers>,
    deferred: SpillQueue<Change>,
    last_number: AtomicU64,
    has_ended: AtomicBool,
    wakers: SpillQueue<Waker>,
    thread: OnceLock<Thread>,
    relay: Option<Gate>,
}

#[derive(Default)]
struct Timers {
    jobs: BTreeMap<(Instant, u64), TimerJob>,
    /// When the thread looks at `jobs` by itself. Only an earlier timer has to wake it.
    wakes_at: Option<Instant>,
}

/// Sets a timer, or without a job cancels it.
struct Change {
    at: Instant,
    number: u64,
    job: Option<TimerJob>,
}

impl Timers {
    /// Returns the job of a cancelled timer. It may own other timers, so it is dropped without the lock.
    fn apply(&mut self, Change { at, number, job }: Change) -> Option<TimerJob> {
        match job {
            Some(job) => self.jobs.insert((at, number), job),
            None => self.jobs.remove(&(at, number)),
        }
    }
}

impl HelperThread {
    /// `relay` is a shard that polls, and so can be asked to wake this thread without a system call.
    pub fn start(name: &str, cores: CoreMask, relay: Option<Gate>) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            timers: Mutex::default(),
            deferred: SpillQueue::new(CHANGE_SLOTS),
            last_number: AtomicU64::new(0),
            has_ended: AtomicBool::new(false),
            wakers: SpillQueue::new(WAKER_SLOTS),
            thread: OnceLock::new(),
            relay,
        });
        let own = Arc::clone(&shared);
        let started = cores.spawn(name, move || {
            highwater_base::handle::forbid_blocking();
            own.run();
        })?;
        shared.thread.get_or_init(|| started.thread().clone());
        Ok(Self(shared))
    }

    pub fn call(&self, waker: Waker) {
        self.0.wakers.push(waker);
        match &self.0.relay {
            Some(shard) if TryCall::is_running() => shard.relay(Arc::clone(&self.0).into()),
            _ => self.0.unpark(),
        }
    }

    pub fn set(&self, at: Instant, job: TimerJob) -> u64 {
        let number = self.0.last_number.fetch_add(1, Ordering::Relaxed) + 1;
        self.0.change(Change { at, number, job: Some(job) });
        number
    }

    pub fn cancel(&self, at: Instant, number: u64) {
        self.0.change(Change { at, number, job: None });
    }
}

impl Drop for HelperThread {
    fn drop(&mut self) {
        self.0.has_ended.store(true, Ordering::Release);
        self.0.unpark();
    }
}

impl Shared {
    fn unpark(&self) {
        self.thread.get().into_iter().for_each(Thread::unpark);
    }

    fn change(&self, change: Change) {
        // A cancellation must not overtake the deferred setting of its timer.
        let Some(mut timers) = self.timers.try_lock().ok().filter(|_| self.deferred.is_empty()) else {
            self.deferred.push(change);
            return self.unpark();
        };
        let is_first = change.job.is_some() && timers.wakes_at.is_none_or(|wakes_at| change.at < wakes_at);
        if is_first {
            timers.wakes_at = Some(change.at);
        }
        let _cancelled = timers.apply(change);
        drop(timers);
        if is_first {
            self.unpark();
        }
    }

    fn run(&self) {
        while !self.has_ended.load(Ordering::Acquire) {
            self.wakers.pop().into_iter().for_each(Waker::wake);
            let mut timers = self.timers.lock().unwrap_or_else(PoisonError::into_inner);
            let changes = std::iter::from_fn(|| self.deferred.pop()).take(WAKER_SLOTS);
            let cancelled = Vec::from_iter(changes.filter_map(|change| timers.apply(change)));
            let now = clock::now();
            if let Some(due) = timers.jobs.first_entry().filter(|first| first.key().0 <= now) {
                let job = due.remove();
                drop((timers, cancelled));
                job();
                continue;
            }
            // The time of a cancelled timer stays, so that its successors need not wake this thread.
            let first = timers.jobs.keys().next().map(|(at, _)| *at);
            timers.wakes_at = first.into_iter().chain(timers.wakes_at.filter(|at| *at > now)).min();
            let time = timers.wakes_at.map(|at| at - now);
            drop((timers, cancelled));
            // A job or a waker may have used up the token of an unpark.
            if self.wakers.is_empty() && self.deferred.is_empty() && !self.has_ended.load(Ordering::Acquire) {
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

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn timers_are_set_and_cancelled_while_another_thread_stands_still_with_the_lock() {
        let helper = HelperThread::start("test", CoreMask::of_main_thread(), None).unwrap();
        let (fire, fired) = channel();
        let set = |name: &'static str, at| {
            let fire = fire.clone();
            helper.set(at, Box::new(move || fire.send(name).unwrap()))
        };
        let (held, now) = (helper.0.timers.lock().unwrap(), clock::now());
        helper.cancel(now, set("cancelled", now));
        set("kept", now);
        drop(held);
        assert_eq!(fired.recv().unwrap(), "kept");
    }
}
