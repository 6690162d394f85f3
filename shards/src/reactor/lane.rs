//! A queue for a receiver that polls. An item passes from core to core once, in memory that only its sender writes.
//!
//! Items go through a small ring, whose next slot the receiver watches. A sender that finds the ring full, or another sender
//! in it, uses a [`SpillQueue`] instead. So do all later senders until that is empty, which keeps the order.
//!
//! This file imports its atomics from `super::sync`, so that `passing_under_loom.rs` can substitute loom's.

#![expect(unsafe_code, reason = "driver: slots pass between threads by their numbers")]

use std::fmt;
use std::mem::MaybeUninit;

use super::spill_queue::SpillQueue;
use super::sync::{AtomicBool, AtomicUsize, Ordering, UnsafeCell};

/// An unbounded queue, in which no thread waits for another. Each item may have up to `BYTES` bytes travel with it.
///
/// Any thread may push. One at a time should pop, since a second one finds nothing meanwhile.
pub struct Lane<T, const BYTES: usize = 0> {
    ring: Box<[Slot<T, BYTES>]>,
    sending: End,
    receiving: End,
    /// The number of items that are in `spill`, or on their way there.
    spilled: AtomicUsize,
    spill: SpillQueue<T>,
}

/// Processors fetch lines in pairs.
#[derive(Default)]
#[repr(align(128))]
struct End {
    is_locked: AtomicBool,
    /// The number of items that have passed this end of the ring.
    passed: AtomicUsize,
    /// What the senders have last read of the receiver's `passed`.
    seen: AtomicUsize,
}

#[repr(C, align(128))]
struct Slot<T, const BYTES: usize> {
    /// The senders' `passed` after they have filled the slot.
    number: AtomicUsize,
    content: UnsafeCell<Content<T, BYTES>>,
}

#[repr(C)]
struct Content<T, const BYTES: usize> {
    len: usize,
    item: MaybeUninit<T>,
    bytes: [u8; BYTES],
}

/// Loads each line of the bytes, so that they cross between the cores together with the item and not after it.
#[inline]
fn touched<T, const BYTES: usize>(content: &Content<T, BYTES>) -> &Content<T, BYTES> {
    let bytes = &content.bytes[..content.len];
    for byte in bytes.iter().step_by(64).chain(bytes.last()) {
        std::hint::black_box(*byte);
    }
    content
}

// SAFETY: a slot's content is reached by one thread at a time, and so is sent and never shared.
unsafe impl<T: Send, const BYTES: usize> Sync for Lane<T, BYTES> {}

impl End {
    /// Returns `None` if another thread is at this end.
    #[inline]
    fn with<R>(&self, work: impl FnOnce(usize) -> Option<R>) -> Option<R> {
        self.is_locked.compare_exchange(false, true, Ordering::Acquire, Ordering::Relaxed).ok()?;
        let outcome = work(self.passed.load(Ordering::Relaxed));
        self.is_locked.store(false, Ordering::Release);
        outcome
    }
}

impl<T, const BYTES: usize> Lane<T, BYTES> {
    /// Creates a queue that holds `ring_slots` items in its ring, and `spill_slots` more without allocating.
    pub fn new(ring_slots: usize, spill_slots: usize) -> Self {
        assert!(ring_slots.is_power_of_two(), "the numbers of slots wrap around");
        let slot = |_| Slot {
            number: AtomicUsize::new(0),
            content: UnsafeCell::new(Content { len: 0, item: MaybeUninit::uninit(), bytes: [0; BYTES] }),
        };
        let (ring, spill) = ((0..ring_slots).map(slot).collect(), SpillQueue::new(spill_slots));
        Self { ring, sending: End::default(), receiving: End::default(), spilled: AtomicUsize::new(0), spill }
    }

    #[inline]
    fn slot(&self, passed: usize) -> &Slot<T, BYTES> {
        &self.ring[passed & (self.ring.len() - 1)]
    }

