//! Checks that the log keeps each producer's batches in their original order.
//!
//! Order is required only within an [`OrderingLane`]. An idempotent producer has one lane. A non-idempotent producer has one
//! lane per connection. This check is part of invariant I1, that acknowledged batches stay readable.

use std::collections::BTreeMap;

use highwater_shards::ids::PartitionId;

use super::{CheckResult, broken};
use crate::records::Uid;
use crate::sent_batches::{OrderingLane, SentBatches};

pub const NAME: &str = "I1 order";

/// Checks the order of the batches in a whole log. `log` is sorted by offset.
pub fn audit(sent_batches: &SentBatches, partition: PartitionId, log: &[(u64, Uid)]) -> CheckResult {
    let mut last: BTreeMap<OrderingLane, Uid> = BTreeMap::new();
    for &(at, uid) in log {
        let before = last.insert(sent_batches.of(uid).lane, uid);
        if let Some(before) = before.filter(|&b| b >= uid) {
            return Err(broken(NAME, format!("{partition} at {at}: {uid:?} stands behind {before:?}")));
        }
        if let Some(lost) = sent_batches.of(uid).covers.filter(|&covered| Some(covered) != before) {
            return Err(broken(
                NAME,
                format!("{partition} at {at}: {uid:?} has overtaken {lost:?}, which counts as delivered"),
            ));
        }
    }
    Ok(())
}
