//! Carries out a mirror's operations on a partition that is a copy of one in another cluster.

use super::Replicas;
use super::appends::AppendOptions;
use super::fairness::WriterFlow;
use crate::batch::{self, COPIED_BYTES_MAX};
use crate::ids::LeaderEpoch;
use crate::log::Slot;
use crate::mail::copy::{CopyOp, CopyPhase, CopyStep};
use crate::mail::{Acks, PartitionError, ReplyTo};
use crate::transaction::{EndTransactionRequest, Write};

impl Replicas {
    /// The caller answers a refusal.
    pub(super) fn copy(&mut self, to: ReplyTo, slot: Slot, op: &CopyOp) -> Result<(), PartitionError> {
        let (partition, CopyOp { epoch, deadline, step }) = (&self.partitions[slot], op);
        let phase = match step {
            CopyStep::Confirm(phase) => *phase,
            CopyStep::Append(_) | CopyStep::Trim(_) => CopyPhase::Copying,
            CopyStep::Abort => CopyPhase::Promoting,
        };
        partition.admit_copy(*epoch, phase)?;
        if self.paused.has(partition.id) {
            return Err(PartitionError::NotLeader);
        }
        if *deadline <= self.now {
            return Err(PartitionError::TimedOut);
        }
        let base = partition.log_end();
        let outcome = match step {
            CopyStep::Confirm(_) if partition.is_log_confirmed() => Ok(()),
            CopyStep::Confirm(_) => return Err(PartitionError::OffsetNotAvailable),
            CopyStep::Trim(before) => return self.delete_records(to, slot, Some(*before), *deadline),
            CopyStep::Append(batches) => self
                .put_copied(slot, *epoch, batches)
                .map(|()| self.on_appended(WriterFlow::of_mirror(to), slot, batches.len())),
            CopyStep::Abort => partition.open_transactions().into_iter().try_for_each(|producer| {
                self.write_one(slot, *epoch, &Write::End(EndTransactionRequest::Forced(producer)))
            }),
        };
        if outcome.is_ok() {
            let options = AppendOptions { to, acks: Acks::All, deadline: *deadline };
            self.acknowledge(slot, options, base, self.partitions[slot].log_end());
        }
        self.settle(slot);
        outcome
    }

    /// The checks of a produce would refuse or change markers, thinned batches and the source's timestamps.
    fn put_copied(
        &mut self,
        slot: Slot,
        epoch: LeaderEpoch,
        mut batches: &[u8],
    ) -> Result<(), PartitionError> {
        self.check_floor(slot)?;
        let bytes_max =
            self.batch_bytes_max.max(if self.peers_take_any_batch { COPIED_BYTES_MAX } else { 0 });
        while !batches.is_empty() {
            let header = batch::parse_header(batches)?;
            let bytes = batches.split_off(..header.len as usize).filter(|bytes| batch::check_crc(bytes));
            let bytes = bytes.ok_or(PartitionError::CorruptBatch)?;
            if header.base() != Some(self.partitions[slot].log_end()) {
                return Err(PartitionError::OffsetOutOfRange);
            }
            if header.len > bytes_max {
                return Err(PartitionError::BatchTooLarge);
            }
            if header.producer.is_some() {
                self.arm_producers(slot);
            }
            self.put(slot, epoch, &header, bytes)?;
        }
        Ok(())
    }
}
