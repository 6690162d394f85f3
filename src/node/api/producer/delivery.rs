//! Delivery results of the records that a producer has accepted.

#![expect(clippy::disallowed_types, reason = "driver: any thread may wait, and none wakes under the lock")]

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crate::api::coalescing::WaiterInterest;
use crate::handle::{Error, Result, wait_on, wait_on_for};

/// Where a record was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Placed {
    /// The index of the partition in its topic.
    pub partition: u32,
    /// The record's offset in the partition.
    pub offset: u64,
}

/// What has become of one batch, which all of its records share.
#[derive(Debug)]
pub(super) struct BatchTicket {
    partition: u32,
    fate: OnceLock<Fate>,
    /// The number of the last waiter, and one waker for each.
    waiting: Mutex<(u64, BTreeMap<u64, Waker>)>,
    pub interest: WaiterInterest,
    hold: Arc<Hold>,
}

/// Ends the coalescing of all partitions of a producer, when somebody begins to wait for any of its records.
#[derive(Debug, Default)]
pub(super) struct Hold {
    pub is_on: AtomicBool,
    pub release: OnceLock<Waker>,
}

impl Hold {
    fn on_wait(&self) {
        if self.is_on.load(Ordering::SeqCst) && self.is_on.swap(false, Ordering::SeqCst) {
            self.release.get().into_iter().for_each(Waker::wake_by_ref);
        }
    }
}

/// The wakers of records that have ended. They are the program's code, so they run only after the producer is unlocked.
pub(super) type Woken = Vec<Waker>;

#[derive(Debug)]
enum Fate {
    /// The offset of the batch's first record, or the error.
    Ended(Result<u64>),
    /// The batches that have its records now, each with the index that its first record had.
    Split(Vec<(u32, Arc<BatchTicket>)>),
}

impl BatchTicket {
    pub fn new(partition: u32, hold: &Arc<Hold>) -> Arc<Self> {
        let (fate, waiting, interest) = Default::default();
        Arc::new(Self { partition, fate, waiting, interest, hold: Arc::clone(hold) })
    }

    pub fn end(&self, outcome: Result<u64>, woken: &mut Woken) {
        self.settle(Fate::Ended(outcome), woken);
    }

    pub fn split(&self, parts: Vec<(u32, Arc<Self>)>, woken: &mut Woken) {
        self.settle(Fate::Split(parts), woken);
    }

    fn settle(&self, fate: Fate, woken: &mut Woken) {
        assert!(self.fate.set(fate).is_ok(), "a batch has one fate");
        let waiting = std::mem::take(&mut self.waiting().1);
        woken.extend(waiting.into_values());
    }

    fn waiting(&self) -> MutexGuard<'_, (u64, BTreeMap<u64, Waker>)> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The pending acknowledgement of one record: await it, or call [`Delivery::wait`]. Waiting is optional: the record is
/// sent anyway, and [`Producer::flush`](crate::api::Producer::flush) reports any error.
#[derive(Debug)]
pub struct Delivery {
    ticket: Arc<BatchTicket>,
    index: u32,
    /// Its number among the ticket's waiters, once it has waited.
    waiter: Option<u64>,
}

impl Delivery {
    pub(super) fn new(ticket: &Arc<BatchTicket>, index: u32) -> Self {
        Self { ticket: Arc::clone(ticket), index, waiter: None }
    }

    /// Returns the delivery of a record that no batch has taken.
    pub(super) fn refused(error: Error) -> Self {
        let ticket = BatchTicket::new(0, &Arc::default());
        ticket.end(Err(error), &mut Woken::new());
        Self::new(&ticket, 0)
    }

    fn look(&mut self) -> Option<Result<Placed>> {
        loop {
            match self.ticket.fate.get()? {
                Fate::Ended(outcome) => {
                    let (partition, index) = (self.ticket.partition, u64::from(self.index));
                    return Some(outcome.clone().map(|base| Placed { partition, offset: base + index }));
                }
                Fate::Split(parts) => {
                    let (first, part) = &parts[parts.partition_point(|(first, _)| *first <= self.index) - 1];
                    *self = Self::new(part, self.index - first);
                }
            }
        }
    }

    /// Blocks this thread until the record is acknowledged.
    ///
    /// # Errors
    /// Returns the error of a failed write. [`Error::outcome`](crate::api::Error::outcome) shows whether the record may
    /// still be in the log.
    pub fn wait(self) -> Result<Placed> {
        wait_on(self)
    }

    /// Blocks this thread until the record is acknowledged, or returns `None` after `time`.
    pub fn wait_for(&mut self, time: Duration) -> Option<Result<Placed>> {
        wait_on_for(self, time)
    }
}

impl Clone for Delivery {
    fn clone(&self) -> Self {
        Self::new(&self.ticket, self.index)
    }
}

impl Drop for Delivery {
    fn drop(&mut self) {
        if let Some(waiter) = self.waiter.filter(|_| self.ticket.fate.get().is_none()) {
            let _waker = self.ticket.waiting().1.remove(&waiter);
        }
    }
}

impl Future for Delivery {
    type Output = Result<Placed>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        loop {
            if let Some(outcome) = this.look() {
                return Poll::Ready(outcome);
            }
            this.ticket.interest.on_poll();
            this.ticket.hold.on_wait();
            let waker = cx.waker().clone();
            let mut waiting = this.ticket.waiting();
            // The batch may have ended before it could know of this waker.
            if this.ticket.fate.get().is_none() {
                waiting.0 += 1;
                let waiter = *this.waiter.get_or_insert(waiting.0);
                let _earlier = waiting.1.insert(waiter, waker);
                drop(waiting);
                return Poll::Pending;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiter_has_one_waker_until_it_is_dropped() {
        let ticket = BatchTicket::new(0, &Arc::default());
        let mut deliveries = [0, 1].map(|index| Delivery::new(&ticket, index));
        for _ in 0..10 {
            deliveries.iter_mut().for_each(|delivery| assert!(delivery.wait_for(Duration::ZERO).is_none()));
        }
        assert_eq!(ticket.waiting().1.len(), 2);
        drop(deliveries);
        assert!(ticket.waiting().1.is_empty());
    }
}
