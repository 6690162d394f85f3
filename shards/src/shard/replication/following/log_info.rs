//! What a follower tells its leader about its log, and what it does with the leader's offsets.

use std::time::Duration;

use super::super::core::ReplicationCore;
use super::super::joining::join_epoch;
use super::super::repair::Repairs;
use super::super::timer::ReplicationTimer;
use super::Following;
use crate::ids::ConnId;
use crate::log::Slot;
use crate::shard::replicas::ReplicaCore;
use crate::stream::{Ack, Handle, LeaderOffsets, RepairMessage};
use crate::trust::{Privilege, TrustTransition};

const CHECKPOINT_POLL: Duration = Duration::from_millis(20);

impl Following {
    /// Returns the accepted subscription of a follower whose leader takes part in repairs.
    pub fn subscription(&self, slot: Slot) -> Option<(ConnId, Handle)> {
        self.accepted(slot).filter(|_| self.followed[&slot].epoch_start.is_some())
    }

    pub(super) fn accepted(&self, slot: Slot) -> Option<(ConnId, Handle)> {
        let followed = self.followed.get(&slot).filter(|followed| followed.is_accepted)?;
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
        if !core.peer_supports(conn, |peer| peer.supports_veto) {
            (log_info.trust, log_info.relinquished_end) = (log_info.trust.believed(), None);
        }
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
        let (partition, followed) = (replicas.partitions.get(slot)?, self.followed.get(&slot)?);
        if !partition.trust.may(Privilege::Acknowledge) {
            return None;
        }
        // A leader of a release that compares no logs names no start.
        let (epoch, start) = (partition.follower()?.epoch, followed.epoch_start.unwrap_or_default());
        if followed.epoch_start.is_some() {
            join_epoch(core, replicas, slot, (epoch, start));
        }
        let partition = &replicas.partitions[slot];
        let (mut ends, log_start) =
            (partition.counted_ends(epoch, start)?, replicas.storage.flushed_start(slot));
        if log_start < partition.log_start() {
            core.after_flush.insert((replicas.storage.last_marker(), slot));
            // An emptied log has only its new start to show for its end.
            if ends.flushed == partition.log_start() {
                ends.flushed = log_start;
            }
        }
        // The leader has forgotten this follower's earlier acknowledgements, and committed nothing beyond this with them.
        if partition.trust.is_suspect() && ends.of(partition.durability()) >= followed.committed.max(start) {
            replicas.change_trust(slot, TrustTransition::CaughtUp);
            self.awaited_checkpoints.insert(slot, replicas.storage.checkpoint_soon());
        }
        // This acknowledgement may make it the only replica, and nobody could then prove it after a crash (rule R56).
        if self.awaits_checkpoint(replicas, slot) {
            core.timers.set(ReplicationTimer::Join(slot), core.now + CHECKPOINT_POLL);
            return None;
        }
        Some(Ack { handle, log_start, log_end: ends.log, flushed_end: ends.flushed })
    }
}
