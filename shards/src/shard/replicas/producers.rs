//! Keeps what all replicas of a shard know about producers within one memory budget. This module does no I/O.
//!
//! Every replica forgets on its own, as it does when a producer expires. That is safe on followers and after an
//! election, because a leader lets a producer that it does not know continue at any sequence number (KIP-360). Only a
//! retry of the forgotten producer's last batches is no longer recognised, so the longest idle producers go first.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use super::Replicas;
use crate::log::Slot;
use crate::partition::Partition;
use crate::partition::producer_memory::{FENCE_BYTES, ProducerMemory};
use crate::partition::producers::UNDO_BYTES;
use crate::time::LogLimit;

/// The most that is freed below the budget at once. Less would visit all replicas too often, and more would stall the
/// shard.
const STEP_BYTES_MAX: usize = 256 * 1024;
/// A marker is remembered at least this long, because it guards against delayed messages of the coordinator.
const FENCE_AGE_MS_MIN: i64 = 60_000;
/// How long a producer may still retry a batch: Kafka's default `delivery.timeout.ms`.
const RETRY_TIME: Duration = Duration::from_secs(120);

#[derive(Debug)]
pub struct ProducerBudget {
    bytes_max: usize,
    /// By how much the replicas may grow before they are measured again. What they free counts only then.
    room: usize,
    warning: LogLimit,
}

impl ProducerBudget {
    pub fn new(bytes_max: usize) -> Self {
        Self { bytes_max, room: bytes_max, warning: LogLimit::default() }
    }
}

impl Replicas {
    /// Counts a replica's producers against the budget. Call this after the replica has recorded a producer's batch.
    pub fn count_producers(&mut self, slot: Slot) {
        let partition = &mut self.partitions[slot];
        let growth = partition.footprint().bytes().saturating_sub(partition.counted_bytes);
        partition.counted_bytes += growth;
        match self.producer_budget.room.checked_sub(growth) {
            Some(room) => self.producer_budget.room = room,
            None => self.enforce_producer_budget(),
        }
    }

    fn footprint(&self) -> ProducerMemory {
        self.partitions.iter().map(Partition::footprint).sum()
    }

    /// Frees memory until the budget has room. Undo logs and fences may each keep a quarter of the budget, and sequence
    /// numbers get the rest.
    fn enforce_producer_budget(&mut self) {
        let bytes_max = self.producer_budget.bytes_max;
        let step = STEP_BYTES_MAX.min(bytes_max / 16);
        let mut used = self.footprint();
        if used.undo > bytes_max / 4 {
            self.shorten_undo_logs(bytes_max / 4);
        }
        if used.fences > bytes_max / 4 {
            self.forget_fences((used.fences - bytes_max / 32 * 7) / FENCE_BYTES);
        }
        used = self.footprint();
        let allowed = (bytes_max - step).saturating_sub(used.undo + used.fences).max(bytes_max / 2 - step);
        self.forget_producers(used.sequences.saturating_sub(allowed));
        let mut bytes = 0;
        for slot in self.partitions.taken() {
            let partition = &mut self.partitions[slot];
            partition.counted_bytes = partition.footprint().bytes();
            bytes += partition.counted_bytes;
        }
        // Open transactions may hold more than the budget.
        self.producer_budget.room = bytes_max.saturating_sub(bytes).max(step);
    }

    fn shorten_undo_logs(&mut self, bytes_max: usize) {
        self.partitions.taken().for_each(|slot| self.partitions[slot].shorten_undo(usize::MAX));
        if self.footprint().undo > bytes_max {
            let logs = self.partitions.iter().filter(|partition| partition.footprint().undo > 0).count();
            let entries_max = bytes_max / UNDO_BYTES / logs;
            self.partitions.taken().for_each(|slot| self.partitions[slot].shorten_undo(entries_max));
        }
    }

    /// Forgets about `count` of the oldest fences.
    fn forget_fences(&mut self, count: usize) {
        let mut times: Vec<i64> = self.partitions.iter().flat_map(Partition::fence_times).collect();
        let nth = count.min(times.len() - 1);
        let oldest_ms = *times.select_nth_unstable(nth).1;
        let oldest_ms = oldest_ms.min(self.wall_ms().saturating_sub(FENCE_AGE_MS_MIN));
        self.partitions.taken().for_each(|slot| self.partitions[slot].forget_fences(oldest_ms));
    }

    /// Forgets the longest idle producers of all replicas until `bytes` are freed.
    fn forget_producers(&mut self, mut bytes: usize) {
        let idlest = |partition: &Partition, slot| Some(Reverse((partition.idlest_producer()?, slot)));
        let mut queue: BinaryHeap<_> =
            self.partitions.taken().filter_map(|slot| idlest(&self.partitions[slot], slot)).collect();
        let mut idle = Duration::MAX;
        while bytes > 0
            && let Some(Reverse(((since, id), slot))) = queue.pop()
        {
            let partition = &mut self.partitions[slot];
            bytes = bytes.saturating_sub(partition.forget_producer(id));
            idle = self.now - since;
            queue.extend(idlest(partition, slot));
        }
        if idle < RETRY_TIME && self.producer_budget.warning.is_due(self.now) {
            tracing::warn!(
                shard = %self.shard,
                "the {} KiB for idempotent producers are used up: forgetting producers that have been idle for only {} s, \
                 whose retries would be stored twice; reuse producers, or allow the node more memory (`memory_bytes`)",
                self.producer_budget.bytes_max / 1024,
                idle.as_secs()
            );
        }
    }
}
