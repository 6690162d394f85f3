//! What a replica knows of the tombstones and markers that compaction has removed, here or in other logs (rules R39, R40
//! and R58). This module is pure.

use std::ops::Range;

use crate::ids::Offset;

/// `removable <= removed` and `applied <= removed`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct TombstoneRemoval {
    /// All replicas have compacted this far.
    pub removable: Offset,
    /// This log or another may lack tombstones and markers below this offset.
    pub removed: Offset,
    /// This log holds no record that such a tombstone below this offset deletes. That is also true as far as the log is
    /// compacted, but a repair lowers that offset, and a copy begins without it. A checkpoint holds the greater one.
    pub applied: Offset,
    /// The repair under way has taken all records before this offset from another log.
    pub recopied: Offset,
}

impl TombstoneRemoval {
    pub fn cut(&mut self, end: Offset) {
        for offset in [&mut self.removable, &mut self.removed, &mut self.applied, &mut self.recopied] {
            *offset = end.min(*offset);
        }
    }

    pub fn on_removed(&mut self, removed: Offset) {
        self.removed = self.removed.max(removed);
    }

    /// Notes that no record is left that a removed tombstone below `end` deletes. Returns whether that is news.
    pub fn on_applied(&mut self, end: Offset) -> bool {
        let before = self.applied;
        self.applied = before.max(end.min(self.removed));
        self.applied > before
    }

    /// Whether one of the `holes` may have held tombstones that no other log has any more, and that this log has not
    /// applied to the records before it. The log begins at `start`, and is compacted up to `cleaned`.
    pub fn has_lost_tombstones(&self, start: Offset, cleaned: Offset, holes: &[Range<Offset>]) -> bool {
        let (own_from, applied) = (start.max(self.recopied), cleaned.max(self.applied));
        holes.iter().any(|hole| own_from < hole.start && hole.start.max(applied) < hole.end.min(self.removed))
    }
}
