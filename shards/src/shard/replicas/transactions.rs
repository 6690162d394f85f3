//! Holds transactional appends until their coordinator has verified them.
//!
//! The shard queues a transaction's first batch, and asks the coordinator whether the partition belongs to the
//! transaction. The producer's later batches queue behind the first to keep their order. The wait ends when the
//! coordinator confirms or refuses, the deadline passes, or leadership is lost.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::core::{ReplicaCore, ReplicasTimer};
use crate::batch;
use crate::ids::{LeaderEpoch, PartitionId};
use crate::mail::{Op, PartitionError, ReplyTo};
use crate::time::Instant;
use crate::transaction::{CoordinatorStamp, Producer, TransactionClaim, Verification};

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
    requests: Vec<Verification>,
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

    /// Returns the requests that are to be sent to the control core, if there are any.
    pub fn take_requests(&mut self) -> Option<Vec<Verification>> {
        (!self.requests.is_empty()).then(|| std::mem::take(&mut self.requests))
    }

    /// Returns the operation if it can run now. A transactional append may have to wait until the coordinator confirms
    /// that the partition belongs to the transaction. Such an append is queued, and the result is `None`.
    #[inline]
    pub fn verify(
        &mut self,
        core: &mut ReplicaCore,
        to: ReplyTo,
        partition: PartitionId,
        op: Op,
    ) -> Option<Op> {
        match op {
            Op::InTransaction(claim, op) => self.park(core, to, partition, claim, op),
            op => Some(op),
        }
    }

    fn park(
        &mut self,
        core: &mut ReplicaCore,
        to: ReplyTo,
        partition: PartitionId,
        claim: TransactionClaim,
        op: Box<Op>,
    ) -> Option<Op> {
        let Op::Append { deadline, records, .. } = &*op else { return Some(*op) };
        let producer =
            batch::parse_header(records).ok().and_then(|header| header.transactional().zip(header.producer));
        let (Some((producer, batch)), Some(slot)) = (producer, core.slot(partition)) else {
            return Some(*op);
        };
        let replica = &mut core.partitions[slot];
        // A verification must not outlast the marker, which a copy drops.
        if replica.check_writable().is_err() {
            return Some(*op);
        }
        if !replica.needs_verification(producer) && !self.numbers.contains_key(&(partition, producer)) {
            return Some(*op);
        }
        replica.on_unverified(batch, claim.adds);
        if self.bytes >= BYTES_MAX {
            core.refuse_as_overloaded(to);
            return None;
        }
        self.last_number += 1;
        let number = *self.numbers.entry((partition, producer)).or_insert(self.last_number);
        let parked = self.by_number.entry(number).or_insert_with(|| {
            let request = Verification { number, claim: claim.clone(), producer, partition };
            self.requests.push(request.clone());
            core.timers.set(ReplicasTimer::Verification(number), core.now + RETRY);
            let deadline = (core.now + WAIT_MAX).min(*deadline);
            ParkedAppends { request, epoch: replica.leads(), deadline, bytes: 0, appends: VecDeque::new() }
        });
        let bytes = OVERHEAD_BYTES + claim.id.len() + records.len();
        parked.bytes += bytes;
        self.bytes += bytes;
        parked.appends.push_back((to, Op::InTransaction(claim, op)));
        None
    }

    fn unpark(&mut self, core: &mut ReplicaCore, number: u64) -> VecDeque<(ReplyTo, Op)> {
        let parked = self.by_number.remove(&number).expect("the caller found it");
        self.numbers.remove(&(parked.request.partition, parked.request.producer));
        self.bytes -= parked.bytes;
        core.timers.cancel(ReplicasTimer::Verification(number));
        assert_eq!(self.numbers.len(), self.by_number.len(), "each waiting producer has one number");
        parked.appends
    }

    /// Applies the coordinator's answer on whether a partition belongs to a producer's transaction. Returns the appends
    /// that waited for this answer. The caller must run them again, in order.
    pub fn on_verified(
        &mut self,
        core: &mut ReplicaCore,
        number: u64,
        verdict: Result<CoordinatorStamp, PartitionError>,
    ) -> Option<(PartitionId, VecDeque<(ReplyTo, Op)>)> {
        let parked = self.by_number.get(&number)?;
        let Verification { partition, producer, .. } = parked.request;
        let slot = core.slot(partition).filter(|&slot| core.partitions[slot].leads() == parked.epoch)?;
        if verdict.is_ok_and(|stamp| !core.partitions[slot].on_verified(producer, stamp)) {
            return None;
        }
        let mut appends = self.unpark(core, number);
        // Later batches are verified again, because the producer may have added the partition since.
        if let Err(error) = verdict
            && let Some((to, _)) = appends.pop_front()
        {
            core.refuse_append(to, error);
        }
        Some((partition, appends))
    }

    /// Handles a verification request that the coordinator has not answered in time. The request is sent again, unless
    /// the waiting appends have timed out or leadership was lost. In those cases the appends fail.
    pub fn on_overdue(&mut self, core: &mut ReplicaCore, number: u64) {
        let parked = &self.by_number[&number];
        let error = if core.is_lease_over() || core.leading_epoch(parked.request.partition) != parked.epoch {
            PartitionError::NotLeader
        } else if parked.deadline <= core.now {
            PartitionError::TimedOut
        } else {
            self.requests.push(parked.request.clone());
            return core.timers.set(ReplicasTimer::Verification(number), core.now + RETRY);
        };
        self.unpark(core, number).into_iter().for_each(|(to, _)| core.refuse_append(to, error));
    }
}
