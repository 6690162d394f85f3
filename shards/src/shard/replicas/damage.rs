//! What damage means for a replica and for the operations on it.

use std::ops::Range;

use super::core::ReplicaCore;
use crate::ids::Offset;
use crate::log::storage::ReadFault;
use crate::log::{Mark, Slot};
use crate::mail::PartitionError;
use crate::partition::Partition;
use crate::partition::join::Join;
use crate::stream::ReplicaLogInfo;
use crate::trust::{Doubt, Privilege, TrustTransition};

impl ReplicaCore {
    /// Describes the replica's log for a comparison.
    pub fn log_info(&self, slot: Slot) -> ReplicaLogInfo {
        let log_info = self.partitions[slot].log_info();
        let damage = self.storage.damage(slot);
        let has_holes = damage.is_some_and(|damage| damage.hole_from(Offset::ZERO).is_some());
        // While this replica takes records from others, no tombstone that they need may go.
        let is_whole = !log_info.lacks_producer_state && damage.is_none_or(|damage| damage.holes.is_empty());
        let cleaned = if is_whole { self.storage.cleaned_stored(slot) } else { Offset::ZERO };
        let is_found_suspect = damage.is_some_and(|damage| damage.is_tail_suspect);
        ReplicaLogInfo {
            cleaned,
            trust: if is_found_suspect { log_info.trust.with_doubt(Doubt::Damaged) } else { log_info.trust },
            relinquished_end: damage
                .and_then(|damage| damage.relinquished_end)
                .filter(|_| !log_info.trust.is_rebuilt()),
            has_holes,
            is_stale: self.has_lost_tombstones(slot, Offset::ZERO),
            ..log_info
        }
    }

    pub fn holes(&self, slot: Slot) -> &[Range<Offset>] {
        self.storage.damage(slot).map_or(&[], |damage| &damage.holes)
    }

    pub fn is_in_hole(&self, slot: Slot, offset: Offset) -> bool {
        self.holes(slot).iter().any(|hole| hole.contains(&offset))
    }

    /// Whether a hole may have held tombstones that this log has not applied, and that no other log can supply (rule R40).
    /// Others may have removed them below `removed`, besides what the replica knows of.
    pub fn has_lost_tombstones(&self, slot: Slot, removed: Offset) -> bool {
        let mut removal = self.partitions[slot].removal;
        removal.on_removed(removed);
        removal.has_lost_tombstones(
            self.partitions[slot].log_start(),
            self.storage.cleaned(slot),
            self.holes(slot),
        )
    }

    /// Whether the replica can read one of the records in `range`.
    pub fn can_read_any(&self, slot: Slot, range: Range<Offset>) -> bool {
        let (from, end) = (range.start.max(self.partitions[slot].log_start()), range.end);
        from < end && !self.holes(slot).iter().any(|hole| hole.start <= from && end <= hole.end)
    }

    /// Changes the replica's trust, and has the next checkpoint say whether it is suspect or rebuilt.
    pub fn change_trust(&mut self, slot: Slot, transition: TrustTransition) {
        let trust = &mut self.partitions[slot].trust;
        let before = std::mem::replace(trust, trust.after(transition));
        let after = *trust;
        if before.is_rebuilt() != after.is_rebuilt() {
            self.storage.set_rebuilt(slot, after.is_rebuilt());
        }
        let is_stored = self.storage.damage(slot).is_some_and(|damage| damage.is_tail_suspect);
        if before != after && after.is_suspect() != is_stored {
            self.storage.mark_tail_suspect(slot, after.is_suspect());
        }
    }

    pub fn begin_relinquishing(&mut self, slot: Slot) {
        let checkpoint = self.storage.checkpoint_soon();
        self.change_trust(slot, TrustTransition::Relinquishes(checkpoint));
    }

    /// Lowers the replica's trust if its storage has found that it may lack records behind its end.
    pub fn distrust_if_tail_suspect(&mut self, slot: Slot) {
        if self.storage.damage(slot).is_some_and(|damage| damage.is_tail_suspect) {
            match self.partitions[slot].trust.doubt() {
                Some(Doubt::Restarted) => self.change_trust(slot, TrustTransition::Damaged),
                None => self.begin_relinquishing(slot),
                _ => {}
            }
        }
    }

    /// Returns the replica that recovery is restoring, which it creates if the checkpoint had none.
    pub fn recovering(&mut self, slot: Slot) -> Option<&mut Partition> {
        let id = self.storage.partition(slot)?;
        Some(self.partitions.get_or_new(slot, id))
    }

    pub fn replay_mark(&mut self, slot: Slot, mark: Mark) {
        match (mark, self.recovering(slot)) {
            (Mark::Committed(offset), Some(partition)) => partition.replay_committed(offset),
            (Mark::Joined(epoch), Some(partition)) => partition.join(epoch, Join::Done),
            (_, None) => {}
        }
    }

    /// Returns why the replica serves nothing, if damage is the reason.
    #[inline]
    pub(super) fn refusal_by_damage(&self, slot: Slot) -> Option<PartitionError> {
        let partition = &self.partitions[slot];
        if partition.is_leader() {
            return None;
        }
        if !partition.repairability.is_unrepairable() {
            let may_serve = partition.derived_end().is_none() && partition.trust.may(Privilege::Acknowledge);
            return (!may_serve).then_some(PartitionError::NotLeader);
        }
        Some(self.loss(slot))
    }

    pub fn is_unrepairable(&self, slot: Slot) -> bool {
        self.partitions.get(slot).is_some_and(|partition| partition.repairability.is_unrepairable())
    }

    /// Returns the error that names the first records that an unrepairable replica lacks.
    pub fn loss(&self, slot: Slot) -> PartitionError {
        let repairability = &self.partitions[slot].repairability;
        let lost = self.holes(slot).iter().find_map(|hole| repairability.lost_in(hole.clone()).next());
        match lost.or_else(|| self.storage.damage(slot)?.hole_from(Offset::ZERO)) {
            Some(hole) => PartitionError::Damaged { from: hole.start, to: Some(hole.end) },
            None => PartitionError::Damaged { from: self.partitions[slot].log_end(), to: None },
        }
    }

    /// Returns the error for a read from `offset` on that failed. Clients retry it while a repair can still help.
    pub(super) fn read_error(&self, slot: Slot, offset: Offset, fault: &ReadFault) -> PartitionError {
        match (fault, self.partitions.get(slot)) {
            (ReadFault::Gone, _) => PartitionError::NotOwned,
            (&ReadFault::Hole { from, to }, Some(partition)) => {
                match partition.repairability.lost_in(from..to).find(|lost| lost.contains(&offset.max(from)))
                {
                    Some(lost) => PartitionError::Damaged { from: lost.start, to: Some(lost.end) },
                    None => PartitionError::StorageFailed,
                }
            }
            _ => PartitionError::StorageFailed,
        }
    }

    /// Advances the log start, because another replica has deleted the records before `start`. Returns whether the
    /// journal accepted that.
    pub fn adopt_peer_log_start(&mut self, slot: Slot, start: Offset) -> bool {
        let is_noted = self.storage.advance_start(self.now, slot, start).is_ok();
        if is_noted {
            self.on_started(slot, start);
        }
        is_noted
    }
}
