//! The control plane of a node: cluster metadata, membership,
//! failure detection, and the placement of partitions on shards.
//!
//! This module runs on the control core and is pure: it reads no clock and does no I/O; its driver stores and sends
//! what it outputs. Start with [`Control`].

#![cfg_attr(not(internals), doc(hidden))]

#[doc(hidden)]
pub mod addresses;
#[doc(hidden)]
pub mod balancing;
mod core;
pub mod forming;
mod io;
pub mod lease;
mod limits;
pub mod liveness;
pub mod membership;
#[doc(hidden)]
pub mod outages;
mod plan;
mod preferred_leaders;
mod producer_ids;
mod refill;
mod reservations;
mod shard_balancer;
mod shard_load;

pub use self::core::{Control, ControlConfig, ControlStats};
#[doc(hidden)]
pub use self::io::Arrivals;
pub use self::io::{
    ControlFatal, Input, KeepId, LeaseId, LocalId, Output, Placements, ProposalId, TxnCallId,
};
pub use self::limits::{ControlMemory, PARTITIONS_PER_REQUEST_MAX};
pub use self::reservations::Reservation;
#[doc(hidden)]
pub use self::reservations::Reservations;
#[doc(hidden)]
pub use self::shard_load::ShardLoad;
pub use highwater_gossip as swim;
pub use highwater_metadata::{self as metadata, placement, request};
