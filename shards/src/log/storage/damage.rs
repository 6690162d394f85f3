//! Keeps what each log is known to lack. No read passes a hole, so a hole never looks like a gap that compaction left.

use std::collections::BTreeMap;
use std::ops::Range;

use super::agenda::Agenda;
use super::core::StorageCore;
use super::log::PartitionLog;
use super::{RepairEvent, StorageEvent};
use crate::ids::Offset;
use crate::log::Slot;
use crate::log::checkpoint::Damage;
use crate::log::segment::SegmentMeta;

/// With more holes than this in one log, a new one is joined with its neighbour.
const HOLES_MAX: usize = 1024;

impl Damage {
    fn add(&mut self, mut new: Range<Offset>) {
        let mut first = self.holes.partition_point(|hole| hole.end < new.start);
        if self.holes.len() >= HOLES_MAX {
            first = first.saturating_sub(1);
        }
        let after = self.holes.partition_point(|hole| hole.start <= new.end);
        for hole in self.holes.drain(first..after) {
            new = hole.start.min(new.start)..hole.end.max(new.end);
        }
        self.holes.insert(first, new);
    }

    /// Forgets the parts of the holes that lie in `range`.
    pub(super) fn remove(&mut self, range: Range<Offset>) {
        let rest = |hole: Range<Offset>| {
            let parts = [hole.start..hole.end.min(range.start), hole.start.max(range.end)..hole.end];
            let stays = hole.is_empty() && !range.contains(&hole.start);
            parts.into_iter().filter(|part| !part.is_empty()).chain(stays.then_some(hole))
        };
        self.holes = std::mem::take(&mut self.holes).into_iter().flat_map(rest).collect();
    }

    /// Returns the first hole that holds `offset` or a later one.
    pub(crate) fn hole_from(&self, offset: Offset) -> Option<Range<Offset>> {
        self.holes.iter().find(|hole| !hole.is_empty() && hole.end > offset).cloned()
    }
}

/// Why a log that recovery did not find may have had records.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LostLogs {
    /// Entries of unknown partitions are lost.
    pub with_journal: bool,
    /// The checkpoint is lost, and the journal does not go back to its beginning.
    pub with_checkpoint: bool,
}

#[derive(Debug, Default)]
pub(super) struct Damages {
    /// What the logs lack. Whole logs have no entry.
    damaged: BTreeMap<Slot, Damage>,
    pub lost_logs: LostLogs,
}

impl Damages {
    pub fn of(&self, slot: Slot) -> Option<&Damage> {
        self.damaged.get(&slot)
    }

    pub fn slots(&self) -> impl Iterator<Item = Slot> {
        self.damaged.keys().copied()
    }

    /// Panics if a replicated log that is not compacted lacks an offset outside its holes. Reads would pass over it.
    pub fn check_invariants(&self, core: &StorageCore) {
        for slot in core.logs.slots() {
            let is_dense = |log: &&PartitionLog| {
                log.is_compared && !log.config.compact && !log.is_rebuilt && log.notes.is_empty()
            };
            let Some(log) = core.logs.live(slot).filter(is_dense) else { continue };
            let segments = log.segments.iter().map(|segment| (segment.base, segment.end));
            let batches = log.tail.unmoved().map(|batch| (batch.base, batch.next));
            let mut reached = log.start;
            for (base, end) in segments.chain(batches).chain([(log.end, log.end)]) {
                let hole = self.of(slot).and_then(|damage| damage.hole_from(reached));
                let is_known = hole.is_some_and(|hole| hole.start <= reached && base <= hole.end);
                assert!(
                    base <= reached || is_known,
                    "{} lacks {reached}..{base} without a hole",
                    log.partition
                );
                reached = reached.max(end);
            }
        }
    }

    /// Forgets the damage that came from a checkpoint which recovery cannot use.
    pub fn clear(&mut self) {
        self.damaged.clear();
    }

    /// Sets [`Damage::is_tail_suspect`], without a bound on what is lost.
    pub fn mark_tail_suspect(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        slot: Slot,
        is_suspect: bool,
    ) {
        if is_suspect || self.of(slot).is_some() {
            self.change(core, agenda, slot, |damage| {
                (damage.is_tail_suspect, damage.relinquished_end) = (is_suspect, None);
            });
        }
    }

