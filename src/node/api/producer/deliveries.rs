//! Reports the deliveries of many records to one task.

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
pub struct Deliveries<T>(FuturesUnordered<Tagged<T>>);

struct Tagged<T>(Delivery, Option<T>);

impl<T> Unpin for Tagged<T> {}

impl<T> Future for Tagged<T> {
    type Output = (T, Result<Placed>);

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self(delivery, tag) = self.get_mut();
        Pin::new(delivery).poll(cx).map(|outcome| (tag.take().expect("it ends once"), outcome))
    }
}

impl<T> fmt::Debug for Deliveries<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} deliveries", self.len())
    }
}

impl<T> Default for Deliveries<T> {
    fn default() -> Self {
        Self(FuturesUnordered::new())
    }
}

impl<T> Deliveries<T> {
    /// Returns an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a delivery. Its outcome comes back with `tag`.
    pub fn push(&mut self, delivery: Delivery, tag: T) {
        self.0.push(Tagged(delivery, Some(tag)));
    }

    /// Returns the number of deliveries that have not been reported.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Whether all deliveries have been reported.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the outcome of a record that has ended, in any order. This never ends while the set is empty, and
    /// loses nothing if it is dropped, so it suits a branch of `select!`.
    pub async fn next(&mut self) -> (T, Result<Placed>) {
        match self.0.next().await {
            Some(report) => report,
            None => std::future::pending().await,
        }
    }

    /// Like [`Self::next`], but returns `None` instead of waiting.
    pub fn try_recv(&mut self) -> Option<(T, Result<Placed>)> {
        block_on_for(&mut pin!(self.next()), Duration::ZERO)
    }
}
