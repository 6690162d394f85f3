//! Writes one new segment from the batches of a damaged one, and from those that its owner supplies for the gaps.
//!
//! The new segment is written as compaction writes one, and has the next generation. So the old one stays valid until
//! a checkpoint names the new one, and releases that repair nothing read it too.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;

use super::{SegmentWalk, SegmentWalkStep};
use crate::batch::{self, BatchError};
use crate::ids::{LeaderEpoch, Offset};
use crate::log::compaction::segment_writer::{QueuedDiskOp, SegmentWriter};
use crate::log::disk::{DiskError, DiskEvent, FileName, SegmentName};
use crate::log::segment::SegmentMeta;
use crate::log::stored_epochs::StoredEpochs;

const WRITE_BYTES: usize = 256 * 1024;

#[derive(Debug)]
pub(in crate::log) struct SegmentRewrite {
    pub name: SegmentName,
    /// The offsets that the new segment covers.
    pub range: Range<Offset>,
    /// Whether a supplied batch has moved the end of `range`.
    pub is_extended: bool,
    /// The segment whose place the new one takes, or `None` if the offsets lie between segments.
    pub replaces: Option<SegmentName>,
    /// Reads what is sound of that segment, unless all batches are to be supplied.
    walk: Option<SegmentWalk>,
    /// The offset after the last batch that was written.
    pub written: Offset,
    /// The offsets that must be supplied before the work goes on.
    gap: Range<Offset>,
    /// Offsets before this one are deleted, so they need not be supplied.
    log_start: Offset,
    /// Without a damaged segment, the new one ends when it has this size.
    bytes_max: u64,
    /// Replaces the usual size of a write.
    pub piece_bytes: Option<u64>,
    begun_ms: i64,
    output: Option<SegmentWriter>,
    todo: VecDeque<QueuedDiskOp>,
    /// The new segment if there is one, once only disk operations are left.
    outcome: Option<Option<SegmentMeta>>,
}

#[derive(Debug)]
pub(in crate::log) enum RewriteStep {
    /// Carry this out, and pass the result to [`SegmentRewrite::on_disk`].
    Disk(QueuedDiskOp),
    /// Pass batches from the start of this range to [`SegmentRewrite::supply`].
    Wants(Range<Offset>),
    /// The new segment is durable, or `None` if the work was cancelled and its files are removed.
    Done(Option<SegmentMeta>),
}

impl SegmentRewrite {
    /// Begins to replace the segment that `walk` reads.
    pub fn of_segment(walk: SegmentWalk, log_start: Offset) -> Self {
        let (name, segment) = (walk.name, walk.segment);
        Self { walk: Some(walk), gap: segment.base..segment.base, ..Self::of_copy(name, segment, log_start) }
    }

    /// Begins to replace the segment `old`, and keeps none of its batches.
    pub fn of_copy(old: SegmentName, segment: SegmentMeta, log_start: Offset) -> Self {
        let name = SegmentName { generation: old.compactions() + 1, ..old };
        Self { replaces: Some(old), log_start, ..Self::of_gap(name, segment.end, u64::MAX, segment.begun_ms) }
    }

    pub fn is_copy(&self) -> bool {
        self.replaces.is_some() && self.walk.is_none()
    }

    pub fn is_fill(&self) -> bool {
        self.walk.is_some()
    }

    /// Begins a segment `name` for offsets up to `end` that no file holds.
    pub fn of_gap(name: SegmentName, end: Offset, bytes_max: u64, begun_ms: i64) -> Self {
        Self {
            name,
            range: name.base..end,
            is_extended: false,
            replaces: None,
            walk: None,
            written: name.base,
            gap: name.base..end,
            log_start: name.base,
            bytes_max,
            piece_bytes: None,
            begun_ms,
            output: None,
            todo: VecDeque::new(),
            outcome: None,
        }
    }

    /// Returns what is to happen next. Call this only while no disk operation is under way.
    pub fn next(&mut self, history: &StoredEpochs) -> RewriteStep {
        loop {
            if let Some(todo) = self.todo.pop_front() {
                return RewriteStep::Disk(todo);
            }
            if let Some(outcome) = self.outcome {
                return RewriteStep::Done(outcome);
            }
            let is_full = self.output.as_ref().is_some_and(|output| output.position() >= self.bytes_max);
            self.gap.start = self.gap.start.max(self.log_start);
            if !self.gap.is_empty() && !is_full {
                return RewriteStep::Wants(self.gap.clone());
            }
            match self.walk.as_mut().map_or(SegmentWalkStep::End, |walk| walk.step(history)) {
                SegmentWalkStep::Read { position, len } => {
                    let file = FileName::Segment(self.walk.as_ref().expect("it asked").name);
                    return RewriteStep::Disk(QueuedDiskOp::Read { file, position, len });
                }
                SegmentWalkStep::Batch(frame, bytes) => self.add(&bytes, frame.base..frame.end()),
                SegmentWalkStep::Gap(gap) => self.gap = gap,
                // A truncation can leave a compacted segment without its last batch.
                SegmentWalkStep::End
                    if self.walk.is_some() && self.written.max(self.log_start) < self.range.end =>
                {
                    self.gap = self.written..self.range.end;
                }
                SegmentWalkStep::End => {
                    let is_complete = self.written.max(self.log_start) >= self.range.end;
                    assert!(is_complete || is_full, "a new segment reaches the end of what it replaces");
                    self.outcome = Some(self.output.take().map(|output| output.close(&mut self.todo)));
                    self.todo.push_back(QueuedDiskOp::SyncFolder(self.name.partition));
                }
            }
        }
    }

