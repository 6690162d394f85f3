//! The interface between a shard and the code that runs beside its partitions: services, queues and residents.
//!
//! A [`Host`] is a state machine without I/O. Unlike a session of a [`Front`](crate::front::Front), it has no client.
//! It lives as long as its shard, and its state of a partition moves between shards with the replica.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;

use crate::handoff::Handoff;
use crate::ids::{ConnId, PartitionId, ShardId};
use crate::mail::{Answer, Op, ReplyTo, Token};
use crate::time::Instant;

/// Names a sender of operations within a host. Each has its own tokens and timers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct GuestId(pub u64);

impl GuestId {
    /// Answers find their way back by a [`ReplyTo`], so guests have a range of its ids.
    const FIRST: u64 = (ConnId::NODES as u64 - 2) << ConnId::LISTENER_SHIFT;

    pub fn address(self) -> ConnId {
        ConnId(Self::FIRST | self.0)
    }

    #[inline]
    pub fn at(address: ConnId) -> Option<Self> {
        (address.listener() == ConnId(Self::FIRST).listener()).then_some(Self(address.0 ^ Self::FIRST))
    }
}

/// A host's state of a partition, between two shards.
pub type GuestState = Arc<dyn Any + Send + Sync>;

/// The shard's state at the time of an input.
pub struct HostContext<'a, V> {
    pub now: Instant,
    pub view: &'a V,
    /// Whether the metadata suffices to serve clients, and the shard is not stopping.
    pub is_serving: bool,
    /// Whether the node's leadership lease holds.
    pub may_lead: bool,
}

/// The outcome of something that a guest has begun under a token.
pub enum GuestCompletion<R> {
    Answer(Answer),
    Reply(R),
    Timeout,
}

pub enum HostInput<R> {
    /// The metadata has changed, or another thread has work for the host.
    Wake,
    /// A replica has moved, and the view shows that. Every shard is told.
    Moved(Handoff),
    /// The other shard's [`HostOutput::HandOver`]. It may come before [`Self::Moved`].
    Arrived(GuestState),
    /// An [`Op::Call`], which gets exactly one [`HostOutput::Answer`].
    Call(ReplyTo, PartitionId, Bytes),
    Completed(GuestId, Token, GuestCompletion<R>),
    /// The last input.
    Stop,
}

#[non_exhaustive]
pub enum HostOutput<Q> {
    /// Runs an operation on a replica of this node, which that shard owns.
    Submit(GuestId, Token, ShardId, PartitionId, Op),
    /// Sends a request to the control core.
    Ask(GuestId, Token, Q),
    SetTimer(GuestId, Token, Instant),
    /// Like [`Self::SetTimer`], but an earlier deadline stays.
    SetTimerAtLatest(GuestId, Token, Instant),
    CancelTimer(GuestId, Token),
    Answer(ReplyTo, Answer),
    HandOver(ShardId, GuestState),
}

/// `V` is the metadata, `Q` a request to the control core and `R` its reply.
pub trait Host<V, Q, R> {
    fn handle(
        &mut self,
        shard: &HostContext<'_, V>,
        input: HostInput<R>,
        outputs: &mut VecDeque<HostOutput<Q>>,
    );

    /// Whether the state of the replica that moved last has yet to leave or arrive. The next move waits for that.
    fn is_handing_over(&self) -> bool;
}
