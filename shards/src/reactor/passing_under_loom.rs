//! Tests `passing.rs` under loom. Each operation of crossbeam's queues is modelled as one step.

mod sync {
    use std::collections::VecDeque;

    use loom::sync::Mutex;
    pub use loom::sync::atomic::{AtomicBool, Ordering, fence};

    pub struct ArrayQueue<T>(Mutex<VecDeque<T>>, usize);

    impl<T> ArrayQueue<T> {
        pub fn new(slots: usize) -> Self {
            Self(Mutex::default(), slots)
        }

        pub fn push(&self, item: T) -> Result<(), T> {
            let mut items = self.0.lock().unwrap();
            if items.len() == self.1 {
                return Err(item);
            }
            items.push_back(item);
            Ok(())
        }

        pub fn pop(&self) -> Option<T> {
            self.0.lock().unwrap().pop_front()
        }

        pub fn is_empty(&self) -> bool {
            self.0.lock().unwrap().is_empty()
        }
    }

    pub struct SegQueue<T>(ArrayQueue<T>);

    impl<T> SegQueue<T> {
        pub fn new() -> Self {
            Self(ArrayQueue::new(usize::MAX))
        }

        pub fn push(&self, item: T) {
            assert!(self.0.push(item).is_ok());
        }

        pub fn pop(&self) -> Option<T> {
            self.0.pop()
        }

        pub fn is_empty(&self) -> bool {
            self.0.is_empty()
        }
    }
}

#[path = "passing.rs"]
#[expect(clippy::duplicate_mod, reason = "with other atomics")]
mod passing;

use loom::sync::Arc;
use loom::thread;
use passing::{SpillQueue, WorkFlag};
use sync::{AtomicBool, Ordering};

#[test]
fn items_keep_their_order_through_a_spill() {
    loom::model(|| {
        let queue = Arc::new(SpillQueue::new(1));
        let sender = Arc::clone(&queue);
        let other = thread::spawn(move || (0..3).for_each(|item| sender.push(item)));
        let mut items = Vec::from_iter((0..2).filter_map(|_| queue.pop()));
        other.join().unwrap();
        items.extend(std::iter::from_fn(|| queue.pop()));
        assert_eq!((items, queue.is_empty()), (vec![0, 1, 2], true));
    });
}

#[derive(Default)]
struct Guarded {
    flag: WorkFlag,
    is_locked: AtomicBool,
    has_work: AtomicBool,
    is_done: AtomicBool,
}

impl Guarded {
    fn serve(&self) {
        // A try that fails is only a relaxed load.
        while !self.is_locked.load(Ordering::Relaxed) && !self.is_locked.swap(true, Ordering::Acquire) {
            if self.flag.take() && self.has_work.load(Ordering::Relaxed) {
                self.is_done.store(true, Ordering::Relaxed);
            }
            self.is_locked.swap(false, Ordering::Release);
            if !self.flag.is_raised_after_unlock() {
                return;
            }
        }
    }
}

#[test]
fn work_is_done_by_its_sender_or_by_the_holder_of_the_lock() {
    loom::model(|| {
        let guarded = Arc::new(Guarded::default());
        let sender = Arc::clone(&guarded);
        let other = thread::spawn(move || {
            sender.has_work.store(true, Ordering::Relaxed);
            sender.flag.raise();
            sender.serve();
        });
        guarded.serve();
        other.join().unwrap();
        assert!(guarded.is_done.load(Ordering::Relaxed));
    });
}
