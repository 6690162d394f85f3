//! Runs a compaction job: two passes over the segments, with one disk operation at a time. This module only requests
//! the operations and does no I/O itself.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;

use bytes::Bytes;

use super::super::disk::{DiskEvent, DiskOp, FileName, OpNo, SegmentName};
use super::super::segment::SegmentMeta;
use super::super::segment::format::{BadHeader, SEGMENT_HEADER_BYTES, Seed, SegmentHeader};
use super::super::segment::scan::{BadFrame, FIRST_FRAME, Frame, FrameCheckLevel, ScanResult, Scanner};
use super::super::stored_epochs::StoredEpochs;
use super::filter::{BatchRetention, FilterBuffers, RecordFilter, records};
use super::keys::KeyMap;
use super::segment_writer::{QueuedDiskOp, SegmentWriter};
use super::{CompactionResult, Failure, GENERATION_MAX, Job, Outcome, SegmentDefect};
use crate::batch::{COPIED_BYTES_MAX, max_timestamp_ms, parse_header};
use crate::ids::{Map, Offset, PartitionId, ProducerId};
use crate::transaction::ledger::Ledger;

/// A running compaction job. The module [`compaction`](super) describes what it does.
///
/// The job is rate-limited by *credit*: a budget of bytes that its owner grants with [`Self::credit`].
///
/// After each call of [`Self::new`], [`Self::credit`], [`Self::handle`] or [`Self::cancel`], the owner must call
/// [`Self::poll_op`] until it returns `None`. The job is then in one of these states:
///
/// - A disk operation is in flight.
/// - The job has ended, and [`Self::outcome`] returns its result.
/// - The job is paused until the next grant of credit, and [`Self::wants_credit`] is true.
///
/// CPU work runs inside [`Self::poll_op`], one read buffer at a time, and also consumes credit.
#[derive(Debug)]
pub struct Cleaning {
    partition: PartitionId,
    /// The segments to compact. If the first pass stops early, the segments that it did not reach are dropped from this
    /// list.
    segments: Vec<SegmentMeta>,
    segment_bytes: u64,
    window_bytes: usize,
    /// The base offset of each idempotent producer's newest batch. Compaction keeps at least the headers of these
    /// batches, so that the producer state can be rebuilt from the log.
    producers: Map<ProducerId, Offset>,
    rule: RecordFilter,
    history: StoredEpochs,
    phase: CompactionPhase,
    source: PassCursor,
    /// Index ranges into `segments`. The segments of each range are merged into one new segment.
    groups: VecDeque<Range<usize>>,
    output: Option<SegmentWriter>,
    /// The number of records in the new segments that are complete.
    records_written: u64,
    /// The new segments that this job has created. They are removed if it fails.
    made: Vec<SegmentName>,
    todo: VecDeque<QueuedDiskOp>,
    in_flight: Option<CompactionOp>,
    is_cancelled: bool,
    scratch: FilterBuffers,
    /// Whether this job has had to copy a batch without compacting it. That batch may hold an old value of any key, so
    /// new tombstones after the batch must not expire.
    has_uncompacted_batch: bool,
    /// The latest pending delete horizon among the batches that stay, and whether this job has set it. One that this
    /// job has set ranks higher, because an older one may stem from a longer `delete.retention.ms`.
    horizon: Option<(bool, i64)>,
    /// How far the other replicas must compact before the first expired tombstone or marker that stays for them may go.
    held: Option<Offset>,
    /// The remaining rate-limit budget, in bytes. It goes negative if a step overspends. The job then waits for more
    /// credit.
    credit: i64,
    /// Number of bytes that the job may still process before it yields, so that the calling thread can do other work.
    turn: usize,
    done: CompactionResult,
    outcome: Option<Outcome>,
}

#[derive(Debug)]
enum CompactionPhase {
    /// The first pass, which builds the key-to-offset map. `has_batch` is set once at least one batch is fully mapped.
    Map { has_batch: bool },
    /// The second pass, which writes the new segments.
    Copy,
    /// All batches are copied, and the new segments are being made durable.
    Finish,
    /// The job has failed, and its files are being removed.
    Remove(Failure),
}

