//! A shard's checkpoint records the state of its segments, and where journal replay starts. This module does no I/O.
//!
//! `format/` defines the file format. [`Encoder`] writes a checkpoint one log at a time, and [`Checkpoint::parse`]
//! reads it back.

mod format;
#[cfg(test)]
mod tests;

use std::ops::Range;

pub use super::journal::ReplayStart;
pub use format::{BadCheckpoint, CHECKPOINT_MAGIC, Encoder};

use super::Lsn;
use super::segment::SegmentMeta;
use crate::ids::{LeaderEpoch, Offset, PartitionId, ProducerEpoch, ProducerId, Sequence, ShardId};
use crate::transaction::ledger::Ledger;

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::ReplayStart as Resume;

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
    pub resume: ReplayStart,
    /// The state of each log, ordered by partition.
    pub logs: Vec<LogState>,
}

/// The checkpointed state of one partition's log: its offsets, segments, leader epochs and producers.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogState {
    /// The partition that the log belongs to.
    pub partition: PartitionId,
    /// The last write-ahead log position that the segment files reflect. The segments contain nothing newer.
    pub moved: Lsn,
    /// The last write-ahead log position that the high watermark, leader epochs, producers and transactions reflect.
    /// The position is inclusive, and never before `moved`.
    pub noted: Lsn,
    /// Log start offset; `start <= end`. It may lie inside the first segment.
    pub start: Offset,
    /// Offset after the last record in the segments.
    pub end: Offset,
    /// The replica's high watermark. It may exceed the segments' end offset, because the newest records may exist only
    /// in the write-ahead log.
    pub high_watermark: Offset,
    /// The offset before which compaction has processed every record.
    pub cleaned: Offset,
    /// The log's segments, ordered by base offset.
    pub segments: Vec<SegmentMeta>,
    /// Leader epochs with their start offsets, ascending.
    pub epochs: Vec<(LeaderEpoch, Offset)>,
    /// The idempotent producers that the partition tracks, ordered by id.
    pub producers: Vec<ProducerState>,
    /// Earlier producer states, which are restored if the log is truncated. Ordered by batch offset.
    pub superseded: Vec<Superseded>,
    /// The log's transactions, or `None` if it never had any.
    pub ledger: Option<Box<Ledger>>,
}

/// The value of [`LogState::cleaned`] that marks a departure. No log has it, since `cleaned <= end`.
const DEPARTED: Offset = Offset(i64::MAX as u64);

impl LogState {
    /// Returns the record of a deleted log, whose last journal entry is at `lsn`. It looks like an empty log.
    pub(crate) fn tombstone(partition: PartitionId, lsn: Lsn) -> Self {
        Self {
            partition,
            moved: lsn,
            noted: lsn,
            start: Offset::ZERO,
            end: Offset::ZERO,
            high_watermark: Offset::ZERO,
            cleaned: Offset::ZERO,
            segments: Vec::new(),
            epochs: Vec::new(),
            producers: Vec::new(),
            superseded: Vec::new(),
            ledger: None,
        }
    }

    /// Like [`Self::tombstone`], for a log that went to another shard. Its files are that shard's.
    pub(crate) fn departure(partition: PartitionId, lsn: Lsn) -> Self {
        Self { cleaned: DEPARTED, ..Self::tombstone(partition, lsn) }
    }

    /// Whether this is no log, but says that the partition went to another shard.
    #[doc(hidden)]
    pub fn is_departure(&self) -> bool {
        self.cleaned == DEPARTED && self.end == Offset::ZERO
    }
}

/// What a log is known to lack.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Damage {
    /// The offsets that cannot be read, in order. An empty range lies in a segment that is damaged and lacks no record.
    pub holes: Vec<Range<Offset>>,
    /// The offset from which the log's batches are not reflected in its producers and transactions, because a hole
    /// came first.
    pub derived_end: Option<Offset>,
    /// Whether records after the log's end may have been lost with a part of the journal.
    pub is_tail_suspect: bool,
    /// Set if the tail is suspect only because the replica has given records up itself. They all lay below this offset.
    pub relinquished_end: Option<Offset>,
    /// Whether the log start was lost with the checkpoint. A hole at the start may then be records that were deleted.
    pub is_start_unknown: bool,
    /// The offset below which the log may lack tombstones and markers, because it has records from a compacted log. 0 if
    /// its own compaction has got that far. This alone is no damage.
    pub removed: Offset,
    /// Whether the log's leader epochs were read from its segments, which may be older copies, and no other replica's
    /// were compared with them yet.
    pub has_unconfirmed_epochs: bool,
}

/// A partition's state for one idempotent producer, used to detect duplicate and out-of-order batches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProducerState {
    /// The id that the producer sets in its batches.
    pub id: ProducerId,
    /// The producer's current epoch. The partition rejects batches with an older epoch.
    pub epoch: ProducerEpoch,
    /// The producer's last batches, oldest first.
    pub batches: Vec<ProducedBatch>,
}

/// An undo record: the state that a producer had before one of its batches was appended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Superseded {
    /// The producer whose state was replaced.
    pub id: ProducerId,
    /// Base offset of the batch that changed the producer's state. Truncating this batch undoes the change.
    pub by: Offset,
    /// The producer's previous state, which a truncation restores. `None` if the producer was unknown until then.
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
