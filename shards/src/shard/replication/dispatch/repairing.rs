//! Passes the events of repairs to the jobs that they concern: a repair may end a candidacy, or a leader's epoch.

use bytes::Bytes;

use super::super::relinquish::cut;
use super::super::repair::{MissingRange, RepairProgress, Suppliers, on_unrepairable, retry_soon};
use super::super::supplying::on_supply_read;
use super::super::timer::ReplicationTimer;
use super::ShardReplication;
use crate::ids::{Offset, PartitionId};
use crate::log::Slot;
use crate::log::storage::{ReadFault, RepairEvent};
use crate::marks::{self, RareBranch};
use crate::partition::repair::ALL_OFFSETS;
use crate::repair::RepairStats;
use crate::shard::replicas::{RepairRead, ReplicaCore, Replicas};

impl ShardReplication {
    pub fn on_repair_event(&mut self, replicas: &mut Replicas, slot: Slot, event: RepairEvent) {
        match event {
            RepairEvent::Replayed(mark) => replicas.replay_mark(slot, mark),
            RepairEvent::Rewound(end) => replicas.recovering(slot).into_iter().for_each(|p| p.rewind(end)),
            RepairEvent::Underived(from) => self.repairs.on_underived(replicas, slot, from),
            RepairEvent::Removed(removed) => {
                if let Some(partition) = replicas.recovering(slot) {
                    partition.removal.on_removed(removed);
                    partition.removal.on_applied(removed);
                }
            }
            RepairEvent::Changed => self.on_replica_changed(replicas, slot),
            RepairEvent::Wanted(range) => {
                let leader = self.following.subscription(slot);
                let suppliers = Suppliers { leader, leading: &self.leading, candidacies: &self.candidacies };
                let missing = self.repairs.on_range_needed(&mut self.core, replicas, slot, range, suppliers);
                self.on_missing(replicas, missing);
            }
            RepairEvent::Ended { range, is_done } => {
                self.repairs.on_rewritten(&mut self.core, replicas, slot, range, is_done);
                while let Some(next) = self.repairs.pop_queued() {
                    self.step_repair(replicas, next);
                }
            }
        }
    }

    pub fn on_repair_read(
        &mut self,
        replicas: &mut Replicas,
        slot: Slot,
        why: RepairRead,
        result: Result<Vec<Bytes>, ReadFault>,
    ) {
        match why {
            _ if replicas.partitions.get(slot).is_none() => {}
            RepairRead::RangeResponse(conn, handle, want, cut) => {
                let is_same = replicas.storage.last_truncation(slot) == cut;
                let result = if is_same { result } else { Err(ReadFault::Gone) };
                on_supply_read(&mut self.core, replicas, slot, (conn, handle), want, result)
            }
            RepairRead::Aside(from) => self.repairs.on_aside_read(replicas, slot, from, result),
            RepairRead::Derive(from, cut) => {
                let holds = replicas.partitions[slot].derived_end() == Some(from)
                    && replicas.storage.last_truncation(slot) == cut;
                let batches = result.ok().filter(|_| holds).unwrap_or_default();
                if self.repairs.derive(&mut self.core, replicas, slot, batches) {
                    self.on_replica_changed(replicas, slot);
                }
            }
        }
    }

    pub fn forget_repair(&mut self, slot: Slot) {
        self.repairs.forget(&mut self.core, slot);
    }

    pub fn repair_stats(&self, replicas: &ReplicaCore) -> RepairStats {
        self.repairs.stats(&self.leading, &self.candidacies, replicas)
    }

    pub(super) fn accept_loss(&mut self, replicas: &mut Replicas, partition: PartitionId) {
        let Some(slot) = replicas.slot(partition) else { return };
        if replicas.partitions[slot].is_leader() || self.candidacies.is_candidate(slot) {
            self.repairs.accept_loss(&mut self.core, replicas, slot);
        }
        self.candidacies.accept_loss(slot);
        self.decide(replicas, slot);
    }

