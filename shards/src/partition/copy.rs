//! The rules of a replica whose partition is or was a mirror's copy (rules R71 to R73). This module is pure.

use super::Partition;
use crate::ids::{LeaderEpoch, Offset, Producer};
use crate::mail::copy::{CopyPhase, CopyRole};
use crate::mail::{EpochEnd, PartitionError};

impl Partition {
    pub(crate) fn learn_copy(&mut self, copy: Option<CopyRole>) {
        self.copy = copy.map(Box::new);
        self.forget_deleted_transactions();
    }

    /// Forgets the source's open transactions whose records are all deleted, once the copy is promoted.
    ///
    /// The leader of the promotion has written no marker for those that it had skipped (rule R38).
    pub(super) fn forget_deleted_transactions(&mut self) {
        let end =
            self.copy.as_ref().filter(|copy| copy.phase == CopyPhase::Promoted).and_then(|copy| copy.end);
        let (Some(end), Some(ledger)) = (end, &mut self.ledger) else { return };
        ledger.forget_open(|id, first| {
            first < end
                && self.producers.last_offset(id).is_some_and(|last| (first..self.log_start).contains(&last))
        });
    }

    #[inline]
    pub(crate) fn copy_phase(&self) -> Option<CopyPhase> {
        self.copy.as_ref().map(|copy| copy.phase)
    }

    /// Refuses a client's write to a copy that is not promoted.
    #[inline]
    pub(crate) fn check_writable(&self) -> Result<(), PartitionError> {
        match self.copy_phase() {
            None | Some(CopyPhase::Promoted) => Ok(()),
            // Other nodes may know already that it is promoted, so the client tries again.
            Some(CopyPhase::Promoting) => Err(PartitionError::NotLeader),
            Some(CopyPhase::Copying | CopyPhase::Failed) => self.leader().and(Err(PartitionError::ReadOnly)),
        }
    }

    /// Checks whether the mirror may act as it does in `phase`.
    pub(crate) fn admit_copy(&self, epoch: LeaderEpoch, phase: CopyPhase) -> Result<(), PartitionError> {
        self.check_epoch(Some(epoch))?;
        if self.leader()?.is_resigning || self.copy_phase() != Some(phase) {
            return Err(PartitionError::NotLeader);
        }
        if self.is_under_min() { Err(PartitionError::NotEnoughReplicas) } else { Ok(()) }
    }

    /// Whether the log is committed in this leader epoch, so that no later leader has a longer one from an earlier epoch.
    pub(crate) fn is_log_confirmed(&self) -> bool {
        // A follower that has not subscribed counts as empty.
        self.replicated_end() == Some(self.ends.log)
            && (self.ends.log > Offset::ZERO
                || self.in_sync().is_some_and(|in_sync| in_sync.have_all_subscribed()))
    }

    pub(crate) fn open_transactions(&self) -> Vec<Producer> {
        let open = self.ledger().into_iter().flat_map(|ledger| ledger.open());
        open.map(|(&id, begun)| Producer { id, epoch: begun.epoch }).collect()
    }

    /// Answers a consumer that has brought a leader epoch from the source. All copied records count as that epoch's.
    pub(crate) fn end_of_source_epoch(&self, epoch: LeaderEpoch) -> Option<EpochEnd> {
        let copy = self.copy.as_ref().filter(|copy| epoch < copy.first_epoch)?;
        let end = match copy.phase {
            // The consumer may be ahead of the copy, and then waits for it.
            CopyPhase::Copying => Offset(i64::MAX.cast_unsigned()),
            _ => copy.end.unwrap_or(self.ends.log).max(self.first_offset()),
        };
        Some(EpochEnd { epoch, end })
    }
}
