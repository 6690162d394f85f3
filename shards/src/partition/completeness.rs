//! What a replica knows about how complete it is: its position in a comparison of logs, and the part of its log that its
//! producers and transactions do not reflect yet. This module is pure.

use super::Partition;
use super::producers::Producers;
use crate::batch::BatchHeader;
use crate::ids::{NodeId, Offset, PartitionEpoch};
use crate::stream::ReplicaLogInfo;
use crate::time::Instant;
use crate::transaction::ledger::Entry;

impl Partition {
    pub(crate) fn node(&self) -> NodeId {
        self.node
    }

    pub(crate) fn partition_epoch(&self) -> PartitionEpoch {
        self.partition_epoch
    }

    /// Returns the offset at which this leader's epoch begins.
    pub(crate) fn epoch_start(&self) -> Option<Offset> {
        self.leader().ok().map(|leader| leader.epoch_start)
    }

    /// Replays a high watermark from the journal.
    pub(crate) fn replay_committed(&mut self, high_watermark: Offset) {
        self.high_watermark = self.high_watermark.max(high_watermark);
    }

    /// Describes the log, as far as the replica knows it without its storage.
    pub(crate) fn log_info(&self) -> ReplicaLogInfo {
        ReplicaLogInfo {
            joined: self.joined_epoch(),
            last_epoch: self.position().1,
            log_start: self.log_start,
            log_end: self.ends.log,
            high_watermark: self.high_watermark,
            trust: self.trust,
            is_beyond_repair: self.repairability.is_beyond_repair,
            lacks_producer_state: self.derived_end.is_some(),
            ..ReplicaLogInfo::default()
        }
    }

    /// Returns the offset below which compaction may remove tombstones and markers.
    pub(crate) fn removable_below(&self) -> Offset {
        match (self.compares, self.is_fully_replicated) {
            (true, _) => self.removal.removable,
            (false, true) => Offset(u64::MAX),
            (false, false) => Offset::ZERO,
        }
    }

    /// Returns the offset from which producers and transactions do not reflect the log, if there is one.
    pub(crate) fn derived_end(&self) -> Option<Offset> {
        self.derived_end
    }

    /// Stops deriving producers and transactions at `from`, where the log has a hole.
    pub(crate) fn stop_deriving(&mut self, from: Offset) {
        if self.derived_end.is_none_or(|end| from < end) {
            self.derived_end = Some(from);
            self.producers.cut(from);
            self.ledger.iter_mut().for_each(|ledger| ledger.cut(from));
        }
    }

    /// Derives the state from the next batch behind a hole that was repaired.
    pub(crate) fn derive(&mut self, now: Instant, header: &BatchHeader, base: Offset, batch: &[u8]) {
        self.derived_end = None;
        self.learn_epoch(header);
        self.record_producer(now, header, base, self.settled());
        if let Some(entry) = Entry::of(header, base, batch) {
            self.record_transactional(entry, Offset::ZERO);
        }
        self.derived_end = Some(base.plus(header.offsets())).filter(|&end| end < self.ends.log);
    }

    /// Forgets what was derived from the log if its start advances to `start` over batches that were never seen. They may
    /// hold later sequence numbers and markers (rule R38).
    pub(super) fn skip_derived(&mut self, start: Offset) {
        if start <= self.derived_end.unwrap_or(self.ends.log) {
            return;
        }
        self.forget_derived(start);
        self.derived_end = self.derived_end.and(Some(start)).filter(|&end| end < self.ends.log);
    }

    /// Forgets the producers together with their transactions, since a repeat is matched by both (rule R70).
    pub(crate) fn forget_derived(&mut self, start: Offset) {
        self.producers = Producers::default();
        self.ledger.iter_mut().for_each(|ledger| ledger.clear(start));
    }
}
