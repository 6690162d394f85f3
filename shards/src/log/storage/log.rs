//! The state of one log: its segments, its recent batches in memory, and the journal entries that are not applied to
//! the segments yet.
//!
//! A `LogTable` owns each `PartitionLog`. A `PartitionLog` performs no disk operations: it only tracks pending work and records
//! the results. An idle log uses memory only for the `PartitionLog` struct and its list of segments.

use std::collections::VecDeque;

use bytes::Bytes;

use super::ReadRequest;
use super::index::IndexState;
use super::task::{FileChange, LogTask};
use crate::batch;
use crate::ids::{Offset, PartitionId};
use crate::log::checkpoint::LogState;
use crate::log::disk::SegmentName;
use crate::log::journal::chunk::EntryPlace;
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
    /// The newest batches, kept in memory. They have no gaps and extend to the log end offset. They include every batch
    /// that is not yet written to a segment.
    pub tail: VecDeque<TailBatch>,
    /// Number of batches at the front of `tail` that are also in a segment.
    pub tail_moved: usize,
    /// Truncations, new log start offsets and log deletions that still have to be applied to the segment files, oldest
    /// first. In the journal, all of them come after `moved.lsn`.
    pub notes: VecDeque<PendingNote>,
    /// Size of the batches in `tail` that are not yet written to a segment, in bytes.
    pub unmoved_bytes: u64,
    /// How far the journal has been applied to the log's segments. Entries reach the journal first, so the segments may
    /// lag behind the log's current state.
    pub moved: MoveWatermark,
    /// The log's segments, ordered by base offset.
    pub segments: Vec<SegmentMeta>,
    pub segment_bytes: u64,
    /// Whether batches may be appended to the last segment.
    pub is_last_segment_active: bool,
    /// When the latest segment write began. Before the first write since startup, this is when the log was restored or
    /// first configured.
    ///
    /// Retention falls back on this time if the last segment has no plausible record timestamp.
    pub grown: Option<Instant>,
    /// The index file of the active segment.
    pub index: IndexState,
    /// Compaction has processed everything before this offset.
    pub cleaned: Offset,
    /// How much of `cleaned` the last complete checkpoint holds. A crash undoes the compactions beyond it.
    pub cleaned_stored: Offset,
    /// The same for the checkpoint in progress.
    pub cleaned_storing: Offset,
    /// When the tombstones that the last compaction kept expire, in ms since the epoch. A restart loses this time, and
    /// they then stay until new records cause a compaction.
    pub horizon_ms: Option<i64>,
    /// The last compaction kept expired tombstones or markers that can go once all replicas have compacted this far.
    pub held: Option<Offset>,
    /// The log is not compacted again before this time.
    pub paused_until: Instant,
    /// Base offset of the first segment that may have unsynced bytes, or `None` if everything is synced.
    pub unsynced_from: Option<Offset>,
    /// Whether the index file of the active segment was truncated and has not been synced since.
    pub index_unsynced: bool,
    /// Whether files were created in or removed from the log's folder since the folder was last synced.
    pub folder_unsynced: bool,
    pub stray_files: StrayFiles,
    /// See [`Damage::has_unconfirmed_epochs`](crate::log::checkpoint::Damage::has_unconfirmed_epochs).
    pub has_unconfirmed_epochs: bool,
    /// A pending file operation that removes what a failed write left behind. It runs before any other work on the log.
    pub leftover: Option<Box<FileChange>>,
    /// The file update in progress. Updates run one at a time, so that the log's files change in the right order.
    pub work: Option<Box<LogTask>>,
    /// The log's sort key in the scheduling sets of `MoveScheduler`, or `None` if it is in neither.
    /// The key is the position of the oldest journal entry that the segments still lack.
    pub key: Option<Lsn>,
    /// Whether the log is queued to have its journal entries applied to its segments. The queue is in `MoveScheduler`.
    pub is_move_due: bool,
    /// When retention next checks the log, in ms since the epoch. Normally this is when the first segment expires.
    /// `RetentionSchedule` holds the same value.
    pub expiry_ms: Option<i64>,
    /// The log's key in `RollSchedule`, if it is there.
    pub roll_ms: Option<i64>,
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

/// How far a log is on its way to another shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum HandoffStage {
    Staying,
    /// The log's files are brought up to date while it still takes appends.
    Leaving,
    /// Nothing may change the log.
    Frozen,
}

