//! Checks that transactions are isolated and atomic (invariant I12).
//!
//! - A `read_committed` consumer gets a record only after its producer has asked to commit.
//! - No batch is delivered at two different offsets.
//! - All consumers agree on whether a batch is committed or aborted.
//! - At the end, each transaction has been delivered either completely or not at all.
//! - A transaction whose commit was acknowledged has been delivered completely.
//!
//! Each transaction also reads a consumer group's committed offset N, and commits N + 1. So a group's first delivered
//! transaction must have read 0, the second 1, and so on.

use std::collections::BTreeMap;

use highwater_shards::ids::{Offset, PartitionId};

use super::{CheckResult, broken};

pub const NAME: &str = "I12 transactions";

/// Identifies a batch as `(transaction id, index of the batch within the transaction)`.
pub type TxnBatchId = (usize, usize);

#[derive(Debug, Default)]
pub struct TransactionChecker {
    all: Vec<ObservedTransaction>,
    /// The outcome for the batch at each offset: `true` if consumers delivered the batch, `false` if they skipped it as
    /// aborted.
    delivered: BTreeMap<(PartitionId, Offset), bool>,
}

#[derive(Debug, Default)]
struct ObservedTransaction {
    group: usize,
    /// The consumer group's committed offset, as read at the start of this transaction.
    input: i64,
    parts: usize,
    may_commit: bool,
    is_acked: bool,
    seen: BTreeMap<usize, Offset>,
}

impl TransactionChecker {
    /// Registers a new transaction, and returns its id.
    ///
    /// - `group` is the consumer group whose committed offset the transaction advances.
    /// - `input` is that offset at the start of the transaction.
    /// - `parts` is the number of batches in the transaction.
    pub fn begin(&mut self, group: usize, input: i64, parts: usize) -> usize {
        self.all.push(ObservedTransaction { group, input, parts, ..ObservedTransaction::default() });
        self.all.len() - 1
    }

    pub fn on_commit_sent(&mut self, txn: usize) {
        self.all[txn].may_commit = true;
    }

    pub fn on_commit_acked(&mut self, txn: usize) {
        self.all[txn].is_acked = true;
    }

    /// Returns whether a transaction is committed, or `None` if its producer has asked for that and got no answer.
    pub fn outcome(&self, txn: usize) -> Option<bool> {
        let txn = &self.all[txn];
        (txn.is_acked == txn.may_commit).then_some(txn.is_acked)
    }

    pub fn on_read(
        &mut self,
        partition: PartitionId,
        at: Offset,
        (number, part): TxnBatchId,
        delivers: bool,
    ) -> CheckResult {
        let txn = &mut self.all[number];
        let what = if *self.delivered.entry((partition, at)).or_insert(delivers) != delivers {
            "is committed for one consumer and aborted for another"
        } else if delivers && !txn.may_commit {
            "is delivered, but its producer has not committed"
        } else if delivers && *txn.seen.entry(part).or_insert(at) != at {
            "is delivered twice"
        } else {
            return Ok(());
        };
        Err(broken(NAME, format!("batch {part} of transaction {number}, at {at} of {partition}, {what}")))
    }

    /// Checks a group's transactions against its final offset, after all logs were read to their ends.
    pub fn audit(&self, group: usize, offset: i64) -> CheckResult {
        let mut inputs = Vec::new();
        for (number, txn) in self.all.iter().enumerate().filter(|(_, txn)| txn.group == group) {
            if txn.seen.len() == txn.parts {
                inputs.push(txn.input);
            } else if txn.is_acked || !txn.seen.is_empty() {
                return Err(broken(NAME, format!("transaction {number} is not whole: {txn:?}")));
            }
        }
        if !inputs.iter().copied().eq(0..offset) {
            return Err(broken(NAME, format!("group {group} is at {offset}, but has processed {inputs:?}")));
        }
        Ok(())
    }

    /// Returns two counts: how many commits were acknowledged, and how many batches consumers skipped as aborted.
    pub fn counts(&self) -> (u64, u64) {
        let skipped = self.delivered.values().filter(|delivered| !**delivered).count();
        (self.all.iter().filter(|txn| txn.is_acked).count() as u64, skipped as u64)
    }
}
