//! Manages the Raft membership on the metadata leader: which members vote, which are removed, and which count as dead.
//! It also keeps the peers' addresses up to date on every node.
//!
//! This code runs on the control core. [`crate::control::membership`] decides what to do. This file collects that
//! module's input and carries out the resulting steps, one at a time.

#![expect(clippy::disallowed_methods, reason = "driver: reads the clock")]

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant as Clock};

use highwater_shards::ids::NodeId;
use tokio::sync::{mpsc, oneshot};

use super::calls::{endpoint, raft_member};
use super::{Effect, OnChanged, Slots, TaskResult};
use crate::control;
use crate::control::forming::{Member, show};
use crate::control::liveness::Heard;
use crate::control::membership::change::{Change, Changed, Unchanged};
use crate::control::membership::{self, HEARD_WITHIN, Node, Obstacle, Step, View};
use crate::metadata::apply::Outcome;
use crate::metadata::command::Command;
use crate::metadata::image::{DiskId, Image};
use crate::metadata::request::{NodeChange, Reply, Request, Why};
use crate::net::peers::Peers;
use crate::raft::{self, AdminError, Raft, Status};

const TRANSFER_TIME_MAX: Duration = Duration::from_secs(5);
/// Time limit for each attempt to transfer the leadership when this node stops.
const HAND_OVER_TIME_MAX: Duration = Duration::from_secs(2);
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
const TAKE_OUT_TRIES: u32 = 20;
const TAKE_OUT_PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of operators' requests that are in progress at the same time.
const CHANGES_MAX: usize = 16;

pub(super) struct Members {
    me: Member,
    voters: Option<u32>,
    /// The minimum election timeout of the metadata log.
    patience: Duration,
    tell: mpsc::Sender<TaskResult>,
    /// The Raft members that were last passed to [`Peers`].
    known: BTreeMap<NodeId, raft::Member>,
    /// This node's term as Raft leader, and when its leadership began. `None` if it is not the leader.
    leading: Option<(u64, Clock)>,
    /// Counts how often this node has gained or lost Raft leadership. Each membership change records the count when it
    /// starts, so that a stale result can be ignored.
    generation: u64,
    is_changing: bool,
    /// The term in which this node transferred its leadership.
    handed_over: Option<u64>,
    leaving: BTreeSet<NodeId>,
    changes: Slots,
    silences: Silences,
}

impl Members {
    pub(super) fn new(
        me: Member,
        voters: Option<u32>,
        patience: Duration,
        tell: mpsc::Sender<TaskResult>,
    ) -> Self {
        Self {
            me,
            voters,
            patience,
            tell,
            known: BTreeMap::new(),
            leading: None,
            generation: 0,
            is_changing: false,
            handed_over: None,
            leaving: BTreeSet::new(),
            changes: Slots::default(),
            silences: Silences::default(),
        }
    }

    /// Returns the members in the form that [`crate::control::membership`] expects.
    pub(super) fn view(&self, raft: &Raft, image: &Image) -> View {
        self.view_of(&raft.status(), raft.is_full(), image)
    }

    fn view_of(&self, status: &Status, is_full: bool, image: &Image) -> View {
        let leading = self.leading.map_or(Duration::ZERO, |(_, since)| since.elapsed());
        let last = status.last_log.unwrap_or(0);
        let node = |(id, member): (&NodeId, &raft::Member)| {
            let info = image.nodes.get(id);
            let is_me = *id == status.node;
            let matched = status.progress.get(id).and_then(|progress| progress.matched);
            let unheard = || {
                let led =
                    status.predecessor.filter(|(node, _)| node == id).map_or(leading, |(_, silent)| silent);
                silence_of_unheard(leading, led, self.patience)
            };
            let node = Node {
                disk: member.disk,
                at: endpoint(&member.cluster_addr).unwrap_or_default(),
                rack: info.and_then(|info| info.rack.clone()),
                votes: status.voters.contains(id),
                // A founder votes before it has registered; no other node does.
                may_vote: info.map_or(status.voters.contains(id), |info| info.capabilities.voter),
                behind: if is_me { Some(0) } else { matched.map(|matched| last.saturating_sub(matched)) },
                silent: if is_me {
                    Duration::ZERO
                } else {
                    status.silent.get(id).copied().unwrap_or_else(unheard)
                },
            };
            (*id, node)
        };
        View {
            leader: status.node,
            nodes: status.members.iter().map(node).collect(),
            is_changing: self.is_changing,
            is_joint: status.is_joint,
            voters: self.voters,
            leaving: self.leaving.clone(),
            is_full,
        }
    }

