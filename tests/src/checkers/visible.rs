//! Checks that consumers never see a record before the high watermark passes it (invariant I10). Also checks that a
//! read returns the requested batches.
//!
//! A *freeze* is a period in which missing replicas keep a partition's high watermark from advancing. Records that are
//! sent during a freeze must stay hidden from consumers until the freeze ends.

use std::collections::BTreeMap;

use highwater_shards::ids::PartitionId;

use super::{CheckResult, broken};
use crate::records::ServedBatch;
use crate::sent_batches::SentBatches;
use crate::wire::{ReadCall, WireReadAnswer};

pub const NAME: &str = "I10 visible";

#[derive(Debug, Default)]
pub struct VisibilityChecker {
    freezes: BTreeMap<PartitionId, Freeze>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Freeze {
    count: u32,
    on: bool,
}

impl VisibilityChecker {
    /// Records that the partition's high watermark is frozen. Call this when the leader gets an ISR that is below its
    /// minimum size.
    pub fn begin_freeze(&mut self, partition: PartitionId) {
        let f = self.freezes.entry(partition).or_default();
        f.count += u32::from(!f.on);
        f.on = true;
    }

    /// Records that the partition's high watermark may advance. Call this before a shard gets the assignment that
    /// unfreezes it.
    pub fn end_freeze(&mut self, partition: PartitionId) {
        self.freezes.entry(partition).and_modify(|f| f.on = false);
    }

    /// Returns the id of the partition's current freeze, a period in which the high watermark cannot advance. Returns
    /// `None` if the high watermark can advance.
    pub fn freeze(&self, partition: PartitionId) -> Option<u32> {
        let f = self.freezes.get(&partition)?;
        f.on.then_some(f.count)
    }

    pub fn check(
        &self,
        sent_batches: &SentBatches,
        partition: PartitionId,
        batch: &ServedBatch,
    ) -> CheckResult {
        let now = self.freeze(partition);
        if now.is_some() && sent_batches.of(batch.uid).frozen == now {
            let (uid, at) = (batch.uid, batch.base_offset);
            let what =
                format!("{partition}: {uid:?} at {at} is visible though the high watermark stands still");
            return Err(broken(NAME, what));
        }
        Ok(())
    }
}

/// Checks the batches that a read returned:
///
/// - The first batch contains the requested offset.
/// - The batches follow each other without gaps.
/// - Their leader epochs never decrease.
/// - No batch extends beyond the high watermark.
/// - There is at least one batch if the requested offset is below the high watermark.
pub fn check_shape(read: &ReadCall, said: &WireReadAnswer, batches: &[ServedBatch]) -> CheckResult {
    let (partition, offset, hw) = (read.partition, read.offset.0, said.high_watermark.0);
    let wrong = |what: String| Err(broken(NAME, format!("{partition}: a read at {offset}: {what}")));
    let Some(first) = batches.first() else {
        if offset < hw {
            return wrong(format!("nothing, though the high watermark is {hw}"));
        }
        return Ok(());
    };
    if !(first.base_offset..first.base_offset + u64::from(first.records)).contains(&offset) {
        return wrong(format!("the first batch is at {}", first.base_offset));
    }
    let mut next = first.base_offset;
    let mut epoch = -1;
    for batch in batches {
        if batch.base_offset != next {
            return wrong(format!("a batch at {} where {next} follows", batch.base_offset));
        }
        if batch.leader_epoch < epoch {
            return wrong(format!("leader epoch {} after {epoch} at {next}", batch.leader_epoch));
        }
        epoch = batch.leader_epoch;
        next += u64::from(batch.records);
    }
    if next > hw {
        return wrong(format!("records up to {next}, though the high watermark is {hw}"));
    }
    Ok(())
}
