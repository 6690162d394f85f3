//! Rebuilds the replicas from what the storage finds in its checkpoint and its journal.

use super::Replicas;
use crate::batch::BatchHeader;
use crate::ids::Offset;
use crate::log::checkpoint::LogState;
use crate::log::{Note, Slot};
use crate::trust::TrustTransition;

impl Replicas {
    pub fn restore(&mut self, slot: Slot, state: &LogState) {
        self.core.partitions.get_or_new(slot, state.partition).restore(self.core.now, state);
        self.producer_budget.count(&mut self.core, slot);
    }

    pub fn replay(&mut self, slot: Slot, header: &BatchHeader, base: Offset, is_noted: bool) {
        // If the slot holds no log, a later entry of the journal has dropped the log.
        if let Some(id) = self.core.storage.partition(slot) {
            self.core.partitions.get_or_new(slot, id).replay(self.core.now, header, base, is_noted);
            self.producer_budget.count(&mut self.core, slot);
        }
    }

    pub fn replay_note(&mut self, slot: Slot, note: Note, is_noted: bool) {
        match note {
            Note::Dropped => self.core.partitions.remove(slot),
            Note::Truncated { end } => {
                self.core.partitions.get_mut(slot).into_iter().for_each(|p| p.replay_cut(end, is_noted))
            }
            // This is the first entry of a replica that began where its leader's log starts.
            Note::Started { start } => {
                self.core.recovering(slot).into_iter().for_each(|p| p.replay_start(start, is_noted))
            }
        }
    }

    pub fn on_recovered(&mut self) {
        for slot in self.core.partitions.taken() {
            self.core.partitions[slot].recovered();
            if self.core.storage.is_rebuilt(slot) {
                self.core.change_trust(slot, TrustTransition::Rebuilt);
            }
            if self.core.partitions[slot].footprint().bytes() > 0 {
                self.core.arm_producers(slot);
            }
        }
    }
}
