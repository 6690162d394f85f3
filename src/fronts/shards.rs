//! Makes and starts the shards of a node.
//!
//! A shard and its event loop are generic, so they are compiled in the crate that calls them. These functions make that
//! this crate, which is optimised for speed. Inlining would hand the work to their callers.

use std::sync::Arc;
use std::time::Duration;

use highwater_host::ShardHost;
use highwater_metadata::declarations::PRODUCER_ID_EXPIRY_MS;
use highwater_metadata::image::Image;
use highwater_shards::reactor::boot::{Executors, ShardSetup, Shards, StartError, start_with};
use highwater_shards::reactor::uring::IoBackend;
use highwater_shards::shard::{BoxedHost, Shard, ShardConfig};
use highwater_shards::tier::Histories;

use crate::Fronts;

const HISTORIES: Histories<Arc<Image>> = Histories {
    of: |view, partition| view.tiered(partition),
    changed: |old, new| new.histories_changed_since(old),
};

/// Makes a shard that goes by the node's metadata.
#[inline(never)]
pub fn new_shard(config: ShardConfig, fronts: Fronts, host: Option<ShardHost>) -> Shard<Fronts> {
    Shard::new(config, fronts)
        .with_host(host.map(|host| Box::new(host) as BoxedHost<Fronts>))
        .with_histories(HISTORIES)
        .with_copies(|view, partition| view.mirrors.role(partition))
        .with_agreed_producer_expiry(|view| view.agreed_as(PRODUCER_ID_EXPIRY_MS).map(Duration::from_millis))
}

/// Works like [`start_with`].
#[inline(never)]
pub fn start_shards(
    executors: &Executors,
    backend: IoBackend,
    setups: Vec<ShardSetup<Shard<Fronts>>>,
) -> Result<Shards<Fronts>, StartError> {
    start_with(executors, backend, setups)
}
