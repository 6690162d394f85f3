//! Tells recovery which of the partitions in this shard's files are still its own.
//!
//! A checkpoint and a journal may be older than a handoff. [`ShardPlacements`] has the last word (`claims.rs`):
//!
//! - What this shard has stored of a partition that is now elsewhere is skipped.
//! - So is what it has stored of an earlier stay. The log then starts from the state with which it arrived.
//! - A disputed log starts from its folder, and the journal only adds what follows.

use std::sync::Arc;

use crate::handoff::{Position, ShardPlacements};
use crate::ids::{PartitionId, ShardId};
use crate::log::Lsn;
use crate::log::checkpoint::LogState;
use crate::log::storage::agenda::Agenda;
use crate::log::storage::core::StorageCore;
use crate::log::storage::handoff::LogHandoffs;
use crate::log::storage::removal::LogRemovals;

#[derive(Debug)]
pub(super) struct Homes {
    shard: ShardId,
    /// Where the partitions were at the start.
    placements: Arc<ShardPlacements>,
    /// The id of the journal according to the checkpoint, if recovery has one.
    journal: Option<u64>,
}

impl Homes {
    pub fn new(shard: ShardId, placements: Arc<ShardPlacements>) -> Self {
        Self { shard, placements, journal: None }
    }

    pub fn placements(&self) -> Arc<ShardPlacements> {
        Arc::clone(&self.placements)
    }

    pub fn on_checkpoint_loaded(&mut self, journal: u64) {
        assert!(self.journal.is_none(), "a recovery loads one checkpoint");
        self.journal = Some(journal);
    }

    pub fn is_elsewhere(&self, partition: PartitionId) -> bool {
        self.placements.of(partition).is_some_and(|shard| shard != self.shard)
    }

    pub fn is_replicated(&self, partition: PartitionId) -> bool {
        self.placements.replicated.contains(&partition)
    }

    /// Whether this shard has won a disputed log.
    pub fn has_won_dispute(&self, partition: PartitionId) -> bool {
        self.placements.disputed.contains_key(&partition) && !self.is_elsewhere(partition)
    }

    /// Returns the position at which the partition has arrived in this journal, if it came from another shard.
    pub fn arrived_at(&self, partition: PartitionId) -> Option<Lsn> {
        let arrival = self.placements.arrivals.get(&partition)?;
        let is_same = self.journal.is_none_or(|journal| journal == arrival.since.journal);
        (arrival.shard == self.shard && is_same).then_some(arrival.since.lsn)
    }

    /// Returns whether a record of the checkpoint is about a stay that has ended, and notes that.
    pub fn has_left(&self, removals: &mut LogRemovals, state: &LogState) -> bool {
        let partition = state.partition;
        if self.has_won_dispute(partition) {
            return true;
        }
        if let Some(since) = self.arrived_at(partition) {
            return state.is_departure() || state.moved < since;
        }
        let has_left = state.is_departure() || self.is_elsewhere(partition);
        if has_left {
            removals.depart(partition, state.noted);
        }
        has_left
    }

    /// Asks for the checkpoint that unfinished handoffs wait for. Returns whether the journal ends before an arrival.
    pub fn resume_handoffs(
        &self,
        core: &StorageCore,
        agenda: &mut Agenda,
        handoffs: &mut LogHandoffs,
    ) -> bool {
        let journal = core.journal.as_ref().expect("it was just recovered");
        let (shard, id, last) = (self.shard, journal.journal_id(), journal.last_lsn());
        let mut is_cut = false;
        for (&partition, arrival) in &self.placements.arrivals {
            let since = match arrival.since {
                Position { journal, lsn } if journal == id => Position::new(id, lsn.min(last)),
                _ => Position::new(id, Lsn::ZERO),
            };
            let renewed = Some(since).filter(|_| arrival.shard == shard && since != arrival.since);
            is_cut |= self.arrived_at(partition).is_some_and(|at| at > last);
            if renewed.is_some() || arrival.from.is_some_and(|from| from == shard || arrival.shard == shard) {
                handoffs.store(agenda, partition, renewed);
            }
        }
        is_cut
    }
}
