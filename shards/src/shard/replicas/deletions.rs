//! Handles DeleteRecords requests. A request is answered once the new log start offset is durable on every in-sync
//! replica. This ensures that no later leader serves the deleted records.

use std::collections::VecDeque;

use super::{Replicas, ReplicasTimer, refused};
use crate::ids::Offset;
use crate::log::Slot;
use crate::log::journal::Marker;
use crate::mail::tier::TierJob;
use crate::mail::{Answer, PartitionError, ReplyTo};
use crate::time::Instant;

#[derive(Clone, Copy, Debug)]
pub(super) struct PendingDeleteRecords {
    /// The journal position that must be flushed for the deletion to be durable, or `None` if it is durable already.
    marker: Option<Marker>,
    to: ReplyTo,
    pub slot: Slot,
    start: Offset,
    deadline: Instant,
}

impl Replicas {
    /// Deletes the records before an offset. The answer follows once
    /// the deletion is durable and known to the in-sync followers.
    pub(super) fn delete_records(
        &mut self,
        to: ReplyTo,
        slot: Slot,
        before: Option<Offset>,
        deadline: Instant,
    ) -> Result<(), PartitionError> {
        let partition = &mut self.partitions[slot];
        let start = partition.delete_before(before)?;
        // The metadata holds the start of a tiered partition, and each replica follows that.
        if partition.tiered.is_some() {
            let before = before.unwrap_or(start).max(partition.first_offset());
            self.pass_to_tier(to, slot, TierJob::Delete { before });
            return Ok(());
        }
        // A repeated request waits as long as the first one.
        let mut marker = None;
        if start > self.storage.flushed_start(slot) {
            marker = Some(self.storage.advance_start(self.now, slot, start).map_err(refused)?);
            partition.start_at(start);
            self.mark(slot);
        }
        self.deletions.push_back(PendingDeleteRecords { marker, to, slot, start, deadline });
        self.finish_deletions();
        Ok(())
    }

    /// Handles a journal flush up to position `upto`, and answers the `DeleteRecords` requests that are now complete.
    pub(super) fn on_deletions_flushed(&mut self, upto: Marker) {
        for deletion in &mut self.deletions {
            deletion.marker = deletion.marker.filter(|&marker| marker > upto);
        }
        self.finish_deletions();
    }

    /// Responds to the pending `DeleteRecords` requests whose outcome is known:
    /// - A request succeeds once the new log start offset is durable on this node and known to every in-sync follower.
    /// - A request fails if this node no longer leads the partition.
    pub fn finish_deletions(&mut self) {
        if self.deletions.is_empty() {
            return;
        }
        let partitions = &self.partitions;
        let result = |d: &PendingDeleteRecords| {
            let Some(partition) = partitions.get(d.slot).filter(|partition| partition.is_leader()) else {
                return Some(Err(PartitionError::NotLeader));
            };
            (d.marker.is_none() && partition.is_log_start_replicated(d.start)).then_some(Ok(d.start))
        };
        let mut done = Vec::new();
        self.deletions.retain(|deletion| match result(deletion) {
            Some(result) => {
                done.push((deletion.to, result));
                false
            }
            None => true,
        });
        for (to, result) in done {
            self.answer(to, Answer::Deleted(result));
        }
        self.arm_deletions();
    }

    /// Answers overdue `DeleteRecords` requests with a timeout error. The deletions still take effect once the disk
    /// catches up.
    pub(super) fn expire_deletions(&mut self) {
        let now = self.now;
        let (expired, waiting): (VecDeque<_>, _) = std::mem::take(&mut self.deletions)
            .into_iter()
            .partition(|d: &PendingDeleteRecords| d.deadline <= now);
        self.deletions = waiting;
        for late in expired {
            self.answer(late.to, Answer::Deleted(Err(PartitionError::TimedOut)));
        }
        self.arm_deletions();
    }

    fn arm_deletions(&mut self) {
        match self.deletions.iter().map(|d| d.deadline).min() {
            Some(due) => self.timers.set(ReplicasTimer::Deletions, due),
            None => self.timers.cancel(ReplicasTimer::Deletions),
        }
    }
}
