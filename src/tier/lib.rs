//! Tiered storage: what a node uploads to the bucket, reads from it, deletes in it and restores from it.
//!
//! The tasks here run on one thread, and reach everything outside through a [`World`], which the simulation replaces.
//! They keep nothing that a crash must not lose: the metadata says which objects count
//! ([`highwater_metadata::tiers`]). `format.rs` has the layout of the bucket.

#![expect(async_fn_in_trait, reason = "all tasks stay on one thread")]
#![allow(missing_docs)]

mod cache;
mod chain;
mod claim;
#[doc(hidden)]
pub mod format;
mod maintenance;
mod manifests;
mod monitor;
mod object_numbers;
mod objects;
mod offsets;
mod reader;
mod repair;
mod restore;
mod scrub;
mod spans;
#[cfg(test)]
mod tests;
mod uploader;

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, LocalBoxFuture, join5, select};
use highwater_metadata::image::Image;
use highwater_metadata::tiers::Change;
use highwater_metadata::topic_config::TopicDefaults;
use highwater_shards::ids::{NodeId, Offset, PartitionId};
use highwater_shards::mail::tier::Backlog;
use highwater_shards::mail::{Answer, Op, ReadOut};
use highwater_shards::time::Instant;

pub use self::monitor::Status;
pub use self::offsets::Offsets;
pub use self::restore::{Consent, Restore, TopicRestore};
pub use self::scrub::{Findings, Hole, Scope};

/// A request that has failed or was dropped takes effect within this time, or never.
pub const REQUEST_TIME_MAX: Duration = Duration::from_secs(300);

/// Why something cannot be done now. The text never holds a credential.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Fault {
    #[error("the bucket has no object {0}")]
    Missing(String),
    #[error("the object {0} is damaged")]
    Damaged(String),
    #[error("the bucket has another object {0} already, which is left as it is")]
    Exists(String),
    #[error("{0}")]
    Denied(String),
    #[error("{0}")]
    Other(String),
}

impl Fault {
    /// Whether the bucket works, and the bytes are gone.
    fn is_loss(&self) -> bool {
        matches!(self, Self::Missing(_) | Self::Damaged(_))
    }
}

/// An object in a listing.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Listed {
    pub name: String,
    pub bytes: u64,
    /// By the store's clock.
    pub modified_ms: i64,
}

impl Listed {
    pub fn new(name: String, bytes: u64, modified_ms: i64) -> Self {
        Self { name, bytes, modified_ms }
    }
}

/// The bucket, the rest of the node, and time. Names are relative to the cluster's prefix.
pub trait World: 'static {
    fn now(&self) -> Instant;
    fn wall_ms(&self) -> i64;
    fn random(&self) -> u64;
    fn spawn(&self, task: LocalBoxFuture<'static, ()>);
    async fn sleep(&self, time: Duration);

    /// Never replaces an object, but fails with [`Fault::Exists`]. It may take as long as the link needs.
    /// A request that fails or is dropped may have taken effect, or do so within [`REQUEST_TIME_MAX`].
    async fn put(&self, name: &str, bytes: Bytes) -> Result<(), Fault>;
    async fn get(&self, name: &str, range: Option<Range<u64>>) -> Result<Bytes, Fault>;
    /// Returns the names and sizes of the objects below a folder.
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

    /// How many objects of this size are worth uploading at once over the present link. By default there is no limit.
    fn parallel_uploads(&self, _object_bytes: u64) -> usize {
        usize::MAX
    }

    async fn size(&self, name: &str) -> Result<u64, Fault> {
        Ok(self.get(name, None).await?.len() as u64)
    }

    /// Like [`Self::list`], but it may leave out the names up to `after`. By default all objects count as old, so
    /// deletions wait only for the generations of manifests.
    async fn list_dated(&self, folder: &str, _after: Option<&str>) -> Result<Vec<Listed>, Fault> {
        Ok(self.list(folder).await?.into_iter().map(|(name, bytes)| Listed::new(name, bytes, 0)).collect())
    }

    /// Whether the group's coordinator answers, and has no offsets of it. By default saved offsets stay.
    async fn is_group_deleted(&self, _group: &str) -> bool {
        false
    }

    /// Reads from a node as a `read_committed` consumer does. `None` means that it certainly lacks the records. By
    /// default it fails, so holes are neither repaired nor given up.
    async fn fetch(
        &self,
        _node: NodeId,
        _partition: PartitionId,
        _from: Offset,
        _bytes_max: u32,
    ) -> Result<Option<ReadOut>, Fault> {
        Err(Fault::Other("this program cannot read from replicas".into()))
    }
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

/// What protects the bucket against mistakes and decay. The default is the least.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct Safeguards {
    /// How long an object stays after the decision to delete it, until the nodes have agreed on that.
    pub delete_delay: Duration,
    /// With 0, the scrub only compares listings.
    pub scrub_bytes_per_second: u64,
    /// Whether the cluster is a restored copy that must never claim the bucket.
    pub is_drill: bool,
}

/// Why a drill writes nothing.
pub const DRILL: &str =
    "this cluster is a drill, so it only reads the bucket, and keeps new records on its disks";

/// One node's use of the bucket.
pub struct Tier<W: World> {
    pub world: W,
    settings: Settings,
    safeguards: Safeguards,
    cache: RefCell<cache::DownloadCache>,
    readers: RefCell<reader::RecentlyReadPartitions>,
    lookups: RefCell<spans::SpanLookups>,
    monitor: RefCell<monitor::TierMonitor>,
    /// Whether the bucket was this cluster's at the last look.
    is_owner: Cell<bool>,
    /// Whether the metadata is known to be as new as the bucket, or else what shows that it is not.
    is_current: Cell<bool>,
    newer: RefCell<Option<object_numbers::UploadProgress>>,
    /// Whether object numbers have leapt to the clock since the node started.
    has_skipped: Cell<bool>,
}

impl<W: World> Tier<W> {
    pub fn new(world: W, settings: Settings) -> Rc<Self> {
        Self::with_safeguards(world, settings, Safeguards::default())
    }

    pub fn with_safeguards(world: W, settings: Settings, safeguards: Safeguards) -> Rc<Self> {
        let (cache, readers, lookups, monitor, is_owner, is_current, newer, has_skipped) = Default::default();
        Rc::new(Self {
            world,
            settings,
            safeguards,
            cache,
            readers,
            lookups,
            monitor,
            is_owner,
            is_current,
            newer,
            has_skipped,
        })
    }

    /// Does all that nobody asks for. It never ends.
    pub async fn run(self: Rc<Self>) {
        join5(self.watch_claim(), self.upload(), self.keep(), self.save_offsets(), self.scrub()).await;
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
