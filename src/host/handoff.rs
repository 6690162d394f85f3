//! The guests' states of a partition, on their way to the shard that has its replica now.
//!
//! The guests depart one after the other, and their states travel in one message. A node moves one replica at a time.

#![expect(clippy::disallowed_types, reason = "mail must be `Sync`; the mutex is never locked")]

use std::any::Any;
use std::sync::{Arc, Mutex, PoisonError};

use highwater_shards::handoff::Handoff;
use highwater_shards::host::GuestState;
use highwater_shards::ids::PartitionId;

use crate::guest::AssignmentGeneration;

/// One entry for each guest that has departed.
pub(crate) type GuestStates = Vec<Option<(AssignmentGeneration, Box<dyn Any + Send>)>>;

pub(crate) enum GuestTransfer {
    None,
    Leaving(Handoff, GuestStates),
    Awaited(PartitionId),
    /// The states have come before the news of their move.
    Early(GuestStates),
}

impl GuestTransfer {
    /// Returns the partition that moves, and whether this shard's guest with the given index has it.
    pub fn seen_by(&self, guest: usize) -> Option<(PartitionId, bool)> {
        match self {
            Self::Leaving(handoff, departed) => Some((handoff.partition, guest >= departed.len())),
            Self::Awaited(partition) => Some((*partition, false)),
            Self::None | Self::Early(_) => None,
        }
    }
}

pub(crate) fn pack(states: GuestStates) -> GuestState {
    Arc::new(Mutex::new(states))
}

pub(crate) fn unpack(packed: GuestState) -> GuestStates {
    let states = packed.downcast::<Mutex<GuestStates>>().ok().and_then(Arc::into_inner);
    states
        .expect("a host has packed it, and mail is not copied")
        .into_inner()
        .unwrap_or_else(PoisonError::into_inner)
}
