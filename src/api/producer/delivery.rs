//! Delivery results of the records that a producer has accepted.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use crossbeam_queue::SegQueue;

use crate::api::coalescing::WaiterInterest;
use crate::handle::{Result, block_on_for, wait_on};

/// Where a record was written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Placed {
    /// The index of the partition in its topic.
    pub partition: u32,
    /// The record's offset in the partition.
    pub offset: u64,
}

/// The outcome of one batch, which all of its records share.
#[derive(Debug)]
pub(super) struct BatchTicket {
    partition: u32,
    /// The offset of the batch's first record, or the error. The cell is empty until the batch has completed.
    outcome: OnceLock<Result<u64>>,
    waiting: SegQueue<Waker>,
    pub interest: WaiterInterest,
}

impl BatchTicket {
    pub fn new(partition: u32) -> Arc<Self> {
        Arc::new(Self {
            partition,
            outcome: OnceLock::new(),
            waiting: SegQueue::new(),
            interest: WaiterInterest::default(),
        })
    }

    pub fn end(&self, outcome: Result<u64>) {
        // The first outcome counts.
        let _ = self.outcome.set(outcome);
        while let Some(waker) = self.waiting.pop() {
            waker.wake();
        }
    }
}

/// The pending acknowledgement of one record: await it, or call [`Delivery::wait`]. Waiting is optional: the record is
/// sent anyway, and [`Producer::flush`](crate::api::Producer::flush) reports any error.
#[derive(Clone, Debug)]
pub struct Delivery {
    ticket: Arc<BatchTicket>,
    index: u32,
}

impl Delivery {
    pub(super) fn new(ticket: &Arc<BatchTicket>, index: u32) -> Self {
        Self { ticket: Arc::clone(ticket), index }
    }

    fn look(&self) -> Option<Result<Placed>> {
        let outcome = self.ticket.outcome.get()?;
        let placed =
            |base: &u64| Placed { partition: self.ticket.partition, offset: base + u64::from(self.index) };
        Some(outcome.as_ref().map(placed).map_err(Clone::clone))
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
        block_on_for(self, time)
    }
}

impl Future for Delivery {
    type Output = Result<Placed>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        if let Some(outcome) = self.look() {
            return Poll::Ready(outcome);
        }
        self.ticket.interest.on_poll();
        self.ticket.waiting.push(cx.waker().clone());
        // The batch may have ended before it knew of this waker.
        self.look().map_or(Poll::Pending, Poll::Ready)
    }
}
