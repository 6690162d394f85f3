//! What a follower tells its leader about its log, and what it does with the leader's offsets.

use super::super::JOIN_RETRY;
use super::super::core::ReplicationCore;
use super::super::repair::Repairs;
use super::super::timer::ReplicationTimer;
use super::Following;
use crate::ids::{ConnId, Offset};
use crate::log::Slot;
use crate::mail::Durability;
use crate::marks::{self, RareBranch};
use crate::partition::trust::TrustTransition;
use crate::shard::replicas::ReplicaCore;
use crate::stream::{Ack, Handle, LeaderOffsets, RepairMessage};

impl Following {
    /// Returns the accepted subscription of a follower whose leader takes part in repairs.
    pub fn subscription(&self, slot: Slot) -> Option<(ConnId, Handle)> {
        let followed = self.followed.get(&slot).filter(|f| f.is_accepted && f.epoch_start.is_some())?;
        self.links.conn(followed.link).zip(followed.handle)
    }

    /// Tells a follower's leader of a change, once the subscription is accepted. Before that it would not be heard.
    pub fn schedule_log_info(
        &mut self,
        core: &mut ReplicationCore,
        repairs: &Repairs,
        replicas: &ReplicaCore,
        slot: Slot,
    ) {
        self.followed.entry(slot).and_modify(|followed| followed.owes_log_info = true);
        self.send_owed_log_info(core, repairs, replicas, slot);
    }

    pub fn send_owed_log_info(
        &mut self,
        core: &mut ReplicationCore,
        repairs: &Repairs,
        replicas: &ReplicaCore,
        slot: Slot,
    ) {
        if let Some(subscription) = self.subscription(slot)
            && self.followed[&slot].owes_log_info
        {
            self.send_log_info(core, repairs, replicas, slot, subscription);
        }
    }

    pub(super) fn send_log_info(
        &mut self,
        core: &mut ReplicationCore,
        repairs: &Repairs,
        replicas: &ReplicaCore,
        slot: Slot,
        (conn, handle): (ConnId, Handle),
    ) {
        self.followed.entry(slot).and_modify(|followed| followed.owes_log_info = false);
        let mut log_info = replicas.log_info(slot);
        log_info.is_stale |= repairs.misses_tombstones(slot);
        log_info.relinquished_end.take_if(|_| !core.peer_supports(conn, |peer| peer.supports_veto));
        if core.peer_supports(conn, |peer| peer.repairs)
            && let Some(encoder) = core.streams.encoder_for(conn)
        {
            encoder.repair(handle, RepairMessage::LogInfo(log_info));
        }
    }

    pub fn on_leader_offsets(
        &mut self,
        core: &mut ReplicationCore,
        repairs: &mut Repairs,
        replicas: &mut ReplicaCore,
        slot: Slot,
        (conn, handle): (ConnId, Handle),
        leader_offsets: LeaderOffsets,
    ) {
        if !self.on_leader_tombstones_removed(
            core,
            repairs,
            replicas,
            slot,
            (conn, handle),
            leader_offsets.removed,
        ) {
            return;
        }
        let removal = &mut replicas.partitions[slot].removal;
        removal.removable = removal.removable.max(leader_offsets.removable);
        replicas.storage.on_removable(slot);
        if let Some(followed) = self.followed.get_mut(&slot) {
            followed.epoch_start = Some(leader_offsets.epoch_start);
        }
        repairs.wake(core, replicas, slot);
    }

    /// Returns the acknowledgement of what a crash would leave of the log. Another one follows when that is more.
    pub(super) fn progress(
        &mut self,
        core: &mut ReplicationCore,
        replicas: &mut ReplicaCore,
        slot: Slot,
        handle: Handle,
    ) -> Option<Ack> {
        let (partition, followed) = (replicas.partitions.get_mut(slot)?, self.followed.get_mut(&slot)?);
        let (ends, log_start) = (partition.ends(), replicas.storage.flushed_start(slot));
        let mut flushed_end = ends.flushed;
        if log_start < partition.log_start() {
            core.after_flush.insert((replicas.storage.last_marker(), slot));
            // An emptied log has only its new start to show for its end.
            if flushed_end == partition.log_start() {
                flushed_end = log_start;
            }
        }
        let (epoch, has_quorum) = (partition.follower()?.epoch, partition.quorum.is_some());
        // A log that was emptied has forgotten an earlier mark.
        let has_joined = partition.joined_epoch() >= Some(epoch);
        if !has_joined {
            followed.join = None;
        }
        // Without `fsync` nothing waits for the disk, and the leader may learn of that setting first (rule R36).
        if (!has_joined || partition.durability() == Durability::Replicated)
            && followed.epoch_start.is_some_and(|start| start <= ends.log)
        {
            partition.join(epoch);
        }
        // A log that was emptied has no record to show for the epoch.
        let is_bare = has_quorum
            && flushed_end == ends.log
            && followed.epoch_start.is_some_and(|start| start <= flushed_end)
            && partition.position().1.is_none();
        // Behind the start of the epoch, a record shows that the log has joined it (rule R36).
        if (followed.epoch_start == Some(flushed_end) || is_bare)
            && flushed_end > Offset::ZERO
            && partition.durability() == Durability::Fsync
        {
            if followed.join.is_none() {
                marks::reach(RareBranch::EpochJoined);
                partition.join(epoch);
                followed.join = replicas.storage.mark_joined(core.now, slot, epoch);
            }
            match followed.join {
                Some(marker) if replicas.storage.is_flushed(marker) => {}
                join => {
                    core.after_flush.extend(join.map(|marker| (marker, slot)));
                    if join.is_none() {
                        core.timers.set(ReplicationTimer::Join(slot), core.now + JOIN_RETRY);
                    }
                    flushed_end = Offset(followed.epoch_start?.0.saturating_sub(1));
                }
            }
        }
        // The leader has forgotten this follower's earlier acknowledgements, and committed nothing beyond this with them.
        let reached = if partition.durability() == Durability::Fsync { flushed_end } else { ends.log };
        if partition.trust.is_suspect()
            && followed.is_accepted
            && reached >= followed.committed.max(followed.epoch_start.unwrap_or_default())
        {
            replicas.change_trust(slot, TrustTransition::CaughtUp);
        }
        Some(Ack { handle, log_start, log_end: ends.log, flushed_end })
    }
}
