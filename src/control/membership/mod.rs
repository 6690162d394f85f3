//! Decides the Raft leader's next membership change for the metadata log, mainly which nodes are voters.
//!
//! This module runs on the Raft leader's control core and is pure. [`next`] looks at the current members and returns
//! one change, or none when nothing is to be done; the `MembershipManager` has it made and calls [`next`] again. The result
//! depends on the arguments alone, so a new leader continues where the old one stopped. The module never proposes a set
//! of voters without a live majority.
//!
//! Rules, the most important one first:
//!
//! 1. A node whose removal was requested leaves.
//! 2. A leader whose disk is full transfers leadership to another voter, because it cannot append to its log.
//! 3. No rack, or *zone*, gets a majority of the votes, unless the configured number of voters leaves no choice.
//! 4. A live node replaces a dead voter.
//! 5. The number of voters is odd, because `2n` voters tolerate no more failures than `2n - 1`.
//! 6. The voters are spread over the racks as evenly as the nodes allow.
//! 7. Otherwise, the voters stay unchanged.

mod action;
pub mod change;
mod facts;
mod requests;
mod roster;
#[cfg(test)]
mod sim;
mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use highwater_shards::ids::NodeId;
use litemap::LiteMap;

#[doc(hidden)]
pub use self::{
    action::Action,
    facts::{LogMember, LogState, MembershipContext, VACANT, disk_beside, share_logs},
    requests::only_holder,
    roster::{Input, MembershipManager, Output, Ticket},
};
use super::forming::wire::{ClusterJoinRequest, JoinRefusal};
use super::forming::{ClusterId, Member};
use highwater_metadata::image::{DiskId, Endpoint};

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{MembershipContext as Facts, MembershipManager as Roster};

/// Maximum number of nodes in a cluster, voters or not.
pub const NODES_MAX: usize = 1024;
/// A node counts as dead once the leader has had no contact with it for this long. It may then be replaced as a voter.
pub const DEAD_AFTER: Duration = Duration::from_secs(30);
/// How long a node counts as responsive after the Raft leader's last contact with it. Only a responsive node can be
/// promoted to voter or be handed the leadership.
pub const HEARD_WITHIN: Duration = Duration::from_secs(3);
/// A node becomes a voter only if its log is at most this many entries behind.
pub const BEHIND_MAX: u64 = 1000;
/// Clusters of up to this many nodes have 3 voters by default; larger clusters have 5.
const SMALL_CLUSTER: usize = 4;

/// A member of the Raft group that replicates the metadata, as the Raft leader sees the member.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Node {
    /// The id of the node's data directory, as recorded when the node joined.
    pub disk: DiskId,
    /// The address that other nodes connect to.
    pub at: Endpoint,
    /// The node's rack, if known. A node without one counts as a rack of its own.
    pub rack: Option<String>,
    /// Whether the node votes; otherwise it is a learner.
    pub votes: bool,
    /// Whether the node's role allows it to vote.
    pub may_vote: bool,
    /// Number of log entries that the node does not have yet; `None` while that is unknown.
    pub behind: Option<u64>,
    /// Time since the leader's last contact with the node; zero for the leader itself.
    pub silent: Duration,
}

impl Node {
    fn is_alive(&self) -> bool {
        self.silent < DEAD_AFTER
    }

    fn can_be_promoted(&self) -> bool {
        self.may_vote && self.silent < HEARD_WITHIN && self.behind.is_some_and(|behind| behind <= BEHIND_MAX)
    }
}

/// The input to membership decisions: the current Raft members, pending removals and the target voter count.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct View {
    /// The Raft leader. It must be listed in `nodes`.
    pub leader: NodeId,
    /// All members, both voters and learners.
    pub nodes: BTreeMap<NodeId, Node>,
    /// Whether a Raft membership change is in progress.
    pub is_changing: bool,
    /// Whether the Raft group is still in a joint consensus that an earlier leader began. If so, the nodes of both the
    /// old and the new voter set count as voters.
    pub is_joint: bool,
    /// Target number of voters; `None` derives it from the cluster size.
    pub voters: Option<u32>,
    /// Nodes that are to leave the cluster.
    pub leaving: BTreeSet<NodeId>,
    /// Whether the leader's disk is too full to append to the metadata log.
    pub is_full: bool,
}

/// One step of a Raft membership change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Step {
    /// Makes exactly these nodes voters and all others learners, in one Raft membership change.
    SetVoters(BTreeSet<NodeId>),
    /// Transfers leadership to this voter, because the current leader is leaving the cluster or its disk is full.
    TransferLeader(NodeId),
    /// Removes a learner from the cluster.
    Remove(NodeId),
}

