//! Lets the sessions of protocols finish their work before their node stops, while its services still commit.

#![expect(clippy::disallowed_methods, reason = "driver: the thread that stops the node waits")]

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

use highwater_shards::reactor::outside::Gate;

const LOOK_EVERY: Duration = Duration::from_millis(2);

#[derive(Debug, Default)]
pub struct Farewell {
    has_begun: AtomicBool,
    /// The open sessions that get one, and the longest time that a protocol has asked for.
    sessions: AtomicUsize,
    time_ms: AtomicU64,
}

impl Farewell {
    pub fn has_begun(&self) -> bool {
        self.has_begun.load(SeqCst)
    }

    pub fn on_opened(&self, time: Duration) {
        self.time_ms.fetch_max(time.as_millis() as u64, SeqCst);
        self.sessions.fetch_add(1, SeqCst);
    }

    pub fn on_closed(&self) {
        self.sessions.fetch_sub(1, SeqCst);
    }

    /// Blocks until the sessions have ended, or their time is over.
    pub fn run(&self, gates: &[Gate]) {
        self.has_begun.store(true, SeqCst);
        let (began, time) = (Instant::now(), Duration::from_millis(self.time_ms.load(SeqCst)));
        while self.sessions.load(SeqCst) > 0 && began.elapsed() < time {
            gates.iter().for_each(Gate::knock);
            std::thread::sleep(LOOK_EVERY);
        }
    }
}
