//! Passes each operation on a partition to the job that carries it out.

use super::acknowledgements::AppendOptions;
use super::appends::{AppendRules, Appender};
use super::reads::ReadOp;
use super::{Replicas, tier};
use crate::ids::{Offset, PartitionId};
use crate::log::Slot;
use crate::mail::copy::CopyOp;
use crate::mail::tier::{TierCommand, TierJob};
use crate::mail::{Acks, Answer, Op, PartitionError, ReplyTo};

impl Replicas {
    /// Executes an operation on a partition of this shard. The answer is queued at once, unless the operation has to
    /// wait, for example for followers or for the disk.
    pub fn run(&mut self, to: ReplyTo, id: PartitionId, op: Op, rules: AppendRules<'_>) {
        let slot = self.core.slot(id);
        let op = match slot {
            Some(_) if matches!(op, Op::Append { .. }) && !self.core.is_lease_over() => {
                self.paused.hold_if_paused(&mut self.core, to, id, op)
            }
            Some(slot) => self.deferred.defer(&mut self.core, to, slot, op),
            None => Some(op),
        };
        if let Some(op) = op {
            self.execute(to, slot, op, rules);
        }
    }

    fn execute(&mut self, to: ReplyTo, slot: Option<Slot>, op: Op, rules: AppendRules<'_>) {
        if let Op::Unwatch = op {
            if let Some(partition) = slot.and_then(|slot| self.core.partitions.get_mut(slot)) {
                partition.waiters.unwatch(to);
            }
            return;
        }
        let Some(slot) = slot else {
            return self.core.answer(to, Answer::refusal(&op, PartitionError::NotOwned));
        };
        // A follower stops serving reads too when the lease expires. The records that it would serve
        // are committed, but a node that is cut off gets no new ones, so the leader serves its readers
        // better. For the same reason, a leader sends no readers to followers outside the ISR.
        if self.core.is_lease_over() {
            return self.core.answer(to, Answer::refusal(&op, PartitionError::NotLeader));
        }
        if let Some(error) = self.core.refusal_by_damage(slot) {
            return self.core.answer(to, Answer::refusal(&op, error));
        }
        let (op, is_committed) = match op {
            Op::Committed(op) => (*op, true),
            op => (op, false),
        };
        match op {
            Op::Append { acks, deadline, records } => {
                let options = AppendOptions { to, acks, deadline };
                self.appender().append(slot, options, &records, rules);
            }
            Op::Read {
                from_follower,
                nearer,
                current_epoch,
                offset,
                bytes_max,
                first_batch_whole,
                watch_below_bytes,
            } => {
                let wanted = ReadOp {
                    is_read_committed: is_committed,
                    forgotten: Offset::ZERO,
                    below: Offset::ZERO,
                    from_follower,
                    current_epoch,
                    from: offset,
                    bytes_max: bytes_max as usize,
                    first_whole: first_batch_whole,
                    watch_below_bytes: watch_below_bytes as usize,
                };
                self.reads.read_or_redirect(&mut self.core, &self.tier, to, slot, wanted, &nearer);
            }
            Op::Locate { current_epoch, at } => match self.core.partitions[slot].check_epoch(current_epoch) {
                Ok(()) => self.reads.locate(&mut self.core, &self.tier, to, slot, at, is_committed),
                Err(error) => self.core.answer(to, Answer::Located(Err(error))),
            },
            Op::EpochEnd { current_epoch, epoch } => {
                let partition = &self.core.partitions[slot];
                let result =
                    partition.check_epoch(current_epoch).map(|()| partition.end_of_epoch_for_client(epoch));
                let is_older = partition.first_offset() < partition.log_start()
                    && partition.end_of_epoch(epoch).is_none()
                    && partition.end_of_source_epoch(epoch).is_none();
                match result {
                    Ok(Some(local)) if is_older => {
                        self.tier.pass_on(&mut self.core, to, slot, TierJob::EpochEnd { local })
                    }
                    _ => self.core.answer(to, Answer::EpochEnd(result)),
                }
            }
            Op::DeleteRecords { before, deadline } => {
                let allowed = self.core.partitions[slot].check_writable();
                if let Err(error) = allowed.and_then(|()| {
                    self.deletions.delete_records(&mut self.core, &self.tier, to, slot, before, deadline)
                }) {
                    self.core.answer(to, Answer::Deleted(Err(error)));
                }
            }
            Op::WriteTransactional { current_epoch, deadline, writes } => {
                let options = AppendOptions { to, acks: Acks::All, deadline };
                self.appender().write_transactional(slot, options, current_epoch, &writes);
            }
            Op::Copy(ref copy) => {
                if let Err(error) = self.copy(to, slot, copy) {
                    self.core.answer(to, Answer::refusal(&op, error));
                }
            }
            Op::Call(_) => self.core.answer(to, Answer::Called(Err(PartitionError::NotOwned))),
            Op::Tier(order) => {
                let TierCommand::Border { current_epoch, is_local } = *order else {
                    unreachable!("the shard takes these")
                };
                let border = tier::border(&self.core, slot, current_epoch, is_local);
                self.core.answer(to, Answer::Located(border));
            }
            Op::DescribeProducers => {
                let all = self.core.partitions[slot].active_producers(self.core.now, self.core.wall_ms());
                self.core.answer(to, Answer::Producers(Ok(all)));
            }
            Op::Committed(_) | Op::InTransaction(..) => unreachable!("an operation is wrapped at most once"),
            Op::Unwatch => unreachable!("handled above"),
        }
    }

    fn copy(&mut self, to: ReplyTo, slot: Slot, op: &CopyOp) -> Result<(), PartitionError> {
        let is_paused = self.paused.has(self.core.partitions[slot].id);
        match self.appender().copy(to, slot, op, is_paused)? {
            None => Ok(()),
            before => {
                self.deletions.delete_records(&mut self.core, &self.tier, to, slot, before, op.deadline)
            }
        }
    }

    /// Runs the deferred requests whose flush has ended or whose time is up.
    pub(super) fn resume_deferred(&mut self) {
        for deferred in self.deferred.take_all(&mut self.core) {
            if let Some((to, slot, op)) = self.deferred.resume(&mut self.core, deferred) {
                let timestamp_ahead_ms_max = &|_| unreachable!("appends are not deferred");
                self.execute(to, slot, op, AppendRules { timestamp_ahead_ms_max, follows_batch: false });
            }
        }
    }

    fn appender(&mut self) -> Appender<'_> {
        let Self { core, pacing, acknowledgements, producer_budget, full_followers, decompression, .. } =
            self;
        Appender { core, pacing, acknowledgements, producer_budget, full_followers, decompression }
    }
}
