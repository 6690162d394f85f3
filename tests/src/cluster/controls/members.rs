//! The members and voters of the metadata log, in the runs of [`crate::cluster::users`]. The real [`MembershipManager`]
//! of the log's leader changes them. A change takes effect at once, if the old and the new voters each have a majority.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use highwater::control::forming::{self, CallId, ClusterId, Forming, Founders, Member, RollCall};
use highwater::control::membership::{
    self, Action, LogMember, LogState, MembershipContext, MembershipManager, Ticket,
};
use highwater::control::{Input, LocalId};
use highwater::metadata::request::{Reply, Request};
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;

use super::{ControlPlanes, PlaneNodeEvent, SimClusterEvent};
use crate::checkers::CheckResult;
use crate::cluster::plane::ClusterCx;
use crate::cluster::{index_of, node_id};

/// Marks the ids of the rosters' requests to their control planes.
pub(super) const OF_ROSTER: u64 = 1 << 61;

#[derive(Debug, Default)]
pub(super) struct LogMembership {
    pub cluster: Option<(ClusterId, Founders)>,
    pub members: BTreeMap<NodeId, Member>,
    pub voters: BTreeSet<NodeId>,
    /// The members that have answered the leader in its term.
    pub answered: BTreeSet<NodeId>,
    /// The nodes whose disks name the cluster.
    pub formed: BTreeSet<usize>,
    /// What each node that is up is doing.
    pub roles: BTreeMap<usize, NodeRole>,
    /// The rosters' open requests to their control planes.
    records: BTreeMap<LocalId, Ticket>,
    record_last: u64,
    pub voter_changes: u64,
}

#[derive(Debug)]
pub(super) enum NodeRole {
    /// `timer` is the timeout that was scheduled last.
    Forming {
        forming: Box<Forming>,
        timer: Option<Instant>,
    },
    Formed {
        roster: Box<MembershipManager>,
        roll: RollCall,
    },
}

#[derive(Debug)]
pub enum MemberEvent {
    Form(forming::Input),
    /// The node's question reaches the node with this index.
    Ask(CallId, usize),
    /// The node's request to join reaches the node with this index.
    Join(CallId, usize),
    CallRoll,
    /// The log carries out what the node has asked for as the leader of this term.
    Act(u64, Ticket, Action),
    Roster(membership::Input),
}

/// Schedules an event for the node's present incarnation.
pub(super) fn schedule(node: usize, after: Duration, event: MemberEvent, cx: &mut ClusterCx<'_>) {
    let event = SimClusterEvent::Node(node, cx.net.node(node).incarnation, PlaneNodeEvent::Member(event));
    cx.later.push((cx.now + after, event));
}

impl ControlPlanes {
    pub(super) fn log(&mut self) -> &mut LogMembership {
        self.membership.as_mut().expect("the run has a real membership")
    }

    /// Whether the node is a member of the log with its present disk, and knows that.
    pub(super) fn takes_part(&self, node: usize) -> bool {
        self.membership.as_ref().is_none_or(|log| {
            let member = log.members.get(&node_id(node));
            log.formed.contains(&node) && member.is_some_and(|it| it.disk == self.members[node].host.disk)
        })
    }

    pub(super) fn votes(&self, node: usize) -> bool {
        self.membership.as_ref().is_none_or(|log| log.voters.contains(&node_id(node)))
    }

    pub(super) fn on_member_event(
        &mut self,
        node: usize,
        event: MemberEvent,
        cx: &mut ClusterCx<'_>,
    ) -> CheckResult {
        match event {
            MemberEvent::Form(input) => self.form(node, cx, |forming, clock| forming.handle(clock, input)),
            MemberEvent::Ask(call, to) => self.on_asked(node, call, to, cx),
            MemberEvent::Join(call, to) => self.on_joining(node, call, to, cx),
            MemberEvent::CallRoll => self.call_roll(node, cx),
            MemberEvent::Act(term, ticket, action) => {
                let leads = self.oracle.leader == Some(node) && self.oracle.term == term;
                let result = if leads { self.act(node, action, cx) } else { Err("it was deposed".into()) };
                self.tell_roster(node, membership::Input::Acted(ticket, result), cx)
            }
            MemberEvent::Roster(input) => self.tell_roster(node, input, cx),
        }
    }

    pub(super) fn tell_roster(
        &mut self,
        node: usize,
        input: membership::Input,
        cx: &mut ClusterCx<'_>,
    ) -> CheckResult {
        self.with_roster(node, cx, |roster, facts| roster.handle(facts, input));
        self.drain_roster(node, cx)
    }

