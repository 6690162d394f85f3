//! I12: transactions are isolated and atomic.
//!
//! `read_committed` consumers get no record before its producer has asked to commit, get none twice, and agree on every
//! batch. In the end each transaction is whole or absent, and each acknowledged one is whole. Every transaction also
//! advances its group's offset by one, so the whole transactions must count up without a gap or a repetition.

use std::collections::BTreeMap;

use highwater_shards::ids::{Offset, PartitionId};

use super::{Verdict, broken};

pub const NAME: &str = "I12 transactions";

/// A batch, by the number of its transaction and its own number in that transaction.
pub type Part = (usize, usize);

#[derive(Debug, Default)]
pub struct Transactions {
    all: Vec<Transaction>,
    /// Whether consumers delivered or skipped the batch at each offset.
    delivered: BTreeMap<(PartitionId, Offset), bool>,
}

#[derive(Debug, Default)]
struct Transaction {
    group: usize,
    /// The group's offset when the transaction began.
    input: i64,
    parts: usize,
    may_commit: bool,
    is_acked: bool,
    seen: BTreeMap<usize, Offset>,
}

impl Transactions {
    /// Returns the number of a new transaction.
    pub fn begin(&mut self, group: usize, input: i64, parts: usize) -> usize {
        self.all.push(Transaction { group, input, parts, ..Transaction::default() });
        self.all.len() - 1
    }

    pub fn on_commit_sent(&mut self, txn: usize) {
        self.all[txn].may_commit = true;
    }

    pub fn on_commit_acked(&mut self, txn: usize) {
        self.all[txn].is_acked = true;
    }

    pub fn on_read(
        &mut self,
        partition: PartitionId,
        at: Offset,
        (number, part): Part,
        delivers: bool,
    ) -> Verdict {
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
    pub fn audit(&self, group: usize, offset: i64) -> Verdict {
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

    /// Returns the numbers of acknowledged commits and of batches that consumers skipped.
    pub fn counts(&self) -> (u64, u64) {
        let skipped = self.delivered.values().filter(|delivered| !**delivered).count();
        (self.all.iter().filter(|txn| txn.is_acked).count() as u64, skipped as u64)
    }
}