    pub(super) fn look(&mut self, raft: &Raft, peers: Option<&Peers>, image: &Image) -> Vec<Effect> {
        let status = raft.status();
        if let Some(peers) = peers {
            self.tell_peers(peers, &status);
        }
        if status.leader != Some(status.node) {
            if self.leading.take().is_some() {
                self.begin_anew();
            }
            return Vec::new();
        }
        if self.leading.is_none_or(|(term, _)| term != status.term) {
            self.leading = Some((status.term, Clock::now()));
            self.begin_anew();
        }
        if peers.is_none() {
            return Vec::new();
        }
        // This node has transferred its leadership but still looks like the leader. This happens when its
        // disk has no space to store the next term, because openraft then does not register the new leader.
        if self.handed_over == Some(status.term) && !self.is_changing {
            return Vec::new();
        }
        let view = self.view_of(&status, raft.is_full(), image);
        self.silences.note(&view);
        self.leaving.retain(|node| view.nodes.contains_key(node));
        let here = status.members.get(&self.me.node);
        if !self.is_changing && here.is_some_and(|here| *here != raft_member(&self.me)) {
            let (raft, me) = (raft.clone(), self.me.clone());
            self.carry_out("update the address of this node", async move {
                raft.move_member(me.node, raft_member(&me)).await
            });
        } else if let Some(step) = membership::next(&view) {
            self.take(raft, step);
        }
        vec![self.heard(&view)]
    }

    /// Handles a gossip report that node `gone` died or left. If `gone` is the Raft leader and this node is a voter,
    /// this node tries to become the leader.
    pub(super) fn on_gone(&self, raft: &Raft, gone: NodeId) {
        let status = raft.status();
        let heirs = status.voters.iter().filter(|node| **node != gone);
        if status.leader == Some(gone)
            && let Some(turn) = heirs.into_iter().position(|node| *node == status.node)
        {
            let (raft, turn) = (raft.clone(), u32::try_from(turn).unwrap_or(u32::MAX));
            tokio::task::spawn_local(async move { raft.succeed(gone, turn).await });
        }
    }

    fn begin_anew(&mut self) {
        self.generation += 1;
        self.is_changing = false;
        self.handed_over = None;
        self.leaving.clear();
        self.silences = Silences::default();
    }

    fn tell_peers(&mut self, peers: &Peers, status: &Status) {
        if self.known == status.members {
            return;
        }
        for (node, member) in &status.members {
            if self.known.get(node) != Some(member) {
                if let Some(at) = endpoint(&member.cluster_addr) {
                    peers.set_peer(*node, at);
                }
                peers.set_disk(*node, member.disk);
            }
        }
        for node in self.known.keys().filter(|node| !status.members.contains_key(node)) {
            peers.remove_peer(*node);
            peers.forget_disk(*node);
        }
        self.known.clone_from(&status.members);
    }

    fn take(&mut self, raft: &Raft, step: Step) {
        let raft = raft.clone();
        match step {
            Step::SetVoters(voters) => {
                let what = format!("set the voters to nodes {}", list(&voters));
                self.carry_out(&what, async move { raft.set_voters(&voters).await });
            }
            Step::Remove(node) => {
                let what = format!("remove node {node}");
                self.carry_out(&what, async move { raft.remove(node).await });
            }
            Step::TransferLeader(to) => {
                let what = format!("transfer leadership to node {to}");
                self.handed_over = self.leading.map(|(term, _)| term);
                self.carry_out(&what, async move { raft.transfer_leader(to, TRANSFER_TIME_MAX).await });
            }
        }
    }

    fn carry_out(&mut self, what: &str, step: impl Future<Output = Result<(), raft::AdminError>> + 'static) {
        tracing::info!("changing the members of the metadata log: {what}");
        self.is_changing = true;
        let (generation, tell) = (self.generation, self.tell.clone());
        tokio::task::spawn_local(async move {
            let result = step.await.map_err(|error| error.to_string());
            // An error means that this node has stopped.
            let _ = tell.send(TaskResult::StepDone { generation, result }).await;
        });
    }

