//! The index of an *adopted* segment, which is a write-ahead log (journal) file that also serves as a segment. This
//! module does no I/O.
//!
//! Readers expect the segment format, so they get a *view*: a virtual segment file built from the journal file. The
//! index, called a *layout*, maps ranges of the view to ranges of the journal file. Each mapped range is an *extent*,
//! and takes one disk read.
//!
//! The layout is stored as the segment's `.index` file, which is never synced. If the file is missing or damaged, a
//! scan of the segment rebuilds it. All numbers are big-endian.
//!
//! | bytes | field |
//! |---:|---|
//! | 64 | a segment's header with the magic `HWLY` |
//! | 48 each | the extents |
//! | 4 | CRC-32C of everything before |
//!
//! An extent consists of six 8-byte numbers:
//! - the base offset, end offset and max timestamp of its records;
//! - its end position in the view;
//! - its start and end position in the journal file.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::ids::Offset;
use crate::log::disk::SegmentName;
use crate::log::segment::SegmentMeta;
use crate::log::segment::format::{self, FRAME_HEADER_BYTES, SEGMENT_HEADER_BYTES, SegmentHeader};
use crate::log::segment::index::{IndexBuilder, IndexSeed, NO_TIMESTAMP, index_header};
use crate::log::segment::scan::FIRST_FRAME;

const MAGIC: [u8; 4] = *b"HWLY";
const EXTENT_BYTES: usize = 48;
/// Maximum length of one disk read, in bytes.
pub(super) const READ_BYTES_MAX: u64 = 1 << 30;

/// Consecutive journal chunks that are fetched with one disk read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ChunkExtent {
    pub offsets: Range<Offset>,
    pub max_timestamp_ms: i64,
    pub in_view: Range<u64>,
    pub in_file: Range<u64>,
}

/// Maps a segment's offsets to byte ranges of the journal file that stores its batches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    pub(super) header: SegmentHeader,
    /// The extents. Together they cover every batch of the segment, without gaps.
    pub(super) extents: Vec<ChunkExtent>,
}

impl Layout {
    pub(in crate::log) fn new(header: SegmentHeader) -> Self {
        Self { header, extents: Vec::new() }
    }

    /// Returns the segment's end offset, and its size in bytes as readers see it. The size on disk differs.
    pub(super) fn end(&self) -> (Offset, u64) {
        self.extents.last().map_or((self.header.name.base, FIRST_FRAME), |e| (e.offsets.end, e.in_view.end))
    }

    /// Adds the segment's next batch to the layout.
    /// - `chunk`: the file range of the write that stored the batch.
    /// - `next`: the batch's end offset.
    /// - `len`: the batch's size in bytes.
    /// - `extent_bytes`: the size limit of an extent, which is a file range that takes one disk read.
    ///
    /// The batch joins the last extent if it fits. Batches of the same write always share an extent.
    pub(in crate::log) fn push(
        &mut self,
        chunk: Range<u64>,
        next: Offset,
        len: usize,
        timestamp_ms: i64,
        extent_bytes: u32,
    ) {
        let (base, position) = self.end();
        let end = position + (FRAME_HEADER_BYTES + len) as u64;
        match self.extents.last_mut() {
            Some(last)
                if chunk.end == last.in_file.end || chunk.end - last.in_file.start <= extent_bytes.into() =>
            {
                last.offsets.end = next;
                last.max_timestamp_ms = last.max_timestamp_ms.max(timestamp_ms);
                last.in_view.end = end;
                last.in_file.end = chunk.end;
            }
            _ => self.extents.push(ChunkExtent {
                offsets: base..next,
                max_timestamp_ms: timestamp_ms,
                in_view: position..end,
                in_file: chunk,
            }),
        }
    }

    /// Returns the segment's metadata: its offset range, size and timestamps. The values describe the segment as it was
    /// when it was created.
    pub fn segment(&self) -> SegmentMeta {
        let SegmentHeader { name, begun_ms } = self.header;
        let (end, bytes) = self.end();
        let max_timestamp_ms = self.extents.iter().map(|e| e.max_timestamp_ms).fold(NO_TIMESTAMP, i64::max);
        SegmentMeta { base: name.base, end, generation: name.generation, bytes, max_timestamp_ms, begun_ms }
    }

