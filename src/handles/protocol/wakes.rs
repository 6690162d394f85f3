//! Brings a shard to poll the tasks that any thread has woken. Many wakes share one knock at its gate.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU8};
use std::task::Wake;

use highwater_shards::ids::{ConnId, ShardId};
use highwater_shards::reactor::passing::SpillQueue;

use crate::host::HostsShared;

const WAKE_SLOTS: usize = 1024;

/// The sessions of one protocol on one core that are to be polled.
pub(super) struct WakeQueue {
    hosts: Arc<HostsShared>,
    shard: ShardId,
    sessions: SpillQueue<ConnId>,
    has_woken_shard: AtomicBool,
}

impl WakeQueue {
    pub fn new(hosts: &Arc<HostsShared>, shard: ShardId) -> Arc<Self> {
        let (sessions, has_woken_shard) = (SpillQueue::new(WAKE_SLOTS), AtomicBool::new(false));
        Arc::new(Self { hosts: Arc::clone(hosts), shard, sessions, has_woken_shard })
    }

    fn push(&self, conn: ConnId) {
        self.sessions.push(conn);
        if let Some(env) = self.hosts.env()
            && !self.has_woken_shard.swap(true, SeqCst)
        {
            env.gates[usize::from(self.shard.0)].knock();
        }
    }

    pub fn drain(&self) -> impl Iterator<Item = ConnId> {
        self.has_woken_shard.swap(false, SeqCst);
        std::iter::from_fn(|| self.sessions.pop())
    }
}

const IDLE: u8 = 0;
const POLLING: u8 = 1;
const WOKEN: u8 = 2;

/// The waker of one connection's tasks.
pub(super) struct SessionWaker {
    queue: Arc<WakeQueue>,
    conn: ConnId,
    state: AtomicU8,
}

impl SessionWaker {
    pub fn new(queue: &Arc<WakeQueue>, conn: ConnId) -> Arc<Self> {
        Arc::new(Self { queue: Arc::clone(queue), conn, state: AtomicU8::new(IDLE) })
    }

    /// Until [`Self::end_poll`], wakes are only noted. Returns whether there was one since the last call.
    pub fn begin_poll(&self) -> bool {
        self.state.swap(POLLING, SeqCst) == WOKEN
    }

    pub fn end_poll(&self) {
        if self.state.compare_exchange(POLLING, IDLE, SeqCst, SeqCst).is_err() {
            self.queue.push(self.conn);
        }
    }

    /// Makes sure that a poll ends after this call, which must come from the connection's core.
    pub fn request_flush(self: &Arc<Self>) {
        if self.state.load(SeqCst) == IDLE {
            self.wake_by_ref();
        }
    }
}

impl Wake for SessionWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if self.state.swap(WOKEN, SeqCst) == IDLE {
            self.queue.push(self.conn);
        }
    }
}
