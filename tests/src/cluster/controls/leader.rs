//! The leader of the metadata log in a simulated cluster: who it is, and what it tells the nodes.

use std::time::Duration;

use highwater::control::Input;
use highwater::control::lease::ControllerRaftState;
use highwater::control::liveness::{GossipStateChange, Hint, LastContactReport};
use highwater::metadata::image::Incarnation;

use super::{ControlPlanes, IDLE_STEP, SimClusterEvent, to_host};
use crate::checkers::CheckResult;
use crate::cluster::node_id;
use crate::cluster::plane::ClusterCx;
use crate::controls::harness;

impl ControlPlanes {
    pub(super) fn leader_is_well(&self, leader: usize, cx: &ClusterCx<'_>) -> bool {
        let reached = (0..self.members.len()).filter(|&n| is_reached(n, cx)).count();
        is_reached(leader, cx) && reached * 2 > self.members.len()
    }

    fn tell_leader(&self, cx: &mut ClusterCx<'_>) {
        for (node, member) in (0..).zip(&self.members) {
            let at = cx.now + cx.rng.tailed(&cx.config.net);
            cx.later.push((at, to_host(node, member.host.incarnation, self.leader())));
        }
    }

    pub(super) fn leader(&self) -> harness::HarnessEvent {
        harness::HarnessEvent::Leader { term: self.oracle.term, leader: self.oracle.leader.map(node_id) }
    }

    fn elect(&mut self, cx: &mut ClusterCx<'_>) {
        let able: Vec<usize> = (0..self.members.len()).filter(|&n| is_reached(n, cx)).collect();
        if able.len() * 2 <= self.members.len() {
            return;
        }
        // Any of these nodes can lead, since the oracle holds the committed entries for all of them.
        self.oracle.term += 1;
        self.oracle.leader = Some(*cx.rng.pick(&able));
        self.quorum_at = cx.now;
        // The new leader measures the silence of the other nodes from this moment.
        self.members.iter_mut().for_each(|m| m.heard = cx.now);
        self.tell_leader(cx);
    }

    pub(super) fn on_tick(&mut self, cx: &mut ClusterCx<'_>) -> CheckResult {
        self.is_idle = self.is_healing
            && self.oracle.leader.is_some()
            && (0..self.members.len()).all(|node| is_reached(node, cx) && !self.members[node].host.stopping)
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
            if is_reached(node, cx) {
                self.members[node].heard = cx.now;
            }
        }
        self.tell_hints(cx);
        let silent = (0..).zip(&self.members).map(|(n, m)| (node_id(n), cx.now.since(m.heard)));
        let heard = LastContactReport { patience: self.patience, silent: silent.collect() };
        self.input(leader, Input::Heard(heard), cx)?;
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
        if cx.rng.flip() {
            self.oracle.leader = None;
            self.elect_at = cx.now + cx.rng.between(Duration::ZERO, self.patience * 2);
            self.tell_leader(cx);
        } else {
            self.elect(cx);
        }
        Ok(())
    }
}

/// Whether the node is running and has a working link to the controller in both directions. The simulated network
/// models the controller as a separate endpoint.
pub(super) fn is_reached(node: usize, cx: &ClusterCx<'_>) -> bool {
    let controller = cx.net.controller();
    cx.net.runs(node, cx.now) && cx.net.is_open(node, controller) && cx.net.is_open(controller, node)
}
