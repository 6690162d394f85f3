//! The I/O drivers of a node: startup, the control core's event loop, and the admin HTTP server. They contain no
//! protocol logic.

#[cfg(feature = "metrics")]
#[doc(hidden)]
pub mod admin;
pub mod boot;
#[cfg(feature = "remote")]
#[doc(hidden)]
pub mod bucket;
#[doc(hidden)]
pub mod certificates;
mod cluster;
mod control_core;
mod core_mask;
#[doc(hidden)]
pub mod data_dir;
mod data_dir_reader;
mod diverged;
mod doorbell;
#[doc(hidden)]
pub mod drill;
#[cfg_attr(not(internals), doc(hidden))]
pub mod fronts;
#[doc(hidden)]
pub mod io_backend;
mod listeners;
mod logins;
mod loop_stats;
mod metadata_files;
#[cfg(feature = "mirror")]
mod mirror;
#[doc(hidden)]
pub mod mismatches;
mod node;
mod operations;
mod owner;
mod reserve;
mod reshard;
#[cfg(feature = "metrics")]
#[doc(hidden)]
pub mod restore;
mod shard_count;
mod shards;
#[cfg(any(feature = "mirror", feature = "remote"))]
mod side_thread;
#[cfg_attr(not(internals), doc(hidden))]
pub mod signals;
pub mod swim;

pub(crate) use self::cluster::NodeClient;
pub use self::cluster::balancer::BALANCER_SCHEMA;
pub(crate) use self::core_mask::CoreMask;
pub use self::{
    certificates::CertificateStats,
    cluster::{GossipView, KafkaRoute, KeyChange, KeySecret, MemberInfo, Order},
    data_dir::DataDirError,
    loop_stats::LoopStats,
    node::{COMMANDS_MAX, Command, NodeError, Snapshot, ask},
};
