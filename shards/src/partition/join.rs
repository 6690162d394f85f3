//! When a replica, leader or follower, counts for the commits of a leader epoch (rule R36). This module is pure.
//!
//! Elections rank logs by the newest epoch that they have joined. An inherited record has an older epoch, so it could lose a
//! later election until the replicas that commit it have written that they joined this one.

use super::Partition;
use super::isr::Ends;
use crate::ids::{LeaderEpoch, Offset};

/// How far a replica has told its disk that it joined an epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Join {
    Pending,
    /// The journal write with this sequence number will say so.
    Writing(u64),
    Done,
}

/// The newest leader epoch whose start a log has reached. The epoch of its last record may be newer.
#[derive(Clone, Copy, Debug)]
pub(super) struct JoinedEpoch {
    pub epoch: LeaderEpoch,
    /// The log end that it needs for that.
    pub end: Offset,
    pub join: Join,
}

impl Partition {
    pub(crate) fn joined_epoch(&self) -> Option<LeaderEpoch> {
        self.joined.map(|joined| joined.epoch).max(self.position().1)
    }

    fn join_of(&self, epoch: LeaderEpoch) -> Join {
        self.joined.filter(|joined| joined.epoch >= epoch).map_or(Join::Pending, |joined| joined.join)
    }

    /// Whether the log has reached the `start` of `epoch`, and has yet to say so.
    pub(crate) fn owes_join(&self, epoch: LeaderEpoch, start: Offset) -> bool {
        self.join_of(epoch) == Join::Pending && start <= self.ends.log
    }

    pub(crate) fn join(&mut self, epoch: LeaderEpoch, join: Join) {
        if self.joined.is_none_or(|joined| joined.epoch <= epoch) {
            self.joined = Some(JoinedEpoch { epoch, end: self.ends.log, join });
        }
    }

    /// Keeps the joined epoch that only the last record shows, because that record is about to be deleted.
    pub(super) fn keep_last_epoch(&mut self) {
        if let Some(epoch) = self.position().1
            && self.joined.is_none_or(|joined| joined.epoch < epoch)
        {
            self.join(epoch, Join::Done);
        }
    }

    /// Forgets an epoch that may be a guess. That of the last record remains.
    pub(crate) fn forget_join(&mut self) {
        self.joined = None;
    }

    /// Returns the ends that count in `epoch`, which begins at `start`. Under `replicated` the log end counts, so the mark
    /// is written and not awaited, like a record.
    pub(crate) fn counted_ends(&self, epoch: LeaderEpoch, start: Offset) -> Option<Ends> {
        let has_flushed_a_record = self.ends.flushed > start.max(self.log_start);
        // No leader commits on an end below the start.
        if has_flushed_a_record || start == Offset::ZERO || self.ends.log < start {
            return Some(self.ends);
        }
        match self.join_of(epoch) {
            Join::Pending => None,
            Join::Writing(_) => Some(Ends { flushed: Offset::ZERO, ..self.ends }),
            Join::Done => Some(self.ends),
        }
    }

    /// Notes that the journal is durable up to the write `sequence`.
    pub(crate) fn on_journal_flushed(&mut self, sequence: u64) {
        if let Some(JoinedEpoch { join, .. }) = &mut self.joined
            && matches!(*join, Join::Writing(needed) if needed <= sequence)
        {
            *join = Join::Done;
            self.advance_high_watermark();
        }
    }

    /// Whether this replica waits for its shard's journal, which no other shard could report on.
    pub(crate) fn awaits_journal(&self) -> bool {
        self.ends.flushed < self.ends.log || self.joined.is_some_and(|joined| joined.join != Join::Done)
    }
}
