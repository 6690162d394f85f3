//! Disk operations as data: the operations that the log requests from a driver, and their results.
//!
//! This module is pure. Operations of one shard may complete in any order. Where order matters, the log waits for one
//! operation to complete before it issues the next.
//!
//! A shard stores its files in two places:
//!
//! - `journal-<shard>` holds the shard's checkpoint and its journal (write-ahead log). Journal files are preallocated,
//!   and written in whole sectors with direct I/O.
//! - `partitions` is shared by all shards of the node. It has one folder per partition, which holds the partition's
//!   segments and their indexes. These files grow by buffered writes of any length.
//!
//! ```text
//! journal-<shard>/0000000000000001.journal
//! journal-<shard>/checkpoint
//! partitions/<topic id>-<partition index>/<base offset>-<generation>.log
//! partitions/<topic id>-<partition index>/<base offset>-<generation>.index
//! ```
//!
//! An [adopted](super::adopted) segment is a hard link to a journal file. In its file name, the generation is `j`
//! followed by 8 hex digits.

use std::fmt;

use bytes::Bytes;

use super::room::{ByDisk, DiskRoom};
use crate::ids::{Offset, PartitionId, PartitionIndex, TopicId};

/// Alignment of direct I/O, in bytes: positions and lengths in a journal file are multiples of this.
pub const SECTOR: usize = 4096;

/// Identifies a journal file by its number. Files with higher numbers hold later parts of the journal.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct FileNo(pub u64);

impl fmt::Display for FileNo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}.journal", self.0)
    }
}

impl FileNo {
    /// Parses the name of a journal file, as [`fmt::Display`] formats it.
    pub fn parse(name: &str) -> Option<Self> {
        let digits = name.strip_suffix(".journal")?;
        let well_formed =
            digits.len() == 16 && digits.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        if !well_formed {
            return None;
        }
        u64::from_str_radix(digits, 16).ok().map(Self)
    }
}

/// The bit in `SegmentName::generation` that marks an [adopted](super::adopted) segment, which is a hard link to a
/// write-ahead log file.
///
/// If the bit is set, the other 31 bits are a fingerprint of that file instead of a compaction counter.
pub const ADOPTED: u32 = 1 << 31;

/// Identifies a segment by its partition, its base offset and its compaction generation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct SegmentName {
    /// The partition whose log contains the segment.
    pub partition: PartitionId,
    /// The segment's base offset: the segment holds no record before it.
    pub base: Offset,
    /// Distinguishes segment files that have the same base offset. The meaning depends on the [`ADOPTED`] bit:
    /// - Bit clear: a counter that is 0 for a segment that was never compacted, and grows with each compaction.
    /// - Bit set: the segment is a reused file of the journal (the write-ahead log), and the value identifies that
    ///   file.
    pub generation: u32,
}

impl SegmentName {
    /// Whether the segment is a hard link to a journal file. Such a file is never written.
    pub fn is_adopted(&self) -> bool {
        self.generation >= ADOPTED
    }

    /// Returns the number of times that the segment's records have been compacted.
    pub fn compactions(&self) -> u32 {
        if self.is_adopted() { 0 } else { self.generation }
    }

    /// Parses `stem`, a file name without its suffix, as [`fmt::Display`] formats it.
    pub fn parse(partition: PartitionId, stem: &str) -> Option<Self> {
        let (base, generation) = stem.split_once('-')?;
        let generation = match generation.strip_prefix('j') {
            Some(origin) => u32::from_str_radix(origin, 16).ok()?,
            None if generation.len() == 6 => generation.parse().ok()?,
            None => return None,
        };
        let name = Self { partition, base: Offset(base.parse().ok()?), generation };
        (name.to_string() == stem).then_some(name)
    }
}

impl fmt::Display for SegmentName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_adopted() {
            return write!(f, "{:020}-j{:08x}", self.base.0, self.generation);
        }
        write!(f, "{:020}-{:06}", self.base.0, self.generation)
    }
}

/// The bit of a partition index that names the folder for records that were set aside. No partition has it.
pub(crate) const ASIDE: u32 = 1 << 31;

/// The name of a partition's folder, displayed as `<topic id>-<partition index>`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct FolderName(pub PartitionId);

