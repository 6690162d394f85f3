//! Checks that a log starts where clients have asked it to (invariant I14): never further on, and on a leader never
//! before a deletion that was answered.

use std::collections::BTreeMap;

use highwater_shards::ids::{NodeId, Offset, PartitionId};

use super::{CheckResult, broken};

pub const NAME: &str = "I14 deletions";

#[derive(Debug, Default)]
pub struct DeletionChecker {
    asked: BTreeMap<PartitionId, Offset>,
    answered: BTreeMap<PartitionId, Offset>,
    pub count: u64,
}

impl DeletionChecker {
    /// Returns the offset below which records may be gone.
    pub fn asked(&self, partition: PartitionId) -> Offset {
        self.asked.get(&partition).copied().unwrap_or_default()
    }

    pub fn on_asked(&mut self, partition: PartitionId, before: Offset) {
        self.asked.insert(partition, before.max(self.asked(partition)));
    }

    pub fn on_answered(&mut self, partition: PartitionId, before: Offset) {
        let answered = self.answered.entry(partition).or_default();
        self.count += u64::from(before > *answered);
        *answered = before.max(*answered);
    }

    /// Checks a replica's log start. `leads` is whether it leads in the latest leader epoch.
    pub fn check(&self, partition: PartitionId, node: NodeId, log_start: Offset, leads: bool) -> CheckResult {
        let (asked, answered) = (self.asked(partition), self.answered.get(&partition).copied());
        let what = match answered {
            _ if log_start > asked => format!("only records before {asked} were to be deleted"),
            Some(answered) if leads && log_start < answered => {
                format!("a deletion up to {answered} was answered")
            }
            _ => return Ok(()),
        };
        Err(broken(NAME, format!("{partition}: the log of node {node} starts at {log_start}, though {what}")))
    }
}