/// Why a node cannot be removed, or cannot lead.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Obstacle {
    /// The node is not a member of the cluster.
    #[error("node {0} is not in the cluster; `highwater cluster status` lists its nodes")]
    NotAMember(NodeId),
    /// The node cannot be removed, because no other node could vote in its place.
    #[error(
        "node {0} is the only one that may vote on metadata; start another one with the role `voter` first"
    )]
    LastVoter(NodeId),
    /// The node cannot be removed, because the voters lack a live majority now, or would lack one after the removal.
    #[error("without node {0} the voters would have no majority: bring the other voters back first")]
    NoMajority(NodeId),
    /// The node cannot lead, because it is a learner.
    #[error("node {0} does not vote on metadata, so it cannot lead; choose a voter")]
    NoVoter(NodeId),
    /// The node cannot lead, because the leader has had no contact with it within [`HEARD_WITHIN`].
    #[error("node {0} has not been heard from lately, so it cannot become the leader; choose another voter")]
    Silent(NodeId),
}

impl View {
    fn voters(&self) -> BTreeSet<NodeId> {
        self.nodes.iter().filter(|(_, node)| node.votes).map(|(id, _)| *id).collect()
    }

    /// Returns the target number of voters. The result may exceed the number of nodes that are eligible to vote.
    fn goal(&self) -> usize {
        let staying = self.nodes.keys().filter(|id| !self.leaving.contains(id)).count();
        match self.voters {
            Some(voters) => usize::try_from(voters).unwrap_or(usize::MAX).max(1),
            None if staying <= SMALL_CLUSTER || self.needs_three_voters() => 3,
            None => 5,
        }
    }

    /// Whether three voters survive the loss of any rack, and five do not.
    fn needs_three_voters(&self) -> bool {
        let mut racks: LiteMap<Result<&String, NodeId>, usize> = LiteMap::new();
        for (id, node) in self.staying().filter(|(_, node)| node.is_alive()) {
            *racks.entry(node.rack.as_ref().ok_or(*id)).or_default() += 1;
        }
        let voters_max: usize = racks.values().map(|nodes| *nodes.min(&2)).sum();
        racks.len() == 3 && voters_max < 5
    }

    /// Returns the nodes that may vote and are not leaving.
    fn staying(&self) -> impl Iterator<Item = (&NodeId, &Node)> {
        self.nodes.iter().filter(|(id, node)| node.may_vote && !self.leaving.contains(id))
    }

    fn has_majority(&self, voters: &BTreeSet<NodeId>) -> bool {
        let alive = voters.iter().filter(|id| self.nodes.get(id).is_some_and(Node::is_alive)).count();
        alive * 2 > voters.len()
    }

    /// Checks whether the node can be removed from the cluster. This method does not start the removal: adding the node
    /// to the `leaving` field does.
    ///
    /// # Errors
    /// When the node cannot be removed, with the reason.
    pub fn check_removal(&self, node: NodeId) -> Result<(), Obstacle> {
        if !self.nodes.contains_key(&node) {
            return Err(Obstacle::NotAMember(node));
        }
        let mut without = self.clone();
        without.leaving.insert(node);
        let voters = without.ideal_voters();
        match voters.is_empty() {
            true => Err(Obstacle::LastVoter(node)),
            false if !self.has_majority(&voters) || !self.has_majority(&self.voters()) => {
                Err(Obstacle::NoMajority(node))
            }
            false => Ok(()),
        }
    }

    /// Checks whether the node can take over leadership.
    ///
    /// # Errors
    /// When the node cannot take over, with the reason.
    pub fn check_transfer(&self, node: NodeId) -> Result<(), Obstacle> {
        match self.nodes.get(&node) {
            None => Err(Obstacle::NotAMember(node)),
            Some(member) if !member.votes => Err(Obstacle::NoVoter(node)),
            Some(member) if member.silent >= HEARD_WITHIN => Err(Obstacle::Silent(node)),
            Some(_) => Ok(()),
        }
    }

    /// Returns the default target of a leadership transfer: the voter whose log lags least.
    pub fn successor(&self) -> Option<NodeId> {
        let others = self.nodes.iter().filter(|(id, node)| {
            **id != self.leader && node.votes && node.silent < HEARD_WITHIN && !self.leaving.contains(id)
        });
        others.min_by_key(|(id, node)| (node.behind.unwrap_or(u64::MAX), **id)).map(|(id, _)| *id)
    }

    /// Returns a voter that can take over from a leader whose disk is full.
    ///
    /// Returns `None` unless a majority of the voters have free disk space, because a new leader could not commit
    /// otherwise. Free space is inferred: a voter that managed to append every log entry is assumed to have some.
    fn successor_with_space(&self) -> Option<NodeId> {
        let has_space = |(id, node): &(&NodeId, &Node)| {
            **id != self.leader && node.votes && node.silent < HEARD_WITHIN && node.behind == Some(0)
        };
        let able: Vec<NodeId> = self.nodes.iter().filter(has_space).map(|(id, _)| *id).collect();
        let is_majority = able.len() * 2 > self.voters().len();
        able.into_iter().find(|id| !self.leaving.contains(id)).filter(|_| is_majority)
    }

