//! Rebuilds logs from their segments when there is no usable checkpoint.
//!
//! Every frame (a batch and its on-disk header) is read and checked. If a frame is missing or damaged, the rebuild
//! ignores the rest of that segment. A segment without a valid header was never finished and is skipped. Both cases may
//! leave offset gaps between segments. Recovery decides after the journal replay whether a gap counts as damage.
//!
//! Two segments on disk may overlap:
//!
//! - If neither is compacted, the later segment is used. The earlier segment is read only up to the later one's base
//!   offset. Its remainder can be ignored, because no checkpoint ever covered that part.
//! - Otherwise, the segment with the higher compaction generation is used.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::unread::UnreadSegments;
use crate::batch::{BatchHeader, max_timestamp_ms};
use crate::ids::{LeaderEpoch, Offset, PartitionId, ProducerId};
use crate::log::checkpoint::{LogState, ProducedBatch, ProducerState};
use crate::log::disk::{ASIDE, DiskError, DiskEvent, DiskOp, FileName, SegmentName};
use crate::log::journal::JournalStart;
use crate::log::segment::SegmentMeta;
use crate::log::segment::format::{BadHeader, SEGMENT_HEADER_BYTES, Seed, SegmentHeader};
use crate::log::segment::index::NO_TIMESTAMP;
use crate::log::segment::scan::{FrameCheckLevel, FrameOrderChecker, ScanResult, Scanner};
use crate::log::storage::core::StorageCore;
use crate::log::storage::disk_queue::StorageOp;
use crate::log::storage::task::{SEEK_BYTES, end_mark};
use crate::log::{FatalReason, Lsn};
use crate::sort;
use crate::transaction::ledger::Entry;

/// A gap in a log. The records before the gap stop at offset `end`, exclusive, and the log resumes at offset `next`.
#[derive(Clone, Copy, Debug)]
pub(super) struct LogHole {
    pub end: Offset,
    pub next: Offset,
}

/// Maximum number of idempotent producers that a rebuild restores per log, as in a running partition. At the limit, the
/// tenth that has been idle the longest is forgotten.
const PRODUCERS_MAX: usize = 10_000;
/// Maximum number of recent batches that a rebuild restores per producer.
const BATCHES_MAX: usize = 5;

#[derive(Debug, Default)]
pub(super) struct StorageRebuild {
    is_listed: bool,
    is_waiting: bool,
    folders: VecDeque<PartitionId>,
    log: Option<LogRebuild>,
    /// Where the checkpoint has the replay begin, if only some logs are rebuilt.
    start: Option<JournalStart>,
}

pub(super) enum RebuildOutput {
    /// A log is rebuilt, and has these gaps.
    Log(Box<LogState>, Vec<LogHole>),
    /// No folder is left, and the replay of the journal begins here.
    Done(JournalStart),
}

/// A log that is being rebuilt from the files in its folder.
#[derive(Debug)]
struct LogRebuild {
    state: LogState,
    producers: BTreeMap<ProducerId, ProducerState>,
    /// Segments that are still to be read, with their sizes. They are ordered by base offset. For equal offsets, the
    /// highest compaction generation comes first.
    files: VecDeque<(SegmentName, u64)>,
    /// Names of the marker files that record the new end offset of a truncated segment. Markers exist only for segments
    /// that reuse a journal file, because such a file may be shared and is never shortened.
    end_marks: Vec<SegmentName>,
    segment: Option<RebuildScan>,
    holes: Vec<LogHole>,
    suspect_gaps: SuspectGaps,
    /// The batches behind a hole count for producers and transactions only once the log is repaired.
    is_behind_hole: bool,
}

/// Which missing offsets are holes.
#[derive(Clone, Copy, Debug, Default)]
struct SuspectGaps {
    /// Those before the first segment.
    start: bool,
    /// Those beside a compacted segment.
    gaps: bool,
}

