//! The types that openraft works with, and the entries of the Raft log.
//!
//! These types are written to disk and sent over the network. To keep their encoding compatible, add new variants and
//! fields only at the end.

use std::fmt;

use bytes::Bytes;
use highwater_shards::ids::NodeId;
use serde::{Deserialize, Serialize};

pub use highwater_metadata::image::DiskId;

openraft::declare_raft_types!(
    /// The openraft type configuration for the cluster's single Raft group. It allows at most one leader per term, so
    /// the term can serve as a fencing epoch.
    pub TypeConfig:
        D = Payload,
        R = (),
        NodeId = u64,
        Node = Member,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = super::runtime::SeededRuntime,
);

/// The term and index that identify a log entry.
pub type LogId = openraft::type_config::alias::LogIdOf<TypeConfig>;
/// A term, the candidate voted for in that term, and whether a majority granted the vote.
pub type Vote = openraft::type_config::alias::VoteOf<TypeConfig>;
pub use openraft::EntryPayload;

/// An entry of the Raft log: a [`Payload`], a membership change, or a new leader's blank entry.
pub type LogEntry = openraft::type_config::alias::EntryOf<TypeConfig>;
/// The voters and learners, with the id of the log entry that set them.
pub type StoredMembership = openraft::type_config::alias::StoredMembershipOf<TypeConfig>;
/// Describes a snapshot: the last log entry that it covers, and the membership at that entry.
pub type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<TypeConfig>;

/// A member of the Raft group, as the group's membership stores it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Member {
    /// The id of the data directory that the node had when it joined.
    pub disk: DiskId,
    /// Address at which other nodes reach the member, as host:port.
    pub cluster_addr: String,
}

/// Identifies a proposal, so that it is applied only once even if it is in the log twice.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Tag {
    /// The node that made the proposal.
    pub node: NodeId,
    /// The incarnation of the node that made the proposal.
    pub incarnation: u64,
    /// The proposal's sequence number, consecutive within an incarnation. A node does not send the next proposal until
    /// this proposal's outcome is known.
    pub sequence: u64,
}

/// The content of a log entry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Payload {
    /// A change of the metadata: an encoded [`highwater_metadata::command::Entry`].
    Entry {
        /// Identifies the proposal for deduplication; an entry with `None` is not deduplicated.
        tag: Option<Tag>,
        /// The encoded change, which Raft does not interpret.
        body: Bytes,
    },
    /// Filler bytes that are replicated to benchmark the log. Applying them has no effect.
    Probe(Bytes),
}

impl Payload {
    /// Returns the size of the content in bytes.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Entry { body, .. } | Self::Probe(body) => body.len(),
        }
    }
}

impl fmt::Display for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Entry { tag: Some(tag), body } => write!(
                f,
                "entry {} of node {} in incarnation {}, {} bytes",
                tag.sequence,
                tag.node,
                tag.incarnation,
                body.len()
            ),
            Self::Entry { tag: None, body } => write!(f, "entry, {} bytes", body.len()),
            Self::Probe(body) => write!(f, "probe, {} bytes", body.len()),
        }
    }
}

/// Returns the id that openraft uses for a node.
pub(super) fn raft_id(node: NodeId) -> u64 {
    u64::from(node.0)
}

/// Returns the node with this openraft id, or `None` if no node can have the id.
pub(super) fn node_id(id: u64) -> Option<NodeId> {
    u32::try_from(id).ok().map(NodeId)
}
