//! The handles' part of a stop: they take no more work, and finish what they have accepted while the node still runs.

#![expect(clippy::disallowed_types, reason = "driver: any thread opens handles")]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use highwater_base::fork::Owner;
use highwater_base::handle::on_any_thread;

use super::timer::Sleep;
use super::world::World;
use crate::handle::{Error, ErrorKind, Reason, Result};

/// With the node's own stop, this fits into the 30 s that Kubernetes gives a pod.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The error of a stop names so many handles.
const NAMED_MAX: usize = 4;

/// What a handle has accepted. It may outlive the handle.
pub(super) trait AcceptedWork: Send + Sync {
    /// Refuses further work from this call on. The result is ready when all earlier work has ended, and is an error if
    /// some of it has failed.
    fn finish(self: Arc<Self>) -> BoxFuture<'static, Result<()>>;

    /// Gives up when the time is over.
    fn abandon(&self) -> Undone;
}

/// What a handle has not done when a stop's time is over, as a sentence.
pub(super) enum Undone {
    Work(String),
    /// Only its leaving, which loses nothing. On a cluster's last node, nobody is left to hear of it.
    Leaving(String),
}

pub struct OrderlyStop {
    /// For a forked child, the engine has stopped.
    pub(crate) owner: Owner,
    /// Changes only under the lock of `open`.
    has_begun: AtomicBool,
    timeout_ms: AtomicU64,
    open: Mutex<Vec<Weak<dyn AcceptedWork>>>,
}

impl Default for OrderlyStop {
    fn default() -> Self {
        let timeout_ms = AtomicU64::new(TIMEOUT.as_millis() as u64);
        Self {
            owner: Owner::default(),
            has_begun: AtomicBool::new(false),
            timeout_ms,
            open: Mutex::default(),
        }
    }
}

impl OrderlyStop {
    pub fn has_begun(&self) -> bool {
        self.has_begun.load(Ordering::SeqCst) || self.owner.is_parent()
    }

    pub fn set_timeout(&self, time: Duration) {
        self.timeout_ms.store(time.as_millis().try_into().unwrap_or(u64::MAX), Ordering::Relaxed);
    }

    /// Has the stop wait for `work`. Fails if the stop has begun.
    pub(crate) fn register(&self, work: &Arc<impl AcceptedWork + 'static>) -> Result<()> {
        if self.owner.is_parent() {
            return Err(Error::stopped());
        }
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        if self.has_begun() {
            return Err(Error::stopped());
        }
        if open.len() == open.capacity() {
            open.retain(|work| work.strong_count() > 0);
            let alive = open.len();
            open.reserve(alive);
        }
        open.push(Arc::downgrade(work) as Weak<dyn AcceptedWork>);
        Ok(())
    }

    /// Has all handles refuse further work from this call on. The result is ready when they have finished, or at the timeout.
    pub fn finish(&self, world: &Arc<dyn World>) -> impl Future<Output = Result<()>> + Send + use<> {
        let time = Duration::from_millis(self.timeout_ms.load(Ordering::Relaxed));
        let finishing = |work: Arc<dyn AcceptedWork>| {
            let finished = Sleep::new(world, time).limit(Arc::clone(&work).finish());
            async move {
                match finished.await {
                    Some(outcome) => outcome.err().map(|error| error.to_string()),
                    None => match work.abandon() {
                        Undone::Work(words) => Some(format!("after {time:?}, {words}")),
                        Undone::Leaving(words) => {
                            highwater_base::warn!("after {time:?} of the stop, {words}");
                            None
                        }
                    },
                }
            }
        };
        let all = join_all(Vec::from_iter(self.begin().iter().filter_map(Weak::upgrade).map(finishing)));
        async move {
            let mut left = Vec::from_iter(all.await.into_iter().flatten());
            if left.is_empty() {
                return Ok(());
            }
            if left.len() > NAMED_MAX {
                let more = left.drain(NAMED_MAX..).count();
                left.push(format!("and so on for {more} more handles"));
            }
            let words = format!("the stop could not finish all accepted work: {}", left.join("; "));
            Err(Error::new(ErrorKind::Stopped, words).because(Reason::Unfinished).unknown())
        }
    }

    fn begin(&self) -> Vec<Weak<dyn AcceptedWork>> {
        let mut open = self.open.lock().unwrap_or_else(PoisonError::into_inner);
        self.has_begun.store(true, Ordering::SeqCst);
        std::mem::take(&mut open)
    }
}

/// The outcome of a stop, for any number of callers.
#[derive(Clone, Debug, Default)]
pub struct SharedOutcome(tokio::sync::watch::Sender<Option<Result<()>>>);

impl SharedOutcome {
    /// Only the first outcome counts.
    pub fn set(&self, outcome: Result<()>) {
        self.0.send_if_modified(|known| known.is_none() && known.replace(outcome).is_none());
    }

    pub fn get(&self) -> impl Future<Output = Result<()>> + Send + use<> {
        let mut known = self.0.subscribe();
        async move {
            let outcome = on_any_thread(async { known.wait_for(Option::is_some).await.ok()?.clone() }).await;
            outcome.unwrap_or_else(|| Err(Error::stopped()))
        }
    }
}
