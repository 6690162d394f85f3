//! Extracts and verifies one partition's batches from a write-ahead log file, which may hold batches of many
//! partitions. This module does no I/O.

use std::ops::Range;

use bytes::Bytes;

use super::layout::{ChunkExtent, READ_BYTES_MAX};
use crate::batch::BatchHeader;
use crate::ids::Offset;
use crate::log::disk::{SECTOR, SegmentName};
use crate::log::journal::chunk::{
    ChunkEntryBody, ChunkHeader, EntryPlace, RecordCheck, read_entry, salvage_entries_of,
};

/// A cursor over one partition's batches in a write-ahead log file. The cursor moves chunk by chunk. A *chunk* is the
/// data of one disk write.
#[derive(Clone, Copy, Debug)]
pub struct ChunkScan {
    name: SegmentName,
    /// Position of the next chunk in the file.
    pub position: u64,
    /// Base offset of the segment's next batch.
    pub next: Offset,
}

/// Why [`ChunkScan::scan`] has stopped.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChunkScanStop {
    /// The scan needs a buffer of at least this many bytes to continue.
    Needs(usize),
    /// No valid chunk begins at the scan position: either the segment has ended or the file is damaged.
    NoChunk,
}

impl ChunkScan {
    /// Creates a cursor at the first chunk of the segment's file.
    pub fn new(name: SegmentName) -> Self {
        Self { name, position: SECTOR as u64, next: name.base }
    }

    /// Calls `found` for each batch of this segment in `window`, and skips batches of other partitions.
    /// - `window` holds the file's bytes from [`Self::position`] onwards.
    /// - `found` receives the file range of the write that stored the batch, the batch's header, and the batch.
    pub fn scan(
        &mut self,
        window: Bytes,
        mut found: impl FnMut(Range<u64>, &BatchHeader, Bytes),
    ) -> ChunkScanStop {
        self.scan_entries(RecordCheck::Of(self.name.partition), window, |chunk, _, header, batch| {
            found(chunk, header, batch)
        })
    }

    /// Like [`Self::scan`], and also says where each batch's entry lies in its chunk.
    pub(super) fn scan_entries(
        &mut self,
        check: RecordCheck,
        mut window: Bytes,
        mut found: impl FnMut(Range<u64>, EntryPlace, &BatchHeader, Bytes),
    ) -> ChunkScanStop {
        let mut entries = Vec::new();
        while window.len() >= SECTOR {
            let Some(header) = ChunkHeader::parse(&window).filter(|header| self.expects(header)) else {
                return ChunkScanStop::NoChunk;
            };
            if window.len() < header.len() {
                return ChunkScanStop::Needs(header.len());
            }
            let chunk = window.split_to(header.len());
            if !salvage_entries_of(check, &header, &chunk, &mut entries)
                || entries.iter().any(|entry| entry.body == ChunkEntryBody::Damaged)
            {
                return ChunkScanStop::NoChunk;
            }
            let place = self.position..self.position + chunk.len() as u64;
            for entry in entries.iter().filter(|entry| entry.partition == self.name.partition) {
                if let ChunkEntryBody::Batch { header, at } = entry.body
                    && header.base() == Some(self.next)
                {
                    self.next = self.next.plus(header.offsets());
                    found(place.clone(), entry.place, &header, chunk.slice(at..at + header.len as usize));
                }
            }
            self.position = place.end;
        }
        ChunkScanStop::Needs(SECTOR)
    }

    fn expects(&self, header: &ChunkHeader) -> bool {
        header.position == self.position
            && header.len() as u64 <= READ_BYTES_MAX
            && super::generation(header.journal, header.incarnation, header.file) == self.name.generation
    }
}

/// Checks an extent, whose bytes are `parts`, and calls `found` for each batch of the segment up to the first damage.
/// Only an extent of whole chunks may come in several parts. `is_checked` says that the driver has checked the records.
pub(super) fn scan_extent(
    name: SegmentName,
    extent: &ChunkExtent,
    parts: &[Bytes],
    is_checked: bool,
    mut found: impl FnMut(Bytes),
) {
    let check = if is_checked { RecordCheck::None } else { RecordCheck::Of(name.partition) };
    let mut next = extent.offsets.start;
    let (Some(mut crc), [run]) = (extent.crc_before, parts) else {
        let mut scan = ChunkScan { name, position: extent.in_file.start, next };
        for part in parts {
            scan.scan_entries(check, part.clone(), |_, _, _, batch| found(batch));
        }
        return;
    };
    let mut position = 0;
    while let Some((entry, len)) = read_entry(&run[position..], position, &mut crc, check) {
        position += len;
        if let ChunkEntryBody::Batch { header, at } = entry.body
            && entry.partition == name.partition
            && header.base() == Some(next)
        {
            next = next.plus(header.offsets());
            found(run.slice(at..position));
        }
    }
}
