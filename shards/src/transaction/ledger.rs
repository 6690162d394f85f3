//! Tracks the open and the aborted transactions of one log. This module does no I/O.
//!
//! The ledger is derived from the log's batches alone. Leaders, followers, journal replay and a rebuild from segments
//! all pass their batches to [`Ledger::record`]. Checkpoints store the resulting ledger. A log without transactions has
//! no ledger.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use super::marker::TxnMarker;
use super::{Aborted, Outcome, Producer};
use crate::batch::{BatchHeader, parse_header};
use crate::ids::{LeaderEpoch, Offset, ProducerEpoch, ProducerId};

/// Maximum number of producers whose epochs the ledger remembers for fencing. At the limit, the older half is evicted.
pub(crate) const FENCES_MAX: usize = 10_000;

/// The effect of one transactional batch on a [`Ledger`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Entry {
    producer: Producer,
    base: Offset,
    timestamp_ms: i64,
    marker: Option<TxnMarker>,
}

impl Entry {
    /// Returns the entry for the batch at `base`, or `None` if the batch is not transactional.
    #[inline]
    pub fn of(header: &BatchHeader, base: Offset, batch: &[u8]) -> Option<Self> {
        // A header that compaction left without records opens no transaction, because its marker may be gone.
        let producer = header.transactional().filter(|_| header.records > 0)?;
        let marker =
            if header.attributes.is_control() { Some(TxnMarker::parse(header, batch)?) } else { None };
        Some(Self { producer, base, timestamp_ms: header.max_timestamp_ms, marker })
    }
}

/// The start of a transaction: its producer epoch and its first offset.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct TxnStart {
    pub epoch: ProducerEpoch,
    pub first: Offset,
}

/// What the ledger remembers of a producer's last commit or abort marker, in order to fence older epochs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ProducerFence {
    pub epoch: ProducerEpoch,
    pub coordinator_epoch: LeaderEpoch,
    pub timestamp_ms: i64,
}

/// The transaction state of one log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ledger {
    /// The open transactions, which have no commit or abort marker yet.
    open: BTreeMap<ProducerId, TxnStart>,
    /// The first offset of each transaction in `open`.
    firsts: BTreeSet<Offset>,
    /// Recently ended transactions, kept so that a log truncation can reopen them. Each is identified by its producer
    /// and the offset of its commit or abort marker. Sorted by that offset.
    pub(crate) ended: VecDeque<((ProducerId, Offset), TxnStart)>,
    /// The aborted transactions, by producer and marker offset.
    pub(crate) aborted: BTreeMap<(ProducerId, Offset), TxnStart>,
    /// The offset below which aborted transactions are no longer tracked. The transactions that ended below it have no
    /// records left in the log.
    pub(crate) forgotten: Offset,
    /// Each producer's epoch and coordinator epoch, from its last commit or abort marker. Used for fencing.
    ///
    /// Truncation does not roll the epochs back, because the coordinator persisted them before it sent the marker.
    pub(crate) fences: BTreeMap<ProducerId, ProducerFence>,
}

impl Ledger {
    /// Applies the log's next transactional batch to the ledger.
    ///
    /// `settled` is the offset below which only an unclean election can truncate the log. The ledger discards what it
    /// would need to undo commits below that offset.
    pub fn record(&mut self, entry: Entry, settled: Offset) {
        let Entry { producer: Producer { id, epoch }, base, timestamp_ms, marker } = entry;
        let Some(TxnMarker { outcome, coordinator_epoch }) = marker else {
            return self.begin(id, TxnStart { epoch, first: base });
        };
        while self.ended.front().is_some_and(|((_, marker), _)| *marker < settled) {
            self.ended.pop_front();
        }
        if let Some(begun) = self.open.remove(&id) {
            self.firsts.remove(&begun.first);
            self.ended.push_back(((id, base), begun));
            if outcome == Outcome::Abort {
                self.aborted.insert((id, base), begun);
            }
        }
        if self.fences.len() >= FENCES_MAX {
            let mut times: Vec<i64> = self.fences.values().map(|fence| fence.timestamp_ms).collect();
            self.expire(*times.select_nth_unstable(FENCES_MAX / 2).1);
        }
        self.fences.insert(id, ProducerFence { epoch, coordinator_epoch, timestamp_ms });
    }

    /// Opens a transaction, unless the producer has an open one.
    pub(crate) fn begin(&mut self, id: ProducerId, begun: TxnStart) {
        self.open.entry(id).or_insert_with(|| {
            self.firsts.insert(begun.first);
            begun
        });
    }

    pub(crate) fn open(&self) -> &BTreeMap<ProducerId, TxnStart> {
        &self.open
    }

