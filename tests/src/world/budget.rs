//! Notices when faults go beyond what a topic's settings promise to survive. Until then a run checks every invariant,
//! and afterwards only those that hold [when records may be lost](crate::config::Config::allows_loss).

use std::time::Duration;

use highwater_shards::ids::PartitionId;
use highwater_shards::mail::{Assignment, Durability};

use super::{SimNodeBuilder, SimWorld, WorldEvent};
use crate::config::DamageScope;
use crate::judge::Judge;
use crate::net::{index_of, node_id};
use crate::plane::Plane;

impl<B: SimNodeBuilder> SimWorld<B> {
    /// Returns the partitions' assignments, for as long as the run may yet exceed its budget.
    fn within_budget(&self) -> impl Iterator<Item = &Assignment> {
        let is_open = self.config.may_exceed_budget && !self.config.allows_loss;
        self.plane.committed_assignments().filter(|_| is_open).into_iter().flat_map(|all| all.values())
    }

    /// Allows loss if the crash of a node, which is about to happen, may cost records of a `replicated` topic.
    pub(super) fn budget_crash(&mut self, node: usize) {
        let replicated =
            || self.within_budget().filter(|now| now.config.durability == Durability::Replicated);
        let is_unflushed = |now: &Assignment| {
            self.replica(node, now.partition).is_some_and(|(_, log)| log.flushed_end < log.log_end)
        };
        if replicated().any(is_unflushed) {
            self.exceed_budget("a crash takes records that were not flushed");
        } else if replicated().any(|now| self.ends_quorum(node, now.partition)) {
            self.exceed_budget("all nodes of a quorum have crashed");
        }
    }

    /// Whether no other holder that serves has all that a quorum has committed. A node that has crashed is no longer a
    /// holder (rule R27), so a replica that lags may then be elected.
    fn ends_quorum(&self, node: usize, partition: PartitionId) -> bool {
        let Some(committed) = self.judge.committed_by_quorum(partition) else { return false };
        let mut others = self.plane.holders(partition).map(index_of).filter(|&other| other != node);
        !others.any(|other| {
            self.ready(other).next().is_some() && self.log_end(other, partition) >= Some(committed)
        })
    }

    /// Allows loss if only the damaged node is known to have all records of a partition.
    pub(super) fn budget_damage(&mut self) {
        let damaged = match self.config.damage {
            Some(DamageScope::OneNode(victim)) if self.counts.damages > 0 => Some(victim),
            _ => self.unreadable_node,
        };
        let Some(victim) = damaged else { return };
        let depends_on_victim = |now: &Assignment| {
            let copies_min = now.replicas.len().min(now.config.isr_min as usize);
            let survives_damage = now.config.durability == Durability::Fsync && copies_min >= 2;
            !survives_damage && self.plane.holders(now.partition).all(|holder| holder == node_id(victim))
        };
        if self.within_budget().any(depends_on_victim) {
            self.exceed_budget("no sound node is in the ISR or the ELR");
        }
    }

    fn exceed_budget(&mut self, why: &str) {
        self.trace.note(self.now, &format!("records may be lost from now on: {why}"));
        self.counts.budgets_exceeded += 1;
        self.config.allows_loss = true;
        self.judge.allow_loss();
        self.after(Duration::from_secs(10), WorldEvent::AcceptLoss);
    }
}
