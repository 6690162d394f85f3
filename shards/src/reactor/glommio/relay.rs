//! Carries wake-ups from other threads to a task of a glommio executor.

use std::cell::Cell;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Wake, Waker};

use super::eventfd::Eventfd;
use crate::reactor::mailbox::Doorbell;

/// Lets a glommio task await futures that other threads complete, such as the futures of in-process producers and
/// consumers.
///
/// In glommio 0.9, dropping a task's waker on another thread can free the task while it is in use. To avoid this, a
/// relay polls the future with a substitute waker that only writes to an eventfd. Each waiting task needs its own
/// relay.
pub struct Relay {
    /// The substitute waker, which writes to the eventfd and is safe to use on other threads.
    foreign: Waker,
    /// The real waker of the waiting task. This waker never leaves the thread.
    local: Rc<Cell<Option<Waker>>>,
}

struct EventfdWaker(Doorbell);

impl Wake for EventfdWaker {
    fn wake(self: Arc<Self>) {
        self.0.wake();
    }
}

impl Relay {
    /// Creates a relay on the current executor.
    ///
    /// # Errors
    /// When the process has no file descriptors left.
    ///
    /// # Panics
    /// If this thread runs no glommio executor.
    pub fn new() -> io::Result<Self> {
        let doorbell = Doorbell::new()?;
        let eventfd = Eventfd::of(&doorbell)?;
        let relay = Self { foreign: Arc::new(EventfdWaker(doorbell)).into(), local: Rc::default() };
        let local = Rc::downgrade(&relay.local);
        let forward = async move {
            loop {
                eventfd.read().await;
                let Some(local) = local.upgrade() else { return eventfd.close().await };
                local.take().into_iter().for_each(Waker::wake);
            }
        };
        ::glommio::spawn_local(forward).detach();
        Ok(relay)
    }

    /// Awaits a future that another thread may wake. Unlike a plain `.await`, this never exposes the glommio task's
    /// waker to that thread. It is safe to cancel the wait at any time.
    pub async fn wait<F: Future>(&mut self, future: F) -> F::Output {
        let mut future = pin!(future);
        poll_fn(|cx| {
            let polled = future.as_mut().poll(&mut Context::from_waker(&self.foreign));
            self.local.set(polled.is_pending().then(|| cx.waker().clone()));
            polled
        })
        .await
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        // The forwarding task ends when it finds the relay gone.
        self.foreign.wake_by_ref();
    }
}
