//! Passes work between threads, of which none may wait for another or allocate for each item.
//!
//! This file imports its atomics and queues from `super::sync`, so that `passing_under_loom.rs` can substitute loom's.

use super::sync::{ArrayQueue, AtomicBool, Ordering, SegQueue, fence};

/// An unbounded queue that allocates only while more items wait than its ring holds. Any thread may push, and one at a
/// time may pop.
pub struct SpillQueue<T> {
    ring: ArrayQueue<T>,
    /// A sender's items here are newer than its items in the ring.
    spilled: SegQueue<T>,
}

impl<T> SpillQueue<T> {
    /// Creates a queue whose ring holds `slots` items.
    pub fn new(slots: usize) -> Self {
        Self { ring: ArrayQueue::new(slots), spilled: SegQueue::new() }
    }

    /// Adds an item.
    pub fn push(&self, item: T) {
        let pushed = if self.spilled.is_empty() { self.ring.push(item) } else { Err(item) };
        if let Err(item) = pushed {
            self.spilled.push(item);
        }
    }

    /// Takes the oldest item.
    pub fn pop(&self) -> Option<T> {
        // This is read first, since a sender may fill the ring and spill right after the ring was found empty.
        let has_spilled = !self.spilled.is_empty();
        self.ring.pop().or_else(|| if has_spilled { self.spilled.pop() } else { None })
    }

    /// Whether no item waits.
    pub fn is_empty(&self) -> bool {
        self.ring.is_empty() && self.spilled.is_empty()
    }
}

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
