//! The members of the Raft group, and which of them vote.

use std::collections::{BTreeMap, BTreeSet};

use highwater_metadata::collect::Collect as _;
use highwater_metadata::image::DiskId;
use serde::{Deserialize, Serialize};

use super::ids::LogId;

/// A member of the Raft group, as the group's membership stores it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Member {
    /// The id of the data directory that the node had when it joined.
    pub disk: DiskId,
    /// Address at which other nodes reach the member, as host:port.
    pub cluster_addr: String,
}

/// The voters and learners. Every voter is one of the nodes.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "UncheckedMembership<Id, Node>")]
pub struct Membership<Id: Ord = u64, Node = Member> {
    /// The sets of voters. A decision needs a majority of each. There are several during joint consensus.
    pub(crate) configs: Vec<BTreeSet<Id>>,
    pub(crate) nodes: BTreeMap<Id, Node>,
}

#[derive(Deserialize)]
struct UncheckedMembership<Id: Ord, Node> {
    configs: Vec<BTreeSet<Id>>,
    nodes: BTreeMap<Id, Node>,
}

impl<Id: Ord, Node> TryFrom<UncheckedMembership<Id, Node>> for Membership<Id, Node> {
    type Error = &'static str;

    fn try_from(unchecked: UncheckedMembership<Id, Node>) -> Result<Self, Self::Error> {
        let UncheckedMembership { configs, nodes } = unchecked;
        match configs.iter().flatten().all(|voter| nodes.contains_key(voter)) {
            true => Ok(Self { configs, nodes }),
            false => Err("a voter is not a member"),
        }
    }
}

/// All nodes are voters.
impl From<BTreeMap<u64, Member>> for Membership {
    fn from(nodes: BTreeMap<u64, Member>) -> Self {
        Self { configs: vec![nodes.keys().copied().collect_tree()], nodes }
    }
}

impl Membership {
    /// Returns the sets of voters: one, or during joint consensus the old and the new one.
    pub fn get_joint_config(&self) -> &Vec<BTreeSet<u64>> {
        &self.configs
    }

    /// Returns the voters and learners.
    pub fn nodes(&self) -> impl Iterator<Item = (&u64, &Member)> {
        self.nodes.iter()
    }

    /// Returns the voter or learner with this id.
    pub fn get_node(&self, id: &u64) -> Option<&Member> {
        self.nodes.get(id)
    }

    /// Returns the ids of the nodes that are in a set of voters.
    pub fn voter_ids(&self) -> impl Iterator<Item = u64> {
        self.nodes.keys().copied().filter(|id| self.votes(*id))
    }

    /// Returns the ids of the nodes that are in no set of voters.
    pub fn learner_ids(&self) -> impl Iterator<Item = u64> {
        self.nodes.keys().copied().filter(|id| !self.votes(*id))
    }

    fn votes(&self, id: u64) -> bool {
        self.configs.iter().any(|voters| voters.contains(&id))
    }
}

/// The voters and learners, with the id of the log entry that set them.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct StoredMembership {
    log_id: Option<LogId>,
    membership: Membership,
}

impl StoredMembership {
    /// `log_id` is `None` before the group is founded.
    pub fn new(log_id: Option<LogId>, membership: Membership) -> Self {
        Self { log_id, membership }
    }

    /// Returns the id of the log entry that set the membership.
    pub fn log_id(&self) -> &Option<LogId> {
        &self.log_id
    }

    /// Returns the voters and learners.
    pub fn membership(&self) -> &Membership {
        &self.membership
    }

    /// See [`Membership::get_joint_config`].
    pub fn get_joint_config(&self) -> &Vec<BTreeSet<u64>> {
        self.membership.get_joint_config()
    }

    /// See [`Membership::nodes`].
    pub fn nodes(&self) -> impl Iterator<Item = (&u64, &Member)> {
        self.membership.nodes()
    }

    /// See [`Membership::get_node`].
    pub fn get_node(&self, id: &u64) -> Option<&Member> {
        self.membership.get_node(id)
    }

    /// See [`Membership::voter_ids`].
    pub fn voter_ids(&self) -> impl Iterator<Item = u64> {
        self.membership.voter_ids()
    }
}

/// Describes a snapshot: the last log entry that it covers, and the membership at that entry.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(from = "EncodedSnapshotMeta", into = "EncodedSnapshotMeta")]
pub struct SnapshotMeta {
    /// The last log entry that the snapshot covers.
    pub last_log_id: Option<LogId>,
    /// The membership at that entry.
    pub last_membership: StoredMembership,
}

impl SnapshotMeta {
    /// Returns the last log entry that the snapshot covers.
    pub fn last_log_id(&self) -> Option<&LogId> {
        self.last_log_id.as_ref()
    }

    /// Returns the log ids that tell this snapshot from others.
    pub fn signature(&self) -> SnapshotSignature {
        SnapshotSignature {
            last_log_id: self.last_log_id,
            last_membership_log_id: self.last_membership.log_id.map(Box::new),
            snapshot_id: String::new(),
        }
    }
}

/// The log ids that identify a snapshot.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SnapshotSignature {
    /// The last log entry that the snapshot covers.
    pub last_log_id: Option<LogId>,
    /// The entry that set the snapshot's membership.
    pub last_membership_log_id: Option<Box<LogId>>,
    /// Always empty.
    #[serde(default)]
    snapshot_id: String,
}

#[derive(Serialize, Deserialize)]
struct EncodedSnapshotMeta {
    last_log_id: Option<LogId>,
    last_membership: StoredMembership,
    /// Always empty.
    #[serde(default)]
    snapshot_id: String,
}

impl From<EncodedSnapshotMeta> for SnapshotMeta {
    fn from(encoded: EncodedSnapshotMeta) -> Self {
        Self { last_log_id: encoded.last_log_id, last_membership: encoded.last_membership }
    }
}

impl From<SnapshotMeta> for EncodedSnapshotMeta {
    fn from(SnapshotMeta { last_log_id, last_membership }: SnapshotMeta) -> Self {
        Self { last_log_id, last_membership, snapshot_id: String::new() }
    }
}
