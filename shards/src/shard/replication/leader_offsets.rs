//! The offsets that a leader announces: where its epoch begins, and how far all replicas may remove tombstones and markers.

use std::time::Duration;

use super::leading::Subscriber;
use super::{ReplicationTimer, ShardReplication};
use crate::ids::{NodeId, Offset};
use crate::log::Slot;
use crate::log::journal::Marker;
use crate::mail::Durability;
use crate::marks::{self, RareBranch};
use crate::shard::replicas::Replicas;
use crate::stream::{LeaderOffsets, RepairMessage};

/// The delay before a replica tries again to note its joined epoch on a full disk.
pub(super) const JOIN_RETRY: Duration = Duration::from_millis(200);

impl ShardReplication {
    /// Whether there are several `replicas`, and all take part in comparisons and repairs.
    pub(super) fn all_support_repair(&self, replicas: &[NodeId]) -> bool {
        replicas.len() > 1
            && replicas.iter().all(|node| self.peers.get(node).is_some_and(|peer| peer.repairs))
    }

    /// Records on disk that a new leader has joined its epoch (rule R36).
    pub(super) fn join_as_leader(&mut self, replicas: &mut Replicas, slot: Slot) {
        let partition = &mut replicas.partitions[slot];
        let is_needed = partition.compares && partition.log_end() > Offset::ZERO;
        let Some(epoch) = partition.leads().filter(|_| is_needed) else { return };
        if partition.durability() == Durability::Replicated {
            return partition.join(epoch);
        }
        if let Some(marker) = replicas.storage.mark_joined(self.now, slot, epoch) {
            partition.join_as_leader(marker.0);
            self.after_flush.insert((marker, slot));
        } else if partition.quorum.is_some() {
            partition.join_as_leader(u64::MAX);
            self.timers.set(ReplicationTimer::Join(slot), self.now + JOIN_RETRY);
        }
    }

    pub(super) fn retry_join(&mut self, replicas: &mut Replicas, slot: Slot) {
        match replicas.partitions.get(slot) {
            Some(partition) if partition.is_leader() => self.join_as_leader(replicas, slot),
            _ => self.schedule_ack(slot),
        }
    }

    pub fn on_flushed(&mut self, replicas: &mut Replicas, upto: Marker) {
        while let Some(&(marker, slot)) = self.after_flush.first()
            && marker <= upto
        {
            self.after_flush.pop_first();
            match replicas.partitions.get_mut(slot) {
                Some(partition) if partition.is_leader() => {
                    partition.on_join_flushed(upto.0);
                    replicas.settle(slot);
                    self.maybe_expand_isr(replicas, slot);
                }
                _ => self.schedule_ack(slot),
            }
        }
    }

    /// Lets tombstones and markers go as far as all replicas have compacted (rule R39). No replica then holds a record
    /// that one of them deletes, so replicas may take ranges of their logs from each other.
    pub(super) fn advance_tombstone_removal(&mut self, replicas: &mut Replicas, slot: Slot) {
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
            self.broadcast_leader_offsets(replicas, slot);
        }
    }

    pub(super) fn broadcast_leader_offsets(&mut self, replicas: &Replicas, slot: Slot) {
        for (subscriber, _) in self.log_infos(slot).collect::<Vec<_>>() {
            self.send_leader_offsets(replicas, slot, subscriber);
        }
    }

    pub(super) fn send_leader_offsets(&mut self, replicas: &Replicas, slot: Slot, to: Subscriber) {
        let partition = &replicas.partitions[slot];
        if let (Some(epoch_start), Some(encoder)) = (partition.epoch_start(), self.encoder_for(to.conn)) {
            let (removable, removed) = (partition.removal.removable, partition.removal.removed);
            encoder.repair(
                to.handle,
                RepairMessage::LeaderOffsets(LeaderOffsets { epoch_start, removable, removed }),
            );
        }
    }
}
