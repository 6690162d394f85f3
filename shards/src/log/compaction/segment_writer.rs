//! Writes a new segment: its frames, its index, and the syncs that make them durable in the right order. This module
//! only queues the disk operations and does no I/O itself.

use std::collections::VecDeque;

use bytes::{BufMut, Bytes, BytesMut};

use super::super::disk::{DiskOp, FileName, OpNo, SegmentName};
use super::super::segment::SegmentMeta;
use super::super::segment::format::{Seed, SegmentHeader, put_frame_header};
use super::super::segment::index::{IndexBuilder, IndexSeed, index_header};
use super::super::segment::scan::FIRST_FRAME;
use crate::batch::parse_header;
use crate::ids::{Offset, PartitionId};

/// A queued disk operation. It gets its operation number when it is issued.
#[derive(Clone, Debug)]
pub(in crate::log) enum QueuedDiskOp {
    Read { file: FileName, position: u64, len: u32 },
    Put { file: FileName, position: u64, bytes: Bytes },
    Sync(FileName),
    SyncFolder(PartitionId),
    Empty(FileName),
    Remove(FileName),
}

impl QueuedDiskOp {
    pub fn file(&self) -> Option<FileName> {
        match self {
            Self::Read { file, .. } | Self::Put { file, .. } => Some(*file),
            Self::Sync(file) | Self::Empty(file) | Self::Remove(file) => Some(*file),
            Self::SyncFolder(_) => None,
        }
    }

    /// Returns how many bytes the operation reads or writes. They count against the compaction's rate limit.
    pub fn bytes(&self) -> u64 {
        match self {
            Self::Read { len, .. } => u64::from(*len),
            Self::Put { bytes, .. } => bytes.len() as u64,
            _ => 0,
        }
    }

    pub fn into_op(self, op: OpNo) -> DiskOp {
        match self {
            Self::Read { file, position, len } => DiskOp::Read { op, file, position, len },
            Self::Put { file, position, bytes } => DiskOp::Put { op, file, position, parts: vec![bytes] },
            Self::Sync(file) => DiskOp::Sync { op, file },
            Self::SyncFolder(partition) => DiskOp::SyncFolder { op, partition },
            Self::Empty(file) => DiskOp::Cut { op, file, len: 0 },
            Self::Remove(file) => DiskOp::Remove { op, file },
        }
    }
}

/// A segment that is being written.
#[derive(Debug)]
pub(in crate::log) struct SegmentWriter {
    name: SegmentName,
    begun_ms: i64,
    seed: Seed,
    /// Buffered frames, to be written at file position `written`.
    buffer: BytesMut,
    /// Position in the file up to which the segment is written.
    written: u64,
    end: Offset,
    records: u64,
    builder: IndexBuilder,
    index_seed: IndexSeed,
    /// Content of the index file so far.
    index: BytesMut,
}

impl SegmentWriter {
    /// Begins a new segment. If a crash has left files with the same name, they are emptied first.
    pub fn new(name: SegmentName, begun_ms: i64, todo: &mut VecDeque<QueuedDiskOp>) -> Self {
        todo.push_back(QueuedDiskOp::Empty(FileName::Segment(name)));
        todo.push_back(QueuedDiskOp::Empty(FileName::Index(name)));
        Self {
            name,
            begun_ms,
            seed: Seed::of_segment(&name),
            buffer: BytesMut::new(),
            written: FIRST_FRAME,
            end: name.base,
            records: 0,
            builder: IndexBuilder::new(),
            index_seed: IndexSeed::of(&name),
            index: BytesMut::from(&index_header(&name)[..]),
        }
    }

    pub fn buffered_bytes(&self) -> usize {
        self.buffer.len()
    }

    pub fn records(&self) -> u64 {
        self.records
    }

    pub fn position(&self) -> u64 {
        self.written + self.buffer.len() as u64
    }

    /// Adds the next batch, which covers the offsets `base..end`.
    pub fn add(&mut self, batch: &[u8], base: Offset, end: Offset, max_timestamp_ms: i64) {
        assert!(base >= self.end, "batches come in order");
        let header = parse_header(batch).expect("the batch was checked");
        assert_eq!(header.len as usize, batch.len(), "a batch is copied whole");
        assert_eq!(
            (header.base(), base.plus(header.offsets())),
            (Some(base), end),
            "a batch keeps its offsets"
        );
        self.records += u64::from(header.records);
        if let Some(entry) = self.builder.add(base, self.position(), max_timestamp_ms) {
            entry.put(&mut self.index, self.index_seed);
        }
        put_frame_header(&mut self.buffer, self.seed, batch);
        self.buffer.put_slice(batch);
        self.end = end;
    }

    /// Queues a write of the frames that are not written yet.
    pub fn flush(&mut self, todo: &mut VecDeque<QueuedDiskOp>) {
        if self.buffer.is_empty() {
            return;
        }
        let position = self.written;
        self.written = self.position();
        let bytes = self.buffer.split().freeze();
        todo.push_back(QueuedDiskOp::Put { file: FileName::Segment(self.name), position, bytes });
    }

    /// Completes the segment. The header is written last, after the rest of the segment is durable.
    pub fn close(mut self, todo: &mut VecDeque<QueuedDiskOp>) -> SegmentMeta {
        self.flush(todo);
        let (log, index) = (FileName::Segment(self.name), FileName::Index(self.name));
        let header = SegmentHeader { name: self.name, begun_ms: self.begun_ms }.to_bytes();
        todo.extend([
            QueuedDiskOp::Put { file: index, position: 0, bytes: self.index.freeze() },
            QueuedDiskOp::Sync(index),
            QueuedDiskOp::Sync(log),
            QueuedDiskOp::Put { file: log, position: 0, bytes: Bytes::copy_from_slice(&header) },
            QueuedDiskOp::Sync(log),
        ]);
        SegmentMeta {
            base: self.name.base,
            end: self.end,
            generation: self.name.generation,
            bytes: self.written,
            max_timestamp_ms: self.builder.max_timestamp_ms(),
            begun_ms: self.begun_ms,
        }
    }
}
