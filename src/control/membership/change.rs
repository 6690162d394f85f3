//! Membership changes that an operator requests, and their responses. Both have a wire encoding, so that any node can
//! forward a change to the leader.
//!
//! This module does no I/O.

use highwater_shards::ids::NodeId;
use serde::{Deserialize, Serialize};

use highwater_metadata::envelope::{EnvelopeError, Schema, open, seal};
use highwater_metadata::image::Endpoint;
use highwater_metadata::request::{Refusal, Why};

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{MembershipChangeError as Unchanged, MembershipChangeResult as Changed};

/// The call that sends a [`Change`] to the leader, which answers with a [`MembershipChangeResult`].
pub const CALL_CHANGE: u16 = 0x0302;

const CHANGE: Schema = Schema { name: "change of the members", kind: 0x0302, schema: 1 };
const CHANGED: Schema = Schema { name: "answer to a change of the members", kind: 0x0303, schema: 1 };

/// A membership change that an operator requests. Every change is safe to retry.
///
/// This enum is sent between nodes, so add new variants only at the end.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Change {
    /// Join a cluster by contacting one of its members at the given address. The operator sends this change to the node
    /// that is to join, which must not be in a cluster yet.
    JoinThrough(Endpoint),
    /// Remove the node. This takes several steps, which continue after the response.
    Remove(NodeId),
    /// Transfer the leadership of the metadata log to this voter or, with `None`, to any other one.
    TransferLeader(Option<NodeId>),
    /// Remove a node that is dead. Its replicas are reassigned as soon as other nodes can take them.
    RemoveByForce(NodeId),
    /// Allow a dead node that has lost its disk to rejoin with the same node id and a new disk.
    Replace(NodeId),
}

/// The response to a [`Change`]: a description of the action taken, or the reason for refusal.
pub type MembershipChangeResult = Result<String, MembershipChangeError>;

/// Why a [`Change`] was not made.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[error("{why}")]
pub struct MembershipChangeError {
    /// The explanation for the operator.
    pub why: String,
    /// Whether the change may work later, once there is a leader or another change has finished.
    pub try_again: bool,
}

impl MembershipChangeError {
    /// Returns a permanent refusal: retrying the change will not help.
    pub fn refused(why: impl Into<String>) -> Self {
        Self { why: why.into(), try_again: false }
    }

    /// Returns a temporary refusal: the change may succeed later.
    pub fn not_now(why: impl Into<String>) -> Self {
        Self { why: why.into(), try_again: true }
    }
}

impl From<Refusal> for MembershipChangeError {
    fn from(refusal: Refusal) -> Self {
        Self { try_again: matches!(refusal.why, Why::NoController | Why::TimedOut), why: refusal.message }
    }
}

/// Encodes the body of [`CALL_CHANGE`].
pub fn encode_change(change: &Change) -> Vec<u8> {
    seal(CHANGE, change)
}

/// Decodes the body of [`CALL_CHANGE`].
///
/// # Errors
/// When the bytes are not a change.
pub fn decode_change(bytes: &[u8]) -> Result<Change, EnvelopeError> {
    open(CHANGE, bytes)
}

/// Encodes the answer to [`CALL_CHANGE`].
pub fn encode_changed(changed: &MembershipChangeResult) -> Vec<u8> {
    seal(CHANGED, changed)
}

/// Decodes the answer to [`CALL_CHANGE`].
///
/// # Errors
/// When the bytes are not an answer to a change.
pub fn decode_changed(bytes: &[u8]) -> Result<MembershipChangeResult, EnvelopeError> {
    open(CHANGED, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_and_their_answers_come_back_from_bytes() {
        let through = Endpoint { host: "n1".into(), port: 9093 };
        for change in [
            Change::JoinThrough(through),
            Change::Remove(NodeId(7)),
            Change::RemoveByForce(NodeId(7)),
            Change::Replace(NodeId(7)),
            Change::TransferLeader(None),
            Change::TransferLeader(Some(NodeId(0))),
        ] {
            let bytes = encode_change(&change);
            assert_eq!(decode_change(&bytes), Ok(change));
            assert!(decode_changed(&bytes).is_err());
        }
        for changed in [
            Ok("done".to_owned()),
            Err(MembershipChangeError::refused("no")),
            Err(MembershipChangeError::not_now("wait")),
        ] {
            assert_eq!(decode_changed(&encode_changed(&changed)), Ok(changed));
        }
    }
}
