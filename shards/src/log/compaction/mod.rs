//! Log compaction: rewrites a partition's log so that only the newest record of each key remains.
//!
//! This module is pure. The shard's storage layer runs one [`Cleaning`] at a time and performs its disk operations.
//!
//! A job takes whole closed segments and goes through them in two passes:
//!
//! - The first pass reads the *dirty* part of the log, which no earlier job has processed. It builds a map from each
//!   key's 128-bit hash to the offset of the key's newest record. The map has a size limit. If it fills up, the pass
//!   stops and leaves the remaining dirty records to the next job.
//! - The second pass reads all segments up to where the first pass stopped, and writes the surviving records to new
//!   segments. Adjacent small segments are merged. A new segment has a higher *generation* (a counter in its file name)
//!   than the segments it replaces.
//!
//! A job never modifies the log's existing files. After the job, the shard swaps in the new segments and writes a
//! checkpoint that lists them. A crash before that checkpoint leaves the log as it was before the job.
//!
//! Compaction keeps:
//!
//! - The newest record of each key.
//! - Records that have no key, that come after the dirty part, or whose key is not in the map.
//! - Tombstones (records with a key but no value), until their delete horizon has passed and every replica has compacted
//!   its log up to them.
//! - Transaction markers, while records of their transaction remain or a replica is out of sync. After that, a marker
//!   expires like a tombstone.
//! - Batches that have a valid CRC but unreadable records (see [`CompactionResult::kept_whole`]).
//!
//! The *delete horizon* is the time at which a batch's tombstones expire. The job that removes all older values of
//! their keys sets the horizon once, to now + `tombstone_ms`. Tombstones after an unreadable batch get no horizon,
//! because that batch may hold older values. As in KIP-534, the horizon replaces the batch's base timestamp, and
//! attribute bit 6 is set. Timestamp deltas are then relative to the horizon.
//!
//! A batch that loses all its records is removed, but its header stays in two cases:
//!
//! - The batch is an idempotent producer's newest. A scan of the log needs the header to recover the producer's state.
//! - The batch is the last in a new segment. A scan needs the header to recover the end offset.
//!
//! Such a header gets timestamps of -1, so that a lookup by timestamp never finds it. Kafka keeps the largest
//! timestamp.
//!
//! A batch keeps its base offset, last offset delta, leader epoch, producer and sequence. Record offsets therefore
//! never change, and removed records leave offset gaps between and within batches. A batch in which nothing changes is
//! copied as it is.
//!
//! A new segment's header is written only after the rest of the segment is durable, so a file with a valid header is
//! complete. A file with zeros in place of the header is unfinished, and belongs to no log.
//!
//! A new segment has the same end offset as the segments it replaces, so it covers them completely. If a log is rebuilt
//! without a checkpoint and two segments with valid headers overlap, the one with the higher generation is used.
//!
//! Records of aborted transactions are removed. Their keys never enter the map, so an aborted record never supersedes a
//! committed one.
//!
//! Source: Apache Kafka, log cleaner; KIP-534.

mod due;
mod filter;
mod job;
mod keys;
pub(super) mod segment_writer;
#[cfg(test)]
mod tests;

pub use due::{ClosedSegments, CompactableRange, due};
pub use job::Cleaning;

use super::checkpoint::ProducerState;
use super::disk::{DiskError, FileName, SegmentName};
use super::segment::SegmentMeta;
use super::segment::format::BadHeader;
use super::segment::scan::BadFrame;
use crate::batch::UNPACKED_BYTES_MAX;
use crate::ids::{Offset, PartitionId};

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{
    ClosedSegments as Sealed, CompactableRange as Due, CompactionResult as Done, SegmentDefect as Damage,
};

/// The highest compaction generation that fits in a segment's file name. A segment that reaches this generation is not
/// compacted again.
pub const GENERATION_MAX: u32 = 999_999;

/// Limits of a single compaction job.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CleanerLimits {
    /// Maximum memory for the map from keys to offsets, in bytes. The map grows with a job's keys, and ends with the
    /// job. A key takes 24 bytes, and at most three quarters of the map are used.
    pub map_bytes_max: usize,
    /// Number of bytes that are read and processed in one step. If a single batch is larger, it is read as a whole.
    pub window_bytes: usize,
    /// Maximum decompressed size of a batch's records, in bytes. Larger batches are copied unchanged and unexamined.
    pub decompressed_bytes_max: usize,
    /// Maximum size of a rewritten batch, in bytes. Recompression can make a batch grow. If the batch would grow beyond
    /// this limit, the original batch is copied instead.
    ///
    /// A stored batch that already exceeds the limit is rewritten if it does not grow. No batch grows beyond what
    /// replicas can copy.
    pub batch_bytes_max: usize,
}

