//! Defers requests for the end of a log until its sole in-sync replica has flushed what it has acknowledged.
//!
//! `acks=1` is answered before the flush, but under `Durability::Fsync` the high watermark waits for the flush. In
//! Kafka, the high watermark of a sole replica covers a record when that is acknowledged, and clients rely on it. With
//! followers it lags in Kafka too, so nothing is deferred then.

use std::time::Duration;

use super::core::{ReplicaCore, ReplicasTimer};
use crate::ids::{Offset, PartitionId};
use crate::log::Slot;
use crate::mail::{Answer, Locate, Op, PartitionError, ReplyTo};
use crate::partition::Partition;
use crate::time::Instant;

/// How long a lookup or a read waits for a stuck disk before it is answered by the present high watermark.
const WAIT_MAX: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct DeferredOps {
    waiting: Vec<DeferredOp>,
}

#[derive(Debug)]
pub(super) struct DeferredOp {
    to: ReplyTo,
    id: PartitionId,
    op: Op,
    /// The offset up to which the log must be flushed.
    end: Offset,
    deadline: Instant,
}

/// Whether the answer to `op` may change when the high watermark rises.
fn depends_on_high_watermark(op: &Op, high_watermark: Offset) -> bool {
    match op {
        Op::Committed(op) => depends_on_high_watermark(op, high_watermark),
        Op::Locate { at, .. } => *at != Locate::Earliest,
        Op::DeleteRecords { before, .. } => before.is_none_or(|before| before > high_watermark),
        // A long poll is woken by the flush.
        Op::Read { offset, watch_below_bytes, .. } => *watch_below_bytes == 0 && *offset >= high_watermark,
        _ => false,
    }
}

/// Whether only the replica's own flush keeps the high watermark below `end`.
fn awaits_flush(partition: &Partition, end: Offset) -> bool {
    partition.high_watermark().max(partition.ends().flushed) < end.min(partition.log_end())
        && partition.in_sync().is_some_and(|in_sync| in_sync.len() == 1)
}

impl DeferredOps {
    pub fn has(&self, id: PartitionId) -> bool {
        self.waiting.iter().any(|deferred| deferred.id == id)
    }

    /// Returns `op` if it can run now. Otherwise keeps it until the flush that is under way has ended.
    pub fn defer(&mut self, core: &mut ReplicaCore, to: ReplyTo, slot: Slot, op: Op) -> Option<Op> {
        let partition = &core.partitions[slot];
        let (id, end) = (partition.id, partition.early_acked_end);
        if !(depends_on_high_watermark(&op, partition.high_watermark()) && awaits_flush(partition, end)) {
            return Some(op);
        }
        let deadline =
            if let Op::DeleteRecords { deadline, .. } = op { deadline } else { core.now + WAIT_MAX };
        core.timers.set_at_latest(ReplicasTimer::Deferred, deadline);
        self.waiting.push(DeferredOp { to, id, op, end, deadline });
        None
    }

    /// Takes all requests out. The caller passes each to [`Self::resume`].
    pub fn take_all(&mut self, core: &mut ReplicaCore) -> Vec<DeferredOp> {
        if !self.waiting.is_empty() {
            core.timers.cancel(ReplicasTimer::Deferred);
        }
        std::mem::take(&mut self.waiting)
    }

    /// Returns a request that is to run, because its flush has ended or its time is up.
    pub fn resume(
        &mut self,
        core: &mut ReplicaCore,
        deferred: DeferredOp,
    ) -> Option<(ReplyTo, Option<Slot>, Op)> {
        let slot = core.slot(deferred.id);
        let waits = slot.is_some_and(|slot| awaits_flush(&core.partitions[slot], deferred.end));
        if waits && core.now < deferred.deadline {
            core.timers.set_at_latest(ReplicasTimer::Deferred, deferred.deadline);
            self.waiting.push(deferred);
        } else if waits && matches!(deferred.op, Op::DeleteRecords { .. }) {
            core.answer(deferred.to, Answer::Deleted(Err(PartitionError::TimedOut)));
        } else {
            return Some((deferred.to, slot, deferred.op));
        }
        None
    }
}
