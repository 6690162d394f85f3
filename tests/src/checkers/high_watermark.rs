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
    /// Whether the high watermark is blocked, because the ISR or its minimum size demands more than this one node.
    /// After a restart in this state, the node may report a lower high watermark than before.
    withheld: bool,
    /// Number of times that `withheld` has changed from `false` to `true`.
    withholdings: u32,
    /// The rises of the high watermark since the node booted, oldest first, as `(offset, time first seen by a client)`.
    heard: Vec<(u64, Instant)>,
}

/// What clients knew of the high watermark when a request was sent. The response must not report less.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct WatermarkFloor {
    boot: u64,
    ever: u64,
    withheld: bool,
    withholdings: u32,
}

impl NodeWatermarkChecker {
    pub fn add(&mut self, partition: PartitionId, durability: Durability) {
        let fsync = durability == Durability::Fsync;
        self.marks.insert(
            partition,
            ObservedWatermark {
                fsync,
                boot: 0,
                ever: 0,
                withheld: false,
                withholdings: 0,
                heard: Vec::new(),
            },
        );
    }

    pub fn floor(&self, partition: PartitionId) -> WatermarkFloor {
        let m = &self.marks[&partition];
        WatermarkFloor { boot: m.boot, ever: m.ever, withheld: m.withheld, withholdings: m.withholdings }
    }

    /// Returns the lower bound for the high watermark in a response. Take `floor` when the request is sent.
    ///
    /// Values from before a restart count only for fsync topics, and only if the high watermark was free to advance.
    pub fn least(&self, partition: PartitionId, floor: WatermarkFloor) -> u64 {
        let m = &self.marks[&partition];
        // What clients heard from earlier incarnations counts only if the high
        // watermark could advance when the request was sent, and at all times since.
        let known = m.fsync && !floor.withheld && m.withholdings == floor.withholdings;
        if known { floor.boot.max(floor.ever) } else { floor.boot }
    }

    pub fn set_withheld(&mut self, partition: PartitionId, withheld: bool) {
        let m = self.marks.get_mut(&partition).expect("partitions are added when they are made");
        m.withholdings += u32::from(withheld && !m.withheld);
        m.withheld = withheld;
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
        floor: WatermarkFloor,
        boot: BootNumber,
        present: BootNumber,
        now: Instant,
    ) -> CheckResult {
        // The answer may be one of an earlier incarnation. So it is compared with
        // what was known at the time of the request, not with what is known now.
        let least = self.least(partition, floor);
        if high_watermark < least {
            let what = format!("{partition}: {high_watermark} after {least} had been heard");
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
