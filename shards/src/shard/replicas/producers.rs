//! Keeps what all replicas of a shard know about producers within one memory budget. This module does no I/O.
//!
//! Every replica forgets on its own, as it does when a producer expires. That is safe on followers and after an
//! election, because a leader lets a producer that it does not know continue at any sequence number (KIP-360). Only a
//! retry of the forgotten producer's last batches is no longer recognised, so the longest idle producers go first.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

use super::core::{ReplicaCore, ReplicasTimer};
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

    /// Counts a replica's producers against the budget. Call this after the replica has recorded a producer's batch.
    pub fn count(&mut self, core: &mut ReplicaCore, slot: Slot) {
        let partition = &mut core.partitions[slot];
        let growth = partition.footprint().bytes().saturating_sub(partition.counted_bytes);
        partition.counted_bytes += growth;
        match self.room.checked_sub(growth) {
            Some(room) => self.room = room,
            None => self.enforce(core),
        }
    }

    /// Frees memory until the budget has room. Undo logs and fences may each keep a quarter of the budget, and sequence
    /// numbers get the rest.
    fn enforce(&mut self, core: &mut ReplicaCore) {
        let bytes_max = self.bytes_max;
        let step = STEP_BYTES_MAX.min(bytes_max / 16);
        let mut used = footprint(core);
        if used.undo > bytes_max / 4 {
            shorten_undo_logs(core, bytes_max / 4);
        }
        if used.fences > bytes_max / 4 {
            forget_fences(core, (used.fences - bytes_max / 32 * 7) / FENCE_BYTES);
        }
        used = footprint(core);
        let allowed = (bytes_max - step).saturating_sub(used.undo + used.fences).max(bytes_max / 2 - step);
        self.forget_producers(core, used.sequences.saturating_sub(allowed));
        let mut bytes = 0;
        for slot in core.partitions.taken() {
            let partition = &mut core.partitions[slot];
            partition.counted_bytes = partition.footprint().bytes();
            bytes += partition.counted_bytes;
        }
        // Open transactions may hold more than the budget.
        self.room = bytes_max.saturating_sub(bytes).max(step);
    }

    /// Forgets the longest idle producers of all replicas until `bytes` are freed.
    fn forget_producers(&mut self, core: &mut ReplicaCore, mut bytes: usize) {
        let idlest = |partition: &Partition, slot| Some(Reverse((partition.idlest_producer()?, slot)));
        let mut queue: BinaryHeap<_> =
            core.partitions.taken().filter_map(|slot| idlest(&core.partitions[slot], slot)).collect();
        let mut idle = Duration::MAX;
        while bytes > 0
            && let Some(Reverse(((since, id), slot))) = queue.pop()
        {
            let partition = &mut core.partitions[slot];
            bytes = bytes.saturating_sub(partition.forget_producer(id));
            idle = core.now - since;
            queue.extend(idlest(partition, slot));
        }
        if idle < RETRY_TIME && self.warning.is_due(core.now) {
            tracing::warn!(
                shard = %core.shard,
                "the {} KiB for idempotent producers are used up: forgetting producers that have been idle for only {} s, \
                 whose retries would be stored twice; reuse producers, or allow the node more memory (`memory_bytes`)",
                self.bytes_max / 1024,
                idle.as_secs()
            );
        }
    }
}

fn footprint(core: &ReplicaCore) -> ProducerMemory {
    core.partitions.iter().map(Partition::footprint).sum()
}

fn shorten_undo_logs(core: &mut ReplicaCore, bytes_max: usize) {
    core.partitions.taken().for_each(|slot| core.partitions[slot].shorten_undo(usize::MAX));
    if footprint(core).undo > bytes_max {
        let logs = core.partitions.iter().filter(|partition| partition.footprint().undo > 0).count();
        let entries_max = bytes_max / UNDO_BYTES / logs;
        core.partitions.taken().for_each(|slot| core.partitions[slot].shorten_undo(entries_max));
    }
}

/// Forgets about `count` of the oldest fences.
fn forget_fences(core: &mut ReplicaCore, count: usize) {
    let mut times: Vec<i64> = core.partitions.iter().flat_map(Partition::fence_times).collect();
    let nth = count.min(times.len() - 1);
    let oldest_ms = *times.select_nth_unstable(nth).1;
    let oldest_ms = oldest_ms.min(core.wall_ms().saturating_sub(FENCE_AGE_MS_MIN));
    core.partitions.taken().for_each(|slot| core.partitions[slot].forget_fences(oldest_ms));
}

pub(super) fn expire_producers(core: &mut ReplicaCore, slot: Slot) {
    let Some(partition) = core.partitions.get_mut(slot) else { return };
    partition.expire_fences(core.storage.wall_ms());
    if let Some(next) = partition.expire_producers(core.now) {
        core.timers.set(ReplicasTimer::Producers(slot), next);
    }
}
