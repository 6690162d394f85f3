//! The state of one log: its segments, its recent batches in memory, and the journal entries that are not applied to
//! the segments yet.
//!
//! A `LogTable` owns each `PartitionLog`. A `PartitionLog` performs no disk operations: it only tracks pending work and records
//! the results. An idle log uses memory only for the `PartitionLog` struct and its list of segments.

mod compacted;
mod segments;
mod tail;
mod timer;

use std::collections::VecDeque;

pub(super) use self::compacted::CompactionProgress;
pub(super) use self::segments::{Segments, Unsynced};
use self::tail::Tail;
pub(super) use self::tail::TailBatch;
use self::timer::LogTimer;
use super::task::{FileChange, LogTask};
use crate::ids::{LeaderEpoch, Offset, PartitionId};
use crate::log::checkpoint::LogState;
use crate::log::disk::{FileName, SegmentName};
use crate::log::journal::Marker;
use crate::log::segment::SegmentMeta;
use crate::log::{Lsn, Note};
use crate::mail::LogConfig;
use crate::time::Instant;

/// The least age at which a segment rolls. A shorter `segment.ms` would make a file of nearly every batch.
const SEGMENT_MS_MIN: i64 = 1_000;

#[derive(Debug)]
pub(super) struct PartitionLog {
    pub partition: PartitionId,
    pub config: LogConfig,
    /// The current log start offset. It reflects all journal entries, even those not yet applied to the segments.
    /// `start <= end`.
    pub start: Offset,
    /// The current log end offset. It reflects all journal entries, even those not yet applied to the segments.
    pub end: Offset,
    /// Position of the log's last journal entry. For a log without entries, this is where the journal ended when the
    /// log was created.
    pub last: Lsn,
    /// Journal position of the last entry that cut records off the end of the log. Truncating the log, deleting it and
    /// advancing `start` past `end` all count as cuts.
    pub cut: Lsn,
    /// The lowest offset to which the log was truncated since its segments last reflected all cuts.
    pub truncated_to: Offset,
    /// The journal chunk that holds the log's last mark of its high watermark.
    pub marked: u64,
    /// The last leader epoch that this journal was told the log has joined, for the simulator's checkers.
    pub joined: Option<(LeaderEpoch, Marker)>,
    pub tail: Tail,
    /// Truncations, new log start offsets and log deletions that still have to be applied to the segment files, oldest
    /// first. In the journal, none of them comes before `moved.lsn`.
    pub notes: VecDeque<PendingNote>,
    /// How far the journal has been applied to the log's segments. Entries reach the journal first, so the segments may
    /// lag behind the log's current state.
    pub moved: MoveWatermark,
    pub segments: Segments,
    /// When the latest segment write began. Before the first write since startup, this is when the log was restored or
    /// first configured.
    ///
    /// Retention falls back on this time if the last segment has no plausible record timestamp.
    pub grown: Option<Instant>,
    pub compaction: CompactionProgress,
    pub unsynced: Unsynced,
    pub stray_files: StrayFiles,
    /// Whether its epochs or its start are a guess. A checkpoint stores this as
    /// [`Damage::has_unconfirmed_epochs`](crate::log::checkpoint::Damage::has_unconfirmed_epochs).
    pub is_rebuilt: bool,
    /// Whether it has come from another shard. The note of that handoff stands for a log that the checkpoint lacks.
    pub has_arrived: bool,
    /// Whether other replicas can repair the log, so that older copies of its segments count as damage (rule R62).
    pub is_compared: bool,
    /// Whether the partition had no other replica when the node started.
    pub was_only_copy: bool,
    pub work: FileWork,
    /// When retention next checks the log. Normally this is when the first segment expires.
    pub expiry: LogTimer,
    pub roll: LogTimer,
    /// Journal position of the entry that dropped the log ([`Note::Dropped`]), if any. Lookups skip a dropped log.
    pub dropped: Option<Lsn>,
    /// Whether the log was deleted at a time when the journal had no room to record the deletion. Lookups already treat
    /// the log as deleted. The [`Note::Dropped`] entry is appended once the journal has room.
    pub is_hidden: bool,
    /// Counts how often the log's files were truncated, or trimmed to a new log start offset.
    ///
    /// A checkpoint that finds a file missing uses this counter to tell whether the file was deleted on purpose.
    pub changes: u32,
    /// Number of the last checkpoint that includes the log, or 0 if there is none.
    pub checkpointed: u64,
    pub handoff: HandoffStage,
}

