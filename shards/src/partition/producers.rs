//! The idempotent producer state of one partition, used to detect duplicate and out-of-order batches.
//!
//! This module does no I/O. It reads only batch headers, never records. The partition's shard owns the state. A
//! checkpoint saves the state, and recovery replays the batches after the checkpoint.
//!
//! An undo log makes it possible to roll the state back when the log is truncated. For each batch that can still be
//! truncated, the undo log keeps the producer's state from before that batch.
//!
//! The rules are those of KIP-98, KIP-360 and Apache Kafka's `ProducerStateManager`. Kafka has no undo log, and instead
//! rereads the log after a truncation.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use crate::batch::{BatchHeader, BatchProducer};
use crate::ids::{Offset, ProducerEpoch, ProducerId, Sequence};
use crate::log::checkpoint::{ProducedBatch, ProducerState, Superseded};
use crate::mail::PartitionError;
use crate::time::Instant;

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::SequenceCheck as Check;

/// Number of recent batches remembered per producer, so that their retries are recognised as duplicates. A client has
/// at most this many batches in flight.
pub const BATCHES_KEPT: usize = 5;
/// Idle time after which a producer's state expires.
pub const EXPIRY: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum number of producers tracked per partition. When the limit is exceeded, the producer that has been idle the
/// longest is evicted, unless it has an open transaction.
pub const PRODUCERS_MAX: usize = 10_000;
/// Maximum number of batches whose effect on the idempotent producer state can be undone, at about 120 bytes each.
///
/// After a longer truncation, the partition may know only a producer's next sequence number, not its recent batches.
pub const UNDO_MAX: usize = 1_024;

/// The granularity of idle times. It is coarse so that a busy producer's entry in the `by_last_activity` index is not
/// updated on every batch.
const IDLE_GRANULARITY: Duration = Duration::from_secs(1);

/// The memory that a producer takes in both indexes and in a checkpoint, if it has sent one batch.
const ENTRY_BYTES: usize = 160;
/// The further memory that a producer takes from its second batch on.
const HISTORY_BYTES: usize = 160;
/// The memory that one entry of the undo log takes.
pub(crate) const UNDO_BYTES: usize = size_of::<ProducerUndo>();

/// The result of checking a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SequenceCheck {
    /// The batch is new and can be appended.
    New,
    /// The log already holds the batch, at `base_offset`. The batch must not be
    /// appended again, but its producer gets the same answer as the first time.
    Duplicate {
        /// The base offset that the batch got when it was first appended.
        base_offset: Offset,
    },
}

/// The epochs and recent sequence numbers of one partition's idempotent producers.
#[derive(Debug)]
pub struct Producers {
    // This map is ordered and not hashed, because clients choose the ids that they send.
    by_id: BTreeMap<ProducerId, StoredProducer>,
    /// The number of entries that are `StoredProducer::Several`.
    several: usize,
    /// All producers, ordered by the time of their last activity (`ProducerSequences::noted`), oldest first.
    by_last_activity: BTreeSet<(Instant, ProducerId)>,
    /// When the last unknown producer came.
    last_added: Instant,
    /// The undo log: the producer state before each recent batch, in offset order.
    undo: VecDeque<ProducerUndo>,
    producers_max: usize,
}

/// The state of a producer before the batch at `base_offset`. `before` is `None` if the producer was unknown.
#[derive(Clone, Copy, Debug)]
struct ProducerUndo {
    base_offset: Offset,
    id: ProducerId,
    before: Option<ProducerSequences>,
}

/// A [`ProducerSequences`] as it is stored. Most short-lived producers send a partition one batch, and so take little memory.
#[derive(Debug)]
enum StoredProducer {
    Single { epoch: ProducerEpoch, noted: Instant, batch: BatchMetadata },
    Several(Box<ProducerSequences>),
}

#[derive(Clone, Copy, Debug)]
struct ProducerSequences {
    epoch: ProducerEpoch,
    noted: Instant,
    /// The producer's most recent batches, in log order. Only `batches[..kept]` is valid, and that slice is never
    /// empty.
    batches: [BatchMetadata; BATCHES_KEPT],
    kept: usize,
}

#[derive(Clone, Copy, Default, Debug)]
struct BatchMetadata {
    first: Sequence,
    last: Sequence,
    base_offset: Offset,
}

