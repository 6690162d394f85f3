//! The log of one shard: a pure state machine that issues [`disk`] operations and handles their results.
//!
//! The shard owns the log. The entry point is [`storage`]. It appends to the [`journal`], copies batches into the
//! partitions' [`segment`] files, writes a [`checkpoint`], reads through [`reader`] and compacts with [`compaction`]. A
//! high-volume partition skips the copy. Instead, a full journal file is hard-linked, and becomes one of the
//! partition's segments ([`adopted`]).
//!
//! The table lists the versions of the on-disk formats. The last column names the commit that introduced each version.
//! Files written by that commit or a later one stay readable in all later releases. A new format version needs a new
//! line in this table and a migration.
//!
//! | file | version | written from commit |
//! |---|---|---|
//! | journal | 2 | 4281d30 |
//! | checkpoint | 2 | 4281d30 |
//! | checkpoint that names an adopted segment | 3 | 100c05a |
//! | checkpoint of a shard with transactions | 4 | 756eed4 |
//! | checkpoint that names damage | 5 | 202bc83 |
//! | checkpoint that names a partition which has left the shard | 6 | c56f91f |
//! | checkpoint that names tombstones which a copied or repaired log may lack, or the end of records that it gave up | 7 | 34bbfa5 |
//! | checkpoint that names unconfirmed epochs, which earlier releases rebuild | 5 | abedf0b |
//! | segment | 1 | 4281d30 |
//! | adopted segment and its layout | 1 | 100c05a |
//! | layout that lists runs of batches, which earlier releases rebuild | 2 | c9c40e1 |

pub mod adopted;
pub mod checkpoint;
pub mod compaction;
pub mod disk;
pub mod journal;
#[doc(hidden)]
pub mod precheck;
#[cfg(test)]
mod random;
pub mod reader;
mod repair;
#[doc(hidden)]
pub mod room;
pub mod segment;
pub mod storage;
mod stored_epochs;
#[doc(hidden)]
pub mod test_disk;

pub use compaction as cleaner;
pub use journal::inspect;

use disk::{DiskError, FileName, FileNo};

use crate::ids::{LeaderEpoch, Offset, PartitionId};

/// Identifies a partition's log within its shard. A slot is never reused while the process runs, even after its log is
/// deleted.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Slot(pub u32);

pub use crate::ids::Lsn;

/// A journal entry that changes a log without adding a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Note {
    /// The log was truncated to this end offset.
    Truncated {
        /// The new log end offset.
        end: Offset,
    },
    /// The log start offset was advanced to `start`, which deletes all earlier records.
    Started {
        /// The new log start offset.
        start: Offset,
    },
    /// The log was deleted with all its records.
    Dropped,
}

/// A journal entry that records what a replica knows about its log, and changes no record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Mark {
    /// The replica's high watermark.
    Committed(Offset),
    /// The log holds everything up to the start of this leader epoch.
    Joined(LeaderEpoch),
}

