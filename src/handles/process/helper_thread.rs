//! A thread that runs timers and errands for one engine's handles. tokio's timers are too coarse for coalescing.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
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
const CHANGE_SLOTS: usize = 256;
/// The thread is woken after so many new timers, so that cancelled ones do not pile up.
const TIMERS_PER_WAKE: u64 = 64;
/// Timeouts have to fire even if the shard that should wake the thread is stuck.
const RELAYED_SLEEP_MAX: Duration = Duration::from_millis(20);

/// The thread ends when this is dropped.
pub(super) struct HelperThread(Arc<Shared>);

struct Shared {
    /// Only the thread has the timers, so it waits for none of those who change them.
    changes: SpillQueue<Change>,
    /// When the thread looks at `changes` by itself. Only an earlier timer has to wake it.
    wakes_at_ns: AtomicU64,
    last_number: AtomicU64,
    has_ended: AtomicBool,
    wakers: SpillQueue<Waker>,
    thread: OnceLock<Thread>,
    relay: Option<Gate>,
}

/// Sets a timer, or without a job cancels it.
struct Change {
    at: Instant,
    number: u64,
    job: Option<TimerJob>,
}

impl HelperThread {
    /// `relay` is a shard that polls, and so can be asked to wake this thread without a system call.
    pub fn start(name: &str, cores: CoreMask, relay: Option<Gate>) -> io::Result<Self> {
        let shared = Arc::new(Shared {
            changes: SpillQueue::new(CHANGE_SLOTS),
            wakes_at_ns: AtomicU64::new(u64::MAX),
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
        self.0.changes.push(Change { at, number, job: Some(job) });
        let is_first = at.as_nanos() < self.0.wakes_at_ns.fetch_min(at.as_nanos(), Ordering::SeqCst);
        if is_first || number.is_multiple_of(TIMERS_PER_WAKE) {
            self.0.unpark();
        }
        number
    }

    pub fn cancel(&self, at: Instant, number: u64) {
        self.0.changes.push(Change { at, number, job: None });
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

    fn run(&self) {
        let mut jobs: BTreeMap<(Instant, u64), TimerJob> = BTreeMap::new();
        while !self.has_ended.load(Ordering::Acquire) {
            self.wakers.pop().into_iter().for_each(Waker::wake);
            // A timer that was cancelled before it was due must not fire, so the time is read before the changes.
            let now = clock::now();
            while let Some(Change { at, number, job }) = self.changes.pop() {
                match job {
                    Some(job) => jobs.insert((at, number), job),
                    None => jobs.remove(&(at, number)),
                };
            }
            if let Some(due) = jobs.first_entry().filter(|first| first.key().0 <= now) {
                due.remove()();
                continue;
            }
            // The time of a cancelled timer stays, so that its successors need not wake this thread.
            let planned_ns = Some(self.wakes_at_ns.load(Ordering::SeqCst)).filter(|at| *at > now.as_nanos());
            let first_ns = jobs.keys().next().map(|(at, _)| at.as_nanos());
            let wakes_at_ns = planned_ns.into_iter().chain(first_ns).min().unwrap_or(u64::MAX);
            self.wakes_at_ns.store(wakes_at_ns, Ordering::SeqCst);
            // A job or a waker may have used up the token of an unpark.
            if self.wakers.is_empty() && self.changes.is_empty() && !self.has_ended.load(Ordering::Acquire) {
                let time = (wakes_at_ns < u64::MAX).then(|| Instant::from_nanos(wakes_at_ns) - now);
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
    use std::sync::mpsc::{RecvTimeoutError, channel};

    use super::*;

    #[test]
    fn a_cancelled_timer_is_freed_and_does_not_fire() {
        let helper = HelperThread::start("test", CoreMask::of_main_thread(), None).unwrap();
        let (fire, fired) = channel();
        let set = |name: &'static str, at| {
            let fire = fire.clone();
            helper.set(at, Box::new(move || fire.send(name).unwrap()))
        };
        let (release, released) = channel::<()>();
        helper.set(Instant::ZERO, Box::new(move || _ = released.recv()));
        let now = clock::now();
        helper.cancel(now, set("cancelled", now));
        set("kept", now);
        drop(release);
        assert_eq!(fired.recv().unwrap(), "kept");

        let later = now + Duration::from_secs(3600);
        let (owned, freed) = channel::<()>();
        helper.set(later, Box::new(|| {}));
        helper.cancel(later, helper.set(later, Box::new(move || drop(owned))));
        (0..TIMERS_PER_WAKE).for_each(|_| helper.cancel(later, set("cancelled", later)));
        assert_eq!(freed.recv_timeout(Duration::from_secs(120)), Err(RecvTimeoutError::Disconnected));
    }
}