    /// Calls the roster of a node that is up and in the cluster. [`Self::drain_roster`] has to follow.
    pub(super) fn with_roster<T>(
        &mut self,
        node: usize,
        cx: &ClusterCx<'_>,
        call: impl FnOnce(&mut MembershipManager, MembershipContext<'_>) -> T,
    ) -> T {
        let state = self.log_state(cx);
        let log = self.membership.as_mut().expect("the run has a real membership");
        let Some(NodeRole::Formed { roster, .. }) = log.roles.get_mut(&node) else {
            unreachable!("only a member that runs has a roster")
        };
        let image = self.members[node].host.control.as_ref().expect("it is up").image();
        call(roster, MembershipContext { now: cx.net.clock(node, cx.now), log: &state, image })
    }

    pub(super) fn log_state(&self, cx: &ClusterCx<'_>) -> LogState {
        let log = self.membership.as_ref().expect("the run has a real membership");
        let seen = |(&id, member): (&NodeId, &Member)| {
            let (of, has_answered) = (&self.members[index_of(id)], log.answered.contains(&id));
            let member = LogMember {
                disk: member.disk,
                at: member.at.clone(),
                votes: log.voters.contains(&id),
                behind: has_answered.then(|| (self.oracle.len() - of.host.applied) as u64),
                silent: has_answered.then(|| cx.now.since(of.heard)),
            };
            (id, member)
        };
        LogState {
            term: self.oracle.term,
            leader: self.oracle.leader.map(node_id),
            members: log.members.iter().map(seen).collect(),
            ..LogState::default()
        }
    }

    pub(super) fn drain_roster(&mut self, node: usize, cx: &mut ClusterCx<'_>) -> CheckResult {
        while let Some(NodeRole::Formed { roster, .. }) = self.log().roles.get_mut(&node)
            && let Some(output) = roster.poll_output()
        {
            match output {
                membership::Output::Act(ticket, action) => {
                    let latency = cx.rng.tailed(&cx.config.net) * 4;
                    schedule(node, latency, MemberEvent::Act(self.oracle.term, ticket, action), cx);
                }
                membership::Output::Record(ticket, of, change) => {
                    let log = self.log();
                    log.record_last += 1;
                    let id = LocalId(OF_ROSTER | log.record_last);
                    log.records.insert(id, ticket);
                    let request = Request::ChangeNode { node: of, change, timeout: Duration::from_secs(10) };
                    self.input(node, Input::Local { id, request }, cx)?;
                }
                membership::Output::Answer(_, result) => self.on_change_answered(result, cx)?,
                membership::Output::Heard(heard) => self.input(node, Input::Heard(heard), cx)?,
            }
        }
        Ok(())
    }

    pub(super) fn on_recorded(&mut self, node: usize, id: LocalId, reply: Reply, cx: &mut ClusterCx<'_>) {
        let (Some(ticket), Reply::ChangeNode(result)) = (self.log().records.remove(&id), reply) else {
            unreachable!("a roster has asked to change a node")
        };
        schedule(node, Duration::ZERO, MemberEvent::Roster(membership::Input::Recorded(ticket, result)), cx);
    }

    /// Changes the members or the leader of the log, as `leader` asks.
    pub(super) fn act(
        &mut self,
        leader: usize,
        action: Action,
        cx: &mut ClusterCx<'_>,
    ) -> Result<(), String> {
        let mut voters = self.log().voters.clone();
        match &action {
            Action::SetVoters(new) => voters.clone_from(new),
            Action::Remove(node) => drop(voters.remove(node)),
            Action::TransferLeader(to) if !self.is_reached(index_of(*to), cx) => {
                return Err("no answer".into());
            }
            Action::TransferLeader(_) | Action::Add(_) | Action::Move(_) => {}
        }
        let reached = voters.iter().filter(|node| self.is_reached(index_of(**node), cx)).count();
        if !self.leader_is_well(leader, cx) || reached * 2 <= voters.len() {
            return Err("no majority".into());
        }
        cx.judge.tell(|| format!("the metadata log does this: {action}"));
        let log = self.log();
        log.voter_changes += u64::from(log.voters != voters);
        log.voters = voters;
        match action {
            Action::SetVoters(_) => {}
            Action::TransferLeader(to) => self.begin_term(index_of(to), cx),
            Action::Remove(node) => {
                log.members.remove(&node);
                log.answered.remove(&node);
            }
            Action::Add(member) | Action::Move(member) => {
                let node = member.node;
                log.members.insert(node, member);
                self.members[index_of(node)].heard = cx.now;
            }
        }
        Ok(())
    }
}
