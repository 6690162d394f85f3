//! Delivery results of the records that a producer has accepted.

#![expect(clippy::disallowed_types, reason = "driver: any thread may wait, and none wakes under the lock")]

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering, fence};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use highwater_base::fork::Owner;
use highwater_shards::reactor::passing::WorkFlag;
use smallvec::SmallVec;

use crate::coalescing::WaiterInterest;
use crate::errands::TryCall;
use crate::handle::{Error, GroupEntry, GroupMember, GroupOutcome, Pending, Result, wait_on, wait_on_for};
use crate::lock::try_lock;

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
    owner: Owner,
    /// One waker for each waiter, by its number.
    waiting: Mutex<BTreeMap<NonZeroU64, Waker>>,
    has_settled: WorkFlag,
    pub interest: WaiterInterest,
    waiters: Arc<Waiters>,
}

/// What the waiters for all batches of a producer share.
#[derive(Debug, Default)]
pub(super) struct Waiters {
    /// Whether a batch is held until somebody waits for any record.
    pub is_holding: AtomicBool,
    /// Numbers the waiters, since a split moves a waiter to another batch.
    count: AtomicU64,
    producer: Option<Arc<dyn Awaited>>,
}

/// Hears that somebody waits for one of its records.
pub(super) trait Awaited: std::fmt::Debug + Send + Sync {
    fn on_wait(&self, ends_hold: bool, may_sleep: bool);
}

impl Waiters {
    pub fn of(producer: Arc<dyn Awaited>) -> Arc<Self> {
        Arc::new(Self { producer: Some(producer), ..Self::default() })
    }

    fn on_wait(&self, may_sleep: bool) {
        let ends_hold =
            self.is_holding.load(Ordering::SeqCst) && self.is_holding.swap(false, Ordering::SeqCst);
        self.producer.iter().for_each(|producer| producer.on_wait(ends_hold, may_sleep));
    }

    fn next_waiter(&self) -> NonZeroU64 {
        NonZeroU64::MIN.saturating_add(self.count.fetch_add(1, Ordering::Relaxed))
    }
}

/// The wakers of records that have ended. They are the program's code, so they run only after the producer is unlocked.
#[derive(Debug, Default)]
pub(super) struct Woken {
    /// Usually there is only one, which so needs no allocation.
    first: Option<Waker>,
    rest: Vec<Waker>,
}

impl Woken {
    fn push(&mut self, waker: Waker) {
        match self.first {
            None => self.first = Some(waker),
            Some(_) => self.rest.push(waker),
        }
    }

    pub fn append(&mut self, other: &mut Self) {
        if let Some(first) = other.first.take() {
            self.push(first);
            self.rest.append(&mut other.rest);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.first.is_none()
    }

    pub fn wake(self) {
        self.first.into_iter().chain(self.rest).for_each(Waker::wake);
    }
}

#[derive(Debug)]
enum Fate {
    /// The offset of the batch's first record, or the error.
    Ended(Result<u64>),
    Split(Runs),
}

/// Where a batch's records are now: for each run of them, the index that the first one had, and that one's new ticket.
pub(super) type Runs = SmallVec<[(u32, RecordTicket); 3]>;

impl BatchTicket {
    pub fn new(partition: u32, waiters: &Arc<Waiters>) -> Arc<Self> {
        let (fate, waiting, has_settled, interest) = Default::default();
        Arc::new(Self {
            partition,
            fate,
            waiting,
            has_settled,
            interest,
            waiters: Arc::clone(waiters),
            owner: Owner::default(),
        })
    }

    /// Returns a new ticket for some records of this batch.
    pub fn for_part(&self) -> Arc<Self> {
        Self::new(self.partition, &self.waiters)
    }

    /// Makes the ticket of an ended batch that of a new one.
    pub fn renew(&mut self, partition: u32) {
        (self.partition, self.fate, self.interest) = (partition, OnceLock::new(), WaiterInterest::default());
        self.has_settled = WorkFlag::default();
    }

    pub fn at(self: &Arc<Self>, index: u32) -> RecordTicket {
        RecordTicket { batch: Arc::clone(self), index }
    }

    pub fn end(&self, outcome: Result<u64>, woken: &mut Woken) {
        self.settle(Fate::Ended(outcome), woken);
    }

    pub fn split(&self, parts: impl Into<Runs>, woken: &mut Woken) {
        self.settle(Fate::Split(parts.into()), woken);
    }

    fn settle(&self, fate: Fate, woken: &mut Woken) {
        assert!(self.fate.set(fate).is_ok(), "a batch has one fate");
        self.has_settled.raise();
        self.take_wakers(woken);
    }

