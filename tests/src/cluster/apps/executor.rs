//! Runs tasks in virtual time, in the order of their wake-ups.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Wake, Waker};

use futures_util::future::LocalBoxFuture;
use highwater_shards::time::Instant;

struct TaskWaker(u64, mpsc::Sender<u64>);

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        // The run may be over.
        let _ = self.1.send(self.0);
    }
}

struct SimTask {
    /// The node with which it pauses and dies.
    node: Option<usize>,
    waker: Waker,
    future: LocalBoxFuture<'static, ()>,
}

pub struct SimExecutor {
    pub now: Cell<Instant>,
    tasks: RefCell<BTreeMap<u64, SimTask>>,
    timers: RefCell<BTreeMap<(Instant, u64), Waker>>,
    ready: (mpsc::Sender<u64>, mpsc::Receiver<u64>),
    last: Cell<u64>,
    /// Whether the tasks that are ready together run in the order of their ids. tokio's `watch`, which the handles use,
    /// wakes its receivers in a random order.
    sorts: bool,
}

/// Cancels the timer of a sleep that is dropped.
struct SleepGuard<'a>(&'a SimExecutor, (Instant, u64));

impl Drop for SleepGuard<'_> {
    fn drop(&mut self) {
        self.0.timers.borrow_mut().remove(&self.1);
    }
}

impl SimExecutor {
    pub fn new(sorts: bool) -> Self {
        let (now, tasks, timers, last) = Default::default();
        Self { now, tasks, timers, ready: mpsc::channel(), last, sorts }
    }

    /// Returns a number that no other call has returned.
    pub fn number(&self) -> u64 {
        self.last.set(self.last.get() + 1);
        self.last.get()
    }

    pub fn spawn(&self, node: Option<usize>, future: LocalBoxFuture<'static, ()>) {
        self.spawn_as(self.number(), node, future);
    }

    /// Spawns a task whose id is a new [`Self::number`].
    pub fn spawn_as(&self, id: u64, node: Option<usize>, future: LocalBoxFuture<'static, ()>) {
        let waker = Waker::from(Arc::new(TaskWaker(id, self.ready.0.clone())));
        waker.wake_by_ref();
        self.tasks.borrow_mut().insert(id, SimTask { node, waker, future });
    }

    /// Ends the tasks of a node, or with `None` all. No task may call this.
    pub fn kill(&self, node: Option<usize>) {
        // A task may spawn or cancel others as it is dropped.
        let next = || {
            self.tasks
                .borrow()
                .iter()
                .find(|(_, task)| node.is_none() || task.node == node)
                .map(|(id, _)| *id)
        };
        while let Some(id) = next() {
            self.cancel(id);
        }
    }

    /// Ends a task, unless it is the one that runs.
    pub fn cancel(&self, id: u64) {
        let task = self.tasks.borrow_mut().remove(&id);
        drop(task);
    }

    /// Lets a task outlive its node.
    pub fn release(&self, id: u64) {
        self.tasks.borrow_mut().entry(id).and_modify(|task| task.node = None);
    }

    pub async fn sleep_until(&self, until: Instant) {
        let timer = SleepGuard(self, (until, self.number()));
        std::future::poll_fn(|cx| {
            if self.now.get() >= until {
                return Poll::Ready(());
            }
            self.timers.borrow_mut().insert(timer.1, cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// Polls tasks until none is ready. Returns when the next one will be.
    pub fn run(&self, now: Instant, paused_until: &dyn Fn(usize) -> Instant) -> Option<Instant> {
        self.now.set(now);
        while let Some(due) = self.timers.borrow_mut().first_entry().filter(|due| due.key().0 <= now) {
            due.remove().wake();
        }
        let mut wave = BTreeSet::new();
        let next = || {
            if wave.is_empty() {
                wave.extend(self.ready.1.try_iter().take(if self.sorts { usize::MAX } else { 1 }));
            }
            wave.pop_first()
        };
        for id in std::iter::from_fn(next) {
            let Some(mut task) = self.tasks.borrow_mut().remove(&id) else { continue };
            if let Some(until) = task.node.map(paused_until).filter(|until| *until > now) {
                self.timers.borrow_mut().insert((until, id), task.waker.clone());
            } else if task.future.as_mut().poll(&mut Context::from_waker(&task.waker)).is_ready() {
                continue;
            }
            self.tasks.borrow_mut().insert(id, task);
        }
        self.timers.borrow().keys().next().map(|(at, _)| *at)
    }
}
