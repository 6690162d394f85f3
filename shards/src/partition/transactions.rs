//! Computes a replica's last stable offset, and decides which transactional batches and markers a leader accepts. This
//! module does no I/O.
//!
//! A batch may open a transaction only after the coordinator confirms that the partition belongs to the transaction.
//! The coordinator thus knows every open transaction, and will end it with a commit or abort marker.
//!
//! The coordinator's messages are valid for one leader epoch only. They carry logical timestamps ([`CoordinatorStamp`]), so that a
//! delayed message cannot reopen an ended transaction or end the next one.

use std::collections::BTreeMap;

use super::{Partition, PartitionRole};
use crate::batch::{BatchHeader, BatchProducer};
use crate::ids::{Offset, ProducerId};
use crate::mail::PartitionError;
use crate::time::Instant;
use crate::transaction::ledger::{Entry, FENCES_MAX, Ledger, ProducerFence};
use crate::transaction::marker::TxnMarker;
use crate::transaction::{ActiveProducer, CoordinatorStamp, EndTransactionRequest, Outcome, Producer};

impl Partition {
    /// Returns the log's transaction state, or `None` if it never had a transaction.
    pub fn ledger(&self) -> Option<&Ledger> {
        self.ledger.as_deref()
    }

    /// Returns the last stable offset (LSO): all transactions that begin before it have ended.
    /// `log_start <= last_stable <= high_watermark`.
    #[inline]
    pub fn last_stable(&self) -> Offset {
        let first = self.ledger().and_then(|ledger| ledger.first_unstable(self.high_watermark));
        first.map_or(self.high_watermark, |first| first.max(self.log_start).min(self.high_watermark))
    }

    /// Returns the offset below which this replica has seen the end of every transaction.
    pub(crate) fn decided_end(&self) -> Offset {
        self.last_stable().min(self.derived_end.unwrap_or(self.ends.log))
    }

    /// Whether the ISR has all replicas of the partition.
    pub fn is_fully_replicated(&self) -> bool {
        self.is_fully_replicated
    }

    /// Registers a transactional batch that was appended. Also forgets the aborted transactions that ended before the
    /// offset `compacted`, because compaction has removed their records.
    pub fn record_transactional(&mut self, entry: Entry, compacted: Offset) {
        if self.derived_end.is_some() {
            return;
        }
        let settled = self.settled();
        let ledger = self.ledger.get_or_insert_default();
        ledger.record(entry, settled);
        ledger.forget_before(compacted);
    }

    /// Forgets the aborted transactions whose records were deleted. An open one stays if its marker is sure to come.
    pub(super) fn trim_ledger(&mut self) {
        self.ledger.iter_mut().for_each(|ledger| ledger.forget_before(self.log_start));
        self.forget_deleted_transactions();
    }

    /// Forgets the fencing state (the last transaction marker) of each producer that has been idle for the
    /// expiry time, by default [`super::producers::EXPIRY`].
    pub fn expire_fences(&mut self, wall_ms: i64) {
        self.forget_fences(wall_ms.saturating_sub_unsigned(self.producer_expiry.as_secs() * 1000));
    }

    fn fence(&self, id: ProducerId) -> Option<&ProducerFence> {
        self.ledger()?.fences.get(&id)
    }

    fn is_fenced(&self, producer: Producer) -> bool {
        self.fence(producer.id).is_some_and(|fence| producer.epoch < fence.epoch)
    }

    /// Returns the producer id and epoch under which the producer's open transaction began, or `None` if none is open.
    fn open_transaction(&self, id: ProducerId) -> Option<Producer> {
        Some(Producer { id, epoch: self.ledger()?.open().get(&id)?.epoch })
    }

    /// Whether the leader must ask the coordinator before it can accept or refuse a transactional batch of `producer`.
    pub fn needs_verification(&self, producer: Producer) -> bool {
        self.leader().is_ok_and(|leader| leader.verified.get(&producer.id) != Some(&producer.epoch))
            && self.open_transaction(producer.id) != Some(producer)
            && !self.is_fenced(producer)
    }

