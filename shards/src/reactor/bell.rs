//! The sleep and wake protocol between cores. A sender wakes the
//! receiver only if the receiver has announced that it sleeps.
//!
//! Each receiving core has one `Bell`, a sleep flag that all its senders share. The receiver sets `asleep`, executes a
//! fence, and checks all its message rings once more. It parks only if they are empty. A sender pushes, executes a
//! fence, and wakes the receiver if `asleep` is set. That sender also clears the flag, so that no other sender wakes
//! the receiver again.
//!
//! No wake-up is lost, because one of the two fences comes first in their total order. So either the receiver's second
//! check sees the pushed message, or the sender sees that `asleep` is set.
//!
//! Tests compile this file a second time under loom (`bell_under_loom.rs`), so it takes its atomics from `super::sync`.

use super::sync::{AtomicBool, Ordering, fence};

#[derive(Debug)]
pub struct Bell {
    asleep: AtomicBool,
}

impl Default for Bell {
    fn default() -> Self {
        Self::new()
    }
}

impl Bell {
    pub fn new() -> Self {
        Self { asleep: AtomicBool::new(false) }
    }

    /// Returns whether the calling sender must wake the receiver. A sender calls this after a batch
    /// of pushes. If several senders do so while the receiver sleeps, only one of them gets `true`.
    #[must_use = "a sleeping receiver has to be woken"]
    pub fn knock(&self) -> bool {
        fence(Ordering::SeqCst);
        self.asleep.load(Ordering::Relaxed) && self.asleep.swap(false, Ordering::Relaxed)
    }

    /// Returns whether the receiver may park. The receiver calls this before it parks. `empty` must return whether all
    /// of the receiver's rings are empty. Once this method has returned `true`, the first sender that pushes a message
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
