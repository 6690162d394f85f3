//! Checks that the high watermark of a single node does not regress (invariant I2). For an fsync topic, this holds even
//! across restarts. For other topics, it holds only within one incarnation (process run) of the node.
//!
//! Responses on different connections may overtake each other. So a response is compared only with the high watermarks
//! that clients had received before its request was sent.

use std::collections::BTreeMap;

use highwater_shards::ids::PartitionId;
use highwater_shards::mail::Durability;
use highwater_shards::time::Instant;

use super::{CheckResult, broken};
use crate::sent_batches::BootNumber;

pub const NAME: &str = "I2 high watermark";

#[derive(Debug, Default)]
pub struct NodeWatermarkChecker {
    marks: BTreeMap<PartitionId, ObservedWatermark>,
}

#[derive(Debug)]
struct ObservedWatermark {
    fsync: bool,
    /// The highest value that clients have received during the node's current boot.
    boot: u64,
    /// The largest high watermark that clients have ever received, across restarts. It is tracked only for fsync
    /// topics, where a crash must not lower the high watermark.
    ever: u64,
    /// The rises of the high watermark since the node booted, oldest first, as `(offset, time first seen by a client)`.
    heard: Vec<(u64, Instant)>,
}

impl NodeWatermarkChecker {
    pub fn add(&mut self, partition: PartitionId, durability: Durability) {
        let fsync = durability == Durability::Fsync;
        self.marks.insert(partition, ObservedWatermark { fsync, boot: 0, ever: 0, heard: Vec::new() });
    }

    /// Returns the lower bound for the high watermark in the response to a request that is sent now.
    pub fn floor(&self, partition: PartitionId) -> u64 {
        let m = &self.marks[&partition];
        m.boot.max(m.ever)
    }

    /// Records that a response has shown a client that the high watermark is at least `end`.
    ///
    /// - `boot` is the node incarnation that sent the response.
    /// - `present` is the node's current incarnation.
    pub fn passed(
        &mut self,
        partition: PartitionId,
        end: u64,
        boot: BootNumber,
        present: BootNumber,
        now: Instant,
    ) {
        let m = self.marks.get_mut(&partition).expect("partitions are added when they are made");
        if m.fsync {
            m.ever = m.ever.max(end);
        }
        if boot == present && end > m.boot {
            m.boot = end;
            m.heard.push((end, now));
        }
    }

    /// Returns when a client first saw a high watermark above `offset`. Only responses since the last restart count.
    pub fn heard_above(&self, partition: PartitionId, offset: u64) -> Option<Instant> {
        let heard = &self.marks[&partition].heard;
        heard.get(heard.partition_point(|&(end, _)| end <= offset)).map(|&(_, at)| at)
    }

    /// Checks that the high watermark in a response has not regressed, and records it. Take `floor` when the request is
    /// sent.
    pub fn on_seen(
        &mut self,
        partition: PartitionId,
        high_watermark: u64,
        floor: u64,
        boot: BootNumber,
        present: BootNumber,
        now: Instant,
    ) -> CheckResult {
        // The answer may be one of an earlier incarnation. So it is compared with
        // what was known at the time of the request, not with what is known now.
        if high_watermark < floor {
            let what = format!("{partition}: {high_watermark} after {floor} had been heard");
            return Err(broken(NAME, what));
        }
        self.passed(partition, high_watermark, boot, present, now);
        Ok(())
    }

    pub fn crash(&mut self) {
        for m in self.marks.values_mut() {
            m.boot = 0;
            m.heard.clear();
        }
    }
}
