//! Tests the protocol of `bell.rs` under loom, which tries every interleaving that the memory model allows.
//!
//! The tests model a message ring as slots that are written with `Release` and read with `Acquire`. This memory
//! ordering is no stronger than that of a real ring.

mod sync {
    pub use loom::sync::atomic::{AtomicBool, Ordering, fence};
}

#[path = "bell.rs"]
#[expect(clippy::duplicate_mod, reason = "with other atomics")]
mod bell;

use bell::SleepFlag;
use loom::sync::Arc;
use loom::sync::atomic::AtomicUsize;
use loom::thread;
use sync::Ordering;

struct Core {
    sleep_flag: SleepFlag,
    // One slot per message. A slot is written only once, just as a real ring never repeats a position number.
    // The tests cannot reuse a slot, because loom does not order a plain store after an earlier atomic swap.
    slots: [AtomicUsize; 2],
    wakes: AtomicUsize,
}

impl Core {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            sleep_flag: SleepFlag::new(),
            slots: [AtomicUsize::new(0), AtomicUsize::new(0)],
            wakes: AtomicUsize::new(0),
        })
    }

    fn send(&self, slot: usize) {
        self.slots[slot].store(1, Ordering::Release);
        if self.sleep_flag.knock() {
            self.wakes.fetch_add(1, Ordering::Release);
        }
    }

    /// Returns how many messages the receiver sees.
    fn came(&self) -> usize {
        self.slots.iter().map(|s| s.load(Ordering::Acquire)).sum()
    }
}

#[test]
fn a_push_is_seen_before_sleeping_or_wakes_the_sleeper() {
    loom::model(|| {
        let core = Core::new();
        let sender = Arc::clone(&core);
        let other = thread::spawn(move || sender.send(0));
        let seen = core.came();
        let parked = core.sleep_flag.may_sleep(|| core.came() == seen);
        other.join().unwrap();
        if parked && seen == 0 {
            assert_eq!(core.wakes.load(Ordering::Acquire), 1, "the receiver sleeps on a message");
        }
    });
}

#[test]
fn of_two_senders_one_at_most_pays_for_the_wake_up() {
    // Three threads have too many interleavings to try all. Those with up to three preemptions cover the protocol.
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(3);
    model.check(|| {
        let core = Core::new();
        let [a, b] = [0, 1].map(|slot| {
            let sender = Arc::clone(&core);
            thread::spawn(move || sender.send(slot))
        });
        let seen = core.came();
        let parked = core.sleep_flag.may_sleep(|| core.came() == seen);
        a.join().unwrap();
        b.join().unwrap();
        let wakes = core.wakes.load(Ordering::Acquire);
        if parked {
            assert!(wakes == 1 || seen == 2, "{wakes} wake-ups, {seen} seen");
        }
        assert!(wakes <= 1, "{wakes} wake-ups");
    });
}
