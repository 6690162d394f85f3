//! This node's lease on the leadership of its partitions; [`crate::lease`] has the rules. This module is pure.

use std::time::Duration;

use highwater_shards::ids::NodeId;
use highwater_shards::mail::FromControl;
use highwater_shards::repair::ShardCommand;
use highwater_shards::time::Instant;

use super::outbox::Outbox;
use crate::io::Output;
use crate::lease::{ControllerRaftState, LeaseDurations, LeaseRequest};

#[derive(Debug)]
pub(super) struct OwnLease {
    durations: LeaseDurations,
    /// When the lease expires; `None` until the first lease is granted. It never moves back.
    until: Option<Instant>,
    /// The slack that the shards know of.
    sent_slack: Duration,
}

impl OwnLease {
    pub fn new(durations: LeaseDurations) -> Self {
        Self { durations, until: None, sent_slack: Duration::ZERO }
    }

    pub fn until(&self) -> Option<Instant> {
        self.until
    }

    /// Tries to renew the lease. Returns whether it is renewed already.
    ///
    /// - If another node is the Raft leader, this node asks that leader for the renewal.
    /// - If this node is the Raft leader, it grants the renewal itself, provided that a quorum has responded recently.
    ///   `granted` then holds the time since the last contact with a quorum.
    pub fn renew(
        &mut self,
        asking: LeaseRequest,
        leader: Option<NodeId>,
        granted: Option<ControllerRaftState>,
        out: &mut Outbox,
    ) -> bool {
        let now = out.now();
        if let Some(raft_state) = granted {
            assert_eq!(leader, Some(asking.node), "only the Raft leader grants leases");
            // The leader's lease counts from when it sent the last message that a majority acknowledged.
            let age = u64::try_from(raft_state.quorum_age.as_nanos()).unwrap_or(u64::MAX);
            self.on_granted(Instant::from_nanos(now.as_nanos().saturating_sub(age)));
        } else if let Some(leader) = leader.filter(|leader| *leader != asking.node) {
            out.push(Output::AskForLease { leader, asking, asked: now });
        }
        granted.is_some()
    }

    /// Records a granted lease. `asked` is the time at which this node requested it.
    pub fn on_granted(&mut self, asked: Instant) {
        self.extend(self.durations.lease_of(asked));
    }

    pub fn extend(&mut self, until: Instant) {
        self.until = self.until.max(Some(until));
    }

    pub fn send_to_shards(&mut self, out: &mut Outbox) {
        let slack = out.slack;
        if std::mem::replace(&mut self.sent_slack, slack) != slack {
            out.broadcast(|| FromControl::Repair(ShardCommand::Slack(slack)));
        }
        if let Some(until) = self.until {
            out.broadcast(|| FromControl::Lease { until });
        }
    }
}
