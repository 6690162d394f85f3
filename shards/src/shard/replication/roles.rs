//! Applies partition assignments, and updates pending requests and subscriptions when a replica's role changes.

use super::leader_offsets::JOIN_RETRY;
use super::log_lines::LogLineKind;
use super::{ReplicationTimer, ShardReplication};
use crate::front::Throttles;
use crate::ids::{LeaderEpoch, PartitionId};
use crate::log::Slot;
use crate::mail::{Assignment, Durability};
use crate::partition::AssignmentEffect;
use crate::partition::trust::TrustTransition;
use crate::shard::replicas::Replicas;
use crate::stream::Refusal;

impl ShardReplication {
    /// Replaces the replication throttles. A change cancels the pauses that the old throttles imposed on followers.
    pub fn set_throttles(&mut self, throttles: Throttles) {
        if throttles != self.throttles {
            self.throttles = throttles;
            self.throttled_until.clear();
            self.release_throttled();
        }
    }

    pub fn assign_all(&mut self, replicas: &mut Replicas, assignments: &[Assignment]) {
        let has_lost_logs = replicas.storage.take_lost_logs();
        for assignment in assignments {
            let is_new = replicas.storage.slot(assignment.partition).is_none();
            let slot = replicas.storage.open(assignment.partition);
            if is_new && has_lost_logs {
                replicas.storage.mark_tail_suspect(slot, true);
            }
            self.assign(replicas, slot, assignment);
        }
        self.candidacies.elected.clear();
        self.candidacies.quorums.clear();
        self.candidacies.vetoes.clear();
        self.drains.announced.clear();
    }

    fn assign(&mut self, replicas: &mut Replicas, slot: Slot, assignment: &Assignment) {
        replicas.storage.configure(slot, &assignment.config.log);
        let partition = replicas.partitions.get_or_new(slot, assignment.partition);
        if assignment.partition_epoch < partition.partition_epoch() {
            return;
        }
        let begins_to_flush = (partition.durability(), assignment.config.durability)
            == (Durability::Replicated, Durability::Fsync);
        let compared =
            std::mem::replace(&mut partition.compares, self.all_support_repair(&assignment.replicas));
        if partition.compares && !compared {
            // A job from before would remove tombstones and markers that the other replicas are not told of (rule R39).
            replicas.storage.cancel_compaction_of(slot);
        }
        partition.quorum = self.candidacies.quorums.remove(&assignment.partition);
        partition.veto = self.candidacies.vetoes.remove(&assignment.partition);
        replicas.distrust_if_tail_suspect(slot);
        replicas.learn_history(slot);
        if self.update_candidacy(replicas, slot, assignment) {
            self.take_role(replicas, slot, &Assignment { leader: None, ..assignment.clone() });
            self.decide(replicas, slot);
        } else {
            self.take_role(replicas, slot, assignment);
        }
        if begins_to_flush {
            replicas.storage.flush_soon();
        }
        self.update_drain(replicas, slot, assignment);
    }

    /// Makes the log of a new leader in `epoch` continue the partition's history (rule R55). Returns `false` if it must try
    /// again.
    fn continue_history(&mut self, replicas: &mut Replicas, slot: Slot, epoch: LeaderEpoch) -> bool {
        let partition = &replicas.partitions[slot];
        let Some(end) = partition.history_end_if_apart() else { return true };
        let (id, log) = (partition.id, partition.log_start()..partition.log_end());
        let is_emptied = log.end <= end
            || (self.ensure_marked_suspect(replicas, slot)
                && self.may_truncate(replicas, slot, end, epoch)
                && self.cut(replicas, slot, log.start));
        if !is_emptied || !self.reset_log(replicas, slot, end) {
            return false;
        }
        self.log_event(
            LogLineKind::Emptied,
            format_args!(
                "{}: restarting the log at {end}, where the records in the bucket end; it ended at {}",
                replicas.named(id),
                log.end
            ),
        );
        true
    }