impl FolderName {
    /// Parses the name of a partition's folder, as [`fmt::Display`] formats it.
    pub fn parse(name: &str) -> Option<Self> {
        let (topic, index) = name.rsplit_once('-')?;
        let index = index.parse().ok()?;
        let groups: Vec<&str> = topic.split('-').collect();
        let lens: Vec<usize> = groups.iter().map(|g| g.len()).collect();
        if lens != [8, 4, 4, 4, 12] {
            return None;
        }
        let topic = TopicId(u128::from_str_radix(&groups.concat(), 16).ok()?);
        let folder = Self(PartitionId { topic, index: PartitionIndex(index) });
        (folder.to_string() == name).then_some(folder)
    }
}

impl fmt::Display for FolderName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PartitionId { topic, index: PartitionIndex(index) } = self.0;
        write!(f, "{topic}-{}{}", index & !ASIDE, if index & ASIDE == 0 { "" } else { ".set-aside" })
    }
}

/// Identifies any file of a shard's log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum FileName {
    /// A preallocated file of the shard's journal.
    Journal(FileNo),
    /// The shard's checkpoint, which is only ever replaced as a whole.
    Checkpoint,
    /// A segment's `.log` file, which holds its batches.
    Segment(SegmentName),
    /// A segment's `.index` file, which holds its sparse offset and timestamp index.
    Index(SegmentName),
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Journal(file) => write!(f, "{file}"),
            Self::Checkpoint => f.write_str("checkpoint"),
            Self::Segment(name) => write!(f, "{}/{name}.log", FolderName(name.partition)),
            Self::Index(name) => write!(f, "{}/{name}.index", FolderName(name.partition)),
        }
    }
}

/// Identifies a disk operation. The log assigns the number, and the completion event echoes it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct OpNo(pub u64);

/// Who waits for a [`DiskOp`]. The operation's number carries it, so that a driver can choose how and when to run it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DiskPurpose {
    /// The log's own work: recovery, moves, truncation and checkpoints.
    Background = 0,
    /// The scrubber, repairs and compaction, for which nobody waits. They see the disk and not a cached copy.
    Check = 1,
    /// A replica that catches up or repairs itself. It reads each batch once.
    Replica = 2,
    /// A consumer. Others may read the same batches soon.
    Consumer = 3,
}

impl OpNo {
    /// Position of the two bits that hold the purpose. The bit above them marks the journal's operations.
    const PURPOSE_AT: u32 = 61;

    pub(crate) fn with_purpose(self, purpose: DiskPurpose) -> Self {
        assert!(self.0 >> Self::PURPOSE_AT == 0, "the number leaves room for a purpose");
        Self(self.0 | (purpose as u64) << Self::PURPOSE_AT)
    }

    pub(crate) fn purpose(self) -> DiskPurpose {
        match self.0 >> Self::PURPOSE_AT {
            1 => DiskPurpose::Check,
            2 => DiskPurpose::Replica,
            3 => DiskPurpose::Consumer,
            _ => DiskPurpose::Background,
        }
    }
}

