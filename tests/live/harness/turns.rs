//! Decides which tests run together, and with which timeouts, so that no node is taken for dead because it starves.
//!
//! A test has one [`Turn`], which its homes share. They find it by the thread, so a test makes all of them on its own.

#![expect(clippy::disallowed_types, reason = "the threads of all tests share one count")]

use std::cell::RefCell;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, Once, Weak};

/// How many tests may run a cluster at the same time.
const CLUSTERS_MAX: usize = 3;
/// The tests in other languages read this file too.
const PATIENT: &str = include_str!("timeouts.txt");

struct Running {
    tests: usize,
    clusters: usize,
    /// A test runs alone, or waits for the others to end.
    is_reserved: bool,
}

static RUNNING: Mutex<Running> = Mutex::new(Running { tests: 0, clusters: 0, is_reserved: false });
static TURN_ENDED: Condvar = Condvar::new();

thread_local! {
    static CURRENT: RefCell<Weak<Turn>> = const { RefCell::new(Weak::new()) };
}

fn lock_when(holds: impl Fn(&Running) -> bool) -> MutexGuard<'static, Running> {
    TURN_ENDED.wait_while(RUNNING.lock().unwrap(), |running| !holds(running)).unwrap()
}

/// A test's right to run nodes.
pub struct Turn {
    is_alone: bool,
    timeouts: &'static str,
    cluster: Once,
}

impl Turn {
    /// Returns this test's turn. If it has none yet, it gets one beside other tests.
    pub fn current() -> Arc<Self> {
        CURRENT.with_borrow(Weak::upgrade).unwrap_or_else(|| Self::begin(false, PATIENT))
    }

    /// Waits until no other test has nodes, and keeps the others waiting.
    #[must_use]
    pub fn alone() -> Arc<Self> {
        Self::begin(true, PATIENT)
    }

    /// Like [`Self::alone`], and the test's nodes keep the product's timeouts.
    #[must_use]
    pub fn alone_with_defaults() -> Arc<Self> {
        Self::begin(true, "")
    }

    fn begin(is_alone: bool, timeouts: &'static str) -> Arc<Self> {
        assert_eq!(CURRENT.with_borrow(Weak::strong_count), 0, "a test takes its turn before its first home");
        let mut running = lock_when(|running| !running.is_reserved);
        running.is_reserved = is_alone;
        running.tests += 1;
        drop(running);
        if is_alone {
            drop(lock_when(|running| running.tests == 1));
        }
        let turn = Arc::new(Self { is_alone, timeouts, cluster: Once::new() });
        CURRENT.set(Arc::downgrade(&turn));
        turn
    }

    /// Waits until the test may run a cluster. Returns the timeouts for its nodes, as keys and values.
    pub fn admit_cluster(&self) -> Vec<(&'static str, &'static str)> {
        self.cluster.call_once(|| lock_when(|running| running.clusters < CLUSTERS_MAX).clusters += 1);
        self.timeouts.lines().map(|line| line.split_once('=').unwrap()).collect()
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut running = RUNNING.lock().unwrap();
        running.tests -= 1;
        running.clusters -= usize::from(self.cluster.is_completed());
        running.is_reserved &= !self.is_alone;
        TURN_ENDED.notify_all();
    }
}
