//! Starts and stops a Highwater node, and joins its parts. No record passes through this code.
//!
//! Use it through the `highwater` crate, which shows what is supported.

pub mod api;
pub mod boot;
mod data_dir_reader;
mod diverged;
mod metadata_files;
mod reshard;
mod shard_count;
mod shards;
#[cfg_attr(not(internals), doc(hidden))]
pub mod signals;
pub mod testing;

use highwater_base::{core_mask, entropy, error, handle};
use {
    highwater_config as config, highwater_control as control, highwater_fronts as fronts,
    highwater_kafka as kafka, highwater_metadata as metadata, highwater_raft as raft,
    highwater_runtime as runtime, highwater_store as store,
};