/// A disk operation that the log requests. It completes with exactly one [`DiskEvent`] that carries its number.
#[derive(Clone, Debug)]
pub enum DiskOp {
    /// Lists the numbers and sizes of the journal files. Also deletes half-created files, which are recognized by their
    /// suffix.
    List {
        /// Identifies the operation in its completion event.
        op: OpNo,
    },
    /// Creates a journal file of `size` bytes, allocates its blocks and fills them with zeros. When
    /// [`DiskEvent::Prepared`] arrives, the file and its name are durable. An existing file of that number is replaced
    /// atomically. The zeros are written piece by piece, so that other operations can run in between.
    Prepare {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// The journal file to create.
        file: FileNo,
        /// Size of the new file, in bytes.
        size: u64,
    },
    /// Creates a journal file like [`DiskOp::Prepare`], but does not zero-fill the allocated blocks. The file is ready
    /// much sooner, but small writes to its unwritten blocks take longer.
    Allocate {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// The journal file to create.
        file: FileNo,
        /// Size of the new file, in bytes.
        size: u64,
    },
    /// Hard-links a full journal file into a partition's folder, as a segment. The folder must exist. The caller must
    /// not write to the file while the link exists. The link is not yet durable when [`DiskEvent::Done`] arrives.
    Link {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// The journal file to link.
        file: FileNo,
        /// The segment name under which the file is linked. Its `generation` must have the `ADOPTED` bit set.
        segment: SegmentName,
    },
    /// Moves a segment file that `Link` created back into the journal's folder, for recycling.
    ///
    /// The journal must have removed its own link first. Fails with [`DiskError::NotReusable`] if the file still has
    /// another hard link, or has the wrong size.
    ///
    /// The rename is not yet durable when [`DiskEvent::Done`] arrives. After a crash, the file may have the old name,
    /// the new name, or both.
    Return {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// The segment file to move. The segment must no longer be part of the partition's log.
        segment: SegmentName,
        /// The journal file name to move the file to. This is the file's original number, which must not be in use.
        to: FileNo,
        /// Size that the file must have, in bytes.
        size: u64,
    },
    /// Renames a journal file that is no longer needed, so that it can be reused under a new number. Its bytes stay as
    /// they are. When [`DiskEvent::Prepared`] arrives, the new name is durable. The number `to` must not be in use yet.
    /// Fails with [`DiskError::NotReusable`] if the file has another hard link.
    Recycle {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// The file's current number.
        from: FileNo,
        /// The number that the journal file is renamed to. Journal files are named by number.
        to: FileNo,
    },
    /// Writes the concatenation of `parts` into a journal file at `position`. The parts must be adjacent slices of one
    /// memory range. The range's address and length must be multiples of [`SECTOR`].
    ///
    /// If `sync` is set, this write is durable when [`DiskEvent::Written`] arrives. `sync` guarantees nothing about
    /// earlier writes.
    ///
    /// If the disk is full, the write completes with [`DiskEvent::Unwritten`]. This can happen even in a preallocated
    /// file, because a copy-on-write file system needs free space to overwrite blocks.
    Write {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// The journal file to write to.
        file: FileNo,
        /// Byte position in the file, a multiple of [`SECTOR`].
        position: u64,
        /// The buffers to write, in order.
        parts: Vec<Bytes>,
        /// Whether the write must be durable before it completes.
        sync: bool,
    },
    /// Writes `parts` consecutively into a segment or an index at `position`, through the page cache.
    ///
    /// - There are at most [`PUT_PARTS_MAX`] parts, and they need no alignment.
    /// - The file and its folder are created if they are missing.
    /// - If `position` lies past the end of the file, zeros fill the gap.
    /// - When [`DiskEvent::Written`] arrives, neither the bytes nor the file's name are durable yet.
    Put {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// The segment or index to write to.
        file: FileName,
        /// Byte position in the file at which the write begins.
        position: u64,
        /// The buffers to write, in order.
        parts: Vec<Bytes>,
    },
    /// Makes `file` durable, including its length but not its directory entry. The sync covers only the writes that
    /// completed before it was issued.
    Sync {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// The file to make durable.
        file: FileName,
    },
    /// Syncs the partition's folder, which makes the folder and its directory entries durable.
    SyncFolder {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// The partition whose folder is made durable.
        partition: PartitionId,
    },
    /// Reads `len` bytes starting at `position`, or fewer if the file
    /// ends earlier. Neither `position` nor `len` needs to be aligned.
    Read {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// The file to read from.
        file: FileName,
        /// Byte position in the file at which the read begins.
        position: u64,
        /// Maximum number of bytes to read.
        len: u32,
    },
    /// Atomically replaces the checkpoint with a file that consists of `parts`. The new file is durable when
    /// [`DiskEvent::Done`] arrives.
    Replace {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// The checkpoint file to replace.
        file: FileName,
        /// The whole new content of the file, as consecutive buffers.
        parts: Vec<Bytes>,
    },
    /// Reads a whole file that was written by [`DiskOp::Replace`]. If the file does not exist, the result in
    /// [`DiskEvent::Loaded`] is `Ok(None)`.
    Load {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// The file to read.
        file: FileName,
    },
    /// Truncates a segment or an index to `len` bytes. A missing or shorter file is left as it is. The completion event
    /// is [`DiskEvent::Done`].
    Cut {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// The segment or index to truncate.
        file: FileName,
        /// Number of bytes to keep.
        len: u64,
    },
    /// Deletes a file; a missing file is not an error. Until the folder is synced, the file may reappear after a crash.
    /// Operations in progress on the file continue. The completion event is [`DiskEvent::Done`].
    Remove {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// The file to delete.
        file: FileName,
    },
    /// Deletes a partition's folder with everything in it. As with [`DiskOp::Remove`], a missing folder is not an
    /// error, operations in progress continue, and a crash may undo the deletion.
    RemoveFolder {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// The partition whose folder is deleted.
        partition: PartitionId,
    },
    /// Lists the segments and indexes in the partition's folder, with their sizes. Deletes files with any other name.
    /// The list is empty if the folder does not exist.
    ListFolder {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// The partition whose folder is listed.
        partition: PartitionId,
    },
    /// Lists the partitions that have a folder on this node, whichever shard owns them.
    ListFolders {
        /// Identifies the operation in its completion event.
        op: OpNo,
    },
    /// Asks how many names the file of a segment has, and how large it is.
    CountLinks {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// One of the file's names.
        segment: SegmentName,
    },
    /// Asks how many bytes are free on the disks of the journal and of the partitions.
    MeasureSpace {
        /// Identifies the operation in its completion event.
        op: OpNo,
        /// Has a disk tried by creating files of this total size, which are removed again.
        trial_bytes: ByDisk<Option<u64>>,
    },
}

