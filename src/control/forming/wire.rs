//! The wire format of the messages for forming and joining a cluster.
//!
//! This module is pure. Every body is wrapped in an envelope (a header with kind, schema version and checksum). Input
//! from peers is size-limited and validated before use.

use highwater_shards::ids::NodeId;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::identity::{ClusterId, Founders, Member};
use super::{HOST_BYTES_MAX, NodeIdentityReport, SEEDS_MAX};
use highwater_metadata::envelope::{EnvelopeError, Schema, open, seal};
use highwater_metadata::image::{DiskId, Endpoint};

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{ClusterJoinRequest as Joining, JoinRefusal as Refused};

/// The call that requests a node's identity. It is answered with a [`NodeIdentityReport`]. It has a body only if
/// a member calls an absent node, and older releases ignore that.
pub const CALL_WHO: u16 = 0x0201;
/// The join request. Its body is the caller's [`ClusterJoinRequest`], and the response is a [`JoinAnswer`].
pub const CALL_JOIN: u16 = 0x0202;
/// The call with which a member forwards a [`CALL_JOIN`] to the Raft leader.
pub const CALL_JOIN_FORWARDED: u16 = 0x0203;

/// Maximum size of a request or response body in the cluster formation protocol, in bytes.
pub const BODY_MAX: usize = 16 * 1024;

const WHO: Schema = Schema { name: "answer about a node's identity", kind: 0x0201, schema: 1 };
const JOINING: Schema = Schema { name: "request to join", kind: 0x0202, schema: 1 };
const ANSWER: Schema = Schema { name: "answer to a request to join", kind: 0x0203, schema: 1 };
const ROLL_CALL: Schema = Schema { name: "call of an absent node", kind: 0x0204, schema: 1 };

/// The body of a member's [`CALL_WHO`] to an absent node. The handshake tells the caller's id and cluster.
#[doc(hidden)]
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RollCallRequest {
    /// The caller's address.
    pub from: Endpoint,
    /// The node that is called; `None` if a seed is.
    pub node: Option<NodeId>,
}

impl RollCallRequest {
    pub fn new(from: Endpoint, node: Option<NodeId>) -> Self {
        Self { from, node }
    }
}

/// A node's request to join the cluster. An existing member also sends it to report its current address. The request is
/// safe to retry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ClusterJoinRequest {
    /// The id, disk and current address of the requesting node.
    pub member: Member,
    /// Whether the node may vote.
    pub voter: bool,
    /// The cluster that the node is in, or `None` if it is in none yet.
    pub cluster: Option<ClusterId>,
}

/// The answer to a [`ClusterJoinRequest`]. New variants are added at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum JoinAnswer {
    /// The node is now a member. The cluster has recorded the disk id that the node sent.
    Welcome {
        /// The cluster that admitted the node.
        cluster: ClusterId,
        /// The nodes that created the cluster; empty if a standalone node created it.
        founders: Founders,
    },
    /// The request cannot be handled for the time being: there is no leader, or another change is in progress.
    NotNow(String),
    /// The node is refused permanently; retrying will not help.
    Refused(JoinRefusal),
}

/// Why a node will not become a member. New variants are added at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum JoinRefusal {
    /// The cluster already has a member with this node id but a different disk id.
    #[error(
        "the disk of node {node} was replaced: the cluster knows it with another one. Put the old one back; or, if it is lost, \
         accept the new one with `highwater cluster replace {node}` on a running node, then start the refused node again"
    )]
    DiskReplaced {
        /// The node that asked to join.
        node: NodeId,
        /// The disk that the cluster has on record for the node.
        known: DiskId,
    },
    /// The node was removed from the cluster. It has its old disk, or its replicas have no other place yet.
    #[error(
        "node {node} was removed from the cluster. If it was removed by force and its replicas still wait for a node, or a \
         replacement was interrupted, run `highwater cluster replace {node}`. Otherwise move its data directory away, and \
         start it again: it joins as a new node"
    )]
    Removed {
        /// The node that asked to join.
        node: NodeId,
    },
    /// The node already belongs to another cluster.
    #[error(
        "this node belongs to cluster {theirs}, the other one to {ours}: check `cluster.seeds`, and that this \
         is the right data directory"
    )]
    OtherCluster {
        /// The cluster that refuses the request.
        ours: ClusterId,
        /// The cluster that the refused node belongs to.
        theirs: ClusterId,
    },
    /// The cluster already has the maximum number of nodes.
    #[error("the cluster has {max} nodes already, which is its limit")]
    Full {
        /// Maximum number of nodes in a cluster.
        max: usize,
    },
}

