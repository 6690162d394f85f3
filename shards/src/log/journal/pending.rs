//! The states that a chunk passes through from its first entry to its flush. The writer owns these types, which do no
//! I/O.

use bytes::{Bytes, BytesMut};

use super::LogPosition;
use crate::log::disk::FileNo;
use crate::time::Instant;

/// The chunk to which entries are being added.
#[derive(Debug)]
pub(super) struct Open {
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
    /// Number of zero bytes to write after the chunk.
    pub zeros: usize,
    pub since: Instant,
}

#[derive(Debug)]
pub(super) struct Chunk {
    pub sequence: u64,
    pub file: FileNo,
    /// Position at which the write begins. This is the position of the chunk, or 0 for a file's first chunk, which is
    /// written together with the file's header.
    pub position: u64,
    /// Total size of the entries, in bytes.
    pub bytes: usize,
    pub len: usize,
    pub since: Instant,
    pub state: State,
}

#[derive(Debug)]
pub(super) enum State {
    Sealed { parts: Vec<Bytes>, sync: bool },
    Writing { sync: bool },
    Written,
    Syncing,
    Durable,
}
