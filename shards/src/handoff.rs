//! The messages and the durable note by which a running replica moves to another shard of its node.
//!
//! The control core leads one *handoff* at a time, from shard A to shard B:
//!
//! 1. [`HandoffCommand::Expect`]: B names the position from which its journal may hold the partition.
//! 2. [`HandoffCommand::Prepare`]: A writes the log to its segments and syncs them. It holds requests only for the last piece.
//! 3. The control core stores a [`HandoffNote`] together with the new placement. **This one write decides who owns the
//!    partition after a crash.** Until it begins, [`HandoffCommand::Cancel`] lets A go on.
//! 4. [`HandoffCommand::Leave`]: A sends the replica and the held requests to B, and forwards what still comes.
//! 5. [`FromControl::Placed`](crate::mail::FromControl::Placed): every shard sends to B, once its earlier requests have passed through A.
//! 6. Both shards write a checkpoint. The partition does not move again before that.

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::ids::{Lsn, Offset, PartitionId, ShardId};

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{
    HandoffCommand as Order, HandoffNote as Arrival, HandoffReport as Report, MovingClient as Traveller,
    PackedSession as Packed, ShardPlacements as Homes,
};

/// A place in one shard's journal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Position {
    /// The id of the journal.
    pub journal: u64,
    pub lsn: Lsn,
}

impl Position {
    pub fn new(journal: u64, lsn: Lsn) -> Self {
        Self { journal, lsn }
    }
}

/// The durable note of a partition's last handoff. It overrules the checkpoints and journals of all other shards.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct HandoffNote {
    pub shard: ShardId,
    /// What that shard has stored of the partition up to here belongs to an earlier stay.
    pub since: Position,
    /// The former owner, until both shards have written a checkpoint.
    pub from: Option<ShardId>,
    /// The log as it arrived, in the format of a checkpoint, until the new owner has written one.
    pub state: Option<Bytes>,
}

impl HandoffNote {
    pub fn new(shard: ShardId, since: Position) -> Self {
        Self { shard, since, from: None, state: None }
    }
}

/// Where the node's partitions are according to its database, when the shards start.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ShardPlacements {
    pub placed: BTreeMap<PartitionId, ShardId>,
    pub arrivals: BTreeMap<PartitionId, HandoffNote>,
    pub(crate) disputed: BTreeMap<PartitionId, DisputedLog>,
    /// The partitions that have other replicas, according to the node's metadata.
    pub(crate) replicated: BTreeSet<PartitionId>,
    /// The arrivals that begin in the journal. Their checkpoint lacks them because they were empty or dropped, not lost.
    pub(crate) in_journal: BTreeSet<PartitionId>,
}

/// A log on whose owner the node's files disagree. No checkpoint and no note is believed of it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DisputedLog {
    /// The log start and end that the files show it to have reached.
    pub start: Offset,
    pub end: Offset,
    pub is_replicated: bool,
}

impl ShardPlacements {
    /// Leaves out the notes that contradict the placement, which a release without handoffs has changed since.
    pub fn new(
        placed: BTreeMap<PartitionId, ShardId>,
        mut arrivals: BTreeMap<PartitionId, HandoffNote>,
    ) -> Self {
        arrivals
            .retain(|partition, arrival| placed.get(partition).is_none_or(|&shard| shard == arrival.shard));
        Self { placed, arrivals, ..Self::default() }
    }

    pub(crate) fn of(&self, partition: PartitionId) -> Option<ShardId> {
        self.placed.get(&partition).or(self.arrivals.get(&partition).map(|arrival| &arrival.shard)).copied()
    }
}

/// One attempt to move a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Handoff {
    /// Tells the reports of a cancelled attempt from those of the next.
    pub number: u64,
    pub partition: PartitionId,
    pub from: ShardId,
    pub to: ShardId,
}

impl Handoff {
    pub fn new(number: u64, partition: PartitionId, (from, to): (ShardId, ShardId)) -> Self {
        Self { number, partition, from, to }
    }
}

/// What the control core tells a shard; see the module's documentation.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum HandoffCommand {
    Expect,
    Prepare(Position),
    Cancel,
    Leave,
}

/// What a shard tells the control core. The numbers are those of [`Handoff`].
#[derive(Clone, Debug)]
pub enum HandoffReport {
    Expecting(u64, Position),
    /// The log's files are durable, and this is its state. Nothing changes until the next order.
    Sealed(u64, Bytes),
    /// The replica stays, for this reason.
    Refused(u64, &'static str),
    Arrived(u64),
    /// All of the shard's requests go to the new owner.
    Rerouted(u64),
    /// A checkpoint reflects the partition's last handoff. A position replaces [`HandoffNote::since`], because the journal
    /// has lost its end.
    Stored(PartitionId, Option<Position>),
    Load(Load),
}

/// What a shard has worked for since its last such report. An idle shard sends none.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Load {
    /// The processor time of the shard's thread since its start.
    pub busy: Duration,
    /// An estimate of each partition's work. Only the ratios count.
    pub partitions: Vec<(PartitionId, u64)>,
    /// The same for the requests that the shard has passed to others.
    pub other: u64,
}

/// What shards tell each other when a replica or a connection moves. Only the addressee holds the `Arc`.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Mail {
    Replica(Handoff, Arc<dyn Any + Send + Sync>),
    /// Follows the requests of this shard through the old owner and the new one, and returns.
    Barrier(Handoff, ShardId),
    Passed(Handoff),
    /// A client's socket and session, from one driver to another.
    Connection(Arc<dyn Any + Send + Sync>),
    /// What the old shard's host has kept of the replica.
    Guests(Arc<dyn Any + Send + Sync>),
}

/// A session in the form in which it changes shards.
pub type PackedSession = Box<dyn Any + Send + Sync>;

/// A client on its way to the shard that owns most of what it asks for.
#[derive(Debug)]
pub struct MovingClient {
    pub(crate) peer: SocketAddr,
    pub(crate) session: PackedSession,
    /// The requests that have arrived and not begun.
    pub(crate) frames: VecDeque<Bytes>,
    pub(crate) moves: u32,
    /// The shard to go back to if the next has no room. `None` on the way back.
    pub(crate) from: Option<ShardId>,
}
