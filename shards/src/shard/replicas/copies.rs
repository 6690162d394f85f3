//! Carries out a mirror's operations on a partition that is a copy of one in another cluster.

use super::acknowledgements::AppendOptions;
use super::appends::Appender;
use super::fairness::WriterFlow;
use crate::batch::{self, COPIED_BYTES_MAX};
use crate::ids::{LeaderEpoch, Offset};
use crate::log::Slot;
use crate::mail::copy::{CopyOp, CopyPhase, CopyStep};
use crate::mail::{Acks, PartitionError, ReplyTo};
use crate::transaction::{EndTransactionRequest, Write};

impl Appender<'_> {
    /// Returns the offset before which the caller is to delete records, if the step is a trim. It also answers a refusal.
    pub(super) fn copy(
        &mut self,
        to: ReplyTo,
        slot: Slot,
        op: &CopyOp,
        is_paused: bool,
    ) -> Result<Option<Offset>, PartitionError> {
        let (partition, CopyOp { epoch, deadline, step }) = (&self.core.partitions[slot], op);
        let phase = match step {
            CopyStep::Confirm(phase) => *phase,
            CopyStep::Append(_) | CopyStep::Trim(_) => CopyPhase::Copying,
            CopyStep::Abort => CopyPhase::Promoting,
        };
        partition.admit_copy(*epoch, phase)?;
        if is_paused {
            return Err(PartitionError::NotLeader);
        }
        if *deadline <= self.core.now {
            return Err(PartitionError::TimedOut);
        }
        let base = partition.log_end();
        let outcome = match step {
            CopyStep::Confirm(_) if partition.is_log_confirmed() => Ok(()),
            CopyStep::Confirm(_) => return Err(PartitionError::OffsetNotAvailable),
            CopyStep::Trim(before) => return Ok(Some(*before)),
            CopyStep::Append(batches) => self
                .append_copied(slot, *epoch, batches)
                .map(|()| self.pacing.on_appended(self.core, WriterFlow::of_mirror(to), slot, batches.len())),
            CopyStep::Abort => partition.open_transactions().into_iter().try_for_each(|producer| {
                self.append_transactional(slot, *epoch, &Write::End(EndTransactionRequest::Forced(producer)))
            }),
        };
        if outcome.is_ok() {
            let options = AppendOptions { to, acks: Acks::All, deadline: *deadline };
            self.acknowledgements.acknowledge(
                self.core,
                self.pacing,
                slot,
                options,
                base,
                self.core.partitions[slot].log_end(),
            );
        }
        self.acknowledgements.answer_committed(self.core, self.pacing, slot);
        outcome.map(|()| None)
    }

    /// The checks of a produce would refuse or change markers, thinned batches and the source's timestamps.
    fn append_copied(
        &mut self,
        slot: Slot,
        epoch: LeaderEpoch,
        mut batches: &[u8],
    ) -> Result<(), PartitionError> {
        super::floor::check_cluster(self.core, slot)?;
        self.full_followers.check_floor(self.core, slot)?;
        let bytes_max =
            self.core.batch_bytes_max.max(if self.core.peers_take_any_batch { COPIED_BYTES_MAX } else { 0 });
        while !batches.is_empty() {
            let header = batch::parse_header(batches)?;
            let bytes = batches.split_off(..header.len as usize).filter(|bytes| batch::check_crc(bytes));
            let bytes = bytes.ok_or(PartitionError::CorruptBatch)?;
            if header.base() != Some(self.core.partitions[slot].log_end()) {
                return Err(PartitionError::OffsetOutOfRange);
            }
            if header.len > bytes_max {
                return Err(PartitionError::BatchTooLarge);
            }
            if header.producer.is_some() {
                self.core.arm_producers(slot);
            }
            self.append_batch(slot, epoch, &header, bytes)?;
        }
        Ok(())
    }
}