/// The bulk that a disk is given at a time beside small durable appends, until a better figure is known.
pub(crate) const DISK_WINDOW_BYTES: usize = 256 * 1024;

/// Maximum number of parts in one [`DiskOp::Put`]: the limit of one vectored write.
pub const PUT_PARTS_MAX: usize = 1024;

/// The result of a [`DiskOp`].
#[derive(Clone, Debug)]
pub enum DiskEvent {
    /// The result of [`DiskOp::List`].
    Listed {
        /// The number of the completed operation.
        op: OpNo,
        /// Each journal file with its size in bytes, in any order.
        result: Result<Vec<(FileNo, u64)>, DiskError>,
    },
    /// The result of [`DiskOp::List`] if at least one journal file has more than one hard link.
    ListedWithLinks {
        /// The number of the completed operation.
        op: OpNo,
        /// Each journal file with its size in bytes, in any order.
        files: Vec<(FileNo, u64)>,
        /// The journal files that have more than one hard link.
        linked: Vec<FileNo>,
    },
    /// The result of [`DiskOp::Prepare`], [`DiskOp::Allocate`] or [`DiskOp::Recycle`].
    Prepared {
        /// The number of the completed operation.
        op: OpNo,
        /// `Ok` means that the journal file is durable under its new name.
        result: Result<(), DiskError>,
    },
    /// The result of [`DiskOp::Write`] or [`DiskOp::Put`].
    Written {
        /// The number of the completed operation.
        op: OpNo,
        /// `Ok` means that all bytes were written. Only a write with `sync` is also known to be durable.
        result: Result<(), DiskError>,
    },
    /// A [`DiskOp::Write`] failed because the disk is full. Some of its bytes may have reached the file, and may even
    /// be durable. The event hands back `parts`, so that the write can be retried.
    Unwritten {
        /// The number of the completed operation.
        op: OpNo,
        /// The buffers of the failed write, returned for a retry.
        parts: Vec<Bytes>,
    },
    /// The result of [`DiskOp::Sync`] or [`DiskOp::SyncFolder`].
    Synced {
        /// The number of the completed operation.
        op: OpNo,
        /// `Ok` means that the file's completed writes, or the folder's entries, are durable.
        result: Result<(), DiskError>,
    },
    /// The result of [`DiskOp::Read`].
    Read {
        /// The number of the completed operation.
        op: OpNo,
        /// The bytes that were read: fewer than requested if the file ends earlier.
        result: Result<Bytes, DiskError>,
    },
    /// The result of [`DiskOp::Load`].
    Loaded {
        /// The number of the completed operation.
        op: OpNo,
        /// The file's whole content, or `None` if the file does not exist.
        result: Result<Option<Bytes>, DiskError>,
    },
    /// The result of an operation that replaces, truncates, links, renames or removes a file, or removes a folder.
    Done {
        /// The number of the completed operation.
        op: OpNo,
        /// `Ok` means that the change was made. Only `DiskOp::Replace` also guarantees that the change is durable.
        result: Result<(), DiskError>,
    },
    /// The result of [`DiskOp::ListFolder`].
    FolderListed {
        /// The number of the completed operation.
        op: OpNo,
        /// Each segment and index in the folder, with its size in bytes.
        result: Result<Vec<(FileName, u64)>, DiskError>,
    },
    /// The result of [`DiskOp::ListFolders`].
    FoldersListed {
        /// The number of the completed operation.
        op: OpNo,
        /// The partitions that have a folder on this node.
        result: Result<Vec<PartitionId>, DiskError>,
    },
    /// The result of [`DiskOp::CountLinks`].
    LinksCounted {
        /// The number of the completed operation.
        op: OpNo,
        /// The number of the file's names, and its size in bytes.
        result: Result<(u64, u64), DiskError>,
    },
    /// The result of [`DiskOp::MeasureSpace`].
    SpaceMeasured {
        /// The number of the completed operation.
        op: OpNo,
        /// The room on each disk.
        result: Result<ByDisk<DiskRoom>, DiskError>,
    },
}

