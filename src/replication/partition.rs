//! One replica, as the tasks that append to it, fetch for it and serve it share it.

use std::cell::{Cell, RefCell};
use std::sync::OnceLock;

use highwater_shards::time::Instant;
use tokio::sync::{Mutex, Notify};

use super::replica_state::{Progress, StandaloneReplicaState};

/// Returns the runtime's time, which a test may have stopped.
pub(super) fn now() -> Instant {
    thread_local!(static ORIGIN: OnceLock<tokio::time::Instant> = const { OnceLock::new() });
    Instant::ZERO + ORIGIN.with(|origin| origin.get_or_init(tokio::time::Instant::now).elapsed())
}

pub(super) struct ManagedReplica<L> {
    /// The epoch changes only under this lock.
    pub log: Mutex<L>,
    state: RefCell<StandaloneReplicaState>,
    changed: Notify,
    pub is_closed: Cell<bool>,
}

impl<L> ManagedReplica<L> {
    pub fn new(log: L, state: StandaloneReplicaState) -> Self {
        Self {
            log: Mutex::new(log),
            state: RefCell::new(state),
            changed: Notify::new(),
            is_closed: Cell::new(false),
        }
    }

    pub fn look<T>(&self, look: impl FnOnce(&StandaloneReplicaState) -> T) -> T {
        look(&self.state.borrow())
    }

    pub fn change<T>(&self, change: impl FnOnce(&mut StandaloneReplicaState) -> T) -> T {
        self.changed.notify_waiters();
        change(&mut self.state.borrow_mut())
    }

    pub fn is_in(&self, epoch: u32) -> bool {
        !self.is_closed.get() && self.look(|of| of.progress.assignment.epoch == epoch)
    }

    /// Waits until `holds`, or the replica is closed.
    pub async fn until(&self, holds: impl Fn(&Progress) -> bool) {
        while !self.is_closed.get() && !self.look(|of| holds(&of.progress)) {
            self.changed.notified().await;
        }
    }
}
