//! The logs of one shard, by slot and by partition. A slot is never used for a second log.

use std::ops::Range;

use super::log::{HandoffStage, PartitionLog, PendingNote};
use crate::ids::{Map, Offset, PartitionId};
use crate::log::disk::SegmentName;
use crate::log::{Note, Slot};

#[derive(Debug, Default)]
pub(super) struct LogTable {
    /// All logs, indexed by slot. A dropped log stays here until its folder is removed.
    logs: Vec<Option<Box<PartitionLog>>>,
    /// Maps each partition to its index in `logs`. Dropped logs are left out.
    by_id: Map<PartitionId, Slot>,
}

impl LogTable {
    pub fn add(&mut self, log: PartitionLog) -> Slot {
        let slot = Slot(u32::try_from(self.logs.len()).expect("fewer than 2^32 logs in one run"));
        self.by_id.insert(log.partition, slot);
        self.logs.push(Some(Box::new(log)));
        slot
    }

    /// Returns the shard-local id of the partition's log, or `None` if the shard has no log for the partition.
    pub fn slot(&self, partition: PartitionId) -> Option<Slot> {
        self.by_id.get(&partition).copied()
    }

    /// Returns the partition of the log in `slot`, or `None` if the log is unknown or dropped.
    pub fn partition(&self, slot: Slot) -> Option<PartitionId> {
        self.live(slot).map(|log| log.partition)
    }

    /// Returns the shard-local ids of all logs that are not dropped, in the order in which they were opened.
    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        (0..).map(Slot).take(self.logs.len()).filter(|&slot| self.live(slot).is_some())
    }

    /// Returns the log in `slot`, unless it is dropped.
    pub fn live(&self, slot: Slot) -> Option<&PartitionLog> {
        let log = self.logs.get(slot.0 as usize)?.as_deref();
        log.filter(|log| log.dropped.is_none() && !log.is_hidden)
    }

    pub fn get(&self, slot: Slot) -> Option<&PartitionLog> {
        self.logs.get(slot.0 as usize)?.as_deref()
    }

    pub fn get_mut(&mut self, slot: Slot) -> Option<&mut PartitionLog> {
        self.logs.get_mut(slot.0 as usize)?.as_deref_mut()
    }

    /// Whether a pending journal entry will remove the records just before offset `end`.
    ///
    /// If so, their absence from the files is not corruption: the entry may have removed them before the restart.
    pub fn has_pending_truncation(&self, slot: Slot, end: Offset) -> bool {
        self.has_pending_removal(slot, Offset(end.0.saturating_sub(1))..end)
    }

    /// Whether one pending journal entry will remove all of `offsets`.
    pub fn has_pending_removal(&self, slot: Slot, offsets: Range<Offset>) -> bool {
        let takes_away = |noticed: &PendingNote| match noticed.note {
            Note::Truncated { end } => end <= offsets.start,
            Note::Started { start } => start >= offsets.end,
            Note::Dropped => true,
        };
        self.get(slot).is_some_and(|log| log.notes.iter().any(takes_away))
    }

    pub fn has_segment(&self, slot: Slot, name: SegmentName) -> bool {
        self.live(slot).is_some_and(|log| log.segments.position(&name).is_some())
    }

    /// Ends the appends to the segment at `base`, if it is the active one.
    pub fn close_if_last(&mut self, slot: Slot, base: Offset) {
        if let Some(log) =
            self.get_mut(slot).filter(|log| log.segments.last().is_some_and(|last| last.base == base))
        {
            log.segments.close_last();
        }
    }

    pub fn is_leaving(&self, slot: Slot) -> bool {
        self.get(slot).is_some_and(|log| log.handoff != HandoffStage::Staying)
    }

    pub fn is_frozen(&self, slot: Slot) -> bool {
        self.get(slot).is_some_and(|log| log.handoff == HandoffStage::Frozen)
    }

    /// Returns the number of logs that can be found by their partition.
    pub fn live_count(&self) -> usize {
        self.by_id.len()
    }

    /// Returns the number of slots that were given out. The logs of some may be gone.
    pub fn slots_used(&self) -> usize {
        self.logs.len()
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut PartitionLog> {
        self.logs.iter_mut().flatten().map(|log| &mut **log)
    }

    /// Frees the partition of a dropped log, so that it can be opened again.
    pub fn unlist(&mut self, slot: Slot) {
        let partition = self.get(slot).expect("the caller found it").partition;
        if self.slot(partition) == Some(slot) {
            self.by_id.remove(&partition);
        }
    }

    /// Treats a log as dropped, although the journal does not hold the note yet.
    pub fn hide(&mut self, slot: Slot) {
        assert!(self.live(slot).is_some(), "a log is dropped once");
        self.get_mut(slot).expect("it is live").is_hidden = true;
        self.unlist(slot);
    }

    pub fn remove(&mut self, slot: Slot) -> Box<PartitionLog> {
        self.unlist(slot);
        self.logs[slot.0 as usize].take().expect("it was just found")
    }
}
