//! Drives the [`MembershipManager`], which decides who the members of the metadata log are. Also keeps the peers' disks up to
//! date on every node.
//!
//! This code runs on the control core. Each change runs in a task of its own, which reports its result exactly once.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use highwater_base::task::spawn_local;
use highwater_shards::ids::NodeId;
use highwater_shards::reactor::clock;
use highwater_shards::sort;
use litemap::LiteMap;
use tokio::sync::{mpsc, oneshot};

use super::calls::{act, endpoint};
use super::{ClusterEffect, OnChanged, TaskResult};
use crate::control;
use crate::control::forming::wire::ClusterJoinRequest;
use crate::control::forming::{ClusterId, Member, RollCallContext};
use crate::control::membership::change::{Change, MembershipChangeError};
use crate::control::membership::{
    Admission, Input, LogMember, LogState, MembershipContext, MembershipManager, Output, Ticket, VACANT,
};
use crate::metadata::collect::Collect as _;
use crate::metadata::image::Image;
use crate::metadata::request::{Reply, Request};
use crate::net::peers::Peers;
use crate::raft::{self, AdminError, Raft};

/// Time limit for each attempt to transfer the leadership when this node stops.
const HAND_OVER_TIME_MAX: Duration = Duration::from_secs(2);
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);

pub(super) struct MembershipDriver {
    roster: MembershipManager,
    raft: Raft,
    /// The minimum election timeout of the metadata log.
    pub election_timeout: Duration,
    result_sender: mpsc::Sender<TaskResult>,
    /// The Raft members that were last passed to [`Peers`].
    known: BTreeMap<NodeId, raft::Member>,
    replies: LiteMap<Ticket, OnChanged>,
    /// The last term whose leader's port was found closed.
    leader_closed_term: Option<u64>,
}

impl MembershipDriver {
    pub(super) fn new(
        me: Member,
        voters: Option<u32>,
        election_timeout: Duration,
        raft: Raft,
        result_sender: mpsc::Sender<TaskResult>,
    ) -> Self {
        let roster = MembershipManager::new(me, voters, election_timeout);
        Self {
            roster,
            raft,
            election_timeout,
            result_sender,
            known: BTreeMap::new(),
            replies: LiteMap::new(),
            leader_closed_term: None,
        }
    }

    pub(super) fn handle(&mut self, image: &Image, input: Input) -> Vec<ClusterEffect> {
        self.call(image, |roster, facts| roster.handle(facts, input));
        self.carry_out()
    }

    /// Takes an operator's request.
    pub(super) fn change(&mut self, image: &Image, change: &Change, reply: OnChanged) -> Vec<ClusterEffect> {
        let ticket = self.call(image, |roster, facts| roster.handle_change(facts, change));
        self.replies.insert(ticket, reply);
        self.carry_out()
    }

    /// See [`MembershipManager::handle_joining`]. Any output waits for the next look.
    pub(super) fn admit(
        &mut self,
        image: &Image,
        cluster: ClusterId,
        joining: &ClusterJoinRequest,
    ) -> Result<Admission, MembershipChangeError> {
        self.call(image, |roster, facts| roster.handle_joining(facts, cluster, false, joining))
    }

