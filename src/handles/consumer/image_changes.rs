//! Tells a consumer of new metadata. A poll of the channel takes a lock that all handles share, so it follows only a wake.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Waker};

use highwater_base::handle::on_any_thread;

use crate::coalescing::waker;
use crate::handle_env::HandleEnv;
use crate::inbox::InboxOwner;

type NextChange = Pin<Box<dyn Future<Output = bool> + Send + Sync>>;

pub(super) struct ImageChanges {
    next: NextChange,
    is_woken: Arc<AtomicBool>,
    waker: Waker,
}

fn next_change(env: &HandleEnv) -> NextChange {
    let mut images = env.images.clone();
    images.mark_unchanged();
    Box::pin(tokio::task::unconstrained(on_any_thread(async move { images.changed().await.is_ok() })))
}

impl ImageChanges {
    pub fn new(env: &HandleEnv, reader: Arc<dyn InboxOwner>) -> Self {
        let is_woken = Arc::new(AtomicBool::new(true));
        let own = Arc::clone(&is_woken);
        let wake = move || {
            own.store(true, Ordering::SeqCst);
            reader.on_answers();
        };
        Self { next: next_change(env), is_woken, waker: waker(wake) }
    }

    #[inline]
    pub fn may_have_changed(&self) -> bool {
        self.is_woken.load(Ordering::SeqCst)
    }

    /// Is ready with `true` when the metadata has changed, and with `false` when the engine has stopped.
    pub fn poll(&mut self, env: &HandleEnv) -> Poll<bool> {
        if !self.may_have_changed() || !self.is_woken.swap(false, Ordering::SeqCst) {
            return Poll::Pending;
        }
        let is_running = std::task::ready!(self.next.as_mut().poll(&mut Context::from_waker(&self.waker)));
        self.next = next_change(env);
        self.is_woken.store(true, Ordering::SeqCst);
        Poll::Ready(is_running)
    }
}
