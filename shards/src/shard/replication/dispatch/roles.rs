//! Applies partition assignments, and updates pending requests and subscriptions when a replica's role changes.

use super::super::candidacy::{Decision, Victory};
use super::super::follower_health::FollowerHealth;
use super::super::history::continue_history;
use super::super::in_sync::arm_lag_check;
use super::super::joining::join_epoch;
use super::super::repair::on_unrepairable;
use super::ShardReplication;
use super::confirming::ToldEpochs;

use crate::ids::PartitionId;
use crate::log::Slot;
use crate::log::journal::Marker;
use crate::mail::{Assignment, Durability};
use crate::marks::{self, RareBranch};
use crate::partition::AssignmentEffect;
use crate::partition::repair::ALL_OFFSETS;
use crate::shard::replicas::{ReplicaCore, Replicas};
use crate::stream::Refusal;
use crate::trust::TrustTransition;

impl ShardReplication {
    pub fn assign_all(&mut self, replicas: &mut Replicas, assignments: &[Assignment]) {
        let lost_logs = replicas.storage.take_lost_logs();
        for assignment in assignments {
            let is_new = replicas.storage.slot(assignment.partition).is_none();
            let slot = replicas.storage.open(assignment.partition);
            if is_new && lost_logs.with_journal {
                replicas.storage.mark_tail_suspect(slot, true);
            }
            if is_new && lost_logs.with_checkpoint {
                replicas.partitions.get_or_new(slot, assignment.partition);
                replicas.change_trust(slot, TrustTransition::Rebuilt);
            }
            self.assign(replicas, slot, assignment);
        }
        self.candidacies.forget_announced();
        self.drains.forget_announced();
    }

    fn assign(&mut self, replicas: &mut Replicas, slot: Slot, assignment: &Assignment) {
        replicas.storage.configure(slot, &assignment.config.log);
        let ReplicaCore { partitions, storage, .. } = &mut **replicas;
        let partition = partitions.get_or_new(slot, assignment.partition);
        if assignment.partition_epoch < partition.partition_epoch() {
            return;
        }
        let begins_to_flush = (partition.durability(), assignment.config.durability)
            == (Durability::Replicated, Durability::Fsync);
        let compared = std::mem::replace(
            &mut partition.compares,
            self.core.peers.all_support_repair(&assignment.replicas),
        );
        storage.set_compared(slot, partition.compares);
        if partition.compares && !compared {
            // A job from before would remove tombstones and markers that the other replicas are not told of (rule R39).
            let was_running = storage.cancel_compaction_of(slot);
            if was_running {
                marks::reach(RareBranch::CompactionMeetsNewReplica);
            }
        }
        self.candidacies.apply_announced(assignment, partition);
        replicas.distrust_if_tail_suspect(slot);
        replicas.learn_history(slot);
        let awaits_history = self.history_waits.is_waiting(slot, assignment.leader_epoch);
        if self.candidacies.update(&mut self.core, replicas, slot, assignment, awaits_history) {
            self.go_offline(replicas, slot, assignment.clone());
            self.decide(replicas, slot);
        } else {
            self.take_role(replicas, slot, assignment);
        }
        if begins_to_flush {
            replicas.storage.flush_soon();
        }
        let health = FollowerHealth::new(&self.leading, &self.stalls);
        self.drains.update(&mut self.core, health, replicas, slot, assignment);
    }

    pub(super) fn retry_continue_history(&mut self, replicas: &mut Replicas, slot: Slot) {
        if let Some(assignment) =
            self.history_waits.end(slot).filter(|_| replicas.partitions.get(slot).is_some())
        {
            self.take_role(replicas, slot, &assignment);
        }
    }

    /// Lets a candidate lead or pass the lead on, if it has heard enough.
    pub(super) fn decide(&mut self, replicas: &mut Replicas, slot: Slot) {
        self.decide_with(replicas, slot, None);
    }

    /// Like [`Self::decide`], with the epochs that a replica has just told.
    pub(super) fn decide_with(&mut self, replicas: &mut Replicas, slot: Slot, told: Option<ToldEpochs<'_>>) {
        let voters = match self.candidacies.decide(&mut self.core, replicas, slot) {
            Decision::Pending => return,
            Decision::Stuck => return on_unrepairable(replicas, slot, vec![ALL_OFFSETS]),
            Decision::Unconfirmed(source) => return self.confirm_candidate(replicas, slot, source, told),
            Decision::Best(voters) => voters,
        };
        if !self.correct_candidate(replicas, slot, told) {
            return;
        }
        match self.candidacies.win(&mut self.core, replicas, slot, &voters) {
            Victory::Revoked => self.decide(replicas, slot),
            Victory::Deferred => self.repairs.wake(&mut self.core, replicas, slot),
            Victory::Leads(assignment, answers) => {
                self.take_role(replicas, slot, &assignment);
                for answer in answers {
                    if let Err(error) =
                        self.on_subscribe(replicas, answer.conn, &answer.asked, answer.log_info)
                    {
                        self.on_bad_peer(answer.conn, error);
                    }
                }
            }
        }
    }

