//! Checks that no in-sync replica truncates committed records (invariant I6). Also checks that a restarted replica
//! still has everything that it had flushed.

use std::collections::{BTreeMap, BTreeSet};

use highwater_shards::ids::{NodeId, Offset, PartitionId};
use highwater_shards::mail::Assignment;

use super::{CheckResult, broken};

pub const NAME: &str = "I6 truncation";

#[derive(Debug, Default)]
pub struct TruncationChecker {
    replicas: BTreeMap<(PartitionId, NodeId), TrackedReplica>,
    /// Replicas that were removed from their node. If such a replica returns, it need not have its old records.
    left: BTreeSet<(PartitionId, NodeId)>,
    pub count: u64,
}

#[derive(Clone, Copy, Debug)]
struct TrackedReplica {
    incarnation: u32,
    log_end: Offset,
    flushed_end: Offset,
    /// Whether a crash may leave the log empty, because it may just have been recopied (rule R57).
    may_be_voided: bool,
}

/// The observed state of a replica.
#[derive(Clone, Copy, Debug)]
pub struct ObservedReplica {
    pub node: NodeId,
    pub incarnation: u32,
    pub log_end: Offset,
    pub flushed_end: Offset,
}

impl TruncationChecker {
    /// Records that `node` no longer holds a replica of the partition. If the node later gets the partition back, an
    /// empty log does not count as data loss.
    pub fn on_left(&mut self, partition: PartitionId, node: NodeId) {
        self.left.insert((partition, node));
        self.replicas.remove(&(partition, node));
    }

    /// Records that one of the node's stale logs is recopied. Until it takes records again, a crash may empty it.
    pub fn on_recopied(&mut self, node: NodeId) {
        self.replicas
            .iter_mut()
            .filter(|((_, of), _)| *of == node)
            .for_each(|(_, it)| it.may_be_voided = true);
    }

    /// Checks that a replica has not lost committed or flushed records since the previous call for that replica.
    ///
    /// - `committed_assignments` is the partition's current assignment, including its ISR.
    /// - `committed` is the largest high watermark that any leader has had so far.
    /// - `seen` is the replica's current state.
    pub fn on_seen(
        &mut self,
        committed_assignments: &Assignment,
        committed: Offset,
        seen: &ObservedReplica,
    ) -> CheckResult {
        let ObservedReplica { node, incarnation, log_end, flushed_end } = *seen;
        let partition = committed_assignments.partition;
        if !committed_assignments.replicas.contains(&node) {
            return Ok(());
        }
        let last = self.replicas.get(&(partition, node)).copied();
        let may_be_voided = last.is_some_and(|last| last.may_be_voided && last.log_end == log_end);
        self.replicas
            .insert((partition, node), TrackedReplica { incarnation, log_end, flushed_end, may_be_voided });
        let Some(last) = last else { return Ok(()) };
        if last.incarnation != incarnation {
            // An empty log has nothing on its disk.
            let is_voided = last.may_be_voided && flushed_end == Offset::ZERO;
            if log_end < last.flushed_end && !is_voided && !self.left.contains(&(partition, node)) {
                let what = format!(
                    "{partition}: node {node} had {} on its disk and came back with {log_end}",
                    last.flushed_end
                );
                return Err(broken(NAME, what));
            }
            return Ok(());
        }
        if log_end < last.log_end {
            self.count += 1;
            if committed_assignments.isr.contains(&node) && log_end < committed {
                let what = format!(
                    "{partition}: node {node} is in sync and truncates from {} to {log_end}, though {committed} is committed",
                    last.log_end
                );
                return Err(broken(NAME, what));
            }
        }
        Ok(())
    }
}
