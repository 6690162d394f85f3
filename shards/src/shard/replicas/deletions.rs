//! Handles DeleteRecords requests. A request is answered once the new log start offset is durable on every in-sync
//! replica. This ensures that no later leader serves the deleted records.

use std::collections::VecDeque;

use super::core::{ReplicaCore, ReplicasTimer, refused};
use super::tier::TieredReplicas;
use crate::ids::Offset;
use crate::log::Slot;
use crate::log::journal::Marker;
use crate::mail::tier::TierJob;
use crate::mail::{Answer, PartitionError, ReplyTo};
use crate::time::Instant;

#[derive(Debug, Default)]
pub struct Deletions {
    pending: VecDeque<PendingDeleteRecords>,
}

#[derive(Clone, Copy, Debug)]
struct PendingDeleteRecords {
    /// The journal position that must be flushed for the deletion to be durable, or `None` if it is durable already.
    marker: Option<Marker>,
    to: ReplyTo,
    slot: Slot,
    start: Offset,
    deadline: Instant,
}

impl Deletions {
    pub fn has(&self, slot: Slot) -> bool {
        self.pending.iter().any(|deletion| deletion.slot == slot)
    }

    /// Deletes the records before an offset. The answer follows once
    /// the deletion is durable and known to the in-sync followers.
    pub(super) fn delete_records(
        &mut self,
        core: &mut ReplicaCore,
        tier: &TieredReplicas,
        to: ReplyTo,
        slot: Slot,
        before: Option<Offset>,
        deadline: Instant,
    ) -> Result<(), PartitionError> {
        let partition = &mut core.partitions[slot];
        let start = partition.delete_before(before)?;
        assert!(start <= partition.log_end(), "only records in the log are deleted");
        // The metadata holds the start of a tiered partition, and each replica follows that.
        if partition.tiered.is_some() {
            let before = before.unwrap_or(start).max(partition.first_offset());
            tier.pass_on(core, to, slot, TierJob::Delete { before });
            return Ok(());
        }
        // A repeated request waits as long as the first one.
        let mut marker = None;
        if start > core.storage.flushed_start(slot) {
            marker = Some(core.storage.advance_start(core.now, slot, start).map_err(refused)?);
            partition.start_at(start);
            core.notify_followers(slot);
        }
        self.pending.push_back(PendingDeleteRecords { marker, to, slot, start, deadline });
        self.finish(core);
        Ok(())
    }

    /// Handles a journal flush up to position `upto`, and answers the `DeleteRecords` requests that are now complete.
    pub(super) fn on_flushed(&mut self, core: &mut ReplicaCore, upto: Marker) {
        for deletion in &mut self.pending {
            deletion.marker = deletion.marker.filter(|&marker| marker > upto);
        }
        self.finish(core);
    }

    /// Responds to the pending `DeleteRecords` requests whose outcome is known:
    /// - A request succeeds once the new log start offset is durable on this node and known to every in-sync follower.
    /// - A request fails if this node no longer leads the partition.
    pub fn finish(&mut self, core: &mut ReplicaCore) {
        if self.pending.is_empty() {
            return;
        }
        let partitions = &core.partitions;
        let result = |d: &PendingDeleteRecords| {
            let Some(partition) = partitions.get(d.slot).filter(|partition| partition.is_leader()) else {
                return Some(Err(PartitionError::NotLeader));
            };
            (d.marker.is_none() && partition.is_log_start_replicated(d.start)).then_some(Ok(d.start))
        };
        let mut done = Vec::new();
        self.pending.retain(|deletion| match result(deletion) {
            Some(result) => {
                done.push((deletion.to, result));
                false
            }
            None => true,
        });
        for (to, result) in done {
            core.answer(to, Answer::Deleted(result));
        }
        self.set_timer(core);
    }

    /// Answers overdue `DeleteRecords` requests with a timeout error. The deletions still take effect once the disk
    /// catches up.
    pub(super) fn expire(&mut self, core: &mut ReplicaCore) {
        let now = core.now;
        let (expired, waiting): (VecDeque<_>, _) = std::mem::take(&mut self.pending)
            .into_iter()
            .partition(|d: &PendingDeleteRecords| d.deadline <= now);
        self.pending = waiting;
        for late in expired {
            core.answer(late.to, Answer::Deleted(Err(PartitionError::TimedOut)));
        }
        self.set_timer(core);
    }

    fn set_timer(&self, core: &mut ReplicaCore) {
        match self.pending.iter().map(|d| d.deadline).min() {
            Some(due) => core.timers.set(ReplicasTimer::Deletions, due),
            None => core.timers.cancel(ReplicasTimer::Deletions),
        }
    }
}
