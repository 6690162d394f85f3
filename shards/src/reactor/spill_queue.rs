//! A queue in which no thread waits for another, even if that one loses its core in the middle of a call.
//!
//! A push fills a node that it has to itself, and then links the node with one atomic step. The receiver so never sees an
//! unfinished push. It takes all linked nodes at once, and turns their order round.
//!
//! This file imports its atomics from `super::sync`, so that `passing_under_loom.rs` can substitute loom's.

#![expect(unsafe_code, reason = "driver: nodes pass between threads as pointers")]

use std::{fmt, ptr};

use super::sync::{AtomicBool, AtomicPtr, AtomicUsize, Ordering, UnsafeCell};

/// A push tries so many slots, since a thread that has lost its core may hold one for long.
const PROBES: usize = 3;

/// An unbounded queue that allocates only while more items wait than it has slots. Any thread may push. One at a time
/// should pop, since a second one finds nothing meanwhile.
pub struct SpillQueue<T> {
    /// The node that was linked last. Each leads to the one before it.
    newest: OwnLine<AtomicPtr<Node<T>>>,
    /// Counts the slots that pushes have tried. Slots come free in the order in which they were taken.
    cursor: OwnLine<AtomicUsize>,
    taken: OwnLine<Taken<T>>,
    slots: Vec<Node<T>>,
}

/// Keeps what one side writes out of the other's cache lines.
#[repr(align(64))]
struct OwnLine<T>(T);

/// The nodes that the receiver has taken over. Each leads to the one after it.
struct Taken<T> {
    oldest: AtomicPtr<Node<T>>,
    is_locked: AtomicBool,
}

struct Node<T> {
    /// Whoever clears this has the node to itself until it links it. The receiver then has it until it sets this.
    is_free: AtomicBool,
    next: AtomicPtr<Node<T>>,
    item: UnsafeCell<Option<T>>,
}

// SAFETY: an item is reached only by the one thread that has its node, and so is sent and never shared.
unsafe impl<T: Send> Sync for SpillQueue<T> {}

impl<T> Node<T> {
    fn new(item: Option<T>) -> Self {
        let is_free = AtomicBool::new(item.is_none());
        Self { is_free, next: AtomicPtr::new(ptr::null_mut()), item: UnsafeCell::new(item) }
    }

    /// Stores `item` if the slot is free. The caller has to link the node then.
    fn fill(&self, item: T) -> Result<*mut Self, T> {
        if self.is_free.compare_exchange(true, false, Ordering::Acquire, Ordering::Relaxed).is_err() {
            return Err(item);
        }
        // SAFETY: this thread has cleared `is_free`.
        self.item.with_mut(|cell| unsafe { *cell = Some(item) });
        Ok(ptr::from_ref(self).cast_mut())
    }
}

impl<T> SpillQueue<T> {
    /// Creates a queue that holds `slots` items without allocating.
    pub fn new(slots: usize) -> Self {
        Self {
            newest: OwnLine(AtomicPtr::new(ptr::null_mut())),
            cursor: OwnLine(AtomicUsize::new(0)),
            taken: OwnLine(Taken {
                oldest: AtomicPtr::new(ptr::null_mut()),
                is_locked: AtomicBool::new(false),
            }),
            slots: std::iter::repeat_with(|| Node::new(None)).take(slots).collect(),
        }
    }

    /// Returns the number of slots.
    pub fn slots(&self) -> usize {
        self.slots.len()
    }

    /// Adds an item.
    pub fn push(&self, item: T) {
        self.link(self.fill_node(item));
    }

    /// Adds an item unless all slots are taken. With several senders it may fail sooner.
    pub fn try_push(&self, item: T) -> Result<(), T> {
        let at = self.cursor.0.load(Ordering::Relaxed);
        let node = self.slots[at % self.slots.len()].fill(item)?;
        self.cursor.0.store(at.wrapping_add(1), Ordering::Relaxed);
        self.link(node);
        Ok(())
    }

    fn fill_node(&self, mut item: T) -> *mut Node<T> {
        for _ in 0..PROBES.min(self.slots.len()) {
            let at = self.cursor.0.fetch_add(1, Ordering::Relaxed);
            match self.slots[at % self.slots.len()].fill(item) {
                Ok(node) => return node,
                Err(refused) => item = refused,
            }
        }
        Box::into_raw(Box::new(Node::new(Some(item))))
    }

    fn link(&self, node: *mut Node<T>) {
        let point_at = |newest| {
            // SAFETY: this thread has filled the node, and nobody else knows of it until the update succeeds.
            unsafe { &*node }.next.store(newest, Ordering::Relaxed);
            Some(node)
        };
        // Only another call that completes makes this try again.
        let _ = self.newest.0.fetch_update(Ordering::SeqCst, Ordering::Relaxed, point_at);
    }

    /// Takes the oldest item.
    pub fn pop(&self) -> Option<T> {
        let Taken { oldest, is_locked } = &self.taken.0;
        if self.is_empty() {
            return None;
        }
        is_locked.compare_exchange(false, true, Ordering::Acquire, Ordering::Relaxed).ok()?;
        let mut first = oldest.load(Ordering::Relaxed);
        if first.is_null() {
            let mut rest = self.newest.0.swap(ptr::null_mut(), Ordering::SeqCst);
            // SAFETY: a linked node lives until it is popped, and the swap has made these the receiver's.
            while let Some(node) = unsafe { rest.as_ref() } {
                let before = node.next.load(Ordering::Relaxed);
                node.next.store(first, Ordering::Relaxed);
                first = std::mem::replace(&mut rest, before);
            }
        }
        // SAFETY: the node is among those that were taken, and this thread has locked them.
        let item = unsafe { first.as_ref() }.and_then(|node| {
            oldest.store(node.next.load(Ordering::Relaxed), Ordering::Relaxed);
            // SAFETY: the node is not free, so no push touches its item.
            let item = node.item.with_mut(|cell| unsafe { (*cell).take() });
            node.is_free.store(true, Ordering::Release);
            item
        });
        is_locked.store(false, Ordering::Release);
        if !first.is_null() && !self.slots.as_ptr_range().contains(&first.cast_const()) {
            // SAFETY: a node that is no slot came from `Box::into_raw`, and nothing leads to it any more.
            drop(unsafe { Box::from_raw(first) });
        }
        item
    }

    /// Whether no item waits. While another thread pops, this may overlook the items that it will get next.
    pub fn is_empty(&self) -> bool {
        self.taken.0.oldest.load(Ordering::Relaxed).is_null()
            && self.newest.0.load(Ordering::SeqCst).is_null()
    }
}

impl<T> Default for SpillQueue<T> {
    /// Returns a queue that allocates for each item.
    fn default() -> Self {
        Self::new(0)
    }
}

impl<T> fmt::Debug for SpillQueue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpillQueue").field("slots", &self.slots()).finish_non_exhaustive()
    }
}

impl<T> Drop for SpillQueue<T> {
    fn drop(&mut self) {
        while self.pop().is_some() {}
    }
}

/// The steps of a push, for the tests that stop a sender between them.
#[cfg(test)]
impl<T> SpillQueue<T> {
    pub(super) fn push_around(&self, item: T, meanwhile: impl FnOnce()) {
        let node = self.fill_node(item);
        meanwhile();
        self.link(node);
    }
}
