//! What a follower tells its leader about its log, and what it does with the leader's offsets.

use super::super::leader_offsets::JOIN_RETRY;
use super::super::{ReplicationTimer, ShardReplication};
use super::LeaderLink;
use crate::ids::{ConnId, Offset};
use crate::log::Slot;
use crate::log::journal::Marker;
use crate::mail::Durability;
use crate::marks::{self, RareBranch};
use crate::partition::trust::TrustTransition;
use crate::shard::replicas::Replicas;
use crate::stream::{Ack, Handle, LeaderOffsets, RepairMessage, StreamError};

impl ShardReplication {
    /// Returns the accepted subscription of a follower whose leader takes part in repairs.
    pub(in super::super) fn subscription(&self, slot: Slot) -> Option<(ConnId, Handle)> {
        let followed =
            self.following.followed.get(&slot).filter(|f| f.is_accepted && f.epoch_start.is_some())?;
        self.following.links.get(&followed.link).and_then(LeaderLink::conn).zip(followed.handle)
    }

    /// Tells a follower's leader of a change, once the subscription is accepted. Before that it would not be heard.
    pub(in super::super) fn schedule_log_info(&mut self, replicas: &Replicas, slot: Slot) {
        self.following.followed.entry(slot).and_modify(|followed| followed.owes_log_info = true);
        self.send_owed_log_info(replicas, slot);
    }

    pub(super) fn send_owed_log_info(&mut self, replicas: &Replicas, slot: Slot) {
        if let Some(subscription) = self.subscription(slot)
            && self.following.followed[&slot].owes_log_info
        {
            self.send_log_info(replicas, slot, subscription);
        }
    }

    pub(super) fn send_log_info(
        &mut self,
        replicas: &Replicas,
        slot: Slot,
        (conn, handle): (ConnId, Handle),
    ) {
        self.following.followed.entry(slot).and_modify(|followed| followed.owes_log_info = false);
        let mut log_info = replicas.log_info(slot);
        log_info.is_stale |= self.misses_tombstones(slot);
        log_info.relinquished_end.take_if(|_| !self.peer_supports(conn, |peer| peer.supports_veto));
        if self.peer_supports(conn, |peer| peer.repairs)
            && let Some(encoder) = self.encoder_for(conn)
        {
            encoder.repair(handle, RepairMessage::LogInfo(log_info));
        }
    }

    pub(super) fn on_leader_repair(
        &mut self,
        replicas: &mut Replicas,
        conn: ConnId,
        handle: Handle,
        message: RepairMessage,
    ) -> Result<(), StreamError> {
        match (message, self.asked(conn, handle)) {
            (RepairMessage::LogInfo(_), _) => {
                return Err(StreamError::Impossible("a follower's log info from a leader"));
            }
            (RepairMessage::Diverges(_), _) => {
                return Err(StreamError::Impossible("an answer to a candidate from a leader"));
            }
            (RepairMessage::Stalled, _) => self.on_stalled(conn),
            (RepairMessage::OfferLeadership, Some(slot)) => {
                self.request_offered_leadership(replicas, slot, conn)
            }
            (RepairMessage::Tail { from, last_epoch }, Some(slot)) => {
                self.supply_tail(replicas, slot, (conn, handle), (from, last_epoch));
            }
            (RepairMessage::RangeResponse(supply), _) => {
                self.on_range_response(replicas, (conn, handle), supply)
            }
            (RepairMessage::RangeRequest(want), Some(slot)) => {
                let agrees = self.subscription(slot).is_some();
                self.supply(replicas, slot, (conn, handle), want, agrees);
            }
            (RepairMessage::LeaderOffsets(leader_offsets), Some(slot)) => {
                self.on_leader_offsets(replicas, slot, (conn, handle), leader_offsets)
            }
            (RepairMessage::EpochsRequest, Some(slot)) => self.send_epochs(replicas, slot, (conn, handle)),
            (RepairMessage::EpochsResponse(epochs), Some(slot)) => self.on_epochs(replicas, slot, &epochs),
            (RepairMessage::ResetLog, _) | (_, None) => {}
        }
        Ok(())
    }

    fn on_leader_offsets(
        &mut self,
        replicas: &mut Replicas,
        slot: Slot,
        (conn, handle): (ConnId, Handle),
        leader_offsets: LeaderOffsets,
    ) {
        if !self.on_leader_tombstones_removed(replicas, slot, (conn, handle), leader_offsets.removed) {
            return;
        }
        let removal = &mut replicas.partitions[slot].removal;
        removal.removable = removal.removable.max(leader_offsets.removable);
        replicas.storage.on_removable(slot);
        if let Some(followed) = self.following.followed.get_mut(&slot) {
            followed.epoch_start = Some(leader_offsets.epoch_start);
        }
        self.wake_repair(replicas, slot);
    }

    /// Returns the acknowledgement of what a crash would leave of the log. Another one follows when that is more.
    pub(super) fn progress(&mut self, replicas: &mut Replicas, slot: Slot, handle: Handle) -> Option<Ack> {
        let (partition, followed) =
            (replicas.partitions.get_mut(slot)?, self.following.followed.get_mut(&slot)?);
        let (ends, log_start) = (partition.ends(), replicas.storage.flushed_start(slot));
        let mut flushed_end = ends.flushed;
        if log_start < partition.log_start() {
            self.after_flush.insert((replicas.storage.last_marker(), slot));
            // An emptied log has only its new start to show for its end.
            if flushed_end == partition.log_start() {
                flushed_end = log_start;
            }
        }
        let (epoch, has_quorum) = (partition.follower()?.epoch, partition.quorum.is_some());
        // Without `fsync` nothing waits for the disk, but an election by quorum needs the joined epoch all the same.
        if partition.durability() == Durability::Replicated
            && followed.epoch_start.is_some_and(|start| start <= ends.log)
        {
            partition.join(epoch);
        }
        // A log that was emptied has no record to show for the epoch, and has forgotten an earlier mark.
        let is_bare = has_quorum
            && flushed_end == ends.log
            && followed.epoch_start.is_some_and(|start| start <= flushed_end)
            && partition.position().1.is_none();
        if is_bare && partition.joined_epoch() < Some(epoch) {
            followed.join = None;
        }
        // Behind the start of the epoch, a record shows that the log has joined it (rule R36).
        if (followed.epoch_start == Some(flushed_end) || is_bare)
            && flushed_end > Offset::ZERO
            && partition.durability() == Durability::Fsync
        {
            if followed.join.is_none() {
                marks::reach(RareBranch::EpochJoined);
                partition.join(epoch);
                // A full disk must not hold up a partition whose whole ISR has every committed record.
                followed.join = replicas
                    .storage
                    .mark_joined(self.now, slot, epoch)
                    .or((!has_quorum).then_some(Marker(0)));
            }
            match followed.join {
                Some(marker) if replicas.storage.is_flushed(marker) => {}
                join => {
                    self.after_flush.extend(join.map(|marker| (marker, slot)));
                    if join.is_none() {
                        self.timers.set(ReplicationTimer::Join(slot), self.now + JOIN_RETRY);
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
