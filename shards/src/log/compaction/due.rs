//! Decides whether a log is due for compaction, and which part of the log to compact. This module is pure.

use super::super::segment::SegmentMeta;
use crate::ids::Offset;
use crate::mail::LogConfig;

/// A log's closed segments, and the offsets that bound their compaction.
#[derive(Clone, Copy, Debug)]
pub struct ClosedSegments<'a> {
    /// The closed segments, oldest first.
    pub segments: &'a [SegmentMeta],
    /// The offset before which compaction has processed every record.
    pub cleaned: Offset,
    /// The last stable offset. Records at or after it are not compacted, since they may still be truncated or aborted.
    pub stable: Offset,
}

impl ClosedSegments<'_> {
    /// Returns the time at which the oldest dirty segment reaches the maximum compaction lag, in ms since the epoch.
    pub fn overdue_ms(&self, config: &LogConfig) -> Option<i64> {
        let lag_ms = config.compaction_lag_ms_max?;
        Some(self.segments.iter().find(|s| s.end > self.cleaned)?.begun_ms.saturating_add(lag_ms))
    }

    /// Returns the segments that have no dirty records, as the input of a job that only removes expired tombstones.
    pub(crate) fn clean(&self) -> Option<CompactableRange> {
        let is_clean = |s: &&SegmentMeta| s.base < self.cleaned && s.end <= self.cleaned.min(self.stable);
        let (last, segment) = self.segments.iter().take_while(is_clean).enumerate().last()?;
        Some(CompactableRange {
            segments: last + 1,
            dirty_from: self.cleaned,
            upto: segment.end,
            dirty_permille: 0,
        })
    }
}

/// The part of a log that is due for compaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CompactableRange {
    /// Number of segments to compact, beginning with the first one of the log.
    pub segments: usize,
    /// First offset that no compaction has processed yet.
    pub dirty_from: Offset,
    /// End offset of the last segment to compact.
    pub upto: Offset,
    /// The dirty ratio of the selected segments, in thousandths: uncompacted bytes divided by total bytes. The log with
    /// the highest ratio is compacted first.
    pub dirty_permille: u32,
}

/// Returns the part of a log that is due for compaction, or `None`. Only logs of compacted topics can be due.
///
/// A segment is *dirty* if any of its records has not been compacted yet. A log is due once dirty segments make up the
/// configured share of its compactable bytes, or once the maximum compaction lag has passed.
///
/// The compactable part ends before the first segment that:
/// - extends past the last stable offset, or
/// - has a record younger than the minimum compaction lag.
///
/// A timestamp far in the future could block compaction forever, as it can in Kafka. The caller must therefore correct
/// missing or far-future max timestamps first. The corrected time must be no earlier than the segment's last write.
pub fn due(log: ClosedSegments<'_>, config: &LogConfig, now_ms: i64) -> Option<CompactableRange> {
    if !config.compact {
        return None;
    }
    let young_ms = now_ms.saturating_sub(config.compaction_lag_ms);
    let is_free = |s: &&SegmentMeta| {
        s.end <= log.stable && (config.compaction_lag_ms <= 0 || s.max_timestamp_ms <= young_ms)
    };
    let free = &log.segments[..log.segments.iter().take_while(is_free).count()];
    let last = free.last()?;
    let bytes_of = |s: &SegmentMeta| u128::from(s.bytes);
    let all: u128 = free.iter().map(bytes_of).sum();
    let dirty: u128 = free.iter().filter(|s| s.end > log.cleaned).map(bytes_of).sum();
    if dirty == 0 {
        return None;
    }
    let dirty_permille =
        u32::try_from(dirty * 1000 / all.max(1)).expect("a part of a whole is at most a thousand of it");
    let is_overdue = log.overdue_ms(config).is_some_and(|at_ms| at_ms <= now_ms);
    (is_overdue || dirty_permille >= config.dirty_permille).then_some(CompactableRange {
        segments: free.len(),
        dirty_from: log.cleaned,
        upto: last.end,
        dirty_permille,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn segment(base: u64, end: u64, bytes: u64, max_timestamp_ms: i64) -> SegmentMeta {
        SegmentMeta {
            base: Offset(base),
            end: Offset(end),
            generation: 0,
            bytes,
            max_timestamp_ms,
            begun_ms: 0,
        }
    }

    fn of(segments: &[SegmentMeta], cleaned: u64, stable: u64) -> ClosedSegments<'_> {
        ClosedSegments { segments, cleaned: Offset(cleaned), stable: Offset(stable) }
    }

    const COMPACTED: fn() -> LogConfig = || LogConfig { compact: true, ..LogConfig::default() };

    #[test]
    fn log_is_due_when_half_of_it_is_dirty() {
        let segments = [segment(0, 10, 1000, 5), segment(10, 20, 998, 6), segment(20, 30, 2, 7)];
        assert_eq!(due(of(&segments, 10, 30), &LogConfig::default(), 99), None, "not a compacted log");
        let found = due(of(&segments, 10, 30), &COMPACTED(), 99);
        let want =
            CompactableRange { segments: 3, dirty_from: Offset(10), upto: Offset(30), dirty_permille: 500 };
        assert_eq!(found, Some(want));
        assert_eq!(
            due(of(&segments, 10, 29), &COMPACTED(), 99),
            None,
            "the last one is not stable: 499 of 1000"
        );
        assert_eq!(due(of(&segments, 30, 30), &COMPACTED(), 99), None, "all clean");
        let eager = LogConfig { dirty_permille: 0, ..COMPACTED() };
        assert_eq!(due(of(&segments, 30, 30), &eager, 99), None, "all clean, even if any dirt is enough");
        assert_eq!(due(of(&segments, 29, 30), &eager, 99).map(|d| d.dirty_permille), Some(1));
        assert_eq!(due(of(&[], 0, 0), &eager, 99), None);
    }

    #[test]
    fn a_little_dirt_is_enough_after_the_maximum_lag() {
        let segments = [segment(0, 10, 1000, 5), SegmentMeta { begun_ms: 50, ..segment(10, 20, 1, 60) }];
        let config = LogConfig { compaction_lag_ms_max: Some(100), ..COMPACTED() };
        assert_eq!([149, 150].map(|now| due(of(&segments, 10, 20), &config, now).is_some()), [false, true]);
    }

    #[test]
    fn young_records_hold_back_what_is_behind_them() {
        let segments = [segment(0, 10, 100, 50), segment(10, 20, 100, 91), segment(20, 30, 100, 0)];
        let lagging = LogConfig { compaction_lag_ms: 10, ..COMPACTED() };
        let upto = |now| due(of(&segments, 0, 30), &lagging, now).map(|d| (d.segments, d.upto.0));
        assert_eq!(upto(59), None);
        assert_eq!(upto(60), Some((1, 10)));
        assert_eq!(upto(100), Some((1, 10)));
        assert_eq!(upto(101), Some((3, 30)));
    }
}
