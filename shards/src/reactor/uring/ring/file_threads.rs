//! The threads that make one shard's file calls: all of them with epoll, and with io_uring those that it lacks or that
//! copy much.
//!
//! Each [`FileThreadPool`] begins with one thread, and gains another whenever it has more calls than threads, up to
//! [`THREADS_MAX`]. Calls and results travel in lock-free queues, and only a sleeper is woken (`bell.rs`).

#![expect(unsafe_code, reason = "driver: calls carry raw addresses to other threads")]
#![expect(clippy::disallowed_types, reason = "driver: the threads of a pool take their jobs in turn")]

use std::collections::VecDeque;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};

use super::operation::{FileCall, FileThreadPool};
use super::{Completion, CompletionTag, syscalls};
use crate::reactor::bell::SleepFlag;
use crate::reactor::file_cores::FileCores;
use crate::reactor::mailbox::Doorbell;
use crate::reactor::passing::SpillQueue;

const POOLS: [(FileThreadPool, &str); 3] = [
    (FileThreadPool::Journal, "file-journal"),
    (FileThreadPool::Reads, "file-reads"),
    (FileThreadPool::Background, "file-background"),
];
/// The most threads of one pool.
pub(super) const THREADS_MAX: usize = 8;
/// The most calls that the threads of one pool are given at a time.
const IN_FLIGHT_MAX: usize = 64;
const SUBMISSIONS_BETWEEN_TRIES: u32 = 1000;
const STACK_BYTES: usize = 256 * 1024;

struct FileThreadJob {
    call: FileCall,
    tag: CompletionTag,
    /// Whether the call is the write of a [`super::RingOp::WriteAndFlush`].
    flushes: bool,
}

// SAFETY: whoever pushes a call leaves its memory alone until its completion, so only one thread uses it at a time.
unsafe impl Send for FileThreadJob {}

/// What a shard shares with its threads. Arrays are indexed by pool.
struct FileThreadQueues {
    jobs: [SpillQueue<FileThreadJob>; POOLS.len()],
    /// Lets one thread at a time look at the jobs of its pool. The shard never takes these.
    turns: [Mutex<()>; POOLS.len()],
    done: SpillQueue<(FileThreadPool, Completion)>,
    /// Wakes the shard.
    doorbell: Arc<Doorbell>,
    /// Whether the shard may go to sleep without a last look at `done`, so that each completion has to wake it.
    always_wakes: bool,
    is_closed: AtomicBool,
}

#[derive(Default)]
struct PoolState {
    threads: Vec<(Arc<SleepFlag>, JoinHandle<()>)>,
    /// Counts down the submissions until the next try, if the host has refused a further thread.
    capped_for: Option<u32>,
    in_flight: usize,
    /// The calls beyond [`IN_FLIGHT_MAX`]. The log bounds their number.
    backlog: VecDeque<FileThreadJob>,
}

pub(super) struct FileThreads {
    queues: Arc<FileThreadQueues>,
    pools: [PoolState; POOLS.len()],
    cores: Option<FileCores>,
}

impl FileThreads {
    /// Completions signal the `shard`'s doorbell, or else ring one of their own.
    pub fn new(cores: Option<FileCores>, shard: Option<Arc<Doorbell>>) -> io::Result<Self> {
        let queues = FileThreadQueues {
            jobs: POOLS.map(|_| SpillQueue::new(IN_FLIGHT_MAX)),
            turns: Default::default(),
            done: SpillQueue::new(POOLS.len() * IN_FLIGHT_MAX),
            always_wakes: shard.is_some(),
            doorbell: shard.map_or_else(|| Doorbell::new().map(Arc::new), Ok)?,
            is_closed: AtomicBool::new(false),
        };
        let mut threads = Self { queues: Arc::new(queues), pools: Default::default(), cores };
        for (pool, _) in POOLS {
            threads.grow(pool)?;
        }
        Ok(threads)
    }

    /// Returns the doorbell that rings for a completion while the shard sleeps.
    pub fn doorbell(&self) -> &Doorbell {
        &self.queues.doorbell
    }

    /// # Safety
    /// As for [`super::Ring::push`].
    pub unsafe fn push(&mut self, call: FileCall, pool: FileThreadPool, tag: CompletionTag) {
        self.pools[pool as usize].backlog.push_back(FileThreadJob { call, tag, flushes: false });
    }

