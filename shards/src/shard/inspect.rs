//! Views of a shard's replicas, for operators, tests and simulations.

use super::Shard;
use crate::front::Front;
use crate::ids::{LeaderEpoch, Offset, PartitionId};
use crate::observation::{Observation, Replica};
use crate::time::Instant;

/// The state of one replica. `log_start <= high_watermark <= log_end` and `flushed_end <= log_end` always hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaOffsets {
    /// The leader epoch in which the replica leads, or `None` if it does not lead.
    pub leads: Option<LeaderEpoch>,
    /// The log start offset, below which records are deleted.
    pub log_start: Offset,
    /// The offset after the last record that the replica knows to be committed.
    pub high_watermark: Offset,
    /// The log end offset, which the next appended record gets.
    pub log_end: Offset,
    /// The offset after the last record that is on disk.
    pub flushed_end: Offset,
}

impl<F: Front> Shard<F> {
    /// Returns the state of this shard's replica of `partition`. The result is `None`
    /// if the shard has no such replica, or has not received its assignments yet.
    pub fn look(&self, partition: PartitionId) -> Option<ReplicaOffsets> {
        self.view.as_ref()?;
        let partition = &self.replicas.partitions[self.replicas.slot(partition)?];
        let ends = partition.ends();
        Some(ReplicaOffsets {
            leads: partition.leads(),
            log_start: partition.log_start(),
            high_watermark: partition.high_watermark(),
            log_end: ends.log,
            flushed_end: ends.flushed,
        })
    }

    /// Returns the damage that this shard knows of, and its counters of repairs.
    #[doc(hidden)]
    pub fn repair_stats(&self) -> crate::repair::RepairStats {
        self.replication.repair_stats(&self.replicas)
    }

    pub(super) fn observation(&mut self, now: Instant) -> Observation {
        let traces = self.replicas.tracer.enable_and_collect(now);
        let (replicas, stats) = (&self.replicas, &self.replicas.stats);
        let replica = |slot| {
            let partition = &replicas.partitions[slot];
            let followers =
                partition.in_sync().into_iter().flat_map(|isr| isr.followers(now, partition.log_end()));
            Replica {
                partition: partition.id,
                is_leader: partition.is_leader(),
                log_start: partition.first_offset(),
                high_watermark: partition.high_watermark(),
                log_end: partition.log_end(),
                size_bytes: replicas.storage.size_bytes(slot),
                bytes_written: partition.bytes_written,
                lags: followers.filter(|lag| lag.records > 0).map(|lag| (lag.node, lag.records)).collect(),
            }
        };
        Observation {
            at: now,
            connections: self.clients.len() as u64,
            records_appended: stats.records_appended,
            bytes_appended: stats.bytes_appended,
            bytes_read: stats.bytes_read,
            damaged_batches: replicas.storage.stats().damaged_batches,
            repair: self.repair_stats(),
            replicas: replicas.partitions.taken().map(replica).collect(),
            streams: self.replication.observe(now, replicas),
            silent_streams: self.replication.silent_streams(now),
            traces,
            ..Observation::default()
        }
    }

    /// Returns the leader epoch that covers `offset`, or `None` if the shard has no such replica or epoch.
    pub fn epoch_of(&self, partition: PartitionId, offset: Offset) -> Option<LeaderEpoch> {
        self.replicas.partitions[self.replicas.slot(partition)?].epoch_of(offset)
    }
}
