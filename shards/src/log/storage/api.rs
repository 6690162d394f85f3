//! The configuration, event and result types of a shard's log storage.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use crate::batch::BatchHeader;
use crate::ids::{LeaderEpoch, Offset, PartitionId};
use crate::log::checkpoint::LogState;
use crate::log::compaction::CleanerLimits;
use crate::log::journal::{JournalConfig, Marker, RecoveryReport};
use crate::log::reader::{ReadFault, ReaderConfig};
use crate::log::{FatalReason, Mark, Note, Slot};
use crate::transaction::ledger::Entry;

/// Configuration and limits of one shard's log storage.
#[derive(Clone, Debug)]
pub struct StorageConfig {
    /// Settings of the journal, the write-ahead log that all partitions of the shard share.
    pub journal: JournalConfig,
    /// Memory budget for recent batches, in bytes, including their journal headers. While the budget is exceeded, the
    /// oldest batches are evicted. A batch cannot be evicted until it has been written to a segment.
    pub tail_bytes_max: u64,
    /// Soft limit on the size of the batches not yet written to a segment, in bytes. Above this limit, the oldest
    /// batches are written without delay.
    ///
    /// Producer throttling starts a quarter of the way from this limit to the hard limit, `unmoved_bytes_max`.
    pub unmoved_bytes_soft: u64,
    /// Limit on the size of the batches that are not yet written to a segment, in bytes. At
    /// this limit, appends are refused, and recovery pauses until enough batches are written.
    pub unmoved_bytes_max: u64,
    /// Journal size that triggers a checkpoint, in bytes. The trigger fires when both of these hold:
    /// - The journal has at least this size.
    /// - The journal has grown by at least a quarter of this size since the last checkpoint.
    ///
    /// `checkpoints.rs` has the other triggers.
    pub checkpoint_bytes: u64,
    /// Maximum size of the journal in bytes. Old files that a checkpoint has made obsolete do not count. Above half of
    /// this limit, producers are throttled. At the limit, appends are refused.
    pub journal_bytes_max: u64,
    /// Number of bytes that a log accumulates in the journal before its batches are copied to a segment. The threshold
    /// is capped at the log's segment size. A batch is copied only after it is durable in the journal.
    pub move_bytes: u64,
    /// Maximum number of logs whose files are written concurrently.
    ///
    /// Values above 4 take effect only during recovery, or while segment writes must catch up. Low concurrency keeps
    /// journal writes fast.
    pub moves_in_flight_max: usize,
    /// Maximum number of concurrent syncs for a checkpoint; at least 1.
    ///
    /// Values above 2 take effect only while the journal is filling up or the shard is stopping. Low concurrency keeps
    /// journal writes from queueing behind the syncs.
    pub syncs_in_flight_max: usize,
    /// Wall-clock time at [`crate::time::Instant::ZERO`], in ms since the epoch.
    /// [`super::Storage::set_wall_clock`] corrects it later.
    pub wall_ms_at_zero: i64,
    /// Limits for reads from segment files.
    pub reader: ReaderConfig,
    /// Limits of a single compaction.
    pub cleaner: CleanerLimits,
    /// Bytes that compactions may read, decompress and write per second; at least 1.
    pub compaction_bytes_per_second: u64,
    /// The partitions of this shard. Their logs are rebuilt from their folders if the checkpoint is missing or damaged.
    pub owned: OwnedPartitions,
}

impl StorageConfig {
    /// Returns the default configuration with the given journal settings. By default, the shard owns all partitions.
    pub fn new(journal: JournalConfig) -> Self {
        const MIB: u64 = 1024 * 1024;
        let cleaner = CleanerLimits { batch_bytes_max: journal.batch_bytes_max, ..CleanerLimits::default() };
        Self {
            journal,
            tail_bytes_max: 256 * MIB,
            unmoved_bytes_soft: 128 * MIB,
            unmoved_bytes_max: 512 * MIB,
            checkpoint_bytes: 256 * MIB,
            journal_bytes_max: 2048 * MIB,
            move_bytes: MIB,
            moves_in_flight_max: 32,
            syncs_in_flight_max: 32,
            wall_ms_at_zero: 0,
            reader: ReaderConfig::default(),
            cleaner,
            compaction_bytes_per_second: 64 * MIB,
            owned: OwnedPartitions::All,
        }
    }
}

/// The partitions of the node that belong to this shard.
#[derive(Clone, Debug)]
pub enum OwnedPartitions {
    /// The shard owns every partition on the node.
    All,
    /// The shard owns only the listed partitions.
    Listed(Arc<BTreeSet<PartitionId>>),
}