    /// Acts on a change of what the replica lacks, or of how far it has compacted.
    pub(super) fn on_replica_changed(&mut self, replicas: &mut Replicas, slot: Slot) {
        let was_damaged = self.repairs.is_damaged(slot);
        if !self.repairs.update(&mut self.core, replicas, slot) {
            return;
        }
        self.following.schedule_log_info(&mut self.core, &self.repairs, replicas, slot);
        self.leading.advance_tombstone_removal(&mut self.core, replicas, slot);
        if was_damaged {
            // Followers that lack the same range try again.
            self.leading.broadcast_leader_offsets(&mut self.core, replicas, slot);
            self.leading.resume_held(replicas, slot);
            self.decide(replicas, slot);
        }
    }

    pub(super) fn on_range_timeout(&mut self, replicas: &mut Replicas) {
        let leader = self.repairs.rewriting().and_then(|slot| self.following.subscription(slot));
        let suppliers = Suppliers { leader, leading: &self.leading, candidacies: &self.candidacies };
        let missing = self.repairs.on_range_timeout(&mut self.core, replicas, suppliers);
        self.on_missing(replicas, missing);
    }

    pub(super) fn step_repair(&mut self, replicas: &mut Replicas, slot: Slot) {
        let leader = self.following.subscription(slot);
        let suppliers = Suppliers { leader, leading: &self.leading, candidacies: &self.candidacies };
        match self.repairs.step(&mut self.core, replicas, slot, suppliers) {
            None => {}
            Some(RepairProgress::Whole) => self.on_replica_changed(replicas, slot),
            Some(RepairProgress::PassEnded) => {
                let stuck_end = suppliers.stuck_followers_end(replicas, slot);
                self.end_pass(replicas, slot, stuck_end);
            }
            Some(RepairProgress::Recopied) => {
                let has_resumed =
                    self.following.resume_recopied(&mut self.core, &mut self.repairs, replicas, slot);
                if !has_resumed {
                    retry_soon(&mut self.core, slot);
                }
            }
        }
    }

    fn end_pass(&mut self, replicas: &mut Replicas, slot: Slot, stuck_end: Option<Offset>) {
        let (lost, due) = self.repairs.end_pass(self.core.now, slot);
        let is_alone = self.candidacies.others(slot).next().is_none();
        let lost = match stuck_end {
            Some(end) if replicas.is_in_hole(slot, end) && self.truncate_uncommitted(replicas, slot, end) => {
                marks::reach(RareBranch::StaleLeaderTruncates);
                Vec::new()
            }
            None if lost.is_empty() || !is_alone => lost,
            _ => vec![ALL_OFFSETS],
        };
        let has_no_source = !lost.is_empty();
        if !self.try_yield_leadership(replicas, slot, has_no_source) && has_no_source {
            on_unrepairable(replicas, slot, lost);
        }
        // Without other replicas, only an operator can change anything.
        if !has_no_source || !is_alone {
            self.core.timers.set(ReplicationTimer::Repair(slot), due);
        }
    }

    /// Lets a candidate whose repair has failed give way to a whole replica. Returns whether it does.
    fn try_yield_leadership(&mut self, replicas: &mut Replicas, slot: Slot, has_no_source: bool) -> bool {
        if !self.candidacies.should_give_way(self.core.now, slot, has_no_source) {
            return false;
        }
        marks::reach(RareBranch::CandidateGivesWay);
        replicas.partitions[slot].repairability.is_beyond_repair = true;
        self.decide(replicas, slot);
        self.candidacies.is_handing_over(slot)
    }

    /// Ends the segment in progress if a range of it is `missing`.
    pub(super) fn on_missing(&mut self, replicas: &mut Replicas, missing: Option<MissingRange>) {
        let Some(missing) = missing else { return };
        if missing.covers_all_replicas
            && self.truncate_uncommitted(replicas, missing.slot, missing.range.start)
        {
            replicas.storage.cancel_rewrite();
        } else {
            self.repairs.give_up(replicas, missing);
        }
    }

    /// Truncates a leader's log at a hole that no follower has reached (rule R43). Returns whether it did.
    fn truncate_uncommitted(&mut self, replicas: &mut Replicas, slot: Slot, hole: Offset) -> bool {
        let resigned =
            self.candidacies.resign_to_truncate(&mut self.core, &self.leading, replicas, slot, hole);
        let Some(assignment) = resigned else { return false };
        assert!(
            replicas.partitions[slot].high_watermark() <= hole,
            "R43: only uncommitted records are truncated"
        );
        self.go_offline(replicas, slot, assignment);
        cut(&self.core, replicas, slot, hole)
    }
}