    /// Returns the nodes that should vote, given the current members. The set is empty when no node may vote.
    fn ideal_voters(&self) -> BTreeSet<NodeId> {
        self.spread_over_zones(self.healed_voters())
    }

    /// Returns the voters that tolerate the most failures of single nodes.
    fn healed_voters(&self) -> BTreeSet<NodeId> {
        let goal = self.goal();
        let is_able = |node: &Node| if node.votes { node.is_alive() } else { node.can_be_promoted() };
        let able: Vec<(&NodeId, &Node)> = self.staying().filter(|(_, node)| is_able(node)).collect();
        let with_vote = able.iter().filter(|(_, node)| node.votes).count();
        let (mut voters, mut last) = (BTreeSet::new(), None);
        while voters.len() < goal {
            let candidates = able.iter().map(|(id, _)| **id).filter(|id| !voters.contains(id));
            let Some(id) = candidates.min_by_key(|id| self.rank(*id, &voters)) else { break };
            voters.insert(id);
            last = Some(id);
        }
        if voters.len().is_multiple_of(2) {
            let dead = self.staying().find(|(_, node)| node.votes && !node.is_alive()).map(|(id, _)| *id);
            match dead {
                // A dead voter keeps its vote: it may come back, and until then the vote does no harm.
                Some(dead) if voters.len() < goal && voters.len() <= with_vote => drop(voters.insert(dead)),
                // Two voters tolerate no failure, but two copies of the
                // log are better than one. A fourth voter is of no use.
                _ if voters.len() == 2 && with_vote >= 2 => {}
                _ => voters.retain(|id| Some(*id) != last),
            }
        }
        voters
    }
}

/// Returns the next change to the Raft group's membership or leadership. Returns `None` if no change is needed, or if
/// none is possible yet.
pub fn next(view: &View) -> Option<Step> {
    assert!(view.nodes.contains_key(&view.leader), "a leader is a member of its own log");
    if view.is_changing {
        return None;
    }
    let now = view.voters();
    if !view.has_majority(&now) {
        return None;
    }
    if view.leaving.contains(&view.leader) {
        // While there is no other voter, the steps below give another node a vote first.
        if let Some(successor) = view.successor() {
            return Some(Step::TransferLeader(successor));
        }
    }
    if view.is_full {
        return view.successor_with_space().map(Step::TransferLeader);
    }
    let mut voters = view.ideal_voters();
    if view.nodes[&view.leader].votes && !voters.contains(&view.leader) {
        // The leader can only hand over to a voter, and that voter then removes it.
        voters.insert(view.leader);
    }
    if (voters != now || view.is_joint) && !voters.is_empty() && view.has_majority(&voters) {
        return Some(Step::SetVoters(voters));
    }
    let gone = view.leaving.iter().find(|id| view.nodes.get(id).is_some_and(|node| !node.votes));
    gone.map(|id| Step::Remove(*id))
}

/// What to do about a node that wants to join, or a member that reports its address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Admission {
    /// The node is already a member, at this address.
    Known,
    /// Add the node to the Raft membership, as a learner.
    Add(Member),
    /// The node is a member whose address has changed.
    Move(Member),
    /// Refuse the node permanently, for the given reason.
    Refuse(JoinRefusal),
}

/// Decides whether to admit a joining node. `was_here(id)` returns whether the cluster still counts on an earlier node
/// with that id, although it is no member.
///
/// A removed node is refused with its old disk. Its id may return with a new one: a majority of the others took the old
/// disk out of the group, so the votes of the two never count together.
pub fn admit(
    cluster: ClusterId,
    nodes: &BTreeMap<NodeId, Node>,
    was_here: impl Fn(NodeId) -> bool,
    joining: &ClusterJoinRequest,
) -> Admission {
    let member = &joining.member;
    let node = member.node;
    if let Some(theirs) = joining.cluster.filter(|theirs| *theirs != cluster) {
        return Admission::Refuse(JoinRefusal::OtherCluster { ours: cluster, theirs });
    }
    match nodes.get(&node) {
        Some(known) if known.disk != member.disk => {
            Admission::Refuse(JoinRefusal::DiskReplaced { node, known: known.disk })
        }
        Some(known) if known.at != member.at => Admission::Move(member.clone()),
        Some(_) => Admission::Known,
        // A node that names this cluster as its own was a member once.
        None if was_here(node) || joining.cluster.is_some() => {
            Admission::Refuse(JoinRefusal::Removed { node })
        }
        None if nodes.len() >= NODES_MAX => Admission::Refuse(JoinRefusal::Full { max: NODES_MAX }),
        None => Admission::Add(member.clone()),
    }
}

#[cfg(test)]
mod tests;