impl OwnedPartitions {
    /// Whether `partition` belongs to this shard.
    pub fn owns(&self, partition: PartitionId) -> bool {
        match self {
            Self::All => true,
            Self::Listed(listed) => listed.contains(&partition),
        }
    }
}

/// Access to the replication state that a shard keeps for each log. [`super::Storage::poll_op`] needs it.
pub trait ReplicationStateSource {
    /// Fills `state` with the log's replication state as of the log's last journal entry. Sets these fields:
    /// - `high_watermark` and `epochs`;
    /// - `producers`, and their undo records in `superseded`;
    /// - `ledger`, the transaction state.
    fn noted(&self, slot: Slot, state: &mut LogState);

    /// Returns the high watermark of the log. Retention and compaction do not touch the records at or after it.
    fn high_watermark(&self, slot: Slot) -> Offset;

    /// Returns the last stable offset of the log. Compaction stops at that offset, because later records may still be
    /// aborted.
    fn last_stable(&self, slot: Slot) -> Offset {
        self.high_watermark(slot)
    }

    /// Whether all replicas are in sync. If not, compaction keeps transaction markers, since a replica may still need
    /// them.
    fn is_fully_replicated(&self, _: Slot) -> bool {
        false
    }

    /// Returns the offset below which compaction may remove tombstones and markers, because no replica needs them.
    fn removable_below(&self, _: Slot) -> Offset {
        Offset(u64::MAX)
    }

    /// For a tiered log, returns the offset before which records are deleted, and that from which they must be kept.
    fn retained(&self, _: Slot) -> Option<Range<Offset>> {
        None
    }

    /// Returns the leader epochs that the log's batches must have, each with its first offset. An empty list turns that
    /// check off.
    #[doc(hidden)]
    fn epochs(&self, _: Slot) -> Vec<(LeaderEpoch, Offset)> {
        Vec::new()
    }

    /// Returns [`Damage::derived_end`](crate::log::checkpoint::Damage::derived_end).
    fn derived_end(&self, _: Slot) -> Option<Offset> {
        None
    }

    /// Returns [`Damage::removed`](crate::log::checkpoint::Damage::removed), however far the log is compacted.
    fn removed(&self, _: Slot) -> Offset {
        Offset::ZERO
    }
}

/// The offset range, size limit and priority of a read from one log.
#[derive(Clone, Copy, Debug)]
pub struct ReadRequest {
    /// Offset at which the read begins. The first batch returned is the one that holds it.
    pub from: Offset,
    /// Exclusive end offset of the read. A batch is returned only if all its offsets are lower.
    pub below: Offset,
    /// Maximum total size of the returned batches, in bytes. If `first_whole` is set, the first batch may exceed it.
    pub bytes_max: usize,
    /// Whether the first batch is returned even if it alone is larger than `bytes_max`.
    pub first_whole: bool,
    /// Whether the disk read is issued without delay. Non-urgent reads yield to writes.
    pub is_urgent: bool,
}

/// The immediate result of [`super::Storage::read`].
#[derive(Debug)]
pub enum ReadLookup {
    /// The batches were in memory. Each is a whole batch, and they are in order.
    Memory(Vec<Bytes>),
    /// The batches must be read from disk. [`StorageEvent::Read`] follows, with the same ticket.
    Later,
    /// No batch fits the requested range and size, or the log does not exist. This result is final: no
    /// `StorageEvent::Read` follows.
    Nothing,
}

/// The immediate result of [`super::Storage::find_timestamp`].
#[derive(Debug)]
pub enum FoundBatch {
    /// The first matching batch, which was in memory.
    Memory(Bytes),
    /// The search needs the disk. The result follows as a [`StorageEvent::FoundBatch`] with the caller's request id.
    Later,
    /// No batch matches, or the log does not exist. This result is final: no `StorageEvent::FoundBatch` follows.
    Nothing,
}

