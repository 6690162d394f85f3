//! Runs shards as tasks on glommio executors. The executors are started by the node or by the embedding program.
//!
//! The executor owns the thread, schedules the shard among other tasks, and parks the thread when idle. The shard still
//! uses a separate io_uring for its sockets and files, because glommio's TCP sockets use 1.3 to 3.4 times as much CPU
//! and do not support vectored sends.
//!
//! This module avoids three faults of glommio 0.9, and a program that hosts a shard should avoid them too:
//! - The executor sleeps although tasks are runnable if its preempt timer expires before it has run one. That takes a
//!   short timer, `Latency::Matters`, or a thread that loses its core for 100 ms. Only a pending timer or I/O wakes it.
//! - A task that is always runnable delays the I/O of all others by up to 100 ms. Tasks must wait for I/O, not yield.
//! - A task's waker is not safe to drop on another thread. A [`Relay`] keeps the waker on the task's thread.

mod eventfd;
mod relay;

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

/// Re-exports glommio. Only executors of this glommio version can run a shard.
pub use ::glommio as runtime;
pub use relay::Relay;

use self::eventfd::Eventfd;
use super::lifecycle::StartError;
use super::uring::{ExecutorShard, ShardThreadArgs};
use crate::ids::ShardId;
use crate::shard::Machine;

/// Bytes of I/O buffer memory for an executor that is dedicated to one shard. This memory is locked in RAM.
const IO_MEMORY_BYTES: usize = 64 << 10;

/// The preempt timer of an executor that has no other task to be fair to.
const PREEMPT_NEVER: Duration = Duration::from_secs(3600);

/// How long the executor of an embedding program can oversleep a shard, at most twice over.
const OVERSLEEP: Duration = Duration::from_millis(500);

type ShardFuture = Pin<Box<dyn Future<Output = ()>>>;

/// A shard that has not started yet. The embedding program sends it to a glommio executor's thread and runs it there.
#[must_use = "the node starts only when all of its shards run"]
pub struct HostedShard {
    shard: ShardId,
    core: Option<usize>,
    task: Box<dyn FnOnce() -> ShardFuture + Send>,
}

impl HostedShard {
    pub(super) fn new<M: Machine + 'static>(mut start: ShardThreadArgs<M>) -> Self {
        let (shard, core) = (start.shard, start.core.take());
        Self { shard, core, task: Box::new(move || Box::pin(serve(start))) }
    }

    /// Returns the shard's id. Ids start at 0.
    pub fn id(&self) -> ShardId {
        self.shard
    }

    /// Returns the CPU core configured for the shard, if any. Pinning the executor is up to the embedding program.
    pub fn core(&self) -> Option<usize> {
        self.core
    }

    /// Runs the shard until the node stops. Dropping the future earlier ends the node as a crash would.
    ///
    /// # Panics
    /// If it is not awaited on a glommio executor.
    pub async fn run(self) {
        let _alarm = runtime::spawn_local(keep_a_timer_pending());
        // In a task of its own, the shard is polled only when its doorbell was read.
        runtime::spawn_local((self.task)()).await;
    }
}

impl fmt::Debug for HostedShard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "hosted shard {}", self.shard)
    }
}

/// Wakes the executor regularly. The timers overlap, because the executor may oversleep this task too.
async fn keep_a_timer_pending() {
    let mut next = runtime::timer::Timer::new(OVERSLEEP);
    loop {
        let mut later = runtime::timer::Timer::new(2 * OVERSLEEP);
        // A timer is pending only once it was polled.
        let has_expired = poll_fn(|cx| Poll::Ready(Pin::new(&mut later).poll(cx).is_ready())).await;
        if !has_expired {
            std::mem::replace(&mut next, later).await;
        }
    }
}

/// Runs a shard on a new executor on the calling thread.
pub(super) fn run<M: Machine>(start: ShardThreadArgs<M>) {
    // The executor starts a thread for blocking calls, which must not inherit the cores of other shards.
    if let Some(cores) = start.file_cores {
        let _ = rustix::thread::sched_setaffinity(None, &cores.urgent);
    }
    match runtime::LocalExecutorBuilder::default()
        .io_memory(IO_MEMORY_BYTES)
        .preempt_timer(PREEMPT_NEVER)
        .make()
    {
        Ok(executor) => executor.run(serve(start)),
        Err(error) => start.fail(StartError::Ring { error: error.into() }),
    }
}

async fn serve<M: Machine>(start: ShardThreadArgs<M>) {
    match Eventfd::of(&start.mail.doorbell) {
        Ok(doorbell) => {
            ExecutorShard::run(start, async || doorbell.read().await).await;
            doorbell.close().await;
        }
        Err(error) => start.fail(StartError::Resources { error }),
    }
}