/// The read position of the current pass over the segments.
#[derive(Debug)]
struct PassCursor {
    segment: usize,
    /// File position of the next frame (a batch with its on-disk header), or 0 if the segment's header has not been
    /// read yet.
    position: u64,
    /// The part of the file that was read last.
    window: Bytes,
    /// Position in the file at which `window` begins.
    window_at: u64,
    /// Minimum size of each further disk read, in bytes. It grows when a frame does not fit into the read buffer.
    need: usize,
    /// End offset of the last batch that was read.
    end: Offset,
}

impl PassCursor {
    fn at(segment: usize) -> Self {
        Self { segment, position: 0, window: Bytes::new(), window_at: 0, need: 0, end: Offset::ZERO }
    }

    fn next_segment(&mut self) {
        *self = Self { need: self.need, end: self.end, ..Self::at(self.segment + 1) };
    }
}

#[derive(Debug)]
struct CompactionOp {
    op: OpNo,
    file: Option<FileName>,
    /// Number of bytes that the operation must return, if it is a read.
    expected: u32,
}

/// The next step of a pass over the segments.
enum PassStep {
    Batch(Frame, Bytes),
    Read { len: usize },
    SegmentEnd,
    Damaged(SegmentDefect),
}

impl Cleaning {
    /// Creates a compaction job. The job is rate-limited, and waits until `credit` grants it a byte budget. If there is
    /// nothing to compact, the job ends at once with `Outcome::Nothing`.
    ///
    /// # Panics
    /// If the job's segments overlap or are out of order.
    pub fn new(job: Job) -> Self {
        let Job { partition, mut segments, dirty_from, upto, limits, .. } = job;
        assert!(segments.is_sorted_by(|a, b| a.end <= b.base), "the segments come in order");
        let is_free = |s: &&SegmentMeta| s.end <= upto && s.compactions() < GENERATION_MAX;
        segments.truncate(segments.iter().take_while(is_free).count());
        let first = segments.iter().position(|s| s.end > dirty_from);
        let mut producers = Map::default();
        for producer in &job.producers {
            if let Some(newest) = producer.batches.iter().rev().find(|b| b.base < upto) {
                producers.insert(producer.id, newest.base);
            }
        }
        let rule = RecordFilter {
            keys: KeyMap::new(limits.map_bytes_max, job.seed),
            dirty: dirty_from..segments.last().map_or(dirty_from, |s| s.end),
            now_ms: job.now_ms,
            tombstone_ms: job.tombstone_ms,
            decompressed_bytes_max: limits.decompressed_bytes_max,
            batch_bytes_max: limits.batch_bytes_max.min(COPIED_BYTES_MAX as usize),
            ledger: Ledger::default(),
            removes_markers: false,
            removable: Offset(u64::MAX),
            unmarked: BTreeSet::new(),
        };
        let done = CompactionResult {
            replaced: Vec::new(),
            by: Vec::new(),
            cleaned: dirty_from,
            bytes_in: 0,
            bytes_out: 0,
            records_in: 0,
            records_out: 0,
            kept_whole: 0,
        };
        Self {
            partition,
            segments,
            segment_bytes: job.segment_bytes,
            window_bytes: limits.window_bytes.max(SEGMENT_HEADER_BYTES),
            producers,
            rule,
            history: StoredEpochs::default(),
            phase: CompactionPhase::Map { has_batch: false },
            source: PassCursor::at(first.unwrap_or(0)),
            groups: VecDeque::new(),
            output: None,
            records_written: 0,
            made: Vec::new(),
            todo: VecDeque::new(),
            in_flight: None,
            is_cancelled: false,
            scratch: FilterBuffers::default(),
            has_uncompacted_batch: false,
            horizon: None,
            held: None,
            credit: 0,
            turn: 0,
            done,
            outcome: first.is_none().then_some(Outcome::Nothing),
        }
    }

    /// Creates a job for segments without dirty records. It removes their expired tombstones, and needs no first pass.
    pub(crate) fn for_clean_segments(job: Job) -> Self {
        let cleaned = job.dirty_from;
        let mut cleaning = Self::new(job);
        if !cleaning.segments.is_empty() {
            cleaning.outcome = None;
            cleaning.begin_copy(cleaned);
        }
        cleaning
    }

