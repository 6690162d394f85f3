//! Times the journal's flushes, for the metrics and for the watch on a disk that stands still.

use super::core::ReplicaCore;
use crate::ids::Map;
use crate::log::disk::{DiskEvent, DiskOp, FileName, OpNo};
use crate::time::Instant;

#[derive(Debug, Default)]
pub struct JournalFlushes {
    /// The flushes in progress, each with the time at which it began.
    began: Map<OpNo, Instant>,
    /// When a flush began whose write has found no space. It goes on under another number, until a flush ends.
    unwritten_since: Option<Instant>,
}

impl JournalFlushes {
    /// Returns when the oldest flush in progress began.
    pub fn oldest(&self) -> Option<Instant> {
        self.began.values().copied().chain(self.unwritten_since).min()
    }

    pub(super) fn on_issued(&mut self, now: Instant, op: &DiskOp) {
        if let DiskOp::Write { op, sync: true, .. } | DiskOp::Sync { op, file: FileName::Journal(_) } = op {
            assert!(self.began.insert(*op, now).is_none(), "each operation has its own number");
        }
    }

    pub(super) fn on_completed(&mut self, core: &mut ReplicaCore, event: &DiskEvent) {
        let Some(since) = self.began.remove(&event.op()) else { return };
        if matches!(event, DiskEvent::Unwritten { .. }) {
            self.unwritten_since.get_or_insert(since);
            return;
        }
        self.unwritten_since = None;
        if let Some(histogram) = &mut core.stats.flush_latency {
            histogram.saturating_record(u64::try_from((core.now - since).as_nanos()).unwrap_or(u64::MAX));
        }
    }
}
