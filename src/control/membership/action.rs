//! The changes of the Raft group that a driver carries out.

use std::collections::BTreeSet;
use std::fmt;

use highwater_shards::ids::NodeId;

use super::facts::VACANT;
use crate::forming::Member;

/// A change of the Raft group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    /// Makes exactly these members vote.
    SetVoters(BTreeSet<NodeId>),
    /// Passes the lead of the group on.
    TransferLeader(NodeId),
    /// Takes a voter or a learner out of the group.
    Remove(NodeId),
    /// Adds a learner.
    Add(Member),
    /// Changes the address of a member, or fills a vacancy.
    Move(Member),
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::SetVoters(voters) => {
                let voters: Vec<String> = voters.iter().map(ToString::to_string).collect();
                write!(f, "set the voters to nodes {}", voters.join(", "))
            }
            Self::TransferLeader(to) => write!(f, "transfer leadership to node {to}"),
            Self::Remove(node) => write!(f, "remove node {node}"),
            Self::Add(Member { node, disk: VACANT, .. }) => write!(f, "keep a place for node {node}"),
            Self::Add(member) => write!(f, "add node {}", member.node),
            Self::Move(member) => write!(f, "update the address of node {}", member.node),
        }
    }
}