impl DiskEvent {
    /// Builds the completion event for a [`DiskOp::List`]. `files` are all journal files found, and `linked` are the
    /// files with more than one hard link.
    pub fn listed(op: OpNo, files: Vec<(FileNo, u64)>, linked: Vec<FileNo>) -> Self {
        if linked.is_empty() {
            Self::Listed { op, result: Ok(files) }
        } else {
            Self::ListedWithLinks { op, files, linked }
        }
    }

    /// Whether the operation has failed for lack of bytes, quota or inodes.
    pub(super) fn is_refusal(&self) -> bool {
        match self {
            Self::Unwritten { .. } => true,
            Self::Prepared { result, .. }
            | Self::Written { result, .. }
            | Self::Synced { result, .. }
            | Self::Done { result, .. } => *result == Err(DiskError::NoSpace),
            _ => false,
        }
    }

    /// Returns the number of the completed operation.
    pub fn op(&self) -> OpNo {
        match self {
            Self::Listed { op, .. }
            | Self::ListedWithLinks { op, .. }
            | Self::Prepared { op, .. }
            | Self::Written { op, .. }
            | Self::Unwritten { op, .. }
            | Self::Synced { op, .. }
            | Self::Read { op, .. }
            | Self::Loaded { op, .. }
            | Self::Done { op, .. }
            | Self::FolderListed { op, .. }
            | Self::FoldersListed { op, .. }
            | Self::LinksCounted { op, .. }
            | Self::SpaceMeasured { op, .. } => *op,
        }
    }
}

/// Why a disk operation failed. After a failed write or sync, it is unknown which of the file's
/// unsynced bytes are on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DiskError {
    /// The device is full, or a disk quota is exceeded.
    #[error("no space left on the device, or over quota")]
    NoSpace,
    /// The file does not exist.
    #[error("there is no such file")]
    Missing,
    /// The file cannot be reused as a journal file, and was left unchanged.
    #[error("the file has a second name or another size")]
    NotReusable,
    /// Any other I/O error, with its `errno`.
    #[error("{}", std::io::Error::from_raw_os_error(*.0))]
    Io(i32),
}

impl DiskError {
    /// Whether a read failed because the bytes are damaged: `EIO`, `EBADMSG` or `EUCLEAN`.
    pub(super) fn is_corruption(self) -> bool {
        matches!(self, Self::Io(5 | 74 | 117))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_read_as_they_are_written() {
        let partition = PartitionId { topic: TopicId(0xdead << 90 | 7), index: PartitionIndex(12) };
        let folder = FolderName(partition);
        assert_eq!(FolderName::parse(&folder.to_string()), Some(folder));
        assert_eq!(FolderName::parse("x"), None);
        assert_eq!(FolderName::parse(&format!("{folder}0x")), None);
        assert_eq!(FolderName::parse(&folder.to_string().replace("-12", "-012")), None);
        let name = SegmentName { partition, base: Offset(77), generation: 3 };
        assert_eq!(name.to_string(), "00000000000000000077-000003");
        assert_eq!(SegmentName::parse(partition, &name.to_string()), Some(name));
        assert_eq!(SegmentName::parse(partition, "77-3"), None);
        assert_eq!(FileNo::parse(&FileNo(0xab).to_string()), Some(FileNo(0xab)));
    }
}
