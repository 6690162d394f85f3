//! Checks that every replica of a compacted partition ends with the same keys (invariant I13): a committed key is there
//! unless a tombstone deleted it, and a deleted key never comes back.

use std::collections::{BTreeMap, BTreeSet};

use highwater_shards::ids::{NodeId, PartitionId};

use super::transactions::{TransactionChecker, TxnBatchId};
use super::{CheckResult, broken};
use crate::rng::Rng;

pub const NAME: &str = "I13 tables";

/// The batches of each partition. Each has a key of its own, and may delete the key of an earlier one.
#[derive(Debug, Default)]
pub struct TableChecker {
    batches: BTreeMap<PartitionId, Vec<(TxnBatchId, Option<TxnBatchId>)>>,
}

impl TableChecker {
    /// Registers a batch. Returns the committed key that it is to delete, if any.
    pub fn write(
        &mut self,
        partition: PartitionId,
        key: TxnBatchId,
        all: &TransactionChecker,
        rng: &mut Rng,
    ) -> Option<TxnBatchId> {
        let batches = self.batches.entry(partition).or_default();
        let earlier = batches.get(rng.index(batches.len().max(1))).map(|&(key, _)| key);
        let deletes = earlier.filter(|&(txn, _)| all.outcome(txn) == Some(true));
        batches.push((key, deletes));
        deletes
    }

    /// Checks the keys that a consumer is left with after it has read a whole replica.
    pub fn audit(
        &self,
        partition: PartitionId,
        node: NodeId,
        keys: &BTreeSet<TxnBatchId>,
        all: &TransactionChecker,
    ) -> CheckResult {
        let batches = self.batches.get(&partition).map_or(&[][..], Vec::as_slice);
        for &(key, _) in batches.iter().filter(|(key, _)| all.outcome(key.0) == Some(true)) {
            let tombstones = batches.iter().filter(|(_, deletes)| *deletes == Some(key));
            let outcomes: Vec<_> = tombstones.map(|(by, _)| all.outcome(by.0)).collect();
            let what = match keys.contains(&key) {
                true if outcomes.contains(&Some(true)) => "was deleted, and is",
                false if outcomes.iter().all(|outcome| *outcome == Some(false)) => {
                    "was committed, and is not"
                }
                _ => continue,
            };
            return Err(broken(NAME, format!("{partition}: the key {key:?} {what} on node {node}")));
        }
        Ok(())
    }
}
