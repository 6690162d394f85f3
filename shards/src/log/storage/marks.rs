//! Writes [`Mark`]s to the journal. They change no segment, and a checkpoint reflects them through [`super::ReplicationStateSource`].

use super::Storage;
use crate::ids::{LeaderEpoch, Offset};
use crate::log::journal::{Marker, Urgency};
use crate::log::{Mark, Note, Slot};
use crate::time::Instant;

impl Storage {
    /// Lets the high watermark ride along with the append of `len` bytes that follows, once for each journal write.
    #[inline]
    pub(crate) fn mark_committed(&mut self, now: Instant, slot: Slot, high_watermark: Offset, len: usize) {
        let (Some(journal), Some(log)) = (&self.journal, self.live(slot)) else { return };
        let last = journal.last_lsn();
        let is_marked = last.chunk == log.marked && last.entry != u32::MAX;
        if !is_marked
            && self.check_room(len as u64, 0).is_ok()
            && let Some(Marker(chunk)) = self.mark(now, slot, Mark::Committed(high_watermark), Urgency::Lazy)
        {
            self.log_mut(slot).expect("it was just found").marked = chunk;
        }
    }

    /// Records that the log has reached the start of `epoch`. Returns `None` if the journal has no room.
    pub(crate) fn mark_joined(&mut self, now: Instant, slot: Slot, epoch: LeaderEpoch) -> Option<Marker> {
        self.mark(now, slot, Mark::Joined(epoch), Urgency::Sync)
    }

    fn mark(&mut self, now: Instant, slot: Slot, mark: Mark, urgency: Urgency) -> Option<Marker> {
        // The mark must not precede the drop of the partition's earlier log.
        self.write_drops().ok()?;
        let partition = self.live(slot)?.partition;
        Some(self.journal.as_mut()?.mark(now, partition, mark, urgency).ok()?.marker)
    }

    /// Whether the journal is durable up to `marker`.
    pub(crate) fn is_flushed(&self, marker: Marker) -> bool {
        marker.0 <= self.flushed
    }

    /// Returns the log start offset that a crash would leave.
    pub(crate) fn flushed_start(&self, slot: Slot) -> Offset {
        let Some(log) = self.live(slot) else { return Offset::ZERO };
        let flushed = log.notes.iter().take_while(|pending| pending.lsn.chunk <= self.flushed);
        let starts = flushed.filter_map(|pending| match pending.note {
            Note::Started { start } => Some(start),
            Note::Truncated { .. } | Note::Dropped => None,
        });
        starts.fold(log.moved.start, Offset::max).min(log.start)
    }
}
