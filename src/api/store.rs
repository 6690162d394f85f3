//! The embedding program's key-value space, which is replicated with the cluster's metadata.

use std::sync::Arc;

use bytes::Bytes;

use super::site::Site;
use crate::handle::{Error, Pending, Result};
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
pub struct Store(pub(super) Arc<Site>);

impl Store {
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
        let site = Arc::clone(&self.0);
        Pending::begun(async move {
            let has_matched = commit(&site, op).await?;
            Ok(answer(&site.image().store, has_matched))
        })
    }
}

/// Commits `op`, and waits until this node has applied it. Returns `false` if a compare-and-set did not match.
async fn commit(site: &Site, op: StoreOp) -> Result<bool> {
    let Some(Reply::Store(result)) = site.client.ask(Request::Store(op)).await else {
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
