//! Ends the calls into and out of the Raft group before the group stops.
//!
//! This code runs on the control core. openraft logs an error for each call that finds it stopped, and for each answer
//! of a peer that arrives too late.

use std::cell::Cell;

use tokio::sync::Notify;

/// The reason given for a call that the stop has ended.
pub(super) const STOPPING: &str = "the node is stopping";

#[derive(Default)]
pub(super) struct StopFlag {
    is_set: Cell<bool>,
    notify: Notify,
}

impl StopFlag {
    pub fn set(&self) {
        self.is_set.set(true);
        self.notify.notify_waiters();
    }

    /// Runs `call`. Once the stop is set, drops `call` without polling it again, and returns `None`.
    pub async fn or<T>(&self, call: impl Future<Output = T>) -> Option<T> {
        if self.is_set.get() {
            return None;
        }
        tokio::select! {
            biased;
            () = self.notify.notified() => None,
            done = call => Some(done),
        }
    }
}
