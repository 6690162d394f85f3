//! What a measurement of a shard's disks asks and finds.

/// The files that a trial creates: as many inodes as a checkpoint and the new segments of several logs need at once.
pub const TRIAL_FILES: usize = 16;

/// A value for each of the two places where a shard writes. They can be on one disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct ByDisk<T> {
    /// The value for the disk of the shard's journal and checkpoint.
    pub journal: T,
    /// The value for the disk of the segments.
    pub partitions: T,
}

impl<T> ByDisk<T> {
    /// Pairs two values.
    pub fn new(journal: T, partitions: T) -> Self {
        Self { journal, partitions }
    }

    /// Converts both values.
    pub fn map<U>(self, mut convert: impl FnMut(T) -> U) -> ByDisk<U> {
        ByDisk::new(convert(self.journal), convert(self.partitions))
    }
}

/// The room on one disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct DiskRoom {
    /// The free space that the file system reports or, with a `shortage`, the bytes that a trial got.
    pub free_bytes: u64,
    /// Why the disk has refused a trial.
    pub shortage: Option<Shortage>,
}

impl DiskRoom {
    /// Returns the room of a disk that has refused nothing.
    pub fn reported(free_bytes: u64) -> Self {
        Self { free_bytes, shortage: None }
    }

    /// Returns the room of a disk that has refused a trial after `free_bytes`.
    pub fn refused(free_bytes: u64, shortage: Shortage) -> Self {
        Self { free_bytes, shortage: Some(shortage) }
    }
}

/// What has run out on a disk that refuses writes. Nodes send this to each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, thiserror::Error)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize), serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum Shortage {
    /// The file system's blocks.
    #[error("the disk has run out of bytes")]
    Bytes,
    /// A quota of bytes or of files.
    #[error("a disk quota has run out")]
    Quota,
    /// The file system's inodes.
    #[error("the disk has run out of inodes")]
    Inodes,
}

impl Shortage {
    /// Says what an operator can do, other than deleting records.
    pub fn remedy(self) -> &'static str {
        match self {
            Self::Bytes => "enlarge the disk",
            Self::Quota => "raise the quota",
            Self::Inodes => "remove files outside the data directory",
        }
    }
}
