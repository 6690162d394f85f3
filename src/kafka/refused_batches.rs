//! Keeps an idempotent producer's batches from overtaking one that was refused and will be sent again (rule R74 in
//! `shards/README.md`).
//!
//! If a refusal ends between two batches in flight, the second leaves a gap. Told of the gap, librdkafka renumbers its
//! batches in all partitions, and some are stored twice. If the partition does not know the producer and stores the second
//! batch, librdkafka reports the first as delivered. So the second batch gets a retriable refusal too.
//!
//! The state belongs to a connection, since only its session sees all refusals, its own and those of every shard, in the
//! client's order. A client that connects anew begins with its oldest batch. This module is pure.

use std::collections::BTreeMap;
use std::hash::BuildHasher as _;
use std::time::Duration;

use highwater_shards::batch::parse_header;
use highwater_shards::ids::Sequence;
use highwater_shards::time::Instant;
use rustc_hash::FxBuildHasher;

use super::route::TopicKey;

/// How many batches wait behind a refused one in any case. Clients have up to five in flight.
const HELD_MIN: u8 = 4;
/// How many batches wait at most, so that a client that never retries hears of the gap too.
const HELD_MAX: u8 = 16;
/// How long a refusal is remembered at least. No batch stays in flight for longer than librdkafka's `message.timeout.ms`.
const EXPIRY: Duration = Duration::from_secs(300);
/// Sequence numbers wrap to 0 after this one.
const SEQUENCE_MAX: u32 = i32::MAX as u32;

/// A hash of a partition, a producer id and a producer epoch. Its size does not depend on the names that a client sends.
pub(super) type SequenceKey = u64;

/// A batch of an idempotent producer.
#[derive(Clone, Copy, Debug)]
pub(super) struct SequencedBatch {
    pub key: SequenceKey,
    first: Sequence,
    last: Sequence,
}

impl SequencedBatch {
    pub fn of(topic: &TopicKey, index: i32, records: &[u8]) -> Option<Self> {
        let header = parse_header(records).ok()?;
        let (producer, last) = header.producer.zip(header.last_sequence())?;
        let key = FxBuildHasher.hash_one((topic, index, producer.id.0, producer.epoch.0));
        Some(Self { key, first: producer.base_sequence, last })
    }

    pub fn precedes(self, later: Self) -> bool {
        self.key == later.key && is_before(self.first, later.first)
    }
}

/// Sequence numbers wrap, so the nearer half of them counts as ahead.
fn is_before(earlier: Sequence, later: Sequence) -> bool {
    (1..SEQUENCE_MAX / 2).contains(&(later.0.wrapping_sub(earlier.0) & SEQUENCE_MAX))
}

/// The batches that one connection's client is expected to send again.
#[derive(Debug, Default)]
pub(super) struct RefusedBatches {
    gaps: BTreeMap<SequenceKey, SequenceGap>,
    sweep_at: Instant,
}

/// The refused batches of one producer in one partition, each by its first sequence number. `oldest <= newest`.
#[derive(Clone, Copy, Debug)]
struct SequenceGap {
    oldest: Sequence,
    newest: Sequence,
    /// The batch that was answered last.
    answered: Sequence,
    /// How many batches were refused only for their order, since the last refusal for another reason.
    held: u8,
    refused_at: Instant,
}

impl SequenceGap {
    fn holds(&self, first: Sequence) -> bool {
        // A client that starts over without the oldest batch has given it up. A count alone could run out in the middle of
        // the client's window, and let a batch overtake the one that was held just before it.
        let starts_over = !is_before(self.answered, first);
        is_before(self.oldest, first) && self.held < if starts_over { HELD_MIN } else { HELD_MAX }
    }
}

impl RefusedBatches {
    /// Returns the number of pairs of a producer and a partition.
    pub fn len(&self) -> usize {
        self.gaps.len()
    }

    /// Whether `batch` follows a refused one that its producer is still expected to send again.
    pub fn holds(&self, batch: SequencedBatch) -> bool {
        self.gaps.get(&batch.key).is_some_and(|gap| gap.holds(batch.first))
    }

    /// `is_held` says that the batch was refused only because an earlier one is missing.
    pub fn on_retriable_refusal(&mut self, now: Instant, batch: SequencedBatch, is_held: bool) {
        let SequencedBatch { key, first, .. } = batch;
        let fresh = SequenceGap { oldest: first, newest: first, answered: first, held: 0, refused_at: now };
        let gap = self.gaps.entry(key).or_insert(fresh);
        let newest = if is_before(first, gap.newest) { gap.newest } else { first };
        let (oldest, held) = if gap.holds(first) { (gap.oldest, gap.held + 1) } else { (first, 0) };
        *gap = SequenceGap { oldest, newest, held: if is_held { held } else { 0 }, ..fresh };
    }

    pub fn on_final_refusal(&mut self, batch: SequencedBatch) {
        if !self.holds(batch) {
            self.gaps.remove(&batch.key);
        }
    }

    pub fn on_stored(&mut self, SequencedBatch { key, first, last }: SequencedBatch) {
        let Some(gap) = self.gaps.get_mut(&key) else { return };
        if !is_before(last, gap.newest) {
            self.gaps.remove(&key);
        } else if !is_before(last, gap.oldest) {
            let oldest = Sequence((last.0 + 1) & SEQUENCE_MAX);
            *gap = SequenceGap { oldest, answered: first, held: 0, ..*gap };
        }
    }

    /// Forgets old refusals, and returns how many. Most of them have sent their producer to another leader.
    pub fn expire(&mut self, now: Instant) -> usize {
        let before = self.len();
        if before > 0 && self.sweep_at <= now {
            self.gaps.retain(|_, gap| now - gap.refused_at < EXPIRY);
            self.sweep_at = now + EXPIRY / 5;
        }
        before - self.len()
    }
}
