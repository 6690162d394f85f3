//! The state machine by which the Raft leader changes the members of the metadata log: it keeps the right voters, and
//! carries out operators' requests.
//!
//! This module runs on the control core and is pure. It changes the members one step at a time. It stores nothing, so a
//! new leader knows of no request until the operator repeats it.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use highwater_metadata::declarations::VOTERS;
use highwater_metadata::request::{NodeChange, Refusal, Why};
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;
use litemap::LiteMap;

use super::action::Action;
use super::change::{Change, MembershipChangeError, MembershipChangeResult};
use super::facts::{LeaderTerm, MembershipContext};
use super::requests::{self, DiskLossState, RemovalStep, ReplacementStep};
use super::{Admission, DEAD_AFTER, HEARD_WITHIN, Step, View, next};
use crate::forming::wire::ClusterJoinRequest;
use crate::forming::{ClusterId, Member};
use crate::liveness::LastContactReport;

/// Maximum number of operators' requests that are in progress at the same time.
const REQUESTS_MAX: usize = 16;
/// A replacement or demotion that takes longer is answered with a request to try again.
pub(super) const REPLACE_TIME_MAX: Duration = Duration::from_secs(8);

/// Identifies an operator's request, or a step that the leader takes by itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Ticket(u64);

/// What the driver tells the roster.
#[derive(Debug)]
pub enum Input {
    /// Due a few times a second, and when the leader changes or a node is reported dead.
    Look,
    /// The result of an [`Output::Act`].
    Acted(Ticket, Result<(), String>),
    /// The result of an [`Output::Record`].
    Recorded(Ticket, Result<(), Refusal>),
}

/// What the roster asks of its driver.
#[derive(Debug)]
pub enum Output {
    /// Change the Raft group, and answer with [`Input::Acted`].
    Act(Ticket, Action),
    /// Change the metadata, and answer with [`Input::Recorded`] once the image shows the result.
    Record(Ticket, NodeId, NodeChange),
    /// Each request gets exactly one answer.
    Answer(Ticket, MembershipChangeResult),
    /// Pass this on to the failure detector.
    Heard(LastContactReport),
}

#[derive(Debug)]
enum PendingMembershipChange {
    Transfer(NodeId),
    /// The node loses its vote, and is removed after that.
    Demotion {
        node: NodeId,
        deadline: Instant,
    },
    Removal(NodeId),
    /// `loss` is `None` while the metadata is being changed.
    Replacement {
        node: NodeId,
        loss: Option<DiskLossState>,
        deadline: Instant,
    },
}

/// After each call, drain [`Self::poll_output`].
#[derive(Debug)]
pub struct MembershipManager {
    me: Member,
    voters: Option<u32>,
    /// The minimum election timeout of the metadata log.
    election_timeout: Duration,
    leader_term: Option<LeaderTerm>,
    /// The change of the members that is under way.
    step: Option<Ticket>,
    has_handed_over: bool,
    /// The sets of voters that are wanted next, and since when.
    wanted: LiteMap<BTreeSet<NodeId>, Instant>,
    /// The nodes that are to leave the Raft group. The metadata already says so.
    leaving: BTreeSet<NodeId>,
    pending: LiteMap<Ticket, PendingMembershipChange>,
    ticket_last: u64,
    outputs: VecDeque<Output>,
}

impl MembershipManager {
    /// `voters` is the number of voters in this node's file. It applies until the members have agreed on one.
    pub fn new(me: Member, voters: Option<u32>, election_timeout: Duration) -> Self {
        Self {
            me,
            voters,
            election_timeout,
            leader_term: None,
            step: None,
            has_handed_over: false,
            wanted: LiteMap::new(),
            leaving: BTreeSet::new(),
            pending: LiteMap::new(),
            ticket_last: 0,
            outputs: VecDeque::new(),
        }
    }

    /// Returns the next thing for the driver to do.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Takes an input, with the facts as they are now.
    pub fn handle(&mut self, facts: MembershipContext<'_>, input: Input) {
        let view = self.view(facts);
        match input {
            Input::Look => return view.into_iter().for_each(|view| self.on_periodic_check(facts, view)),
            Input::Acted(ticket, Ok(())) => self.on_action_result(ticket, None),
            // The next look tries again.
            Input::Acted(ticket, Err(error)) => return self.on_action_result(ticket, Some(error)),
            Input::Recorded(ticket, result) => self.on_recorded(ticket, result),
        }
        if let Some(view) = view {
            self.advance_demotions(facts, &view);
            self.advance_replacements(facts, &view);
        }
    }