/// The work on a log's files, and the log's place in the queues for more.
#[derive(Debug, Default)]
pub(super) struct FileWork {
    /// A pending file operation that removes what a failed write left behind. It runs before any other work on the log.
    pub leftover: Option<Box<FileChange>>,
    /// The file update in progress. Updates run one at a time, so that the log's files change in the right order.
    pub task: Option<Box<LogTask>>,
    /// The log's sort key in the scheduling sets of `MoveScheduler`, or `None` if it is in neither.
    /// The key is the position of the oldest journal entry that the segments still lack.
    pub key: Option<Lsn>,
    /// Whether the log is queued to have its journal entries applied to its segments. The queue is in `MoveScheduler`.
    pub is_due: bool,
}

/// How far a log is on its way to another shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum HandoffStage {
    Staying,
    /// The log's files are brought up to date while it still takes appends.
    Leaving,
    /// Nothing may change the log.
    Frozen,
}

/// A journal entry that is not applied to the segments yet. It truncates the log, advances the log start offset or
/// deletes the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingNote {
    pub lsn: Lsn,
    pub note: Note,
    /// Whether recovery has inferred this truncation. The journal then lacks it, and `lsn` may equal `moved.lsn`.
    pub is_inferred: bool,
}

/// The state of a log's segments, which lag behind the journal. The segments include all journal entries up to position
/// `lsn`.
///
/// The segments may also already reflect a later advance of the log start offset; see [`PartitionLog::early_start`]. Replaying
/// that advance in recovery is harmless.
#[derive(Clone, Copy, Debug)]
pub(super) struct MoveWatermark {
    pub lsn: Lsn,
    /// The log start offset as last applied to the segment files. It may lag behind the log's current start offset.
    /// Never greater than `end`.
    pub start: Offset,
    pub end: Offset,
}

/// Whether a log's folder may have stray files. A stray file is one that belongs to none of the log's segments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum StrayFiles {
    /// The folder is as the previous run left it. It needs a check for stray files unless that run shut down cleanly.
    AsLeft,
    /// The folder may have stray files. It must be listed before anything is written to it.
    Unknown,
    /// The log was rebuilt from its segments, without a checkpoint, and the folder may have stray files.
    ///
    /// Sync the compacted segments before removing stray files. Until then, a stray compaction input may be the only
    /// durable copy of its records.
    Rebuilt,
    /// The folder has no stray files.
    CleanedUp,
}

impl PartitionLog {
    /// Creates an empty log. `last` is a position in the journal, and the log treats everything up to `last` as already
    /// applied. The caller must add only entries with later positions.
    pub fn new(partition: PartitionId, last: Lsn) -> Self {
        Self {
            partition,
            // Nothing is deleted until the log is configured.
            config: LogConfig { delete: false, ..LogConfig::default() },
            start: Offset::ZERO,
            end: Offset::ZERO,
            last,
            cut: Lsn::ZERO,
            truncated_to: Offset::ZERO,
            marked: 0,
            joined: None,
            tail: Tail::default(),
            notes: VecDeque::new(),
            moved: MoveWatermark { lsn: last, start: Offset::ZERO, end: Offset::ZERO },
            segments: Segments::default(),
            grown: None,
            compaction: CompactionProgress::default(),
            unsynced: Unsynced::default(),
            stray_files: StrayFiles::Unknown,
            is_rebuilt: false,
            has_arrived: false,
            is_compared: false,
            was_only_copy: false,
            work: FileWork::default(),
            expiry: LogTimer::default(),
            roll: LogTimer::default(),
            dropped: None,
            is_hidden: false,
            changes: 0,
            checkpointed: 0,
            handoff: HandoffStage::Staying,
        }
    }

