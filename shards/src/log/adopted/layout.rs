//! The index of an *adopted* segment, which is a write-ahead log (journal) file that also serves as a segment. This
//! module does no I/O.
//!
//! Readers expect the segment format, so they get a *view*: a virtual segment file built from the journal file. The
//! index, called a *layout*, maps ranges of the view to ranges of the journal file. Each mapped range is an *extent*,
//! and takes one disk read.
//!
//! In version 1 an extent consists of whole chunks. In version 2 it is a *run*: consecutive entries of one chunk, from
//! a batch of the segment to a batch of the segment, with next to nothing of other partitions between. Version 2 is
//! used where it saves reading. Releases that do not know it take the file for damaged, and rebuild version 1.
//!
//! The layout is stored as the segment's `.index` file, which is never synced. If the file is missing or damaged, a
//! scan of the segment rebuilds it. All numbers are big-endian.
//!
//! | bytes | field |
//! |---:|---|
//! | 64 | a segment's header with the magic `HWLY`, or `HWL2` in version 2 |
//! | 48 or 52 each | the extents |
//! | 4 | CRC-32C of everything before |
//!
//! An extent consists of six 8-byte numbers:
//! - the base offset, end offset and max timestamp of its records;
//! - its end position in the view;
//! - its start and end position in the journal file.
//!
//! Version 2 adds the 4-byte CRC of the entry before the run, from which the chain of the run's CRCs is checked.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::ids::Offset;
use crate::log::disk::SegmentName;
use crate::log::journal::chunk::{ENTRY_HEADER_BYTES, EntryPlace};
use crate::log::segment::SegmentMeta;
use crate::log::segment::format::{self, FRAME_HEADER_BYTES, SEGMENT_HEADER_BYTES, SegmentHeader};
use crate::log::segment::index::{IndexBuilder, IndexSeed, NO_TIMESTAMP, index_header};
use crate::log::segment::scan::FIRST_FRAME;

const MAGIC: [u8; 4] = *b"HWLY";
const MAGIC_OF_RUNS: [u8; 4] = *b"HWL2";
const EXTENT_BYTES: usize = 48;
const RUN_EXTENT_BYTES: usize = EXTENT_BYTES + 4;
/// A run continues across this many bytes of other entries, such as marks.
const RUN_GAP_BYTES_MAX: u64 = 1024;
/// Maximum number of runs, on average, that replace one disk read of the full size.
const RUNS_PER_READ_MAX: u64 = 32;
/// Maximum length of one disk read, in bytes.
pub(super) const READ_BYTES_MAX: u64 = 1 << 30;

/// Consecutive journal chunks or entries that are fetched with one disk read.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ChunkExtent {
    pub offsets: Range<Offset>,
    pub max_timestamp_ms: i64,
    pub in_view: Range<u64>,
    pub in_file: Range<u64>,
    /// For a run, the CRC of the entry before it. `None` for whole chunks.
    pub crc_before: Option<u32>,
}

/// Maps a segment's offsets to byte ranges of the journal file that stores its batches.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Layout {
    pub(super) header: SegmentHeader,
    /// The extents. Together they cover every batch of the segment, without gaps.
    pub(super) extents: Vec<ChunkExtent>,
}

/// Whether `runs` runs with `bytes` in all are long enough to be read one by one. A full disk read has `read_bytes`.
pub(in crate::log) fn are_runs_long(bytes: u64, runs: u64, read_bytes: u32) -> bool {
    bytes * RUNS_PER_READ_MAX >= runs * u64::from(read_bytes)
}

/// Lays a segment out both in whole chunks and in runs, and chooses at the end.
#[derive(Debug)]
pub(in crate::log) struct LayoutBuilder {
    chunks: Layout,
    runs: Layout,
    /// The size limit of an extent of several chunks.
    read_bytes: u32,
}

impl LayoutBuilder {
    pub fn new(header: SegmentHeader, read_bytes: u32) -> Self {
        Self { chunks: Layout::new(header), runs: Layout::new(header), read_bytes }
    }

    /// Adds the segment's next batch, which has `len` bytes and spans `offsets` offsets. Its entry lies at `place` in the
    /// chunk with the file range `chunk`.
    pub fn push(
        &mut self,
        chunk: Range<u64>,
        place: EntryPlace,
        offsets: u64,
        len: usize,
        timestamp_ms: i64,
    ) {
        let (base, position) = self.chunks.end();
        let extent = |in_file, crc_before| ChunkExtent {
            offsets: base..base.plus(offsets),
            max_timestamp_ms: timestamp_ms,
            in_view: position..position + (FRAME_HEADER_BYTES + len) as u64,
            in_file,
            crc_before,
        };
        let start = chunk.start + u64::from(place.at);
        let run = extent(start..start + (ENTRY_HEADER_BYTES + len) as u64, Some(place.crc_before));
        self.runs.push(run, |last| last.start > chunk.start && start - last.end <= RUN_GAP_BYTES_MAX);
        self.chunks.push(extent(chunk.clone(), None), |last| {
            chunk.end == last.end || chunk.end - last.start <= self.read_bytes.into()
        });
    }

