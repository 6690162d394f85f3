//! Tells recovery which of the partitions in this shard's files are still its own.
//!
//! A checkpoint and a journal may be older than a handoff. The node's database has the last word ([`Homes`]):
//!
//! - What this shard has stored of a partition that is now elsewhere is skipped.
//! - So is what it has stored of an earlier stay. The log then starts from the state with which it arrived.

use std::collections::VecDeque;
use std::sync::Arc;

use super::Storage;
use super::log::Tidy;
use crate::handoff::{Homes, Position};
use crate::ids::PartitionId;
use crate::log::Lsn;
use crate::log::checkpoint::{Checkpoint, LogState};
use crate::marks::{self, Branch};

impl Storage {
    /// Call this before the first disk operation.
    pub(crate) fn set_homes(&mut self, homes: Arc<Homes>) {
        self.handoffs.homes = homes;
    }

    pub(super) fn is_elsewhere(&self, partition: PartitionId) -> bool {
        let Homes { placed, arrivals } = &*self.handoffs.homes;
        let home = arrivals.get(&partition).map(|arrival| &arrival.shard).or(placed.get(&partition));
        home.is_some_and(|&shard| shard != self.config.journal.shard)
    }

    /// Returns the position at which the partition has arrived in this journal, if it came from another shard.
    pub(super) fn arrived_at(&self, partition: PartitionId) -> Option<Lsn> {
        let arrival = self.handoffs.homes.arrivals.get(&partition)?;
        let is_same = self.handoffs.journal.is_none_or(|journal| journal == arrival.since.journal);
        (arrival.shard == self.config.journal.shard && is_same).then_some(arrival.since.lsn)
    }

    /// Returns whether a record of the checkpoint is about a stay that has ended, and notes that.
    pub(super) fn has_left(&mut self, state: &LogState, is_tomb: bool) -> bool {
        let partition = state.partition;
        if let Some(since) = self.arrived_at(partition) {
            return state.is_departure() || state.moved < since;
        }
        // Without a note the placement may be outdated, as it is after the number of shards has changed.
        let is_sure = is_tomb || self.handoffs.homes.arrivals.contains_key(&partition);
        let has_left = state.is_departure() || (is_sure && self.is_elsewhere(partition));
        if has_left {
            self.depart(partition, state.noted);
        }
        has_left
    }

    /// Restores the logs that have arrived since the checkpoint. Returns whether there were any, and those for which
    /// only their folders are left, because they are empty or the checkpoint is an older copy.
    pub(super) fn restore_arrivals(&mut self) -> (bool, VecDeque<PartitionId>) {
        let (mut is_any, mut missing) = (false, VecDeque::new());
        for (&partition, arrival) in &Arc::clone(&self.handoffs.homes).arrivals {
            let is_known = self.slot(partition).is_some() || self.removals.tombs.contains_key(&partition);
            if is_known || self.arrived_at(partition).is_none() {
                continue;
            }
            marks::reach(Branch::ArrivalRestored);
            let sealed = arrival.state.as_ref().and_then(|bytes| Checkpoint::parse_with_damage(bytes).ok());
            let (state, mut lacks) =
                sealed.map(|(mut one, lacks)| (one.logs.pop(), lacks)).unwrap_or_default();
            match state {
                Some(state) => self.restore_lacking(state, lacks.remove(&partition), Vec::new()),
                None => missing.push_back(partition),
            }
            if let Some(log) = self.slot(partition).and_then(|slot| self.log_mut(slot)) {
                (log.tidy, is_any) = (Tidy::Unknown, true);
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
        self.handoffs.homes = Arc::default();
        is_cut
    }
}