    /// Returns when the tombstones and markers that this job has kept expire, in ms since the epoch.
    pub(crate) fn horizon_ms(&self) -> Option<i64> {
        self.horizon.map(|(_, at_ms)| at_ms)
    }

    /// Returns the offset up to which all replicas must have compacted before more tombstones or markers can go.
    pub(crate) fn held(&self) -> Option<Offset> {
        self.held
    }

    /// Makes the job keep the tombstones and markers in the batches that end after `offset`.
    #[must_use]
    pub(crate) fn removing_below(mut self, offset: Offset) -> Self {
        self.rule.removable = offset;
        self
    }

    /// Makes the job fail at a batch of another history, which must not supersede any record.
    #[must_use]
    pub(in crate::log) fn within(self, history: StoredEpochs) -> Self {
        Self { history, ..self }
    }

    /// Makes the job remove the records of the transactions that `ledger` lists as aborted. If `removes_markers` is
    /// set, the job also removes obsolete transaction markers.
    #[must_use]
    pub fn with_transactions(mut self, ledger: Ledger, removes_markers: bool) -> Self {
        (self.rule.ledger, self.rule.removes_markers) = (ledger, removes_markers);
        self
    }

    /// Returns the next disk operation. Calls `next` to allocate the operation's number. At most one operation is in
    /// flight at a time.
    pub fn poll_op(&mut self, next: &mut dyn FnMut() -> OpNo) -> Option<DiskOp> {
        if self.in_flight.is_some() {
            return None;
        }
        while self.outcome.is_none() {
            let is_removing = matches!(self.phase, CompactionPhase::Remove(_));
            if self.credit <= 0 && !is_removing {
                return None;
            }
            if let Some(todo) = self.todo.pop_front() {
                self.pay(todo.bytes());
                let expected = if let QueuedDiskOp::Read { len, .. } = todo { len } else { 0 };
                let op = next();
                self.in_flight = Some(CompactionOp { op, file: todo.file(), expected });
                return Some(todo.into_op(op));
            }
            if self.turn == 0 && !is_removing {
                return None;
            }
            self.work();
        }
        None
    }

    /// Handles the result of the operation in flight. If the event belongs to another operation, returns `false` and
    /// does nothing.
    ///
    /// # Panics
    /// If the event's kind does not match the operation. This indicates a bug in the driver.
    pub fn handle(&mut self, event: &DiskEvent) -> bool {
        let Some(in_flight) = self.in_flight.take_if(|u| u.op == event.op()) else { return false };
        self.turn = self.window_bytes;
        let result = match event {
            DiskEvent::Read { result, .. } => result.clone().map(|bytes| self.on_window(&in_flight, bytes)),
            DiskEvent::Written { result, .. }
            | DiskEvent::Synced { result, .. }
            | DiskEvent::Done { result, .. } => *result,
            other => panic!("{other:?} answers none of a compaction's operations"),
        };
        // If a file cannot be removed, the next start deletes it, because no checkpoint names it.
        if matches!(self.phase, CompactionPhase::Remove(_)) {
            return true;
        }
        match (result, in_flight.file) {
            _ if self.is_cancelled => self.fail(Failure::Cancelled),
            (Err(error), file) => {
                let file = file.unwrap_or(FileName::Segment(self.name(self.source_segment())));
                self.fail(Failure::Disk { file, error });
            }
            (Ok(()), _) => {}
        }
        true
    }

    /// Grants the job credit to read, write and decompress `bytes` more bytes, and lets it continue. If one step uses
    /// more than the remaining credit, the excess is deducted from the next grant.
    pub fn credit(&mut self, bytes: u64) {
        self.credit = self.credit.saturating_add_unsigned(bytes);
        self.turn = self.window_bytes;
    }

    /// Whether the job has used up the bytes that its rate limit allows so far.
    pub fn owes(&self) -> bool {
        self.credit <= 0
    }