    /// If a waiter has the lock, it does this once it has unlocked.
    fn take_wakers(&self, woken: &mut Woken) {
        let Some(mut waiting) = try_lock(&self.waiting) else { return };
        // Emptied like this, the map keeps its memory for the ticket's next batch.
        while let Some((_, waker)) = waiting.pop_first() {
            woken.push(waker);
        }
    }

    fn unlock(&self, waiting: MutexGuard<'_, BTreeMap<NonZeroU64, Waker>>) {
        drop(waiting);
        if self.has_settled.is_raised_after_unlock() {
            // The wakers' tasks must find the fate, which was set before the flag.
            fence(Ordering::Acquire);
            let mut woken = Woken::default();
            self.take_wakers(&mut woken);
            woken.wake();
        }
    }

    /// Takes in an answer that has come. `may_sleep` says that the caller may not look again.
    #[inline]
    fn on_wait(&self, may_sleep: bool) {
        self.interest.on_poll();
        self.waiters.on_wait(may_sleep);
    }

    fn waiting(&self) -> MutexGuard<'_, BTreeMap<NonZeroU64, Waker>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the batch that has a record now, and the record's outcome if that batch has ended.
    #[inline]
    fn find(&self, mut index: u32) -> (&Self, Option<Result<Placed>>) {
        let mut ticket = self;
        loop {
            match ticket.fate.get() {
                None => return (ticket, ticket.owner.is_parent().then(|| Err(Error::stopped().unknown()))),
                Some(Fate::Ended(Ok(base))) => {
                    let placed = Placed { partition: ticket.partition, offset: base + u64::from(index) };
                    return (ticket, Some(Ok(placed)));
                }
                Some(Fate::Ended(Err(error))) => return (ticket, Some(Err(error.clone()))),
                Some(Fate::Split(parts)) => {
                    let (first, part) = &parts[parts.partition_point(|(first, _)| *first <= index) - 1];
                    (ticket, index) = (&part.batch, part.index + index - first);
                }
            }
        }
    }
}

impl GroupOutcome<Placed> for BatchTicket {
    #[inline]
    fn look(&self, index: u32) -> Option<Result<Placed>> {
        self.find(index).1
    }

    fn poll(&self, member: &mut GroupMember, cx: &mut Context<'_>) -> Poll<Result<Placed>> {
        loop {
            let (ticket, outcome) = self.find(member.index);
            if let Some(outcome) = outcome {
                return Poll::Ready(outcome);
            }
            ticket.on_wait(true);
            let waker = cx.waker().clone();
            let mut waiting = ticket.waiting();
            // The batch may have ended before it could know of this waker.
            if ticket.fate.get().is_none() {
                let waiter = *member.waiter.get_or_insert_with(|| self.waiters.next_waiter());
                let _earlier = waiting.insert(waiter, waker);
                ticket.unlock(waiting);
                return Poll::Pending;
            }
            ticket.unlock(waiting);
        }
    }

    fn forget(&self, member: &GroupMember) {
        if let (Some(waiter), (ticket, None)) = (member.waiter, self.find(member.index)) {
            let mut waiting = ticket.waiting();
            let _waker = waiting.remove(&waiter);
            ticket.unlock(waiting);
        }
    }
}

impl GroupEntry<Delivery> for BatchTicket {
    fn into_entry(self: Arc<Self>, index: u32) -> Delivery {
        RecordTicket { batch: self, index }.into_delivery()
    }
}

/// A record's place in its batch, from which each kind of call makes its result without an allocation.
#[derive(Debug)]
pub(super) struct RecordTicket {
    pub batch: Arc<BatchTicket>,
    pub index: u32,
}

impl RecordTicket {
    /// Returns the ticket of a record that no batch has taken.
    pub fn refused(error: Error) -> Self {
        let batch = BatchTicket::new(0, &Arc::default());
        batch.end(Err(error), &mut Woken::default());
        Self { batch, index: 0 }
    }

    pub fn into_delivery(self) -> Delivery {
        Delivery { ticket: self.batch, member: GroupMember { index: self.index, waiter: None } }
    }

    pub fn into_published(self) -> Pending<Placed> {
        Pending::member(self.batch, self.index)
    }

    pub fn into_enqueued(self) -> Pending<Delivery> {
        Pending::joined(self.batch, self.index)
    }
}

/// The pending acknowledgement of one record: await it, or call [`Delivery::wait`]. Waiting is optional: the record is
/// sent anyway, and [`Producer::flush`](crate::Producer::flush) reports any error.
#[derive(Debug)]
pub struct Delivery {
    ticket: Arc<BatchTicket>,
    member: GroupMember,
}

impl Delivery {
    pub(super) fn new(ticket: &Arc<BatchTicket>, index: u32) -> Self {
        RecordTicket { batch: Arc::clone(ticket), index }.into_delivery()
    }

