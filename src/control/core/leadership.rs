//! Who leads the metadata log, as far as this node knows. This module is pure.

use highwater_metadata::request::{Refusal, Why};
use highwater_shards::ids::NodeId;

use super::outbox::{ControlTimer, Outbox};
use crate::limits::LEADER_WAIT;

#[derive(Debug)]
pub(super) struct RaftLeadership {
    node: NodeId,
    /// Leader of the metadata log; nothing is proposed while there is none.
    leader: Option<NodeId>,
    term: u64,
    /// Whether the metadata log has been without a leader for [`LEADER_WAIT`] or longer. If so, requests are refused
    /// without delay.
    is_leaderless: bool,
}

impl RaftLeadership {
    pub fn new(node: NodeId) -> Self {
        Self { node, leader: None, term: 0, is_leaderless: false }
    }

    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    pub fn term(&self) -> u64 {
        self.term
    }

    pub fn leads(&self) -> bool {
        self.leader == Some(self.node)
    }

    pub fn is_leaderless(&self) -> bool {
        self.is_leaderless
    }

    pub fn on_changed(&mut self, term: u64, leader: Option<NodeId>, out: &mut Outbox) {
        (self.term, self.leader) = (term, leader);
        if leader.is_none() {
            out.set_timer(ControlTimer::Leader, LEADER_WAIT + 4 * out.slack);
        } else {
            self.is_leaderless = false;
            out.cancel_timer(ControlTimer::Leader);
        }
    }

    pub fn on_timeout(&mut self) {
        assert!(self.leader.is_none(), "a new leader cancels the timer");
        self.is_leaderless = true;
        tracing::warn!("the metadata log has no leader: refusing metadata changes until one is elected");
    }
}

pub(super) fn no_leader() -> Refusal {
    Refusal::new(Why::NoController, "the metadata log has no leader at the moment: try again")
}
