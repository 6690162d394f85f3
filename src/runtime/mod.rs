//! The I/O drivers of a node: startup, the control core's event loop, and the admin HTTP server. They contain no
//! protocol logic. If only the `swim` feature is enabled, this module contains just [`swim`].

#[cfg(feature = "node")]
pub mod boot;
#[cfg(feature = "remote")]
pub(crate) mod bucket;
#[cfg(feature = "node")]
pub(crate) mod certificates;
#[cfg(feature = "node")]
mod cluster;
#[cfg(feature = "node")]
mod control_core;
#[cfg(feature = "metrics")]
pub(crate) mod damage;
#[cfg(feature = "node")]
pub(crate) mod data_dir;
#[cfg(feature = "node")]
mod data_dir_reader;
#[cfg(feature = "node")]
mod diverged;
#[cfg(feature = "node")]
mod doorbell;
#[cfg(feature = "node")]
#[cfg_attr(not(internals), doc(hidden))]
pub mod fronts;
#[cfg(feature = "metrics")]
mod http;
#[cfg(feature = "node")]
pub(crate) mod io_backend;
#[cfg(feature = "metrics")]
pub(crate) mod layout;
#[cfg(feature = "node")]
mod listeners;
#[cfg(feature = "node")]
mod logins;
#[cfg(feature = "node")]
mod loop_stats;
#[cfg(feature = "node")]
mod metadata_files;
#[cfg(feature = "metrics")]
pub(crate) mod metrics;
#[cfg(feature = "node")]
pub(crate) mod mismatches;
#[cfg(feature = "metrics")]
mod no_report;
#[cfg(feature = "node")]
mod node;
#[cfg(feature = "node")]
mod operations;
#[cfg(feature = "node")]
mod owner;
#[cfg(feature = "metrics")]
mod page;
#[cfg(feature = "metrics")]
pub(crate) mod queues;
#[cfg(feature = "node")]
mod reserve;
#[cfg(feature = "node")]
mod reshard;
#[cfg(feature = "metrics")]
pub(crate) mod restore;
#[cfg(feature = "metrics")]
pub(crate) mod set_aside;
#[cfg(feature = "node")]
mod shard_count;
#[cfg(feature = "node")]
mod shards;
#[cfg(feature = "node")]
#[cfg_attr(not(internals), doc(hidden))]
pub mod signals;
pub mod swim;

#[cfg(feature = "node")]
pub(crate) use self::cluster::NodeClient;
#[cfg(feature = "metrics")]
pub(crate) use self::cluster::balancer::BALANCER_SCHEMA;
#[cfg(feature = "metrics")]
pub(crate) mod services;
#[cfg(feature = "node")]
pub use self::{
    certificates::CertificateStats,
    cluster::{GossipView, KafkaRoute, KeyChange, KeySecret, MemberInfo, Order},
    data_dir::DataDirError,
    loop_stats::LoopStats,
    node::{COMMANDS_MAX, Command, NodeError, Snapshot, ask},
};
