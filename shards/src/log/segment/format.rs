//! The on-disk format of a segment: its header, and the frame header in front of each batch.
//!
//! This module does no I/O. All numbers are big-endian. A segment file consists of a header and then a sequence of
//! frames, without padding. Each frame holds one batch. `scan.rs` reads the frames.
//!
//! The segment header has this layout:
//!
//! | at | bytes | field |
//! |---:|---:|---|
//! | 0 | 4 | magic `HWSG` |
//! | 4 | 4 | CRC-32C of the header with this field zero |
//! | 8 | 4 | version of the format of header and frames |
//! | 12 | 4 | partition index |
//! | 16 | 16 | topic id |
//! | 32 | 8 | base offset |
//! | 40 | 4 | generation |
//! | 44 | 4 | zero |
//! | 48 | 8 | when the segment's first batch was appended, in ms since the Unix epoch |
//! | 56 | 8 | zero |
//!
//! An index file (`index.rs`) begins with the same header, but with a different magic and a timestamp of zero.
//!
//! A frame has this layout:
//!
//! | at | bytes | field |
//! |---:|---:|---|
//! | 0 | 4 | CRC-32C of the segment's [`Seed`], the length below and the batch's header of 61 bytes |
//! | 4 | 4 | length of the batch, in bytes |
//! | 8 | | the batch as it is stored, with its base offset and leader epoch |
//!
//! The frame's CRC covers the whole batch header, so a reader that looks for an offset can trust the headers and skip
//! the records. The batch's own CRC covers everything after the batch's first 21 bytes. Together the two CRCs cover
//! every bit.
//!
//! The CRC seed is derived from the segment's name: its partition, base offset and compaction generation. A frame from
//! any other segment, or from another generation of the same segment, therefore fails its CRC.

use bytes::BufMut;

use crate::batch::HEADER_BYTES;
use crate::ids::{Offset, PartitionId, PartitionIndex, TopicId};
use crate::log::disk::SegmentName;

/// Length of the header of a segment, in bytes. The first frame follows it.
pub const SEGMENT_HEADER_BYTES: usize = 64;
/// Length of the frame header in front of each batch, in bytes.
pub const FRAME_HEADER_BYTES: usize = 8;
/// Combined length of the frame header and the batch header that begin each frame, in bytes.
pub const FRAME_PREFIX_BYTES: usize = FRAME_HEADER_BYTES + HEADER_BYTES;
/// The first bytes of a segment file.
pub const SEGMENT_MAGIC: [u8; 4] = *b"HWSG";

const VERSION: u32 = 1;
/// The byte range of the segment header that holds the partition, base offset and generation.
const NAME_AT: std::ops::Range<usize> = 12..44;

/// The initial CRC value for all frames of one segment, or for all entries of one index file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Seed(u32);

impl Seed {
    /// Derives the CRC seed of a segment's frames from the segment's name.
    pub fn of_segment(name: &SegmentName) -> Self {
        Self::of(SEGMENT_MAGIC, name)
    }

    pub(super) fn of(magic: [u8; 4], name: &SegmentName) -> Self {
        let header = unsealed(magic, name, 0);
        let mut named = [0; 4 + NAME_AT.end - NAME_AT.start];
        named[..4].copy_from_slice(&magic);
        named[4..].copy_from_slice(&header[NAME_AT]);
        Self(crc_fast::crc32_iscsi(&named))
    }

    pub(super) fn to_bytes(self) -> [u8; 4] {
        self.0.to_be_bytes()
    }
}

/// The header at the start of a segment file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentHeader {
    /// The segment's partition, base offset and generation, which must match the file's path.
    pub name: SegmentName,
    /// When the first batch was appended, in ms since the Unix epoch.
    pub begun_ms: i64,
}

/// The reason why the header of a segment file or an index file was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BadHeader {
    /// The file is shorter than [`SEGMENT_HEADER_BYTES`].
    #[error("the file is shorter than its header")]
    Short,
    /// The file does not begin with the magic number of its file type.
    #[error("the file does not begin with the magic number of its type")]
    Magic,
    /// The header fails its CRC.
    #[error("the header is damaged: its CRC is wrong")]
    Crc,
    /// The file has the given format version, which this release cannot read.
    #[error(
        "written in format {0}, which this release does not read; use the release that wrote it or a newer one"
    )]
    Version(u32),
    /// The base offset is negative, or a reserved field is not zero.
    #[error("the header has an invalid value")]
    Value,
    /// The header is valid but names a different segment.
    #[error("the header is that of another file")]
    OtherFile,
}

impl SegmentHeader {
    /// Encodes the header, including its CRC.
    pub fn to_bytes(&self) -> [u8; SEGMENT_HEADER_BYTES] {
        put(SEGMENT_MAGIC, &self.name, self.begun_ms)
    }

    /// Parses the header at the start of `bytes`.
    pub fn parse(bytes: &[u8]) -> Result<Self, BadHeader> {
        let (name, begun_ms) = parse(SEGMENT_MAGIC, bytes)?;
        Ok(Self { name, begun_ms })
    }

