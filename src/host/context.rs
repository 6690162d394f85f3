//! What a guest can see and ask for while it handles an event.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_metadata::image::Image;
use highwater_metadata::request::{Reply, Request};
use highwater_shards::host::{GuestId, HostOutput};
use highwater_shards::ids::{NodeId, PartitionId, ShardId};
use highwater_shards::mail::{Answer, Op, PartitionError, ReplyTo, Token};
use highwater_shards::time::Instant;

use crate::driver::HostDriver;
use crate::remote_ops::{RemoteOp, RemoteOpTracker, leader_of};

/// A timer that is due at once waits for the next turn, so that it cannot hold the core by setting itself again.
pub(crate) const NEXT_TURN: Duration = Duration::from_nanos(1);

/// What the guests of one shard share.
pub(crate) struct GuestResources {
    pub driver: Box<dyn HostDriver>,
    pub remote_ops: RemoteOpTracker,
    pub bytes: usize,
    pub bytes_max: usize,
}

/// Operations and timers belong to the partition whose event is handled, or else to the guest as a whole.
pub struct GuestContext<'a> {
    /// When the shard's turn began.
    pub now: Instant,
    pub view: &'a Arc<Image>,
    pub node: NodeId,
    pub shard: ShardId,
    /// Whether the node's leadership lease holds.
    pub may_lead: bool,
    pub(crate) sender: GuestId,
    pub(crate) guest: GuestId,
    /// The partition that changes shards, and whether this guest has it.
    pub(crate) moving: Option<(PartitionId, bool)>,
    pub(crate) resources: &'a mut GuestResources,
    pub(crate) outputs: &'a mut VecDeque<HostOutput<Request>>,
}

impl GuestContext<'_> {
    /// Returns the context of the guest as a whole, whose operations and timers outlive any assignment.
    pub fn of_shard(&mut self) -> GuestContext<'_> {
        GuestContext { sender: self.guest, resources: self.resources, outputs: self.outputs, ..*self }
    }

    /// Whether this shard's guest is in charge of the partition. After a move, that lags behind the metadata.
    pub fn is_here(&self, partition: PartitionId) -> bool {
        match self.moving {
            Some((moving, is_here)) if moving == partition => is_here,
            _ => self.view.local_shard(partition) == Some(self.shard),
        }
    }

    pub fn driver(&mut self) -> &mut dyn HostDriver {
        &mut *self.resources.driver
    }

    /// Runs an operation on this node's replica.
    pub fn submit(&mut self, partition: PartitionId, token: Token, op: Op) {
        let shard = self.view.local_shard(partition).unwrap_or(self.shard);
        self.outputs.push_back(HostOutput::Submit(self.sender, token, shard, partition, op));
    }

    /// Like [`Self::submit`] for the partition of the event, without a look-up. The shard forwards it during a move.
    pub fn submit_here(&mut self, partition: PartitionId, token: Token, op: Op) {
        self.outputs.push_back(HostOutput::Submit(self.sender, token, self.shard, partition, op));
    }

    /// Runs an operation at the leader, on any node. It fails if the leader changes, and may take effect all the same.
    pub fn submit_to_leader(&mut self, partition: PartitionId, token: Token, op: Op) {
        match leader_of(self.view, partition) {
            Some(leader) if leader == self.node => self.submit(partition, token, op),
            _ => self.relay(self.reply_to(token), partition, op),
        }
    }

    /// Runs an operation on another node's replica.
    pub fn submit_to_node(&mut self, node: NodeId, partition: PartitionId, token: Token, op: Op) {
        self.send(self.reply_to(token), (node, partition), false, op);
    }

    /// Passes an operation on to the leader on another node, and its answer to `reply_to`.
    pub fn relay(&mut self, reply_to: ReplyTo, partition: PartitionId, op: Op) {
        match leader_of(self.view, partition) {
            Some(leader) => self.send(reply_to, (leader, partition), true, op),
            None => self.answer(reply_to, Answer::refusal(&op, PartitionError::NotLeader)),
        }
    }

    fn send(&mut self, reply_to: ReplyTo, to: (NodeId, PartitionId), is_leader: bool, op: Op) {
        let GuestResources { remote_ops, driver, .. } = self.resources;
        let refusal = Answer::refusal(&op, PartitionError::NotLeader);
        let token = remote_ops.begin(RemoteOp {
            reply_to,
            partition: to.1,
            leader: is_leader.then_some(to.0),
            refusal,
        });
        if !driver.send(self.view, to, token, op)
            && let Some(unsent) = remote_ops.finish(token)
        {
            self.answer(reply_to, unsent.refusal);
        }
    }

    pub(crate) fn reply_to(&self, token: Token) -> ReplyTo {
        ReplyTo { shard: self.shard, conn: self.sender.address(), token }
    }

    pub fn answer(&mut self, to: ReplyTo, answer: Answer) {
        self.outputs.push_back(HostOutput::Answer(to, answer));
    }

    /// Responds to a call.
    pub fn respond(&mut self, to: ReplyTo, response: Bytes) {
        self.answer(to, Answer::Called(Ok(response)));
    }

    /// Sends a request to the control core.
    pub fn ask(&mut self, token: Token, request: Request) {
        self.outputs.push_back(HostOutput::Ask(self.sender, token, request));
    }

    pub fn set_timer(&mut self, token: Token, at: Instant) {
        self.outputs.push_back(HostOutput::SetTimer(self.sender, token, at.max(self.now + NEXT_TURN)));
    }

    /// Like [`Self::set_timer`], but an earlier deadline stays.
    pub fn set_timer_at_latest(&mut self, token: Token, at: Instant) {
        self.outputs.push_back(HostOutput::SetTimerAtLatest(
            self.sender,
            token,
            at.max(self.now + NEXT_TURN),
        ));
    }

    pub fn cancel_timer(&mut self, token: Token) {
        self.outputs.push_back(HostOutput::CancelTimer(self.sender, token));
    }

    /// Counts memory against the shard's budget for guests.
    pub fn charge(&mut self, bytes: usize) {
        self.resources.bytes += bytes;
    }

    pub fn refund(&mut self, bytes: usize) {
        assert!(bytes <= self.resources.bytes, "a guest returns only memory that it was charged for");
        self.resources.bytes -= bytes;
    }
}

/// Reads the reply to [`Request::NewProducerId`].
pub(crate) fn producer_id(reply: Reply) -> Result<u64, String> {
    let Reply::NewProducerId(identity) = reply else { unreachable!("a reply has the kind of its request") };
    identity.map(|(id, _)| id.0).map_err(|refusal| refusal.message)
}
