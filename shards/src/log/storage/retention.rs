//! Deletes old segments by the age of their newest record and by the size of the log.
//!
//! Only whole segments are deleted, oldest first, and only up to the high watermark. First, the new log start is
//! recorded in the journal. The files are removed once that journal entry is flushed.
//!
//! An ordered set holds the expiry time of each log's first segment, so logs need not be scanned periodically.

use std::collections::{BTreeSet, VecDeque};

use super::log::PartitionLog;
use super::{ReplicationStateSource, Storage, StorageEvent, StorageShutdown};
use crate::ids::{Offset, PartitionId};
use crate::log::disk::SegmentName;
use crate::log::journal::Urgency;
use crate::log::segment::SegmentMeta;
use crate::log::segment::format::SEGMENT_HEADER_BYTES;
use crate::log::{Note, Slot};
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

/// When each log must be looked at next, and the files that retention gives back to the journal.
#[derive(Default, Debug)]
pub(super) struct RetentionSchedule {
    /// Deleted segments whose files are queued for reuse by the journal, or else for removal. Only segments that began
    /// as journal files qualify. The queue is processed one file at a time.
    pub returns: VecDeque<(Slot, SegmentName)>,
    /// For each log, the time at which its first segment expires, in ms since the epoch.
    pub expiries: BTreeSet<(i64, Slot)>,
    /// For each log that waits for a roll, the time at which that is due, in ms since the epoch.
    pub rolls: BTreeSet<(i64, Slot)>,
    /// Logs to check against their retention limits.
    pub oversized: VecDeque<Slot>,
}

impl Storage {
    /// Returns the size of each log, in bytes: its segments, and the records that are only in the journal.
    pub fn log_bytes(&self) -> Vec<(PartitionId, u64)> {
        self.slots().filter_map(|slot| Some((self.live(slot)?.partition, self.size_bytes(slot)))).collect()
    }

    /// Estimates the size of a log from an offset on.
    pub(crate) fn bytes_from(&self, slot: Slot, from: Offset) -> u64 {
        let Some(log) = self.live(slot) else { return 0 };
        let share = |bytes: u64, base: Offset, end: Offset| {
            let later = end.0.saturating_sub(from.0.max(base.0));
            (u128::from(bytes) * u128::from(later) / u128::from(end.0.saturating_sub(base.0).max(1))) as u64
        };
        let later = log.segments.iter().rev().take_while(|segment| segment.end > from);
        later.map(|of| share(of.bytes, of.base, of.end)).sum::<u64>()
            + share(log.unmoved_bytes, log.moved.end, log.end)
    }

    /// Has retention look at a log whose bounds have moved.
    pub(crate) fn check_retention_soon(&mut self, slot: Slot) {
        self.retention.oversized.push_back(slot);
    }

    /// Schedules a retention check for the time when the log's first segment expires. If the log has no segment yet,
    /// uses the time when its first batch expires.
    pub(super) fn schedule_expiry(&mut self, slot: Slot) {
        self.forget_expiry(slot);
        let clocks = self.clocks();
        let Some(log) = self.log_mut(slot) else { return };
        log.grown.get_or_insert(clocks.now);
        let first = match log.tail.get(log.tail_moved) {
            _ if !log.segments.is_empty() => newest_ms(log, 0, clocks),
            Some(batch) if clocks.is_plausible(batch.timestamp_ms) => batch.timestamp_ms,
            Some(_) => clocks.wall_ms,
            None => return,
        };
        let at = match (log.config.delete, log.config.retention_ms) {
            (true, Some(ms)) if log.dropped.is_none() => first.saturating_add(ms),
            _ => return,
        };
        log.expiry_ms = Some(at);
        self.retention.expiries.insert((at, slot));
    }

    fn clocks(&self) -> RetentionClocks {
        RetentionClocks { now: self.now, wall_ms: self.wall_ms() }
    }