    /// Whether the job is paused until the next call to [`Self::credit`], which adds to its rate-limit budget. The job
    /// pauses for one of two reasons:
    /// - The budget is used up. [`Self::owes`] is then true.
    /// - The job has yielded the thread to other work. `credit(0)` is then enough to resume the job.
    pub fn wants_credit(&self) -> bool {
        self.outcome.is_none()
            && self.in_flight.is_none()
            && !matches!(self.phase, CompactionPhase::Remove(_))
            && (self.credit <= 0 || self.turn == 0)
    }

    /// Cancels the job. The job removes the files that it has created, and then ends with [`Failure::Cancelled`]. Does
    /// nothing if the job has ended or failed already.
    pub fn cancel(&mut self) {
        if self.outcome.is_some() || matches!(self.phase, CompactionPhase::Remove(_)) {
            return;
        }
        if self.in_flight.is_some() {
            self.is_cancelled = true;
        } else {
            self.fail(Failure::Cancelled);
        }
    }

    /// Returns how the job ended, or `None` while it is running. A job that has ended issues no more operations.
    pub fn outcome(&self) -> Option<&Outcome> {
        self.outcome.as_ref()
    }

    fn name(&self, segment: SegmentMeta) -> SegmentName {
        SegmentName { partition: self.partition, base: segment.base, generation: segment.generation }
    }

    fn source_segment(&self) -> SegmentMeta {
        let last = self.segments.len() - 1;
        self.segments[self.source.segment.min(last)]
    }

    fn pay(&mut self, bytes: u64) {
        self.credit = self.credit.saturating_sub_unsigned(bytes);
    }

    fn on_window(&mut self, in_flight: &CompactionOp, bytes: Bytes) {
        self.source.window_at = self.source.position;
        let is_short = bytes.len() < in_flight.expected as usize;
        self.source.window = bytes;
        if is_short && !self.is_cancelled && !matches!(self.phase, CompactionPhase::Remove(_)) {
            self.damaged(SegmentDefect::Short);
        }
    }

    /// Processes the next batch, or advances to the next disk read or segment.
    fn work(&mut self) {
        match &self.phase {
            CompactionPhase::Finish => {
                self.outcome = Some(Outcome::Done(self.done.clone()));
                return;
            }
            CompactionPhase::Remove(failure) => {
                self.outcome = Some(Outcome::Failed(failure.clone()));
                return;
            }
            CompactionPhase::Map { .. } | CompactionPhase::Copy => {}
        }
        match self.next() {
            PassStep::Read { len } => {
                let segment = self.source_segment();
                let left = segment.bytes - self.source.position;
                let len = u32::try_from(left.min(len as u64)).expect("a batch has less than 2 GiB");
                let file = FileName::Segment(self.name(segment));
                self.todo.push_back(QueuedDiskOp::Read { file, position: self.source.position, len });
            }
            PassStep::Damaged(what) => self.damaged(what),
            PassStep::Batch(frame, batch) => {
                if let CompactionPhase::Map { has_batch } = self.phase {
                    self.map(&frame, &batch, has_batch);
                } else {
                    self.copy(&frame, &batch);
                }
                let unpacked = self.scratch.unpacked_bytes();
                self.pay(unpacked as u64);
                self.turn = self.turn.saturating_sub(batch.len() + unpacked);
            }
            PassStep::SegmentEnd => self.on_segment_end(),
        }
    }