    /// Takes an operator's request, and returns the ticket that its answer will have.
    pub fn handle_change(&mut self, facts: MembershipContext<'_>, change: &Change) -> Ticket {
        let ticket = self.ticket();
        let begun = match (self.view(facts), change) {
            (_, Change::JoinThrough(_)) => {
                Err(MembershipChangeError::refused("this node is in a cluster already"))
            }
            (None, _) => Err(leader_changed_error()),
            _ if self.pending.len() >= REQUESTS_MAX => {
                Err(MembershipChangeError::not_now("too many changes of the members are in progress"))
            }
            (Some(view), Change::TransferLeader(to)) => self.transfer(ticket, &view, *to),
            (Some(view), Change::Remove(node) | Change::RemoveByForce(node)) => {
                let force = matches!(change, Change::RemoveByForce(_));
                requests::removal(&view, facts.image, *node, force)
                    .map(|removal| self.remove(facts.now, ticket, *node, removal))
            }
            (Some(view), &Change::Replace(node)) => {
                let (loss, deadline) = (Some(DiskLossState::Untried), facts.now + REPLACE_TIME_MAX);
                self.pending.insert(ticket, PendingMembershipChange::Replacement { node, loss, deadline });
                self.advance_replacements(facts, &view);
                Ok(())
            }
        };
        if let Err(unchanged) = begun {
            self.answer(ticket, Err(unchanged));
        }
        ticket
    }

    /// Decides about a node that asks to join, or announces itself. An error says why the node has to ask again.
    ///
    /// `_was_here` is ignored, because the id of a removed node may return.
    pub fn handle_joining(
        &mut self,
        facts: MembershipContext<'_>,
        cluster: ClusterId,
        _was_here: bool,
        joining: &ClusterJoinRequest,
    ) -> Result<Admission, MembershipChangeError> {
        let view = self.view(facts).ok_or_else(leader_changed_error)?;
        if self.replaced().any(|node| node == joining.member.node) {
            return Err(MembershipChangeError::not_now("the node is being replaced"));
        }
        if joining.cluster.is_none() && view.leaving.contains(&joining.member.node) {
            return Err(MembershipChangeError::not_now("an earlier node with this id is being removed"));
        }
        Ok(requests::admission(&view, facts.image, cluster, joining))
    }

    /// Takes note of a new term. Returns the members if this node leads.
    fn view(&mut self, facts: MembershipContext<'_>) -> Option<View> {
        let term = Some(facts.log.term).filter(|_| facts.log.leader == Some(self.me.node));
        if term != self.leader_term.as_ref().map(|leader_term| leader_term.term) {
            self.leader_term = term.map(|term| LeaderTerm::new(term, facts.now));
            (self.step, self.has_handed_over) = (None, false);
            self.wanted.clear();
            self.leaving.clear();
            let ended = self
                .pending
                .iter()
                .filter(|(_, pending)| !matches!(pending, PendingMembershipChange::Transfer(_)));
            for ticket in Vec::from_iter(ended.map(|(ticket, _)| *ticket)) {
                self.answer(ticket, Err(leader_changed_error()));
            }
        }
        let nodes = self.leader_term.as_mut()?.members(facts, self.me.node, self.election_timeout);
        self.leaving.retain(|node| nodes.contains_key(node));
        let demoted = self.pending.values().filter_map(|pending| match pending {
            PendingMembershipChange::Demotion { node, .. } => Some(node),
            PendingMembershipChange::Removal(node) => {
                nodes.get(node).filter(|member| !member.votes).and(Some(node))
            }
            PendingMembershipChange::Transfer(_) | PendingMembershipChange::Replacement { .. } => None,
        });
        let leaving = self.leaving.iter().chain(demoted).copied().collect();
        Some(View {
            leader: self.me.node,
            nodes,
            is_changing: self.step.is_some(),
            is_joint: facts.log.is_joint,
            voters: facts.image.agreed(VOTERS).map_or(self.voters, |agreed| agreed.parse().ok()),
            leaving,
            is_full: facts.log.is_full,
        })
    }

