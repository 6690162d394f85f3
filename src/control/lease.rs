//! The partition leadership lease: how long a node may lead partitions without contact with the controller.
//!
//! This module runs on the control core and is pure. Every node periodically requests a new lease from the controller,
//! which is the Raft leader of the metadata log. A lease starts when it is *requested*, however late the controller
//! responds. After its lease expires, a node refuses all requests that need a partition leader. The clients of an
//! isolated node therefore switch to other nodes.
//!
//! The controller grants a lease only if all of these conditions hold:
//!
//! - The node is registered and unfenced, and the controller has not begun to fence it.
//! - The node and a majority of voters have each acknowledged a recent Raft message. A message is recent if the
//!   controller sent it within the last minimum election timeout. Between far nodes the slack of their round trip is
//!   added, for the majority up to a second such timeout. A lease itself is equally long on all nodes.
//! - The controller has applied its own [`TakeControl`] command, so it knows which nodes earlier controllers fenced.
//!
//! A deposed controller therefore stops granting leases within that time. If the node or the controller is
//! isolated, the node stops leading within that time plus one lease. The controller's own lease starts when it sent
//! the last message that a majority acknowledged.
//!
//! No safety guarantee depends on the lease. A node can be fenced while its lease is valid, so a partition may briefly
//! have two leaders. The leader epoch makes this overlap safe:
//!
//! - The new leader comes from the old leader's ISR. If the ISR has no other member, no new leader is elected.
//! - The new leader is in a newer epoch, so it has stopped replicating from the old leader. Without that replica, the
//!   old leader can neither acknowledge `acks=all` writes nor advance its high watermark.
//! - Where a quorum commits, the new leader first hears from so many replicas in the newer epoch that the others are too
//!   few for a quorum (rule R49 in `shards/README.md`).
//! - Consumers of the old leader see only records below its high watermark. The new leader also has these records.
//! - An `acks=1` write may be lost, as in any leader change.
//!
//! [`TakeControl`]: highwater_metadata::command::Command::TakeControl

use std::time::Duration;

use highwater_shards::ids::{NodeId, RegistrationEpoch};
use highwater_shards::time::Instant;
use serde::{Deserialize, Serialize};

use highwater_metadata::envelope::{EnvelopeError, Schema, open, seal};
use highwater_metadata::image::Image;

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{ControllerRaftState as Standing, LeaseRequest as Asking};

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::LeaseDurations as Times;

/// Lease duration, as a multiple of the minimum election timeout. A lease must last long enough for a new Raft leader
/// to be elected and to renew it.
const LEASE_FACTOR: u32 = 5;

/// Durations of leases. They derive from the election timeout of the metadata log, which is the same on all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseDurations {
    /// Duration of a granted lease, measured from the request.
    pub lease: Duration,
    /// Maximum age of a Raft message that still proves contact with a node.
    ///
    /// The controller grants a leadership lease only if a quorum and the requesting node have acknowledged messages
    /// this recent.
    pub word_age_max: Duration,
}

impl LeaseDurations {
    /// Derives the durations from `patience`, the minimum election timeout of the metadata log.
    pub fn of(patience: Duration) -> Self {
        Self { lease: patience.saturating_mul(LEASE_FACTOR), word_age_max: patience }
    }

    /// Returns the expiry of a lease requested at time `asked`.
    pub fn lease_of(&self, asked: Instant) -> Instant {
        asked + self.lease
    }
}

/// The RPC type for requesting a lease from the Raft leader. The response is one byte: 1 if granted.
pub const CALL_LEASE: u16 = 0x0304;

const ASKING: Schema = Schema { name: "request for a lease", kind: CALL_LEASE, schema: 1 };

/// A lease request, tied to the node's registration epoch.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaseRequest {
    /// The requesting node.
    pub node: NodeId,
    /// The node's registration epoch; the lease is refused unless it matches the metadata.
    pub epoch: RegistrationEpoch,
}

