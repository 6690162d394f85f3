//! Tracks the consumer offsets that open transactions have written (KIP-447). This module does no I/O.
//!
//! Two transactions may write an offset for the same group and partition. If both commit, the offset that is later in
//! the log wins, whichever transaction commits first. This matches compaction, which also keeps the later record.

use std::collections::{BTreeMap, BTreeSet};

use highwater_shards::ids::{Map, PartitionIndex, ProducerId};
use highwater_shards::transaction::Outcome;

use super::offsets::{OffsetChange, StoredOffset};

/// The uncommitted offsets of one group. Maps `(topic, partition)` to a list of `(producer, offset)` in log order.
type GroupTxnOffsets = BTreeMap<(String, i32), Vec<(ProducerId, Option<StoredOffset>)>>;

#[derive(Debug, Default)]
pub struct UncommittedOffsets {
    by_group: BTreeMap<String, GroupTxnOffsets>,
    /// Maps `(offsets partition, producer)` to the groups with offsets in that producer's open transaction.
    groups: Map<(PartitionIndex, ProducerId), BTreeSet<String>>,
}

impl UncommittedOffsets {
    pub fn put(&mut self, slot: PartitionIndex, producer: ProducerId, change: OffsetChange) {
        let OffsetChange { group, topic, partition, new } = change;
        self.groups.entry((slot, producer)).or_default().insert(group.clone());
        let writers = self.by_group.entry(group).or_default().entry((topic, partition)).or_default();
        writers.retain(|(writer, _)| *writer != producer);
        writers.push((producer, new));
    }

    /// Handles a non-transactional offset commit. Any offset that an open transaction wrote earlier for the same group
    /// and partition is dropped. `change` must be later in the log than those offsets.
    pub fn supersede(&mut self, change: &OffsetChange) {
        if let Some(offsets) = self.by_group.get_mut(&change.group) {
            offsets.remove(&(change.topic.clone(), change.partition));
        }
    }

    /// Ends the transaction of `producer`. A commit returns the offset changes to apply. An abort returns none.
    pub fn end(&mut self, slot: PartitionIndex, producer: ProducerId, outcome: Outcome) -> Vec<OffsetChange> {
        let mut changes = Vec::new();
        for group in self.groups.remove(&(slot, producer)).unwrap_or_default() {
            let Some(offsets) = self.by_group.get_mut(&group) else { continue };
            offsets.retain(|(topic, partition), writers| {
                let Some(at) = writers.iter().position(|(writer, _)| *writer == producer) else {
                    return true;
                };
                let (_, new) = writers.remove(at);
                if outcome == Outcome::Commit {
                    writers.drain(..at);
                    changes.push(OffsetChange {
                        group: group.clone(),
                        topic: topic.clone(),
                        partition: *partition,
                        new,
                    });
                }
                !writers.is_empty()
            });
            if offsets.is_empty() {
                self.by_group.remove(&group);
            }
        }
        changes
    }

    /// Drops all uncommitted offsets of an offsets partition that this node no longer leads.
    pub fn unload(&mut self, slot: PartitionIndex) {
        let groups = self.groups.iter().filter(|((of, _), _)| *of == slot).flat_map(|(_, groups)| groups);
        for group in groups {
            self.by_group.remove(group);
        }
        self.groups.retain(|(of, _), _| *of != slot);
    }

    /// Returns the partitions for which a group has uncommitted offsets.
    pub fn partitions(&self, group: &str) -> impl Iterator<Item = &(String, i32)> {
        self.by_group.get(group).into_iter().flat_map(BTreeMap::keys)
    }
}
