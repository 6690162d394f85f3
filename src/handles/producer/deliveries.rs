//! Reports the deliveries of many records to one task.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::pin::{Pin, pin};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::delivery::{Delivery, Placed};
use crate::handle::{Result, block_on_for};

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
    /// The deliveries of each batch that is under way, by `Delivery::batch_key`. Each batch has one watch.
    batches: BTreeMap<usize, Vec<(Delivery, T)>>,
    watches: FuturesUnordered<BatchWatch>,
    /// The deliveries of batches whose watch has ended. After a split, some of them are still under way.
    due: VecDeque<(Delivery, T)>,
    /// An empty list for the next batch.
    spare: Vec<(Delivery, T)>,
    len: usize,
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
        let (batches, watches, due, spare) = Default::default();
        Self { batches, watches, due, spare, len: 0 }
    }
}

impl<T> Deliveries<T> {
    /// Returns an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a delivery. Its outcome comes back with `tag`.
    pub fn push(&mut self, delivery: Delivery, tag: T) {
        self.len += 1;
        self.watch(delivery, tag);
    }

    fn watch(&mut self, delivery: Delivery, tag: T) {
        let batch = match self.batches.entry(delivery.batch_key()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                self.watches.push(BatchWatch(delivery.clone(), *new.key()));
                new.insert(std::mem::take(&mut self.spare))
            }
        };
        batch.push((delivery, tag));
    }

    /// Returns the number of deliveries that have not been reported.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether all deliveries have been reported.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the outcome of a record that has ended, in any order. This never ends while the set is empty, and
    /// loses nothing if it is dropped, so it suits a branch of `select!`.
    pub async fn next(&mut self) -> (T, Result<Placed>) {
        loop {
            while let Some((delivery, tag)) = self.due.pop_front() {
                if let Some(outcome) = delivery.look() {
                    self.len -= 1;
                    return (tag, outcome);
                }
                self.watch(delivery, tag);
            }
            let Some(key) = self.watches.next().await else { return std::future::pending().await };
            self.spare = self.batches.remove(&key).expect("a watch has its batch");
            self.due.extend(self.spare.drain(..));
        }
    }

    /// Like [`Self::next`], but returns `None` instead of waiting.
    pub fn try_recv(&mut self) -> Option<(T, Result<Placed>)> {
        block_on_for(&mut pin!(self.next()), Duration::ZERO)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::super::delivery::{BatchTicket, Woken};
    use super::*;

    #[test]
    fn a_batch_has_one_watch_and_its_parts_are_reported_as_they_end() {
        let (hold, mut woken, mut deliveries) = (Arc::default(), Woken::default(), Deliveries::new());
        let [stalled, whole, first, second] = [(); 4].map(|()| BatchTicket::new(0, &hold));
        deliveries.push(Delivery::new(&stalled, 0), 9);
        (0..4).for_each(|index| deliveries.push(Delivery::new(&whole, index), index));
        assert_eq!((deliveries.len(), deliveries.watches.len()), (5, 2));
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