    pub(super) fn on_step_done(&mut self, generation: u64, result: Result<(), String>) {
        let has_failed = result.is_err();
        if let Err(error) = result {
            tracing::warn!("changing the members of the metadata log failed, retrying: {error}");
        }
        if generation == self.generation {
            self.is_changing = false;
            self.handed_over.take_if(|_| has_failed);
        }
    }

    /// Allows the leader to remove `node` from the Raft membership. The node must already be gone from
    /// the cluster metadata.
    pub(super) fn leave(&mut self, node: NodeId) {
        if self.leading.is_some() {
            self.leaving.insert(node);
        }
    }

    /// Builds a report of how long each member has been silent, as seen by this Raft leader.
    fn heard(&self, view: &View) -> Effect {
        let silent = view.nodes.iter().map(|(node, seen)| (*node, seen.silent)).collect();
        Effect::Input(control::Input::Heard(Heard { patience: self.patience, silent }))
    }

    /// Carries out an operator's request on the leader.
    pub(super) fn change(
        &mut self,
        raft: &Raft,
        image: &Image,
        change: Change,
        reply: OnChanged,
    ) -> Vec<Effect> {
        let view = self.view(raft, image);
        match change {
            Change::JoinThrough(_) => reply(Err(Unchanged::refused("this node is in a cluster already"))),
            Change::TransferLeader(to) => self.transfer(raft, &view, to, reply),
            Change::Remove(node) => {
                return self.remove(raft, &view, image, node, NodeChange::Remove, reply);
            }
            Change::RemoveByForce(node) if image.serves(node) => {
                let why = format!("node {node} is running: only a dead node can be removed by force");
                reply(Err(Unchanged::refused(why)));
            }
            Change::RemoveByForce(node) => {
                // The node stays in the image until the controller has moved its replicas to other nodes.
                let dropped = Command::RemoveNode { node, force: true };
                match image.clone().try_out(&dropped).1 {
                    Outcome::NodeRemoved(Err(refusal)) if refusal.why != Why::UnknownNode => {
                        reply(Err(Unchanged::refused(refusal.message)));
                    }
                    _ => {
                        let waits = image.nodes.get(&node).is_some_and(|info| info.disk == DiskId::ANY);
                        let how = if waits { NodeChange::GiveUpDisk } else { NodeChange::Fence };
                        return self.remove(raft, &view, image, node, how, reply);
                    }
                }
            }
            Change::Replace(node) => return self.replace(raft, &view, image, node, reply),
        }
        Vec::new()
    }

    fn transfer(&mut self, raft: &Raft, view: &View, to: Option<NodeId>, reply: OnChanged) {
        let Some(to) = to.or_else(|| view.successor()) else {
            return reply(Err(Unchanged::refused("there is no other voter that could lead")));
        };
        if to == view.leader {
            return reply(Ok(format!("node {to} leads already")));
        }
        if let Err(obstacle) = view.check_transfer(to) {
            return reply(Err(Unchanged::refused(obstacle.to_string())));
        }
        let Some(slot) = self.changes.take(CHANGES_MAX) else {
            return reply(Err(Unchanged::not_now("too many changes of the members are in progress")));
        };
        let raft = raft.clone();
        tokio::task::spawn_local(async move {
            let done = raft.transfer_leader(to, TRANSFER_TIME_MAX).await;
            drop(slot);
            reply(match done {
                Ok(()) => Ok(format!("node {to} leads")),
                Err(error) => Err(Unchanged::not_now(error.to_string())),
            });
        });
    }

    /// Removes a node from the cluster, in two steps. The node is first removed from the cluster metadata. If that
    /// change succeeds, the node is also removed from the Raft membership.
    fn remove(
        &mut self,
        raft: &Raft,
        view: &View,
        image: &Image,
        node: NodeId,
        how: NodeChange,
        reply: OnChanged,
    ) -> Vec<Effect> {
        let is_in_image = image.nodes.contains_key(&node);
        match view.check_removal(node) {
            Ok(()) => {}
            Err(Obstacle::NotAMember(_)) if is_in_image => {}
            Err(obstacle) => return answer(reply, Err(Unchanged::refused(obstacle.to_string()))),
        }
        if node == view.leader {
            if let Some(to) = view.successor().filter(|_| !self.is_changing) {
                self.take(raft, Step::TransferLeader(to));
            }
            let why = format!("node {node} is the metadata leader and has to transfer the leadership first");
            return answer(reply, Err(Unchanged::not_now(why)));
        }
        let done = format!("node {node} leaves the cluster");
        if !is_in_image {
            self.leaving.insert(node);
            return answer(reply, Ok(done));
        }
        let Some(slot) = self.changes.take(CHANGES_MAX) else {
            return answer(reply, Err(Unchanged::not_now("too many changes of the members are in progress")));
        };
        let (asked, answered) = oneshot::channel();
        let tell = self.tell.clone();
        tokio::task::spawn_local(async move {
            let _slot = slot;
            let changed = change_of(answered).await;
            if changed.is_ok() {
                let _ = tell.send(TaskResult::MayLeave(node)).await;
            }
            reply(changed.map(|()| done));
        });
        vec![request(node, how, asked)]
    }

