//! Validates what clients and coordinators append to a leader's log, and writes it there.

use bytes::Bytes;

use super::acknowledgements::{Acknowledgements, AppendOptions};
use super::core::{ReplicaCore, refused};
use super::fairness::WriterFlow;
use super::floor::FullFollowers;
use super::pacing::Pacing;
use super::producers::ProducerBudget;
use super::tracer::TraceCandidate;
use crate::batch::{self, BatchHeader, DecompressionExcess, Intake, Limits};
use crate::ids::{LeaderEpoch, Offset, PartitionId};
use crate::log::Slot;
use crate::log::journal::Urgency;
use crate::mail::{Acks, Answer, Durability, PartitionError};
use crate::partition::Admission;
use crate::time::Instant;
use crate::transaction::{EndTransactionRequest, Write};

/// What the client protocol asks of an append, beyond the partition's own rules.
#[derive(Clone, Copy)]
pub struct AppendRules<'a> {
    /// Returns a partition's limit on how far record timestamps may lie in the future.
    pub timestamp_ahead_ms_max: &'a dyn Fn(PartitionId) -> i64,
    /// Whether an earlier batch of the producer has to be in the log (rule R74).
    pub follows_batch: bool,
}

/// Guards against decompression bombs. After 32 MiB beyond a compression ratio of 256:1 in one turn of the loop, appends
/// that need decompression are refused until the next turn.
#[derive(Default)]
pub(super) struct DecompressionBudget {
    excess: DecompressionExcess,
    /// The start of this turn, and the excess by then.
    before: (Instant, DecompressionExcess),
}

impl DecompressionBudget {
    fn is_spent(&mut self, now: Instant) -> bool {
        if self.before.0 != now {
            self.before = (now, self.excess);
        }
        self.excess.is_too_large(self.before.1)
    }
}

/// The jobs that an append passes through.
pub(super) struct Appender<'a> {
    pub core: &'a mut ReplicaCore,
    pub pacing: &'a mut Pacing,
    pub acknowledgements: &'a mut Acknowledgements,
    pub producer_budget: &'a mut ProducerBudget,
    pub full_followers: &'a mut FullFollowers,
    pub decompression: &'a mut DecompressionBudget,
}

