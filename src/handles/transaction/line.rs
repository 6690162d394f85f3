//! The commits that wait for their writer, in the order of the calls.

#![expect(clippy::disallowed_types, reason = "driver: the program and the writer run on different threads")]

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use highwater_shards::time::Instant;
use tokio::sync::{Notify, oneshot};

use crate::handle::{Error, Pending, Result};

/// So many commits go on without a [`Pending`], including the one that is being written.
const ROOM: usize = 2;

pub(super) struct QueuedCommit<T> {
    number: u64,
    pub content: T,
    pub until: Instant,
    pub done: oneshot::Sender<Result<()>>,
}

#[derive(Default)]
struct LineState<T> {
    waiting: VecDeque<QueuedCommit<T>>,
    last: u64,
    is_writing: bool,
    is_closed: bool,
}

#[derive(Default)]
pub(super) struct CommitLine<T> {
    state: Mutex<LineState<T>>,
    changed: Notify,
}

/// Cancels a commit when it is dropped, if that still waits for room.
struct Place<T>(Arc<CommitLine<T>>, u64);

impl<T> Drop for Place<T> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        let place = state.waiting.iter().position(|commit| commit.number == self.1);
        let place = place.filter(|place| place + usize::from(state.is_writing) >= ROOM);
        let cancelled = place.and_then(|place| state.waiting.remove(place));
        drop(state);
        drop(cancelled);
    }
}

impl<T> CommitLine<T> {
    fn lock(&self) -> MutexGuard<'_, LineState<T>> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn enter(self: &Arc<Self>, content: T, until: Instant) -> Pending<()>
    where
        T: Send + 'static,
    {
        let (done, outcome) = Pending::channel(|| Error::stopped().unknown());
        let mut state = self.lock();
        if state.is_closed {
            return Pending::ready(Err(Error::stopped()));
        }
        state.last += 1;
        let place = Place(Arc::clone(self), state.last);
        state.waiting.push_back(QueuedCommit { number: place.1, content, until, done });
        drop(state);
        self.changed.notify_one();
        Pending::new(async move {
            let _place = place;
            outcome.await
        })
    }

    /// Returns the number of commits that have not ended.
    pub fn unfinished(&self) -> usize {
        let state = self.lock();
        state.waiting.len() + usize::from(state.is_writing)
    }

    /// Takes no more commits.
    pub fn close(&self) {
        self.lock().is_closed = true;
        self.changed.notify_one();
    }

    /// Waits for the next commit, which counts as being written until [`Self::finish`]. Returns `None` at the end.
    pub async fn next(&self) -> Option<QueuedCommit<T>> {
        loop {
            {
                let mut state = self.lock();
                let next = state.waiting.pop_front();
                state.is_writing = next.is_some();
                if next.is_some() || state.is_closed {
                    return next;
                }
            }
            self.changed.notified().await;
        }
    }

    /// Makes room. After a failure it drops the commits that wait, and returns where to report that.
    pub fn finish(&self, has_failed: bool) -> Vec<oneshot::Sender<Result<()>>> {
        let mut state = self.lock();
        state.is_writing = false;
        let failed = if has_failed { std::mem::take(&mut state.waiting) } else { VecDeque::new() };
        drop(state);
        failed.into_iter().map(|commit| commit.done).collect()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn only_a_commit_that_waits_for_room_is_cancelled() {
        let line = Arc::<CommitLine<u32>>::default();
        let next = || line.next().now_or_never().flatten().map(|commit| commit.content);
        let [first, second, third, fourth, fifth] = [1, 2, 3, 4, 5].map(|n| line.enter(n, Instant::ZERO));
        assert_eq!(next(), Some(1));
        drop((first, second, third));
        line.finish(false);
        drop((fourth, fifth));
        assert_eq!([next(), next(), next()], [Some(2), Some(4), None]);
    }
}
