//! The thread that runs the tasks and connections of one engine's handles.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::future::select;
use futures_util::task::AtomicWaker;
use highwater_base::blocking::BlockingPool;
use highwater_shards::reactor::passing::SpillQueue;
use tokio::sync::oneshot;

use super::helper_thread::WAKER_SLOTS;
use crate::core_mask::CoreMask;

/// The thread ends when this is dropped.
pub(super) struct ClientThread {
    pub handle: tokio::runtime::Handle,
    shared: Arc<Shared>,
    _end: oneshot::Sender<()>,
}

struct Shared {
    wakers: SpillQueue<Waker>,
    /// It stays empty while the thread polls.
    sleeper: AtomicWaker,
}

impl ClientThread {
    /// The handshakes of new connections run on `helpers`.
    pub fn start(cores: CoreMask, helpers: CoreMask) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let pool = BlockingPool::start("engine-dial", helpers)?;
        let (handle, (end, ended)) = (runtime.handle().clone(), oneshot::channel());
        let shared = Arc::new(Shared { wakers: SpillQueue::new(WAKER_SLOTS), sleeper: AtomicWaker::new() });
        let own = Arc::clone(&shared);
        cores.spawn("engine-client", move || {
            highwater_base::handle::forbid_blocking();
            pool.enter();
            // Unlike a task, the main future is woken without a lock.
            runtime.block_on(select(ended, poll_fn(|cx| own.on_wake(cx))));
            runtime.shutdown_background();
        })?;
        Ok(Self { handle, shared, _end: end })
    }

    /// Keeps the thread from sleeping until `has_stopped`.
    pub fn poll_until(&self, has_stopped: impl Fn() -> bool + Send + 'static) {
        let shared = Arc::clone(&self.shared);
        // Unlike the main future, a task yields without a write to the runtime's eventfd.
        self.handle.spawn(async move {
            let mut sleeper = None;
            while !has_stopped() {
                sleeper = shared.sleeper.take().or(sleeper);
                shared.call_wakers();
                // The runtime runs the other tasks, and looks at the sockets without sleeping.
                tokio::task::yield_now().await;
            }
            sleeper.into_iter().for_each(Waker::wake);
        });
    }

    pub fn call(&self, waker: Waker) {
        self.shared.wakers.push(waker);
        self.shared.sleeper.wake();
    }
}

impl Shared {
    fn call_wakers(&self) {
        std::iter::from_fn(|| self.wakers.pop()).take(WAKER_SLOTS).for_each(Waker::wake);
    }

    fn on_wake(&self, cx: &Context<'_>) -> Poll<()> {
        self.call_wakers();
        self.sleeper.register(cx.waker());
        if !self.wakers.is_empty() {
            self.sleeper.wake();
        }
        Poll::Pending
    }
}
