//! A shard's checkpoint records the state of its segments, and where journal replay starts. This module does no I/O.
//!
//! `format.rs` defines the file format. [`Encoder`] writes a checkpoint one log at a time, and [`Checkpoint::parse`]
//! reads it back.

mod format;
#[cfg(test)]
mod tests;

pub use super::journal::Resume;
pub use format::{BadCheckpoint, CHECKPOINT_MAGIC, Encoder};

use super::Lsn;
use super::segment::SegmentMeta;
use crate::ids::{LeaderEpoch, Offset, PartitionId, ProducerEpoch, ProducerId, Sequence, ShardId};
use crate::transaction::ledger::Ledger;

/// The content of a checkpoint file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Checkpoint {
    /// The shard that wrote the checkpoint.
    pub shard: ShardId,
    /// Id of the journal that the checkpoint belongs to.
    pub journal: u64,
    /// The journal's incarnation when the checkpoint was written. Each recovery starts a new incarnation.
    pub incarnation: u64,
    /// Where recovery starts replaying the journal.
    pub resume: Resume,
    /// The state of each log, ordered by partition.
    pub logs: Vec<LogState>,
}

/// The checkpointed state of one partition's log: its offsets, segments, leader epochs and producers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogState {
    /// The partition that the log belongs to.
    pub partition: PartitionId,
    /// The segments reflect this log's journal entries up to and including this position, and no later entry.
    pub moved: Lsn,
    /// A journal position, never before `moved`. This log's entries up to and including this position have been applied
    /// to `high_watermark`, `epochs`, `producers`, `superseded` and `ledger`.
    pub noted: Lsn,
    /// Log start offset; `start <= end`. It may lie inside the first segment.
    pub start: Offset,
    /// Offset after the last record in the segments.
    pub end: Offset,
    /// The replica's high watermark as of the journal position `noted`. It may exceed `end`, which
    /// covers only the segments.
    pub high_watermark: Offset,
    /// The offset before which compaction has processed every record.
    pub cleaned: Offset,
    /// The log's segments, ordered by base offset.
    pub segments: Vec<SegmentMeta>,
    /// Leader epochs with their start offsets, ascending.
    pub epochs: Vec<(LeaderEpoch, Offset)>,
    /// The idempotent producers that the partition tracks, ordered by id.
    pub producers: Vec<ProducerState>,
    /// Undo records that roll back `producers` if the log is truncated. They are ordered by batch offset.
    pub superseded: Vec<Superseded>,
    /// The log's transactions, or `None` if it never had any.
    pub ledger: Option<Box<Ledger>>,
}

/// A partition's state for one idempotent producer, used to detect duplicate and out-of-order batches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProducerState {
    /// The id that the producer sets in its batches.
    pub id: ProducerId,
    /// The producer epoch of `batches`. Batches of older epochs are fenced.
    pub epoch: ProducerEpoch,
    /// The producer's last batches, oldest first.
    pub batches: Vec<ProducedBatch>,
}

/// An undo record: the state that a producer had before one of its batches was appended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Superseded {
    /// The producer whose state was replaced.
    pub id: ProducerId,
    /// Base offset of the batch that changed the producer's state.
    pub by: Offset,
    /// The state to restore if the batch is truncated; `None` if the producer was unknown before the batch.
    pub before: Option<ProducerState>,
}

/// The sequence numbers and the offset of a batch from an idempotent producer, kept to recognise a retry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProducedBatch {
    /// Sequence number of the batch's first record.
    pub first: Sequence,
    /// Sequence number of the batch's last record.
    pub last: Sequence,
    /// The batch's base offset in the log.
    pub base: Offset,
}
