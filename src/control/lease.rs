//! The partition leadership lease: how long a node may act as a leader without contact with the controller.
//!
//! This module runs on the control core and is pure. Every node periodically requests a new lease from the controller,
//! which is the Raft leader of the metadata log. A granted lease starts at the time of the *request*. A node whose
//! lease has expired refuses all requests that only a partition leader may answer. Clients therefore leave an isolated
//! node and turn to other nodes.
//!
//! Two nodes may briefly act as leaders of one partition. The lease does not prevent this, and no safety guarantee
//! depends on the lease. For example, suppose that gossip reports a node dead and the controller has also lost contact
//! with that node. The node's partitions then get new leaders immediately, even if its lease is still valid.
//!
//! The leader epoch makes this overlap safe:
//!
//! - The new leader is one of the old leader's in-sync replicas, and has moved to a newer epoch. If the old leader was
//!   the only in-sync replica, no new leader is elected.
//! - The new leader no longer fetches from the old leader. The old leader therefore can neither acknowledge `acks=all`
//!   writes nor advance its high watermark.
//! - Consumers of the old leader see only records below its high watermark. The new leader also has these records.
//! - An `acks=1` write may be lost, but `acks=1` never promises that a record survives a leader change.
//!
//! A stale leader can act only for a limited time. Below, `lease` and `word_age_max` are the two durations in `Times`:
//!
//! - If node N requests a lease at time `s`, N may lead until `s + lease` at the latest, however late the controller C
//!   responds.
//! - C grants the lease only if N's incarnation is registered and unfenced, and C has not begun to fence it.
//! - C also requires recent contact: N and a majority of voters must each have acknowledged a Raft message that C sent
//!   within the last `word_age_max`. A deposed C therefore stops granting leases within `word_age_max`. If either N or
//!   C is cut off from the cluster, N stops leading within `lease + word_age_max`.
//! - A new controller grants no lease until it has applied its own [`TakeControl`] command. By then it has applied all
//!   earlier entries, so it knows which nodes earlier controllers fenced.
//! - The controller also grants a lease to itself. That lease starts when the controller sent the last message that a
//!   majority acknowledged.
//!
//! [`TakeControl`]: highwater_metadata::command::Command::TakeControl

use std::time::Duration;

use highwater_shards::ids::{NodeId, RegistrationEpoch};
use highwater_shards::time::Instant;
use serde::{Deserialize, Serialize};

use highwater_metadata::envelope::{EnvelopeError, Schema, open, seal};
use highwater_metadata::image::Image;

/// Lease duration, as a multiple of the minimum election timeout. A lease must last long enough for a new Raft leader
/// to be elected and to renew it.
const LEASE_FACTOR: u32 = 5;

/// Durations of leases. They derive from the election timeout of the metadata log, which is the same on all nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Times {
    /// Duration of a granted lease, measured from the request.
    pub lease: Duration,
    /// Maximum age of the controller's last contact with a quorum, and with the node that requests a lease. If either
    /// contact is older, the lease is refused. The age counts from when the controller sent the newest Raft message
    /// that was acknowledged.
    pub word_age_max: Duration,
}

impl Times {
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
pub struct Asking {
    /// The requesting node.
    pub node: NodeId,
    /// The node's registration epoch; the lease is refused unless it matches the metadata.
    pub epoch: RegistrationEpoch,
}

/// Encodes the body of [`CALL_LEASE`].
pub fn encode_asking(asking: &Asking) -> Vec<u8> {
    seal(ASKING, asking)
}

/// Decodes the body of [`CALL_LEASE`].
///
/// # Errors
/// When the bytes are not a request for a lease.
pub fn decode_asking(bytes: &[u8]) -> Result<Asking, EnvelopeError> {
    open(ASKING, bytes)
}

/// The state of the controller's Raft leadership at the time of a lease request.
#[derive(Clone, Copy, Debug)]
pub struct Standing {
    /// The controller's node id.
    pub node: NodeId,
    /// The Raft term in which the controller is the leader.
    pub term: u64,
    /// How long ago the controller sent the newest message that a quorum has acknowledged. Zero if the controller is
    /// the only voter.
    pub quorum_age: Duration,
    /// How long ago the controller sent the newest message that the requesting node has acknowledged. Zero for the
    /// controller's own lease.
    pub heard_age: Duration,
}

/// Whether the controller may grant the lease. `is_being_fenced` is true if the controller has begun to fence the
/// requesting node.
pub fn may_grant(
    image: &Image,
    times: Times,
    controller: Standing,
    asking: Asking,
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
            assert!(Times::of(patience).lease >= 4 * patience);
        }
    }

    #[test]
    fn only_a_controller_that_a_majority_heard_lately_counts_on_a_node_and_only_on_its_present_life() {
        let (node, epoch) = (NodeId(2), RegistrationEpoch(7));
        let times = Times::of(TIMES);
        let mut image = Image::default();
        (image.controller, image.controller_term) = (Some(NodeId(1)), 4);
        let info = NodeInfo { id: node, epoch, ..NodeInfo::default() };
        image.nodes.insert(node, Arc::new(info.clone()));
        let here = Standing { node: NodeId(1), term: 4, quorum_age: TIMES, heard_age: TIMES };
        let asking = Asking { node, epoch };
        let grants = |image: &Image, standing, asking| may_grant(image, times, standing, asking, false);
        assert!(grants(&image, here, asking));
        assert!(!may_grant(&image, times, here, asking, true), "it is being fenced");
        assert!(!grants(&image, Standing { term: 5, ..here }, asking), "it has not taken control yet");
        assert!(!grants(&image, Standing { node: NodeId(3), ..here }, asking));
        let late = TIMES + Duration::from_millis(1);
        assert!(!grants(&image, Standing { quorum_age: late, ..here }, asking), "it may be deposed");
        assert!(!grants(&image, Standing { heard_age: late, ..here }, asking), "its silence began before");
        let earlier = Asking { epoch: RegistrationEpoch(6), ..asking };
        assert!(!grants(&image, here, earlier), "an earlier life");
        image.nodes.insert(node, Arc::new(NodeInfo { fenced: true, ..info }));
        assert!(!grants(&image, here, asking), "it is fenced");
        assert_eq!(decode_asking(&encode_asking(&asking)), Ok(asking));
    }
}
