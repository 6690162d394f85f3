//! The data plane of Highwater: everything that a pinned shard core owns and runs.
//!
//! A module marked "pure" does no I/O and reads no clock. Labels such as R4 refer to the replication rules in this
//! crate's `README.md`.
//!
//! The modules form four layers. A module imports only from lower layers.
//! - Layer 0, shared types: [`ids`], [`time`], [`batch`], [`frame`], [`mail`], [`stats`], [`observation`],
//!   [`transaction`], `marks`, `repair`, and [`stream`] (the replication protocol between shards of different nodes)
//! - Layer 1, pure: [`partition`] (one replica's role, offsets, fencing, producers and waiting requests) and
//!   [`log`] (journal, segments and recovery, which return disk operations instead of performing them)
//! - Layer 2, pure: [`front`] (the interface that a client protocol implements), `host` (that of services, queues and
//!   residents) and
//!   [`shard`] (the state machine of one core)
//! - Layer 3, I/O drivers: `reactor` (threads, mailboxes, io_uring), behind the feature `uring`

pub mod batch;
mod error;
#[cfg_attr(not(internals), doc(hidden))]
pub mod frame;
pub mod front;
#[doc(hidden)]
pub mod handoff;
#[doc(hidden)]
pub mod host;
pub mod ids;
#[cfg_attr(not(internals), doc(hidden))]
pub mod log;
pub mod mail;
#[doc(hidden)]
pub mod marks;
#[cfg_attr(not(internals), doc(hidden))]
pub mod observation;
pub mod partition;
#[doc(hidden)]
pub mod quorum;
#[cfg(feature = "uring")]
pub mod reactor;
#[doc(hidden)]
pub mod refusals;
#[doc(hidden)]
pub mod repair;
#[doc(hidden)]
pub mod round_trip;
#[cfg_attr(not(internals), doc(hidden))]
pub mod shard;
#[doc(hidden)]
pub mod sort;
#[doc(hidden)]
pub mod spares;
#[cfg_attr(not(internals), doc(hidden))]
pub mod stats;
#[cfg_attr(not(internals), doc(hidden))]
pub mod stream;
#[doc(hidden)]
pub mod threads;
#[doc(hidden)]
pub mod tier;
pub mod time;
#[cfg_attr(not(internals), doc(hidden))]
pub mod transaction;
mod trust;
