//! The I/O drivers of a running node: the control core's event loop, and the threads for the bucket and for mirrors.
//! They contain no protocol logic.
//!
//! Use it through the `highwater` crate, which shows what is supported.

#[cfg(feature = "remote")]
#[doc(hidden)]
pub mod bucket;
#[doc(hidden)]
pub mod certificates;
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod control_core;
#[doc(hidden)]
pub mod data_dir;
mod doorbell;
#[doc(hidden)]
pub mod drill;
#[doc(hidden)]
pub mod io_backend;
#[doc(hidden)]
pub mod listeners;
#[doc(hidden)]
pub mod logins;
mod loop_stats;
#[cfg(feature = "mirror")]
#[doc(hidden)]
pub mod mirror;
#[doc(hidden)]
pub mod mismatches;
mod node;
mod operations;
#[doc(hidden)]
pub mod owner;
#[doc(hidden)]
pub mod reserve;
#[cfg(feature = "metrics")]
#[doc(hidden)]
pub mod restore;
#[cfg(any(feature = "mirror", feature = "remote"))]
mod side_thread;

pub use highwater_client::{KafkaRoute, NodeClient};

pub use self::{
    certificates::CertificateStats,
    cluster::{GossipView, KeyChange, KeySecret, MemberInfo, Order, balancer::BALANCER_SCHEMA},
    data_dir::DataDirError,
    loop_stats::LoopStats,
    node::{COMMANDS_MAX, Command, NodeError, Snapshot, ask, check_exit},
};

use highwater_base::{core_mask, entropy, error, handle};
use {
    highwater_client as client, highwater_config as config, highwater_control as control,
    highwater_fronts as fronts, highwater_gossip as swim, highwater_gossip_udp as gossip_udp,
    highwater_groups as groups, highwater_kafka as kafka, highwater_metadata as metadata,
    highwater_net as net, highwater_raft as raft, highwater_store as store,
};
