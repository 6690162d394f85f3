//! Lets a driver check the batches of a read on the thread that has read them, so that the shard never touches their
//! records. This module does no I/O.
//!
//! The driver reports the result with [`super::storage::Storage::on_read_checked`]. The shard checks what is not
//! reported, and in any case the headers by which it finds the batches.

use super::disk::{DiskPurpose, FileName, OpNo, SegmentName};
use super::journal::chunk::{CHUNK_HEADER_BYTES, ChunkHeader, sound_entries_len};
use super::segment::format::Seed;
use super::segment::scan::{FrameCheckLevel, ScanResult, Scanner};

/// Returns the segment of a read whose batches the shard would check before it serves them.
pub fn segment_to_check(op: OpNo, file: FileName) -> Option<SegmentName> {
    match (file, op.purpose()) {
        (FileName::Segment(name), DiskPurpose::Consumer | DiskPurpose::Replica) => Some(name),
        _ => None,
    }
}

/// Returns the length of the front of `bytes` in which each batch of the segment is whole and has passed its CRC.
pub fn checked_len(name: SegmentName, bytes: &[u8]) -> usize {
    if !name.is_adopted() {
        let mut scanner =
            Scanner::new(Seed::of_segment(&name), FrameCheckLevel::All, bytes, 0, bytes.len() as u64);
        while let ScanResult::Frame(_) = scanner.scan() {}
        return usize::try_from(scanner.position()).expect("a position within a buffer");
    }
    if ChunkHeader::parse(bytes).is_none() {
        return sound_entries_len(name.partition, bytes);
    }
    let mut at = 0;
    while let Some(header) = ChunkHeader::parse(&bytes[at..])
        && let Some(chunk) = bytes[at..].get(..header.len())
        && let payload = &chunk[CHUNK_HEADER_BYTES..][..header.payload_len as usize]
        && sound_entries_len(name.partition, payload) == payload.len()
    {
        at += chunk.len();
    }
    at
}
