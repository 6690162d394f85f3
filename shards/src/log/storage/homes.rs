//! Tells recovery which of the partitions in this shard's files are still its own.
//!
//! A checkpoint and a journal may be older than a handoff. [`ShardPlacements`] has the last word (`claims.rs`):
//!
//! - What this shard has stored of a partition that is now elsewhere is skipped.
//! - So is what it has stored of an earlier stay. The log then starts from the state with which it arrived.
//! - A disputed log starts from its folder, and the journal only adds what follows.

use std::collections::VecDeque;
use std::sync::Arc;

use super::log::StrayFiles;
use super::{Storage, StorageEvent};
use crate::handoff::{DisputedLog, Position, ShardPlacements};
use crate::ids::{Offset, PartitionId};
use crate::log::checkpoint::{Checkpoint, LogState};
use crate::log::{Lsn, Note, Slot};
use crate::marks::{self, RareBranch};

impl Storage {
    /// Call this before the first disk operation.
    pub(crate) fn set_homes(&mut self, homes: Arc<ShardPlacements>) {
        self.handoffs.homes = homes;
    }

    pub(super) fn is_elsewhere(&self, partition: PartitionId) -> bool {
        self.handoffs.homes.of(partition).is_some_and(|shard| shard != self.config.journal.shard)
    }

    /// Whether this shard has won a disputed log.
    pub(super) fn has_won_dispute(&self, partition: PartitionId) -> bool {
        self.handoffs.homes.disputed.contains_key(&partition) && !self.is_elsewhere(partition)
    }

    /// Passes over a journal entry of a disputed log if its segments are further, and returns whether it did. Such an
    /// entry may be of an earlier stay. `next` is the end of a batch, or 0 for a note.
    pub(super) fn skips_entry(&mut self, slot: Slot, next: Offset, lsn: Lsn) -> bool {
        let known = self.replayed(slot);
        known.in_segments = known.in_segments.filter(|&end| next <= end);
        let skips = known.in_segments.is_some();
        if let Some(log) = self.log_mut(slot).filter(|_| skips) {
            (log.moved.lsn, log.last) = (lsn, lsn);
        }
        skips
    }

    /// Returns the position at which the partition has arrived in this journal, if it came from another shard.
    pub(super) fn arrived_at(&self, partition: PartitionId) -> Option<Lsn> {
        let arrival = self.handoffs.homes.arrivals.get(&partition)?;
        let is_same = self.handoffs.journal.is_none_or(|journal| journal == arrival.since.journal);
        (arrival.shard == self.config.journal.shard && is_same).then_some(arrival.since.lsn)
    }

    /// Returns whether a record of the checkpoint is about a stay that has ended, and notes that.
    pub(super) fn has_left(&mut self, state: &LogState) -> bool {
        let partition = state.partition;
        if self.has_won_dispute(partition) {
            return true;
        }
        if let Some(since) = self.arrived_at(partition) {
            return state.is_departure() || state.moved < since;
        }
        let has_left = state.is_departure() || self.is_elsewhere(partition);
        if has_left {
            self.depart(partition, state.noted);
        }
        has_left
    }

    /// Restores the logs that have arrived since the checkpoint. Returns whether there were any, and those for which
    /// only their folders are left, because they are empty or disputed, or the checkpoint is an older copy.
    pub(super) fn restore_arrivals(&mut self) -> (bool, VecDeque<PartitionId>) {
        let disputed = self.handoffs.homes.disputed.keys().copied();
        let (mut is_any, mut missing) =
            (false, VecDeque::from_iter(disputed.filter(|&of| self.has_won_dispute(of))));
        for (&partition, arrival) in &Arc::clone(&self.handoffs.homes).arrivals {
            let is_known =
                self.slot(partition).is_some() || self.removals.tombstones.contains_key(&partition);
            if is_known || self.has_won_dispute(partition) || self.arrived_at(partition).is_none() {
                continue;
            }
            marks::reach(RareBranch::ArrivalRestored);
            let sealed = arrival.state.as_ref().and_then(|bytes| Checkpoint::parse_with_damage(bytes).ok());
            let (state, mut lacks) =
                sealed.map(|(mut one, lacks)| (one.logs.pop(), lacks)).unwrap_or_default();
            match state {
                Some(state) => self.restore_lacking(state, lacks.remove(&partition), Vec::new()),
                None => missing.push_back(partition),
            }
            if let Some(log) = self.slot(partition).and_then(|slot| self.log_mut(slot)) {
                (log.stray_files, is_any) = (StrayFiles::Unknown, true);
            }
        }
        (is_any, missing)
    }

    /// Asks for the checkpoint that unfinished handoffs wait for. Returns whether the journal ends before an arrival.
    pub(super) fn resume_handoffs(&mut self) -> bool {
        let journal = self.journal.as_ref().expect("it was just recovered");
        let (shard, id, last) = (self.config.journal.shard, journal.journal_id(), journal.last_lsn());
        let mut is_cut = false;
        for (&partition, arrival) in &Arc::clone(&self.handoffs.homes).arrivals {
            let since = match arrival.since {
                Position { journal, lsn } if journal == id => Position::new(id, lsn.min(last)),
                _ => Position::new(id, Lsn::ZERO),
            };
            let renewed = Some(since).filter(|_| arrival.shard == shard && since != arrival.since);
            is_cut |= self.arrived_at(partition).is_some_and(|at| at > last);
            if renewed.is_some() || arrival.from.is_some_and(|from| from == shard || arrival.shard == shard) {
                self.store_handoff(partition, renewed);
            }
        }
        is_cut
    }

    /// Gives the disputed logs their start, makes them suspect, and has the outcome stored.
    pub(super) fn end_disputes(&mut self) {
        let homes = std::mem::take(&mut self.handoffs.homes);
        for (&partition, &DisputedLog { start, end, is_replicated }) in &homes.disputed {
            self.checkpoints.want();
            if homes.of(partition) != Some(self.config.journal.shard) {
                continue;
            }
            self.checkpoints.need();
            let (slot, note) = (self.open(partition), Note::Started { start });
            if self.start(slot) < Some(start) && self.note(self.now, slot, note).is_ok() {
                self.events.push_back(StorageEvent::ReplayedNote { slot, note, is_noted: false });
            }
            // A single replica that is suspect waits for an operator, so only a known loss makes it one.
            if is_replicated || self.end(slot) < Some(end) {
                self.mark_tail_suspect(slot, true);
            }
        }
    }
}