    /// Returns the outcome, if the record has ended. This does not count as waiting for it.
    #[inline]
    pub(super) fn look(&self) -> Option<Result<Placed>> {
        self.ticket.look(self.member.index)
    }

    /// Returns the outcome, or `None` instead of waiting. Like a wait, this lets the batches go that are collecting
    /// records. It suits [a thread that polls](crate::Producer#a-thread-that-polls).
    pub fn try_recv(&self) -> Option<Result<Placed>> {
        let (ticket, outcome) = self.ticket.find(self.member.index);
        outcome.or_else(|| {
            let _call = TryCall::begin();
            ticket.on_wait(false);
            self.look()
        })
    }

    /// Waits for all records of this one's batch, and returns an error of one. The parts of a split end in any order.
    pub(super) async fn whole_batch(self) -> Result<()> {
        let (mut next, mut left, mut outcome) = (Some(Arc::clone(&self.ticket)), Vec::new(), Ok(()));
        while let Some(ticket) = next {
            outcome = outcome.and(Self::new(&ticket, 0).await.map(drop));
            if let Some(Fate::Split(parts)) = ticket.fate.get() {
                left.extend(
                    parts.iter().filter(|(_, part)| part.index == 0).map(|(_, part)| Arc::clone(&part.batch)),
                );
            }
            next = left.pop();
        }
        outcome
    }

    /// Identifies the batch that has the record now, for as long as this delivery exists.
    pub(super) fn batch_key(&self) -> usize {
        std::ptr::from_ref(self.ticket.find(self.member.index).0).addr()
    }

    /// Blocks this thread until the record is acknowledged.
    ///
    /// # Errors
    /// Returns the error of a failed write. [`Error::outcome`] shows whether the record may
    /// still be in the log.
    pub fn wait(self) -> Result<Placed> {
        self.look().unwrap_or_else(|| wait_on(self))
    }

    /// Blocks this thread until the record is acknowledged, or returns `None` after `time`.
    pub fn wait_for(&mut self, time: Duration) -> Option<Result<Placed>> {
        self.look().or_else(|| wait_on_for(self, time))
    }
}

impl Clone for Delivery {
    fn clone(&self) -> Self {
        Self::new(&self.ticket, self.member.index)
    }
}

impl Drop for Delivery {
    #[inline]
    fn drop(&mut self) {
        if self.member.waiter.is_some() {
            self.ticket.forget(&self.member);
        }
    }
}

impl Future for Delivery {
    type Output = Result<Placed>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        GroupOutcome::poll(&*this.ticket, &mut this.member, cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_waiter_has_one_waker_until_it_is_dropped() {
        let ticket = BatchTicket::new(0, &Arc::default());
        let mut deliveries = [0, 1].map(|index| Delivery::new(&ticket, index));
        let mut published = RecordTicket { batch: Arc::clone(&ticket), index: 2 }.into_published();
        for _ in 0..10 {
            deliveries.iter_mut().for_each(|delivery| assert!(delivery.wait_for(Duration::ZERO).is_none()));
            assert!(published.wait_for(Duration::ZERO).is_none());
        }
        assert_eq!(ticket.waiting().len(), 3);
        drop((deliveries, published));
        assert!(ticket.waiting().is_empty());
    }

    #[test]
    fn a_batch_ends_while_a_waiter_has_its_lock() {
        let (ticket, (woken, wakes)) = (BatchTicket::new(0, &Arc::default()), std::sync::mpsc::channel());
        let mut waiting = ticket.waiting();
        waiting.insert(NonZeroU64::MIN, crate::coalescing::waker(move || woken.send(()).unwrap()));
        ticket.end(Ok(0), &mut Woken::default());
        ticket.unlock(waiting);
        assert_eq!(wakes.try_iter().count(), 1);
    }

    #[test]
    fn a_waiter_follows_its_record_through_a_split_and_takes_no_waker_of_another() {
        let (waiters, mut woken) = (Arc::default(), Woken::default());
        let [whole, first, second] = [(); 3].map(|()| BatchTicket::new(5, &waiters));
        let mut early = RecordTicket { batch: Arc::clone(&whole), index: 3 }.into_published();
        assert!(early.wait_for(Duration::ZERO).is_none());
        whole.split(vec![(0, first.at(0)), (2, second.at(0))], &mut woken);
        assert!(!woken.is_empty());
        let mut late = Delivery::new(&second, 0);
        assert!(late.wait_for(Duration::ZERO).is_none() && early.wait_for(Duration::ZERO).is_none());
        assert_eq!(second.waiting().len(), 2);
        drop(late);
        assert_eq!(second.waiting().len(), 1);
        second.end(Ok(40), &mut woken);
        let placed = Ok(Placed { partition: 5, offset: 41 });
        assert_eq!(early.wait_for(Duration::ZERO), Some(placed.clone()));
        assert_eq!(early.wait(), placed);
    }
}