    /// Returns the next step of the current pass over the segments. A returned batch shares the read buffer's memory.
    fn next(&mut self) -> PassStep {
        let segment = self.source_segment();
        let name = self.name(segment);
        let source = &mut self.source;
        let len = source.need.max(self.window_bytes);
        if source.position == 0 {
            if segment.bytes < SEGMENT_HEADER_BYTES as u64 {
                return PassStep::Damaged(BadHeader::Short.into());
            }
            if source.window.is_empty() {
                return PassStep::Read { len };
            }
            if let Err(bad) = SegmentHeader::parse_of(&name, &source.window) {
                return PassStep::Damaged(bad.into());
            }
            if !self.history.0.is_empty() && segment.succeeds(name, &source.window) {
                return PassStep::Damaged(SegmentDefect::Foreign);
            }
            source.position = FIRST_FRAME;
        }
        let skip = usize::try_from(source.position - source.window_at).expect("within the window");
        let window = source.window.slice(skip..);
        let seed = Seed::of_segment(&name);
        // In the new segment, offsets that are missing here would pass for compacted.
        let (expected, is_gapless) = (source.end.max(segment.base), name.compactions() == 0);
        match Scanner::new(seed, FrameCheckLevel::All, &window, source.position, segment.bytes).scan() {
            ScanResult::End if is_gapless && expected < segment.end => {
                PassStep::Damaged(BadFrame::CutShort.into())
            }
            ScanResult::End => PassStep::SegmentEnd,
            ScanResult::Incomplete { need } => {
                source.need = source.need.max(need);
                PassStep::Read { len: source.need.max(self.window_bytes) }
            }
            ScanResult::Bad(bad) => PassStep::Damaged(bad.into()),
            ScanResult::Frame(frame) => {
                if frame.base < expected || frame.end() > segment.end {
                    return PassStep::Damaged(SegmentDefect::Order);
                }
                if is_gapless && frame.base > expected {
                    return PassStep::Damaged(BadFrame::Offset { expected, found: frame.base }.into());
                }
                if self.history.excludes(&window[frame.batch.clone()]) {
                    return PassStep::Damaged(SegmentDefect::Foreign);
                }
                source.position = frame.end_position();
                source.end = frame.end();
                let batch = window.slice(frame.batch.clone());
                PassStep::Batch(frame, batch)
            }
        }
    }

    fn on_segment_end(&mut self) {
        self.source.next_segment();
        let is_last = self.source.segment == self.segments.len();
        if matches!(self.phase, CompactionPhase::Map { .. }) {
            if is_last {
                self.begin_copy(self.rule.dirty.end);
            }
            return;
        }
        if self.groups.front().is_some_and(|group| group.end == self.source.segment) {
            self.groups.pop_front();
            if let Some(output) = self.output.take() {
                self.records_written += output.records();
                let segment = output.close(&mut self.todo);
                self.done.bytes_out += segment.bytes;
                self.done.by.push(segment);
            }
        }
        if is_last {
            assert_eq!(self.records_written, self.done.records_out, "each kept record is in a new segment");
            if !self.done.by.is_empty() {
                self.todo.push_back(QueuedDiskOp::SyncFolder(self.partition));
            }
            self.phase = CompactionPhase::Finish;
        }
    }

    /// Records the newest offset of each key in the batch. This is compaction's first pass.
    fn map(&mut self, frame: &Frame, batch: &[u8], has_batch: bool) {
        self.scratch.clear();
        let is_aborted = self.rule.ledger.aborted_of(&frame.header).is_some();
        if frame.end() <= self.rule.dirty.start || frame.header.attributes.is_control() || is_aborted {
            return;
        }
        let bytes_max = self.rule.decompressed_bytes_max;
        let Ok(records) = records(&frame.header, batch, bytes_max, self.scratch.unpacked_mut()) else {
            return;
        };
        // Only a batch that clients can read as a whole may replace older records.
        if records.clone().any(|record| record.is_err()) {
            return;
        }
        let mut is_full = false;
        for record in records.flatten() {
            let offset = frame.base.plus(u64::from(record.offset_delta));
            let Some(key) = record.key else { continue };
            if self.rule.keys.note(key, offset) {
                continue;
            }
            // The map is full, so the dirty part ends before this batch. Some keys of
            // the batch may be in the map already. This does no harm: their newest
            // records are in this batch, which stays, so older ones may be removed.
            if has_batch {
                return self.begin_copy(frame.base);
            }
            // This batch alone has more keys than the map can hold. Records whose keys are not in the map are kept.
            is_full = true;
        }
        if is_full {
            self.begin_copy(frame.end());
        } else {
            self.phase = CompactionPhase::Map { has_batch: true };
        }
    }