    /// Makes the tail suspect, because the log may give up its records, which lie below `end`. Returns whether that is news.
    pub fn relinquish_below(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        slot: Slot,
        end: Offset,
    ) -> bool {
        let is_known = self.of(slot).is_some_and(|damage| {
            damage.is_tail_suspect && damage.relinquished_end.is_none_or(|known| known >= end)
        });
        if !is_known {
            self.change(core, agenda, slot, |damage| {
                (damage.is_tail_suspect, damage.relinquished_end) = (true, Some(end));
            });
        }
        !is_known
    }

    /// Notes that a segment must be written anew, and that it lacks the offsets `gap`.
    pub fn on_damaged(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        slot: Slot,
        segment: &SegmentMeta,
        gap: Range<Offset>,
    ) {
        let first = core.logs.get(slot).map_or(segment.base, |log| log.start.max(segment.base));
        if first < segment.end {
            core.logs.close_if_last(slot, segment.base);
            self.add_hole(
                core,
                agenda,
                slot,
                if gap.start.max(first) < gap.end { gap } else { first..first },
            );
        }
    }

    pub fn add_hole(&mut self, core: &mut StorageCore, agenda: &mut Agenda, slot: Slot, hole: Range<Offset>) {
        self.change(core, agenda, slot, |damage| damage.add(hole));
    }

    /// Forgets the holes that a truncation or a new log start has removed.
    pub fn trim(&mut self, core: &mut StorageCore, agenda: &mut Agenda, slot: Slot) {
        if self.of(slot).is_some() {
            self.change(core, agenda, slot, |_| {});
        }
    }

    pub fn change(
        &mut self,
        core: &mut StorageCore,
        agenda: &mut Agenda,
        slot: Slot,
        change: impl FnOnce(&mut Damage),
    ) {
        let before = self.damaged.remove(&slot).unwrap_or_default();
        let Some(log) = core.logs.live(slot) else { return };
        let mut damage = before.clone();
        change(&mut damage);
        damage.remove(Offset::ZERO..log.start);
        damage.remove(log.end..Offset(u64::MAX));
        damage.is_start_unknown &= damage.holes.first().is_some_and(|hole| hole.start == log.start);
        if damage != before {
            agenda.on_replica_changed(core, slot);
            core.events.push_back(StorageEvent::Repair(slot, RepairEvent::Changed));
        }
        if damage != Damage::default() {
            self.damaged.insert(slot, damage);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holes(damage: &Damage) -> Vec<(u64, u64)> {
        damage.holes.iter().map(|hole| (hole.start.0, hole.end.0)).collect()
    }

    #[test]
    fn holes_are_joined_and_split() {
        let mut damage = Damage::default();
        for (start, end) in [(30, 40), (10, 20), (50, 50), (15, 30), (0, 5)] {
            damage.add(Offset(start)..Offset(end));
        }
        assert_eq!(holes(&damage), [(0, 5), (10, 40), (50, 50)]);
        damage.remove(Offset(20)..Offset(25));
        assert_eq!(holes(&damage), [(0, 5), (10, 20), (25, 40), (50, 50)]);
        assert_eq!(damage.hole_from(Offset(20)), Some(Offset(25)..Offset(40)));
        assert_eq!(damage.hole_from(Offset(40)), None);
        damage.remove(Offset(3)..Offset(51));
        assert_eq!(holes(&damage), [(0, 3)]);
    }

    #[test]
    fn a_log_has_a_bounded_number_of_holes_that_cover_all() {
        let mut damage = Damage::default();
        (0..3 * HOLES_MAX as u64).for_each(|n| damage.add(Offset(10 * n)..Offset(10 * n + 1)));
        assert_eq!(damage.holes.len(), HOLES_MAX);
        assert!(
            (0..3 * HOLES_MAX as u64).all(|n| damage.holes.iter().any(|hole| hole.contains(&Offset(10 * n))))
        );
    }
}