    pub(super) fn decide_all(&mut self, replicas: &mut Replicas) {
        for slot in self.candidacies.slots() {
            self.decide(replicas, slot);
        }
    }

    /// Has an elected replica serve nothing for now.
    pub(super) fn go_offline(&mut self, replicas: &mut Replicas, slot: Slot, assignment: Assignment) {
        self.take_role(replicas, slot, &Assignment { leader: None, ..assignment });
    }

    fn take_role(&mut self, replicas: &mut Replicas, slot: Slot, assignment: &Assignment) {
        self.history_waits.end(slot);
        if replicas.partitions[slot].would_become_leader(assignment)
            && !continue_history(&mut self.core, &mut self.repairs, replicas, slot, assignment.leader_epoch)
        {
            self.go_offline(replicas, slot, assignment.clone());
            return self.history_waits.begin(&mut self.core, slot, assignment.clone());
        }
        match replicas.partitions[slot].assign(self.core.now, assignment) {
            AssignmentEffect::Stale => return,
            AssignmentEffect::Leading => {
                self.leading.unsubscribe_removed_replicas(&mut self.core, replicas, slot);
                self.begin_to_lead(replicas, slot);
            }
            AssignmentEffect::LeadingAnew => {
                let has_read_all = replicas.partitions[slot].derived_end().is_none();
                assert!(has_read_all || !self.core.peers.compare_logs(), "R41: a leader knows its producers");
                replicas.change_trust(slot, TrustTransition::Won);
                self.following.unfollow(&mut self.core, &mut self.repairs, slot);
                replicas.refuse_waiters(slot);
                self.leading.end_subscriptions(&mut self.core, slot, Refusal::FencedEpoch);
                self.begin_to_lead(replicas, slot);
            }
            // The durability setting may have changed, and with it the end of the log that counts as acknowledged.
            AssignmentEffect::Following => replicas.progressed.push(slot),
            AssignmentEffect::FollowingAnew => {
                replicas.change_trust(slot, TrustTransition::Follows);
                self.end_role(replicas, slot);
                self.following.follow(&mut self.core, &mut self.repairs, replicas, slot);
            }
            AssignmentEffect::NotLeading => {
                self.following.unfollow(&mut self.core, &mut self.repairs, slot);
                self.end_role(replicas, slot);
            }
        }
        replicas.finish_deletions();
        replicas.storage.on_removable(slot);
        self.repairs.wake(&mut self.core, replicas, slot);
    }

    /// Completes the pending requests that are now satisfied, and proposes an ISR change if necessary. Call this when
    /// committed metadata makes this replica the leader, or confirms it as the leader.
    pub(super) fn begin_to_lead(&mut self, replicas: &mut Replicas, slot: Slot) {
        // A replica that compares no logs has not joined yet if it gets others in this epoch.
        if replicas.partitions[slot].compares {
            let epoch = replicas.partitions[slot].epoch_to_join().expect("it leads");
            join_epoch(&mut self.core, replicas, slot, epoch);
        }
        replicas.partitions[slot].advance_high_watermark();
        replicas.answer_committed(slot);
        if replicas.partitions[slot].in_sync().is_some_and(|in_sync| in_sync.has_followers()) {
            arm_lag_check(&mut self.core);
            self.maybe_expand_isr(replicas, slot);
        } else if replicas.partitions[slot].owes_confirmation() {
            self.maybe_expand_isr(replicas, slot);
        }
    }

    /// Ends this replica's work as leader: fails pending produce requests, wakes pending fetch requests, and ends the
    /// followers' subscriptions.
    fn end_role(&mut self, replicas: &mut ReplicaCore, slot: Slot) {
        replicas.refuse_waiters(slot);
        replicas.wake_watchers(slot);
        self.leading.end_subscriptions(&mut self.core, slot, Refusal::NotLeader);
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
        self.following.unfollow(&mut self.core, &mut self.repairs, slot);
        self.end_role(replicas, slot);
        self.candidacies.end(&mut self.core, replicas, slot);
        self.drains.end(&mut self.core, replicas, slot);
        self.repairs.forget(&mut self.core, slot);
        self.following.forget_awaited_checkpoint(slot);
        replicas.remove(slot);
    }

    pub(super) fn retry_join(&mut self, replicas: &mut Replicas, slot: Slot) {
        match replicas.partitions.get(slot) {
            Some(partition) if partition.is_leader() => self.begin_to_lead(replicas, slot),
            _ => self.following.schedule_ack(slot),
        }
    }

    pub fn on_flushed(&mut self, replicas: &mut Replicas, upto: Marker) {
        while let Some(&(marker, slot)) = self.core.after_flush.first()
            && marker <= upto
        {
            self.core.after_flush.pop_first();
            let Some(partition) = replicas.partitions.get_mut(slot) else { continue };
            partition.on_journal_flushed(upto.0);
            if partition.is_leader() {
                replicas.answer_committed(slot);
                self.maybe_expand_isr(replicas, slot);
            } else if self.candidacies.is_best(slot) {
                self.decide(replicas, slot);
            } else {
                self.following.schedule_ack(slot);
            }
        }
    }
}
