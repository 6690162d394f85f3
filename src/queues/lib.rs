//! Queues: the records of share groups (KIP-932) in one partition, from their first delivery until they are finished.
//!
//! Nothing here does I/O. A [`QueueSet`] runs on the core that leads the partition, takes the [`wire::QueueCall`]s of workers,
//! and asks its driver for operations on logs. It has a `GroupQueue` for each group.
//!
//! | rule | how it is kept |
//! |---|---|
//! | A confirmed acceptance is final. | It is confirmed once it is in the ledger, a log with one writer at a time (`ledger`). |
//! | A deposed leader delivers nothing that its successor has finished. | It delivers only shortly after a write to the ledger, and a successor waits that long. |
//! | A deposed leader does not take its shorter log for a loss of records. | A state names the highest leader epoch that has stored it. |
//! | The limit of deliveries and the order by key survive elections. | A record returns, or lets its key go on, only after that was written (`window`). |
//! | A dead letter is written once. | Its producer and sequence are in the ledger before it is sent (`dead_letters`). |
//! | Waiting records hold up no others. | They leave memory for sorted runs in the ledger, and have slots of their own to return to (`schedule`). |
//! | A partition's trouble holds up no other. | A queue has a share of its core's memory, and borrows none while its ledger fails (`budget`). |
//! | A change of the clock or of a setting reaches the records that wait. | They are sorted again, and their runs are read again (`delays`). |
//! | Nothing below the log's start is delivered. | The start is looked up after a worker has asked, and before it gets records (`queue_set`). |
//!
//! Locks are not stored. A new leader delivers again what was in flight.

#![cfg_attr(not(internals), doc(hidden))]

mod budget;
mod cache;
mod dead_letters;
mod delays;
mod eviction;
mod ledger;
mod limits;
mod merge;
mod queue;
mod queue_set;
mod reader;
mod run;
mod schedule;
mod slot;
mod stall;
mod state;
#[cfg(test)]
mod tests;
mod window;
pub mod wire;
mod workers;

use std::hash::Hasher as _;
use std::time::Duration;

use highwater_metadata::group_config::ShareSettings;
use highwater_metadata::queues::Origin;
use highwater_shards::ids::PartitionId;
use highwater_shards::mail::Op;
use highwater_shards::time::Instant;

use self::budget::MemoryGrant;
pub use self::budget::{QueueBudget, QueueUsage};
pub use self::limits::QueueLimits;
pub use self::queue_set::QueueSet;

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{QueueOpTarget as Place, QueueSet as Desk, QueueSetContext as Context, QueueSpec as Terms};

/// How long an operation on a log may wait for its replicas, and a caller for its answer.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause after an operation has failed.
const BACKOFF: Duration = Duration::from_millis(25);

/// What a queue set needs to know of its node.
#[derive(Clone, Copy, Debug)]
pub struct QueueSetContext {
    /// The monotonic time.
    pub now: Instant,
    /// The node's clock, in ms since 1970.
    pub wall_ms: i64,
    /// Whether the node's lease holds.
    pub may_lead: bool,
    /// Whether the queues are to keep only what they need to go on, whatever [`QueueSet::set_budget`] allows.
    pub is_tight: bool,
}

/// A [`QueueSetContext`] as one queue sees it.
#[derive(Clone, Copy, Debug)]
struct QueueContext {
    now: Instant,
    wall_ms: i64,
    may_lead: bool,
    grant: MemoryGrant,
    limits: &'static QueueLimits,
}

/// Whether the ledger may hold pages, which older releases cannot read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Paging {
    /// A node is too old. Delayed records are kept as deferred ranges.
    Unsupported,
    /// It may once the feature level is raised; see [`Output::EnablePaging`].
    Supported,
    /// It may.
    Enabled,
}

/// What the metadata says of one group in the partition.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QueueSpec {
    /// Where it begins.
    pub origin: Origin,
    /// The epoch in which this node leads the partition.
    pub leader_epoch: u32,
    /// Its settings.
    pub settings: ShareSettings,
    /// The partition that takes its dead letters, or why none does. `None` if it wants none.
    pub letters_to: Option<Result<PartitionId, String>>,
    /// See [`Paging`].
    pub paging: Paging,
    /// Whether the topic is compacted. Pages then hold no copies, which would outlive their records.
    pub is_compacted: bool,
}

/// Where an operation runs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QueueOpTarget {
    /// The queue set's own partition.
    Records,
    /// The leader of that partition's ledger.
    Ledger,
    /// The leader of a partition for dead letters.
    Letters(PartitionId),
}

/// What the driver has to do. `C` is its address of a caller.
#[derive(Debug)]
pub enum Output<C> {
    /// Sends an encoded [`wire::QueueReply`].
    Respond(C, bytes::Bytes),
    /// Runs an operation, and passes its answer to [`QueueSet::on_answer`] with this ticket.
    Run(u32, QueueOpTarget, Op),
    /// Gets a new producer id for [`QueueSet::on_producer`].
    NewProducer(u32),
    /// Raises the cluster's feature level. It is repeated until the spec says [`Paging::Enabled`].
    EnablePaging,
    /// Tells the operator these words about this group.
    Warn(String, String),
}

/// What an operation is for. A queue has at most one of each under way, so this and its number make a ticket.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum QueueOpPurpose {
    Ledger,
    Trim,
    Locate,
    Tail,
    Lookup,
    Probe,
    Letters,
    LogStart,
    Recall,
    Merge,
}

impl QueueOpPurpose {
    const ALL: [Self; 10] = [
        Self::Ledger,
        Self::Trim,
        Self::Locate,
        Self::Tail,
        Self::Lookup,
        Self::Probe,
        Self::Letters,
        Self::LogStart,
        Self::Recall,
        Self::Merge,
    ];
    const BITS: u32 = 4;

    fn ticket(self, queue: u32) -> u32 {
        queue << Self::BITS | self as u32
    }

    fn of(ticket: u32) -> Option<(Self, u32)> {
        Some((*Self::ALL.get(ticket as usize % (1 << Self::BITS))?, ticket >> Self::BITS))
    }
}

/// Hashes bytes the same way in every release: hashes of keys are stored.
pub fn hash(bytes: &[u8]) -> u64 {
    let mut hasher = siphasher::sip::SipHasher13::new();
    hasher.write(bytes);
    hasher.finish()
}

/// Serde would write a slice byte by byte. Postcard's encoding is the same either way.
fn serialize_bytes<S: serde::Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}
