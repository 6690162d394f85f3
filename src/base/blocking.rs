//! Threads for work that blocks. tokio's pool panics if it has no thread and cannot start one. A pool here always has one.

#![expect(clippy::disallowed_types, reason = "driver: the threads of a pool share its jobs")]

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;

use crate::core_mask::CoreMask;

const THREADS_MAX: usize = 512;
/// A thread that has had no job for this long ends, unless it is the last one.
const IDLE_MAX: Duration = Duration::from_secs(2);

type Job = Box<dyn FnOnce() + Send>;

thread_local!(static POOL: RefCell<Option<Arc<Shared>>> = const { RefCell::new(None) });

/// Runs jobs side by side, or one after the other while the process may start no thread. Its threads end when it is
/// dropped and they have done all jobs.
#[derive(Debug)]
pub struct BlockingPool(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    name: &'static str,
    cores: CoreMask,
    state: Mutex<State>,
    has_job: Condvar,
    has_ended: Condvar,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    /// `idle <= threads`, which is 0 only once the pool is closed.
    threads: usize,
    idle: usize,
    is_closed: bool,
    /// Whether the last start of a thread has failed.
    is_short: bool,
}

impl std::fmt::Debug for State {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} jobs for {} threads", self.jobs.len(), self.threads)
    }
}

impl BlockingPool {
    /// Starts the first thread. Call this on a thread of the engine.
    pub fn start(name: &'static str, cores: CoreMask) -> io::Result<Self> {
        let state = Mutex::new(State { threads: 1, ..State::default() });
        let shared = Shared { name, cores, state, has_job: Condvar::new(), has_ended: Condvar::new() };
        let pool = Self(Arc::new(shared));
        pool.0.start_thread()?;
        Ok(pool)
    }

    /// Makes this the pool of the calling thread's [`spawn_blocking`].
    pub fn enter(&self) {
        POOL.set(Some(Arc::clone(&self.0)));
    }

    /// Has a thread of the pool do `job`.
    pub fn run(&self, job: impl FnOnce() + Send + 'static) {
        self.0.run(Box::new(job));
    }

    /// Waits until all jobs are done.
    pub fn join(self) {
        let shared = Arc::clone(&self.0);
        drop(self);
        drop(shared.has_ended.wait_while(shared.lock(), |state| state.threads > 0));
    }
}

impl Drop for BlockingPool {
    fn drop(&mut self) {
        self.0.lock().is_closed = true;
        self.0.has_job.notify_all();
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn start_thread(self: &Arc<Self>) -> io::Result<()> {
        let own = Arc::clone(self);
        self.cores.spawn(self.name, move || own.work()).map(drop)
    }

    fn run(self: &Arc<Self>, job: Job) {
        let mut state = self.lock();
        state.jobs.push_back(job);
        self.has_job.notify_one();
        if state.jobs.len() <= state.idle || state.threads == THREADS_MAX {
            return;
        }
        let failure = self.start_thread().err();
        state.threads += usize::from(failure.is_none());
        let was_short = std::mem::replace(&mut state.is_short, failure.is_some());
        drop(state);
        if let Some(error) = failure.filter(|_| !was_short) {
            crate::warn!("{error}. Meanwhile its work waits for the threads that there are");
        }
    }

    fn work(&self) {
        let (mut state, mut is_spare) = (self.lock(), false);
        loop {
            if let Some(job) = state.jobs.pop_front() {
                drop(state);
                // The panic has been reported, and whoever waits for the job gets an error.
                let _ = catch_unwind(AssertUnwindSafe(job));
                (state, is_spare) = (self.lock(), false);
            } else if state.is_closed || (is_spare && state.threads > 1) {
                state.threads -= 1;
                return self.has_ended.notify_all();
            } else {
                state.idle += 1;
                let time = if state.threads > 1 { IDLE_MAX } else { Duration::MAX };
                let (woken, wait) =
                    self.has_job.wait_timeout(state, time).unwrap_or_else(PoisonError::into_inner);
                (state, is_spare) = (woken, wait.timed_out());
                state.idle -= 1;
            }
        }
    }
}

/// Runs `work` in the calling thread's pool, or without one on a new thread. It begins without a poll, and goes on if the
/// future is dropped.
pub fn spawn_blocking<T: Send + 'static, F: FnOnce() -> T + Send + 'static>(
    work: F,
) -> impl Future<Output = io::Result<T>> + Send + use<T, F> {
    let (done, outcome) = oneshot::channel();
    let started = start(Box::new(move || _ = done.send(work())));
    async {
        started?;
        outcome.await.map_err(|_| io::Error::other("a thread has panicked"))
    }
}

fn start(job: Job) -> io::Result<()> {
    if let Some(pool) = POOL.try_with(|pool| pool.borrow().clone()).ok().flatten() {
        pool.run(job);
        return Ok(());
    }
    let cores = CoreMask::of_main_thread();
    cores.run(|| cores.spawn("engine-call", job).map(drop))?
}

/// Returns the addresses of `host`, which is a name or an IP address.
pub async fn lookup_host(host: &str, port: u16) -> io::Result<std::vec::IntoIter<SocketAddr>> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)].into_iter());
    }
    let name = (host.to_owned(), port);
    spawn_blocking(move || name.to_socket_addrs()).await?
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    #[test]
    fn jobs_run_side_by_side_and_a_join_waits_for_them_also_after_a_panic() {
        let pool = BlockingPool::start("test", CoreMask::of_main_thread()).unwrap();
        let shared = Arc::new((Barrier::new(5), AtomicUsize::new(0)));
        pool.run(|| std::panic::resume_unwind(Box::new(())));
        for shared in std::iter::repeat_n(Arc::clone(&shared), 5) {
            pool.run(move || {
                shared.0.wait();
                shared.1.fetch_add(1, Ordering::Relaxed);
            });
        }
        pool.join();
        assert_eq!(shared.1.load(Ordering::Relaxed), 5);
    }
}
