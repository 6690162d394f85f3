//! The entries of the Raft log, votes and memberships.
//!
//! These types are written to disk and sent over the network. To keep their encoding compatible, add new variants and
//! fields only at the end. openraft's own types are never encoded, so its version has no influence on the bytes.

mod ids;
mod membership;

use std::fmt;

use bytes::Bytes;
use highwater_shards::ids::NodeId;
use serde::{Deserialize, Serialize};

pub use self::ids::{CommittedLeaderId, LeaderId, LogId, Vote};
pub use self::membership::{Member, Membership, SnapshotMeta, SnapshotSignature, StoredMembership};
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

/// An entry of the Raft log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LogEntry {
    /// The entry's term and index.
    pub log_id: LogId,
    /// What the entry holds.
    pub payload: EntryPayload,
}

impl AsRef<Self> for LogEntry {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl fmt::Display for LogEntry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.log_id, self.payload)
    }
}

/// What an entry of the Raft log holds. Released programs name the parameters, which always have their defaults.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum EntryPayload<Data = Payload, Id: Ord = u64, Node = Member> {
    /// A new leader's first entry.
    Blank,
    /// A proposal.
    Normal(Data),
    /// The voters and learners from this entry on.
    Membership(Membership<Id, Node>),
}

impl<Data, Id: Ord, Node> EntryPayload<Data, Id, Node> {
    /// Returns the name of the variant.
    pub fn type_str(&self) -> &'static str {
        match self {
            Self::Blank => "Blank",
            Self::Normal(_) => "Normal",
            Self::Membership(_) => "Membership",
        }
    }
}

impl<Data: fmt::Display> fmt::Display for EntryPayload<Data> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Blank => f.write_str("blank"),
            Self::Normal(payload) => write!(f, "normal:{payload}"),
            Self::Membership(membership) => write!(f, "membership:{membership}"),
        }
    }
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