    /// Returns the metadata of the log's first `count` segments, for computing their age. If `max_timestamp_ms` is
    /// missing or far in the future, the segment's estimated last write time replaces it.
    pub(super) fn aged(&self, log: &PartitionLog, count: usize) -> Vec<SegmentMeta> {
        let clocks = self.clocks();
        let aged = |at| SegmentMeta { max_timestamp_ms: newest_ms(log, at, clocks), ..log.segments[at] };
        (0..count).map(aged).collect()
    }

    pub(super) fn forget_expiry(&mut self, slot: Slot) {
        if let Some(at) = self.log_mut(slot).and_then(|log| log.expiry_ms.take()) {
            self.retention.expiries.remove(&(at, slot));
        }
    }

    pub(super) fn retention_due(&self) -> Option<Instant> {
        if !self.is_running() || self.stop != StorageShutdown::No {
            return None;
        }
        let &(at, _) = self.retention.expiries.first()?;
        Some(self.deadline_from_wall_ms(at))
    }

    /// Advances the log start of all logs that exceed their limits on age or size.
    pub(super) fn step_retention(&mut self, replicas: &dyn ReplicationStateSource) {
        if self.stop != StorageShutdown::No {
            return;
        }
        let clocks = self.clocks();
        while let Some(&(at, slot)) = self.retention.expiries.first()
            && at <= clocks.wall_ms
        {
            self.forget_expiry(slot);
            if !self.enforce_retention(slot, clocks, replicas) {
                self.recheck_retention(slot, clocks.wall_ms);
            }
        }
        while let Some(slot) = self.retention.oversized.pop_front() {
            self.enforce_retention(slot, clocks, replicas);
        }
    }

    /// Deletes the segments that exceed the log's retention time or size. Returns `false` if a segment is due for
    /// deletion but cannot be deleted yet.
    fn enforce_retention(
        &mut self,
        slot: Slot,
        clocks: RetentionClocks,
        replicas: &dyn ReplicationStateSource,
    ) -> bool {
        let Some(log) = self.live(slot) else { return true };
        // Pending notes may change the segments. When they are applied, the log is examined again.
        // So it is when a frozen log thaws.
        if !log.notes.is_empty() || self.handoffs.is_frozen(slot) {
            return true;
        }
        // Only segments can be deleted. So batches that expire in memory must be written to a segment first.
        if log.segments.is_empty() && log.tail_moved < log.tail.len() && !log.is_move_due {
            self.schedule_move(slot);
            return false;
        }
        let below = replicas.high_watermark(slot);
        let bounds = replicas.retained(slot).unwrap_or(Offset::ZERO..below);
        let start = new_start(log, clocks, bounds.end.min(below)).max(bounds.start.min(below));
        if start <= log.start {
            // If the log start has advanced, the segments are due to be removed.
            // Otherwise the high watermark keeps them from being deleted.
            return log.start > log.moved.start;
        }
        let partition = log.partition;
        let now = self.now;
        let Some(journal) = self.journal.as_mut() else { return false };
        let Ok(written) = journal.note(now, partition, Note::Started { start }, Urgency::Lazy) else {
            return false;
        };
        tracing::debug!(%partition, %start, "retention advanced the log start");
        self.apply_note(slot, written.lsn, Note::Started { start });
        self.events.push_back(StorageEvent::Started { slot, start });
        true
    }

    /// Schedules a write of the log's in-memory batches to a segment. The write waits until those batches are durable
    /// in the journal.
    pub(super) fn schedule_move(&mut self, slot: Slot) {
        let Some(log) = self.log_mut(slot) else { return };
        if let Some(last) = log.tail.back() {
            let chunk = last.lsn.chunk;
            log.is_move_due = true;
            self.moves.due_logs.push_back((chunk, slot));
        }
    }

    fn recheck_retention(&mut self, slot: Slot, now_ms: i64) {
        let at = now_ms.saturating_add(RETRY_MS);
        if let Some(log) = self.log_mut(slot) {
            log.expiry_ms = Some(at);
            self.retention.expiries.insert((at, slot));
        }
    }
}
