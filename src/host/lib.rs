//! Runs *guests* beside the partitions of one shard: services, queues, and a program's resident. Nothing here does I/O.
//!
//! | [`ShardHost`] sees to it that | how |
//! |---|---|
//! | a guest has state only where the metadata says so | it assigns and revokes partitions with each new image |
//! | no answer or timer reaches a later assignment | each assignment has a new id |
//! | a partition's state is on one shard at a time | it follows the replica, and calls wait for it |
//! | no guest waits for a leader that was replaced | operations on other nodes fail when the metadata shows that |
//! | no guest holds the core or its memory | a turn has a limit of answers, and all guests have one budget |
//!
//! A node and the simulator differ only in their [`HostDriver`].

#![cfg_attr(not(internals), doc(hidden))]
#![allow(missing_docs)]

mod context;
mod driver;
mod guest;
mod handoff;
mod queues;
mod remote_ops;
mod services;
mod shard;
pub mod snapshots;

pub use self::context::GuestContext;
pub use self::driver::{HostDriver, HostMail};
pub use self::guest::{AssignmentGeneration, Guest, GuestDeparture, GuestEvent};
pub use self::queues::QueuesGuest;
pub use self::services::{NO_REPLICA, NO_SERVICE, ServicesGuest};
pub use self::shard::ShardHost;