/// Encodes the body of [`CALL_LEASE`].
pub fn encode_asking(asking: &LeaseRequest) -> Vec<u8> {
    seal(ASKING, asking)
}

/// Decodes the body of [`CALL_LEASE`].
///
/// # Errors
/// When the bytes are not a request for a lease.
pub fn decode_asking(bytes: &[u8]) -> Result<LeaseRequest, EnvelopeError> {
    open(ASKING, bytes)
}

/// The controller's Raft state, from which it decides whether to grant a node a partition leadership lease.
#[derive(Clone, Copy, Debug)]
pub struct ControllerRaftState {
    /// The controller's node id.
    pub node: NodeId,
    /// The Raft term in which the controller is the leader.
    pub term: u64,
    /// How long ago the controller sent the newest message that a quorum has acknowledged. Zero if the controller is
    /// the only voter.
    pub quorum_age: Duration,
    /// How long ago the controller sent the newest Raft message that the requesting node has acknowledged. Zero if the
    /// controller requests a lease for itself.
    pub heard_age: Duration,
}

/// Whether the controller may grant a node the lease that lets the node act as a partition leader.
///
/// Set `is_being_fenced` if the controller has begun to fence that node.
pub fn may_grant(
    image: &Image,
    times: LeaseDurations,
    controller: ControllerRaftState,
    asking: LeaseRequest,
    is_being_fenced: bool,
) -> bool {
    let has_taken_control =
        image.controller == Some(controller.node) && image.controller_term == controller.term;
    let is_counted_on =
        image.nodes.get(&asking.node).is_some_and(|info| info.epoch == asking.epoch && !info.fenced);
    let is_heard = controller.quorum_age.max(controller.heard_age) <= times.word_age_max;
    has_taken_control && is_heard && is_counted_on && !is_being_fenced
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use highwater_metadata::image::NodeInfo;

    const TIMES: Duration = Duration::from_millis(300);

    #[test]
    fn a_lease_outlasts_an_election_and_a_question_to_whoever_was_elected() {
        for patience in [1, 300, 5000].map(Duration::from_millis) {
            assert!(LeaseDurations::of(patience).lease >= 4 * patience);
        }
    }

    #[test]
    fn only_a_controller_that_a_majority_heard_lately_counts_on_a_node_and_only_on_its_present_life() {
        let (node, epoch) = (NodeId(2), RegistrationEpoch(7));
        let times = LeaseDurations::of(TIMES);
        let mut image = Image::default();
        (image.controller, image.controller_term) = (Some(NodeId(1)), 4);
        let info = NodeInfo { id: node, epoch, ..NodeInfo::default() };
        image.nodes.insert(node, Arc::new(info.clone()));
        let here = ControllerRaftState { node: NodeId(1), term: 4, quorum_age: TIMES, heard_age: TIMES };
        let asking = LeaseRequest { node, epoch };
        let grants = |image: &Image, raft_state, asking| may_grant(image, times, raft_state, asking, false);
        assert!(grants(&image, here, asking));
        assert!(!may_grant(&image, times, here, asking, true), "it is being fenced");
        assert!(
            !grants(&image, ControllerRaftState { term: 5, ..here }, asking),
            "it has not taken control yet"
        );
        assert!(!grants(&image, ControllerRaftState { node: NodeId(3), ..here }, asking));
        let late = TIMES + Duration::from_millis(1);
        assert!(
            !grants(&image, ControllerRaftState { quorum_age: late, ..here }, asking),
            "it may be deposed"
        );
        assert!(
            !grants(&image, ControllerRaftState { heard_age: late, ..here }, asking),
            "its silence began before"
        );
        let earlier = LeaseRequest { epoch: RegistrationEpoch(6), ..asking };
        assert!(!grants(&image, here, earlier), "an earlier life");
        image.nodes.insert(node, Arc::new(NodeInfo { fenced: true, ..info }));
        assert!(!grants(&image, here, asking), "it is fenced");
        assert_eq!(decode_asking(&encode_asking(&asking)), Ok(asking));
    }
}
