//! Passes work between threads, of which none may wait for another or allocate for each item.
//!
//! This file imports its atomics from `super::sync`, so that `passing_under_loom.rs` can substitute loom's.

pub use super::lane::Lane;
pub use super::spill_queue::SpillQueue;
use super::sync::{AtomicBool, Ordering, fence};

/// Lets a thread leave work to the holder of a lock instead of waiting for the lock.
///
/// The thread raises the flag and then tries the lock. Each holder unlocks and then looks at the flag. One of their two
/// fences comes first, so either the try finds the lock free, or the holder finds the flag raised.
#[derive(Debug, Default)]
pub struct WorkFlag(AtomicBool);

impl WorkFlag {
    /// Announces work. Try the lock next.
    pub fn raise(&self) {
        self.0.swap(true, Ordering::AcqRel);
        fence(Ordering::SeqCst);
    }

    /// Lowers the flag, under the lock. Returns whether there may be work.
    #[inline]
    pub fn take(&self) -> bool {
        self.0.load(Ordering::Relaxed) && self.0.swap(false, Ordering::AcqRel)
    }

    /// Whether a thread that has just unlocked has to try the lock again.
    #[inline]
    pub fn is_raised_after_unlock(&self) -> bool {
        fence(Ordering::SeqCst);
        self.0.load(Ordering::Relaxed)
    }
}
