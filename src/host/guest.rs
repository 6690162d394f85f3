//! The interface of what lives beside partitions.

use std::any::Any;
use std::collections::BTreeMap;

use bytes::Bytes;
use highwater_metadata::request::Reply;
use highwater_shards::host::GuestCompletion;
use highwater_shards::ids::PartitionId;
use highwater_shards::mail::{ReplyTo, Token};

use crate::context::GuestContext;

/// What a guest's state of a partition is tied to, such as a leader epoch. When it changes, the partition is revoked and
/// assigned again.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AssignmentGeneration(pub u128);

pub enum GuestEvent {
    /// For a partition: it is the guest's from now on, or still is by new metadata. Otherwise: all partitions have had this.
    Assigned,
    /// The last event of a partition's assignment. Its operations and timers are forgotten.
    Revoked,
    Completed(Token, GuestCompletion<Reply>),
    /// Another thread may have work or results.
    Wake,
}

/// A guest's answer when one of its partitions has moved to another shard.
pub enum GuestDeparture {
    /// It is asked again after each input.
    NotYet,
    /// It has dropped its state, if it had any. The other shard begins anew.
    Empty,
    /// The other shard goes on with this state. Its operations and timers are forgotten.
    With(Box<dyn Any + Send>),
}

/// Each shard has one of each kind. It keeps its own state for each partition that is assigned to it.
pub trait Guest: Any {
    /// Returns the partitions that the guest wants by the current metadata. It gets those that are on this shard.
    fn wanted(&mut self, cx: &GuestContext<'_>) -> BTreeMap<PartitionId, AssignmentGeneration>;

    /// Handles an event of a partition that is assigned.
    fn on_partition(&mut self, cx: &mut GuestContext<'_>, partition: PartitionId, event: GuestEvent);

    /// Handles an event of the guest as a whole; see [`GuestContext::of_shard`].
    fn on_shard(&mut self, _: &mut GuestContext<'_>, _: GuestEvent) {}

    /// Whether a call is for this kind of guest.
    fn takes(&self, _request: &[u8]) -> bool {
        false
    }

    /// Handles a call that it takes, and responds once. The partition need not be assigned.
    fn on_call(&mut self, _: &mut GuestContext<'_>, _: PartitionId, _from: ReplyTo, _request: Bytes) {}

    /// The partition need not be assigned.
    fn depart(&mut self, cx: &mut GuestContext<'_>, partition: PartitionId) -> GuestDeparture;

    /// Takes the state of [`GuestDeparture::With`]. [`GuestEvent::Assigned`] or [`GuestEvent::Revoked`] follows.
    fn arrive(&mut self, _: &mut GuestContext<'_>, _: PartitionId, _state: Box<dyn Any + Send>) {}
}
