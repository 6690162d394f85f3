//! Carries leadership lease requests and responses between nodes.
//!
//! This code runs on the control core. [`crate::control::lease`] decides who gets a lease, and how long it lasts.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use highwater_base::task::spawn_local;
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;
use litemap::LiteMap;

use super::{ClusterDriver, ClusterPhase, JoinedCluster, TaskResult, TaskSlots};
use crate::control::lease::{CALL_LEASE, ControllerRaftState, LeaseRequest, decode_asking, encode_asking};
use crate::control::{Input, LeaseId};
use crate::net::{Class, Incoming, Network as _};
use crate::raft::Status;

/// Maximum number of lease requests in flight. Requests may overlap, so that a lost response does not delay the next
/// request.
const IN_FLIGHT_MAX: usize = 4;

/// The pending lease requests.
pub(super) struct PendingLeaseCalls {
    /// Timeout of a lease request, equal to the lease duration. A lease starts when it is requested, so a response
    /// after this timeout could only grant an expired lease.
    answer_time_max: Duration,
    /// The count of this node's in-flight lease requests.
    asked: TaskSlots,
    /// Lease requests from other nodes that await a response.
    calls: LiteMap<LeaseId, Incoming>,
    last: u64,
}

impl PendingLeaseCalls {
    pub fn new(answer_time_max: Duration) -> Self {
        Self { answer_time_max, asked: TaskSlots::default(), calls: LiteMap::new(), last: 0 }
    }
}

impl ClusterDriver {
    /// Returns an `Input::RenewLease`, which tells the control core to renew this node's lease. Call this every
    /// [`super::CHECK_INTERVAL`]. A standalone node needs no lease, because no other node can lead in its place.
    pub(super) fn renew_lease(&self) -> Option<Input> {
        let (ClusterPhase::Running(running), Some(_)) = (&self.state, &self.peers) else { return None };
        if !running.addresses.is_member() {
            return None;
        }
        let (me, status) = (self.member.node, running.raft.status());
        let raft_state = raft_state(&status, &BTreeMap::from([(me, Duration::ZERO)]), me);
        Some(Input::RenewLease { standing: raft_state.filter(|_| status.leader == Some(me)) })
    }

    /// Requests a lease from the metadata leader. If the request is refused or times out, the current lease is not
    /// extended.
    pub fn request_lease(&self, leader: NodeId, asking: &LeaseRequest, asked: Instant) {
        let (ClusterPhase::Running(running), Some(peers)) = (&self.state, &self.peers) else { return };
        let Some(slot) = running.leases.asked.take(IN_FLIGHT_MAX) else { return };
        let time_max = running.leases.answer_time_max;
        let (peers, result_sender, body) =
            (peers.clone(), self.result_sender.clone(), Bytes::from(encode_asking(asking)));
        spawn_local(async move {
            let answer = peers.call(leader, Class::Urgent, CALL_LEASE, body, time_max).await;
            drop(slot);
            if answer.is_ok_and(|bytes| bytes.as_ref() == [1]) {
                let _ = result_sender.send(TaskResult::LeaseGranted { asked }).await;
            }
        });
    }

    pub fn answer_lease(&mut self, id: LeaseId, granted: bool) {
        if let ClusterPhase::Running(running) = &mut self.state
            && let Some(call) = running.leases.calls.remove(&id)
        {
            call.answer(Bytes::from_static(if granted { &[1] } else { &[0] }));
        }
    }
}

/// Handles another node's request for a partition leadership lease.
pub(super) fn on_lease_request(running: &mut JoinedCluster, call: Incoming) -> Option<Input> {
    let asking = match decode_asking(&call.body) {
        Ok(asking) if asking.node == call.from => asking,
        Ok(_) => {
            call.refuse("the caller requests a lease for another node");
            return None;
        }
        Err(error) => {
            call.refuse(&error.to_string());
            return None;
        }
    };
    let status = running.raft.status();
    let Some(raft_state) = raft_state(&status, &status.silent, asking.node) else {
        call.answer(Bytes::from_static(&[0]));
        return None;
    };
    running.leases.last += 1;
    let id = LeaseId(running.leases.last);
    running.leases.calls.insert(id, call);
    Some(Input::LeaseAsked { id, asking, standing: raft_state })
}

/// Returns the time since this leader last heard from a quorum, and from the node that requests a lease. Returns `None`
/// unless the leader has heard from both in this term.
fn raft_state(
    status: &Status,
    heard: &BTreeMap<NodeId, Duration>,
    asking: NodeId,
) -> Option<ControllerRaftState> {
    let is_sole_voter = status.voters.iter().eq([&status.node]);
    let quorum_age = if is_sole_voter { Duration::ZERO } else { status.quorum_age? };
    let heard_age = *heard.get(&asking)?;
    Some(ControllerRaftState { node: status.node, term: status.term, quorum_age, heard_age })
}
