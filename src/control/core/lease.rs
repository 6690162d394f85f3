//! Renews this node's leadership lease. On the Raft leader, this module also grants leases to other nodes.

use highwater_shards::mail::FromControl;
use highwater_shards::time::Instant;

use super::{Control, ControlPhase};
use crate::io::{LeaseId, Output};
use crate::lease::{ControllerRaftState, LeaseDurations, LeaseRequest, may_grant};

impl Control {
    /// Tries to renew this node's partition leadership lease.
    ///
    /// - If another node is the Raft leader, this node asks that leader for the renewal.
    /// - If this node is the Raft leader, it grants the renewal itself, provided that a quorum has responded recently.
    ///   `raft_state` holds the time since the last contact with a quorum.
    pub(super) fn renew_lease(&mut self, raft_state: Option<ControllerRaftState>) {
        let Some(epoch) = self.own_registration().filter(|info| !info.fenced).map(|info| info.epoch) else {
            return;
        };
        let asking = LeaseRequest { node: self.node(), epoch };
        match (self.leader, raft_state) {
            (Some(leader), _) if leader != asking.node => {
                self.outputs.push_back(Output::AskForLease { leader, asking, asked: self.now });
            }
            (Some(_), Some(raft_state)) if self.grants(asking, raft_state) => {
                // The leader's lease counts from when it sent the last message that a majority acknowledged.
                let age = u64::try_from(raft_state.quorum_age.as_nanos()).unwrap_or(u64::MAX);
                self.on_lease_granted(Instant::from_nanos(self.now.as_nanos().saturating_sub(age)));
            }
            _ => {}
        }
    }

    pub(super) fn on_lease_request(
        &mut self,
        id: LeaseId,
        asking: LeaseRequest,
        raft_state: ControllerRaftState,
    ) {
        let granted = self.grants(asking, raft_state);
        self.outputs.push_back(Output::AnswerLease { id, granted });
    }

    fn grants(&self, asking: LeaseRequest, raft_state: ControllerRaftState) -> bool {
        self.counts_on(self.config.lease, raft_state, asking)
    }

    /// Whether this node, as the controller, may grant the requested lease.
    pub fn counts_on(
        &self,
        times: LeaseDurations,
        raft_state: ControllerRaftState,
        asking: LeaseRequest,
    ) -> bool {
        let is_being_fenced = self.fencing.contains(&asking.node) || self.liveness.is_decided(asking.node);
        self.leads() && may_grant(&self.image, times, raft_state, asking, is_being_fenced)
    }

    /// Records a granted lease. `asked` is the time at which this node requested it.
    pub(super) fn on_lease_granted(&mut self, asked: Instant) {
        self.extend_lease(self.config.lease.lease_of(asked));
    }

    pub(super) fn extend_lease(&mut self, until: Instant) {
        self.lease = self.lease.max(Some(until));
        self.send_lease_to_shards();
    }

    /// Sends the lease's expiry time to the shards. Does nothing during startup, because the shards get the lease with
    /// their first assignments. Also does nothing once the shards are stopping.
    pub(super) fn send_lease_to_shards(&mut self) {
        let lead = match self.phase {
            ControlPhase::Assigning { .. }
            | ControlPhase::Joining { .. }
            | ControlPhase::Serving
            | ControlPhase::TransferringLeadership { .. }
            | ControlPhase::Lingering => true,
            ControlPhase::Starting
            | ControlPhase::StoppingShards { .. }
            | ControlPhase::FencingSelf
            | ControlPhase::Terminated => false,
        };
        if let Some(until) = self.lease.filter(|_| lead) {
            for shard in self.shard_ids() {
                self.outputs.push_back(Output::ToShard { shard, message: FromControl::Lease { until } });
            }
        }
    }
}