impl Appender<'_> {
    pub fn append(&mut self, slot: Slot, options: AppendOptions, records: &Bytes, rules: AppendRules<'_>) {
        match self.validate_and_append(slot, options.acks, records, rules) {
            Ok((base_offset, end)) => {
                self.pacing.on_appended(
                    self.core,
                    WriterFlow::of(options.to, self.core.partitions[slot].id),
                    slot,
                    records.len(),
                );
                if self.core.tracer.is_due(self.core.now) {
                    let (partition, bytes) = (self.core.partitions[slot].id, records.len());
                    self.core
                        .tracer
                        .begin(self.core.now, TraceCandidate { to: options.to, slot, partition, end, bytes });
                }
                self.acknowledgements.acknowledge(self.core, self.pacing, slot, options, base_offset, end);
                self.acknowledgements.answer_committed(self.core, self.pacing, slot);
            }
            Err(error) => {
                self.core.stats.appends_refused += 1;
                // Batches that were appended before the error stay in the log, so the followers must get them.
                self.core.notify_followers(slot);
                self.core.answer(options.to, Answer::Appended(Err(error)));
            }
        }
    }

    /// Appends the batches to the log, unless they are duplicates. Returns their base offset and end offset.
    fn validate_and_append(
        &mut self,
        slot: Slot,
        acks: Acks,
        records: &Bytes,
        rules: AppendRules<'_>,
    ) -> Result<(Offset, Offset), PartitionError> {
        let partition = &self.core.partitions[slot];
        partition.check_writable()?;
        let batch_bytes_max = partition.config().batch_bytes_max.min(self.core.batch_bytes_max);
        let limits = Limits { batch_bytes_max, keys_required: partition.config().log.compact };
        let mut rewritten = Vec::new();
        let intake = partition.config().intake;
        if self.decompression.is_spent(self.core.now)
            && DecompressionExcess::may_grow_by(records, limits.keys_required || intake != Intake::default())
        {
            self.core.stats.appends_overloaded += 1;
            return Err(PartitionError::Overloaded);
        }
        let mut batches = batch::validate_counted(records, limits, &mut self.decompression.excess)?;
        if intake != Intake::default() {
            batches = intake.apply(
                &batches,
                self.core.wall_ms(),
                batch_bytes_max,
                &mut self.decompression.excess,
                &mut rewritten,
            )?;
        }
        // Few records are ahead of this node's clock, so the topic's limit is rarely looked up.
        let ahead_ms = batches.max_timestamp_ms().saturating_sub(self.core.wall_ms());
        if ahead_ms > 0 && ahead_ms > (rules.timestamp_ahead_ms_max)(partition.id) {
            return Err(PartitionError::InvalidTimestamp);
        }
        let epoch = match partition.admit(&batches, acks == Acks::All)? {
            Admission::Duplicate { base_offset, end } => return Ok((base_offset, end)),
            Admission::New { epoch } => epoch,
        };
        if let Some(producer) = batches.idempotent().and_then(|header| header.producer) {
            if rules.follows_batch && !partition.knows_producer(producer.id) {
                return Err(PartitionError::BehindRefusal);
            }
            self.core.arm_producers(slot);
        }
        super::floor::check_cluster(self.core, slot)?;
        self.full_followers.check_floor(self.core, slot)?;
        let base_offset = self.core.partitions[slot].log_end();
        for (header, bytes) in batches.iter() {
            // After an error, the batches before this one stay in the log, as if their answer had been
            // lost. An idempotent producer sends one batch at a time, so nothing is duplicated for it.
            self.append_batch(slot, epoch, header, bytes)?;
        }
        Ok((base_offset, self.core.partitions[slot].log_end()))
    }

    /// Appends one accepted batch to the leader's log.
    #[inline]
    pub fn append_batch(
        &mut self,
        slot: Slot,
        epoch: LeaderEpoch,
        header: &BatchHeader,
        bytes: &[u8],
    ) -> Result<(), PartitionError> {
        let partition = &mut self.core.partitions[slot];
        assert!(partition.is_leader(), "only a leader appends the batches of clients");
        // Such a batch could never be committed, and would hold up all that follow it.
        if header.len > batch::COPIED_BYTES_MAX && partition.has_other_replicas {
            return Err(PartitionError::BatchTooLarge);
        }
        let base = partition.log_end();
        // A lost marker leaves its transaction hanging, so it does not wait for the flush interval.
        let urgency =
            if header.attributes.is_control() { Urgency::Sync } else { urgency(partition.durability()) };
        if partition.compares {
            self.core.storage.appending(|it| {
                it.mark_committed(self.core.now, slot, partition.high_watermark(), bytes.len())
            });
        }
        let marker = self
            .core
            .storage
            .appending(|it| it.append(self.core.now, slot, base, epoch, header, bytes, urgency))
            .map_err(refused)?;
        partition.appended(self.core.now, header, base);
        let end = partition.log_end();
        let copies = partition.in_sync().map_or(1, |in_sync| in_sync.replicas());
        self.core.usage.charge(self.core.now, Some(partition.id), bytes.len() * copies);
        if header.producer.is_some() {
            self.core.note_transactional(slot, header, base, bytes);
            self.producer_budget.count(self.core, slot);
        }
        self.core.stats.records_appended += u64::from(header.records);
        self.core.stats.batches_appended += 1;
        self.core.stats.bytes_appended += u64::from(header.len);
        self.core.partitions.note_flushing(marker, slot, end);
        Ok(())
    }

    /// Runs an `Op::WriteTransactional`. A duplicate transaction marker is not appended. Even then, the answer waits
    /// until the high watermark reaches the current log end, because the original marker may not be committed yet.
    pub fn write_transactional(
        &mut self,
        slot: Slot,
        options: AppendOptions,
        epoch: LeaderEpoch,
        writes: &[Write],
    ) {
        let base = self.core.partitions[slot].log_end();
        let is_decided = |write: &Write| matches!(write, Write::End(EndTransactionRequest::Decided(..)));
        let outcome = match self.core.partitions[slot].check_writable() {
            Ok(()) => writes.iter().try_for_each(|write| self.append_transactional(slot, epoch, write)),
            // A copy has no record of the transaction, and its coordinator would repeat a refused marker for ever.
            Err(PartitionError::ReadOnly) if writes.iter().all(is_decided) => {
                self.core.partitions[slot].check_epoch(Some(epoch))
            }
            refused => refused,
        };
        match outcome {
            Ok(()) => self.acknowledgements.acknowledge(
                self.core,
                self.pacing,
                slot,
                options,
                base,
                self.core.partitions[slot].log_end(),
            ),
            Err(error) => self.core.refuse_append(options.to, error),
        }
        self.acknowledgements.answer_committed(self.core, self.pacing, slot);
    }

    pub fn append_transactional(
        &mut self,
        slot: Slot,
        epoch: LeaderEpoch,
        write: &Write,
    ) -> Result<(), PartitionError> {
        let partition = &mut self.core.partitions[slot];
        partition.check_epoch(Some(epoch))?;
        if partition.is_under_min() {
            return Err(PartitionError::NotEnoughReplicas);
        }
        match write {
            Write::Records(stamp, batch) => {
                let header = batch::parse_header(batch)?;
                if header.len > self.core.batch_bytes_max {
                    return Err(PartitionError::BatchTooLarge);
                }
                if !header.transactional().is_some_and(|producer| partition.on_verified(producer, *stamp)) {
                    return Err(PartitionError::NotInTransaction);
                }
                partition.check_transaction(&header)?;
                self.append_batch(slot, epoch, &header, batch)
            }
            Write::End(ending) => {
                let Some((producer, marker)) = partition.marker_for(*ending)? else { return Ok(()) };
                let batch = marker.batch(producer, self.core.wall_ms());
                self.append_batch(slot, epoch, &batch::parse_header(&batch)?, &batch)?;
                self.core.partitions[slot].on_marked(*ending);
                self.core.arm_producers(slot);
                Ok(())
            }
        }
    }
}

/// Returns how soon the journal must flush the records of a partition.
pub fn urgency(durability: Durability) -> Urgency {
    match durability {
        Durability::Fsync => Urgency::Sync,
        Durability::Replicated => Urgency::Lazy,
    }
}
