//! Runs a shard on the thread of an async executor. The shard keeps its own io_uring, but never blocks on it.
//!
//! The executor only has to watch the shard's wake-up eventfd (its *doorbell*). Other cores signal the eventfd to wake
//! the shard, and the kernel signals it for each completion. Deadlines are io_uring timeouts, so they produce
//! completions too.

#![expect(unsafe_code, reason = "driver: a timeout of the ring points to its duration")]

use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::sync::mpsc::TryRecvError;
use std::time::Duration;

use io_uring::types::Timespec;

use super::ring::{CompletionTag, Ring, RingOp, RingWait, SleepMode};
use super::thread::{RunningShard, ShardThreadArgs};
use crate::reactor::clock;
use crate::reactor::lifecycle::{ShardExit, StartError};
use crate::reactor::mailbox::Doorbell;
use crate::shard::{FatalReason, Machine};
use crate::time::Instant;

/// How long a busy shard runs before it yields to other async tasks on its thread. The shard always finishes its
/// current event loop iteration first.
const SLICE: Duration = Duration::from_micros(200);

pub(crate) struct ExecutorShard<M: Machine> {
    /// The running shard, or `None` once it has ended.
    running: Option<RunningShard<M>>,
    doorbell: Arc<Doorbell>,
    alarms: RingTimeouts,
}

impl<M: Machine> ExecutorShard<M> {
    /// Runs a shard as an async task until the shard ends.
    ///
    /// The shard yields to other tasks by awaiting `rung()`. That callback must wait until the shard's wake-up eventfd
    /// is readable, and then read the eventfd.
    pub async fn run(start: ShardThreadArgs<M>, rung: impl AsyncFn()) {
        let doorbell = Arc::clone(&start.mail.doorbell);
        let set_up = start.set_up(SleepMode::InExecutor).and_then(|resources| {
            let registered = resources.0.register_eventfd(doorbell.as_raw_fd());
            registered.map(|()| resources).map_err(|error| StartError::Ring { error })
        });
        let Some(resources) = start.report(set_up) else { return };
        let rings = loop {
            match start.go.try_recv() {
                Ok(rings) => break rings,
                Err(TryRecvError::Empty) => rung().await,
                Err(TryRecvError::Disconnected) => return,
            }
        };
        let mut guest =
            Self { running: Some(start.begin(resources, rings)), doorbell, alarms: RingTimeouts::default() };
        let exit = guest.serve(rung).await;
        guest.finish(exit);
    }

    async fn serve(&mut self, rung: impl AsyncFn()) -> ShardExit {
        let driver = &mut *self.running.as_mut().expect("a shard serves before it ends").driver;
        let mut now = clock::now();
        let mut slice_end = now + SLICE;
        loop {
            if let Some(exit) = driver.turn(now) {
                return exit;
            }
            now = clock::now();
            let wait = driver.wait(now);
            driver.ring.enter(RingWait::No);
            if let RingWait::AtMost(time) = wait {
                self.alarms.set(&mut driver.ring, now, time);
            }
            let is_idle =
                wait != RingWait::No && !driver.ring.has_submissions() && !driver.ring.has_completions();
            if is_idle || now >= slice_end {
                if !is_idle {
                    // An executor may poll the I/O of other tasks only when all of its tasks wait for I/O.
                    // So a busy shard waits for its own doorbell instead of yielding.
                    self.doorbell.wake();
                }
                rung().await;
                let resumed = clock::now();
                driver.resume(resumed);
                slice_end = resumed + SLICE;
            }
            now = if wait == RingWait::No { clock::now() } else { driver.wake_up(now) };
        }
    }

    fn finish(&mut self, exit: ShardExit) {
        if let Some(running) = self.running.take() {
            running.finish(exit);
        }
    }
}

impl<M: Machine> Drop for ExecutorShard<M> {
    fn drop(&mut self) {
        // After a panic the driver's state is unknown. It is leaked, and the panic is reported.
        if !std::thread::panicking() {
            self.finish(ShardExit::Fatal(FatalReason::Cancelled));
        }
    }
}

/// The io_uring timeouts in flight. They are never cancelled, because an obsolete timeout costs only one spurious
/// wake-up of the event loop.
#[derive(Default)]
struct RingTimeouts {
    /// The expiry times, in descending order.
    due: Vec<Instant>,
    /// The duration argument for an io_uring timeout. The kernel copies it on submission, so all timeouts share this
    /// box.
    time: Box<Timespec>,
}

impl RingTimeouts {
    /// Ensures that an io_uring completion wakes the shard no later than `now + time`.
    fn set(&mut self, ring: &mut Ring, now: Instant, time: Duration) {
        self.due.retain(|at| *at > now);
        if self.due.last().is_some_and(|first| *first <= now + time) {
            return;
        }
        // The previous timeout may be among operations that are not submitted yet. The shard stays awake for them.
        if ring.has_submissions() {
            return;
        }
        self.due.push(now + time);
        *self.time = time.into();
        // SAFETY: the duration is in a box that outlives the driver, and stays unchanged until it is submitted.
        unsafe { ring.push(RingOp::Timeout(&raw const *self.time), CompletionTag::IGNORED) };
        ring.enter(RingWait::No);
    }
}