impl Default for Producers {
    fn default() -> Self {
        Self::new(PRODUCERS_MAX)
    }
}

impl Producers {
    /// Creates an empty state that keeps at most `producers_max` producers.
    ///
    /// # Panics
    /// If `producers_max` is 0.
    pub fn new(producers_max: usize) -> Self {
        assert!(producers_max > 0, "a partition keeps at least the producer that it heard of last");
        Self {
            by_id: BTreeMap::new(),
            several: 0,
            by_last_activity: BTreeSet::new(),
            last_added: Instant::ZERO,
            undo: VecDeque::new(),
            producers_max,
        }
    }

    /// Checks whether a produced batch is new, repeated or out of order. This changes no state, because the append may
    /// still be refused for another reason. Once the batch is appended, the caller must pass it to [`Self::record`].
    ///
    /// An append from an idempotent producer always has exactly one batch ([`crate::batch::validate_produced`]), so one
    /// call checks the whole append.
    ///
    /// # Errors
    /// `InvalidProducerEpoch` if a newer epoch of the producer is known; `OutOfOrderSequence` if the batch neither
    /// follows the producer's last one nor repeats one of its last [`BATCHES_KEPT`].
    pub fn check(&self, header: &BatchHeader) -> Result<SequenceCheck, PartitionError> {
        let Some((batch, last_sequence)) = header.producer.zip(header.last_sequence()) else {
            return Ok(SequenceCheck::New);
        };
        // A producer that is unknown or forgotten may begin at any sequence number.
        let Some(known) = self.get(batch.id) else {
            return Ok(SequenceCheck::New);
        };
        if batch.epoch < known.epoch {
            return Err(PartitionError::InvalidProducerEpoch);
        }
        let expected = if batch.epoch > known.epoch {
            Sequence(0)
        } else {
            let kept = &known.batches[..known.kept];
            if let Some(same) =
                kept.iter().rev().find(|k| k.first == batch.base_sequence && k.last == last_sequence)
            {
                return Ok(SequenceCheck::Duplicate { base_offset: same.base_offset });
            }
            after(known.newest().last)
        };
        if batch.base_sequence == expected {
            Ok(SequenceCheck::New)
        } else {
            Err(PartitionError::OutOfOrderSequence)
        }
    }

    /// Whether `batch` begins at a sequence number that its producer has used below the offset `before`, in the same epoch.
    pub(super) fn reuses_sequence(&self, batch: BatchProducer, before: Offset) -> bool {
        let Some(known) = self.get(batch.id).filter(|known| known.epoch == batch.epoch) else { return false };
        let earlier = known.batches[..known.kept].iter().rev().find(|kept| kept.base_offset < before);
        // Sequence numbers wrap, so the nearer half of them counts as behind.
        let behind = |kept: &BatchMetadata| kept.last.0.wrapping_sub(batch.base_sequence.0) & i32::MAX as u32;
        earlier.is_some_and(|kept| behind(kept) < 1 << 30)
    }

    /// Updates the producer state for a batch that is in the log at `base_offset`. Unlike [`Self::check`], this does
    /// not validate the batch.
    ///
    /// The previous state is saved, so that a truncation can restore it. `settled` is the lowest offset that may still
    /// be truncated; saved states below it are discarded.
    pub fn record(&mut self, now: Instant, header: &BatchHeader, base_offset: Offset, settled: Offset) {
        self.record_sparing(now, header, base_offset, settled, |_| false);
    }

    /// Does what [`Self::record`] does, but evicts no producer for which `is_spared` is true.
    pub(super) fn record_sparing(
        &mut self,
        now: Instant,
        header: &BatchHeader,
        base_offset: Offset,
        settled: Offset,
        is_spared: impl Fn(ProducerId) -> bool,
    ) {
        let Some((BatchProducer { id, epoch, base_sequence }, last)) =
            header.producer.zip(header.last_sequence())
        else {
            return;
        };
        self.settle(settled);
        if self.undo.len() == UNDO_MAX {
            self.undo.pop_front();
        }
        let before = self.get(id);
        self.undo.push_back(ProducerUndo { base_offset, id, before });
        let mut producer = match before {
            Some(known) if now - known.noted < IDLE_GRANULARITY && known.noted >= self.last_added => known,
            Some(known) => ProducerSequences { noted: self.next_activity_time(now), ..known },
            None => {
                if self.by_id.len() >= self.producers_max
                    && let Some((_, idlest)) = self.idlest(is_spared)
                {
                    self.forget(idlest);
                }
                self.last_added = self.next_activity_time(now);
                ProducerSequences { epoch, noted: self.last_added, batches: Default::default(), kept: 0 }
            }
        };
        if producer.epoch != epoch {
            (producer.epoch, producer.kept) = (epoch, 0);
        }
        producer.push(BatchMetadata { first: base_sequence, last, base_offset });
        self.put(id, producer);
    }

