//! This module prepares the writes to a log's segments: batches with their frame headers, and index entries. It does no
//! I/O.

use bytes::{BufMut, Bytes, BytesMut};

use super::index::{FilePut, GrowingIndex, put_index};
use super::log::PartitionLog;
use super::task::SegmentMove;
use crate::log::disk::{FileName, PUT_PARTS_MAX};
use crate::log::segment::SegmentMeta;
use crate::log::segment::format::{
    FRAME_HEADER_BYTES, SEGMENT_HEADER_BYTES, Seed, SegmentHeader, frame_header,
};
use crate::log::segment::index::NO_TIMESTAMP;

/// Batches smaller than this are copied into a shared write buffer. All others are written without a copy.
const PART_BYTES_MIN: usize = 4096;
/// Largest size of one write, in bytes, unless a single batch is larger.
pub(super) const PUT_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// A write takes no further batch once this many bytes were copied for it, because that holds up the shard.
const COPIED_BYTES_MAX: usize = 256 * 1024;
/// Number of pending index entries that triggers an index write. Closing the segment also writes the pending entries.
const INDEX_PUT_ENTRIES: usize = 16;

/// The writes that append batches to a segment.
#[derive(Debug)]
pub(super) struct SegmentPuts {
    pub data: FilePut,
    /// Index writes for the target segment and, after a segment roll, for the segment that was just closed.
    pub indexes: Vec<FilePut>,
}

/// The inputs that decide which batches may be written to a segment, and whether the segment is old enough to roll.
#[derive(Clone, Copy, Debug)]
pub(super) struct MoveLimits {
    /// The sequence number of the last journal chunk whose batches may be written to the segment. That chunk is
    /// durable, but later chunks may be durable too.
    pub flushed: u64,
    /// When the first of these batches arrived, in ms since the epoch.
    pub arrived_ms: i64,
    /// The largest size of the write, unless its first batch is larger.
    pub bytes_max: u64,
}

/// Gathers frames into the parts (iovecs) of one vectored write. Small batches are copied into a shared buffer. Each
/// large batch becomes a separate part, without a copy.
#[derive(Default)]
struct FrameGatherer {
    parts: Vec<Bytes>,
    buffer: BytesMut,
    copied: usize,
}

impl FrameGatherer {
    fn frame(&mut self, seed: Seed, batch: &Bytes) {
        self.buffer.put_slice(&frame_header(seed, batch));
        if batch.len() < PART_BYTES_MIN {
            self.buffer.put_slice(batch);
            self.copied += batch.len();
        } else {
            self.parts.push(self.buffer.split().freeze());
            self.parts.push(batch.clone());
        }
    }

    /// Whether another batch can be added without exceeding the maximum number of iovecs in one write, or the limit on copies.
    fn has_room(&self) -> bool {
        // A large batch adds two parts, and `finish` may add one more.
        self.parts.len() + 3 <= PUT_PARTS_MAX && self.copied < COPIED_BYTES_MAX
    }

    fn finish(mut self) -> Vec<Bytes> {
        if !self.buffer.is_empty() {
            self.parts.push(self.buffer.freeze());
        }
        self.parts
    }
}

/// Returns the write that appends the active segment's pending index entries. Call it before the segment is rolled.
pub(super) fn close_index(log: &PartitionLog) -> Option<FilePut> {
    let index = log.segments.active_index()?;
    let last = log.segments.active()?;
    put_index(&mut index.clone(), log.name(last))
}

/// Selects the next batches of a log to write to a segment, and prepares the writes. Returns `None` if no batch may be
/// written yet.
pub(super) fn prepare_move(log: &PartitionLog, limits: MoveLimits) -> Option<(SegmentMove, SegmentPuts)> {
    let note = log.notes.front().map(|note| note.lsn);
    let mut batches = log
        .tail
        .unmoved()
        .take_while(|b| b.lsn.chunk <= limits.flushed && note.is_none_or(|note| b.lsn < note))
        .peekable();
    let first = batches.peek()?;
    let frame_bytes = |batch: &Bytes| (FRAME_HEADER_BYTES + batch.len()) as u64;
    let growing = log.segments.active().copied().filter(|last| {
        last.end == first.base
            && last.bytes + frame_bytes(&first.bytes) <= u64::from(log.config.segment_bytes)
            && limits.arrived_ms.saturating_sub(last.begun_ms) < log.segment_span_ms()
    });
    let is_new = growing.is_none();
    let mut index = match (log.segments.active_index(), is_new) {
        (Some(index), false) => index.clone(),
        _ => GrowingIndex::default(),
    };
    let mut segment = growing.unwrap_or(SegmentMeta {
        base: first.base,
        end: first.base,
        generation: 0,
        bytes: SEGMENT_HEADER_BYTES as u64,
        max_timestamp_ms: NO_TIMESTAMP,
        begun_ms: limits.arrived_ms,
    });
    let name = log.name(&segment);
    let seed = Seed::of_segment(&name);
    let mut gather = FrameGatherer::default();
    if first.bytes.len() < PART_BYTES_MIN {
        // A buffer that grows would copy the batches again.
        let frames = log.tail.unmoved_bytes().min(COPIED_BYTES_MAX as u64) / 8 * 9;
        gather.buffer.reserve(frames.min(limits.bytes_max) as usize);
    }
    let position = if is_new {
        gather.buffer.put_slice(&SegmentHeader { name, begun_ms: segment.begun_ms }.to_bytes());
        0
    } else {
        segment.bytes
    };
    let (mut upto, mut bytes, mut count) = (first.lsn, 0, 0_usize);
    for batch in batches {
        let frame = frame_bytes(&batch.bytes);
        let fits = gather.has_room()
            && batch.base == segment.end
            && bytes + frame <= limits.bytes_max
            && segment.bytes + frame <= u64::from(log.config.segment_bytes);
        if count > 0 && !fits {
            break;
        }
        if let Some(entry) = index.builder.add(batch.base, segment.bytes, batch.timestamp_ms) {
            index.pending.push(entry);
        }
        gather.frame(seed, &batch.bytes);
        segment.bytes += frame;
        segment.end = batch.next;
        segment.max_timestamp_ms = segment.max_timestamp_ms.max(batch.timestamp_ms);
        upto = batch.lsn;
        bytes += frame;
        count += 1;
    }
    let mut indexes = Vec::new();
    if index.pending.len() >= INDEX_PUT_ENTRIES {
        indexes.extend(put_index(&mut index, name));
    }
    if is_new {
        indexes.extend(close_index(log));
    }
    let data = FilePut { file: FileName::Segment(name), position, parts: gather.finish() };
    let put_bytes: u64 = data.parts.iter().map(|part| part.len() as u64).sum();
    assert_eq!(position + put_bytes, segment.bytes, "each batch that counts as moved is written");
    let in_flight = 1 + indexes.len();
    let end = segment.end;
    let work = SegmentMove { upto, end, segment, is_new, index, in_flight, failed: None };
    Some((work, SegmentPuts { data, indexes }))
}
