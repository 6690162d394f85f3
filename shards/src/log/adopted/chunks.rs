//! Finds a partition's batches for the reader in the chunks of an adopted file. This module does no I/O.
//!
//! Batches that fill most of their chunks stay where the disk put them. Otherwise they are copied out, so that an answer
//! does not keep the batches of other partitions in memory. Such chunks are cached, because a consumer usually reads
//! those partitions too.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

use super::layout::ChunkExtent;
use super::scan::scan_extent;
use crate::log::disk::SegmentName;
use crate::log::reader::WindowContent;
use crate::log::segment::format::{FRAME_HEADER_BYTES, Seed, put_frame_header};

/// Recent disk reads of adopted files, oldest first.
#[derive(Debug)]
pub(super) struct ChunkCache {
    /// Each run of whole chunks, with the generation that identifies its file and its position there.
    runs: VecDeque<(u32, u64, Bytes)>,
    bytes: usize,
    bytes_max: usize,
}

impl ChunkCache {
    pub fn new(bytes_max: usize) -> Self {
        Self { runs: VecDeque::new(), bytes: 0, bytes_max }
    }

    /// Returns the cached runs that cover the front of a range of the segment's file.
    pub fn find(&self, name: SegmentName, mut range: Range<u64>) -> Vec<Bytes> {
        let mut found = Vec::new();
        while !range.is_empty()
            && let Some((_, start, run)) = self.runs.iter().rfind(|(generation, start, run)| {
                *generation == name.generation && (*start..start + run.len() as u64).contains(&range.start)
            })
        {
            let end = range.end.min(start + run.len() as u64);
            found.push(run.slice((range.start - start) as usize..(end - start) as usize));
            range.start = end;
        }
        found
    }

    pub fn keep(&mut self, name: SegmentName, position: u64, run: Bytes) {
        self.bytes += run.len();
        self.runs.push_back((name.generation, position, run));
        while self.bytes > self.bytes_max
            && let Some((.., oldest)) = self.runs.pop_front()
        {
            self.bytes -= oldest.len();
        }
    }

    pub fn forget(&mut self, name: SegmentName) {
        self.runs.retain(|(generation, ..)| *generation != name.generation);
        self.bytes = self.runs.iter().map(|(.., run)| run.len()).sum();
    }
}

/// The batches that were found in an extent.
pub(super) struct ExtentBatches {
    pub content: WindowContent,
    /// Whether the batches were copied, because they are the smaller part of their chunks.
    pub is_copy: bool,
}

/// Checks an extent, whose chunks are `runs`, and returns the batches whose frames begin in `wanted`.
///
/// Returns `None` if the extent is damaged, or if no frame begins at `wanted.start`.
pub(super) fn pick(
    name: SegmentName,
    extent: &ChunkExtent,
    runs: &[Bytes],
    is_checked: bool,
    wanted: Range<u64>,
) -> Option<ExtentBatches> {
    let (mut position, mut is_at_frame, mut batches) = (extent.in_view.start, false, Vec::new());
    scan_extent(name, extent, runs, is_checked, |batch| {
        let begins_at = position;
        position += (FRAME_HEADER_BYTES + batch.len()) as u64;
        is_at_frame |= begins_at == wanted.start;
        batches.extend(wanted.contains(&begins_at).then_some(batch));
    });
    if position != extent.in_view.end || !is_at_frame {
        return None;
    }
    let len: usize = batches.iter().map(|batch| FRAME_HEADER_BYTES + batch.len()).sum();
    if let [run] = runs
        && len >= run.len() / 4 * 3
    {
        let places = batches.iter().map(|batch| {
            let at = batch.as_ptr().addr() - run.as_ptr().addr();
            at..at + batch.len()
        });
        return Some(ExtentBatches {
            content: WindowContent::of_batches(run.clone(), places),
            is_copy: false,
        });
    }
    let (mut frames, seed) = (BytesMut::with_capacity(len), Seed::of_segment(&name));
    for batch in &batches {
        put_frame_header(&mut frames, seed, batch);
        frames.put_slice(batch);
    }
    Some(ExtentBatches { content: WindowContent::of_frames(frames.freeze()), is_copy: true })
}
