//! Measures the memory that a replica takes for its producers, and frees it on the shard's request. This module is
//! pure.

use std::iter::Sum;

use super::{Partition, PartitionRole};
use crate::batch::BatchHeader;
use crate::ids::{Offset, ProducerId};
use crate::time::Instant;
use crate::transaction::ledger::Ledger;

/// The memory that a producer's last transaction marker takes in the ledger, in the leader's state and in a checkpoint.
pub(crate) const FENCE_BYTES: usize = 160;

/// The memory for the producers of one or more replicas, in bytes.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct ProducerMemory {
    /// The producers' epochs and sequence numbers.
    pub sequences: usize,
    /// The earlier states that a truncation would restore.
    pub undo: usize,
    /// The epochs from the last markers of transactional producers.
    pub fences: usize,
}

impl ProducerMemory {
    pub fn bytes(self) -> usize {
        self.sequences + self.undo + self.fences
    }
}

impl Sum for ProducerMemory {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::default(), |a, b| Self {
            sequences: a.sequences + b.sequences,
            undo: a.undo + b.undo,
            fences: a.fences + b.fences,
        })
    }
}

pub(super) fn is_open(ledger: Option<&Ledger>, id: ProducerId) -> bool {
    ledger.is_some_and(|ledger| ledger.open().contains_key(&id))
}

impl Partition {
    /// Notes a batch in its producer's state. If another producer must make room, it is one without an open
    /// transaction.
    pub(super) fn record_producer(
        &mut self,
        now: Instant,
        header: &BatchHeader,
        base: Offset,
        settled: Offset,
    ) {
        if self.derived_end.is_none() {
            self.producers
                .record_sparing(now, header, base, settled, |id| is_open(self.ledger.as_deref(), id));
        }
    }

    pub(crate) fn knows_producer(&self, id: ProducerId) -> bool {
        self.producers.knows(id)
    }

    pub(crate) fn footprint(&self) -> ProducerMemory {
        ProducerMemory {
            sequences: self.producers.bytes(),
            undo: self.producers.undo_bytes(),
            fences: self.ledger().map_or(0, |ledger| ledger.fences.len() * FENCE_BYTES),
        }
    }

    /// Returns the producer without an open transaction that has been idle the longest, and since when.
    pub(crate) fn idlest_producer(&self) -> Option<(Instant, ProducerId)> {
        self.producers.idlest(|id| is_open(self.ledger(), id))
    }

    /// Forgets a producer's sequence numbers, and returns the bytes that this frees.
    pub(crate) fn forget_producer(&mut self, id: ProducerId) -> usize {
        let before = self.producers.bytes();
        self.producers.forget(id);
        before - self.producers.bytes()
    }

    /// Frees the earlier producer states that no truncation can need, and all but the newest `entries_max` others.
    pub(crate) fn shorten_undo(&mut self, entries_max: usize) {
        self.producers.shorten_undo(self.settled(), entries_max);
    }

    /// Returns the time of each producer's last transaction marker, in ms since the Unix epoch.
    pub(crate) fn fence_times(&self) -> impl Iterator<Item = i64> {
        self.ledger().into_iter().flat_map(|ledger| ledger.fences.values()).map(|fence| fence.timestamp_ms)
    }

    /// Forgets the markers that were written at or before `oldest_ms`, unless their producers have an open transaction.
    pub(crate) fn forget_fences(&mut self, oldest_ms: i64) {
        let Some(ledger) = &mut self.ledger else { return };
        ledger.expire(oldest_ms);
        if let PartitionRole::Leader(leader) = &mut self.role {
            leader.marked.retain(|id, _| ledger.fences.contains_key(id));
        }
    }
}
