//! The log of one shard: a pure state machine that issues [`disk`] operations and handles their results.
//!
//! Floor 1; owned by its shard. Start reading at [`storage`], which the shard calls: it
//! appends to the [`journal`], moves batches into the partitions' [`segment`] files,
//! writes a [`checkpoint`], reads through [`reader`] and compacts with [`compaction`].
//!
//! The table lists the versions of the on-disk formats. A release can read the files of every earlier release that
//! contains the commit in the last column. A new format version needs a new line in this table and a migration.
//!
//! | file | version | written from commit |
//! |---|---|---|
//! | journal | 2 | 4281d30 |
//! | checkpoint | 2 | 4281d30 |
//! | segment | 1 | 4281d30 |

pub mod checkpoint;
pub mod compaction;
pub mod disk;
pub mod journal;
#[cfg(test)]
mod random;
pub mod reader;
pub mod segment;
pub mod storage;

pub use compaction as cleaner;
pub use journal::inspect;

use disk::{DiskError, FileName, FileNo};

use crate::ids::{Offset, PartitionId};

/// Identifies a log within its shard. No slot is reused while the process runs, so the slot of a deleted log
/// never leads to another log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Slot(pub u32);

/// Position of an entry in the journal: the sequence number of its chunk, then the entry's index in that chunk, counted
/// from 0. [`Lsn::ZERO`] precedes every entry, since the first chunk has number 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Lsn {
    pub chunk: u64,
    pub entry: u32,
}

impl Lsn {
    pub const ZERO: Self = Self { chunk: 0, entry: 0 };
}

/// A journal entry that changes a log without adding a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Note {
    /// The log was truncated to this end offset.
    Truncated { end: Offset },
    /// The log start offset was advanced to `start`, which deletes all earlier records.
    Started { start: Offset },
    /// The log was deleted with all its records.
    Dropped,
}

/// Why a shard cannot continue. Its process ends with the exit status for storage failures.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FatalReason {
    #[error(
        "the program cancelled the shard's task while the node was running; stop the node before its executors"
    )]
    Cancelled,
    #[error(
        "journal {file}: write or flush failed: {error}. Later writes to this disk could be lost; records \
         acknowledged before are safe. Check the disk, then restart"
    )]
    FlushFailed { file: FileNo, error: DiskError },
    #[error(
        "journal: the files could not be listed or read at start: {error}. Check the disk and its permissions"
    )]
    RecoveryFailed { error: DiskError },
    #[error(
        "journal {file}: damaged at byte {position}, which had been flushed (chunk {sequence}): acknowledged \
         records would be lost. Restore the file from a copy, or start with `storage.recovery: truncate` to \
         accept the loss of what follows"
    )]
    JournalDamaged { file: FileNo, position: u64, sequence: u64 },
    #[error(
        "journal {file}: written in format {version}, which this release does not read. Start the release that \
         wrote it, or a newer one"
    )]
    JournalFormat { file: FileNo, version: u32 },
    #[error(
        "{file}: {error}. Its latest writes may be lost on this disk; the journal still has them. Check the disk, \
         then restart: recovery writes them again"
    )]
    SegmentFailed { file: FileName, error: DiskError },
    #[error(
        "partition {partition}: its folder could not be listed or synced: {error}. The journal still has its latest \
         writes. Check the disk and its permissions, then restart"
    )]
    FolderFailed { partition: PartitionId, error: DiskError },
    #[error(
        "{file}: damaged at byte {position}: {what}. Records that the checkpoint refers to are missing. Restore the \
         file from a copy, or delete the partition's folder and the shard's checkpoint to rebuild from what is left"
    )]
    SegmentDamaged { file: FileName, position: u64, what: &'static str },
    #[error(
        "partition {partition}: records from offset {end} up to {found} are missing, so acknowledged records would \
         be lost. Restore the partition's folder from a copy, or start with `storage.recovery: truncate` to accept \
         the loss of what follows"
    )]
    LogDamaged { partition: PartitionId, end: Offset, found: Offset },
    #[error(
        "checkpoint: could not be replaced: {error}. The previous checkpoint and the journal still have everything. \
         Check the disk, then restart"
    )]
    CheckpointFailed { error: DiskError },
    #[error("checkpoint: could not be read: {error}. Check the disk and its permissions")]
    CheckpointUnread { error: DiskError },
    #[error(
        "checkpoint: written in format {version}, which this release does not read. Start the release that wrote it, \
         or a newer one"
    )]
    CheckpointFormat { version: u32 },
    #[error(
        "{file}: written in format {version}, which this release does not read. Start the release that wrote it, or \
         a newer one"
    )]
    SegmentFormat { file: FileName, version: u32 },
}
