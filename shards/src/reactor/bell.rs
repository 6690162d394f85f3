//! The sleep and wake protocol between cores. A sender wakes the
//! receiver only if the receiver has announced that it sleeps.
//!
//! Each receiving core has one `SleepFlag`, which holds the flag `asleep`. All senders to that core share the flag.
//! - The receiver sets `asleep`, executes a fence, and checks all its message rings once more. It parks only if they
//!   are empty.
//! - A sender pushes a message, executes a fence, and reads `asleep`. If the flag is set, the sender clears it and
//!   wakes the receiver. Clearing the flag keeps other senders from waking the receiver again.
//!
//! No wake-up is lost, because both fences are `SeqCst`, so one of them comes first. If the sender's fence is first,
//! the receiver's check sees the message. If the receiver's fence is first, the sender sees that `asleep` is set.
//!
//! This file imports its atomics from `super::sync`, so that `bell_under_loom.rs` can substitute loom's atomics.

use super::sync::{AtomicBool, Ordering, fence};

#[derive(Debug)]
pub struct SleepFlag {
    asleep: AtomicBool,
}

impl Default for SleepFlag {
    fn default() -> Self {
        Self::new()
    }
}

impl SleepFlag {
    pub fn new() -> Self {
        Self { asleep: AtomicBool::new(false) }
    }

    /// Returns whether the caller must wake the receiving core. Call this after queueing messages for that core. Only
    /// one sender gets `true` per sleep.
    #[must_use = "a sleeping receiver has to be woken"]
    pub fn knock(&self) -> bool {
        fence(Ordering::SeqCst);
        self.asleep.load(Ordering::Relaxed) && self.asleep.swap(false, Ordering::Relaxed)
    }

    /// Announces that the receiver is about to park, and returns whether it may do so. The callback `empty` must report
    /// whether all of the receiver's rings are empty. After a result of `true`, the first sender that pushes a message
    /// will wake the receiver.
    #[must_use = "parking without leave loses wake-ups"]
    pub fn may_sleep(&self, empty: impl FnOnce() -> bool) -> bool {
        self.asleep.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        if empty() {
            return true;
        }
        self.up();
        false
    }

    /// Announces that the receiver is awake, so that senders need not wake it any more. The receiver calls this after
    /// waking up, before it drains its message rings. A wake-up that is already on its way does no harm.
    pub fn up(&self) {
        self.asleep.store(false, Ordering::Relaxed);
    }
}
