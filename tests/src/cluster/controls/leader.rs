//! The leader of the metadata log in a simulated cluster: who it is, and what it tells the nodes.

use std::time::Duration;

use highwater::control::lease::ControllerRaftState;
use highwater::control::liveness::{GossipStateChange, Hint, LastContactReport};
use highwater::control::{Input, membership};
use highwater::metadata::image::Incarnation;

use super::{ControlPlanes, IDLE_STEP, SimClusterEvent, harness, to_host};
use crate::checkers::CheckResult;
use crate::cluster::node_id;
use crate::cluster::plane::ClusterCx;

impl ControlPlanes {
    pub(super) fn leader_is_well(&self, leader: usize, cx: &ClusterCx<'_>) -> bool {
        self.is_reached(leader, cx) && !self.majority(cx).is_empty()
    }

    /// Whether the node takes part in the metadata log, and its leader reaches it.
    pub(super) fn is_reached(&self, node: usize, cx: &ClusterCx<'_>) -> bool {
        let is_heard =
            self.hosts.as_ref().zip(self.oracle.leader).is_none_or(|(hosts, by)| hosts.is_heard(by, node));
        is_linked(node, cx) && self.takes_part(node) && is_heard
    }

    /// Returns the voters that are reached, or none if they are no majority.
    fn majority(&self, cx: &ClusterCx<'_>) -> Vec<usize> {
        let voters = (0..self.members.len()).filter(|&node| self.votes(node));
        let reached = Vec::from_iter(voters.clone().filter(|&node| self.is_reached(node, cx)));
        if reached.len() * 2 > voters.count() { reached } else { Vec::new() }
    }

    fn tell_leader(&self, cx: &mut ClusterCx<'_>) {
        for (node, member) in (0..).zip(&self.members).filter(|(node, _)| self.takes_part(*node)) {
            let at = cx.now + cx.rng.tailed(&cx.config.net);
            cx.later.push((at, to_host(node, member.host.incarnation, self.leader())));
        }
    }

    pub(super) fn leader(&self) -> harness::HarnessEvent {
        harness::HarnessEvent::Leader { term: self.oracle.term, leader: self.oracle.leader.map(node_id) }
    }

    fn elect(&mut self, cx: &mut ClusterCx<'_>) {
        // Any of these nodes can lead, since the oracle holds the committed entries for all of them.
        let able = self.majority(cx);
        if !able.is_empty() {
            self.begin_term(*cx.rng.pick(&able), cx);
        }
    }

    pub(super) fn begin_term(&mut self, leader: usize, cx: &mut ClusterCx<'_>) {
        self.oracle.term += 1;
        self.oracle.leader = Some(leader);
        self.membership.iter_mut().for_each(|log| log.answered.clear());
        self.quorum_at = cx.now;
        // The new leader measures the silence of the other nodes from this moment.
        self.members.iter_mut().for_each(|m| m.heard = cx.now);
        self.tell_leader(cx);
    }

    pub(super) fn on_tick(&mut self, cx: &mut ClusterCx<'_>) -> CheckResult {
        self.step_hosts(cx)?;
        self.is_idle = self.is_healing
            && self.oracle.leader.is_some()
            && (0..self.members.len()).all(|node| is_linked(node, cx) && !self.members[node].host.stopping)
            && self.why_replicas_unrecovered().is_none()
            && self.apps.as_ref().is_none_or(|apps| apps.is_over())
            && self.groups.why_unrecovered().is_some();
        cx.later
            .push((cx.now + if self.is_idle { IDLE_STEP } else { self.patience / 3 }, SimClusterEvent::Tick));
        let Some(leader) = self.oracle.leader else {
            if cx.now >= self.elect_at {
                self.elect(cx);
            }
            return Ok(());
        };
        if !self.leader_is_well(leader, cx) {
            if self.quorum_at + self.patience < cx.now {
                self.oracle.leader = None;
                self.elect_at = cx.now + cx.rng.between(Duration::ZERO, self.patience);
                self.tell_leader(cx);
            }
            return Ok(());
        }
        self.quorum_at = cx.now;
        for node in 0..self.members.len() {
            if self.is_reached(node, cx) {
                self.members[node].heard = cx.now;
                self.membership.iter_mut().for_each(|log| log.answered.extend([node_id(node)]));
            }
        }
        self.tell_hints(cx);
        if self.membership.is_some() {
            self.tell_roster(leader, membership::Input::Look, cx)?;
        } else {
            let silent = (0..).zip(&self.members).map(|(n, m)| (node_id(n), cx.now.since(m.heard)));
            let heard = LastContactReport { patience: self.patience, silent: silent.collect() };
            self.input(leader, Input::Heard(heard), cx)?;
        }
        let raft_state = Some(self.raft_state(leader, leader, cx));
        self.input(leader, Input::RenewLease { standing: raft_state }, cx)
    }

    /// Tells all nodes about membership changes, as gossip would. A node is reported as dead after a long silence.
    /// The node is reported as joined when the silence ends.
    fn tell_hints(&mut self, cx: &mut ClusterCx<'_>) {
        for node in 0..self.members.len() {
            let silent = cx.now.since(self.members[node].heard);
            let is_dead = silent > self.patience * 3;
            if is_dead == self.members[node].is_reported_dead {
                continue;
            }
            self.members[node].is_reported_dead = is_dead;
            let sign = if is_dead { GossipStateChange::Died } else { GossipStateChange::Joined };
            let incarnation = Incarnation(u64::from(self.members[node].host.incarnation));
            let hint = Hint { node: node_id(node), incarnation, sign };
            for (to, member) in (0..).zip(&self.members) {
                let at = cx.now + cx.rng.tailed(&cx.config.net);
                cx.later.push((
                    at,
                    to_host(to, member.host.incarnation, harness::HarnessEvent::Input(Input::Hint(hint))),
                ));
            }
        }
    }

    /// Returns what the controller needs to decide on a node's request for a partition leadership lease. This includes
    /// how long ago the controller last heard from a Raft majority, and from that node.
    pub(super) fn raft_state(&self, leader: usize, node: usize, cx: &ClusterCx<'_>) -> ControllerRaftState {
        ControllerRaftState {
            node: node_id(leader),
            term: self.oracle.term,
            quorum_age: cx.now.since(self.quorum_at),
            heard_age: if node == leader { Duration::ZERO } else { cx.now.since(self.members[node].heard) },
        }
    }

    /// Gives the metadata log another leader, or none for a while.
    pub(super) fn disturb(&mut self, cx: &mut ClusterCx<'_>) -> CheckResult {
        let before = self.oracle.leader;
        if cx.rng.flip() {
            self.oracle.leader = None;
            self.elect_at = cx.now + cx.rng.between(Duration::ZERO, self.patience * 2);
            self.tell_leader(cx);
        } else {
            self.elect(cx);
        }
        self.controllers_replaced += u64::from(before.is_some() && self.oracle.leader != before);
        Ok(())
    }
}

/// Whether the node is running and has a working link to the controller in both directions. The simulated network
/// models the controller as a separate endpoint.
pub(super) fn is_linked(node: usize, cx: &ClusterCx<'_>) -> bool {
    let controller = cx.net.controller();
    cx.net.runs(node, cx.now) && cx.net.is_open(node, controller) && cx.net.is_open(controller, node)
}