    pub fn task(&self) -> Option<&LogTask> {
        self.work.task.as_deref()
    }

    pub fn name(&self, segment: &SegmentMeta) -> SegmentName {
        SegmentName { partition: self.partition, base: segment.base, generation: segment.generation }
    }

    /// Whether the log is what recovery assumes of one that it does not find. A checkpoint need not record such a log.
    pub fn is_blank(&self) -> bool {
        self.end == Offset::ZERO
            && !self.is_rebuilt
            && !self.has_arrived
            && self.last == self.moved.lsn
            && self.segments.is_empty()
            && self.notes.is_empty()
            && self.compaction.cleaned() == Offset::ZERO
    }

    /// Whether enough batches have accumulated to write them to a segment. The threshold is `move_bytes` or the segment
    /// size, whichever is smaller, so that small segments roll promptly. That matters because only closed segments can
    /// be compacted or deleted.
    pub fn is_worth_a_move(&self, move_bytes: u64) -> bool {
        self.tail.unmoved_bytes() >= move_bytes.min(u64::from(self.config.segment_bytes))
    }

    /// Returns for how long after its first batch a segment takes further batches.
    pub fn segment_span_ms(&self) -> i64 {
        self.config.segment_ms.max(SEGMENT_MS_MIN)
    }

    /// Returns the first journal entry that is not applied to the log's segments yet.
    pub fn first_unmoved(&self) -> Option<Lsn> {
        // The batches of a dropped log are no longer written to
        // segments. Only the `Dropped` note remains to be applied.
        if self.dropped.is_some() {
            return self.dropped;
        }
        let batch = self.tail.first_unmoved().map(|batch| batch.lsn);
        let note = self.notes.front().map(|note| note.lsn);
        [batch, note].into_iter().flatten().min()
    }

    /// Whether the next journal entry to apply to the segments is a truncation or deletion ([`Note`]), not a batch.
    pub fn starts_with_note(&self) -> bool {
        let batch = self.tail.first_unmoved().map(|batch| batch.lsn);
        self.notes.front().is_some_and(|note| batch.is_none_or(|batch| note.lsn < batch))
    }

    /// Returns a pending advance of the log start offset, if it may be applied ahead of earlier batches. This lets
    /// retention free space even when a full disk blocks segment writes.
    ///
    /// The advance must be the log's next pending change, must be durable, and must not pass the end of the segments.
    /// `flushed` is the sequence number of the last durable journal write.
    pub fn early_start(&self, flushed: u64) -> Option<PendingNote> {
        let first = self.notes.front().filter(|first| first.lsn.chunk <= flushed)?;
        matches!(first.note, Note::Started { start } if start <= self.moved.end).then_some(*first)
    }

    /// Returns the base offset of the oldest batch in memory, or the log end offset if there is none.
    ///
    /// Do not read this offset or later offsets from segments, because a truncation may not have reached the files yet.
    pub fn tail_base(&self) -> Offset {
        self.tail.front().map_or(self.end, |batch| batch.base)
    }

    pub fn push(&mut self, batch: TailBatch) {
        assert_eq!(batch.base, self.end, "a log has no gaps");
        assert!(batch.base < batch.next, "a batch holds a record");
        assert!(batch.lsn > self.last, "entries of a log ascend");
        self.end = batch.next;
        self.last = batch.lsn;
        self.tail.push(batch);
    }

