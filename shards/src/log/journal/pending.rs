//! Types that track one journal write, called a *chunk*, from its first entry until it is durable. This module does no
//! I/O.

use bytes::{Bytes, BytesMut};

use super::LogPosition;
use super::chunk::EntryPlace;
use crate::log::disk::FileNo;
use crate::time::Instant;

/// The chunk to which entries are being added.
#[derive(Debug)]
pub(super) struct OpenChunk {
    pub sequence: u64,
    /// Position of the chunk's header.
    pub at: LogPosition,
    /// Length of the chunk so far, with its header, in bytes.
    pub len: usize,
    /// Length that the chunk may reach, with its header, in bytes.
    pub len_max: usize,
    pub header: BytesMut,
    /// The buffers to write, in order: the file header (only in a file's first chunk), the chunk header, and the
    /// entries. The chunk header is a placeholder until the chunk is sealed.
    pub parts: Vec<Bytes>,
    pub entries: u32,
    pub last_crc: u32,
    pub last_place: EntryPlace,
    /// Number of zero bytes to write after the chunk.
    pub zeros: usize,
    pub since: Instant,
}

#[derive(Debug)]
pub(super) struct SealedChunk {
    pub sequence: u64,
    pub file: FileNo,
    /// Byte position in `file` at which the disk write begins. For a file's first chunk the position is 0, because the
    /// write includes the file header.
    pub position: u64,
    /// Total size of the entries, in bytes.
    pub bytes: usize,
    pub len: usize,
    pub since: Instant,
    pub state: ChunkState,
}

#[derive(Debug)]
pub(super) enum ChunkState {
    Sealed { parts: Vec<Bytes>, sync: bool },
    Writing { sync: bool },
    Written,
    Syncing,
    Durable,
}