    /// Parses the header at the start of `bytes`, and checks that it belongs to the segment `name`.
    pub fn parse_of(name: &SegmentName, bytes: &[u8]) -> Result<Self, BadHeader> {
        let header = Self::parse(bytes)?;
        if header.name == *name { Ok(header) } else { Err(BadHeader::OtherFile) }
    }

    /// Whether `bytes` begin with the header of a file that was begun before this one, or is too damaged to show that it
    /// was not.
    pub(in crate::log) fn succeeds(&self, bytes: &[u8]) -> bool {
        let Some(other) = bytes.first_chunk::<SEGMENT_HEADER_BYTES>() else { return false };
        let begun_ms = i64::from_be_bytes(field(other, 48));
        let is_own = begun_ms == self.begun_ms || other[4..8] == self.to_bytes()[4..8];
        !is_own && (begun_ms < self.begun_ms || Self::parse(other).is_err())
    }
}

/// Returns the frame header for `batch`, which is one whole stored batch.
pub fn frame_header(seed: Seed, batch: &[u8]) -> [u8; FRAME_HEADER_BYTES] {
    let header = batch.first_chunk().expect("a batch is at least its header");
    let len = u32::try_from(batch.len()).expect("the length of a batch fits 31 bits");
    let mut out = [0; FRAME_HEADER_BYTES];
    out[..4].copy_from_slice(&frame_crc(seed, len, header).to_be_bytes());
    out[4..].copy_from_slice(&len.to_be_bytes());
    out
}

/// Appends the result of [`frame_header`] to `out`.
pub fn put_frame_header(out: &mut impl BufMut, seed: Seed, batch: &[u8]) {
    out.put_slice(&frame_header(seed, batch));
}

pub(super) fn frame_crc(seed: Seed, len: u32, header: &[u8; HEADER_BYTES]) -> u32 {
    let mut covered = [0; 8 + HEADER_BYTES];
    covered[..4].copy_from_slice(&seed.to_bytes());
    covered[4..8].copy_from_slice(&len.to_be_bytes());
    covered[8..].copy_from_slice(header);
    crc_fast::crc32_iscsi(&covered)
}

/// Returns a header whose CRC field is still zero.
fn unsealed(magic: [u8; 4], name: &SegmentName, begun_ms: i64) -> [u8; SEGMENT_HEADER_BYTES] {
    let mut h = [0; SEGMENT_HEADER_BYTES];
    h[..4].copy_from_slice(&magic);
    h[8..12].copy_from_slice(&VERSION.to_be_bytes());
    h[12..16].copy_from_slice(&name.partition.index.0.to_be_bytes());
    h[16..32].copy_from_slice(&name.partition.topic.to_bytes());
    h[32..40].copy_from_slice(&name.base.0.to_be_bytes());
    h[40..44].copy_from_slice(&name.generation.to_be_bytes());
    h[48..56].copy_from_slice(&begun_ms.to_be_bytes());
    h
}

pub(in crate::log) fn put(magic: [u8; 4], name: &SegmentName, begun_ms: i64) -> [u8; SEGMENT_HEADER_BYTES] {
    let mut h = unsealed(magic, name, begun_ms);
    let crc = crc_fast::crc32_iscsi(&h);
    h[4..8].copy_from_slice(&crc.to_be_bytes());
    h
}

/// Parses the header of a segment file or an index file. Returns the segment's name and the header's timestamp.
pub(in crate::log) fn parse(magic: [u8; 4], bytes: &[u8]) -> Result<(SegmentName, i64), BadHeader> {
    let mut h: [u8; SEGMENT_HEADER_BYTES] = *bytes.first_chunk().ok_or(BadHeader::Short)?;
    if h[..4] != magic {
        return Err(BadHeader::Magic);
    }
    let stored = u32::from_be_bytes(field(&h, 4));
    h[4..8].fill(0);
    if stored != crc_fast::crc32_iscsi(&h) {
        return Err(BadHeader::Crc);
    }
    let version = u32::from_be_bytes(field(&h, 8));
    if version != VERSION {
        return Err(BadHeader::Version(version));
    }
    let partition = PartitionId {
        topic: TopicId::from_bytes(field(&h, 16)),
        index: PartitionIndex(u32::from_be_bytes(field(&h, 12))),
    };
    let base = Offset::from_wire(i64::from_be_bytes(field(&h, 32))).ok_or(BadHeader::Value)?;
    if field(&h, 44) != [0; 4] || field(&h, 56) != [0; 8] {
        return Err(BadHeader::Value);
    }
    let name = SegmentName { partition, base, generation: u32::from_be_bytes(field(&h, 40)) };
    Ok((name, i64::from_be_bytes(field(&h, 48))))
}

fn field<const N: usize>(header: &[u8; SEGMENT_HEADER_BYTES], at: usize) -> [u8; N] {
    header[at..at + N].try_into().expect("the fields lie within the header")
}