/// Scan state of the segment that is being read.
#[derive(Debug)]
struct RebuildScan {
    name: SegmentName,
    file_bytes: u64,
    meta: SegmentMeta,
    order: FrameOrderChecker,
    /// The offset at which the scan of this segment must stop, if any. This is the lower of:
    /// - the offset to which the segment was truncated, if a separate marker file records that offset;
    /// - for an uncompacted segment, the base offset of the next uncompacted segment.
    limit: Option<Offset>,
    need: usize,
}

impl LogRebuild {
    fn new(partition: PartitionId, files: Vec<(FileName, u64)>, suspect_gaps: SuspectGaps) -> Self {
        let end_marks = files.iter().filter_map(|&(file, bytes)| end_mark(file, bytes)).collect();
        let mut segments: Vec<(SegmentName, u64)> = files
            .into_iter()
            .filter_map(|(file, bytes)| match file {
                FileName::Segment(name) => Some((name, bytes)),
                _ => None,
            })
            .collect();
        sort::by_key(&mut segments, |(name, _)| (name.base, u32::MAX - name.compactions()));
        let state = LogState::tombstone(partition, Lsn::ZERO);
        Self {
            state,
            producers: BTreeMap::new(),
            files: segments.into(),
            end_marks,
            segment: None,
            holes: Vec::new(),
            suspect_gaps,
            is_behind_hole: false,
        }
    }

    /// Advances to the next segment that does not overlap the previous one. Returns its file and the position to read
    /// from, or `None` after the last segment.
    fn next_segment(&mut self) -> Option<(FileName, u64)> {
        while let Some((name, file_bytes)) = self.files.pop_front() {
            if self.state.segments.last().is_some_and(|last| name.base < last.end) {
                continue;
            }
            let meta = SegmentMeta {
                base: name.base,
                end: name.base,
                generation: name.generation,
                bytes: 0,
                max_timestamp_ms: NO_TIMESTAMP,
                begun_ms: 0,
            };
            let next = self.files.iter().find(|(next, _)| next.compactions() == 0 && next.base > name.base);
            let limit = next.map(|(next, _)| next.base).filter(|_| name.compactions() == 0);
            let marks = self
                .end_marks
                .iter()
                .filter(|mark| mark.generation == name.generation && mark.base > name.base);
            let limit = marks.map(|mark| mark.base).chain(limit).min();
            let order = FrameOrderChecker::new(&name);
            self.segment = Some(RebuildScan { name, file_bytes, meta, order, limit, need: 0 });
            return Some((FileName::Segment(name), 0));
        }
        None
    }

    fn take(&mut self, header: &BatchHeader, base: Offset, epoch: LeaderEpoch, batch: &[u8]) {
        if self.state.epochs.last().is_none_or(|&(last, _)| last < epoch) {
            self.state.epochs.push((epoch, base));
        }
        if self.is_behind_hole {
            return;
        }
        if let Some(entry) = Entry::of(header, base, batch) {
            self.state.ledger.get_or_insert_default().record(entry, base);
        }
        let Some((producer, last)) = header.producer.zip(header.last_sequence()) else { return };
        if self.producers.len() >= PRODUCERS_MAX && !self.producers.contains_key(&producer.id) {
            let newest = |known: &ProducerState| known.batches.last().map(|batch| batch.base);
            let mut offsets: Vec<_> = self.producers.values().map(newest).collect();
            let oldest = *offsets.select_nth_unstable(PRODUCERS_MAX / 10).1;
            let is_open =
                |id| self.state.ledger.as_ref().is_some_and(|ledger| ledger.open().contains_key(&id));
            self.producers.retain(|&id, known| newest(known) > oldest || is_open(id));
        }
        let known = self.producers.entry(producer.id).or_insert(ProducerState {
            id: producer.id,
            epoch: producer.epoch,
            batches: Vec::new(),
        });
        if known.epoch != producer.epoch {
            known.epoch = producer.epoch;
            known.batches.clear();
        }
        if known.batches.len() == BATCHES_MAX {
            known.batches.remove(0);
        }
        known.batches.push(ProducedBatch { first: producer.base_sequence, last, base });
    }