    fn add(&mut self, batch: &[u8], offsets: Range<Offset>) {
        let is_compacted = self.walk.as_ref().is_some_and(|walk| walk.name.compactions() > 0);
        let adjoins = offsets.start <= self.written.max(self.log_start);
        assert!(adjoins || is_compacted, "a rewrite leaves out only offsets that were deleted or compacted");
        let header = batch::parse_header(batch).expect("the batch was checked");
        let output =
            self.output.get_or_insert_with(|| SegmentWriter::new(self.name, self.begun_ms, &mut self.todo));
        output.add(batch, offsets.start, offsets.end, batch::max_timestamp_ms(&header, batch));
        if output.buffered_bytes() >= self.piece_bytes.map_or(WRITE_BYTES, |bytes| bytes as usize) {
            output.flush(&mut self.todo);
        }
        self.written = offsets.end;
    }

    /// Adds the batches of `batches` that lie in the wanted range. They must leave no offset out. The segment's first
    /// and last batch may reach beyond its range, but not beyond `room`.
    ///
    /// # Errors
    /// Fails at the first batch that is damaged or out of place.
    pub fn supply(&mut self, mut batches: Bytes, room: Range<Offset>) -> Result<(), BatchError> {
        while !batches.is_empty() && !self.gap.is_empty() {
            let header = batch::parse_header(&batches)?;
            let (base, epoch) = (header.base(), LeaderEpoch::from_wire(header.leader_epoch));
            let is_whole = batches.get(..header.len as usize).is_some_and(batch::check_crc);
            let (Some(base), Some(epoch), true) = (base, epoch, is_whole) else {
                return Err(BatchError::Corrupt);
            };
            let (mut batch, mut offsets) =
                (batches.split_to(header.len as usize), base..base.plus(header.offsets()));
            if !offsets.contains(&self.gap.start) {
                return Err(BatchError::Corrupt);
            }
            // One replica may have a single filler where another has several batches.
            if header.records == 0 && (base < self.gap.start || offsets.end > self.gap.end) {
                offsets = self.gap.start..offsets.end.min(self.gap.end);
                batch = batch::filler(offsets.start, offsets.end.0 - offsets.start.0, epoch);
            }
            // The log start may lie within a batch.
            if self.replaces.is_none() && self.output.is_none() && offsets.start >= room.start {
                (self.name.base, self.range.start, self.written) =
                    (offsets.start, offsets.start, offsets.start);
            }
            // A log that was rebuilt from a segment of another history may have a boundary within a batch.
            let end_max = if self.gap.end == self.range.end { room.end } else { self.gap.end };
            if offsets.start < self.written || offsets.end > end_max {
                return Err(BatchError::Corrupt);
            }
            if offsets.end > self.range.end {
                (self.range.end, self.is_extended) = (offsets.end, true);
            }
            self.gap.start = offsets.end;
            self.add(&batch, offsets);
        }
        Ok(())
    }

    /// Takes the result of the last disk operation.
    ///
    /// # Errors
    /// Returns the operation's error, unless it is damage to the old segment. The caller must then cancel.
    pub fn on_disk(&mut self, event: DiskEvent) -> Result<(), DiskError> {
        match event {
            _ if self.is_cancelled() => Ok(()),
            DiskEvent::Read { result, .. } => self.walk.as_mut().expect("only it reads").on_read(result),
            DiskEvent::Written { result, .. }
            | DiskEvent::Synced { result, .. }
            | DiskEvent::Done { result, .. } => result,
            other => unreachable!("{other:?} answers nothing of a rewrite"),
        }
    }

    pub fn is_cancelled(&self) -> bool {
        self.outcome == Some(None)
    }

    pub fn cancel(&mut self) {
        if self.is_cancelled() {
            return;
        }
        self.todo.clear();
        if self.output.take().is_some() || self.outcome.is_some() {
            self.todo
                .extend([FileName::Segment(self.name), FileName::Index(self.name)].map(QueuedDiskOp::Remove));
            self.todo.push_back(QueuedDiskOp::SyncFolder(self.name.partition));
        }
        self.outcome = Some(None);
    }
}