    /// Adds an item.
    #[inline]
    pub fn push(&self, item: T) {
        let mut item = Some(item);
        self.push_with(&[], || item.take().expect("it is pushed once"));
        if let Some(item) = item {
            self.spilled.fetch_add(1, Ordering::Relaxed);
            self.spill.push(item);
        }
    }

    /// Adds `item` with a copy of `bytes`, if the ring can take both now. Returns whether it has.
    #[inline]
    pub fn push_with(&self, bytes: &[u8], item: impl FnOnce() -> T) -> bool {
        let has_room = |passed: usize| {
            let is_free = |seen| passed.wrapping_sub(seen) < self.ring.len();
            if !is_free(self.sending.seen.load(Ordering::Relaxed)) {
                self.sending.seen.store(self.receiving.passed.load(Ordering::Acquire), Ordering::Relaxed);
            }
            is_free(self.sending.seen.load(Ordering::Relaxed))
        };
        let fill = |passed: usize| {
            let (slot, next) =
                (Some(self.slot(passed)).filter(|_| has_room(passed))?, passed.wrapping_add(1));
            slot.content.with_mut(|content| {
                // SAFETY: this thread has locked the sending end, and the receiver has passed the slot's last item.
                let content = unsafe { &mut *content };
                content.bytes[..bytes.len()].copy_from_slice(bytes);
                (content.len, content.item) = (bytes.len(), MaybeUninit::new(item()));
            });
            slot.number.store(next, Ordering::Release);
            self.sending.passed.store(next, Ordering::Relaxed);
            // Looking at the receiver's end now, and not before the next item, delays neither.
            Some(has_room(next))
        };
        bytes.len() <= BYTES && self.spilled.load(Ordering::Acquire) == 0 && self.sending.with(fill).is_some()
    }

    /// Takes the oldest item.
    #[inline]
    pub fn pop(&self) -> Option<T> {
        self.pop_with(|item, _| item)
    }

    /// Passes the oldest item to `take`, with the bytes that came with it.
    #[inline]
    pub fn pop_with<R>(&self, take: impl FnOnce(T, &[u8]) -> R) -> Option<R> {
        if self.is_empty() {
            return None;
        }
        self.receiving.with(|passed| {
            // What a sender has put into the ring before it spilled is visible only once the spilled item is.
            let has_spilled = !self.spill.is_empty();
            if !self.is_filled(passed) {
                let item = has_spilled.then(|| self.spill.pop())??;
                self.spilled.fetch_sub(1, Ordering::Release);
                return Some(take(item, &[]));
            }
            let outcome = self.slot(passed).content.with_mut(|content| {
                // SAFETY: the slot is filled, and no sender returns to it before `passed` rises. The item is read once: if
                // `take` panics, this end stays locked.
                let (item, content) = unsafe { (touched(&*content).item.assume_init_read(), &*content) };
                take(item, &content.bytes[..content.len])
            });
            self.receiving.passed.store(passed.wrapping_add(1), Ordering::Release);
            Some(outcome)
        })
    }

    #[inline]
    fn is_filled(&self, passed: usize) -> bool {
        self.slot(passed).number.load(Ordering::Acquire) == passed.wrapping_add(1)
    }

    /// Whether no item waits. This writes nothing. While another thread pops, it may overlook the items that one will get next.
    #[inline]
    pub fn is_empty(&self) -> bool {
        !self.is_filled(self.receiving.passed.load(Ordering::Relaxed)) && self.spill.is_empty()
    }
}

impl<T, const BYTES: usize> Default for Lane<T, BYTES> {
    fn default() -> Self {
        Self::new(1, 0)
    }
}

impl<T, const BYTES: usize> fmt::Debug for Lane<T, BYTES> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lane").field("ring_slots", &self.ring.len()).finish_non_exhaustive()
    }
}

impl<T, const BYTES: usize> Drop for Lane<T, BYTES> {
    fn drop(&mut self) {
        while self.pop().is_some() {}
    }
}
