//! A program with handles, and the ways in which it waits for them.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use highwater::{Error, ErrorKind, Result};
use highwater_shards::ids::TopicId;
use highwater_shards::time::Instant;
use tokio::sync::oneshot;

use super::Handles;
use super::process::Process;
use super::{BEHAVIOUR, END, MEMORY};
use crate::cluster::apps::env::{MS, TaskEnv};

/// How long a wait may last after the engine has stopped.
pub const STOP_MAX: Duration = Duration::from_secs(1);

/// What the handles have accepted, and its outcome.
type AcceptedWork = (&'static str, LocalBoxFuture<'static, Result<()>>);

pub struct Program {
    pub env: Rc<TaskEnv>,
    pub process: Rc<Process>,
    pub handles: Handles,
    /// Whether an orderly stop has begun.
    pub is_stopping: Cell<bool>,
    pub accepted: RefCell<Vec<AcceptedWork>>,
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.process.fmt(f)
    }
}

struct IdleWaker;

#[allow(unknown_lints, clippy::manual_noop_waker, reason = "its clones are counted")]
impl Wake for IdleWaker {
    fn wake(self: Arc<Self>) {}
}

impl Program {
    pub fn has_stopped(&self) -> bool {
        self.process.stopped_at.get().is_some()
    }

    pub fn is_loading(&self) -> bool {
        self.env.is_loading() && !self.has_stopped()
    }

    /// Notes work that an orderly stop has to finish. Nothing polls `outcome` before that stop.
    pub fn watch<T: 'static>(&self, what: &'static str, outcome: impl Future<Output = Result<T>> + 'static) {
        self.accepted.borrow_mut().push((what, async move { outcome.await.map(drop) }.boxed_local()));
    }

    /// Notes the beginning of an orderly stop, and returns the work that has not ended.
    pub fn begin_stop(&self) -> Vec<AcceptedWork> {
        self.is_stopping.set(true);
        let mut open = self.accepted.take();
        open.retain_mut(|(_, outcome)| outcome.as_mut().now_or_never().is_none());
        open
    }

    /// Returns when the program's last pause ended.
    pub fn resumed_at(&self) -> Instant {
        self.process.node.map_or(Instant::ZERO, |node| self.env.net.borrow().node(node).paused_until)
    }

    /// Runs a task of the program. The result is `None` if the program dies first.
    pub fn run<T: 'static, F: Future<Output = T> + 'static>(
        &self,
        task: F,
    ) -> impl Future<Output = Option<T>> + use<T, F> {
        let (done, outcome) = oneshot::channel();
        self.process.spawn(async move { _ = done.send(task.await) });
        async { outcome.await.ok() }
    }

    /// Waits for a handle. That must end soon after the faults, or after the engine's stop.
    pub async fn wait<T>(&self, what: &str, future: impl Future<Output = T>) -> T {
        // This polls the future only when it was woken, so a lost wake-up shows.
        let (mut woken, mut since) = (FuturesUnordered::from_iter([future]), self.env.now());
        loop {
            let began = self.env.now();
            if let Some(outcome) = self.env.within(STOP_MAX, woken.next()).await.flatten() {
                return outcome;
            }
            let is_late = self.process.stopped_at.get().is_some_and(|at| at.max(self.resumed_at()) <= began);
            self.env.check(!is_late, END, || format!("{self} has stopped, and still waits for {what}"));
            self.env.check_progress(&mut since, || format!("{self} waits for {what}"));
        }
    }

    /// Waits for a random time, which may be none, and then drops the wait.
    pub async fn glance<T>(&self, mut future: impl Future<Output = T> + Unpin) -> Option<T> {
        if let Poll::Ready(outcome) = self.pester(&mut future) {
            return Some(outcome);
        }
        let most = self.env.pick(&[0, 2, 50, 400, 400]);
        self.env.within(MS * self.env.below(most) as u32, future).await
    }

    /// Sometimes polls a future again and again, as `select!` in a loop does. It must not keep a waker for each poll.
    pub fn pester<T>(&self, future: &mut (impl Future<Output = T> + Unpin)) -> Poll<T> {
        if !self.env.chance(100) {
            return Poll::Pending;
        }
        let counted = Arc::new(IdleWaker);
        let waker = Waker::from(Arc::clone(&counted));
        for _ in 0..12 {
            if let Poll::Ready(outcome) = Pin::new(&mut *future).poll(&mut Context::from_waker(&waker)) {
                return Poll::Ready(outcome);
            }
        }
        let kept = Arc::strong_count(&counted) - 2;
        self.env.check(kept < 12, MEMORY, || format!("a wait of {self} keeps {kept} wakers after 12 polls"));
        Poll::Pending
    }

    /// Returns the id of a topic, if the handles know it now. Only then does opening one not block.
    pub async fn find(&self, topic: &str) -> Option<TopicId> {
        self.wait("metadata", self.handles.load_topic(topic)).await.ok()?;
        self.handles.image().topic(topic).map(|topic| topic.id)
    }

    /// Checks that an error is one of `kinds`, or that a stop explains it.
    pub fn expect(&self, what: &str, error: &Error, kinds: &[ErrorKind]) {
        self.env.tell(|| format!("{what} of {self} fails: {error:?}"));
        let is_ending = self.has_stopped() || self.is_stopping.get();
        let is_expected = kinds.contains(&error.kind())
            || is_ending && (error.kind() == ErrorKind::Stopped || error.is_retriable())
            || self.env.config.damage.is_some() && error.kind() == ErrorKind::Damaged;
        self.env.check(is_expected, BEHAVIOUR, || format!("{what} of {self} fails with {error:?}"));
    }
}

/// The errors of a cluster with faults.
pub const PASSING: [ErrorKind; 5] = [
    ErrorKind::NotAvailable,
    ErrorKind::NotEnoughReplicas,
    ErrorKind::Overloaded,
    ErrorKind::StorageFull,
    ErrorKind::TimedOut,
];
