//! Keeps what each log is known to lack. No read passes a hole, so a hole never looks like a gap that compaction left.

use std::ops::Range;
use std::time::Duration;

use super::{RepairEvent, ReplicationStateSource, Storage, StorageEvent};
use crate::ids::Offset;
use crate::log::checkpoint::Damage;
use crate::log::{Lsn, Slot};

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

impl Storage {
    /// Makes the storage note damage and go on, and read all segments once in `scrub_every`. Call this before the
    /// first disk operation.
    pub fn repair(&mut self, scrub_every: Option<Duration>) {
        self.is_repair_enabled = true;
        self.scrubber.every = scrub_every;
    }

    /// Returns what the log is known to lack. Its `derived_end` and `removed` are kept by the log's owner, and not set here.
    pub fn damage(&self, slot: Slot) -> Option<&Damage> {
        self.damaged.get(&slot)
    }

    /// Returns the logs that are known to lack something.
    pub(crate) fn damaged(&self) -> impl Iterator<Item = Slot> {
        self.damaged.keys().copied()
    }

    /// Returns the offset below which this replica's compaction has removed all that tombstones and markers made
    /// obsolete.
    pub(crate) fn cleaned(&self, slot: Slot) -> Offset {
        self.live(slot).map_or(Offset::ZERO, |log| log.cleaned)
    }

    /// Returns how much of [`Storage::cleaned`] a crash cannot undo.
    pub(crate) fn cleaned_stored(&self, slot: Slot) -> Offset {
        self.live(slot).map_or(Offset::ZERO, |log| log.cleaned_stored)
    }

    /// Sets whether checkpoints may hold [`Damage::removed`] and [`Damage::relinquished_end`], which releases
    /// before feature level 10 cannot read.
    pub(crate) fn store_removed(&mut self, may: bool) {
        self.checkpoints.omits_removed = !may;
    }

    /// Returns the log's [`Damage::removed`].
    pub(super) fn removed_to_store(&self, replicas: &dyn ReplicationStateSource, slot: Slot) -> Offset {
        let log = self.live(slot).filter(|_| !self.checkpoints.omits_removed);
        let is_needed = |removed: &Offset| log.is_some_and(|log| *removed > log.cleaned.max(log.start));
        Some(replicas.removed(slot)).filter(is_needed).unwrap_or_default()
    }

    /// Tells the log's owner of the [`Damage::removed`] that it was stored with.
    pub(super) fn restore_removed(&mut self, slot: Slot, removed: Offset) {
        if removed > Offset::ZERO {
            self.events.push_back(StorageEvent::Repair(slot, RepairEvent::Removed(removed)));
        }
    }

    /// Returns a value that changes whenever the log is truncated.
    pub(crate) fn last_truncation(&self, slot: Slot) -> Lsn {
        self.live(slot).map_or(Lsn::ZERO, |log| log.cut)
    }

    /// Whether a partition that has no log may have lost it. Only the first call after recovery can return `true`.
    pub(crate) fn take_lost_logs(&mut self) -> bool {
        std::mem::take(&mut self.has_lost_logs)
    }

    /// Returns [`Damage::has_unconfirmed_epochs`], which [`Self::damage`] leaves out: such a log lacks nothing so far.
    pub(crate) fn has_unconfirmed_epochs(&self, slot: Slot) -> bool {
        self.live(slot).is_some_and(|log| log.has_unconfirmed_epochs)
    }

    pub(crate) fn confirm_epochs(&mut self, slot: Slot) {
        if self.log_mut(slot).is_some_and(|log| std::mem::take(&mut log.has_unconfirmed_epochs)) {
            self.compact_soon(slot);
        }
    }

    /// Sets [`Damage::is_tail_suspect`], without a bound on what is lost.
    pub(crate) fn mark_tail_suspect(&mut self, slot: Slot, is_suspect: bool) {
        if is_suspect || self.damaged.contains_key(&slot) {
            self.change_damage(slot, |damage| {
                (damage.is_tail_suspect, damage.relinquished_end) = (is_suspect, None);
            });
        }
    }

    /// Makes the tail suspect, because the log may give up its records, which lie below `end`. Returns whether that is news.
    pub(crate) fn relinquish_below(&mut self, slot: Slot, end: Offset) -> bool {
        let is_known = self.damage(slot).is_some_and(|damage| {
            damage.is_tail_suspect && damage.relinquished_end.is_none_or(|known| known >= end)
        });
        if !is_known {
            self.change_damage(slot, |damage| {
                (damage.is_tail_suspect, damage.relinquished_end) = (true, Some(end));
            });
        }
        !is_known
    }

    pub(super) fn add_hole(&mut self, slot: Slot, hole: Range<Offset>) {
        self.change_damage(slot, |damage| damage.add(hole));
    }

    /// Forgets the holes that a truncation or a new log start has removed.
    pub(super) fn trim_damage(&mut self, slot: Slot) {
        if self.damaged.contains_key(&slot) {
            self.change_damage(slot, |_| {});
        }
    }

    pub(super) fn change_damage(&mut self, slot: Slot, change: impl FnOnce(&mut Damage)) {
        let before = self.damaged.remove(&slot).unwrap_or_default();
        let Some(log) = self.live(slot) else { return };
        let mut damage = before.clone();
        change(&mut damage);
        damage.remove(Offset::ZERO..log.start);
        damage.remove(log.end..Offset(u64::MAX));
        damage.is_start_unknown &= damage.holes.first().is_some_and(|hole| hole.start == log.start);
        if damage != before {
            self.on_replica_changed(slot);
            self.events.push_back(StorageEvent::Repair(slot, RepairEvent::Changed));
        }
        if damage != Damage::default() {
            self.damaged.insert(slot, damage);
        }
    }

    /// Has the next checkpoint come soon, and compaction look at the log again. Call this when a log becomes damaged or
    /// whole.
    pub(crate) fn on_replica_changed(&mut self, slot: Slot) {
        self.checkpoints.want();
        self.compact_soon(slot);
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
