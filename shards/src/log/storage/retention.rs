//! Deletes old segments by the age of their newest record and by the size of the log.
//!
//! Only whole segments are deleted, oldest first, and only up to the high watermark. First, the new log start is
//! recorded in the journal. The files are removed once that journal entry is flushed.
//!
//! An ordered set holds the expiry time of each log's first segment, so logs need not be scanned periodically.

use std::collections::{BTreeSet, VecDeque};

use super::ReplicationStateSource;
use super::core::StorageCore;
use super::log::PartitionLog;
use super::moves::MoveScheduler;
use crate::ids::Offset;
use crate::log::journal::Urgency;
use crate::log::segment::SegmentMeta;
use crate::log::segment::format::SEGMENT_HEADER_BYTES;
use crate::log::{Lsn, Note, Slot};
use crate::time::Instant;

/// Delay before retention is retried for a log whose expired segment could not be deleted.
const RETRY_MS: i64 = 10_000;
/// Timestamps that are ahead of the clock by more than this are ignored. A producer may send microseconds instead of
/// milliseconds, which dates its records far in the future. Without this limit, the segment that holds such a record
/// would never expire, nor would any later segment.
const AHEAD_MS_MAX: i64 = 60 * 60 * 1000;

/// The current monotonic and wall-clock times. Both are needed, because the wall clock may be set while the node runs.
#[derive(Clone, Copy)]
struct RetentionClocks {
    now: Instant,
    wall_ms: i64,
}

impl RetentionClocks {
    fn wall_ms_at(self, past: Instant) -> i64 {
        let ms = i64::try_from((self.now - past).as_millis()).unwrap_or(i64::MAX);
        self.wall_ms.saturating_sub(ms)
    }

    /// Whether the timestamp is plausible, so that the age of records can be computed from it.
    fn is_plausible(self, timestamp_ms: i64) -> bool {
        (0..=self.wall_ms.saturating_add(AHEAD_MS_MAX)).contains(&timestamp_ms)
    }
}

/// Returns the timestamp by which retention judges the age of `log.segments[at]`, in ms since the Unix epoch.
///
/// Normally this is the segment's largest record timestamp. If that timestamp is missing or implausible, the result is:
/// - for the last segment, the time of the log's latest segment write;
/// - for any other segment, the time at which the next segment was begun.
fn newest_ms(log: &PartitionLog, at: usize, clocks: RetentionClocks) -> i64 {
    let timestamp_ms = log.segments[at].max_timestamp_ms;
    match log.segments.get(at + 1) {
        _ if clocks.is_plausible(timestamp_ms) => timestamp_ms,
        Some(next) => next.begun_ms,
        None => log.grown.map_or(clocks.wall_ms, |grown| clocks.wall_ms_at(grown)),
    }
}

/// Computes the log start offset that the retention time and size limits call for. The last argument is the high
/// watermark; segments that extend past it are kept.
fn new_start(log: &PartitionLog, clocks: RetentionClocks, below: Offset) -> Offset {
    let config = &log.config;
    let is_old = |at| {
        config.retention_ms.is_some_and(|ms| newest_ms(log, at, clocks).saturating_add(ms) <= clocks.wall_ms)
    };
    // The size includes the frame header of each batch, but not the header of the file.
    let size = |segment: &SegmentMeta| segment.bytes.saturating_sub(SEGMENT_HEADER_BYTES as u64);
    let mut left: u64 = log.segments.iter().map(size).sum();
    let mut start = log.start;
    for (at, segment) in log.segments.iter().enumerate() {
        let is_last = at + 1 == log.segments.len();
        let is_too_much =
            !is_last && config.retention_bytes.is_some_and(|max| left.saturating_sub(size(segment)) >= max);
        let next = if is_last { log.moved.end } else { log.segments[at + 1].base };
        if !config.delete || next > below || !(is_old(at) || is_too_much) {
            break;
        }
        left -= size(segment);
        start = start.max(next);
    }
    start
}

/// When each log must be looked at next.
#[derive(Default, Debug)]
pub(super) struct RetentionSchedule {
    /// For each log, the time at which its first segment expires, in ms since the epoch.
    expiries: BTreeSet<(i64, Slot)>,
    /// Logs to check against their retention limits.
    oversized: VecDeque<Slot>,
}

/// A new log start that the journal has accepted, and that is still to be applied to the log.
pub(super) struct NewStart {
    pub slot: Slot,
    pub lsn: Lsn,
    pub start: Offset,
}

enum RetentionCheck {
    Started(NewStart),
    /// A segment is due for deletion, but cannot be deleted yet.
    Blocked,
    Nothing,
}

impl RetentionSchedule {
    pub fn check_soon(&mut self, slot: Slot) {
        self.oversized.push_back(slot);
    }

