//! The arguments, results and events of a journal. This module does no I/O.

use bytes::Bytes;

use super::position::{Marker, ReplayStart};
use crate::batch::BatchHeader;
use crate::ids::{Offset, PartitionId};
use crate::log::disk::{DiskError, FileNo, OpNo};
use crate::log::{FatalReason, Lsn, Mark, Note};

/// Where the recovery of a journal begins.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum JournalStart {
    /// There is no checkpoint, so recovery replays all journal files except those already released for recycling.
    Begin,
    /// Recovery begins at the position that a checkpoint recorded.
    At {
        /// The position from which the journal is replayed.
        resume: ReplayStart,
        /// Id of the journal that the checkpoint belongs to.
        journal: u64,
        /// The journal's incarnation (a number that increases with each restart) when the checkpoint was written.
        incarnation: u64,
    },
}

/// How soon an appended entry must be durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Urgency {
    /// A caller is waiting for the entry, so the next group commit makes it durable.
    Sync,
    /// The entry's flush begins within [`flush_interval`](super::JournalConfig::flush_interval) of the append.
    Lazy,
}

/// An appended batch and its position in the journal.
#[derive(Clone, Debug)]
pub struct AppendedBatch {
    /// The batch as it is stored, with its base offset and leader epoch. It shares its buffer with the disk write.
    pub bytes: Bytes,
    /// The sequence number of the journal write that holds the batch. The batch is durable once
    /// [`JournalEvent::Flushed`] reports this number or a higher number.
    pub marker: Marker,
    /// The batch's position in the journal.
    pub lsn: Lsn,
}

/// The position at which a [`Note`] was appended to the journal. A note records a truncation, a new log start or the
/// deletion of a log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AppendedNote {
    /// The sequence number of the journal write that holds the entry. The entry is durable once
    /// [`JournalEvent::Flushed`] reports this number or a higher number.
    pub marker: Marker,
    /// The entry's position in the journal.
    pub lsn: Lsn,
}

/// Why a journal entry was not appended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AppendRefused {
    /// The disk is full.
    #[error("disk full: no space for the next journal file")]
    Full,
    /// Too many appended bytes are waiting for a flush or for a new file. A later attempt may succeed.
    #[error("too many bytes are waiting to be flushed")]
    Overloaded,
    /// The journal is recovering, stopping or failed, or the partition's log was dropped.
    #[error("the journal is not recovered yet, or stopping, or failed")]
    NotReady,
}

/// An event that the journal reports to its owner through `Journal::poll_event`.
#[derive(Clone, Debug)]
pub enum JournalEvent {
    /// Recovery has read a batch from the journal. Entries are replayed in the order in which they were appended.
    Replayed {
        /// The partition that the batch was appended to.
        partition: PartitionId,
        /// The batch's parsed header.
        header: BatchHeader,
        /// The batch's base offset.
        base: Offset,
        /// The batch's position in the journal.
        lsn: Lsn,
        /// The whole batch as it is stored, including its header.
        bytes: Bytes,
    },
    /// Recovery has read a [`Note`] (a truncation, new log start or log deletion) from the journal. Entries are
    /// replayed in the order in which they were appended.
    ReplayedNote {
        /// The partition whose log the entry changes.
        partition: PartitionId,
        /// The truncation, new log start or deletion to apply.
        note: Note,
        /// The entry's position in the journal.
        lsn: Lsn,
    },
    /// Recovery has read a [`Mark`].
    ReplayedMark {
        /// The partition that the mark is about.
        partition: PartitionId,
        /// What the replica knew.
        mark: Mark,
        /// The entry's position in the journal.
        lsn: Lsn,
    },
    /// Recovery has skipped damaged entries that had been flushed, as [`OnDamage::Repair`](super::OnDamage::Repair)
    /// allows.
    Lost {
        /// The partition to which they belonged, or `None` if that is not known.
        partition: Option<PartitionId>,
        /// No later entry is among them.
        upto: Lsn,
    },
    /// The checkpoint is older than any that this journal can continue. Nothing was replayed, and no other event
    /// follows. Only with [`OnDamage::Repair`](super::OnDamage::Repair).
    CheckpointOutdated,
    /// Recovery has ended. All replayed entries are durable, and new ones can be appended.
    Recovered(RecoveryReport),
    /// Every chunk up to `upto` is durable.
    Flushed {
        /// The sequence number of the last durable chunk. A chunk is the data of one journal write.
        upto: Marker,
    },
    /// [`over_backlog`](super::Journal::over_backlog) has changed from `true` to `false`.
    BacklogCleared,
    /// The disk has space again after appends were refused with [`AppendRefused::Full`].
    Room,
    /// The journal has stopped as [`stop`](super::Journal::stop) requested, and all appended entries are durable.
    Stopped,
    /// The journal cannot continue; no other event follows.
    Fatal(FatalReason),
}

