//! A simulated `read_committed` consumer of one replica.

use std::collections::BTreeSet;

use highwater_shards::batch::{HEADER_BYTES, Records, parse_header};
use highwater_shards::ids::{Offset, PartitionId};
use highwater_shards::mail::{PartitionError, ReadError, ReadOut};
use highwater_shards::transaction::ledger::CommittedFilter;

use crate::checkers::tables::TableChecker;
use crate::checkers::transactions::{TransactionChecker, TxnBatchId};
use crate::checkers::{CheckResult, Violation, acked, broken};
use crate::cluster::node_id;
use crate::config::Config;

/// How often a replica is read before wrong keys count. A tombstone may expire between two reads of one consumer.
const AUDITS_MAX: u32 = 4;

#[derive(Debug)]
pub struct SimTxnConsumer {
    pub node: usize,
    pub partition: PartitionId,
    pub next: Offset,
    keys: BTreeSet<TxnBatchId>,
    audits: u32,
}

impl SimTxnConsumer {
    pub fn new(node: usize, partition: PartitionId) -> Self {
        Self { node, partition, next: Offset::ZERO, keys: BTreeSet::new(), audits: 0 }
    }

    pub fn rewind(&mut self) {
        self.next = Offset::ZERO;
        self.keys.clear();
    }

    pub fn on_read(&mut self, checker: &mut TransactionChecker, read: &ReadOut) -> CheckResult {
        let number = |bytes: &[u8]| usize::from_be_bytes(*bytes.first_chunk().expect("a number"));
        let mut filter = CommittedFilter::new(&read.aborted);
        for batch in &read.records {
            let header = parse_header(batch).expect("a stored batch");
            let (base, delivers) = (header.base().expect("a stored batch"), filter.delivers(&header));
            let records = Records::new(&header, &batch[HEADER_BYTES..]).flatten();
            for record in records.filter(|_| !header.attributes.is_control()) {
                let key = record.key.expect("each record has a key");
                let key = (number(key), number(&key[size_of::<usize>()..]));
                if record.value.is_some() {
                    checker.on_read(self.partition, base, key, delivers)?;
                    self.keys.extend(delivers.then_some(key));
                } else if delivers {
                    self.keys.remove(&key);
                }
            }
            self.next = base.plus(header.offsets());
        }
        Ok(())
    }

    pub fn on_error(&mut self, error: ReadError, config: &Config) -> CheckResult {
        if let PartitionError::Damaged { .. } = error.error {
            return Err(broken(acked::NAME, format!("{}: {}", self.partition, error.error)));
        }
        if let Some(ends) = error.ends.filter(|_| config.log(self.partition).retention_bytes.is_some()) {
            self.next = self.next.max(ends.log_start);
        }
        Ok(())
    }

    /// Checks the keys of a compacted replica that was read to its end. Returns false if it is to be read again.
    pub fn audit(&mut self, tables: &TableChecker, checker: &TransactionChecker) -> Result<bool, Violation> {
        self.audits += 1;
        match tables.audit(self.partition, node_id(self.node), &self.keys, checker) {
            Err(_) if self.audits < AUDITS_MAX => {
                self.rewind();
                Ok(false)
            }
            verdict => verdict.map(|()| true),
        }
    }
}
