//! The offsets that a leader announces: where its epoch begins, and how far all replicas may remove tombstones and markers.

use super::super::core::ReplicationCore;
use super::{Leading, Subscriber};
use crate::ids::Offset;
use crate::log::Slot;
use crate::marks::{self, RareBranch};
use crate::shard::replicas::ReplicaCore;
use crate::stream::{LeaderOffsets, RepairMessage};

impl Leading {
    /// Lets tombstones and markers go as far as all replicas have compacted (rule R39). No replica then holds a record
    /// that one of them deletes, so replicas may take ranges of their logs from each other.
    pub fn advance_tombstone_removal(
        &self,
        core: &mut ReplicationCore,
        replicas: &mut ReplicaCore,
        slot: Slot,
    ) {
        let Some(in_sync) = replicas.partitions[slot].in_sync() else { return };
        let own = replicas.log_info(slot).cleaned;
        if own == Offset::ZERO || self.log_infos(slot).count() + 1 < in_sync.replicas() {
            return;
        }
        let removable = self.log_infos(slot).map(|(_, log_info)| log_info.cleaned).fold(own, Offset::min);
        let removal = &mut replicas.partitions[slot].removal;
        if removable > removal.removable {
            marks::reach(RareBranch::RemovalAdvances);
            (removal.removable, removal.removed) = (removable, removal.removed.max(removable));
            replicas.storage.on_removable(slot);
            self.broadcast_leader_offsets(core, replicas, slot);
        }
    }

    pub fn broadcast_leader_offsets(&self, core: &mut ReplicationCore, replicas: &ReplicaCore, slot: Slot) {
        for (subscriber, _) in self.log_infos(slot) {
            send_leader_offsets(core, replicas, slot, subscriber);
        }
    }
}

pub(super) fn send_leader_offsets(
    core: &mut ReplicationCore,
    replicas: &ReplicaCore,
    slot: Slot,
    to: Subscriber,
) {
    let partition = &replicas.partitions[slot];
    if let (Some(epoch_start), Some(encoder)) = (partition.epoch_start(), core.streams.encoder_for(to.conn)) {
        let (removable, removed) = (partition.removal.removable, partition.removal.removed);
        encoder.repair(
            to.handle,
            RepairMessage::LeaderOffsets(LeaderOffsets { epoch_start, removable, removed }),
        );
    }
}