    /// # Safety
    /// As for [`super::Ring::push`].
    pub unsafe fn push_with_flush(&mut self, write: FileCall, tag: CompletionTag) {
        let job = FileThreadJob { call: write, tag, flushes: true };
        self.pools[FileThreadPool::Journal as usize].backlog.push_back(job);
    }

    pub fn has_submissions(&self) -> bool {
        self.pools.iter().any(|pool| !pool.backlog.is_empty() && pool.in_flight < IN_FLIGHT_MAX)
    }

    /// Hands the pushed calls to the threads. A thread that wakes may take the shard's core, so this ends a turn.
    pub fn submit(&mut self) {
        for (pool, _) in POOLS {
            let state = &mut self.pools[pool as usize];
            let count = state.backlog.len().min(IN_FLIGHT_MAX - state.in_flight);
            if count == 0 {
                continue;
            }
            state.in_flight += count;
            state.backlog.drain(..count).for_each(|job| self.queues.jobs[pool as usize].push(job));
            for (_, sleeper) in state.threads.iter().filter(|(sleep_flag, _)| sleep_flag.knock()).take(count)
            {
                sleeper.thread().unpark();
            }
            state.capped_for = state.capped_for.map(|left| left.saturating_sub(1));
            let wanted = if state.capped_for > Some(0) { 0 } else { state.in_flight.min(THREADS_MAX) };
            if let Err(error) = (state.threads.len()..wanted).try_for_each(|_| self.grow(pool))
                && self.pools[pool as usize].capped_for.replace(SUBMISSIONS_BETWEEN_TRIES).is_none()
            {
                tracing::warn!(
                    "{error}. Meanwhile the shard goes on with fewer threads for files, which is slower"
                );
            }
        }
    }

    pub fn has_completions(&self) -> bool {
        !self.queues.done.is_empty()
    }

    pub fn reap(&mut self, into: &mut VecDeque<Completion>) {
        while let Some((pool, completion)) = self.queues.done.pop() {
            self.pools[pool as usize].in_flight -= 1;
            into.push_back(completion);
        }
    }

    fn grow(&mut self, pool: FileThreadPool) -> io::Result<()> {
        let sleep_flag = Arc::new(SleepFlag::new());
        let (queues, own_bell, cores) = (Arc::clone(&self.queues), Arc::clone(&sleep_flag), self.cores);
        let name = POOLS[pool as usize].1;
        let thread = thread::Builder::new().name(name.into()).stack_size(STACK_BYTES).spawn(move || {
            if let Some(cores) = cores {
                let cores =
                    if matches!(pool, FileThreadPool::Background) { cores.chores } else { cores.urgent };
                // A refusal leaves the thread on its shard's core.
                let _ = rustix::thread::sched_setaffinity(None, &cores);
            }
            work(&queues, pool, &own_bell);
        });
        let thread = thread.map_err(|error| crate::threads::explain(name, &error))?;
        self.pools[pool as usize].threads.push((sleep_flag, thread));
        Ok(())
    }
}

impl Drop for FileThreads {
    fn drop(&mut self) {
        self.queues.is_closed.store(true, Ordering::Release);
        for (_, thread) in self.pools.iter_mut().flat_map(|pool| pool.threads.drain(..)) {
            thread.thread().unpark();
            // A ring is dropped only when nothing is in flight, so the thread ends at once.
            let _ = thread.join();
        }
    }
}

fn work(queues: &FileThreadQueues, pool: FileThreadPool, sleep_flag: &SleepFlag) {
    let jobs = &queues.jobs[pool as usize];
    while !queues.is_closed.load(Ordering::Acquire) {
        let turn = queues.turns[pool as usize].lock().unwrap_or_else(PoisonError::into_inner);
        let job = jobs.pop();
        let may_sleep = job.is_none() && sleep_flag.may_sleep(|| jobs.is_empty());
        drop(turn);
        if let Some(FileThreadJob { call, mut tag, flushes }) = job {
            // SAFETY: whoever pushed the call keeps its descriptors and memory until the completion below is reaped.
            let mut result = unsafe { syscalls::on_file(call) };
            if let FileCall::Write { fd, len, .. } = call
                && flushes
                && u32::try_from(result) == Ok(len)
            {
                // SAFETY: the descriptor is that of the write.
                (tag, result) = (tag.of_flush(), unsafe { syscalls::on_file(FileCall::Fdatasync(fd)) });
            }
            queues.done.push((pool, Completion::last(tag, result)));
            if queues.always_wakes { queues.doorbell.wake() } else { queues.doorbell.ring() }
        } else if may_sleep {
            thread::park();
            sleep_flag.up();
        }
    }
}
