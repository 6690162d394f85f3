//! This module implements the follower role of a replica: its position, the batches that it accepts, and where it
//! truncates its log. The module does no I/O.
//!
//! A follower uses leader epochs to find where to truncate. It never truncates to its high watermark, because committed
//! records may lie above that offset (KAFKA-6361, KIP-101).

#[doc(hidden)]
pub use self::{AppliedEnds as Learnt, Truncation as Mend};
use super::{Partition, PartitionRole};
use crate::batch::BatchHeader;
use crate::ids::{LeaderEpoch, NodeId, Offset};
use crate::mail::ReadEnds;
use crate::time::Instant;

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::BatchMismatch as Misfit;

/// The leader that a replica follows, and the epoch of that leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Follower {
    /// The node that leads the partition, according to the committed metadata.
    pub leader: NodeId,
    /// The leader epoch that this replica follows. Records sent under any other epoch are rejected.
    pub epoch: LeaderEpoch,
    /// Whether the committed ISR contains this replica.
    pub in_sync: bool,
}

/// The reason why a batch from the leader does not continue the follower's log (rule R22).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BatchMismatch {
    /// The batch was sent in a different leader epoch, or this replica is not a follower.
    #[error("they belong to another leader epoch than the one this replica follows")]
    OtherEpoch,
    /// The batch does not begin at the follower's log end offset.
    #[error("a batch begins at offset {found}, but the log ends at {end}")]
    Offset {
        /// The base offset field of the batch.
        found: i64,
        /// The follower's log end offset.
        end: Offset,
    },
    /// The batch's leader epoch is older than the newest epoch in the log, or newer than the epoch being followed.
    #[error("a batch has leader epoch {found}, but only {last} to {followed} are valid")]
    BatchEpoch {
        /// The leader epoch field of the batch.
        found: i32,
        /// The newest leader epoch in the follower's log, or 0 if it has none.
        last: LeaderEpoch,
        /// The follower's current leader epoch, which is the highest that a batch may carry.
        followed: LeaderEpoch,
    },
}

/// How a follower changes its log so that it agrees with the leader's.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Truncation {
    /// Truncate the log to `end`.
    Cut {
        /// The new log end offset.
        end: Offset,
    },
    /// Empty the log and restart it at offset `start`.
    Anew {
        /// The new log start offset, which is also the new log end offset.
        start: Offset,
    },
}

/// The result of applying the leader's high watermark and log start offset to a follower.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AppliedEnds {
    /// Whether the high watermark moved.
    pub moved: bool,
    /// The new log start offset, if the leader has deleted records. The caller must apply it to the log (rule R24 in
    /// `shards/README.md`).
    pub start: Option<Offset>,
}

impl Partition {
    /// Returns the replica's follower state, or `None` if it is not a follower.
    pub fn follower(&self) -> Option<&Follower> {
        match &self.role {
            PartitionRole::Follower(follower) => Some(follower),
            PartitionRole::Leader(_) | PartitionRole::None => None,
        }
    }

    /// Returns the end of the log, and the leader epoch of the last record. An empty log has no such epoch.
    pub fn position(&self) -> (Offset, Option<LeaderEpoch>) {
        let end = self.ends.log;
        let last = (end > self.log_start).then(|| self.epochs.epoch_of(Offset(end.0 - 1)));
        (end, last.flatten())
    }

    /// Returns where to truncate after the leader has reported a divergence (rule R20). The leader reports:
    /// - `epoch`: the newest epoch in the leader's log that is no newer than the follower's last epoch
    /// - `end`: the offset at which `epoch` ends in the leader's log
    pub fn truncation_for_divergence(&self, epoch: LeaderEpoch, end: Offset) -> Truncation {
        let own = self.epochs.end_of(epoch, self.ends.log);
        let end = match own {
            Some(own) if own.epoch == epoch => own.end.min(end),
            // This log has no records of `epoch`: truncate to the end of the epoch before it, and ask the leader again.
            Some(own) => own.end,
            // All records of this log have later epochs than `epoch`, so none of them is in the leader's log.
            None => self.log_start,
        };
        Truncation::Cut { end: end.clamp(self.log_start, self.ends.log) }
    }