    /// Applies `note` in memory: truncates the log, advances the log start offset or deletes the log. Returns the size
    /// in bytes of the removed batches that were not yet written to a segment.
    pub fn note(&mut self, lsn: Lsn, note: Note) -> u64 {
        assert!(lsn >= self.last, "entries of a log ascend");
        self.last = lsn;
        self.notes.push_back(PendingNote { lsn, note, is_inferred: false });
        let before = self.tail.unmoved_bytes();
        match note {
            Note::Truncated { end } => self.truncate_tail(end),
            Note::Started { start } => {
                if start > self.end {
                    self.truncate_tail(Offset::ZERO);
                    self.end = start;
                }
                self.start = self.start.max(start);
            }
            Note::Dropped => {
                self.truncate_tail(Offset::ZERO);
                self.dropped = Some(lsn);
            }
        }
        before - self.tail.unmoved_bytes()
    }

    /// Whether the segments may still hold records that were cut off.
    pub fn has_pending_cut(&self) -> bool {
        self.cut > self.moved.lsn || self.has_inferred_cut()
    }

    pub fn has_inferred_cut(&self) -> bool {
        self.notes.iter().any(|pending| pending.is_inferred)
    }

    /// Truncates the log in memory to `end`. Batches that end after it are removed.
    fn truncate_tail(&mut self, end: Offset) {
        self.truncated_to = if self.has_pending_cut() { self.truncated_to.min(end) } else { end };
        self.cut = self.last;
        self.tail.truncate(end);
        self.end = self.end.min(end);
        self.start = self.start.min(self.end);
    }

    /// Panics if the parts of the log contradict each other. It visits every segment, and every batch in memory.
    pub fn check_invariants(&self) {
        let Self { tail, segments, moved, compaction, work, .. } = self;
        assert!(self.start <= self.end, "a log starts before its end");
        assert!(moved.start <= moved.end, "the segments start before their end");
        assert!(moved.lsn <= self.last, "only journal entries are moved");
        assert!(
            self.has_pending_cut() || moved.end <= self.end,
            "only a pending cut leaves segments too long"
        );
        assert!(tail.iter_from(0).is_sorted_by(|a, b| a.next <= b.base && a.lsn < b.lsn), "batches ascend");
        assert!(tail.back().is_none_or(|last| last.next <= self.end), "the tail ends within the log");
        assert!(tail.first_unmoved().is_none_or(|next| next.lsn > moved.lsn), "a replay skips no batch");
        let unmoved_bytes: usize = tail.unmoved().map(|batch| batch.bytes.len()).sum();
        assert_eq!(tail.unmoved_bytes(), unmoved_bytes as u64, "unmoved batches are counted");
        assert!(segments.is_sorted_by(|a, b| a.end <= b.base), "segments do not overlap");
        assert!(segments.last().is_none_or(|last| last.end <= moved.end), "segments hold only what is moved");
        assert!(segments.active().is_none_or(|last| last.generation == 0), "only a plain segment grows");
        assert_eq!(segments.bytes(), segments::bytes_of(segments), "segments are counted");
        assert!(compaction.stored() <= compaction.cleaned(), "only what is compacted is stored as such");
        assert!(compaction.cleaned() <= moved.end, "only segments are compacted");
        assert!(work.task.is_some() || work.key == self.first_unmoved(), "unmoved entries are scheduled");
    }

    /// Returns the files whose changes may not be durable. `None` stands for the folder.
    pub fn unsynced_files(&self) -> Vec<Option<FileName>> {
        let Unsynced { from, folder } = self.unsynced;
        let new = self.segments.iter().rev().take_while(|s| from.is_some_and(|from| s.base >= from));
        let segments = new.filter(|s| !s.is_adopted()).map(|s| FileName::Segment(self.name(s)));
        segments.map(Some).chain(folder.then_some(None)).collect()
    }
}

/// Returns a snapshot of a log's segment state, in the form that a checkpoint records.
pub(super) fn state_of(log: &PartitionLog) -> LogState {
    LogState {
        partition: log.partition,
        moved: log.moved.lsn,
        noted: log.moved.lsn,
        start: log.moved.start,
        end: log.moved.end,
        high_watermark: Offset::ZERO,
        cleaned: log.compaction.cleaned(),
        segments: log.segments.to_vec(),
        epochs: Vec::new(),
        producers: Vec::new(),
        superseded: Vec::new(),
        ledger: None,
    }
}
