//! Tracks the unacknowledged batches of an idempotent producer at one partition.
//! They stay in order, and are sent again until they are acknowledged.

use std::collections::VecDeque;

use bytes::Bytes;
use highwater_shards::time::Instant;

use crate::records::{self, ProducerStamp, Uid};
use crate::sent_batches::{NewBatchParams, OrderingLane, SentBatches};

/// Maximum number of unacknowledged batches per producer and partition. A broker remembers only this many batches
/// for duplicate detection.
pub const OPEN_MAX: usize = 5;

#[derive(Debug)]
pub struct SequenceTracker {
    lane: OrderingLane,
    sequence: u32,
    /// Number of batches made so far.
    made: usize,
    unacked: VecDeque<UnackedBatch>,
    /// Whether the broker has acknowledged any batch of this producer on this partition.
    ///
    /// While false, only one batch may be unacknowledged. The broker accepts any sequence number from a new producer,
    /// so it would not notice a lost first batch.
    known: bool,
    /// Whether a batch has failed and retries are pending. No new batch is created until all unacknowledged batches
    /// have been resent, in order.
    stalled: bool,
    /// Earliest time at which a failed batch is sent again.
    again_at: Instant,
    /// The node to which the last batch went.
    pub node: usize,
    /// Whether the oldest batch has met a gap at a deposed leader, so that the gaps behind it mean nothing.
    pub is_misled: bool,
}

#[derive(Debug)]
struct UnackedBatch {
    /// Number of batches that the producer made before this one.
    index: usize,
    uid: Uid,
    records: Bytes,
    in_flight: bool,
}

impl SequenceTracker {
    pub fn new(lane: OrderingLane) -> Self {
        Self {
            lane,
            sequence: 0,
            made: 0,
            unacked: VecDeque::new(),
            known: false,
            stalled: false,
            again_at: Instant::ZERO,
            node: 0,
            is_misled: false,
        }
    }

    /// Returns a tracker that fills its window from the first batch on, as Kafka's clients do.
    pub fn eager(lane: OrderingLane) -> Self {
        Self { known: true, ..Self::new(lane) }
    }

    pub fn in_flight(&self) -> usize {
        self.unacked.iter().filter(|u| u.in_flight).count()
    }

    /// Takes the batches before position `at` for delivered.
    pub fn cover(&mut self, at: usize, sent_batches: &mut SentBatches) {
        for _ in 0..at {
            let covered = self.unacked.pop_front().map(|u| u.uid);
            sent_batches.of_mut(self.unacked[0].uid).covers = covered;
        }
        self.stalled = self.in_flight() < self.unacked.len();
    }

    /// Numbers the unacknowledged batches from 0 in a new epoch, whether or not they are stored.
    pub fn renumber(&mut self, (producer, epoch): (u64, u16), sent_batches: &mut SentBatches) {
        assert_eq!(self.in_flight(), 0, "the producer has waited for all answers");
        self.sequence = 0;
        for batch in &mut self.unacked {
            let (records, hash) =
                records::restamp(&batch.records, ProducerStamp { producer, epoch, sequence: self.sequence });
            let sent = sent_batches.of_mut(batch.uid);
            sent.renumbered_hashes.push(hash);
            self.sequence += sent.records;
            batch.records = records;
        }
    }

    pub fn lane(&self) -> OrderingLane {
        self.lane
    }

    /// Whether every batch is acknowledged.
    pub fn is_settled(&self) -> bool {
        self.unacked.is_empty()
    }

    /// Returns the next failed batch, if it is time to send it again.
    pub fn again(&mut self, now: Instant) -> Option<(Uid, Bytes)> {
        if !self.stalled || self.again_at > now {
            return None;
        }
        let sent = self.unacked.iter().take_while(|u| u.in_flight).count();
        if self.unacked.iter().skip(sent).any(|u| u.in_flight) {
            return None;
        }
        self.stalled = sent + 1 < self.unacked.len();
        let next = self.unacked.get_mut(sent)?;
        next.in_flight = true;
        Some((next.uid, next.records.clone()))
    }

    /// Creates the next batch. Returns `None` if the window of unacknowledged batches is full, or retries are pending.
    pub fn make(
        &mut self,
        (producer, epoch): (u64, u16),
        mut wanted: NewBatchParams,
        sent_batches: &mut SentBatches,
    ) -> Option<(Uid, Bytes)> {
        let open_max = if self.known { OPEN_MAX } else { 1 };
        // The node remembers only the last few batches. The oldest open one
        // must be among them, even if later ones are acknowledged.
        let span = self.unacked.front().map_or(0, |u| self.made - u.index);
        if self.stalled || span >= open_max {
            return None;
        }
        wanted.stamp = Some(ProducerStamp { producer, epoch, sequence: self.sequence });
        self.sequence += wanted.records;
        let (uid, records) = sent_batches.make(&wanted);
        let index = self.made;
        self.made += 1;
        self.unacked.push_back(UnackedBatch { index, uid, records: records.clone(), in_flight: true });
        Some((uid, records))
    }

    /// Returns the position of a batch among the unacknowledged ones.
    pub fn place(&self, uid: Uid) -> Option<usize> {
        self.unacked.iter().position(|u| u.uid == uid)
    }

    /// Removes the batch at position `at`, which is acknowledged. `is_kept` is false if it may be deleted, so that
    /// a later leader may not know the producer.
    pub fn acked(&mut self, at: usize, is_kept: bool) {
        self.unacked.remove(at);
        self.known = is_kept;
    }

    /// Marks the batch at position `at` as failed. It is sent again at `again_at` or later.
    pub fn failed(&mut self, at: usize, again_at: Instant) {
        self.unacked[at].in_flight = false;
        self.stalled = true;
        self.again_at = self.again_at.max(again_at);
    }
}
