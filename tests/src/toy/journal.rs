//! The journal of the toy shard, a minimal shard for testing the checkers.
//!
//! The journal is one file of chunks. Chunks are written one at a time, with synchronous writes. A chunk holds:
//! - a header: magic number, sequence number, length and CRC
//! - record batches, each preceded by its partition id

use bytes::{Buf, BufMut, Bytes, BytesMut};
use crc_fast::{CrcAlgorithm, checksum};
use highwater_shards::ids::PartitionId;
use highwater_shards::log::disk::{DiskOp, FileName, FileNo, OpNo, SECTOR};

use super::Bug;

pub(super) const FILE: FileNo = FileNo(1);
pub(super) const FILE_BYTES: u64 = 64 << 20;
pub(super) const MAGIC: u32 = 0x746f_795f;
pub(super) const CHUNK_HEADER: usize = 20;
/// Number of bytes that recovery reads with one disk operation.
pub(super) const WINDOW: u32 = 64 * 1024;

#[derive(Debug, Default)]
pub(super) struct ToyJournal {
    pub(super) ops: u64,
    pub(super) position: u64,
    pub(super) chunk: u64,
    pub(super) ready: bool,
    pub(super) writing: Option<(OpNo, Vec<(PartitionId, u64)>)>,
    pub(super) pending: BytesMut,
    /// End offset of each partition's log once `pending` is durable.
    pub(super) ends: Vec<(PartitionId, u64)>,
    /// Whether `pending` must be flushed now.
    pub(super) urgent: bool,
    pub(super) found: BytesMut,
}

impl ToyJournal {
    pub(super) fn op(&mut self) -> OpNo {
        self.ops += 1;
        OpNo(self.ops)
    }

    pub(super) fn read(&mut self) -> DiskOp {
        let position = self.position + self.found.len() as u64;
        DiskOp::Read { op: self.op(), file: FileName::Journal(FILE), position, len: WINDOW }
    }

    /// Encodes all pending batches as one chunk. The chunk is padded to whole sectors and aligned for direct I/O.
    pub(super) fn seal(&mut self) -> Bytes {
        self.urgent = false;
        let body = std::mem::take(&mut self.pending).freeze();
        let len = (CHUNK_HEADER + body.len()).next_multiple_of(SECTOR);
        let mut buffer = vec![0; len + SECTOR];
        let start = buffer.as_ptr().align_offset(SECTOR);
        let mut chunk = &mut buffer[start..start + len];
        let crc = crc_of(self.chunk, &body);
        chunk.put_u32(MAGIC);
        chunk.put_u64(self.chunk);
        chunk.put_u32(u32::try_from(body.len()).expect("a chunk is small"));
        chunk.put_u32(crc);
        chunk.put_slice(&body);
        self.chunk += 1;
        Bytes::from(buffer).slice(start..start + len)
    }

    /// Parses the next chunk in the bytes that recovery has read.
    pub(super) fn next_chunk(&mut self, bug: Option<Bug>) -> ToyJournalItem {
        let Some(mut header) = self.found.get(..CHUNK_HEADER) else { return ToyJournalItem::Part };
        let sound = header.get_u32() == MAGIC && header.get_u64() == self.chunk;
        let (len, crc) = (header.get_u32() as usize, header.get_u32());
        if !sound || len as u64 > FILE_BYTES {
            return ToyJournalItem::End;
        }
        let whole = (CHUNK_HEADER + len).next_multiple_of(SECTOR);
        if self.found.len() < whole {
            return ToyJournalItem::Part;
        }
        let body = Bytes::copy_from_slice(&self.found[CHUNK_HEADER..CHUNK_HEADER + len]);
        if crc_of(self.chunk, &body) != crc && bug != Some(Bug::RecoversWithoutCrc) {
            return ToyJournalItem::End;
        }
        self.found.advance(whole);
        self.position += whole as u64;
        self.chunk += 1;
        ToyJournalItem::Chunk(body)
    }
}

/// What the journal holds at the position that recovery has reached.
pub(super) enum ToyJournalItem {
    Chunk(Bytes),
    /// An incomplete chunk. More bytes must be read before the chunk can be parsed.
    Part,
    End,
}

fn crc_of(number: u64, body: &[u8]) -> u32 {
    let crc = u32::try_from(checksum(CrcAlgorithm::Crc32Iscsi, body)).expect("a CRC of 32 bits");
    crc ^ number.to_le_bytes()[0] as u32
}
