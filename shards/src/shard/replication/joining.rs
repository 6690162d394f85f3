//! Writes the mark by which a leader or a follower joins its leader epoch (rule R36).

use super::JOURNAL_RETRY;
use super::core::ReplicationCore;
use super::timer::ReplicationTimer;
use crate::ids::{LeaderEpoch, Offset};
use crate::log::Slot;
use crate::marks::{self, RareBranch};
use crate::partition::join::Join;
use crate::shard::replicas::ReplicaCore;

/// Joins `epoch`, if the log has reached its `start`. A full journal is tried again.
pub(super) fn join_epoch(
    core: &mut ReplicationCore,
    replicas: &mut ReplicaCore,
    slot: Slot,
    (epoch, start): (LeaderEpoch, Offset),
) {
    if !replicas.partitions[slot].owes_join(epoch, start) {
        return;
    }
    if start == Offset::ZERO {
        replicas.partitions[slot].join(epoch, Join::Done);
    } else if let Some(marker) = replicas.storage.mark_joined(core.now, slot, epoch) {
        marks::reach(RareBranch::EpochJoined);
        replicas.partitions[slot].join(epoch, Join::Writing(marker.0));
        core.after_flush.insert((marker, slot));
    } else {
        core.timers.set(ReplicationTimer::Join(slot), core.now + JOURNAL_RETRY);
    }
}