/// The reason why a shard cannot continue. The process then ends with the exit status for storage failures.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FatalReason {
    /// The application that embeds this node cancelled the shard's task while the node was running.
    #[error(
        "the program cancelled the shard's task while the node was running; stop the node before its executors"
    )]
    Cancelled,
    /// A write or sync of the journal failed.
    #[error(
        "journal {file}: write or flush failed: {error}. Later writes to this disk could be lost; records \
         acknowledged before are safe. Check the disk, then restart"
    )]
    FlushFailed {
        /// The journal file that could not be written or synced.
        file: FileNo,
        /// The error that the disk operation returned.
        error: DiskError,
    },
    /// The journal's folder was removed while the shard ran.
    #[error(
        "journal {file}: cannot be created, because its folder is gone. Find out what removed it, then restart: \
         the node repairs what is missing from other replicas"
    )]
    JournalFolderMissing {
        /// The journal file that could not be created.
        file: FileNo,
    },
    /// A disk operation on the journal files failed during recovery.
    #[error(
        "journal: the files could not be listed or read at start: {error}. Check the disk and its permissions"
    )]
    RecoveryFailed {
        /// The error that the disk operation returned.
        error: DiskError,
    },
    /// Recovery found that a flushed part of the journal is corrupt or missing.
    #[error(
        "journal {file}: damaged at byte {position}, which had been flushed (chunk {sequence}): acknowledged \
         records are missing on this node. Start with `storage.recovery: repair`, which keeps what follows the \
         damage and fetches the rest from other replicas"
    )]
    JournalDamaged {
        /// The corrupt or missing journal file.
        file: FileNo,
        /// Byte position in the file at which a valid chunk was expected.
        position: u64,
        /// Sequence number of the first journal write that recovery could not read, or 0 if unknown.
        sequence: u64,
    },
    /// A journal file has a format version that this release cannot read.
    #[error(
        "journal {file}: written in format {version}, which this release does not read. Start the release that \
         wrote it, or a newer one"
    )]
    JournalFormat {
        /// The unreadable journal file.
        file: FileNo,
        /// The format version in the file's header.
        version: u32,
    },
    /// A disk operation on a segment or its index failed.
    #[error(
        "{file}: {error}. Its latest writes may be lost on this disk; the journal still has them. Check the disk, \
         then restart: recovery writes them again"
    )]
    SegmentFailed {
        /// The file on which the operation failed.
        file: FileName,
        /// The error that the disk operation returned.
        error: DiskError,
    },
    /// A partition's folder could not be listed or synced.
    #[error(
        "partition {partition}: its folder could not be listed or synced: {error}. The journal still has its latest \
         writes. Check the disk and its permissions, then restart"
    )]
    FolderFailed {
        /// The partition that the folder belongs to.
        partition: PartitionId,
        /// The error that the disk operation returned.
        error: DiskError,
    },
    /// A segment lacks records that the checkpoint refers to.
    #[error(
        "{file}: damaged at byte {position}: {what}. Records that the checkpoint refers to are missing. Restore the \
         file from a copy"
    )]
    SegmentDamaged {
        /// The damaged segment file.
        file: FileName,
        /// Byte position of the damage in the file.
        position: u64,
        /// A description of the damage.
        what: &'static str,
    },
    /// Recovery found a gap in the offsets of a partition's log.
    #[error(
        "partition {partition}: records from offset {end} up to {found} are missing on this node. Start with \
         `storage.recovery: repair`, which keeps the records after them and fetches these from other replicas"
    )]
    LogDamaged {
        /// The partition whose records are missing.
        partition: PartitionId,
        /// The first missing offset.
        end: Offset,
        /// The offset at which the log continues after the gap.
        found: Offset,
    },
    /// A new checkpoint could not be written.
    #[error(
        "checkpoint: could not be replaced: {error}. Check the disk, then restart: the node needs only the previous \
         checkpoint and the journal, and repairs what is missing of them from other replicas"
    )]
    CheckpointFailed {
        /// The error that the disk operation returned.
        error: DiskError,
    },
    /// The checkpoint could not be read during recovery.
    #[error("checkpoint: could not be read: {error}. Check the disk and its permissions")]
    CheckpointUnread {
        /// The error that the disk operation returned.
        error: DiskError,
    },
    /// The checkpoint has a format version that this release cannot read.
    #[error(
        "checkpoint: written in format {version}, which this release does not read. Start the release that wrote it, \
         or a newer one"
    )]
    CheckpointFormat {
        /// The format version in the file's header.
        version: u32,
    },
    /// A segment has a format version that this release cannot read.
    #[error(
        "{file}: written in format {version}, which this release does not read. Start the release that wrote it, or \
         a newer one"
    )]
    SegmentFormat {
        /// The unreadable segment file.
        file: FileName,
        /// The format version in the file's header.
        version: u32,
    },
}
