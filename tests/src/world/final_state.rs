//! Shows [`crate::checkers::survivors`] what is left of each partition when a run ends.

use highwater_shards::ids::{NodeId, PartitionId};
use highwater_shards::shard::{ReplicaOffsets, Shard};

use super::{FrontOf, SimNodeBuilder, SimWorld};
use crate::checkers::survivors::{self, FinalPartitionState};
use crate::checkers::{
    CheckResult, ONE_CLUSTER, ONE_PROCESS, Violation, answered, balance, defaults, flushed, leaders,
    liveness, placement, truncation,
};
use crate::config::DamageScope;
use crate::judge::Judge;
use crate::net::index_of;
use crate::plane::Plane;

impl<B: SimNodeBuilder> SimWorld<B> {
    /// Returns the shard that has a node's replica, and the replica's state.
    pub(super) fn replica(
        &self,
        node: usize,
        id: PartitionId,
    ) -> Option<(&Shard<FrontOf<B>>, ReplicaOffsets)> {
        let machines = self.nodes[node].hosts.iter().filter_map(|host| host.machine.as_ref());
        machines.filter_map(B::as_real_shard).find_map(|shard| Some((shard, shard.look(id)?)))
    }

    /// Whether the run goes on after `violation`. Once acknowledged records are lost, clients hear nothing sound.
    pub(super) fn tolerates(&self, violation: &Violation) -> bool {
        let always =
            [survivors::NAME, leaders::NAME, liveness::NAME, answered::NAME, "fatal", "disk contract"];
        // Users' disks are sound, and their operators make no mistakes.
        let of_users = [
            truncation::NAME,
            flushed::NAME,
            defaults::NAME,
            balance::NAME,
            placement::NAME,
            ONE_CLUSTER,
            ONE_PROCESS,
        ];
        let is_checked = self.config.users.is_some() && of_users.contains(&violation.checker);
        self.config.allows_loss && !always.contains(&violation.checker) && !is_checked
    }

    /// Writes `violation` to the trace if the run goes on after it, and returns it otherwise.
    pub(super) fn note_if_tolerated(&mut self, violation: Violation) -> CheckResult {
        if !self.tolerates(&violation) {
            return Err(violation);
        }
        self.trace.tolerated(self.now, &violation);
        Ok(())
    }

    /// Describes a partition whose replicas do not all have the log of a leader, if there is one.
    pub(super) fn uneven(&self) -> Option<String> {
        self.watched.iter().filter(|_| self.config.triggers()).find_map(|&id| {
            let now = &self.plane.committed_assignments()?[&id];
            let look = |node: NodeId| self.replica(index_of(node), id).map(|(_, look)| look);
            let end = now.leader.and_then(look).filter(|look| look.leads.is_some()).map(|look| look.log_end);
            let ends: Vec<_> = now.replicas.iter().map(|&node| look(node).map(|look| look.log_end)).collect();
            let is_even = end.is_some() && ends.iter().all(|&other| other == end);
            (!is_even).then(|| format!("the leader of {id} ends at {end:?}, and its replicas at {ends:?}"))
        })
    }

    pub(super) fn audit_remains(&self) -> CheckResult {
        for &id in self.watched.iter().filter(|_| self.config.triggers()) {
            let leader = self
                .plane
                .committed_assignments()
                .and_then(|committed_assignments| committed_assignments[&id].leader)
                .expect("the run waited for one");
            let (shard, look) = self.replica(index_of(leader), id).expect("the run waited for it");
            let log = self.config.log(id);
            let set_aside = |node| {
                let hosts = self.nodes[index_of(node)].hosts.iter();
                hosts.flat_map(|host| host.disk.set_aside(id)).collect::<Vec<_>>()
            };
            let remains = FinalPartitionState {
                deleted: if log.retention_bytes.is_some() {
                    look.log_start.0
                } else {
                    self.judge.deleted(id)
                },
                has_gaps: log.compact || self.config.damage == Some(DamageScope::OneCopy),
                offsets: look.log_start.0..look.log_end.0,
                on_leader: &|at| shard.epoch_of(id, at),
                set_aside: &set_aside,
            };
            self.judge.audit_remains(id, &remains)?;
        }
        Ok(())
    }
}