/// What recovery found in the journal files.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RecoveryReport {
    /// Number of journal files found, including those that needed no replay.
    pub files: u64,
    /// Number of chunks replayed.
    pub chunks: u64,
    /// Number of record batches replayed.
    pub batches: u64,
    /// Total size of the replayed batches, in bytes.
    pub bytes: u64,
    /// Number of truncations, log start changes and log deletions replayed.
    pub notes: u64,
    /// Where recovery truncated the journal; `None` if it found no torn write or damage.
    pub cut: Option<JournalTruncation>,
}

/// The position at which recovery truncated the journal, because no valid chunk followed. After a crash, the rejected
/// bytes are usually harmless: a torn write that was never acknowledged, or stale content of a recycled file. However,
/// recovery cannot tell these cases apart from corruption of the last chunk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JournalTruncation {
    /// The file in which the valid part of the journal ends.
    pub file: FileNo,
    /// Byte position in `file` at which the valid part ends.
    pub position: u64,
    /// Why the bytes at `position` were rejected.
    pub reason: CutReason,
    /// Number of bytes of recognizable journal writes that were discarded after the truncation point. Stale data from
    /// before a file was recycled is excluded.
    pub bytes_after: u64,
    /// Whether acknowledged batches were lost. This is not possible with
    /// [`OnDamage::Refuse`](super::OnDamage::Refuse).
    pub damaged: bool,
}

/// Why recovery did not accept the bytes where the next chunk should be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CutReason {
    /// The journal has a gap: a write is missing, but a later write reached the disk.
    Missing,
    /// The file's header is missing or damaged, belongs to another file, or does not match the file's first chunk.
    FileHeader,
    /// The bytes are not a valid chunk header. They may be a torn or damaged header, or old content of a recycled file.
    ChunkHeader,
    /// The chunk's header names another journal, file or position. Or the chunk is longer than the rest of the file, or
    /// than the format allows.
    Misplaced,
    /// The chunk's sequence number is not the previous chunk's plus one.
    Sequence,
    /// The data predates a restart, but follows data written after that restart. A previous recovery rejected the data
    /// without erasing it.
    EarlierLife,
    /// An entry of the chunk is damaged.
    Entry,
}

/// The journal numbers its disk operations upward from this value. The shard's other disk operations have lower
/// numbers.
pub const OPS_FROM: OpNo = OpNo(1 << 63);

/// Assigns numbers to the disk operations of one journal.
#[derive(Debug)]
pub(super) struct OpCounter(u64);

impl Default for OpCounter {
    fn default() -> Self {
        Self(OPS_FROM.0)
    }
}

impl OpCounter {
    pub fn next(&mut self) -> OpNo {
        self.0 += 1;
        OpNo(self.0)
    }
}

/// The error that is reported when a file ends too early: `EIO`.
pub(super) const UNEXPECTED_EOF: DiskError = DiskError::Io(5);