    /// Requires an unknown producer to start at sequence 0. Call this when `batch` must wait for the coordinator's
    /// verification. Otherwise, if `batch` fails, the producer's next batch could be accepted out of order.
    ///
    /// Applies only if `batch` has sequence 0 or `begins_at_zero` is set (KIP-890).
    pub fn on_unverified(&mut self, batch: BatchProducer, begins_at_zero: bool) {
        if let PartitionRole::Leader(leader) = &mut self.role
            && (begins_at_zero || batch.base_sequence.0 == 0)
            && !self.producers.knows(batch.id)
        {
            if leader.starting.len() >= FENCES_MAX {
                leader.starting.pop_first();
            }
            leader.starting.insert(batch.id, batch.epoch);
        }
    }

    fn skips_first_batch(&self, batch: BatchProducer) -> bool {
        batch.base_sequence.0 != 0
            && !self.producers.knows(batch.id)
            && self.leader().is_ok_and(|leader| leader.starting.get(&batch.id) == Some(&batch.epoch))
    }

    /// Checks a new batch against its producer's transaction.
    ///
    /// # Errors
    /// - [`PartitionError::InvalidProducerEpoch`] if a commit or abort marker has fenced the producer
    /// - [`PartitionError::OutOfOrderSequence`] if a new producer must begin at sequence 0 and this batch does not
    /// - [`PartitionError::NotInTransaction`] if the batch is not part of the producer's open transaction, or would
    ///   open a transaction that the coordinator has not verified
    /// - [`PartitionError::NotLeader`] if this log lacks the marker of the producer's previous transaction
    #[inline]
    pub fn check_transaction(&self, header: &BatchHeader) -> Result<(), PartitionError> {
        let open = header.producer.and_then(|producer| self.open_transaction(producer.id));
        match (header.transactional(), open) {
            (None, None) => Ok(()),
            (Some(producer), _) if self.is_fenced(producer) => Err(PartitionError::InvalidProducerEpoch),
            (Some(producer), Some(open)) if producer == open => Ok(()),
            (Some(_), None) if header.producer.is_some_and(|batch| self.skips_first_batch(batch)) => {
                Err(PartitionError::OutOfOrderSequence)
            }
            (Some(producer), None) if !self.needs_verification(producer) => Ok(()),
            // The coordinator verifies a new epoch only after the old one's marker, which a successor has then taken.
            (Some(producer), Some(_)) if !self.needs_verification(producer) => Err(PartitionError::NotLeader),
            _ => Err(PartitionError::NotInTransaction),
        }
    }

    /// Refuses a transactional batch with sequence numbers from before its producer's last marker (rule R70).
    ///
    /// A client that drops a batch when it aborts may give those numbers to other records. Taken for a repeat, these would
    /// be acknowledged and never stored.
    pub(super) fn check_sequence_in_transaction(&self, header: &BatchHeader) -> Result<(), PartitionError> {
        let (Some(batch), Some(ledger)) = (header.transactional().and(header.producer), self.ledger()) else {
            return Ok(());
        };
        let begun = ledger.open().get(&batch.id).map_or(self.ends.log, |open| open.first);
        match self.producers.reuses_sequence(batch, begun) {
            true => Err(PartitionError::SequenceBeforeMarker),
            false => Ok(()),
        }
    }

    /// Returns the coordinator's logical timestamp for the producer's last commit or abort marker.
    ///
    /// The log does not store the timestamp's `serial`. That field is 0 unless the marker was appended in the current
    /// leader epoch.
    fn last_stamp(&self, id: ProducerId) -> CoordinatorStamp {
        let own = self.leader().ok().and_then(|leader| leader.marked.get(&id).copied());
        let stored = self
            .fence(id)
            .map(|fence| CoordinatorStamp { coordinator_epoch: fence.coordinator_epoch, serial: 0 });
        own.or(stored).unwrap_or_default()
    }

