//! Lends the core to a job for a call from another module. The job's method says what the call does.

use std::collections::VecDeque;
use std::ops::Range;

use super::reads::ReadResult;
use super::{FullFollowers, RepairRead, Replicas, StreamRead};
use crate::ids::{LeaderEpoch, Offset, PartitionId};
use crate::log::Slot;
use crate::mail::{Op, PartitionError, ReplyTo};
use crate::partition::Partition;
use crate::transaction::CoordinatorStamp;

impl Replicas {
    /// Returns `op` unless it waits for its transaction's coordinator or, if it `may_queue`, for room in the log.
    #[inline]
    pub fn admit(&mut self, to: ReplyTo, id: PartitionId, op: Op, may_queue: bool) -> Option<Op> {
        let op = self.unverified.verify(&mut self.core, to, id, op)?;
        if may_queue { self.queue.admit(&mut self.core, &mut self.pacing, to, id, op) } else { Some(op) }
    }

    #[inline]
    pub fn next_admitted(&mut self) -> Option<(ReplyTo, PartitionId, Op)> {
        self.queue.next_admitted(&mut self.core, &self.pacing)
    }

    pub fn on_verified(
        &mut self,
        number: u64,
        verdict: Result<CoordinatorStamp, PartitionError>,
    ) -> Option<(PartitionId, VecDeque<(ReplyTo, Op)>)> {
        self.unverified.on_verified(&mut self.core, number, verdict)
    }

    pub fn pause(&mut self, id: PartitionId, epoch: LeaderEpoch) {
        self.paused.pause(&mut self.core, id, epoch);
    }

    pub fn expire_paused(&mut self, id: PartitionId) {
        self.paused.expire(&mut self.core, id);
    }

    #[inline]
    pub fn next_resumed(&mut self) -> Option<(PartitionId, Vec<(ReplyTo, Op)>)> {
        self.paused.next_resumed(&mut self.core)
    }

    pub fn with_full_followers(&mut self, slot: Slot) -> Option<(&mut Partition, &FullFollowers)> {
        Some((self.core.partitions.get_mut(slot)?, &self.full_followers))
    }

    pub fn pace_replicated(&mut self, slot: Slot, len: usize) {
        self.pacing.on_replicated(&mut self.core, slot, len);
    }

    pub fn count_producers(&mut self, slot: Slot) {
        self.producer_budget.count(&mut self.core, slot);
    }

    pub fn answer_committed(&mut self, slot: Slot) {
        self.acknowledgements.answer_committed(&mut self.core, &self.pacing, slot);
    }

    pub fn release_held(&mut self) {
        self.acknowledgements.release_held(&mut self.core);
    }

    pub fn read_for_repair(&mut self, slot: Slot, range: Range<Offset>, bytes_max: usize, why: RepairRead) {
        self.reads.read_for_repair(&mut self.core, slot, range, bytes_max, why);
    }

    pub fn on_read(&mut self, ticket: u64, result: ReadResult) -> Option<(StreamRead, ReadResult)> {
        self.reads.on_read(&mut self.core, &self.tier, ticket, result)
    }

    pub fn finish_deletions(&mut self) {
        self.deletions.finish(&mut self.core);
    }

    pub fn learn_history(&mut self, slot: Slot) {
        self.tier.learn_history(&mut self.core, slot);
    }

    pub fn survey(&mut self, worker: ReplyTo) {
        self.tier.survey(&mut self.core, worker);
    }
}
