//! Times the journal's flushes, for the metrics and for the watch on a disk that stands still.

use super::core::ReplicaCore;
use crate::ids::Map;
use crate::log::disk::{DiskEvent, DiskOp, FileName, OpNo};
use crate::time::Instant;

#[derive(Debug, Default)]
pub struct JournalFlushes {
    /// The flushes in progress, each with the time at which it began.
    began: Map<OpNo, Instant>,
}

impl JournalFlushes {
    /// Returns when the oldest flush in progress began.
    pub fn oldest(&self) -> Option<Instant> {
        self.began.values().min().copied()
    }

    pub(super) fn on_issued(&mut self, now: Instant, op: &DiskOp) {
        if let DiskOp::Write { op, sync: true, .. } | DiskOp::Sync { op, file: FileName::Journal(_) } = op {
            assert!(self.began.insert(*op, now).is_none(), "each operation has its own number");
        }
    }

    pub(super) fn on_completed(&mut self, core: &mut ReplicaCore, event: &DiskEvent) {
        if let DiskEvent::Written { op, .. } | DiskEvent::Synced { op, .. } = event
            && let Some(since) = self.began.remove(op)
            && let Some(histogram) = &mut core.stats.flush_latency
        {
            histogram.saturating_record(u64::try_from((core.now - since).as_nanos()).unwrap_or(u64::MAX));
        }
    }
}
