//! Ends a replica's streams at the shard that it leaves, and begins them again at the next.
//!
//! The replica keeps its leader epoch, its ISR and what it knows of its followers. To them, a handoff is a redirection.

use super::super::following::LeaderLinkId;
use super::ShardReplication;
use crate::ids::ShardId;
use crate::log::Slot;
use crate::mail::Assignment;
use crate::shard::replicas::{ReplicaCore, Replicas};
use crate::stream::Refusal;

/// What replication knows of a replica.
#[derive(Debug, Default)]
pub(in crate::shard) struct ReplicationRole {
    leads: Option<Assignment>,
    follows: Option<LeaderLinkId>,
}

impl ShardReplication {
    /// Returns why the replica cannot leave the shard now.
    pub fn obstacle(&self, replicas: &ReplicaCore, slot: Slot) -> Option<&'static str> {
        let partition = &replicas.partitions[slot];
        if self.repairs.is_in_repair(slot)
            || partition.derived_end().is_some()
            || partition.trust.is_suspect()
        {
            Some("it is being repaired")
        } else if self.following.awaits_checkpoint(replicas, slot) {
            Some("it waits for a checkpoint")
        } else if self.candidacies.is_candidate(slot) {
            Some("it is comparing its log with the other replicas")
        } else if self.drains.has(slot) {
            Some("its leader is about to change")
        } else {
            self.stalls.has_stalled_disk().then_some("the disk stands still")
        }
    }

    /// Keeps other nodes from changing the replica's log. A leader still serves the followers that it has.
    pub fn freeze(&mut self, slot: Slot) -> ReplicationRole {
        self.leading.set_frozen(Some(slot));
        let follows = self.following.link_of(slot);
        self.following.unfollow(&mut self.core, &mut self.repairs, slot);
        ReplicationRole { leads: self.candidacies.assignment(slot).cloned(), follows }
    }

    /// Lets a replica that was frozen here go on.
    pub fn thaw(&mut self, slot: Slot, role: &ReplicationRole) {
        self.leading.set_frozen(None);
        role.follows.into_iter().for_each(|link| self.following.follow_over(slot, link));
    }

    pub fn detach(&mut self, slot: Slot, to: ShardId) {
        self.leading.set_frozen(None);
        self.candidacies.detach(slot);
        self.repairs.forget(&mut self.core, slot);
        self.following.forget_awaited_checkpoint(slot);
        self.leading.end_subscriptions(&mut self.core, slot, Refusal::Moved { shard: to });
    }

    pub fn attach(&mut self, replicas: &mut Replicas, slot: Slot, role: ReplicationRole) {
        self.candidacies.attach(slot, role.leads);
        role.follows.into_iter().for_each(|link| self.following.follow_over(slot, link));
        let partition = &mut replicas.partitions[slot];
        if partition.is_leader() {
            partition.set_resigning(false);
            self.core.peers.forget_earlier_incarnations(partition);
            self.begin_to_lead(replicas, slot);
        }
    }
}