    /// Lets a node come back with an empty disk. First the loss of the old disk is recorded in the cluster
    /// metadata; this step may be refused. Then the node is removed from the Raft membership, so that it can
    /// join with its new disk.
    fn replace(
        &self,
        raft: &Raft,
        view: &View,
        image: &Image,
        node: NodeId,
        reply: OnChanged,
    ) -> Vec<Effect> {
        let Some(info) = image.nodes.get(&node) else {
            return answer(reply, Err(Unchanged::refused(Obstacle::NotAMember(node).to_string())));
        };
        let done = format!("node {node} may come back under its id, with an empty data directory");
        let member = view.nodes.get(&node);
        let is_heard = member.is_some_and(|member| member.silent < HEARD_WITHIN);
        // The old disk was declared lost before, so a member that is heard now has its new disk.
        if info.disk == DiskId::ANY && (member.is_none() || is_heard) {
            return answer(reply, Ok(done));
        }
        if is_heard || !info.fenced {
            let why = format!("node {node} was heard just now: only a dead one is replaced");
            return answer(reply, Err(Unchanged::not_now(why)));
        }
        if let Some(obstacle) = member.and_then(|_| view.check_removal(node).err()) {
            return answer(reply, Err(Unchanged::refused(obstacle.to_string())));
        }
        let Some(slot) = self.changes.take(CHANGES_MAX) else {
            return answer(reply, Err(Unchanged::not_now("too many changes of the members are in progress")));
        };
        let (asked, answered) = oneshot::channel();
        let raft = raft.clone();
        tokio::task::spawn_local(async move {
            let _slot = slot;
            let changed = match change_of(answered).await {
                Ok(()) => take_out(&raft, node).await,
                refused => refused,
            };
            reply(changed.map(|()| done));
        });
        vec![request(node, NodeChange::ReplaceDisk, asked)]
    }