    /// Returns `now`, or else the first instant after the last activity of all producers. A replay or a catch-up
    /// records many batches at one instant, and their producers must still be evicted in the order of the log.
    fn next_activity_time(&self, now: Instant) -> Instant {
        self.by_last_activity.last().map_or(now, |&(noted, _)| now.max(noted + Duration::from_nanos(1)))
    }

    fn get(&self, id: ProducerId) -> Option<ProducerSequences> {
        self.by_id.get(&id).map(StoredProducer::unpack)
    }

    fn put(&mut self, id: ProducerId, producer: ProducerSequences) {
        if let Some(StoredProducer::Several(known)) = self.by_id.get_mut(&id)
            && known.noted == producer.noted
        {
            **known = producer;
            return;
        }
        self.forget(id);
        let ProducerSequences { epoch, noted, batches: [batch, ..], kept } = producer;
        let entry = if kept > 1 {
            StoredProducer::Several(Box::new(producer))
        } else {
            StoredProducer::Single { epoch, noted, batch }
        };
        self.several += usize::from(kept > 1);
        self.by_id.insert(id, entry);
        self.by_last_activity.insert((noted, id));
    }

    pub(crate) fn forget(&mut self, id: ProducerId) {
        if let Some(entry) = self.by_id.remove(&id) {
            self.several -= usize::from(matches!(entry, StoredProducer::Several(_)));
            assert!(
                self.by_last_activity.remove(&(entry.unpack().noted, id)),
                "both maps hold the same producers"
            );
        }
    }

    /// Returns the producer that has been idle the longest, and since when. Skips those for which `is_spared` is true.
    pub(super) fn idlest(&self, is_spared: impl Fn(ProducerId) -> bool) -> Option<(Instant, ProducerId)> {
        self.by_last_activity.iter().copied().find(|&(_, id)| !is_spared(id))
    }

    /// Returns the memory that the producers take, without the undo log.
    pub(super) fn bytes(&self) -> usize {
        self.by_id.len() * ENTRY_BYTES + self.several * HISTORY_BYTES
    }

    pub(super) fn undo_bytes(&self) -> usize {
        self.undo.capacity() * UNDO_BYTES
    }

    /// Frees the undo log below `settled`, and all but its newest `entries_max` entries.
    pub(super) fn shorten_undo(&mut self, settled: Offset, entries_max: usize) {
        self.settle(settled);
        self.undo.drain(..self.undo.len().saturating_sub(entries_max));
        self.undo.shrink_to_fit();
    }

    fn settle(&mut self, settled: Offset) {
        while self.undo.front().is_some_and(|undo| undo.base_offset < settled) {
            self.undo.pop_front();
        }
    }

    pub(super) fn knows(&self, id: ProducerId) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Returns the offset of a producer's last record, if it is known.
    pub(super) fn last_offset(&self, id: ProducerId) -> Option<Offset> {
        let batch = Some(self.get(id)?.newest()).filter(|batch| !batch.is_none())?;
        Some(batch.base_offset.plus(u64::from(batch.last.0.wrapping_sub(batch.first.0) & i32::MAX as u32)))
    }

    /// Returns `(id, epoch, last sequence number, time of last batch)` for each producer. The time is accurate to one
    /// second.
    pub(super) fn last_batches(
        &self,
    ) -> impl Iterator<Item = (ProducerId, ProducerEpoch, Sequence, Instant)> {
        let all = self.by_id.iter().map(|(&id, entry)| (id, entry.unpack()));
        all.map(|(id, known)| (id, known.epoch, known.newest().last, known.noted))
    }

    /// Returns the state of all producers for a checkpoint, ordered by id.
    pub fn to_list(&self) -> Vec<ProducerState> {
        self.by_id.iter().map(|(&id, entry)| entry.unpack().state(id)).collect()
    }

