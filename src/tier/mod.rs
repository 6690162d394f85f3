//! Tiered storage: what a node uploads to the bucket, reads from it, deletes in it and restores from it.
//!
//! The tasks here run on one thread, and reach everything outside through a [`World`], which the simulation replaces.
//! They keep nothing that a crash must not lose: the metadata says which objects count
//! ([`highwater_metadata::tiers`]). `format.rs` has the layout of the bucket.

#![expect(async_fn_in_trait, reason = "all tasks stay on one thread")]
#![allow(missing_docs)]

mod cache;
mod claim;
mod format;
mod keeper;
mod offsets;
mod reader;
mod restore;
#[cfg(test)]
mod tests;
mod uploader;
mod watch;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, LocalBoxFuture, join4, select};
use highwater_metadata::image::Image;
use highwater_metadata::tiers::Change;
use highwater_metadata::topic_config::TopicDefaults;
use highwater_shards::ids::{NodeId, PartitionId};
use highwater_shards::mail::tier::Backlog;
use highwater_shards::mail::{Answer, Op};
use highwater_shards::time::Instant;

pub use self::offsets::Offsets;
pub use self::restore::{Restore, TopicRestore};
pub use self::watch::Status;

/// A request to the bucket has ended within this time, or never takes effect.
pub const REQUEST_TIME_MAX: Duration = Duration::from_secs(300);

/// Why something cannot be done now. The text never holds a credential.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Fault {
    #[error("the bucket has no object {0}")]
    Missing(String),
    #[error("the object {0} is damaged")]
    Damaged(String),
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    Other(String),
}

/// The bucket, the rest of the node, and time. Names are relative to the cluster's prefix.
pub trait World: 'static {
    fn now(&self) -> Instant;
    fn wall_ms(&self) -> i64;
    fn random(&self) -> u64;
    fn spawn(&self, task: LocalBoxFuture<'static, ()>);
    async fn sleep(&self, time: Duration);

    /// A failed request may have taken effect, or do so within [`REQUEST_TIME_MAX`].
    async fn put(&self, name: &str, bytes: Bytes) -> Result<(), Fault>;
    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, Fault>;
    /// Returns the names and sizes of all objects below a folder.
    async fn list(&self, folder: &str) -> Result<Vec<(String, u64)>, Fault>;
    /// Deletes those of the objects that exist.
    async fn delete(&self, names: Vec<String>) -> Result<(), Fault>;

    /// Returns metadata that is at least as new as that of every shard.
    fn image(&self) -> Arc<Image>;
    /// After a success, the shards and [`Self::image`] show the change. After a failure they still may, later.
    async fn propose(&self, change: Change) -> Result<(), Fault>;
    async fn survey(&self) -> Vec<Backlog>;
    /// Runs an operation on this node's replica.
    async fn run(&self, partition: PartitionId, op: Op) -> Answer;
    /// Returns the offsets of the groups that this node coordinates.
    async fn offsets(&self) -> Offsets;
    fn disk_free_bytes(&self) -> Option<u64>;
}

#[derive(Clone, Debug)]
pub struct Settings {
    pub node: NodeId,
    /// How long records wait for an object to fill. Retention, manifests and offsets have the same period.
    pub interval: Duration,
    pub object_bytes: u64,
    /// How many objects are in memory for uploads at once; at least 1.
    pub uploads_max: usize,
    pub cache_bytes: u64,
    pub defaults: TopicDefaults,
}

/// One node's use of the bucket.
pub struct Tier<W: World> {
    pub world: W,
    settings: Settings,
    cache: RefCell<cache::Cache>,
    watch: RefCell<watch::Watch>,
    /// Whether the bucket was this cluster's at the last look.
    is_owner: Cell<bool>,
}

impl<W: World> Tier<W> {
    pub fn new(world: W, settings: Settings) -> Rc<Self> {
        let (cache, watch, is_owner) = Default::default();
        Rc::new(Self { world, settings, cache, watch, is_owner })
    }

    /// Does all that nobody asks for. It never ends.
    pub async fn run(self: Rc<Self>) {
        join4(self.watch_claim(), self.upload(), self.keep(), self.save_offsets()).await;
    }

    async fn within<T>(&self, time: Duration, task: impl Future<Output = T>) -> Option<T> {
        match select(std::pin::pin!(task), std::pin::pin!(self.world.sleep(time))).await {
            Either::Left((result, _)) => Some(result),
            Either::Right(_) => None,
        }
    }

    /// How soon work is tried again after a fault.
    fn retry_time(&self) -> Duration {
        self.settings.interval.min(Duration::from_secs(5))
    }
}