    /// Schedules a retention check for the time when the log's first segment expires. If the log has no segment yet,
    /// uses the time when its first batch expires.
    pub fn schedule(&mut self, core: &mut StorageCore, slot: Slot) {
        self.forget(core, slot);
        let clocks = clocks(core);
        let Some(log) = core.logs.get_mut(slot) else { return };
        log.grown.get_or_insert(clocks.now);
        let first = match log.tail.first_unmoved() {
            _ if !log.segments.is_empty() => newest_ms(log, 0, clocks),
            Some(batch) if clocks.is_plausible(batch.timestamp_ms) => batch.timestamp_ms,
            Some(_) => clocks.wall_ms,
            None => return,
        };
        let at = match (log.config.delete, log.config.retention_ms) {
            (true, Some(ms)) if log.dropped.is_none() => first.saturating_add(ms),
            _ => return,
        };
        log.expiry.set(&mut self.expiries, slot, Some(at));
    }

    pub fn forget(&mut self, core: &mut StorageCore, slot: Slot) {
        let Some(log) = core.logs.get_mut(slot) else { return };
        log.expiry.set(&mut self.expiries, slot, None);
    }

    pub fn due(&self, core: &StorageCore) -> Option<Instant> {
        if !core.is_serving() {
            return None;
        }
        let &(at, _) = self.expiries.first()?;
        Some(core.deadline_from_wall_ms(at))
    }

    /// Writes a new start to the journal for the next log that exceeds its limit on age or size. The caller applies it,
    /// and calls again.
    pub fn poll_new_start(
        &mut self,
        core: &mut StorageCore,
        moves: &mut MoveScheduler,
        replicas: &dyn ReplicationStateSource,
    ) -> Option<NewStart> {
        if core.is_stopping() {
            return None;
        }
        let clocks = clocks(core);
        while let Some(&(at, slot)) = self.expiries.first()
            && at <= clocks.wall_ms
        {
            self.forget(core, slot);
            match enforce_retention(core, moves, slot, clocks, replicas) {
                RetentionCheck::Started(new) => return Some(new),
                RetentionCheck::Blocked => {
                    let log = core.logs.get_mut(slot).expect("only a live log is blocked");
                    log.expiry.set(&mut self.expiries, slot, Some(clocks.wall_ms.saturating_add(RETRY_MS)));
                }
                RetentionCheck::Nothing => {}
            }
        }
        while let Some(slot) = self.oversized.pop_front() {
            if let RetentionCheck::Started(new) = enforce_retention(core, moves, slot, clocks, replicas) {
                return Some(new);
            }
        }
        None
    }
}

fn clocks(core: &StorageCore) -> RetentionClocks {
    RetentionClocks { now: core.now, wall_ms: core.wall_ms() }
}

/// Returns the metadata of the log's first `count` segments, for computing their age. If `max_timestamp_ms` is
/// missing or far in the future, the segment's estimated last write time replaces it.
pub(super) fn aged(core: &StorageCore, log: &PartitionLog, count: usize) -> Vec<SegmentMeta> {
    let clocks = clocks(core);
    let aged = |at| SegmentMeta { max_timestamp_ms: newest_ms(log, at, clocks), ..log.segments[at] };
    (0..count).map(aged).collect()
}

/// Writes the note that deletes the segments which exceed the log's retention time or size.
fn enforce_retention(
    core: &mut StorageCore,
    moves: &mut MoveScheduler,
    slot: Slot,
    clocks: RetentionClocks,
    replicas: &dyn ReplicationStateSource,
) -> RetentionCheck {
    let Some(log) = core.logs.live(slot) else { return RetentionCheck::Nothing };
    // Pending notes may change the segments. When they are applied, the log is examined again.
    // So it is when a frozen log thaws.
    if !log.notes.is_empty() || core.logs.is_frozen(slot) {
        return RetentionCheck::Nothing;
    }
    // Only segments can be deleted. So batches that expire in memory must be written to a segment first.
    if log.segments.is_empty() && log.tail.first_unmoved().is_some() && !log.work.is_due {
        moves.schedule_move(core, slot);
        return RetentionCheck::Blocked;
    }
    let below = replicas.high_watermark(slot);
    let bounds = replicas.retained(slot).unwrap_or(Offset::ZERO..below);
    let start = new_start(log, clocks, bounds.end.min(below)).max(bounds.start.min(below));
    if start <= log.start {
        // If the log start has advanced, the segments are due to be removed.
        // Otherwise the high watermark keeps them from being deleted.
        return if log.start > log.moved.start { RetentionCheck::Nothing } else { RetentionCheck::Blocked };
    }
    let partition = log.partition;
    let now = core.now;
    let Some(journal) = core.journal.as_mut() else { return RetentionCheck::Blocked };
    let Ok(written) = journal.note(now, partition, Note::Started { start }, Urgency::Lazy) else {
        return RetentionCheck::Blocked;
    };
    tracing::debug!(%partition, %start, "retention advanced the log start");
    RetentionCheck::Started(NewStart { slot, lsn: written.lsn, start })
}
