//! Handles transactional appends. Producers send record batches, and the control core sends transaction markers and
//! offset commits.
//!
//! The shard queues a transaction's first batch, and asks the coordinator whether the partition belongs to the
//! transaction. The producer's later batches queue behind the first to keep their order. The wait ends when the
//! coordinator confirms or refuses, the deadline passes, or leadership is lost.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::appends::AppendOptions;
use super::{Replicas, ReplicasTimer};
use crate::batch::{self, BatchHeader};
use crate::ids::{LeaderEpoch, Offset, PartitionId};
use crate::log::Slot;
use crate::mail::{Answer, Op, PartitionError, ReplyTo};
use crate::time::Instant;
use crate::transaction::ledger::Entry;
use crate::transaction::{
    CoordinatorStamp, EndTransactionRequest, Producer, TransactionClaim, Verification, Write,
};

/// How long to wait for the transaction coordinator's answer before asking again.
const RETRY: Duration = Duration::from_millis(200);
/// The longest time that a batch waits for its transaction to be verified, even if its request has a later deadline.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// Memory limit for the batches that wait for the coordinator to verify their transaction. Further batches are refused
/// with `Overloaded`.
const BYTES_MAX: usize = 64 << 20;
/// Approximate memory overhead of a waiting batch, excluding its bytes and its transactional id.
const OVERHEAD_BYTES: usize = 512;

/// The appends that wait for the coordinator to verify their transaction.
#[derive(Debug, Default)]
pub struct UnverifiedAppends {
    by_number: BTreeMap<u64, ParkedAppends>,
    numbers: BTreeMap<(PartitionId, Producer), u64>,
    last_number: u64,
    bytes: usize,
    /// The verification requests that still have to be sent to the control core.
    pub requests: Vec<Verification>,
}

/// One producer's appends to one partition, held until the coordinator has verified their transaction.
#[derive(Debug)]
struct ParkedAppends {
    request: Verification,
    epoch: Option<LeaderEpoch>,
    deadline: Instant,
    bytes: usize,
    appends: VecDeque<(ReplyTo, Op)>,
}

impl UnverifiedAppends {
    pub fn has(&self, partition: PartitionId) -> bool {
        self.numbers.keys().any(|(of, _)| *of == partition)
    }
}

impl Replicas {
    /// Returns the operation if it can run now. A transactional append may have to wait until the coordinator confirms
    /// that the partition belongs to the transaction. Such an append is queued, and the result is `None`.
    #[inline]
    pub fn verify(&mut self, to: ReplyTo, partition: PartitionId, op: Op) -> Option<Op> {
        match op {
            Op::InTransaction(claim, op) => self.park(to, partition, claim, op),
            op => Some(op),
        }
    }

    fn park(
        &mut self,
        to: ReplyTo,
        partition: PartitionId,
        claim: TransactionClaim,
        op: Box<Op>,
    ) -> Option<Op> {
        let Op::Append { deadline, records, .. } = &*op else { return Some(*op) };
        let producer =
            batch::parse_header(records).ok().and_then(|header| header.transactional().zip(header.producer));
        let (Some((producer, batch)), Some(slot)) = (producer, self.slot(partition)) else {
            return Some(*op);
        };
        let (replica, all) = (&mut self.partitions[slot], &mut self.unverified);
        // A verification must not outlast the marker, which a copy drops.
        if replica.check_writable().is_err() {
            return Some(*op);
        }
        if !replica.needs_verification(producer) && !all.numbers.contains_key(&(partition, producer)) {
            return Some(*op);
        }
        replica.on_unverified(batch, claim.adds);
        if all.bytes >= BYTES_MAX {
            self.refuse_as_overloaded(to);
            return None;
        }
        all.last_number += 1;
        let number = *all.numbers.entry((partition, producer)).or_insert(all.last_number);
        let parked = all.by_number.entry(number).or_insert_with(|| {
            let request = Verification { number, claim: claim.clone(), producer, partition };
            all.requests.push(request.clone());
            self.timers.set(ReplicasTimer::Verification(number), self.now + RETRY);
            let deadline = (self.now + WAIT_MAX).min(*deadline);
            ParkedAppends { request, epoch: replica.leads(), deadline, bytes: 0, appends: VecDeque::new() }
        });
        let bytes = OVERHEAD_BYTES + claim.id.len() + records.len();
        parked.bytes += bytes;
        all.bytes += bytes;
        parked.appends.push_back((to, Op::InTransaction(claim, op)));
        None
    }

    fn unpark(&mut self, number: u64) -> VecDeque<(ReplyTo, Op)> {
        let parked = self.unverified.by_number.remove(&number).expect("the caller found it");
        self.unverified.numbers.remove(&(parked.request.partition, parked.request.producer));
        self.unverified.bytes -= parked.bytes;
        self.timers.cancel(ReplicasTimer::Verification(number));
        parked.appends
    }