    /// Builds an ordinary sparse index for this segment. Its byte positions refer to the virtual file that readers see,
    /// not to the file on disk.
    pub(super) fn index(&self) -> Bytes {
        let name = &self.header.name;
        let (mut builder, seed) = (IndexBuilder::new(), IndexSeed::of(name));
        let mut out = BytesMut::from(&index_header(name)[..]);
        for extent in &self.extents {
            if let Some(entry) =
                builder.add(extent.offsets.start, extent.in_view.start, extent.max_timestamp_ms)
            {
                entry.put(&mut out, seed);
            }
        }
        out.freeze()
    }

    /// Encodes the layout as the content of the segment's `.index` file.
    pub fn to_bytes(&self) -> Bytes {
        let mut out = BytesMut::from(&format::put(MAGIC, &self.header.name, self.header.begun_ms)[..]);
        for extent in &self.extents {
            out.put_u64(extent.offsets.start.0);
            out.put_u64(extent.offsets.end.0);
            out.put_i64(extent.max_timestamp_ms);
            out.put_u64(extent.in_view.end);
            out.put_u64(extent.in_file.start);
            out.put_u64(extent.in_file.end);
        }
        out.put_u32(crc_fast::crc32_iscsi(&out));
        out.freeze()
    }

    /// Parses the layout of the segment `name`. Returns `None` if the file is incomplete, is damaged, or
    /// belongs to another segment.
    pub fn parse(name: &SegmentName, bytes: &[u8]) -> Option<Self> {
        let (bytes, crc) = bytes.split_last_chunk()?;
        let (named, begun_ms) = format::parse(MAGIC, bytes).ok()?;
        let (extents, rest) = bytes[SEGMENT_HEADER_BYTES..].as_chunks::<EXTENT_BYTES>();
        if u32::from_be_bytes(*crc) != crc_fast::crc32_iscsi(bytes) || named != *name || !rest.is_empty() {
            return None;
        }
        let mut layout = Self::new(SegmentHeader { name: named, begun_ms });
        for mut fields in extents.iter().map(|extent| &extent[..]) {
            let (base, position) = layout.end();
            let extent = ChunkExtent {
                offsets: Offset(fields.get_u64())..Offset(fields.get_u64()),
                max_timestamp_ms: fields.get_i64(),
                in_view: position..fields.get_u64(),
                in_file: fields.get_u64()..fields.get_u64(),
            };
            let view_bytes = extent.in_view.end.checked_sub(position)?;
            let file_bytes = extent.in_file.end.checked_sub(extent.in_file.start)?;
            if extent.offsets.start != base
                || !(1..file_bytes).contains(&view_bytes)
                || file_bytes > READ_BYTES_MAX
            {
                return None;
            }
            layout.extents.push(extent);
        }
        Some(layout)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{PartitionId, PartitionIndex, TopicId};
    use crate::log::disk::ADOPTED;

    #[test]
    fn every_changed_bit_is_refused_or_leaves_extents_that_can_be_read() {
        let partition = PartitionId { topic: TopicId(1), index: PartitionIndex(2) };
        let name = SegmentName { partition, base: Offset(5), generation: ADOPTED };
        let mut layout = Layout::new(SegmentHeader { name, begun_ms: 7 });
        layout.push(4096..8192, Offset(6), 100, 1, 4096);
        layout.push(16_384..20_480, Offset(9), 200, 2, 4096);
        let good = layout.to_bytes();
        assert_eq!(Layout::parse(&name, &good), Some(layout));
        for bit in 0..good.len() * 8 {
            assert_eq!(Layout::parse(&name, &good[..bit / 8]), None);
            let mut bytes = good.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Layout::parse(&name, &bytes), None);
            let (covered, crc) = bytes.split_last_chunk_mut().unwrap();
            *crc = crc_fast::crc32_iscsi(covered).to_be_bytes();
            for ChunkExtent { in_view, in_file, .. } in
                Layout::parse(&name, &bytes).into_iter().flat_map(|l| l.extents)
            {
                assert!(!in_view.is_empty() && in_file.end - in_file.start <= READ_BYTES_MAX);
            }
        }
    }
}
