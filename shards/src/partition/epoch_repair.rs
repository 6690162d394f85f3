//! Keeps a replica's leader epochs true to the batches that it takes from others (rules R62 and R63). This module is
//! pure.

use super::Partition;
use super::epochs::EpochCache;
use crate::batch::BatchHeader;
use crate::ids::{LeaderEpoch, Offset};
use crate::stream::EpochsResponse;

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

    /// Returns the epochs as far as they are exact.
    pub(crate) fn exact_epochs(&self) -> EpochsResponse {
        let end = self.derived_end().unwrap_or(self.ends.log);
        let mut starts = self.epochs.to_list();
        starts.retain(|&(_, start)| start < end);
        starts.drain(..starts.len().saturating_sub(EPOCHS_SENT_MAX));
        EpochsResponse { joined: self.joined_epoch(), high_watermark: self.high_watermark, end, starts }
    }

    /// Takes over another replica's epochs where the two logs must agree. Returns the first offset at which they did not.
    pub(crate) fn adopt_epochs(&mut self, other: &EpochsResponse) -> Option<Offset> {
        let ends = other.starts.iter().skip(1).map(|&(_, start)| start).chain([other.end]);
        let spans: Vec<_> =
            other.starts.iter().zip(ends).map(|(&(epoch, start), end)| (epoch, start..end)).collect();
        // Logs that have records of one leader agree up to there.
        let shared = spans.iter().filter_map(|(epoch, span)| {
            self.end_of_epoch(*epoch).filter(|own| own.epoch == *epoch).map(|own| own.end.min(span.end))
        });
        let is_current = self.follower().is_some() || other.joined >= self.joined_epoch();
        let committed = is_current.then_some(other.high_watermark);
        let agreed = shared.chain(committed).max()?.min(self.ends.log);
        let mut first = None;
        for (epoch, span) in spans {
            let start = span.start.max(self.log_start);
            if self.epochs.correct(epoch, start..span.end.min(agreed), self.ends.log) {
                first.get_or_insert(start);
            }
        }
        first
    }
}