/// An event that a shard's log storage reports. Events come in the order in which they occurred.
#[derive(Clone, Debug)]
pub enum StorageEvent {
    /// Recovery has restored one log, from the checkpoint or from a scan of its segments. The log's newer journal
    /// entries follow as [`Self::ReplayedBatch`] and [`Self::ReplayedNote`] events. [`Self::Recovered`] comes last,
    /// once all logs are replayed.
    Restored {
        /// The shard-local id assigned to the restored log.
        slot: Slot,
        /// The log's state, from the checkpoint or from a scan of its segments.
        state: Box<LogState>,
    },
    /// Recovery has read a batch from the journal and added it to its log.
    ReplayedBatch {
        /// The log that the batch was added to.
        slot: Slot,
        /// The batch's parsed header.
        header: BatchHeader,
        /// The batch's base offset.
        base: Offset,
        /// Whether the checkpoint's replication state (leader epochs, producers, high watermark) already includes this
        /// batch. If so, the replay restores only the batch's data.
        is_noted: bool,
    },
    /// Follows the [`Self::ReplayedBatch`] event of a transactional batch that the checkpoint's transaction state
    /// lacks. The caller must add the batch to the log's transaction state.
    ReplayedTransactional {
        /// The log that the batch was added to.
        slot: Slot,
        /// The data to add: the batch's producer, offset and timestamp, and any commit or abort marker.
        entry: Entry,
    },
    /// Recovery has applied a *note*: a log truncation, a new log start offset or a log deletion. The note usually
    /// comes from the journal, but recovery also creates notes to repair a log.
    ReplayedNote {
        /// The log that was changed. After [`Note::Dropped`] this id is invalid.
        slot: Slot,
        /// The change that was applied.
        note: Note,
        /// Whether the checkpoint's replication state (leader epochs, producers, high watermark) already includes this
        /// change. If so, the replay updates only the log's data.
        is_noted: bool,
    },
    /// Recovery is complete: logs can be opened and appended to.
    Recovered(Box<StorageReport>),
    /// Every journal entry up to `upto` is durable.
    Flushed {
        /// The end of the last durable journal chunk.
        upto: Marker,
    },
    /// The journal's writes have caught up, and [`super::Storage::over_backlog`] is `false` again.
    ///
    /// The caller may now send the acknowledgements that it held back for [`crate::log::journal::Urgency::Lazy`]
    /// appends.
    BacklogCleared,
    /// The disk has space again. This event is sent after the journal has refused appends with
    /// [`crate::log::journal::AppendRefused::Full`].
    Room,
    /// Retention has advanced the log start offset.
    Started {
        /// The log whose oldest records were deleted.
        slot: Slot,
        /// The new log start offset.
        start: Offset,
    },
    /// The result of [`super::Storage::read`]: complete batches in order, or none if there is nothing to read.
    Read {
        /// The ticket that the caller passed with the read.
        ticket: u64,
        /// The batches, or why the read failed.
        result: Result<Vec<Bytes>, ReadFault>,
    },
    /// The result of [`super::Storage::find_timestamp`]: the first matching batch, or `None` if no batch matches.
    FoundBatch {
        /// The ticket that the caller passed with the search.
        ticket: u64,
        /// The matching batch if there is one, or why the search failed.
        result: Result<Option<Bytes>, ReadFault>,
    },
    /// [`super::Storage::stop`] is complete and everything is durable.
    Stopped,
    /// The shard's storage has failed. No other event follows.
    Fatal(FatalReason),
    /// An event that concerns the repair of a log. Only a storage that repairs reports these.
    Repair(Slot, RepairEvent),
}

/// What the owner of a log must know to compare and repair it.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum RepairEvent {
    /// Recovery has read a mark that the checkpoint does not reflect.
    Replayed(Mark),
    /// Recovery takes back the records from this offset on, although no leader had them truncated.
    Rewound(Offset),
    /// The batches that recovery reports from now on follow a hole that begins at this offset.
    Underived(Offset),
    /// The checkpoint has this [`Damage::removed`](crate::log::checkpoint::Damage::removed).
    Removed(Offset),
    /// The log's damage or its compacted part has changed.
    Changed,
    /// The segment that is being written needs the batches of these offsets.
    Wanted(Range<Offset>),
    /// The writing of a segment has ended.
    Ended {
        /// The offsets that the segment was to hold.
        range: Range<Offset>,
        /// Whether the segment is durable.
        is_done: bool,
    },
}

/// The source from which a shard's logs were recovered at startup.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum RecoverySource {
    /// There was nothing to recover, because the shard's storage is new.
    #[default]
    New,
    /// The logs were recovered from the final checkpoint of a clean shutdown. The journal held no later entries.
    Clean,
    /// The logs were recovered from a checkpoint and the journal entries after it.
    Checkpoint,
    /// There was no usable checkpoint, so the logs were rebuilt from all segments and the journal.
    Rebuilt,
}

/// Summary of a recovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StorageReport {
    /// The source from which the logs were recovered.
    pub start: RecoverySource,
    /// Number of partition logs after recovery.
    pub logs: u64,
    /// Number of segments in all recovered logs.
    pub segments: u64,
    /// Number of journal entries that were replayed into logs.
    pub entries: u64,
    /// Number of logs that lost acknowledged records. Such a loss is possible only with
    /// [`crate::log::journal::OnDamage::Truncate`].
    pub damaged_logs: u64,
    /// Summary of the journal's replay.
    pub journal: RecoveryReport,
}
