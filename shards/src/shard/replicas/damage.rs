//! What damage means for a replica and for the operations on it.

use super::Replicas;
use crate::ids::Offset;
use crate::log::storage::ReadFault;
use crate::log::{Mark, Slot};
use crate::mail::PartitionError;
use crate::partition::Partition;
use crate::stream::Standing;

impl Replicas {
    /// Describes the replica's log for a comparison.
    pub fn standing(&self, slot: Slot) -> Standing {
        let standing = self.partitions[slot].standing();
        let damage = self.storage.damage(slot);
        let has_holes = damage.is_some_and(|damage| damage.hole_from(Offset::ZERO).is_some());
        let is_suspect = damage.is_some_and(|damage| damage.is_tail_suspect);
        // While this replica takes records from others, no tombstone that they need may go.
        let is_whole = !standing.is_blind && damage.is_none_or(|damage| damage.holes.is_empty());
        let cleaned = if is_whole { self.storage.cleaned_stored(slot) } else { Offset::ZERO };
        let is_beyond_repair = self.beyond_repair.contains(&slot);
        Standing { cleaned, is_suspect, has_holes, is_beyond_repair, ..standing }
    }

    /// Whether a hole may have held tombstones that this log has not applied, and that logs which have removed them below
    /// `removed` cannot supply (rule R40).
    pub fn has_lost_tombstones(&self, slot: Slot, removed: Offset) -> bool {
        let (start, cleaned) = (self.partitions[slot].log_start(), self.storage.cleaned(slot));
        let mut holes = self.storage.damage(slot).into_iter().flat_map(|damage| &damage.holes);
        holes.any(|hole| start < hole.start && hole.start.max(cleaned) < hole.end.min(removed))
    }

    /// Returns the replica that recovery is restoring, which it creates if the checkpoint had none.
    pub fn recovering(&mut self, slot: Slot) -> Option<&mut Partition> {
        let id = self.storage.partition(slot)?;
        Some(self.partitions.get_or_new(slot, id))
    }

    pub fn replay_mark(&mut self, slot: Slot, mark: Mark) {
        match (mark, self.recovering(slot)) {
            (Mark::Committed(offset), Some(partition)) => partition.replay_committed(offset),
            (Mark::Joined(epoch), Some(partition)) => partition.join(epoch),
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
        if !self.unrepairable.contains(&slot) {
            return partition.derived_end().map(|_| PartitionError::NotLeader);
        }
        Some(self.loss(slot))
    }

    /// Returns the error that names the first records that an unrepairable replica lacks.
    pub fn loss(&self, slot: Slot) -> PartitionError {
        match self.storage.damage(slot).and_then(|damage| damage.hole_from(Offset::ZERO)) {
            Some(hole) => PartitionError::Damaged { from: hole.start, to: Some(hole.end) },
            None => PartitionError::Damaged { from: self.partitions[slot].log_end(), to: None },
        }
    }

    /// Returns the error for a read that failed. Clients retry it while a repair can still help.
    pub(super) fn read_error(&self, slot: Slot, fault: &ReadFault) -> PartitionError {
        match *fault {
            ReadFault::Gone => PartitionError::NotOwned,
            ReadFault::Hole { from, to } if self.unrepairable.contains(&slot) => {
                PartitionError::Damaged { from, to: Some(to) }
            }
            _ => PartitionError::StorageFailed,
        }
    }

    /// Advances the log start, because another replica has deleted the records before `start`. Returns whether the
    /// journal accepted that.
    pub fn delete_like_others(&mut self, slot: Slot, start: Offset) -> bool {
        let is_noted = self.storage.advance_start(self.now, slot, start).is_ok();
        if is_noted {
            self.on_started(slot, start);
        }
        is_noted
    }
}