    pub(super) fn retry_continue_history(&mut self, replicas: &mut Replicas, slot: Slot) {
        if let Some(assignment) =
            self.awaiting_history.remove(&slot).filter(|_| replicas.partitions.get(slot).is_some())
        {
            self.take_role(replicas, slot, &assignment);
        }
    }

    pub(super) fn take_role(&mut self, replicas: &mut Replicas, slot: Slot, assignment: &Assignment) {
        self.awaiting_history.remove(&slot);
        if replicas.partitions[slot].would_become_leader(assignment)
            && !self.continue_history(replicas, slot, assignment.leader_epoch)
        {
            self.take_role(replicas, slot, &Assignment { leader: None, ..assignment.clone() });
            self.awaiting_history.insert(slot, assignment.clone());
            return self.timers.set(ReplicationTimer::Continue(slot), self.now + JOIN_RETRY);
        }
        match replicas.partitions[slot].assign(replicas.now, assignment) {
            AssignmentEffect::Stale => return,
            AssignmentEffect::Leading => {
                self.unsubscribe_removed_replicas(replicas, slot);
                self.begin_to_lead(replicas, slot);
            }
            AssignmentEffect::LeadingAnew => {
                replicas.change_trust(slot, TrustTransition::Won);
                self.unfollow(slot);
                replicas.storage.confirm_epochs(slot);
                replicas.refuse_waiters(slot);
                self.end_subscriptions(slot, Refusal::FencedEpoch);
                self.join_as_leader(replicas, slot);
                self.begin_to_lead(replicas, slot);
            }
            // The durability setting may have changed, and with it the end of the log that counts as acknowledged.
            AssignmentEffect::Following => replicas.progressed.push(slot),
            AssignmentEffect::FollowingAnew => {
                replicas.change_trust(slot, TrustTransition::Follows);
                self.end_role(replicas, slot);
                self.follow(replicas, slot);
            }
            AssignmentEffect::NotLeading => {
                self.unfollow(slot);
                self.end_role(replicas, slot);
            }
        }
        replicas.finish_deletions();
        replicas.storage.on_removable(slot);
        self.wake_repair(replicas, slot);
    }

    /// Completes the pending requests that are now satisfied, and proposes an ISR change if necessary. Call this when
    /// committed metadata makes this replica the leader, or confirms it as the leader.
    pub(super) fn begin_to_lead(&mut self, replicas: &mut Replicas, slot: Slot) {
        replicas.settle(slot);
        if replicas.partitions[slot].in_sync().is_some_and(|in_sync| in_sync.has_followers()) {
            self.arm_lag_check();
            self.maybe_expand_isr(replicas, slot);
        } else if replicas.partitions[slot].owes_confirmation() {
            self.maybe_expand_isr(replicas, slot);
        }
    }

    /// Ends this replica's work as leader: fails pending produce requests, wakes pending fetch requests, and ends the
    /// followers' subscriptions.
    fn end_role(&mut self, replicas: &mut Replicas, slot: Slot) {
        replicas.refuse_waiters(slot);
        replicas.wake_watchers(slot);
        self.end_subscriptions(slot, Refusal::NotLeader);
    }

    /// Removes a partition that is no longer assigned to this node, and deletes its records.
    ///
    /// During shutdown, nothing is deleted. The partition may be assigned to this node again after the restart, so the
    /// final checkpoint must contain all of it. If the partition is still unassigned after the restart, its log is
    /// removed then.
    pub fn unassign(&mut self, replicas: &mut Replicas, id: PartitionId) {
        if replicas.is_stopping {
            return;
        }
        let Some(slot) = replicas.storage.slot(id) else { return };
        self.unfollow(slot);
        self.end_role(replicas, slot);
        self.end_candidacy(replicas, slot);
        self.end_drain(replicas, slot);
        self.forget_repair(slot);
        self.following.removal_checkpoints.remove(&slot);
        replicas.remove(slot);
    }
}