    fn on_periodic_check(&mut self, facts: MembershipContext<'_>, view: View) {
        self.advance_demotions(facts, &view);
        self.advance_replacements(facts, &view);
        if self.is_leader_in_name_only() {
            return;
        }
        self.leader_term.iter_mut().for_each(|leader_term| leader_term.log_silences(&view.nodes));
        if self.step.is_none() {
            let has_moved = view.nodes.get(&self.me.node).is_some_and(|here| here.at != self.me.at);
            let action = match next(&view) {
                _ if has_moved => Some(Action::Move(self.me.clone())),
                Some(Step::SetVoters(voters)) => Some(Action::SetVoters(voters)),
                Some(Step::TransferLeader(to)) => Some(Action::TransferLeader(to)),
                // The node has returned since its removal was accepted, and the other replicas have failed.
                Some(Step::Remove(node)) if requests::check_holders(&view, facts.image, node).is_err() => {
                    self.leaving.remove(&node);
                    None
                }
                Some(Step::Remove(node)) => self.leaving.contains(&node).then_some(Action::Remove(node)),
                None => None,
            };
            action.into_iter().for_each(|action| self.act_once_quorum_responds(facts, action));
        }
        // The controller moves the replicas off a node that is not listed, so one that is being replaced stays listed.
        let mut silent = LiteMap::new_vec();
        for node in self.replaced() {
            silent.insert(node, DEAD_AFTER);
        }
        // A node can register while its replacement takes it out of the group. Nothing else would fence it.
        let unfenced =
            facts.image.nodes.values().filter(|info| !info.fenced && !view.nodes.contains_key(&info.id));
        for info in unfenced {
            silent.insert(info.id, DEAD_AFTER);
        }
        for (node, seen) in &view.nodes {
            silent.insert(*node, seen.silent);
        }
        let heard = LastContactReport { patience: self.election_timeout, silent: silent.into_tuple_vec() };
        self.outputs.push_back(Output::Heard(heard));
    }

    /// Whether this node has transferred its leadership but still looks like the leader. This happens when its disk has
    /// no space to store the next term, because openraft then does not register the new leader.
    fn is_leader_in_name_only(&self) -> bool {
        self.has_handed_over && self.step.is_none()
    }

    fn transfer(
        &mut self,
        ticket: Ticket,
        view: &View,
        to: Option<NodeId>,
    ) -> Result<(), MembershipChangeError> {
        let nobody = || MembershipChangeError::refused("there is no other voter that could lead");
        let to = to.or_else(|| view.successor()).ok_or_else(nobody)?;
        if to == view.leader {
            self.answer(ticket, Ok(format!("node {to} leads already")));
            return Ok(());
        }
        view.check_transfer(to).map_err(requests::refusal)?;
        self.pending.insert(ticket, PendingMembershipChange::Transfer(to));
        self.outputs.push_back(Output::Act(ticket, Action::TransferLeader(to)));
        Ok(())
    }

    fn remove(&mut self, now: Instant, ticket: Ticket, node: NodeId, how: RemovalStep) {
        match how {
            RemovalStep::Demote => {
                self.pending.insert(
                    ticket,
                    PendingMembershipChange::Demotion { node, deadline: now + REPLACE_TIME_MAX },
                );
            }
            RemovalStep::Record(change) => {
                self.pending.insert(ticket, PendingMembershipChange::Removal(node));
                self.outputs.push_back(Output::Record(ticket, node, change));
            }
            RemovalStep::Leave => self.accept_removal(ticket, node),
        }
    }

    fn advance_demotions(&mut self, facts: MembershipContext<'_>, view: &View) {
        for ticket in Vec::from_iter(self.pending.keys().copied()) {
            let PendingMembershipChange::Demotion { node, deadline } = self.pending[&ticket] else {
                continue;
            };
            if self.step.is_none() && view.nodes.get(&node).is_none_or(|member| !member.votes) {
                match requests::removal(view, facts.image, node, false) {
                    Ok(how) => self.remove(facts.now, ticket, node, how),
                    Err(unchanged) => self.answer(ticket, Err(unchanged)),
                }
            } else if facts.now >= deadline {
                let why = format!("node {node} could not pass its vote on in time");
                self.answer(ticket, Err(MembershipChangeError::not_now(why)));
            }
        }
    }

    fn accept_removal(&mut self, ticket: Ticket, node: NodeId) {
        self.leaving.insert(node);
        self.answer(ticket, Ok(format!("node {node} leaves the cluster")));
    }

    fn replaced(&self) -> impl Iterator<Item = NodeId> {
        self.pending.values().filter_map(|pending| match pending {
            PendingMembershipChange::Replacement { node, .. } => Some(*node),
            PendingMembershipChange::Transfer(_)
            | PendingMembershipChange::Demotion { .. }
            | PendingMembershipChange::Removal(_) => None,
        })
    }