    /// Transfers Raft leadership to another node if this node is the leader. Call this when the node stops.
    pub(super) fn hand_over(&self, raft: &Raft) {
        let status = raft.status();
        if status.leader != Some(status.node) {
            return;
        }
        let mut others: Vec<NodeId> = status.voters.iter().copied().filter(|id| *id != status.node).collect();
        others.sort_by_key(|id| {
            let is_silent = status.silent.get(id).is_none_or(|silent| *silent > self.patience);
            (is_silent, Reverse(status.progress.get(id).and_then(|progress| progress.matched)))
        });
        let raft = raft.clone();
        tokio::task::spawn_local(async move {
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

/// Number of checks in a row that must find a member silent before a warning is logged. One check is not enough,
/// because a member that has just joined may not have answered yet.
const SILENT_LOOKS: u32 = 8;

/// Counts, for each member, how many checks in a row have found it unresponsive. The count ensures that an outage and
/// its end are each logged once.
#[derive(Default)]
struct Silences(BTreeMap<NodeId, u32>);

impl Silences {
    fn note(&mut self, view: &View) {
        for (node, is_silent) in self.changes(view) {
            let at = view.nodes.get(&node).map(|member| show(&member.at)).unwrap_or_default();
            match is_silent {
                true => tracing::warn!(
                    "node {node} at {at} does not answer: it gets no metadata changes until it is back"
                ),
                false => tracing::info!("node {node} at {at} answers again"),
            }
        }
    }

    /// Returns `(member, is_silent)` for each member that has stopped or resumed responding since the last check.
    fn changes(&mut self, view: &View) -> Vec<(NodeId, bool)> {
        self.0.retain(|node, _| view.nodes.contains_key(node));
        let changed = view.nodes.iter().filter_map(|(id, node)| {
            let is_silent = node.silent >= HEARD_WITHIN;
            let is_news = if is_silent {
                let looks = self.0.entry(*id).or_default();
                *looks = looks.saturating_add(1);
                *looks == SILENT_LOOKS
            } else {
                self.0.remove(id).is_some_and(|looks| looks >= SILENT_LOOKS)
            };
            is_news.then_some((*id, is_silent))
        });
        changed.collect()
    }
}

/// Estimates how long a peer has been silent, if it has not responded in this term.
///
/// - `leading`: the time since this node became the leader.
/// - `led`: the time since the peer's last message, if the peer was the previous leader. Otherwise equal to `leading`.
/// - `patience`: the most silence that may be counted from before this term. The cap gives the previous leader time to
///   respond after a long leaderless period.
fn silence_of_unheard(leading: Duration, led: Duration, patience: Duration) -> Duration {
    leading + led.saturating_sub(leading).min(patience)
}

/// Waits for the result of a metadata change.
async fn change_of(answered: oneshot::Receiver<Reply>) -> Result<(), Unchanged> {
    match answered.await {
        Ok(Reply::ChangeNode(result)) => Ok(result?),
        Ok(_) | Err(_) => Err(Unchanged::not_now("the node is stopping")),
    }
}

/// Removes a node from the Raft membership. Retries while another membership change is in progress.
async fn take_out(raft: &Raft, node: NodeId) -> Result<(), Unchanged> {
    let mut tries = 0;
    loop {
        match raft.remove(node).await {
            Ok(()) | Err(AdminError::UnknownNode(_)) => return Ok(()),
            Err(AdminError::Refused(_)) if tries < TAKE_OUT_TRIES => tries += 1,
            Err(error) => return Err(Unchanged::not_now(error.to_string())),
        }
        tokio::time::sleep(TAKE_OUT_PAUSE).await;
    }
}

fn request(node: NodeId, change: NodeChange, reply: oneshot::Sender<Reply>) -> Effect {
    Effect::Request { request: Request::ChangeNode { node, change, timeout: REQUEST_TIME_MAX }, reply }
}

/// Replies to a change request at once, and returns an empty list of effects.
fn answer(reply: OnChanged, changed: Changed) -> Vec<Effect> {
    reply(changed);
    Vec::new()
}

fn list(nodes: &BTreeSet<NodeId>) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use super::{DiskId, NodeId, Silences, silence_of_unheard};
    use crate::control::membership::{Node, View};

    #[test]
    fn a_silence_is_told_once_and_its_end_too() {
        let mut silences = Silences::default();
        let mut look = |seconds: &[u64]| {
            let node = |seconds: &u64| Node {
                disk: DiskId(1),
                at: Default::default(),
                rack: None,
                votes: true,
                may_vote: true,
                behind: None,
                silent: Duration::from_secs(*seconds),
            };
            let nodes: BTreeMap<NodeId, Node> = (1..).map(NodeId).zip(seconds.iter().map(node)).collect();
            let leader = NodeId(1);
            let leaving = Default::default();
            silences.changes(&View {
                leader,
                nodes,
                is_changing: false,
                is_joint: false,
                voters: None,
                leaving,
                is_full: false,
            })
        };
        let mut told = |seconds: &[u64]| -> Vec<_> { (0..99).flat_map(|_| look(seconds)).collect() };
        assert_eq!(told(&[0, 1, 2]), []);
        assert_eq!(told(&[0, 1, 3]), [(NodeId(3), true)]);
        assert_eq!(told(&[0, 4, 90]), [(NodeId(2), true)]);
        assert_eq!(told(&[0, 0]), [(NodeId(2), false)], "the third was removed");
        assert_eq!(told(&[0, 0, 0]), []);
        assert_eq!(look(&[0, 0, 600]), [], "it may have joined just now");
        assert_eq!(look(&[0, 0, 0]), []);
    }

    #[test]
    fn who_led_before_counts_as_silent_at_once_but_not_for_as_long_as_nobody_led() {
        let ms = Duration::from_millis;
        let of = |leading, led| silence_of_unheard(ms(leading), ms(led), ms(300));
        assert_eq!(of(5, 605), ms(305), "a killed leader: silent for long enough to believe that it is dead");
        assert_eq!(of(5, 90_005), ms(305), "all were stopped for long: it may answer yet");
        assert_eq!(of(4000, 94_000), ms(4300), "it had its chance");
        assert_eq!(of(700, 100), ms(700), "it led, was deposed, and follows");
        assert_eq!(of(700, 700), ms(700), "another node than the one that led");
    }
}