    /// Applies the coordinator's answer on whether a partition belongs to a producer's transaction. Returns the appends
    /// that waited for this answer. The caller must run them again, in order.
    pub fn on_verified(
        &mut self,
        number: u64,
        verdict: Result<CoordinatorStamp, PartitionError>,
    ) -> Option<(PartitionId, VecDeque<(ReplyTo, Op)>)> {
        let parked = self.unverified.by_number.get(&number)?;
        let Verification { partition, producer, .. } = parked.request;
        let slot = self.slot(partition).filter(|&slot| self.partitions[slot].leads() == parked.epoch)?;
        if verdict.is_ok_and(|stamp| !self.partitions[slot].on_verified(producer, stamp)) {
            return None;
        }
        let mut appends = self.unpark(number);
        // Later batches are verified again, because the producer may have added the partition since.
        if let Err(error) = verdict
            && let Some((to, _)) = appends.pop_front()
        {
            self.refuse_append(to, error);
        }
        Some((partition, appends))
    }

    /// Handles a verification request that the coordinator has not answered in time. The request is sent again, unless
    /// the waiting appends have timed out or leadership was lost. In those cases the appends fail.
    pub(super) fn on_verification_overdue(&mut self, number: u64) {
        let parked = &self.unverified.by_number[&number];
        let error = if self.is_lease_over() || self.leading_epoch(parked.request.partition) != parked.epoch {
            PartitionError::NotLeader
        } else if parked.deadline <= self.now {
            PartitionError::TimedOut
        } else {
            self.unverified.requests.push(parked.request.clone());
            return self.timers.set(ReplicasTimer::Verification(number), self.now + RETRY);
        };
        self.unpark(number).into_iter().for_each(|(to, _)| self.refuse_append(to, error));
    }

    fn refuse_append(&mut self, to: ReplyTo, error: PartitionError) {
        self.stats.appends_refused += 1;
        self.answer(to, Answer::Appended(Err(error)));
    }

    /// Runs an [`Op::WriteTransactional`]. A duplicate transaction marker is not appended. Even then, the answer waits
    /// until the high watermark reaches the current log end, because the original marker may not be committed yet.
    pub(super) fn write_transactional(
        &mut self,
        slot: Slot,
        options: AppendOptions,
        epoch: LeaderEpoch,
        writes: &[Write],
    ) {
        let base = self.partitions[slot].log_end();
        let is_decided = |write: &Write| matches!(write, Write::End(EndTransactionRequest::Decided(..)));
        let outcome = match self.partitions[slot].check_writable() {
            Ok(()) => writes.iter().try_for_each(|write| self.write_one(slot, epoch, write)),
            // A copy has no record of the transaction, and its coordinator would repeat a refused marker for ever.
            Err(PartitionError::ReadOnly) if writes.iter().all(is_decided) => {
                self.partitions[slot].check_epoch(Some(epoch))
            }
            refused => refused,
        };
        match outcome {
            Ok(()) => self.acknowledge(slot, options, base, self.partitions[slot].log_end()),
            Err(error) => self.refuse_append(options.to, error),
        }
        self.settle(slot);
    }

    pub(super) fn write_one(
        &mut self,
        slot: Slot,
        epoch: LeaderEpoch,
        write: &Write,
    ) -> Result<(), PartitionError> {
        let partition = &mut self.partitions[slot];
        partition.check_epoch(Some(epoch))?;
        if partition.is_under_min() {
            return Err(PartitionError::NotEnoughReplicas);
        }
        match write {
            Write::Records(stamp, batch) => {
                let header = batch::parse_header(batch)?;
                if header.len > self.batch_bytes_max {
                    return Err(PartitionError::BatchTooLarge);
                }
                if !header.transactional().is_some_and(|producer| partition.on_verified(producer, *stamp)) {
                    return Err(PartitionError::NotInTransaction);
                }
                partition.check_transaction(&header)?;
                self.put(slot, epoch, &header, batch)
            }
            Write::End(ending) => {
                let Some((producer, marker)) = partition.marker_for(*ending)? else { return Ok(()) };
                let batch = marker.batch(producer, self.wall_ms());
                self.put(slot, epoch, &batch::parse_header(&batch)?, &batch)?;
                self.partitions[slot].on_marked(*ending);
                self.arm_producers(slot);
                Ok(())
            }
        }
    }

    /// Updates the replica's transaction state for a batch that was just appended at offset `base`.
    #[inline]
    pub fn note_transactional(&mut self, slot: Slot, header: &BatchHeader, base: Offset, batch: &[u8]) {
        if let Some(entry) = Entry::of(header, base, batch) {
            self.partitions[slot].record_transactional(entry, self.storage.compacted_before(slot));
        }
    }
}