    /// Scans `window`, the bytes just read from the current segment. Returns the file and position to read next, or
    /// `None` at the segment's end. Fails with the file's name and format version if that version is not supported.
    fn window(
        &mut self,
        window: &Bytes,
        unread: &mut UnreadSegments,
    ) -> Result<Option<(FileName, u64)>, (FileName, u32)> {
        let mut segment = self.segment.take().expect("a window belongs to a segment");
        let file = FileName::Segment(segment.name);
        let mut at = segment.meta.bytes;
        let mut frames = window.as_ref();
        if at == 0 {
            let header = match SegmentHeader::parse_of(&segment.name, window) {
                Ok(header) => header,
                Err(BadHeader::Version(version)) => return Err((file, version)),
                Err(bad) => {
                    unread.note(segment.name, 0, segment.name.base, bad);
                    return Ok(None);
                }
            };
            segment.meta.begun_ms = header.begun_ms;
            at = SEGMENT_HEADER_BYTES as u64;
            frames = &window[SEGMENT_HEADER_BYTES..];
        }
        let mut scanner = Scanner::new(
            Seed::of_segment(&segment.name),
            FrameCheckLevel::All,
            frames,
            at,
            segment.file_bytes,
        );
        let bad = loop {
            match scanner.scan() {
                ScanResult::Frame(frame) if segment.limit.is_some_and(|limit| frame.base >= limit) => {
                    break None;
                }
                ScanResult::Frame(frame) => match segment.order.check(&frame) {
                    Ok(()) => {
                        self.is_behind_hole |= match self.state.segments.last() {
                            Some(last) => self.suspect_gaps.gaps && last.end < segment.name.base,
                            None => self.suspect_gaps.start && segment.name.base > Offset::ZERO,
                        };
                        self.take(&frame.header, frame.base, frame.epoch, &frames[frame.batch.clone()]);
                        segment.meta.bytes = frame.end_position();
                        segment.meta.end = frame.end();
                        let newest_ms = max_timestamp_ms(&frame.header, &frames[frame.batch.clone()]);
                        segment.meta.max_timestamp_ms = segment.meta.max_timestamp_ms.max(newest_ms);
                    }
                    Err(bad) => break Some(bad),
                },
                // The file has become shorter since it was listed.
                ScanResult::Incomplete { .. } if frames.len() < segment.need => break None,
                ScanResult::Incomplete { need } => {
                    let position = scanner.position();
                    segment.meta.bytes = position;
                    segment.need = need;
                    self.segment = Some(segment);
                    return Ok(Some((file, position)));
                }
                ScanResult::End => break None,
                ScanResult::Bad(bad) => break Some(bad),
            }
        };
        segment.meta.bytes = segment.meta.bytes.max(SEGMENT_HEADER_BYTES as u64);
        if let Some(bad) = bad {
            unread.note(segment.name, segment.meta.bytes, segment.meta.end, bad);
        }
        if segment.meta.end > segment.meta.base {
            if let Some(last) = self.state.segments.last() {
                let is_compacted = segment.name.compactions() > 0 || last.compactions() > 0;
                if (self.suspect_gaps.gaps || !is_compacted) && last.end < segment.meta.base {
                    self.holes.push(LogHole { end: last.end, next: segment.meta.base });
                }
            }
            self.state.segments.push(segment.meta);
        }
        Ok(None)
    }

    fn finish(mut self) -> Option<(LogState, Vec<LogHole>)> {
        let first = self.state.segments.first()?;
        self.state.start = if self.suspect_gaps.start { Offset::ZERO } else { first.base };
        // Records that are missing before the first segment may be lost instead of deleted, and never committed.
        self.state.high_watermark = self.state.start;
        self.state.end = self.state.segments.last()?.end;
        self.state.producers = self.producers.into_values().collect();
        Some((self.state, self.holes))
    }
}

impl StorageRebuild {
    pub fn of(folders: VecDeque<PartitionId>, start: JournalStart) -> Self {
        Self { is_listed: true, folders, start: Some(start), ..Self::default() }
    }

    /// Whether the folders are known, and no disk operation is in flight.
    pub fn can_step(&self) -> bool {
        self.is_listed && !self.is_waiting
    }