/// Why a peer's message is refused.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WireError {
    /// The message has this many bytes, which is more than [`BODY_MAX`].
    #[error("the message has {0} bytes, above the limit of {BODY_MAX}")]
    TooLong(usize),
    /// The message is damaged, or has an unexpected kind or schema.
    #[error(transparent)]
    Envelope(#[from] EnvelopeError),
    /// The named field has an invalid value.
    #[error("a field of the message is invalid: {0}")]
    Bounds(&'static str),
}

/// Encodes the answer to [`CALL_WHO`].
pub fn encode_who(who: &NodeIdentityReport) -> Vec<u8> {
    seal(WHO, who)
}

/// Decodes the answer to [`CALL_WHO`].
///
/// # Errors
/// When the bytes are not a valid [`NodeIdentityReport`].
pub fn decode_who(bytes: &[u8]) -> Result<NodeIdentityReport, WireError> {
    let who: NodeIdentityReport = body(WHO, bytes)?;
    let seeds = who.seeds.len() <= SEEDS_MAX && who.seeds.iter().all(is_endpoint);
    check(seeds, "seeds")?;
    check(is_endpoint(&who.member.at), "address")?;
    if let super::FormationState::Formed { cluster, founders } = &who.standing {
        check_founders(*cluster, founders)?;
    }
    Ok(who)
}

#[doc(hidden)]
pub fn encode_roll_call(request: &RollCallRequest) -> Vec<u8> {
    seal(ROLL_CALL, request)
}

#[doc(hidden)]
pub fn decode_roll_call(bytes: &[u8]) -> Result<RollCallRequest, WireError> {
    let request: RollCallRequest = body(ROLL_CALL, bytes)?;
    check(is_endpoint(&request.from), "address")?;
    Ok(request)
}

/// Encodes the body of [`CALL_JOIN`].
pub fn encode_joining(joining: &ClusterJoinRequest) -> Vec<u8> {
    seal(JOINING, joining)
}

/// Decodes the body of [`CALL_JOIN`].
///
/// # Errors
/// Fails if the bytes are not a valid [`ClusterJoinRequest`].
pub fn decode_joining(bytes: &[u8]) -> Result<ClusterJoinRequest, WireError> {
    let joining: ClusterJoinRequest = body(JOINING, bytes)?;
    check(is_endpoint(&joining.member.at), "address")?;
    Ok(joining)
}

/// Encodes the answer to [`CALL_JOIN`].
pub fn encode_join_answer(answer: &JoinAnswer) -> Vec<u8> {
    seal(ANSWER, answer)
}

/// Decodes the answer to [`CALL_JOIN`].
///
/// # Errors
/// When the bytes are not a valid [`JoinAnswer`].
pub fn decode_join_answer(bytes: &[u8]) -> Result<JoinAnswer, WireError> {
    let answer: JoinAnswer = body(ANSWER, bytes)?;
    if let JoinAnswer::Welcome { cluster, founders } = &answer {
        check_founders(*cluster, founders)?;
    }
    Ok(answer)
}

pub(crate) fn body<T: DeserializeOwned>(schema: Schema, bytes: &[u8]) -> Result<T, WireError> {
    if bytes.len() > BODY_MAX {
        return Err(WireError::TooLong(bytes.len()));
    }
    Ok(open(schema, bytes)?)
}

pub(crate) fn check(fits: bool, what: &'static str) -> Result<(), WireError> {
    if fits { Ok(()) } else { Err(WireError::Bounds(what)) }
}

fn check_founders(cluster: ClusterId, founders: &Founders) -> Result<(), WireError> {
    check(
        founders.is_valid() && founders.members().iter().all(|member| is_endpoint(&member.at)),
        "founders",
    )?;
    // A node that runs alone is in a cluster without founders.
    check(founders.members().is_empty() || founders.cluster_id() == cluster, "cluster id")
}

pub(crate) fn is_endpoint(at: &Endpoint) -> bool {
    (1..=HOST_BYTES_MAX).contains(&at.host.len())
        && at.port != 0
        && at.host.chars().all(|c| c.is_ascii_graphic())
}

#[cfg(test)]
mod tests {
    use super::super::{Digest, FormationState};
    use super::*;

    fn at(host: &str) -> Endpoint {
        Endpoint { host: host.into(), port: 9093 }
    }

    fn who(standing: FormationState) -> NodeIdentityReport {
        let member = Member { node: NodeId(7), disk: DiskId(u128::MAX / 3), at: at("n7") };
        NodeIdentityReport { member, seeds: vec![at("n7"), at("::1")], standing }
    }

    fn bodies() -> Vec<NodeIdentityReport> {
        let founders =
            Founders::new(vec![Member { node: NodeId(1), disk: DiskId(1), at: at("n1") }]).unwrap();
        vec![
            who(FormationState::Fresh { proposes: None }),
            who(FormationState::Fresh { proposes: Some(Digest(9)) }),
            who(FormationState::Formed { cluster: founders.cluster_id(), founders }),
        ]
    }

    #[test]
    fn bodies_come_back_from_their_bytes() {
        for body in bodies() {
            assert_eq!(decode_who(&encode_who(&body)), Ok(body));
        }
        let joining = ClusterJoinRequest {
            member: bodies()[0].member.clone(),
            voter: true,
            cluster: Some(ClusterId(5)),
        };
        assert_eq!(decode_joining(&encode_joining(&joining)), Ok(joining));
        let request = RollCallRequest::new(at("n7"), Some(NodeId(1)));
        assert_eq!(decode_roll_call(&encode_roll_call(&request)), Ok(request));
        for answer in [
            JoinAnswer::Welcome { cluster: ClusterId(1), founders: Founders::default() },
            JoinAnswer::NotNow("no leader".into()),
            JoinAnswer::Refused(JoinRefusal::DiskReplaced { node: NodeId(1), known: DiskId(2) }),
            JoinAnswer::Refused(JoinRefusal::Removed { node: NodeId(1) }),
            JoinAnswer::Refused(JoinRefusal::OtherCluster { ours: ClusterId(1), theirs: ClusterId(2) }),
            JoinAnswer::Refused(JoinRefusal::Full { max: 9 }),
        ] {
            assert_eq!(decode_join_answer(&encode_join_answer(&answer)), Ok(answer));
        }
    }

    #[test]
    fn cut_altered_and_foreign_bodies_are_refused() {
        for body in bodies() {
            let bytes = encode_who(&body);
            for len in 0..bytes.len() {
                assert!(decode_who(&bytes[..len]).is_err());
            }
            for bit in 0..bytes.len() * 8 {
                let mut altered = bytes.clone();
                altered[bit / 8] ^= 1 << (bit % 8);
                assert!(decode_who(&altered).is_err(), "bit {bit}");
            }
            assert!(decode_joining(&bytes).is_err() && decode_join_answer(&bytes).is_err());
        }
        assert_eq!(decode_who(&vec![0; BODY_MAX + 1]), Err(WireError::TooLong(BODY_MAX + 1)));
    }

    #[test]
    fn values_out_of_their_bounds_are_refused() {
        let mut many = bodies()[0].clone();
        many.seeds = (0..10).map(|n| at(&format!("n{n}"))).collect();
        assert_eq!(decode_who(&encode_who(&many)), Err(WireError::Bounds("seeds")));
        for host in ["", "a b", "a\n", &"x".repeat(300)] {
            let mut odd = bodies()[0].clone();
            odd.member.at.host = host.into();
            assert_eq!(decode_who(&encode_who(&odd)), Err(WireError::Bounds("address")), "{host:?}");
        }
    }
}