    /// Returns the saved producer states that a checkpoint needs to undo truncated batches, in offset order. `settled`
    /// is the lowest offset that may still be truncated.
    pub fn superseded(&self, settled: Offset) -> Vec<Superseded> {
        let superseded = |undo: &ProducerUndo| Superseded {
            id: undo.id,
            by: undo.base_offset,
            before: undo.before.map(|producer| producer.state(undo.id)),
        };
        self.undo.iter().filter(|undo| undo.base_offset >= settled).map(superseded).collect()
    }

    /// Restores the producers from the results of [`Self::to_list`] and [`Self::superseded`].
    /// These contain no idle times, so all producers count as active at `now`, in the order of their last batches.
    pub fn from_list(now: Instant, list: &[ProducerState], superseded: &[Superseded]) -> Self {
        let mut producers = Self::default();
        let mut list: Vec<_> = list.iter().collect();
        list.sort_by_key(|state| state.batches.last().map(|batch| batch.base));
        // The newest producers of all partitions get the same time, so that none of them is the first to be evicted.
        let first = PRODUCERS_MAX.saturating_sub(list.len()) as u64;
        for (nanos, state) in (first..).zip(list) {
            producers.last_added = now + Duration::from_nanos(nanos);
            if let Some(producer) = ProducerSequences::from_state(producers.last_added, state) {
                producers.put(state.id, producer);
            }
        }
        let undo = superseded.iter().map(|Superseded { id, by, before }| ProducerUndo {
            base_offset: *by,
            id: *id,
            before: before.as_ref().and_then(|state| ProducerSequences::from_state(now, state)),
        });
        producers.undo = undo.take(UNDO_MAX).collect();
        producers
    }

    /// Rolls the producer state back after the log was truncated to `end`. Producers with no batch left in the log are
    /// forgotten.
    ///
    /// A truncation of more than [`UNDO_MAX`] batches may remove every batch that is remembered for a producer. The
    /// producer must then resume at the oldest of those batches, because a later one would leave a sequence gap. It
    /// cannot retry anything older, because it has at most `BATCHES_KEPT` batches in flight.
    pub fn cut(&mut self, end: Offset) {
        while let Some(undo) = self.undo.pop_back() {
            if undo.base_offset < end {
                self.undo.push_back(undo);
                break;
            }
            self.undo_batch(undo);
        }
        let all = self.by_id.iter().map(|(&id, entry)| (id, entry.unpack()));
        let beyond: Vec<_> = all.filter(|(_, producer)| producer.newest().base_offset >= end).collect();
        for (id, mut producer) in beyond {
            let next = producer.cut(end);
            if let Some(next) = next.filter(|next| next.first != Sequence(0) && !next.is_none())
                && let Some(before) = end.0.checked_sub(1)
                && producer.kept == 0
            {
                producer.push(BatchMetadata::placeholder_before(next.first, Offset(before)));
            }
            if producer.kept == 0 { self.forget(id) } else { self.put(id, producer) }
        }
    }

    /// Undoes the effect of one batch on its producer's state. Does nothing if the producer has expired or been
    /// evicted.
    fn undo_batch(&mut self, undo: ProducerUndo) {
        let Some(known) = self.get(undo.id) else { return };
        match undo.before {
            Some(before) => self.put(undo.id, ProducerSequences { noted: known.noted, ..before }),
            None => self.forget(undo.id),
        }
    }

    /// Expires the producers that sent nothing for [`EXPIRY`], with a precision of one second.
    pub fn expire(&mut self, now: Instant) {
        self.expire_idle(now, EXPIRY, |_| false);
    }

    pub(super) fn expire_idle(
        &mut self,
        now: Instant,
        idle: Duration,
        is_spared: impl Fn(ProducerId) -> bool,
    ) {
        while let Some((noted, id)) = self.idlest(&is_spared)
            && now - noted >= idle
        {
            self.forget(id);
        }
    }

    /// Returns the earliest time at which [`Self::expire`] may have a producer to remove.
    pub fn next_expiry(&self) -> Option<Instant> {
        self.idle_since().map(|since| since + EXPIRY)
    }

    /// Returns when the producer that has been idle the longest was last active.
    pub(super) fn idle_since(&self) -> Option<Instant> {
        self.by_last_activity.first().map(|&(noted, _)| noted)
    }

