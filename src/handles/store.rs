//! The embedding program's key-value space, which is replicated with the cluster's metadata.

use std::collections::{BTreeMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::Stream;

use super::events::ImageWatcher;
use super::handle_env::HandleEnv;
use crate::handle::{Error, Pending, Result, wait_on, wait_on_for};
use crate::metadata::collect::Collect as _;
use crate::metadata::key_values::{KeyValues, StoreOp};
use crate::metadata::request::{Reply, Request, Why};

/// A small key-value space that all nodes of the cluster share, for data such as schemas, users or owners of jobs.
///
/// Every operation except [`Store::cached`] goes through the Raft log, so it is linearizable and needs a majority of the
/// voters. If a write fails, [`Error::outcome`] says whether it may still take effect.
///
/// The size limits are 1 KiB per key, 16 KiB per value and 8 MiB in total. Each pair counts an extra 128 bytes toward
/// the total.
///
/// Operations fail while any node runs an older release that lacks this store. Once the store has been used, a node
/// with such a release can no longer join the cluster.
#[derive(Clone, Debug)]
pub struct Store(pub(super) Arc<HandleEnv>);

impl Store {
    #[doc(hidden)]
    pub fn new(env: &Arc<HandleEnv>) -> Self {
        Self(Arc::clone(env))
    }

    /// Returns the value of `key`, if it has one.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Pending<Option<Bytes>> {
        let key = owned(key);
        self.run(StoreOp::Barrier, move |store, _| store.get(&key))
    }

    /// Returns this node's copy of the value without waiting. The copy may not reflect recent writes by other nodes.
    pub fn cached(&self, key: impl AsRef<[u8]>) -> Option<Bytes> {
        self.0.image().store.get(key.as_ref())
    }

    /// Returns the pairs whose keys begin with `prefix`, in the order of the keys.
    pub fn list(&self, prefix: impl AsRef<[u8]>) -> Pending<Vec<(Bytes, Bytes)>> {
        let prefix = owned(prefix);
        self.run(StoreOp::Barrier, move |store, _| store.list(&prefix))
    }

    /// Follows the keys that begin with `prefix` in this node's copy. The first changes are the pairs that are there now.
    pub fn watch(&self, prefix: impl AsRef<[u8]>) -> Changes {
        let mut images = self.0.images.clone();
        images.mark_changed();
        Changes {
            prefix: owned(prefix),
            watcher: ImageWatcher::new(images),
            seen: BTreeMap::new(),
            queue: VecDeque::new(),
        }
    }

    /// Sets the value of `key`.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Pending<()> {
        self.run(StoreOp::Write { key: owned(key), value: Some(owned(value)), expected: None }, |_, _| ())
    }

    /// Removes `key`, if it is there.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Pending<()> {
        self.run(StoreOp::Write { key: owned(key), value: None, expected: None }, |_, _| ())
    }

    /// Sets `key` to `new` if its current value is `expected`, and returns whether the value matched. If `expected` is
    /// `None`, the key must be absent. If `new` is `None`, the key is deleted.
    pub fn compare_and_set(
        &self,
        key: impl AsRef<[u8]>,
        expected: Option<&[u8]>,
        new: Option<&[u8]>,
    ) -> Pending<bool> {
        let op =
            StoreOp::Write { key: owned(key), value: new.map(owned), expected: Some(expected.map(owned)) };
        self.run(op, |_, has_matched| has_matched)
    }

    /// Commits `op`, then returns `answer(store, has_matched)`. The store is the local copy, and `has_matched` is false
    /// only for a failed compare-and-set.
    fn run<T: Send + 'static>(
        &self,
        op: StoreOp,
        answer: impl FnOnce(&KeyValues, bool) -> T + Send + 'static,
    ) -> Pending<T> {
        let env = Arc::clone(&self.0);
        Pending::begun(async move {
            let has_matched = commit(&env, op).await?;
            Ok(answer(&env.image().store, has_matched))
        })
    }
}

/// The changes of some keys of a [`Store`]: each key with its new value, or `None` if it was deleted. A slow reader sees
/// only the latest value of each.
#[non_exhaustive]
pub struct Changes {
    prefix: Bytes,
    watcher: ImageWatcher,
    seen: BTreeMap<Bytes, Bytes>,
    queue: VecDeque<(Bytes, Option<Bytes>)>,
}

impl Changes {
    /// Returns the next change, as soon as there is one.
    #[expect(clippy::should_implement_trait, reason = "an iterator could not be awaited")]
    pub fn next(&mut self) -> Upcoming<'_, (Bytes, Option<Bytes>)> {
        Upcoming(self)
    }
}

impl Stream for Changes {
    type Item = Result<(Bytes, Option<Bytes>)>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        while self.queue.is_empty() {
            let Ok(image) = std::task::ready!(self.watcher.poll(cx)) else { return Poll::Ready(None) };
            let Self { prefix, seen, queue, .. } = &mut *self;
            let mut old = std::mem::replace(seen, image.store.list(prefix).into_iter().collect_tree());
            let changed = seen.iter().filter(|(key, value)| old.remove(*key).as_ref() != Some(value));
            queue.extend(changed.map(|(key, value)| (key.clone(), Some(value.clone()))));
            queue.extend(old.into_keys().map(|key| (key, None)));
        }
        Poll::Ready(self.queue.pop_front().map(Ok))
    }
}

/// A future for the next item of a stream. Await it, or call [`Upcoming::wait`].
#[must_use = "nothing is looked for before somebody waits"]
#[non_exhaustive]
pub struct Upcoming<'a, T>(&'a mut (dyn Stream<Item = Result<T>> + Send + Unpin));

impl<T> Upcoming<'_, T> {
    /// Blocks this thread until the item is there.
    ///
    /// # Errors
    /// Fails if the engine has stopped.
    pub fn wait(self) -> Result<T> {
        wait_on(self)
    }

    /// Blocks this thread until the item is there, or returns `None` after `time`.
    pub fn wait_for(mut self, time: std::time::Duration) -> Option<Result<T>> {
        wait_on_for(&mut self, time)
    }
}

impl<T> Future for Upcoming<'_, T> {
    type Output = Result<T>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Result<T>> {
        Pin::new(&mut *self.0).poll_next(cx).map(|item| item.unwrap_or_else(|| Err(Error::stopped())))
    }
}

/// Commits `op`, and waits until this node has applied it. Returns `false` if a compare-and-set did not match.
async fn commit(env: &HandleEnv, op: StoreOp) -> Result<bool> {
    let Some(Reply::Store(result)) = (env.control)(Request::Store(op)).await else {
        return Err(Error::stopped().unknown());
    };
    match result {
        Ok(()) => Ok(true),
        Err(refusal) if refusal.why == Why::Conflict => Ok(false),
        Err(refusal) if refusal.why == Why::TimedOut => Err(Error::refused(refusal).unknown()),
        Err(refusal) => Err(Error::refused(refusal)),
    }
}

fn owned(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}