    /// Allows `producer` to open a transaction on this partition, as confirmed by the coordinator at logical time
    /// `stamp`.
    ///
    /// Returns whether the confirmation is newer than the producer's last commit or abort marker. A stale confirmation
    /// is ignored. The caller must have requested the confirmation in the current leader epoch.
    pub fn on_verified(&mut self, producer: Producer, stamp: CoordinatorStamp) -> bool {
        let is_current = stamp > self.last_stamp(producer.id);
        if is_current && let PartitionRole::Leader(leader) = &mut self.role {
            leader.verified.insert(producer.id, producer.epoch);
        }
        is_current
    }

    /// Returns the commit or abort marker to write for a request to end a transaction. Returns `None` if the log
    /// already has that marker.
    ///
    /// # Errors
    /// Fails if the coordinator is fenced, or if an operator aborts a transaction that is not open.
    pub fn marker_for(
        &self,
        ending: EndTransactionRequest,
    ) -> Result<Option<(Producer, TxnMarker)>, PartitionError> {
        match ending {
            EndTransactionRequest::Decided(producer, outcome, stamp) => {
                let (last, coordinator_epoch) = (self.last_stamp(producer.id), stamp.coordinator_epoch);
                if coordinator_epoch < last.coordinator_epoch {
                    return Err(PartitionError::FencedCoordinator);
                }
                Ok((stamp > last).then_some((producer, TxnMarker { outcome, coordinator_epoch })))
            }
            EndTransactionRequest::Forced(producer) => {
                if self.open_transaction(producer.id).ok_or(PartitionError::NotInTransaction)? != producer {
                    return Err(PartitionError::InvalidProducerEpoch);
                }
                let CoordinatorStamp { coordinator_epoch, .. } = self.last_stamp(producer.id);
                Ok(Some((producer, TxnMarker { outcome: Outcome::Abort, coordinator_epoch })))
            }
        }
    }

    /// Records that the leader has appended a commit or abort marker. The producer's next transaction needs a new
    /// verification.
    pub fn on_marked(&mut self, ending: EndTransactionRequest) {
        let (PartitionRole::Leader(leader), Some(ledger)) = (&mut self.role, &self.ledger) else { return };
        let (EndTransactionRequest::Decided(producer, ..) | EndTransactionRequest::Forced(producer)) = ending;
        leader.verified.remove(&producer.id);
        leader.starting.remove(&producer.id);
        if let EndTransactionRequest::Decided(.., stamp) = ending {
            leader.marked.insert(producer.id, stamp);
        }
        if leader.marked.len() > 2 * FENCES_MAX {
            leader.marked.retain(|id, _| ledger.fences.contains_key(id));
        }
    }

    /// Returns the idempotent and transactional producers, ordered by id. `wall_ms` is the wall-clock time that
    /// corresponds to `now`.
    pub fn active_producers(&self, now: Instant, wall_ms: i64) -> Vec<ActiveProducer> {
        let blank = |id, epoch| ActiveProducer {
            producer: Producer { id, epoch },
            last_sequence: None,
            last_ms: -1,
            coordinator_epoch: None,
            open_since: None,
        };
        let mut all = BTreeMap::new();
        for (id, epoch, last, at) in self.producers.last_batches() {
            let last_ms = wall_ms.saturating_sub(i64::try_from((now - at).as_millis()).unwrap_or(0));
            all.insert(id, ActiveProducer { last_sequence: Some(last), last_ms, ..blank(id, epoch) });
        }
        for (&id, fence) in self.ledger.iter().flat_map(|ledger| &ledger.fences) {
            let active = all.entry(id).or_insert_with(|| blank(id, fence.epoch));
            if active.producer.epoch < fence.epoch {
                *active = blank(id, fence.epoch);
            }
            active.last_ms = active.last_ms.max(fence.timestamp_ms);
            active.coordinator_epoch = Some(fence.coordinator_epoch);
        }
        for (&id, begun) in self.ledger.iter().flat_map(|ledger| ledger.open()) {
            let active = all.entry(id).or_insert_with(|| blank(id, begun.epoch));
            (active.producer.epoch, active.open_since) = (begun.epoch, Some(begun.first));
        }
        all.into_values().collect()
    }
}