    /// Returns the number of producers that the partition tracks.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Whether the partition tracks no producer.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }
}

impl StoredProducer {
    fn unpack(&self) -> ProducerSequences {
        match *self {
            Self::Single { epoch, noted, batch } => {
                ProducerSequences { epoch, noted, batches: [batch; BATCHES_KEPT], kept: 1 }
            }
            Self::Several(ref producer) => **producer,
        }
    }
}

impl ProducerSequences {
    fn newest(&self) -> BatchMetadata {
        self.batches[self.kept - 1]
    }

    /// Restores a producer from a checkpoint. Returns `None` if `state` has no batches, and so nothing to restore.
    fn from_state(now: Instant, state: &ProducerState) -> Option<Self> {
        let mut producer = Self { epoch: state.epoch, noted: now, batches: Default::default(), kept: 0 };
        for batch in &state.batches {
            producer.push(BatchMetadata { first: batch.first, last: batch.last, base_offset: batch.base });
        }
        (producer.kept > 0).then_some(producer)
    }

    fn state(&self, id: ProducerId) -> ProducerState {
        let kept = self.batches[..self.kept].iter();
        let batches =
            kept.map(|k| ProducedBatch { first: k.first, last: k.last, base: k.base_offset }).collect();
        ProducerState { id, epoch: self.epoch, batches }
    }

    /// Removes the producer's batches at or after `end`, and returns the first removed batch.
    fn cut(&mut self, end: Offset) -> Option<BatchMetadata> {
        let mut first = None;
        while self.kept > 0 && self.batches[self.kept - 1].base_offset >= end {
            self.kept -= 1;
            first = Some(self.batches[self.kept]);
        }
        first
    }

    fn push(&mut self, batch: BatchMetadata) {
        self.kept -= usize::from(self.kept == 1 && self.batches[0].is_none());
        if self.kept == BATCHES_KEPT {
            self.batches.rotate_left(1);
            self.batches[BATCHES_KEPT - 1] = batch;
        } else {
            self.batches[self.kept] = batch;
            self.kept += 1;
        }
    }
}

impl BatchMetadata {
    /// Returns a placeholder that records only a producer's next expected sequence number. It stands in for remembered
    /// batches that were all truncated, and never matches a retried batch.
    ///
    /// A later truncation treats the placeholder like a batch at `base_offset`.
    fn placeholder_before(next: Sequence, base_offset: Offset) -> Self {
        Self { first: next, last: before(next), base_offset }
    }

    fn is_none(&self) -> bool {
        self.last == before(self.first)
    }
}

/// Returns `sequence - 1`, wrapping from 0 to `i32::MAX`.
fn before(sequence: Sequence) -> Sequence {
    Sequence(sequence.0.wrapping_sub(1) & i32::MAX as u32)
}

