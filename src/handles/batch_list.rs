//! The list of a read's batches. Its memory returns to the thread that drops it, for that thread's next read.

use std::cell::RefCell;
use std::collections::VecDeque;

use bytes::Bytes;
use highwater_shards::batch::BatchHeader;

/// A thread keeps lists with room for so many batches in all, which is about half a megabyte.
const KEPT_BATCHES_MAX: usize = 4096;
const BATCHES_MIN: usize = 8;

/// The header and the decompressed records of each batch.
pub(super) type Batches = VecDeque<(BatchHeader, Bytes)>;

// The lists, and the sum of their capacities. A thread that ends may drop records after this is gone.
thread_local!(static KEPT: RefCell<(Vec<Batches>, usize)> = const { RefCell::new((Vec::new(), 0)) });

#[derive(Clone)]
pub(super) struct BatchList(pub Batches);

impl BatchList {
    pub fn new() -> Self {
        let kept = KEPT.try_with(|kept| {
            let (lists, capacity) = &mut *kept.borrow_mut();
            lists.pop().inspect(|list| *capacity -= list.capacity())
        });
        Self(kept.ok().flatten().unwrap_or_else(|| Batches::with_capacity(BATCHES_MIN)))
    }
}

impl Drop for BatchList {
    fn drop(&mut self) {
        self.0.clear();
        let _ = KEPT.try_with(|kept| {
            let (lists, capacity) = &mut *kept.borrow_mut();
            if (BATCHES_MIN..=KEPT_BATCHES_MAX - *capacity).contains(&self.0.capacity()) {
                *capacity += self.0.capacity();
                lists.push(std::mem::take(&mut self.0));
            }
        });
    }
}
