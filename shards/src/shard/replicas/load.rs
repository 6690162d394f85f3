//! Estimates how the shard's processor time divides among its partitions, for the node's balancer.
//!
//! Timing each request would cost more than many a request. So the time of the whole thread is measured, and requests
//! and bytes say whose it was.

use std::time::Duration;

use crate::handoff::Load;
use crate::ids::{Map, PartitionId};
use crate::time::Instant;

const REPORT_EVERY: Duration = Duration::from_secs(1);
/// The rough cost of a request, a batch or a read in nanoseconds. Each two bytes add one.
const STEP_NANOS: u64 = 4000;

#[derive(Debug, Default)]
pub struct PartitionCpuUsage {
    pub is_measured: bool,
    /// When the next report is due, unless there is nothing to report.
    pub due: Option<Instant>,
    /// The work since the last report. `None` stands for the partitions of other shards.
    work: Map<Option<PartitionId>, u64>,
    total: Duration,
}

impl PartitionCpuUsage {
    #[inline]
    pub fn charge(&mut self, now: Instant, partition: Option<PartitionId>, bytes: usize) {
        if self.is_measured {
            *self.work.entry(partition).or_default() += STEP_NANOS + bytes as u64 / 2;
            self.due.get_or_insert(now + REPORT_EVERY);
        }
    }

    /// Returns the report if it is due. A driver replaces the estimate of [`Load::busy`] by its measurement.
    pub fn report(&mut self, now: Instant) -> Option<Load> {
        self.due.take_if(|due| *due <= now)?;
        self.total += Duration::from_nanos(self.work.values().sum());
        let other = self.work.remove(&None).unwrap_or(0);
        let partitions = self.work.drain().filter_map(|(partition, work)| Some((partition?, work))).collect();
        Some(Load { busy: self.total, partitions, other })
    }
}
