//! A rebuilt log takes the leader epochs of another replica (rule R63).
//!
//! It then reads its log again, so that each batch that contradicts them becomes a hole.

use std::time::Duration;

use super::super::held_subscription::HeldSubscription;
use super::super::log_lines::LogLineKind;
use super::super::relinquish::cut;
use super::super::timer::ReplicationTimer;
use super::ShardReplication;
use crate::ids::{ConnId, Offset};
use crate::log::Slot;
use crate::marks::{self, RareBranch};
use crate::shard::replicas::Replicas;
use crate::stream::{EpochsResponse, Handle, RepairMessage};
use crate::trust::TrustTransition;

/// The time after which a replica asks again.
const REQUEST_RETRY: Duration = Duration::from_millis(500);

/// The epochs that have just arrived on a subscription.
pub(super) type ToldEpochs<'a> = ((ConnId, Handle), &'a EpochsResponse);

impl ShardReplication {
    /// Call this when a leader has accepted the subscription.
    pub(super) fn ask_leader_for_epochs(&mut self, replicas: &mut Replicas, slot: Slot) {
        if !replicas.partitions[slot].trust.is_rebuilt() {
            return;
        }
        match self.following.subscription(slot) {
            Some(leader) if self.core.peer_supports(leader.0, |peer| peer.supports_veto) => {
                self.core.send_repair(leader, RepairMessage::EpochsRequest);
            }
            // The leader's release tells no epochs.
            _ => self.on_leader_epochs(replicas, slot, &EpochsResponse::default()),
        }
    }

    pub(super) fn on_leader_epochs(&mut self, replicas: &mut Replicas, slot: Slot, epochs: &EpochsResponse) {
        if replicas.partitions[slot].trust.is_rebuilt() && !self.confirm(replicas, slot, epochs) {
            self.core.timers.set(ReplicationTimer::Epochs(slot), self.core.now + REQUEST_RETRY);
        }
    }

    pub(super) fn ask_leader_again(&mut self, replicas: &mut Replicas, slot: Slot) {
        if self.following.subscription(slot).is_some() {
            self.ask_leader_for_epochs(replicas, slot);
        }
    }

    /// Ends the guess of a rebuilt log, whose last record is in the log with these `epochs`. Returns `false` if the storage
    /// is not ready for that.
    fn confirm(&mut self, replicas: &mut Replicas, slot: Slot, epochs: &EpochsResponse) -> bool {
        // A replay skips the marks before the last entry that the checkpoint has of a log, so this one ends the old join.
        let start = replicas.partitions[slot].log_start();
        if !replicas.storage.evict_foreign(slot, &epochs.starts, epochs.end)
            || replicas.storage.advance_start(self.core.now, slot, start).is_err()
        {
            return false;
        }
        self.adopt(replicas, slot, epochs, epochs.end);
        replicas.partitions[slot].forget_join();
        replicas.change_trust(slot, TrustTransition::Confirmed);
        // Even equal epochs may hide a batch of an older one, which its producers and transactions reflect.
        self.read_again(replicas, slot);
        self.following.schedule_ack(slot);
        true
    }

    /// Confirms a candidate by a sound log. As a follower would, it first truncates what that log lacks.
    pub(super) fn confirm_candidate(
        &mut self,
        replicas: &mut Replicas,
        slot: Slot,
        source: HeldSubscription,
        told: Option<ToldEpochs<'_>>,
    ) {
        // A log with a hole tells only some of its epochs.
        let epochs = self.epochs_of(source, slot, told).filter(|epochs| epochs.end >= source.asked.offset);
        let Some(epochs) = epochs else { return };
        let Some(end) = replicas.partitions[slot].divergence_from(epochs) else {
            // The epochs say nothing of what that log has deleted.
            let partition = &replicas.partitions[slot];
            let start = source.position().log_start.min(partition.log_end());
            if (start <= partition.log_start() || replicas.adopt_peer_log_start(slot, start))
                && self.confirm(replicas, slot, epochs)
            {
                self.decide(replicas, slot);
            }
            return;
        };
        if self.repairs.may_truncate(&self.core, replicas, slot, end, source.asked.leader_epoch)
            && cut(&self.core, replicas, slot, end)
        {
            self.decide(replicas, slot);
        }
    }

    /// Corrects a rebuilt log that has won without a sound holder, where it must agree with another. Returns whether it may
    /// go on.
    pub(super) fn correct_candidate(
        &mut self,
        replicas: &mut Replicas,
        slot: Slot,
        told: Option<ToldEpochs<'_>>,
    ) -> bool {
        let Some(source) = self.candidacies.corrector(&self.core, replicas, slot) else { return true };
        let Some(epochs) = self.epochs_of(source, slot, told) else { return false };
        let end = replicas.partitions[slot].shared_end(epochs);
        if !replicas.storage.evict_foreign(slot, &epochs.starts, end) {
            return false;
        }
        let has_changed = self.adopt(replicas, slot, epochs, end);
        // The log that has won is no longer this one, so the candidate decides anew.
        if has_changed {
            self.read_again(replicas, slot);
        }
        !has_changed
    }

    /// Returns the epochs of `source` if it has just told them, and asks for them otherwise.
    fn epochs_of<'a>(
        &mut self,
        source: HeldSubscription,
        slot: Slot,
        told: Option<ToldEpochs<'a>>,
    ) -> Option<&'a EpochsResponse> {
        self.core.timers.set(ReplicationTimer::Candidate(slot), self.core.now + REQUEST_RETRY);
        let epochs = told.filter(|&(from, _)| from == source.id()).map(|(_, epochs)| epochs);
        if epochs.is_none() {
            self.core.send_repair(source.id(), RepairMessage::EpochsRequest);
        }
        epochs
    }

    /// Takes `epochs` for the offsets before `end`. Returns whether they contradict the log's own.
    fn adopt(&mut self, replicas: &mut Replicas, slot: Slot, epochs: &EpochsResponse, end: Offset) -> bool {
        marks::reach(RareBranch::EpochsCompared);
        let Some(offset) = replicas.partitions[slot].adopt_epochs(epochs, end) else { return false };
        marks::reach(RareBranch::EpochsAdopted);
        self.core.log_event(LogLineKind::Reread, format_args!(
            "{}: the leader epochs in the segments differ from another replica's, from offset {offset} on; checking \
             the log against those", replicas.named(replicas.partitions[slot].id)
        ));
        true
    }

    fn read_again(&mut self, replicas: &mut Replicas, slot: Slot) {
        let start = replicas.partitions[slot].log_start();
        // Batches that were deleted meanwhile can no longer be checked.
        replicas.partitions[slot].forget_derived(start);
        if start < replicas.partitions[slot].log_end() {
            self.repairs.on_underived(replicas, slot, start);
        }
        replicas.storage.on_replica_changed(slot);
        self.on_replica_changed(replicas, slot);
    }
}
