//! Reports the deliveries of many records to one task.

use std::collections::VecDeque;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use highwater_shards::ids::Map;

use super::delivery::{Delivery, Placed};
use crate::handle::Result;

/// A task that waits for more batches than this is woken for each, instead of looking at all.
const AWAITED_SCANS_MAX: usize = 16;
const RESERVED_BATCHES_MAX: usize = 1024;

/// The deliveries that a program waits for, each with a tag of its own choice, such as the client to answer.
///
/// ```no_run
/// # async fn send(producer: highwater::Producer) -> highwater::Result<()> {
/// let mut deliveries = highwater::api::Deliveries::new();
/// for line in ["one", "two"] {
///     deliveries.push(producer.enqueue(highwater::Record::new(line)).await?, line);
/// }
/// while !deliveries.is_empty() {
///     let (line, placed) = deliveries.next().await;
///     println!("{line} is at offset {}", placed?.offset);
/// }
/// # Ok(())
/// # }
/// ```
#[non_exhaustive]
pub struct Deliveries<T> {
    /// All deliveries, linked into one chain for each batch, and the places that are free.
    entries: Vec<Option<ChainEntry<T>>>,
    free: Vec<usize>,
    /// The first and the last entry of each batch that is under way, by `Delivery::batch_key`.
    batches: Map<usize, (usize, usize)>,
    /// Each batch has one watch. Each call looks at those in `scanned`, which needs no memory. Only a task that waits
    /// for many batches moves them to `woken`.
    scanned: Vec<BatchWatch>,
    woken: FuturesUnordered<BatchWatch>,
    /// The chains of batches whose watch has ended. After a split, some of their deliveries are still under way.
    due: VecDeque<usize>,
}

struct ChainEntry<T> {
    delivery: Delivery,
    tag: T,
    next: Option<usize>,
}

impl<T> Unpin for Deliveries<T> {}

/// Waits through one of its records until a batch ends or is split, and yields the batch's key.
struct BatchWatch(Delivery, usize);

impl Future for BatchWatch {
    type Output = usize;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<usize> {
        let Self(delivery, key) = self.get_mut();
        let has_ended = Pin::new(&mut *delivery).poll(cx).is_ready();
        if has_ended || delivery.batch_key() != *key { Poll::Ready(*key) } else { Poll::Pending }
    }
}

impl<T> fmt::Debug for Deliveries<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} deliveries", self.len())
    }
}

impl<T> Default for Deliveries<T> {
    fn default() -> Self {
        Self::with_capacity(0)
    }
}

impl<T> Deliveries<T> {
    /// Returns an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns an empty set with room for `count` deliveries. A set allocates when it has more than ever before.
    pub fn with_capacity(count: usize) -> Self {
        let batches = count.min(RESERVED_BATCHES_MAX);
        Self {
            entries: Vec::with_capacity(count),
            free: Vec::with_capacity(count),
            batches: Map::with_capacity_and_hasher(2 * batches, Default::default()),
            scanned: Vec::with_capacity(batches),
            woken: FuturesUnordered::new(),
            due: VecDeque::with_capacity(batches),
        }
    }

    /// Adds a delivery. Its outcome comes back with `tag`.
    pub fn push(&mut self, delivery: Delivery, tag: T) {
        let key = delivery.batch_key();
        let place = self.free.pop().unwrap_or_else(|| {
            self.entries.push(None);
            self.entries.len() - 1
        });
        if let Some((_, last)) = self.batches.get_mut(&key) {
            self.entries[std::mem::replace(last, place)].as_mut().expect("it is in a chain").next =
                Some(place);
        } else {
            self.batches.insert(key, (place, place));
            self.scanned.push(BatchWatch(delivery.clone(), key));
        }
        self.entries[place] = Some(ChainEntry { delivery, tag, next: None });
    }

    /// Returns the number of deliveries that have not been reported.
    pub fn len(&self) -> usize {
        self.entries.len() - self.free.len()
    }

    /// Whether all deliveries have been reported.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the outcome of a record that has ended, in any order. This never ends while the set is empty, and
    /// loses nothing if it is dropped, so it suits a branch of `select!`.
    pub async fn next(&mut self) -> (T, Result<Placed>) {
        poll_fn(|cx| {
            loop {
                if let Some(report) = self.poll_report(cx) {
                    return Poll::Ready(report);
                }
                if self.scanned.len() > AWAITED_SCANS_MAX {
                    self.woken.extend(self.scanned.drain(..));
                } else if self.scanned.iter_mut().all(|watch| Pin::new(watch).poll(cx).is_pending()) {
                    return Poll::Pending;
                }
            }
        })
        .await
    }