    pub fn finish(self) -> Layout {
        let Self { chunks, runs, read_bytes } = self;
        let bytes = runs.bytes_in_file();
        let saves_reading = bytes < chunks.bytes_in_file() / 4 * 3;
        if saves_reading && are_runs_long(bytes, runs.extents.len() as u64, read_bytes) {
            runs
        } else {
            chunks
        }
    }
}

impl Layout {
    fn new(header: SegmentHeader) -> Self {
        Self { header, extents: Vec::new() }
    }

    /// Returns the segment's end offset, and its size in bytes as readers see it. The size on disk differs.
    pub(super) fn end(&self) -> (Offset, u64) {
        self.extents.last().map_or((self.header.name.base, FIRST_FRAME), |e| (e.offsets.end, e.in_view.end))
    }

    /// Adds `next` to the last extent if `joins` accepts the file range of that one, and else behind it.
    fn push(&mut self, next: ChunkExtent, joins: impl FnOnce(&Range<u64>) -> bool) {
        let Some(last) = self.extents.last_mut().filter(|last| joins(&last.in_file)) else {
            return self.extents.push(next);
        };
        last.offsets.end = next.offsets.end;
        last.max_timestamp_ms = last.max_timestamp_ms.max(next.max_timestamp_ms);
        last.in_view.end = next.in_view.end;
        last.in_file.end = next.in_file.end;
    }

    fn bytes_in_file(&self) -> u64 {
        self.extents.iter().map(|extent| extent.in_file.end - extent.in_file.start).sum()
    }

    pub(super) fn has_runs(&self) -> bool {
        self.extents.first().is_some_and(|extent| extent.crc_before.is_some())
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
        let magic = if self.has_runs() { MAGIC_OF_RUNS } else { MAGIC };
        let mut out = BytesMut::from(&format::put(magic, &self.header.name, self.header.begun_ms)[..]);
        for extent in &self.extents {
            out.put_u64(extent.offsets.start.0);
            out.put_u64(extent.offsets.end.0);
            out.put_i64(extent.max_timestamp_ms);
            out.put_u64(extent.in_view.end);
            out.put_u64(extent.in_file.start);
            out.put_u64(extent.in_file.end);
            if let Some(crc) = extent.crc_before {
                out.put_u32(crc);
            }
        }
        out.put_u32(crc_fast::crc32_iscsi(&out));
        out.freeze()
    }

    /// Parses the layout of the segment `name`. Returns `None` if the file is incomplete, is damaged, or
    /// belongs to another segment.
    pub fn parse(name: &SegmentName, bytes: &[u8]) -> Option<Self> {
        let (bytes, crc) = bytes.split_last_chunk()?;
        let has_runs = bytes.starts_with(&MAGIC_OF_RUNS);
        let (magic, extent_bytes) =
            if has_runs { (MAGIC_OF_RUNS, RUN_EXTENT_BYTES) } else { (MAGIC, EXTENT_BYTES) };
        let (named, begun_ms) = format::parse(magic, bytes).ok()?;
        let extents = bytes[SEGMENT_HEADER_BYTES..].chunks_exact(extent_bytes);
        let rest = extents.remainder();
        if u32::from_be_bytes(*crc) != crc_fast::crc32_iscsi(bytes) || named != *name || !rest.is_empty() {
            return None;
        }
        let mut layout = Self::new(SegmentHeader { name: named, begun_ms });
        for mut fields in extents {
            let (base, position) = layout.end();
            let extent = ChunkExtent {
                offsets: Offset(fields.get_u64())..Offset(fields.get_u64()),
                max_timestamp_ms: fields.get_i64(),
                in_view: position..fields.get_u64(),
                in_file: fields.get_u64()..fields.get_u64(),
                crc_before: has_runs.then(|| fields.get_u32()),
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
        change_every_bit(3900, MAGIC);
        change_every_bit(200, MAGIC_OF_RUNS);
    }

    fn change_every_bit(batch_bytes: usize, magic: [u8; 4]) {
        let partition = PartitionId { topic: TopicId(1), index: PartitionIndex(2) };
        let name = SegmentName { partition, base: Offset(5), generation: ADOPTED };
        let mut builder = LayoutBuilder::new(SegmentHeader { name, begun_ms: 7 }, 4096);
        builder.push(4096..8192, EntryPlace { at: 64, crc_before: 8 }, 1, batch_bytes, 1);
        builder.push(16_384..20_480, EntryPlace { at: 104, crc_before: 9 }, 3, batch_bytes, 2);
        let layout = builder.finish();
        let good = layout.to_bytes();
        assert!(good.starts_with(&magic));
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
