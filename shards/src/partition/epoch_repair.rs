//! Keeps a replica's leader epochs true to the batches that it takes from others (rules R62 and R63). This module is
//! pure.

use super::Partition;
use super::epochs::EpochCache;
use super::follower::Truncation;
use crate::batch::BatchHeader;
use crate::ids::{LeaderEpoch, Offset};
use crate::stream::EpochsResponse;
use crate::trust::Privilege;

/// The most epochs that a replica tells another. These are the newest.
const EPOCHS_SENT_MAX: usize = 4096;

impl Partition {
    pub(crate) fn epochs(&self) -> &EpochCache {
        &self.epochs
    }

    /// Returns the epochs that stored batches must have. Without other replicas a log is not truncated, and a mismatch
    /// could only make records unreadable.
    pub(crate) fn history(&self) -> Option<&EpochCache> {
        self.compares.then_some(&self.epochs)
    }

    /// Learns the epoch of a batch that fills a hole. Behind a hole, or in a gap that compaction had left, the start of
    /// an epoch may not have been known.
    pub(crate) fn learn_epoch(&mut self, header: &BatchHeader) {
        let Some((base, epoch)) = header.base().zip(LeaderEpoch::from_wire(header.leader_epoch)) else {
            return;
        };
        let offsets = base.max(self.log_start)..base.plus(header.offsets()).min(self.ends.log);
        // A filler's epoch is only what its sender knew.
        if header.records > 0 || self.epochs.epoch_of(offsets.start) < Some(epoch) {
            self.epochs.correct(epoch, offsets, self.ends.log);
        }
    }

    /// Returns the offset up to which other replicas may rely on the epochs. A hole may hide whole epochs.
    pub(crate) fn exact_end(&self) -> Option<Offset> {
        self.trust.may(Privilege::Correct).then(|| self.derived_end().unwrap_or(self.ends.log))
    }

    /// Returns the epochs as far as they are exact.
    pub(crate) fn exact_epochs(&self) -> EpochsResponse {
        let Some(end) = self.exact_end() else { return EpochsResponse::default() };
        let mut starts = self.epochs.to_list();
        starts.retain(|&(_, start)| start < end);
        starts.drain(..starts.len().saturating_sub(EPOCHS_SENT_MAX));
        EpochsResponse { joined: self.joined_epoch(), high_watermark: self.high_watermark, end, starts }
    }

    /// Returns where this log must end at the latest to be a part of the `other`, unless it is one already (rules R19 and R20).
    pub(crate) fn divergence_from(&self, other: &EpochsResponse) -> Option<Offset> {
        let (end, last_epoch) = self.position();
        let Some(known) = EpochCache::from_list(&other.starts).end_of(last_epoch?, other.end) else {
            return Some(self.log_start);
        };
        let (Truncation::Cut { end: kept } | Truncation::Anew { start: kept }) =
            self.truncation_for_divergence(known.epoch, known.end);
        (kept < end).then_some(kept)
    }

    /// Returns the offset up to which this log must agree with that of a replica which may lack committed records.
    pub(crate) fn shared_end(&self, other: &EpochsResponse) -> Offset {
        // Logs that have records of one leader agree up to there.
        let shared = other.spans().filter_map(|(epoch, span)| {
            self.end_of_epoch(epoch).filter(|own| own.epoch == epoch).map(|own| own.end.min(span.end))
        });
        // An older watermark may be of a history that an unclean election has given up.
        let committed = (other.joined >= self.joined_epoch()).then_some(other.high_watermark);
        shared.chain(committed).max().unwrap_or_default()
    }

    /// Takes over another replica's epochs before `end`. Returns the first offset at which they differed.
    pub(crate) fn adopt_epochs(&mut self, other: &EpochsResponse, end: Offset) -> Option<Offset> {
        assert!(self.trust.is_rebuilt() && !self.is_leader(), "R63: only a guess gives way");
        let (end, mut first) = (end.min(self.ends.log), None);
        for (epoch, span) in other.spans() {
            let start = span.start.max(self.log_start);
            if self.epochs.correct(epoch, start..span.end.min(end), self.ends.log) {
                first.get_or_insert(start);
            }
        }
        first
    }
}