    /// Begins the second pass, over all segments that begin before `end`.
    fn begin_copy(&mut self, end: Offset) {
        self.rule.dirty.end = end;
        self.segments.retain(|s| s.base < end);
        self.phase = CompactionPhase::Copy;
        self.source = PassCursor { need: self.source.need, ..PassCursor::at(0) };
        self.done.cleaned = end;
        self.done.replaced = self.segments.iter().map(|s| self.name(*s)).collect();
        self.done.bytes_in = self.segments.iter().map(|s| s.bytes).sum();
        let mut bytes = 0;
        for (i, segment) in self.segments.iter().enumerate() {
            match self.groups.back_mut() {
                Some(group) if bytes + segment.bytes <= self.segment_bytes => {
                    group.end = i + 1;
                    bytes += segment.bytes;
                }
                _ => {
                    self.groups.push_back(i..i + 1);
                    bytes = segment.bytes;
                }
            }
        }
    }

    /// Second pass: writes the part of a batch that survives compaction to the new segment.
    fn copy(&mut self, frame: &Frame, batch: &[u8]) {
        let group = self.groups.front().expect("a segment that is read belongs to a group").clone();
        let is_last = self.source.segment + 1 == group.end
            && frame.end_position() == self.segments[self.source.segment].bytes;
        let is_remembered =
            frame.header.producer.is_some_and(|p| self.producers.get(&p.id) == Some(&frame.base));
        let header_stays = is_last || is_remembered;
        let retention =
            self.rule.retention(frame, batch, header_stays, self.has_uncompacted_batch, &mut self.scratch);
        self.done.records_in += u64::from(frame.header.records);
        let (records, is_new) = match retention {
            BatchRetention::Gone => return,
            BatchRetention::Unchanged => (frame.header.records, false),
            BatchRetention::Whole => {
                self.has_uncompacted_batch = true;
                self.done.kept_whole += 1;
                (frame.header.records, false)
            }
            BatchRetention::Rewritten { records } => (records, true),
        };
        self.done.records_out += u64::from(records);
        self.rule.on_kept(&frame.header, records);
        let output = self.output.get_or_insert_with(|| {
            let segments = &self.segments[group];
            let newest = segments.iter().map(SegmentMeta::compactions).max().expect("a group has a segment");
            let name =
                SegmentName { partition: self.partition, base: segments[0].base, generation: newest + 1 };
            self.made.push(name);
            SegmentWriter::new(name, segments[0].begun_ms, &mut self.todo)
        });
        let (header, batch) = if is_new {
            let batch = self.scratch.batch.as_slice();
            (parse_header(batch).expect("it was just made"), batch)
        } else {
            (frame.header, batch)
        };
        assert_eq!(header.records, records, "a batch has the records that the rules have kept");
        let is_set_now = frame.header.delete_horizon_ms().is_none();
        let pending_ms = header.delete_horizon_ms().filter(|&at_ms| is_set_now || at_ms > self.rule.now_ms);
        self.horizon = self.horizon.max(pending_ms.map(|at_ms| (is_set_now, at_ms)));
        let needed = self.rule.waits_for(&header, frame.end());
        if header.delete_horizon_ms().is_some() && pending_ms.is_none() && needed > self.rule.removable {
            self.held = Some(self.held.map_or(needed, |held| held.min(needed)));
        }
        output.add(batch, frame.base, frame.end(), max_timestamp_ms(&header, batch));
        if output.buffered_bytes() >= self.window_bytes {
            output.flush(&mut self.todo);
        }
    }

    fn damaged(&mut self, what: SegmentDefect) {
        let file = FileName::Segment(self.name(self.source_segment()));
        let position = match what {
            SegmentDefect::Header(_) => 0,
            SegmentDefect::Short => self.source.position + self.source.window.len() as u64,
            _ => self.source.position,
        };
        self.fail(Failure::Damaged { file, position, what });
    }

    fn fail(&mut self, failure: Failure) {
        self.todo.clear();
        self.output = None;
        self.source.window = Bytes::new();
        for &name in &self.made {
            self.todo.push_back(QueuedDiskOp::Remove(FileName::Segment(name)));
            self.todo.push_back(QueuedDiskOp::Remove(FileName::Index(name)));
        }
        self.phase = CompactionPhase::Remove(failure);
    }
}