    /// Decides how the follower truncates its log after the leader answered "out of range" (rule R24 in
    /// `shards/README.md`).
    ///
    /// The leader holds the offsets `start..end`. It gives this answer if the follower's log ends outside that range,
    /// or if the two logs share no leader epoch.
    /// - An empty log that ends after `end` is moved back to `end`.
    /// - Any other log is emptied. It continues at the higher of the two replicas' log start offsets.
    pub fn truncation_for_range(&self, start: Offset, end: Offset) -> Truncation {
        if self.ends.log == self.log_start && self.ends.log > end {
            return Truncation::Cut { end };
        }
        Truncation::Anew { start: start.max(self.log_start) }
    }

    #[doc(hidden)]
    pub fn mend_diverging(&self, epoch: LeaderEpoch, end: Offset) -> Truncation {
        self.truncation_for_divergence(epoch, end)
    }

    #[doc(hidden)]
    pub fn mend_out_of_range(&self, start: Offset, end: Offset) -> Truncation {
        self.truncation_for_range(start, end)
    }

    /// Checks that a batch from the leader continues this log. Returns the batch's base offset and leader epoch.
    ///
    /// Normally the batch must begin at the log end offset. If this log is empty, the batch may also begin earlier and
    /// span that offset. This happens when the leader's log start offset lies inside a batch, because batches are sent
    /// whole. The caller must then move the empty log back to the base offset before appending.
    ///
    /// # Errors
    /// [`BatchMismatch`] says why the batch does not continue this log.
    pub fn fits(
        &self,
        epoch: LeaderEpoch,
        header: &BatchHeader,
    ) -> Result<(Offset, LeaderEpoch), BatchMismatch> {
        let follower = self.follower().ok_or(BatchMismatch::OtherEpoch)?;
        if follower.epoch != epoch {
            return Err(BatchMismatch::OtherEpoch);
        }
        self.continues(header, follower.epoch)
    }

    /// Like [`Self::fits`], whatever the replica's role. `followed` is the newest epoch that the batch may have.
    pub(crate) fn continues(
        &self,
        header: &BatchHeader,
        followed: LeaderEpoch,
    ) -> Result<(Offset, LeaderEpoch), BatchMismatch> {
        let base = header
            .base()
            .filter(|&base| base == self.ends.log || self.begins_within(base, header))
            .ok_or(BatchMismatch::Offset { found: header.base_offset, end: self.ends.log })?;
        let last = self.epochs.latest().unwrap_or_default();
        let batch_epoch = LeaderEpoch::from_wire(header.leader_epoch)
            .filter(|&found| found >= last && found <= followed)
            .ok_or(BatchMismatch::BatchEpoch { found: header.leader_epoch, last, followed })?;
        Ok((base, batch_epoch))
    }

    fn begins_within(&self, base: Offset, header: &BatchHeader) -> bool {
        let end = self.ends.log;
        end == self.log_start && base < end && end < base.plus(header.offsets())
    }

    /// Updates the replica's state after a batch from the leader has been appended to the journal.
    pub fn replicated(&mut self, now: Instant, header: &BatchHeader, base: Offset, epoch: LeaderEpoch) {
        assert_eq!(base, self.ends.log, "a batch is appended at the log's end");
        self.epochs.begin(epoch, base);
        if header.producer.is_some() {
            self.record_producer(now, header, base, self.settled());
        }
        self.ends.log = base.plus(header.offsets());
        self.bytes_written += u64::from(header.len);
    }

    /// Applies the leader's high watermark, capped at the local log end offset (rule R17). A new leader may send a high
    /// watermark below the local one. The lower value is ignored, because records that an earlier leader committed stay
    /// committed.
    pub fn learn(&mut self, epoch: LeaderEpoch, ends: ReadEnds) -> AppliedEnds {
        if self.follower().is_none_or(|follower| follower.epoch != epoch) {
            return AppliedEnds::default();
        }
        let before = self.high_watermark;
        let from_leader = ends.high_watermark.clamp(self.log_start, self.ends.log);
        self.high_watermark = before.max(from_leader);
        let start = ends.log_start.min(self.high_watermark);
        AppliedEnds { moved: self.high_watermark > before, start: (start > self.log_start).then_some(start) }
    }
}