    fn call<T>(
        &mut self,
        image: &Image,
        call: impl FnOnce(&mut MembershipManager, MembershipContext<'_>) -> T,
    ) -> T {
        let log = self.log_state();
        call(&mut self.roster, MembershipContext { now: clock::now(), log: &log, image })
    }

    pub(super) fn log_state(&self) -> LogState {
        let status = self.raft.status();
        let last = status.last_log.unwrap_or(0);
        let member = |(id, member): (&NodeId, &raft::Member)| {
            let matched = status.progress.get(id).and_then(|progress| progress.matched);
            let member = LogMember {
                disk: member.disk,
                at: endpoint(&member.cluster_addr).unwrap_or_default(),
                votes: status.voters.contains(id),
                behind: matched.map(|matched| last.saturating_sub(matched)),
                silent: status.silent.get(id).copied(),
            };
            (*id, member)
        };
        LogState {
            term: status.term,
            leader: status.leader,
            members: status.members.iter().map(member).collect_tree(),
            is_joint: status.is_joint,
            is_full: self.raft.is_full(),
            predecessor: status.predecessor,
        }
    }

    fn carry_out(&mut self) -> Vec<ClusterEffect> {
        let mut effects = Vec::new();
        while let Some(output) = self.roster.poll_output() {
            match output {
                Output::Act(ticket, action) => {
                    let raft = self.raft.clone();
                    self.report(async move { Some(Input::Acted(ticket, act(&raft, action).await)) });
                }
                Output::Record(ticket, node, change) => {
                    let (reply, replied) = oneshot::channel();
                    let request = Request::ChangeNode { node, change, timeout: REQUEST_TIME_MAX };
                    effects.push(ClusterEffect::Request { request, reply });
                    self.report(async move {
                        let Ok(Reply::ChangeNode(result)) = replied.await else { return None };
                        Some(Input::Recorded(ticket, result))
                    });
                }
                Output::Answer(ticket, changed) => {
                    self.replies.remove(&ticket).expect("a request is answered once")(changed);
                }
                Output::Heard(heard) => effects.push(ClusterEffect::Input(control::Input::Heard(heard))),
            }
        }
        effects
    }

    /// Runs `work`, whose result is the roster's next input. It has none if this node stops.
    fn report(&self, work: impl Future<Output = Option<Input>> + 'static) {
        let result_sender = self.result_sender.clone();
        spawn_local(async move {
            if let Some(input) = work.await {
                // An error means that this node has stopped.
                let _ = result_sender.send(TaskResult::Members(input)).await;
            }
        });
    }

    /// This node's log may be too short to know of its leader's new disk, and only that leader can lengthen it. So the
    /// leader's word counts for its own disk, and a node without a leader listens to any. A disk that was replaced gains
    /// nothing by that: its term and its log are behind those of every node that knows of the replacement.
    pub(super) fn tell_peers(&mut self, peers: &Peers) {
        let (status, followed) = (self.raft.status(), self.raft.followed());
        let leads = self.leads_with_majority(&status);
        let mut members = status.members;
        if let Some(leader) = followed {
            members.entry(leader.node).and_modify(|member| member.disk = leader.disk);
        }
        let changed = members.iter().filter(|(node, member)| self.known.get(node) != Some(member));
        for (node, member) in changed.filter(|(_, member)| member.disk != VACANT) {
            peers.set_disk(*node, member.disk);
        }
        for node in self.known.keys().chain(members.keys()) {
            let member = members.get(node);
            if member != self.known.get(node) && member.is_none_or(|member| member.disk == VACANT) {
                peers.remove_peer(*node);
                peers.forget_disk(*node);
            }
        }
        self.known = members;
        peers.doubt_disks(followed.is_none() && !leads);
    }

    /// Returns the leader that this node hears from, or this node if it leads with a majority.
    pub(super) fn controller(&self) -> Option<NodeId> {
        let status = self.raft.status();
        self.leads_with_majority(&status)
            .then_some(status.node)
            .or(self.raft.followed().map(|leader| leader.node))
    }

    /// Whether a member answers this leader's heartbeats.
    pub(super) fn is_heard(&self, node: NodeId) -> bool {
        self.is_heard_in(&self.raft.status(), node)
    }

    fn is_heard_in(&self, status: &raft::Status, node: NodeId) -> bool {
        status.silent.get(&node).is_some_and(|time| *time < self.election_timeout + self.raft.slack())
    }

    pub(super) fn roll_call_context(&self) -> RollCallContext {
        let status = self.raft.status();
        RollCallContext {
            has_leader: self.controller().is_some(),
            votes: status.voters.contains(&status.node),
        }
    }

    fn leads_with_majority(&self, status: &raft::Status) -> bool {
        let is_heard = |node: &&NodeId| self.is_heard_in(status, **node);
        let heard = status.voters.iter().filter(|node| **node != status.node).filter(is_heard).count();
        status.leader == Some(status.node) && 2 * (heard + 1) > status.voters.len()
    }

    /// Handles a gossip report that node `gone` died or left. If `gone` is the Raft leader and this node is a voter,
    /// this node tries to become the leader.
    pub(super) fn on_gone(&self, gone: NodeId) {
        let status = self.raft.status();
        let successors = status.voters.iter().filter(|node| **node != gone);
        if status.leader == Some(gone)
            && let Some(turn) = successors.into_iter().position(|node| *node == status.node)
        {
            let (raft, turn) = (self.raft.clone(), u32::try_from(turn).unwrap_or(u32::MAX));
            spawn_local(async move { raft.succeed(gone, turn).await });
        }
    }

    /// Like [`Self::on_gone`], for a node whose port is closed. The election need not wait for a timeout then.
    pub(super) fn on_port_closed(&mut self, gone: NodeId) {
        let status = self.raft.status();
        // Every attempt to connect finds the port closed again.
        if status.leader == Some(gone) && self.leader_closed_term.replace(status.term) != Some(status.term) {
            let raft = self.raft.clone();
            spawn_local(async move { raft.give_up_on(gone).await });
            self.on_gone(gone);
        }
    }

    /// Transfers Raft leadership to another node if this node is the leader. Call this when the node stops.
    pub(super) fn transfer_raft_leadership(&self) {
        let status = self.raft.status();
        if status.leader != Some(status.node) {
            return;
        }
        let mut others: Vec<NodeId> = status.voters.iter().copied().filter(|id| *id != status.node).collect();
        sort::by_key(&mut others, |id| {
            let is_silent = !self.is_heard_in(&status, *id);
            (is_silent, Reverse(status.progress.get(id).and_then(|progress| progress.matched)))
        });
        let raft = self.raft.clone();
        spawn_local(async move {
            for to in others {
                // If no transfer works, the others elect a leader a little later.
                if !matches!(raft.transfer_leader(to, HAND_OVER_TIME_MAX).await, Err(AdminError::NotReady(_)))
                {
                    return;
                }
            }
        });
    }
}
