//! The group coordinator, which manages the members and committed offsets of consumer groups.
//!
//! This module is pure and runs on the control core. Each group maps to a "slot": a partition of the offsets topic. The
//! slot's leader coordinates the group.
//!
//! - [`coordinator`] manages this node's groups. Read it first.
//! - `group.rs` implements a single group.
//! - `classic.rs` and `consumer/` implement the two group protocols. `consumer/convert.rs` converts between them.
//! - `slot.rs` reads and appends a slot's offset records. `offsets.rs` defines their format.
//! - [`highwater_metadata::groups`] defines the group state in the cluster metadata.
//! - [`transactions`] is the transaction coordinator. Its slots are the partitions of `__transaction_state`.

#![cfg_attr(not(internals), doc(hidden))]

mod classic;
mod consumer;
pub mod coordinator;
mod group;
mod group_entry;
mod members;
mod offsets;
mod record;
mod slot;
pub mod subscription;
#[cfg(test)]
mod tests;
pub mod transactions;
mod uncommitted;

use std::time::Duration;

use highwater_shards::time::Instant;

pub use self::coordinator::{Coordinator, GroupOffset, GroupStats};
use highwater_metadata::groups::request::GroupReply;
use highwater_metadata::image::Image;

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::MemberIdEntropy as Draw;

/// Identifies a pending client request. The caller chooses the value.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct AskId(pub u64);

/// The context passed to a group's methods: the inputs that they need, and the queues for their replies.
#[derive(Debug)]
pub struct Cx<'a> {
    /// The current monotonic time.
    pub now: Instant,
    /// The wall clock at `now`, in ms since the epoch.
    pub wall_ms: i64,
    /// How long the first rebalance of a group waits for further members; each new member restarts the wait.
    pub first_delay: Duration,
    /// The session timeout of members that use the consumer protocol.
    pub consumer_session: Duration,
    /// The latest committed metadata.
    pub image: &'a Image,
    /// The source of random numbers for member ids.
    pub draw: &'a mut dyn MemberIdEntropy,
    /// Replies that can be sent immediately.
    pub replies: &'a mut Vec<(AskId, GroupReply)>,
    /// Replies that are held until the group's current state is stored in the metadata log.
    pub after_store: &'a mut Vec<(AskId, GroupReply)>,
}

/// A source of random numbers for member ids, passed in so that groups stay deterministic.
pub trait MemberIdEntropy: std::fmt::Debug {
    /// Returns 128 random bits.
    fn draw(&mut self) -> u128;
}
