//! A model of the Raft group: its members, its leader, and whom that leader has heard.

use std::collections::{BTreeMap, BTreeSet};

use highwater_metadata::image::DiskId;
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;

use super::member;
use crate::membership::{Action, LogMember, LogState, VACANT};

#[derive(Default)]
pub(super) struct Log {
    pub members: BTreeMap<NodeId, DiskId>,
    voters: BTreeSet<NodeId>,
    /// The second set of voters of a joint consensus.
    joint: Option<BTreeSet<NodeId>>,
    pub term: u64,
    pub leader: Option<NodeId>,
    /// When the term began.
    pub since: Instant,
    /// The last answer of each member in this term.
    pub heard: BTreeMap<NodeId, Instant>,
}

impl Log {
    pub fn found(&mut self, node: NodeId, disk: DiskId, votes: bool) {
        self.members.insert(node, disk);
        self.voters.extend(votes.then_some(node));
    }

    pub fn is_joint(&self) -> bool {
        self.joint.is_some()
    }

    pub fn votes(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.joint.as_ref().is_some_and(|joint| joint.contains(&node))
    }

    pub fn voters(&self) -> impl Iterator<Item = NodeId> {
        self.members.keys().copied().filter(|node| self.votes(*node))
    }

    pub fn has_majority(&self, nodes: &BTreeSet<NodeId>) -> bool {
        self.joint.iter().chain([&self.voters]).all(|set| set.intersection(nodes).count() * 2 > set.len())
    }

    pub fn elect(&mut self, leader: NodeId, now: Instant) {
        (self.leader, self.term, self.since) = (Some(leader), self.term + 1, now);
        self.heard.clear();
    }

    /// Lets the leader hear the nodes that answer. Without a leader, `candidate` tries to be elected.
    pub fn heartbeat(&mut self, answering: &BTreeSet<NodeId>, candidate: NodeId, now: Instant) {
        if !self.has_majority(answering) {
            self.leader = None;
        } else if self.leader.is_some() {
            self.heard.extend(answering.iter().map(|node| (*node, now)));
        } else if self.votes(candidate) && answering.contains(&candidate) {
            self.elect(candidate, now);
        }
    }

    pub fn state(&self, now: Instant, leads: bool) -> LogState {
        let of = |(&node, &disk): (&NodeId, &DiskId)| {
            let silent = self.heard.get(&node).map(|at| now.since(*at));
            let (at, votes) = (member(node, disk).at, self.votes(node));
            (node, LogMember { disk, at, votes, behind: silent.map(|_| 0), silent })
        };
        let (leader, members) = (self.leader.filter(|_| leads), self.members.iter().map(of).collect());
        LogState { term: self.term, leader, members, is_joint: self.is_joint(), ..LogState::default() }
    }

    /// Commits one entry. A change of the voters takes two, so the caller repeats it while the log is joint.
    pub fn change(&mut self, action: &Action, answering: &BTreeSet<NodeId>) -> Result<(), String> {
        match action {
            _ if !self.has_majority(answering) => return Err("no majority".into()),
            Action::SetVoters(voters) => self.set_voters(voters.clone()),
            Action::TransferLeader(to) if self.votes(*to) && answering.contains(to) => {}
            Action::Remove(node) if self.members.contains_key(node) => {
                self.set_voters(self.voters.iter().copied().filter(|voter| voter != node).collect());
                if !self.votes(*node) {
                    self.members.remove(node);
                    self.heard.remove(node);
                }
            }
            Action::Add(new) if !self.is_joint() && !self.members.contains_key(&new.node) => {
                self.members.insert(new.node, new.disk);
            }
            Action::Move(new) if !self.is_joint() && self.members.get(&new.node) == Some(&VACANT) => {
                self.members.insert(new.node, new.disk);
            }
            _ => return Err("refused".into()),
        }
        Ok(())
    }

    /// Takes one step towards the goal, as openraft does from a joint consensus too.
    fn set_voters(&mut self, goal: BTreeSet<NodeId>) {
        let joint = self.joint.take();
        if self.voters == goal || joint.as_ref() == Some(&goal) {
            self.voters = goal;
        } else {
            self.voters = joint.unwrap_or_else(|| self.voters.clone());
            self.joint = Some(goal);
        }
    }
}
