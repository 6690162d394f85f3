//! Checks that what a topic keeps and promises depends on no single node's file.
//!
//! A topic begins with the values that keep most among the members' files. It takes another only once all files have
//! that, those of dead and removed members included. Then it must.

use std::collections::BTreeMap;

use highwater_shards::ids::{NodeId, PartitionId};
use highwater_shards::mail::{Assignment, Durability, PartitionConfig};

use super::{CheckResult, broken};
use crate::cluster::users::NodeFile;

pub const NAME: &str = "defaults";

#[derive(Debug, Default)]
pub struct DefaultsChecker {
    /// The values that the topics may have, the latest last.
    retentions: Vec<Option<i64>>,
    durabilities: Vec<Durability>,
    /// What each replica was last told.
    assigned: BTreeMap<(PartitionId, NodeId), PartitionConfig>,
}

/// Notes `first` if nothing is noted yet, and later any value that all of `values` are.
fn agree<T: Copy + PartialEq>(agreed: &mut Vec<T>, first: T, mut values: impl Iterator<Item = T>) {
    if agreed.is_empty() || (agreed.last() != Some(&first) && values.all(|value| value == first)) {
        agreed.push(first);
    }
}

impl DefaultsChecker {
    /// Takes the files of all that have ever been members, from the creation of the first topic on.
    pub fn on_files(&mut self, files: &[NodeFile]) {
        let most = NodeFile::keeping_most(files);
        agree(&mut self.retentions, most.retention_ms, files.iter().map(|file| file.retention_ms));
        agree(&mut self.durabilities, most.durability, files.iter().map(|file| file.durability));
    }

    /// Checks what a shard is told of a topic that sets neither its retention nor its durability.
    pub fn on_assigned(
        &mut self,
        node: NodeId,
        Assignment { partition, config, .. }: &Assignment,
    ) -> CheckResult {
        self.assigned.insert((*partition, node), *config);
        let (retention, durability) = (config.log.retention_ms, config.durability);
        // The last phase of a move flushes before it commits.
        let is_durable = durability == Durability::Fsync || self.durabilities.contains(&durability);
        if is_durable && self.retentions.contains(&retention) {
            return Ok(());
        }
        let what = format!(
            "{partition} has the retention {retention:?} and {durability:?} on node {node}, but the files have agreed only \
             on {:?} and {:?}",
            self.retentions, self.durabilities
        );
        Err(broken(NAME, what))
    }

    /// Describes a replica of the partition that lacks the latest agreed values, if there is one.
    pub fn why_behind(&self, Assignment { partition, replicas, .. }: &Assignment) -> Option<String> {
        let agreed = (*self.retentions.last()?, *self.durabilities.last()?);
        replicas.iter().find_map(|&node| {
            let has = self.assigned.get(&(*partition, node)).map(|it| (it.log.retention_ms, it.durability));
            (has != Some(agreed)).then(|| format!("{partition} has {has:?} on node {node}, not {agreed:?}"))
        })
    }
}