    fn advance_replacements(&mut self, facts: MembershipContext<'_>, view: &View) {
        for ticket in Vec::from_iter(self.pending.keys().copied()) {
            let is_busy = self.step.is_some() || self.has_handed_over || view.is_joint;
            let Some(PendingMembershipChange::Replacement { node, loss, deadline }) =
                self.pending.get_mut(&ticket)
            else {
                continue;
            };
            match loss.as_ref().map(|loss| requests::replacement(view, facts, *node, loss)) {
                // Until a step is committed, a new leader may undo what the members show already.
                Some(ReplacementStep::Answer(changed)) if !is_busy || changed.is_err() => {
                    self.answer(ticket, changed)
                }
                _ if facts.now >= *deadline => {
                    let why = "the members of the metadata log could not be changed in time";
                    self.answer(ticket, Err(MembershipChangeError::not_now(why)));
                }
                Some(ReplacementStep::Record) => {
                    *loss = None;
                    self.outputs.push_back(Output::Record(ticket, *node, NodeChange::ReplaceDisk));
                }
                Some(ReplacementStep::Act(action)) if !is_busy => {
                    self.act_once_quorum_responds(facts, action)
                }
                _ => {}
            }
        }
    }

    fn on_recorded(&mut self, ticket: Ticket, result: Result<(), Refusal>) {
        match (self.pending.get_mut(&ticket), result) {
            (None, _) => {}
            (Some(PendingMembershipChange::Replacement { loss, .. }), Ok(())) => {
                *loss = Some(DiskLossState::Recorded)
            }
            (Some(PendingMembershipChange::Replacement { loss, .. }), Err(refusal))
                if refusal.why == Why::NodeInUse =>
            {
                *loss = Some(DiskLossState::Refused(refusal.message));
            }
            (Some(&mut PendingMembershipChange::Removal(node)), Ok(())) => self.accept_removal(ticket, node),
            (Some(PendingMembershipChange::Transfer(_) | PendingMembershipChange::Demotion { .. }), _) => {
                unreachable!("these do not change the metadata")
            }
            (Some(_), Err(refusal)) => self.answer(ticket, Err(refusal.into())),
        }
    }

    fn on_action_result(&mut self, ticket: Ticket, error: Option<String>) {
        if let Some(&PendingMembershipChange::Transfer(to)) = self.pending.get(&ticket) {
            let changed = error.map_or_else(
                || Ok(format!("node {to} leads")),
                |why| Err(MembershipChangeError::not_now(why)),
            );
            return self.answer(ticket, changed);
        }
        if self.step.take_if(|step| *step == ticket).is_some() {
            self.has_handed_over &= error.is_none();
        }
        if let Some(error) = error {
            tracing::warn!("changing the members of the metadata log failed, retrying: {error}");
        }
    }

    /// Begins a step. One that changes the voters waits until a majority of the new ones have answered since it was first
    /// wanted; a later look repeats it. An earlier answer is not enough: that voter may have lost its disk since, and
    /// then neither this change nor any after it could be committed.
    fn act_once_quorum_responds(
        &mut self,
        MembershipContext { now, log, .. }: MembershipContext<'_>,
        action: Action,
    ) {
        let voters: BTreeSet<NodeId> = match &action {
            Action::SetVoters(voters) => voters.clone(),
            Action::Remove(out) if log.members[out].votes => log
                .members
                .iter()
                .filter(|(id, member)| member.votes && *id != out)
                .map(|(id, _)| *id)
                .collect(),
            _ => return self.act(action),
        };
        self.wanted.retain(|_, since| now.since(*since) < HEARD_WITHIN);
        let waited = now.since(*self.wanted.entry(voters.clone()).or_insert(now));
        let has_answered = |id: &&NodeId| {
            **id == self.me.node || log.members[*id].silent.is_some_and(|silent| silent < waited)
        };
        if voters.iter().filter(has_answered).count() * 2 > voters.len() {
            self.wanted.clear();
            self.act(action);
        }
    }

    fn act(&mut self, action: Action) {
        assert!(self.step.is_none(), "the members change one step at a time");
        tracing::info!("changing the members of the metadata log: {action}");
        let ticket = self.ticket();
        self.step = Some(ticket);
        self.has_handed_over |= matches!(action, Action::TransferLeader(_));
        self.outputs.push_back(Output::Act(ticket, action));
    }

    fn answer(&mut self, ticket: Ticket, changed: MembershipChangeResult) {
        self.pending.remove(&ticket);
        self.outputs.push_back(Output::Answer(ticket, changed));
    }

    fn ticket(&mut self) -> Ticket {
        self.ticket_last += 1;
        Ticket(self.ticket_last)
    }
}

fn leader_changed_error() -> MembershipChangeError {
    MembershipChangeError::not_now("the metadata leader has just changed")
}