    /// Issues the next disk operation, or returns what is complete.
    pub fn step(&mut self, core: &mut StorageCore) -> Option<RebuildOutput> {
        assert!(self.can_step(), "a rebuild has one operation under way");
        if let Some(log) = &mut self.log {
            let Some((file, position)) = log.next_segment() else {
                let (state, holes) = self.log.take().expect("it was just seen").finish()?;
                return Some(RebuildOutput::Log(Box::new(state), holes));
            };
            self.read_segment(core, file, position);
            return None;
        }
        let Some(partition) = self.folders.pop_front() else {
            return Some(RebuildOutput::Done(self.start.unwrap_or(JournalStart::Begin)));
        };
        self.log = Some(LogRebuild::new(partition, Vec::new(), SuspectGaps::default()));
        self.is_waiting = true;
        core.issue(StorageOp::Recovery, |op| DiskOp::ListFolder { op, partition });
        None
    }

    fn read_segment(&mut self, core: &mut StorageCore, file: FileName, position: u64) {
        self.is_waiting = true;
        let segment = self.log.as_ref().and_then(|log| log.segment.as_ref());
        let segment = segment.expect("a segment is being read");
        let left = usize::try_from(segment.file_bytes.saturating_sub(position)).unwrap_or(usize::MAX);
        let len = u32::try_from((4 * SEEK_BYTES).max(segment.need).min(left)).unwrap_or(u32::MAX);
        core.issue(StorageOp::Recovery, |op| DiskOp::Read { op, file, position, len });
    }

    pub fn handle(&mut self, core: &mut StorageCore, event: DiskEvent, unread: &mut UnreadSegments) {
        let suspect_gaps = SuspectGaps { start: core.is_repair_enabled, gaps: core.salvages() };
        let event = match event {
            DiskEvent::Read { op, result: Err(error) }
                if suspect_gaps.gaps && (error.is_corruption() || error == DiskError::Missing) =>
            {
                DiskEvent::Read { op, result: Ok(Bytes::new()) }
            }
            event => event,
        };
        self.is_waiting = false;
        match event {
            DiskEvent::FoldersListed { result: Ok(folders), .. } => {
                self.is_listed = true;
                self.folders = folders
                    .into_iter()
                    .filter(|&folder| core.config.owned.owns(folder) && folder.index.0 & ASIDE == 0)
                    .collect();
            }
            DiskEvent::FolderListed { result: Ok(files), .. } => {
                let log = self.log.as_mut().expect("its folder was listed");
                *log = LogRebuild::new(log.state.partition, files, suspect_gaps);
            }
            DiskEvent::Read { result: Ok(window), .. } => {
                let log = self.log.as_mut().expect("its segment was read");
                match log.window(&window, unread) {
                    Ok(None) => {}
                    Ok(Some((file, position))) => self.read_segment(core, file, position),
                    Err((file, version)) => core.fail(FatalReason::SegmentFormat { file, version }),
                }
            }
            DiskEvent::FoldersListed { result: Err(error), .. }
            | DiskEvent::FolderListed { result: Err(error), .. }
            | DiskEvent::Read { result: Err(error), .. } => core.fail(FatalReason::RecoveryFailed { error }),
            other => unreachable!("{other:?} answers nothing of a rebuilding"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::{BatchBuilder, BatchProducer, parse_header};
    use crate::ids::{PartitionIndex, ProducerEpoch, Sequence, TopicId};

    #[test]
    fn of_too_many_producers_the_newest_are_restored() {
        let mut log = LogRebuild::new(
            PartitionId { topic: TopicId(1), index: PartitionIndex(0) },
            Vec::new(),
            SuspectGaps::default(),
        );
        let last = PRODUCERS_MAX as u64;
        for id in 0..=last {
            let producer =
                BatchProducer { id: ProducerId(id), epoch: ProducerEpoch(0), base_sequence: Sequence(0) };
            let batch = BatchBuilder::new().producer(producer).record(0, None, None).build();
            log.take(&parse_header(&batch).unwrap(), Offset(id), LeaderEpoch(0), &batch);
        }
        assert!(log.producers.contains_key(&ProducerId(last)) && !log.producers.contains_key(&ProducerId(0)));
    }
}
