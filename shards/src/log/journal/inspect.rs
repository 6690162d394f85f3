//! Parses journal file headers for inspection tools. This module does no I/O.
//!
//! To list a journal's entries, a tool runs recovery with a [`super::Journal`] and reads the replay events.

use super::chunk::{BadFileHeader, FILE_MAGIC, FileHeader};
use crate::ids::ShardId;
use crate::log::disk::FileNo;

/// The magic bytes at the start of a journal file. A preallocated file lacks them until its first write.
pub const JOURNAL_MAGIC: [u8; 4] = FILE_MAGIC.to_be_bytes();

/// Header of a journal file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct JournalFile {
    /// The shard that wrote the file.
    pub shard: ShardId,
    /// The journal's id, chosen at random when the journal was created.
    pub journal: u64,
    /// The file number stored in the file's header. If it differs from the number in the file name, the file was
    /// recycled and holds only stale data.
    pub file: FileNo,
    /// The oldest journal file that crash recovery needed when this file was started.
    pub oldest: FileNo,
    /// Sequence number of the file's first chunk.
    pub first: u64,
}

/// Why the first sector of a file is not a journal file header.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BadJournalFile {
    /// The sector is all zeros, as in a preallocated file that was never written to.
    #[error("nothing was written to the file yet")]
    Empty,
    /// The header is corrupt, or the file is not a journal file.
    #[error("the header is damaged, or this is not a journal file")]
    Damaged,
    /// The file has the given format version, which this release cannot read.
    #[error(
        "written in format {0}, which this release does not read; use the release that wrote it or a newer one"
    )]
    Version(u32),
}

impl JournalFile {
    /// Parses `sector`, the first sector of a journal file.
    pub fn parse(sector: &[u8]) -> Result<Self, BadJournalFile> {
        if sector.iter().all(|&byte| byte == 0) {
            return Err(BadJournalFile::Empty);
        }
        match FileHeader::parse(sector) {
            Ok(FileHeader { shard, journal, file, oldest, first, .. }) => {
                Ok(Self { shard, journal, file, oldest, first })
            }
            Err(BadFileHeader::Damaged) => Err(BadJournalFile::Damaged),
            Err(BadFileHeader::Version(version)) => Err(BadJournalFile::Version(version)),
        }
    }
}
