//! Starts, changes and cancels reassignments of replicas (KIP-455). New replicas are added
//! first; the old ones leave once all new ones are in sync.
//!
//! This module runs on the control core, and is pure and deterministic. [`crate::election::settle`] completes a
//! reassignment when the new replicas come in sync.

use highwater_shards::ids::{NodeId, PartitionId, TopicId};

use super::REPLICAS_PER_NODE_MAX;
use super::quorum::copies_left;
use crate::command::NewReplicas;
use crate::delta::Delta;
use crate::election::Target;
use crate::image::{Image, PartitionState};
use crate::request::{Refusal, Why};

impl Image {
    pub(super) fn reassign(
        &mut self,
        topic: TopicId,
        new: &NewReplicas,
        delta: &mut Delta,
    ) -> Result<(), Refusal> {
        let id = PartitionId { topic, index: new.index };
        let (old, rules) = self.known_partition(id)?;
        let had = original(old);
        let target = match &new.replicas {
            Some(replicas) => replicas.clone(),
            None if old.is_reassigned() => had.clone(),
            None => {
                let words = format!("partition {id} is not being reassigned");
                return Err(Refusal::new(Why::NoReassignment, words));
            }
        };
        if new.replicas.is_some() {
            self.check_reassigned(old, &target)?;
            self.check_served(id, target.iter().filter(|node| !old.replicas.contains(node)))?;
        }
        let minus = |all: &[NodeId], less: &[NodeId]| -> Vec<NodeId> {
            all.iter().copied().filter(|node| !less.contains(node)).collect()
        };
        let (adding, mut removing) = (minus(&target, &had), minus(&had, &target));
        // A replica that was being added may lead by now, and leaves only once it has drained.
        let must_drain =
            |leader: &NodeId| self.has_successions() && !had.contains(leader) && !target.contains(leader);
        removing.extend(old.leader.filter(must_drain));
        let replicas: Vec<NodeId> = target.iter().chain(&removing).copied().collect();
        // Replicas that an earlier reassignment was adding leave immediately.
        // One replica with all acknowledged records has to stay.
        let complete = most_complete_replicas(old);
        let stays = |node: &NodeId| replicas.contains(node);
        let drops_quorum = self.quorum(id).is_some_and(|quorum| copies_left(quorum.assured, old, stays) == 0);
        if drops_quorum || (!complete.is_empty() && !complete.iter().any(stays)) {
            let words = format!(
                "the reassignment would remove every replica of partition {id} that has all acknowledged records: wait \
                 until one that stays is in the ISR"
            );
            return Err(Refusal::new(Why::InvalidAssignment, words));
        }
        let isr = minus(&old.isr, &minus(&old.replicas, &replicas));
        let aim = Target { replicas, adding, removing, isr, ..Target::of(old) };
        if let Some(state) = self.settle(id, old, aim, &rules) {
            self.put_state(id, state, delta);
        }
        delta.cluster |= self.balance.moves.remove(&id).is_some();
        Ok(())
    }

    /// Whether keeping only the replicas in `kept` takes a copy of the committed records away, and leaves fewer than
    /// `min.insync.replicas` (rule R43a).
    pub(super) fn drops_needed_copy(&self, id: PartitionId, kept: &[NodeId]) -> bool {
        let Ok((state, rules)) = self.known_partition(id) else { return false };
        let assured = self.quorum(id).map_or(state.isr.len() + state.elr.len(), |quorum| quorum.assured);
        let copies = copies_left(assured, state, |node| kept.contains(node));
        copies < assured && copies < rules.isr_min.min(kept.len())
    }

    /// Refuses a reassignment that would leave the partition or its ledger too few copies. `None` cancels.
    #[doc(hidden)]
    pub fn check_copies_stay(&self, id: PartitionId, target: Option<&[NodeId]>) -> Result<(), Refusal> {
        let ledger = self.ledger_of(id.topic).map(|ledger| PartitionId { topic: ledger.id, ..id });
        let Some(id) = [id].into_iter().chain(ledger).find(|id| self.loses_copy(*id, target)) else {
            return Ok(());
        };
        let words = format!(
            "that would drop a replica of partition {id}, and leave its acknowledged records on fewer than \
             `min.insync.replicas` nodes: wait until another replica is in the ISR, or move it to nodes that include those in sync"
        );
        Err(Refusal::new(Why::InvalidAssignment, words))
    }

    /// Whether a reassignment drops a needed copy without waiting for another.
    fn loses_copy(&self, id: PartitionId, target: Option<&[NodeId]>) -> bool {
        let Ok((state, rules)) = self.known_partition(id) else { return false };
        let stays = |node: &NodeId| {
            !state.adding.contains(node)
                || target.is_some_and(|target| target.contains(node))
                || (self.has_successions() && state.leader == Some(*node))
        };
        // Without successions, the old replicas leave as soon as the added ones are in sync.
        let ends_short = |target: &[NodeId]| {
            let (had, holders) = (original(state), [&state.isr[..], &state.elr[..]].concat());
            let copies = target.iter().filter(|node| holders.contains(node) || !had.contains(node)).count();
            copies < holders.len().min(rules.isr_min).min(target.len())
        };
        self.drops_needed_copy(id, &Vec::from_iter(state.replicas.iter().copied().filter(stays)))
            || (!self.has_successions() && target.is_some_and(ends_short))
    }

    fn check_served<'a>(
        &self,
        id: PartitionId,
        nodes: impl Iterator<Item = &'a NodeId>,
    ) -> Result<(), Refusal> {
        let topic = self.topic_by_id(id.topic).expect("its partition was found");
        for node in nodes {
            if let Some(why) = self.why_cannot_serve(*node, topic) {
                let words = format!("node {node} cannot hold replicas of topic '{}': it {why}", topic.name);
                return Err(Refusal::new(Why::InvalidAssignment, words));
            }
        }
        Ok(())
    }

    fn check_reassigned(&self, old: &PartitionState, target: &[NodeId]) -> Result<(), Refusal> {
        self.check_replicas(target)?;
        let new = |node: &&NodeId| !old.replicas.contains(node);
        self.check_undrained(target.iter().filter(new))?;
        for node in target.iter().filter(new) {
            if !self.nodes[node].capabilities.replica {
                let words = format!(
                    "node {node} cannot hold replicas: its `cluster.roles` do not include `replica-eligible`"
                );
                return Err(Refusal::new(Why::InvalidAssignment, words));
            }
        }
        let (more, room) = (target.iter().filter(new).count(), REPLICAS_PER_NODE_MAX * self.nodes.len());
        if self.replica_count() + more > room {
            let words = format!(
                "the cluster has {} of at most {room} replicas ({REPLICAS_PER_NODE_MAX} per node): no room for more",
                self.replica_count()
            );
            return Err(Refusal::new(Why::LimitReached, words));
        }
        Ok(())
    }
}

/// Returns the replicas with the most complete logs. These are the members of the ISR. If the ISR is empty, they are
/// the eligible leader replicas (ELR). If the ELR is empty too, the result is the last leader, if any.
///
/// The ISR and the ELR have every acknowledged record. Elections use the same order (rule R25 in `shards/README.md`).
fn most_complete_replicas(state: &PartitionState) -> &[NodeId] {
    match (&state.isr[..], &state.elr[..]) {
        ([], []) => state.last_leader.as_slice(),
        ([], eligible) => eligible,
        (in_sync, _) => in_sync,
    }
}

/// Returns the partition's replicas as they were before the current reassignment added any.
fn original(state: &PartitionState) -> Vec<NodeId> {
    state.replicas.iter().copied().filter(|node| !state.adding.contains(node)).collect()
}
