//! Tracks the index file of a log's active segment, and the entries not yet written to it. This module does no I/O.

use bytes::{BufMut, Bytes, BytesMut};

use crate::log::disk::{DiskOp, FileName, OpNo, SegmentName};
use crate::log::segment::index::{
    INDEX_ENTRY_BYTES, INDEX_HEADER_BYTES, IndexBuilder, IndexEntry, IndexSeed, index_header,
};

/// In-memory state of the active segment's index file.
#[derive(Clone, Debug, Default)]
pub(super) struct GrowingIndex {
    pub builder: IndexBuilder,
    /// Length of the index file; 0 if there is no file.
    pub bytes: u64,
    /// Entries that are not written to the file yet.
    pub pending: Vec<IndexEntry>,
}

/// Bytes to write to a file at `position`.
#[derive(Debug)]
pub(super) struct FilePut {
    pub file: FileName,
    pub position: u64,
    pub parts: Vec<Bytes>,
}

impl FilePut {
    pub fn into_op(self, op: OpNo) -> DiskOp {
        DiskOp::Put { op, file: self.file, position: self.position, parts: self.parts }
    }
}

/// Drains the pending index entries and returns a write that appends them to the index file. Returns `None` if no
/// entries are pending.
pub(super) fn put_index(index: &mut GrowingIndex, name: SegmentName) -> Option<FilePut> {
    if index.pending.is_empty() {
        return None;
    }
    let mut out = BytesMut::with_capacity(INDEX_HEADER_BYTES + index.pending.len() * INDEX_ENTRY_BYTES);
    let position = index.bytes;
    if position == 0 {
        out.put_slice(&index_header(&name));
    }
    let seed = IndexSeed::of(&name);
    for entry in index.pending.drain(..) {
        entry.put(&mut out, seed);
    }
    index.bytes = position + out.len() as u64;
    Some(FilePut { file: FileName::Index(name), position, parts: vec![out.freeze()] })
}
