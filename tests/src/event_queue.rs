//! A queue of future events, ordered by virtual time. Events at the same instant happen in a random order.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use highwater_shards::time::Instant;

use crate::rng::Rng;

#[derive(Debug)]
pub struct EventQueue<E> {
    heap: BinaryHeap<Reverse<(Instant, u32, u32)>>,
    /// The events. The `BinaryHeap` holds only indexes into this vector, so that its items are cheap to move.
    slots: Vec<Option<E>>,
    free: Vec<u32>,
    rng: Rng,
}

impl<E> EventQueue<E> {
    pub fn new(rng: Rng) -> Self {
        Self { heap: BinaryHeap::new(), slots: Vec::new(), free: Vec::new(), rng }
    }

    pub fn push(&mut self, at: Instant, event: E) {
        let slot = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            u32::try_from(self.slots.len() - 1).expect("a run has few events under way")
        });
        self.slots[slot as usize] = Some(event);
        let tie = u32::try_from(self.rng.draw() >> 32).expect("32 bits");
        self.heap.push(Reverse((at, tie, slot)));
    }

    /// Returns the time of the next event.
    pub fn next_at(&self) -> Option<Instant> {
        self.heap.peek().map(|Reverse((at, ..))| *at)
    }

    pub fn pop(&mut self) -> Option<(Instant, E)> {
        let Reverse((at, _, slot)) = self.heap.pop()?;
        self.free.push(slot);
        let event = self.slots[slot as usize].take().expect("a slot in the heap is filled");
        Some((at, event))
    }
}

/// Keeps the messages from one sender to one receiver in order, so that a later message never arrives earlier.
#[derive(Clone, Copy, Debug, Default)]
pub struct FifoLane {
    last: Instant,
}

impl FifoLane {
    /// Returns the arrival time of a message that is due at time `at`.
    /// The message is delayed if it would otherwise overtake the previous message.
    pub fn arrival(&mut self, at: Instant) -> Instant {
        let after = Instant::from_nanos(self.last.as_nanos() + 1);
        self.last = at.max(after);
        self.last
    }
}