impl Default for CleanerLimits {
    fn default() -> Self {
        const MIB: usize = 1024 * 1024;
        Self {
            map_bytes_max: 16 * MIB,
            window_bytes: 256 * 1024,
            decompressed_bytes_max: UNPACKED_BYTES_MAX,
            batch_bytes_max: 16 * MIB,
        }
    }
}

/// Describes one compaction of one log.
#[derive(Clone, Debug)]
pub struct Job {
    /// The partition whose log is compacted.
    pub partition: PartitionId,
    /// The log's closed segments, oldest first. They must be consecutive.
    pub segments: Vec<SegmentMeta>,
    /// Offset at which the dirty part begins. Earlier jobs have processed everything before it.
    pub dirty_from: Offset,
    /// Upper bound of the offsets to compact. A segment that extends past this offset is not compacted.
    pub upto: Offset,
    /// The idempotent producers that the partition tracks. Within the compacted range, each producer's newest batch
    /// keeps at least its header.
    pub producers: Vec<ProducerState>,
    /// How long a tombstone is kept once its delete horizon is set, in ms (Kafka's `delete.retention.ms`).
    pub tombstone_ms: i64,
    /// The current time on the wall clock, in ms since the epoch.
    pub now_ms: i64,
    /// Maximum combined size of small segments that are merged into one, in bytes.
    pub segment_bytes: u64,
    /// Seed of the key hash. It is secret so that clients cannot craft colliding keys.
    pub seed: u64,
    /// Limits on the job's memory, read size and batch sizes.
    pub limits: CleanerLimits,
}

/// How a job ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The new segments, their indexes and their directory entries are durable. The caller must now replace the old
    /// segments with the new ones.
    Done(CompactionResult),
    /// No eligible segment was dirty, so the job wrote nothing.
    Nothing,
    /// The job has failed. The log is as it was before, and the files of the job are removed.
    Failed(Failure),
}

/// The result of a successful compaction: the segments to swap, and statistics.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CompactionResult {
    /// The replaced segments, ordered by base offset. They begin with the first segment of the log.
    pub replaced: Vec<SegmentName>,
    /// The new segments, ordered by base offset. The list may be shorter than `replaced`, because small segments are
    /// merged. It is empty if no batch is left.
    pub by: Vec<SegmentMeta>,
    /// Offset up to which the log is now compacted. The next job treats the log as dirty from this offset on.
    pub cleaned: Offset,
    /// Size of the replaced segments, in bytes.
    pub bytes_in: u64,
    /// Size of the new segments, in bytes.
    pub bytes_out: u64,
    /// Number of records in the replaced segments.
    pub records_in: u64,
    /// Number of records in the new segments.
    pub records_out: u64,
    /// Number of batches that were copied without being compacted. Either their records could not be read, or the
    /// rewritten batch would have been too large. Consumers receive these batches unchanged.
    pub kept_whole: u64,
}

/// Why a job ended early.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Failure {
    /// A segment that the job read is corrupt.
    #[error(
        "{file}: damaged at byte {position}: {what}. The log is not compacted until this is repaired, which the node \
         does by itself from the other replicas; `highwater cluster status` says if it cannot"
    )]
    Damaged {
        /// The corrupt segment file.
        file: FileName,
        /// Byte position of the damage in the file.
        position: u64,
        /// The check that failed.
        what: SegmentDefect,
    },
    /// A disk operation of the job failed.
    #[error("{file}: {error}; the log is unchanged")]
    Disk {
        /// The file that the job was working on.
        file: FileName,
        /// The error that the disk operation returned.
        error: DiskError,
    },
    /// The log's owner called `Cleaning::cancel`.
    #[error("cancelled by the log's owner")]
    Cancelled,
}

/// What is wrong with a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SegmentDefect {
    /// The segment's header is invalid.
    #[error(transparent)]
    Header(#[from] BadHeader),
    /// A stored batch, or the frame that wraps it in the segment file, is invalid.
    #[error(transparent)]
    Frame(#[from] BadFrame),
    /// The file ends before the segment's recorded size.
    #[error("the file is shorter than expected")]
    Short,
    /// A batch overlaps the previous batch or lies outside the segment's offset range.
    #[error("a batch overlaps the previous one or exceeds the segment's offsets")]
    Order,
    /// A batch has another leader epoch than the log has at its offset.
    #[error("a batch was truncated from the log: the file is an older copy")]
    Foreign,
}
