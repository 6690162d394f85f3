//! I2: the high watermark never regresses within an incarnation of the node, and for an fsync topic never at all.
//!
//! Answers on different connections may overtake each other. So an answer is only compared
//! with what clients had heard before its request was sent, and must not be below that.

use std::collections::BTreeMap;

use highwater_shards::ids::PartitionId;
use highwater_shards::mail::Durability;
use highwater_shards::time::Instant;

use super::{Verdict, broken};
use crate::shadow::Boot;

pub const NAME: &str = "I2 high watermark";

#[derive(Debug, Default)]
pub struct HighWatermarks {
    marks: BTreeMap<PartitionId, Mark>,
}

#[derive(Debug)]
struct Mark {
    fsync: bool,
    /// Highest high watermark that clients have heard of in this incarnation.
    boot: u64,
    /// Highest high watermark that clients have ever heard of and that no crash may undo.
    ever: u64,
    /// Whether the high watermark cannot advance, because replicas are missing.
    /// The node then does not know the high watermark after a restart.
    withheld: bool,
    /// Number of times that `withheld` became true.
    withholdings: u32,
    /// High watermarks that clients have heard of in this incarnation, each with the time when it was first heard. The
    /// list is in ascending order of both.
    heard: Vec<(u64, Instant)>,
}

/// What clients had heard of the high watermark when a request was sent. The answer must not be below it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Floor {
    boot: u64,
    ever: u64,
    withheld: bool,
    withholdings: u32,
}

impl HighWatermarks {
    pub fn add(&mut self, partition: PartitionId, durability: Durability) {
        let fsync = durability == Durability::Fsync;
        self.marks.insert(
            partition,
            Mark { fsync, boot: 0, ever: 0, withheld: false, withholdings: 0, heard: Vec::new() },
        );
    }

    pub fn floor(&self, partition: PartitionId) -> Floor {
        let m = &self.marks[&partition];
        Floor { boot: m.boot, ever: m.ever, withheld: m.withheld, withholdings: m.withholdings }
    }

    /// Returns the lowest valid high watermark for the answer to a request.
    /// `floor` is what clients had heard when the request was sent.
    pub fn least(&self, partition: PartitionId, floor: Floor) -> u64 {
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

    /// Called when a client has heard of a high watermark of at least `end`.
    pub fn passed(&mut self, partition: PartitionId, end: u64, boot: Boot, present: Boot, now: Instant) {
        let m = self.marks.get_mut(&partition).expect("partitions are added when they are made");
        if m.fsync {
            m.ever = m.ever.max(end);
        }
        if boot == present && end > m.boot {
            m.boot = end;
            m.heard.push((end, now));
        }
    }

    /// Returns the time at which a client first heard in this incarnation that the high watermark is above `offset`.
    pub fn heard_above(&self, partition: PartitionId, offset: u64) -> Option<Instant> {
        let heard = &self.marks[&partition].heard;
        heard.get(heard.partition_point(|&(end, _)| end <= offset)).map(|&(_, at)| at)
    }

    /// Checks the high watermark in an answer. `floor` is what clients had heard when the request was sent.
    pub fn on_seen(
        &mut self,
        partition: PartitionId,
        high_watermark: u64,
        floor: Floor,
        boot: Boot,
        present: Boot,
        now: Instant,
    ) -> Verdict {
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
