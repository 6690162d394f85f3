//! Tests `lane.rs`, `passing.rs` and `spill_queue.rs` under loom, which also fails a call that spins until another thread goes on.

mod sync {
    pub use loom::cell::UnsafeCell;
    pub use loom::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize, Ordering, fence};
}

#[path = "spill_queue.rs"]
#[expect(clippy::duplicate_mod, reason = "with other atomics")]
mod spill_queue;

#[path = "lane.rs"]
#[expect(clippy::duplicate_mod, reason = "with other atomics")]
mod lane;

#[path = "passing.rs"]
#[expect(clippy::duplicate_mod, reason = "with other atomics")]
mod passing;

use loom::sync::Arc;
use loom::thread;
use passing::{Lane, SpillQueue, WorkFlag};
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

#[test]
fn two_senders_lose_nothing_to_two_receivers() {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(3);
    model.check(|| {
        let queue = Arc::new(SpillQueue::new(1));
        let own = Arc::clone(&queue);
        let other = thread::spawn(move || {
            own.push(0);
            own.pop()
        });
        queue.push(1);
        let popped = [queue.pop(), other.join().unwrap(), queue.pop(), queue.pop()];
        let mut items = Vec::from_iter(popped.into_iter().flatten());
        items.sort_unstable();
        assert_eq!(items, [0, 1]);
    });
}

#[test]
fn a_single_sender_is_refused_only_while_all_slots_are_taken() {
    loom::model(|| {
        let queue = Arc::new(SpillQueue::new(2));
        assert_eq!([0, 1, 2].map(|item| queue.try_push(item)), [Ok(()), Ok(()), Err(2)]);
        let receiver = Arc::clone(&queue);
        let other = thread::spawn(move || receiver.pop());
        let refused = queue.try_push(2).err();
        assert_eq!(other.join().unwrap(), Some(0));
        refused.into_iter().for_each(|item| queue.try_push(item).unwrap());
        assert_eq!([(); 3].map(|()| queue.pop()), [Some(1), Some(2), None]);
    });
}

#[test]
fn a_sender_that_stops_within_its_push_holds_up_no_other_item() {
    for slots in 0..4 {
        loom::model(move || {
            let queue = SpillQueue::new(slots);
            queue.push_around(0, || {
                assert!(queue.is_empty());
                for item in 1..10 {
                    queue.push(item);
                    assert_eq!([queue.pop(), queue.pop()], [Some(item), None]);
                }
            });
            assert_eq!(queue.pop(), Some(0));
        });
    }
}

#[test]
fn a_sender_that_stops_within_its_push_makes_no_other_one_allocate() {
    let queue = super::passing::SpillQueue::new(4);
    queue.push_around(0, || {
        let counted = allocation_counter::measure(|| {
            for item in 1..10 {
                queue.push(item);
                assert_eq!(queue.pop(), Some(item));
            }
        });
        assert_eq!(counted.count_total, 0);
    });
}

#[test]
fn a_lane_keeps_the_order_between_its_ring_and_its_spill() {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(3);
    model.check(|| {
        let lane = Arc::new(Lane::<u8, 1>::new(1, 1));
        let sender = Arc::clone(&lane);
        let other = thread::spawn(move || {
            (0..3).filter(|&item| !sender.push_with(&[item], || item)).for_each(|item| sender.push(item))
        });
        let pop =
            || lane.pop_with(|item, bytes| bytes.iter().all(|&byte| byte == item).then_some(item).unwrap());
        let mut items = Vec::from_iter((0..3).filter_map(|_| pop()));
        other.join().unwrap();
        items.extend(std::iter::from_fn(pop));
        assert_eq!((items, lane.is_empty()), (vec![0, 1, 2], true));
    });
}

#[test]
fn two_senders_of_a_lane_keep_their_own_orders() {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(2);
    model.check(|| {
        let lane = Arc::new(Lane::<u8>::new(2, 1));
        let own = Arc::clone(&lane);
        let other = thread::spawn(move || (0..2).for_each(|item| own.push(item)));
        lane.push(2);
        let first = lane.pop();
        lane.push(3);
        other.join().unwrap();
        let mut items = Vec::from_iter(first.into_iter().chain(std::iter::from_fn(|| lane.pop())));
        items.sort_by_key(|item| item / 2);
        assert_eq!(items, [0, 1, 2, 3]);
    });
}

#[test]
fn a_sender_that_stops_within_the_ring_holds_up_no_other_item() {
    let lane = super::passing::Lane::<u8>::new(2, 2);
    let others = || {
        for item in 1..10 {
            lane.push(item);
            assert_eq!([lane.pop(), lane.pop()], [Some(item), None]);
        }
    };
    assert!(lane.push_with(&[], || u8::try_from(allocation_counter::measure(others).count_total).unwrap()));
    assert_eq!(lane.pop(), Some(0), "and nothing was allocated");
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