/// A batch that is kept in memory.
#[derive(Clone, Debug)]
pub(super) struct TailBatch {
    pub base: Offset,
    /// The offset after the batch's last offset.
    pub next: Offset,
    /// The largest timestamp of this batch and all earlier ones, in ms since
    /// the epoch. It never decreases, so that `tail` can be searched by it.
    pub max_timestamp_ms: i64,
    /// The largest timestamp of this batch alone, in ms since the epoch, as computed by [`batch::max_timestamp_ms`].
    pub timestamp_ms: i64,
    /// When the batch was appended or replayed.
    pub arrived: Instant,
    pub lsn: Lsn,
    /// Not set for a replayed batch, whose file is never adopted.
    pub place: EntryPlace,
    pub bytes: Bytes,
}

/// A journal entry that is not applied to the segments yet. It truncates the log, advances the log start offset or
/// deletes the log.
#[derive(Clone, Copy, Debug)]
pub(super) struct PendingNote {
    pub lsn: Lsn,
    pub note: Note,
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
            tail: VecDeque::new(),
            tail_moved: 0,
            notes: VecDeque::new(),
            unmoved_bytes: 0,
            moved: MoveWatermark { lsn: last, start: Offset::ZERO, end: Offset::ZERO },
            segments: Vec::new(),
            segment_bytes: 0,
            is_last_segment_active: false,
            grown: None,
            index: IndexState::Unknown,
            cleaned: Offset::ZERO,
            cleaned_stored: Offset::ZERO,
            cleaned_storing: Offset::ZERO,
            horizon_ms: None,
            held: None,
            paused_until: Instant::ZERO,
            unsynced_from: None,
            index_unsynced: false,
            folder_unsynced: false,
            stray_files: StrayFiles::Unknown,
            has_unconfirmed_epochs: false,
            leftover: None,
            work: None,
            key: None,
            is_move_due: false,
            expiry_ms: None,
            roll_ms: None,
            dropped: None,
            is_hidden: false,
            changes: 0,
            checkpointed: 0,
            handoff: HandoffStage::Staying,
        }
    }

    pub fn name(&self, segment: &SegmentMeta) -> SegmentName {
        SegmentName { partition: self.partition, base: segment.base, generation: segment.generation }
    }

    /// Notes that the records from `offset` on may be ones that compaction has not seen.
    pub fn dirty_from(&mut self, offset: Offset) {
        for cleaned in [&mut self.cleaned, &mut self.cleaned_stored, &mut self.cleaned_storing] {
            *cleaned = offset.min(*cleaned);
        }
    }

    /// Whether the log is empty at offset 0, with no pending changes. A checkpoint need not record such a log.
    pub fn is_blank(&self) -> bool {
        self.end == Offset::ZERO
            && self.last == self.moved.lsn
            && self.segments.is_empty()
            && self.notes.is_empty()
            && self.cleaned == Offset::ZERO
    }

    /// Whether enough batches have accumulated to write them to a segment. The threshold is `move_bytes` or the segment
    /// size, whichever is smaller, so that small segments roll promptly. That matters because only closed segments can
    /// be compacted or deleted.
    pub fn is_worth_a_move(&self, move_bytes: u64) -> bool {
        self.unmoved_bytes >= move_bytes.min(u64::from(self.config.segment_bytes))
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
        let batch = self.tail.get(self.tail_moved).map(|batch| batch.lsn);
        let note = self.notes.front().map(|note| note.lsn);
        [batch, note].into_iter().flatten().min()
    }

    /// Whether the next journal entry to apply to the segments is a truncation or deletion ([`Note`]), not a batch.
    pub fn starts_with_note(&self) -> bool {
        let batch = self.tail.get(self.tail_moved).map(|batch| batch.lsn);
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
        let before = self.tail.back().map_or(i64::MIN, |b| b.max_timestamp_ms);
        // The producer may have left out the largest timestamp. It cannot
        // be added to the header, since the CRC covers this field.
        let timestamp_ms = match batch.timestamp_ms {
            known_ms @ 0.. => known_ms,
            _ => batch::parse_header(&batch.bytes).map_or(-1, |h| batch::max_timestamp_ms(&h, &batch.bytes)),
        };
        self.end = batch.next;
        self.last = batch.lsn;
        self.unmoved_bytes += batch.bytes.len() as u64;
        self.tail.push_back(TailBatch { max_timestamp_ms: timestamp_ms.max(before), timestamp_ms, ..batch });
    }

    /// Applies `note` in memory: truncates the log, advances the log start offset or deletes the log. Returns the size
    /// in bytes of the removed batches that were not yet written to a segment.
    pub fn note(&mut self, lsn: Lsn, note: Note) -> u64 {
        assert!(lsn >= self.last, "entries of a log ascend");
        self.last = lsn;
        self.notes.push_back(PendingNote { lsn, note });
        let before = self.unmoved_bytes;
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
        before - self.unmoved_bytes
    }

    /// Truncates the log in memory to `end`. Batches that end after it are removed.
    fn truncate_tail(&mut self, end: Offset) {
        self.truncated_to = if self.cut > self.moved.lsn { self.truncated_to.min(end) } else { end };
        self.cut = self.last;
        let kept = self.tail.partition_point(|batch| batch.next <= end);
        for batch in self.tail.drain(kept..).skip(self.tail_moved.saturating_sub(kept)) {
            self.unmoved_bytes -= batch.bytes.len() as u64;
        }
        self.tail_moved = self.tail_moved.min(kept);
        self.end = self.end.min(end);
        self.start = self.start.min(self.end);
    }

    /// Marks the batches up to `lsn` as written to a segment. Returns the total size of the newly marked batches, in
    /// bytes.
    pub fn mark_moved_upto(&mut self, lsn: Lsn) -> u64 {
        let moved = self.tail.partition_point(|batch| batch.lsn <= lsn).max(self.tail_moved);
        let bytes = self.tail.range(self.tail_moved..moved).map(|batch| batch.bytes.len() as u64).sum();
        self.tail_moved = moved;
        self.unmoved_bytes -= bytes;
        bytes
    }

    /// Evicts the batch at journal position `lsn` from memory. Batches must be evicted oldest first.
    ///
    /// Returns `Some` if the batch was evicted or was already gone. Returns `None` if the batch must stay because it is
    /// not yet in a segment.
    pub fn evict(&mut self, lsn: Lsn) -> Option<()> {
        match self.tail.front() {
            Some(front) if front.lsn == lsn => {
                if self.tail_moved == 0 {
                    return None;
                }
                self.tail_moved -= 1;
                self.tail.pop_front();
                if self.tail.is_empty() {
                    self.tail.shrink_to_fit();
                }
                Some(())
            }
            // A truncation or a compaction has already removed the batch.
            _ => Some(()),
        }
    }

    /// Drops the in-memory batches before offset `end`, because compaction has rewritten them on disk. Batches that are
    /// not yet in a segment stay.
    ///
    /// The shard's memory accounting does not shrink until normal eviction reaches the dropped batches.
    pub fn evict_compacted(&mut self, end: Offset) {
        let count = self.tail.partition_point(|batch| batch.next <= end).min(self.tail_moved);
        self.tail.drain(..count);
        self.tail_moved -= count;
    }

    /// Fills `parts` with the requested batches from memory, starting with the batch that contains `wanted.from`.
    pub fn find_in_tail(&self, wanted: ReadRequest, parts: &mut Vec<Bytes>) {
        let is_before = |batch: &TailBatch| batch.next <= wanted.from;
        // Most readers want the newest batches, and a binary search would touch cold memory.
        let newer = self.tail.iter().rev().take(4).position(is_before);
        let first =
            newer.map_or_else(|| self.tail.partition_point(is_before), |newer| self.tail.len() - newer);
        let mut bytes = 0;
        for batch in self.tail.range(first..) {
            bytes += batch.bytes.len();
            let fits = bytes <= wanted.bytes_max || (parts.is_empty() && wanted.first_whole);
            if batch.next > wanted.below || !fits {
                break;
            }
            parts.push(batch.bytes.clone());
        }
    }

    /// Ends the appends to the last segment.
    pub fn close_last_segment(&mut self) {
        (self.is_last_segment_active, self.index) = (false, IndexState::Unknown);
    }

    pub fn recount(&mut self) {
        self.segment_bytes = self.segments.iter().map(|s| s.bytes).sum();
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
        cleaned: log.cleaned,
        segments: log.segments.clone(),
        epochs: Vec::new(),
        producers: Vec::new(),
        superseded: Vec::new(),
        ledger: None,
    }
}
