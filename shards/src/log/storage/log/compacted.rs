//! How far a log is compacted, and how much of that a crash would leave.

use crate::ids::Offset;
use crate::time::Instant;

#[derive(Debug, Default)]
pub struct CompactionProgress {
    /// Compaction has processed everything before this offset.
    cleaned: Offset,
    /// How much of `cleaned` the last complete checkpoint holds. A crash undoes the compactions beyond it.
    stored: Offset,
    /// The same for the checkpoint in progress.
    storing: Offset,
    /// When the tombstones that the last compaction kept expire, in ms since the epoch. A restart loses this time, and
    /// they then stay until new records cause a compaction.
    pub horizon_ms: Option<i64>,
    /// The last compaction kept expired tombstones or markers that can go once all replicas have compacted this far.
    pub held: Option<Offset>,
    /// The log is not compacted again before this time.
    pub paused_until: Instant,
}

impl CompactionProgress {
    pub fn restored(cleaned: Offset) -> Self {
        Self { cleaned, stored: cleaned, ..Self::default() }
    }

    pub fn cleaned(&self) -> Offset {
        self.cleaned
    }

    pub fn stored(&self) -> Offset {
        self.stored
    }

    pub fn on_compacted(&mut self, cleaned: Offset, horizon_ms: Option<i64>, held: Option<Offset>) {
        (self.cleaned, self.horizon_ms, self.held) = (cleaned, horizon_ms, held);
    }

    /// Returns whether the checkpoint that begins holds more than the last one.
    pub fn begin_storing(&mut self) -> bool {
        self.storing = self.cleaned;
        self.cleaned > self.stored
    }

    pub fn on_stored(&mut self) {
        self.stored = self.stored.max(self.storing);
    }

    /// Notes that the records from `offset` on may be ones that compaction has not seen.
    pub fn dirty_from(&mut self, offset: Offset) {
        for cleaned in [&mut self.cleaned, &mut self.stored, &mut self.storing] {
            *cleaned = offset.min(*cleaned);
        }
    }
}