    /// Like [`Self::next`], but returns `None` instead of waiting. It suits
    /// [a thread that polls](crate::Producer#a-thread-that-polls).
    pub fn try_recv(&mut self) -> Option<(T, Result<Placed>)> {
        self.poll_report(&mut Context::from_waker(Waker::noop()))
    }

    /// Only the watches in `woken` get the waker.
    fn poll_report(&mut self, cx: &mut Context<'_>) -> Option<(T, Result<Placed>)> {
        loop {
            if self.due.is_empty() {
                self.find_due(cx);
            }
            let place = self.due.pop_front()?;
            let ChainEntry { delivery, tag, next } = self.entries[place].take().expect("it is in a chain");
            self.free.push(place);
            next.into_iter().for_each(|next| self.due.push_front(next));
            match delivery.look() {
                Some(outcome) => return Some((tag, outcome)),
                None => self.push(delivery, tag),
            }
        }
    }

    fn find_due(&mut self, cx: &mut Context<'_>) {
        let mut end = |key| self.due.push_back(self.batches.remove(&key).expect("a watch has its batch").0);
        if !self.woken.is_empty()
            && let Poll::Ready(Some(key)) = self.woken.poll_next_unpin(cx)
        {
            return end(key);
        }
        let has_ended = |BatchWatch(delivery, key): &BatchWatch| {
            delivery.try_recv().is_some() || delivery.batch_key() != *key
        };
        // The newest is found first, so that batches which end during the scan do not overtake each other.
        if let Some(last) = self.scanned.iter().rposition(has_ended) {
            self.scanned.extract_if(..=last, |watch| has_ended(watch)).for_each(|watch| end(watch.1));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::delivery::{BatchTicket, Woken};
    use super::*;

    #[test]
    fn a_task_that_waits_for_many_batches_is_woken_for_each() {
        let (mut deliveries, (wake, wakes)) = (Deliveries::new(), std::sync::mpsc::channel());
        let waker = crate::coalescing::waker(move || _ = wake.send(()));
        let mut tickets = Vec::new();
        for tag in 0..4 * AWAITED_SCANS_MAX {
            for _ in 0..2 {
                let ticket = BatchTicket::new(0, &Arc::default());
                deliveries.push(Delivery::new(&ticket, 0), tickets.len());
                tickets.push(ticket);
            }
            let mut poll = || std::pin::pin!(deliveries.next()).poll(&mut Context::from_waker(&waker));
            while poll().is_pending() && wakes.try_iter().count() > 0 {}
            let mut woken = Woken::default();
            tickets[tag].end(Ok(0), &mut woken);
            woken.wake();
            assert!(wakes.try_iter().count() > 0);
            assert_eq!(poll().map(|(tag, _)| tag), Poll::Ready(tag));
        }
    }

    #[test]
    fn a_batch_has_one_watch_and_its_parts_are_reported_as_they_end() {
        let (waiters, mut woken, mut deliveries) = (Arc::default(), Woken::default(), Deliveries::new());
        let [stalled, whole, first, second] = [(); 4].map(|()| BatchTicket::new(0, &waiters));
        deliveries.push(Delivery::new(&stalled, 0), 9);
        (0..4).for_each(|index| deliveries.push(Delivery::new(&whole, index), index));
        assert_eq!((deliveries.len(), deliveries.scanned.len()), (5, 2));
        let mut reports = |woken: &mut Woken| {
            std::mem::take(woken).wake();
            let reports = std::iter::from_fn(|| deliveries.try_recv());
            Vec::from_iter(reports.map(|(tag, placed)| (tag, placed.unwrap().offset)))
        };
        assert_eq!(reports(&mut woken), []);
        whole.split(vec![(0, first.at(0)), (2, second.at(0))], &mut woken);
        second.end(Ok(20), &mut woken);
        assert_eq!(reports(&mut woken), [(2, 20), (3, 21)]);
        first.end(Ok(10), &mut woken);
        assert_eq!(reports(&mut woken), [(0, 10), (1, 11)]);
        assert_eq!(deliveries.len(), 1);
    }
}
