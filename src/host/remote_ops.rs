//! Tracks the operations that guests have sent to other nodes. Each is answered at most once.

use std::collections::BTreeMap;

use highwater_metadata::image::Image;
use highwater_shards::host::GuestId;
use highwater_shards::ids::{NodeId, PartitionId};
use highwater_shards::mail::{Answer, ReplyTo, Token};

pub(crate) struct RemoteOp {
    pub reply_to: ReplyTo,
    pub partition: PartitionId,
    /// The node that it was sent to, if that was chosen as the leader.
    pub leader: Option<NodeId>,
    /// The answer if it is given up.
    pub refusal: Answer,
}

#[derive(Default)]
pub(crate) struct RemoteOpTracker {
    in_flight: BTreeMap<Token, RemoteOp>,
    last: u64,
}

impl RemoteOpTracker {
    pub fn begin(&mut self, op: RemoteOp) -> Token {
        self.last += 1;
        self.in_flight.insert(Token(self.last), op);
        Token(self.last)
    }

    pub fn finish(&mut self, token: Token) -> Option<RemoteOp> {
        self.in_flight.remove(&token)
    }

    /// Gives up the operations whose node has lost the lead, since it may be paused or cut off.
    pub fn take_orphans(&mut self, view: &Image) -> Vec<RemoteOp> {
        let is_orphan = |op: &RemoteOp| op.leader.is_some() && op.leader != leader_of(view, op.partition);
        let tokens =
            Vec::from_iter(self.in_flight.iter().filter(|(_, op)| is_orphan(op)).map(|(token, _)| *token));
        tokens.into_iter().filter_map(|token| self.finish(token)).collect()
    }

    pub fn forget(&mut self, guest: GuestId) {
        self.in_flight.retain(|_, op| op.reply_to.conn != guest.address());
    }
}

pub(crate) fn leader_of(view: &Image, partition: PartitionId) -> Option<NodeId> {
    view.partition(partition)?.leader
}