/// Returns `sequence + 1`, wrapping from `i32::MAX` to 0.
fn after(sequence: Sequence) -> Sequence {
    Sequence(sequence.0.wrapping_add(1) & i32::MAX as u32)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{BatchBuilder, parse_header};

    fn at(secs: u64) -> Instant {
        Instant::ZERO + Duration::from_secs(secs)
    }

    /// Returns the header of a batch of `records` records.
    fn batch(id: u64, epoch: u16, sequence: u32, records: u32) -> BatchHeader {
        let producer = BatchProducer {
            id: ProducerId(id),
            epoch: ProducerEpoch(epoch),
            base_sequence: Sequence(sequence),
        };
        let mut b = BatchBuilder::new().producer(producer);
        for _ in 0..records {
            b = b.record(0, None, Some(b"v"));
        }
        parse_header(&b.build()).unwrap()
    }

    fn append(p: &mut Producers, header: &BatchHeader, base: u64) {
        assert_eq!(p.check(header), Ok(SequenceCheck::New));
        p.record(at(0), header, Offset(base), Offset(base));
    }

    fn duplicate(base: u64) -> Result<SequenceCheck, PartitionError> {
        Ok(SequenceCheck::Duplicate { base_offset: Offset(base) })
    }

    #[test]
    fn batch_without_producer_is_always_new_and_leaves_no_state() {
        let mut p = Producers::default();
        let header = parse_header(&BatchBuilder::new().record(0, None, None).build()).unwrap();
        append(&mut p, &header, 0);
        assert!(p.is_empty());
    }

    #[test]
    fn unknown_producer_may_begin_at_any_sequence() {
        let mut p = Producers::default();
        append(&mut p, &batch(1, 3, 77, 2), 10);
        assert_eq!(p.check(&batch(1, 3, 79, 1)), Ok(SequenceCheck::New));
    }

    #[test]
    fn check_alone_changes_nothing() {
        let p = Producers::default();
        assert_eq!(p.check(&batch(1, 0, 0, 1)), Ok(SequenceCheck::New));
        assert_eq!(p.check(&batch(1, 0, 0, 1)), Ok(SequenceCheck::New));
    }

    #[test]
    fn same_batch_again_is_answered_with_its_first_offset() {
        let mut p = Producers::default();
        append(&mut p, &batch(1, 0, 0, 3), 100);
        append(&mut p, &batch(2, 0, 0, 3), 103);
        assert_eq!(p.check(&batch(1, 0, 0, 3)), duplicate(100));
        assert_eq!(p.check(&batch(2, 0, 0, 3)), duplicate(103));
    }

    #[test]
    fn only_exactly_equal_sequences_are_a_duplicate() {
        let mut p = Producers::default();
        append(&mut p, &batch(1, 0, 0, 3), 100);
        assert_eq!(p.check(&batch(1, 0, 0, 2)), Err(PartitionError::OutOfOrderSequence));
        assert_eq!(p.check(&batch(1, 0, 1, 2)), Err(PartitionError::OutOfOrderSequence));
        assert_eq!(p.check(&batch(1, 0, 0, 4)), Err(PartitionError::OutOfOrderSequence));
    }

    #[test]
    fn last_five_batches_are_recognised_and_no_more() {
        let mut p = Producers::default();
        for i in 0..6 {
            append(&mut p, &batch(1, 0, i * 2, 2), u64::from(i) * 2);
        }
        assert_eq!(p.check(&batch(1, 0, 0, 2)), Err(PartitionError::OutOfOrderSequence));
        for i in 1..6 {
            assert_eq!(p.check(&batch(1, 0, i * 2, 2)), duplicate(u64::from(i) * 2));
        }
    }

    #[test]
    fn gap_and_step_back_are_out_of_order() {
        let mut p = Producers::default();
        append(&mut p, &batch(1, 0, 0, 5), 0);
        assert_eq!(p.check(&batch(1, 0, 6, 1)), Err(PartitionError::OutOfOrderSequence));
        assert_eq!(p.check(&batch(1, 0, 4, 1)), Err(PartitionError::OutOfOrderSequence));
        assert_eq!(p.check(&batch(1, 0, 5, 1)), Ok(SequenceCheck::New));
    }

    #[test]
    fn sequence_wraps_after_i32_max() {
        let max = i32::MAX as u32;
        let mut p = Producers::default();
        append(&mut p, &batch(1, 0, max - 1, 2), 0);
        append(&mut p, &batch(1, 0, 0, 1), 2);

        // The sequence also wraps within one batch.
        append(&mut p, &batch(2, 0, max, 3), 3);
        assert_eq!(p.check(&batch(2, 0, max, 3)), duplicate(3));
        assert_eq!(p.check(&batch(2, 0, 2, 1)), Ok(SequenceCheck::New));
        assert_eq!(p.check(&batch(2, 0, 1, 1)), Err(PartitionError::OutOfOrderSequence));
    }

    #[test]
    fn older_epoch_is_refused_even_with_the_right_sequence() {
        let mut p = Producers::default();
        append(&mut p, &batch(1, 5, 0, 1), 0);
        assert_eq!(p.check(&batch(1, 4, 1, 1)), Err(PartitionError::InvalidProducerEpoch));
        assert_eq!(p.check(&batch(1, 4, 0, 1)), Err(PartitionError::InvalidProducerEpoch));
    }

    #[test]
    fn newer_epoch_begins_at_zero_and_forgets_the_older_batches() {
        let mut p = Producers::default();
        append(&mut p, &batch(1, 0, 0, 1), 0);
        assert_eq!(p.check(&batch(1, 1, 1, 1)), Err(PartitionError::OutOfOrderSequence));
        append(&mut p, &batch(1, 1, 0, 1), 1);
        assert_eq!(p.check(&batch(1, 1, 0, 1)), duplicate(1));
        assert_eq!(p.check(&batch(1, 0, 0, 1)), Err(PartitionError::InvalidProducerEpoch));
    }

    #[test]
    fn idle_producer_is_forgotten_after_a_day_and_a_busy_one_is_not() {
        let mut p = Producers::default();
        p.record(at(0), &batch(1, 0, 0, 1), Offset(0), Offset::ZERO);
        p.record(at(0), &batch(2, 0, 0, 1), Offset(1), Offset::ZERO);
        p.record(at(3600), &batch(2, 0, 1, 1), Offset(2), Offset::ZERO);
        assert_eq!(p.next_expiry(), Some(at(86_400)));
        p.expire(at(86_399));
        assert_eq!(p.len(), 2);
        p.expire(at(86_400));
        assert_eq!(p.len(), 1);
        assert_eq!(p.check(&batch(1, 0, 9, 1)), Ok(SequenceCheck::New));
        assert_eq!(p.check(&batch(2, 0, 1, 1)), duplicate(2));
        assert_eq!(p.next_expiry(), Some(at(90_000)));
    }

    #[test]
    fn beyond_the_bound_the_producer_idle_longest_is_forgotten() {
        let mut p = Producers::new(2);
        p.record(at(0), &batch(1, 0, 0, 1), Offset(0), Offset::ZERO);
        p.record(at(10), &batch(2, 0, 0, 1), Offset(1), Offset::ZERO);
        p.record(at(20), &batch(1, 0, 1, 1), Offset(2), Offset::ZERO);
        p.record(at(30), &batch(3, 0, 0, 1), Offset(3), Offset::ZERO);
        assert_eq!(p.len(), 2);
        assert_eq!(p.check(&batch(1, 0, 1, 1)), duplicate(2));
        assert_eq!(p.check(&batch(3, 0, 0, 1)), duplicate(3));
        assert_eq!(p.check(&batch(2, 0, 9, 1)), Ok(SequenceCheck::New));
    }

    #[test]
    fn producers_of_one_instant_are_forgotten_in_the_order_of_the_log() {
        let mut p = Producers::default();
        for (base, (id, sequence)) in (0..).zip([(1, 0), (3, 0), (2, 0), (1, 1)]) {
            append(&mut p, &batch(id, 0, sequence, 1), base);
        }
        for p in [&Producers::from_list(at(1), &p.to_list(), &[]), &p] {
            assert!(p.by_last_activity.iter().map(|(_, id)| id.0).eq([3, 2, 1]));
            assert_eq!(p.bytes(), 3 * ENTRY_BYTES + HISTORY_BYTES);
        }
        assert_eq!(size_of::<StoredProducer>(), 32);
    }

    #[test]
    fn state_that_a_checkpoint_kept_knows_the_same_batches() {
        let mut p = Producers::default();
        for i in 0..8 {
            append(&mut p, &batch(1, 0, i * 2, 2), u64::from(i) * 10);
        }
        append(&mut p, &batch(9, 4, 77, 1), 90);
        let kept = Producers::from_list(at(1), &p.to_list(), &[]);
        assert_eq!(kept.to_list(), p.to_list());
        for sequence in 0..20 {
            let probe = batch(1, 0, sequence, 2);
            assert_eq!(kept.check(&probe), p.check(&probe));
        }
    }

    #[test]
    fn a_cut_log_takes_back_what_was_behind_the_cut() {
        let mut p = Producers::default();
        for i in 0..4 {
            append(&mut p, &batch(1, 0, i * 2, 2), u64::from(i) * 10);
        }
        append(&mut p, &batch(2, 0, 0, 1), 40);
        p.cut(Offset(20));
        assert_eq!(p.check(&batch(1, 0, 2, 2)), duplicate(10));
        assert_eq!(p.check(&batch(1, 0, 4, 2)), Ok(SequenceCheck::New));
        assert_eq!(p.check(&batch(1, 0, 6, 2)), Err(PartitionError::OutOfOrderSequence));
        assert_eq!(p.len(), 1, "of producer 2 nothing is left");
        p.expire(at(1) + EXPIRY);
        assert!(p.is_empty());
    }

    #[test]
    fn of_a_producer_of_which_no_kept_batch_is_left_the_next_one_is_known() {
        let mut p = Producers::default();
        for i in 0..7 {
            append(&mut p, &batch(1, 0, i * 2, 2), u64::from(i) * 2);
        }
        // The replaced states are not restored, as if the batches were far from the log's end.
        let mut p = Producers::from_list(at(0), &p.to_list(), &[]);
        p.cut(Offset(4));
        for p in [&mut Producers::from_list(at(0), &p.to_list(), &[]), &mut p] {
            assert_eq!(p.check(&batch(1, 0, 6, 2)), Err(PartitionError::OutOfOrderSequence));
            assert_eq!(p.check(&batch(1, 0, 2, 2)), Err(PartitionError::OutOfOrderSequence));
            p.cut(Offset(4));
            for i in 2..7 {
                append(p, &batch(1, 0, i * 2, 2), u64::from(i) * 2);
            }
            assert_eq!(p.check(&batch(1, 0, 4, 2)), duplicate(4));
            p.cut(Offset(4));
            assert_eq!(p.check(&batch(1, 0, 6, 2)), Err(PartitionError::OutOfOrderSequence));
            p.cut(Offset(3));
            assert!(p.is_empty(), "what is left is not known any more");
        }
    }

    #[test]
    fn a_log_that_is_cut_again_and_again_leaves_what_its_rest_says() {
        let mut live = Producers::default();
        let mut log = Vec::new();
        for i in 0..40_u32 {
            // There are two producers. The first one begins a new epoch
            // after 20 batches, and the second one joins after 30.
            let id = if i < 30 || i % 2 == 0 { 1 } else { 2 };
            let (epoch, sequence) = match (id, i) {
                (1, ..20) => (0, i * 2),
                (1, _) => (
                    1,
                    log.iter().filter(|(h, _): &&(BatchHeader, _)| h.producer.unwrap().epoch.0 == 1).count()
                        as u32
                        * 2,
                ),
                _ => (0, (i - 31) / 2 * 2),
            };
            let header = batch(id, epoch, sequence, 2);
            live.record(at(0), &header, Offset(u64::from(i) * 2), Offset(4));
            log.push((header, Offset(u64::from(i) * 2)));
        }
        let mut kept = Producers::from_list(at(1), &live.to_list(), &live.superseded(Offset(4)));
        for end in [80, 79, 70, 62, 60, 50, 41, 40, 38, 20, 12, 6, 4] {
            let mut left = Producers::default();
            for (header, base) in log.iter().filter(|(_, base)| base.0 < end) {
                left.record(at(0), header, *base, Offset::ZERO);
            }
            live.cut(Offset(end));
            kept.cut(Offset(end));
            assert_eq!(live.to_list(), left.to_list(), "{end}");
            assert_eq!(kept.to_list(), left.to_list(), "{end}, from a checkpoint");
            assert_eq!(live.by_last_activity.len(), live.len());
        }
    }

    #[test]
    fn what_no_cut_can_reach_is_not_kept() {
        let mut p = Producers::default();
        for i in 0..100 {
            p.record(at(0), &batch(1, 0, i * 2, 2), Offset(u64::from(i) * 2), Offset(u64::from(i)));
        }
        assert_eq!(p.undo.len(), 50);
        assert_eq!(p.superseded(Offset(190)).len(), 5);
        for i in 100..5_000 {
            p.record(at(0), &batch(1, 0, i * 2, 2), Offset(u64::from(i) * 2), Offset::ZERO);
        }
        assert_eq!(p.undo.len(), UNDO_MAX);
    }

    #[test]
    fn state_rebuilt_from_the_log_equals_the_one_that_was_lost() {
        let mut live = Producers::default();
        let mut appended = Vec::new();
        for i in 0..20 {
            let epoch = if i < 8 { 0 } else { 1 };
            let header = batch(1, epoch, (i % 8) * 2, 2);
            if live.check(&header) == Ok(SequenceCheck::New) {
                live.record(at(0), &header, Offset(u64::from(i) * 2), Offset::ZERO);
                appended.push((header, Offset(u64::from(i) * 2)));
            }
        }
        let mut rebuilt = Producers::default();
        for (header, base) in &appended {
            rebuilt.record(at(5), header, *base, Offset::ZERO);
        }
        assert!(appended.len() >= 16);
        for epoch in 0..3 {
            for sequence in 0..20 {
                let probe = batch(1, epoch, sequence, 2);
                assert_eq!(rebuilt.check(&probe), live.check(&probe));
            }
        }
    }
}