    /// Forgets the epochs of producers whose last marker was written at or before `oldest_ms`, unless they have an open
    /// transaction.
    pub(crate) fn expire(&mut self, oldest_ms: i64) {
        self.fences.retain(|id, fence| fence.timestamp_ms > oldest_ms || self.open.contains_key(id));
    }

    /// Returns the first offset of the oldest unstable transaction. A transaction is unstable while it is open, or
    /// while its marker is at or above the high watermark.
    pub fn first_unstable(&self, high_watermark: Offset) -> Option<Offset> {
        let unreplicated = self.ended.iter().rev().take_while(|((_, marker), _)| *marker >= high_watermark);
        unreplicated.map(|(_, begun)| begun.first).chain(self.firsts.first().copied()).min()
    }

    /// Returns the aborted transaction that a stored batch or marker belongs to.
    pub fn aborted_of(&self, header: &BatchHeader) -> Option<Aborted> {
        let (producer, base) = (header.transactional()?.id, header.base()?);
        let (_, begun) = self.aborted.range((producer, base)..=(producer, Offset(u64::MAX))).next()?;
        (begun.first <= base).then_some(Aborted { first: begun.first, producer })
    }

    /// Returns the aborted transactions that have a record or a marker in `batches`, ordered by first offset.
    pub fn aborted_among(&self, batches: &[Bytes]) -> Vec<Aborted> {
        if self.aborted.is_empty() {
            return Vec::new();
        }
        let headers = batches.iter().filter_map(|batch| parse_header(batch).ok());
        let found = headers.filter(|header| header.records > 0).filter_map(|header| self.aborted_of(&header));
        found.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Rolls the ledger back after the log was truncated to `end`. A transaction that loses its commit or abort marker
    /// becomes open again.
    ///
    /// Exception: a commit that is too old for the ledger to remember stays in effect. This is safe, because a
    /// coordinator never reverses a commit.
    pub fn cut(&mut self, end: Offset) {
        self.open.retain(|_, begun| begun.first < end);
        self.firsts.retain(|first| *first < end);
        let mut undone = self.ended.split_off(self.ended.partition_point(|((_, marker), _)| *marker < end));
        undone.extend(
            self.aborted.iter().filter(|((_, marker), _)| *marker >= end).map(|(key, begun)| (*key, *begun)),
        );
        self.aborted.retain(|(_, marker), _| *marker < end);
        for ((id, _), begun) in undone.into_iter().filter(|(_, begun)| begun.first < end) {
            self.begin(id, begun);
        }
        self.forgotten = self.forgotten.min(end);
    }

    /// Forgets the aborted transactions that ended before `offset`. Call this only once their records are gone from the
    /// log.
    pub fn forget_before(&mut self, offset: Offset) {
        if offset > self.forgotten {
            self.forgotten = offset;
            self.aborted.retain(|(_, marker), _| *marker >= offset);
        }
    }

    /// Forgets the open transactions for whose producer and first offset `is_deleted` is true.
    pub(crate) fn forget_open(&mut self, is_deleted: impl Fn(ProducerId, Offset) -> bool) {
        self.open.retain(|&id, begun| {
            let goes = is_deleted(id, begun.first);
            if goes {
                self.firsts.remove(&begun.first);
            }
            !goes
        });
    }

    /// Resets the ledger after the log was emptied and restarted at `start`. Open transactions are forgotten too,
    /// because a follower that skips deleted records may also have skipped the markers that ended those transactions.
    pub fn clear(&mut self, start: Offset) {
        *self = Self { fences: std::mem::take(&mut self.fences), forgotten: start, ..Self::default() };
    }
}

/// Filters markers and aborted batches out of one read, as a `read_committed` consumer does.
#[derive(Debug)]
pub struct CommittedFilter<'a> {
    ahead: &'a [Aborted],
    aborting: BTreeSet<ProducerId>,
}

impl<'a> CommittedFilter<'a> {
    /// Creates a filter from the read's aborted transactions, which are ordered by first offset.
    pub fn new(aborted: &'a [Aborted]) -> Self {
        Self { ahead: aborted, aborting: BTreeSet::new() }
    }

    /// Returns `true` if the consumer should receive this batch, and `false` for markers and aborted batches. Call this
    /// for every batch of the read, in order.
    pub fn delivers(&mut self, header: &BatchHeader) -> bool {
        let Some(producer) = header.transactional() else { return !header.attributes.is_control() };
        let begun = self.ahead.partition_point(|aborted| Some(aborted.first) <= header.base());
        self.aborting.extend(self.ahead[..begun].iter().map(|aborted| aborted.producer));
        self.ahead = &self.ahead[begun..];
        if header.attributes.is_control() {
            self.aborting.remove(&producer.id);
            return false;
        }
        !self.aborting.contains(&producer.id)
    }
}
