//! Runs tasks in virtual time, in an order that depends on nothing but their wake-ups.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;

struct Flag(AtomicBool);

impl Wake for Flag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The node that a task dies with, if any.
type Task = (Option<NodeId>, Arc<Flag>, LocalBoxFuture<'static, ()>);

#[derive(Default)]
pub struct Executor {
    pub now: Cell<Instant>,
    timers: RefCell<BTreeMap<Instant, Vec<Waker>>>,
    tasks: RefCell<Vec<Task>>,
}

impl Executor {
    pub fn spawn(&self, node: Option<NodeId>, task: impl Future<Output = ()> + 'static) {
        self.tasks.borrow_mut().push((node, Arc::new(Flag(AtomicBool::new(true))), Box::pin(task)));
    }

    /// Ends the tasks of a node, or with `None` all. No task may call this.
    pub fn kill(&self, node: Option<NodeId>) {
        let mut tasks = self.tasks.take();
        tasks.retain(|(of, ..)| node.is_some() && *of != node);
        self.tasks.replace(tasks);
    }

    pub async fn sleep(&self, time: Duration) {
        let until = self.now.get() + time;
        std::future::poll_fn(|cx| {
            if self.now.get() >= until {
                return Poll::Ready(());
            }
            self.timers.borrow_mut().entry(until).or_default().push(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    pub fn run(&self, time: Duration) {
        let until = self.now.get() + time;
        loop {
            while self.tasks.borrow().iter().any(|(_, flag, _)| flag.0.load(Ordering::Relaxed)) {
                let mut tasks = self.tasks.take();
                tasks.retain_mut(|(_, flag, task)| {
                    !flag.0.swap(false, Ordering::Relaxed)
                        || task.as_mut().poll(&mut Context::from_waker(&Arc::clone(flag).into())).is_pending()
                });
                tasks.append(&mut self.tasks.borrow_mut());
                self.tasks.replace(tasks);
            }
            let mut timers = self.timers.borrow_mut();
            let Some(due) = timers.first_entry().filter(|due| *due.key() <= until) else {
                return self.now.set(until);
            };
            self.now.set(*due.key());
            due.remove().into_iter().for_each(Waker::wake);
        }
    }
}
