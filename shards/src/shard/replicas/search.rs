//! Searches a log for a record by its timestamp, one batch at a time. The caller does the I/O.
//!
//! The log offers only one kind of lookup: given a timestamp, it returns the first batch that has a record at or after
//! that time.
//! - Finding the first record at or after a timestamp takes one lookup.
//! - To find the largest timestamp, the search first looks up the maximum that the log has recorded. If the batch with
//!   that timestamp is deleted or not committed yet, the search falls back to a binary search over timestamps.

use std::ops::Range;

use bytes::Bytes;

use crate::batch::{self, TimestampMatch};
use crate::ids::Offset;

/// The value that means "no timestamp". No record has a smaller timestamp.
const TIMESTAMP_MS_MIN: i64 = -1;
/// Maximum number of lookups in one search: two initial probes, plus 64 for a binary search over all timestamps.
const LOOKUPS_MAX: u32 = 66;

/// A search by timestamp. It covers only records that were already committed when the search began.
#[derive(Clone, Debug)]
pub(super) struct TimestampSearch {
    /// Only batches that end at or before this offset are searched.
    pub below: Offset,
    /// The high watermark when the search began. The search never goes beyond this offset.
    pub high_watermark: Offset,
    goal: TimestampGoal,
    /// The last non-empty batch that a lookup returned. The search takes its result from this batch.
    best: Option<Bytes>,
    lookups: u32,
    /// The first hole that the log has had during the search. A repair may have filled it behind a lookup.
    hole: Option<Range<Offset>>,
}

#[derive(Clone, Copy, Debug)]
enum TimestampGoal {
    AtOrAfter(i64),
    /// Finds the largest timestamp by bisection, asking "is there a record at or after time T?". `known_ms` is the
    /// largest timestamp found so far, and `upto_ms` is the upper bound.
    ///
    /// The log's stored maximum is not enough, because it may stem from a deleted or uncommitted record.
    Largest {
        known_ms: i64,
        upto_ms: i64,
    },
}

impl TimestampSearch {
    pub fn first_at_or_after(timestamp_ms: i64, below: Offset) -> Self {
        Self {
            below,
            high_watermark: below,
            goal: TimestampGoal::AtOrAfter(timestamp_ms),
            best: None,
            lookups: 0,
            hole: None,
        }
    }

    /// Begins a search for the largest timestamp, and for the first record that has it.
    /// - `upto_ms`: a time that no timestamp in the log exceeds.
    /// - `below`: the offset at which the search stops.
    pub fn largest(upto_ms: i64, below: Offset) -> Self {
        let goal = TimestampGoal::Largest { known_ms: TIMESTAMP_MS_MIN - 1, upto_ms };
        Self { below, high_watermark: below, goal, best: None, lookups: 0, hole: None }
    }

    /// Narrows the search to the records before `below`.
    pub fn before(self, below: Offset) -> Self {
        Self { below, ..self }
    }

    /// Returns the next timestamp to look up in the log, or `None` when the search is done. Pass
    /// the lookup's result to [`Self::take`].
    pub fn next_lookup(&self) -> Option<i64> {
        match self.goal {
            TimestampGoal::AtOrAfter(timestamp_ms) => (self.lookups == 0).then_some(timestamp_ms),
            TimestampGoal::Largest { known_ms, upto_ms } if known_ms >= upto_ms => None,
            // The largest timestamp that the log remembers is right in most cases.
            TimestampGoal::Largest { upto_ms, .. } if self.lookups == 0 => Some(upto_ms),
            // First find out whether there is any record, because a binary search may have to begin in the far future.
            TimestampGoal::Largest { known_ms, .. } if self.best.is_none() => Some(known_ms + 1),
            TimestampGoal::Largest { known_ms, upto_ms } => {
                Some(known_ms.saturating_add_unsigned(upto_ms.abs_diff(known_ms).div_ceil(2)))
            }
        }
    }

    /// Advances the search with the answer to [`Self::next_lookup`]. `batch` is the first batch with a timestamp at or
    /// after the requested time, if any.
    pub fn take(&mut self, batch: Option<Bytes>) {
        let asked_ms = self.next_lookup().expect("it is an answer to a question");
        self.lookups += 1;
        assert!(self.lookups <= LOOKUPS_MAX, "a search narrows with each answer: {self:?}");
        let header = batch.as_ref().and_then(|batch| batch::parse_header(batch).ok());
        if let TimestampGoal::Largest { known_ms, upto_ms } = &mut self.goal {
            match header.as_ref().zip(batch.as_ref()) {
                Some((header, batch)) => *known_ms = batch::max_timestamp_ms(header, batch).max(asked_ms),
                None => *upto_ms = asked_ms - 1,
            }
        }
        // A batch that compaction left without records does not count.
        if header.is_some_and(|header| header.records > 0) {
            self.best = batch;
        }
    }

    pub fn on_hole(&mut self, hole: Option<Range<Offset>>) {
        self.hole = self.hole.take().into_iter().chain(hole).min_by_key(|hole| hole.start);
    }

    /// Returns a hole whose records may win over the one that was `found`, since their timestamps are unknown.
    pub fn rival_hole(&self, found: Option<TimestampMatch>) -> Option<Range<Offset>> {
        let end = match (self.goal, found) {
            (TimestampGoal::AtOrAfter(_), Some(found)) => found.offset,
            _ => self.below,
        };
        self.hole.clone().filter(|hole| hole.start < end)
    }

    /// Returns the timestamp from which an earlier record would win over the one that was found, unless earlier records
    /// reach only `newest_ms`.
    pub fn rival_ms(&self, newest_ms: i64, found_ms: Option<i64>) -> Option<i64> {
        match self.goal {
            TimestampGoal::AtOrAfter(at_ms) => (newest_ms >= at_ms).then_some(at_ms),
            TimestampGoal::Largest { .. } => (Some(newest_ms) >= found_ms).then_some(newest_ms),
        }
    }

    /// Returns the record that the search found. The result is `None` if no batch was found, or if that batch has no
    /// matching record at or after `log_start`.
    pub fn found(&self, log_start: Offset) -> Option<TimestampMatch> {
        let batch = self.best.as_ref()?;
        let header = batch::parse_header(batch).ok()?;
        match self.goal {
            TimestampGoal::AtOrAfter(timestamp_ms) => {
                batch::first_at_or_after(&header, batch, log_start, timestamp_ms)
            }
            TimestampGoal::Largest { .. } => batch::largest_timestamp(&header, batch, log_start),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::BatchBuilder;

    /// Searches `log`, a list of batch timestamps, for its maximum. `believed_ms` is the initial guess, which may be
    /// too high. Returns `(largest timestamp, number of lookups)`.
    fn largest(log: &[i64], believed_ms: i64) -> (Option<i64>, u32) {
        let mut search = TimestampSearch::largest(believed_ms, Offset(0));
        while let Some(at_ms) = search.next_lookup() {
            let first = log.iter().find(|&&ms| ms >= at_ms);
            search.take(first.map(|&ms| BatchBuilder::new().record(ms, None, None).build()));
        }
        (search.found(Offset(0)).map(|found| found.timestamp_ms), search.lookups)
    }

    #[test]
    fn largest_timestamp_that_the_log_knows_takes_one_question() {
        assert_eq!(largest(&[5, 9, 7], 9), (Some(9), 1));
        assert_eq!(largest(&[-1], -1), (Some(-1), 1));
    }

    #[test]
    fn largest_timestamp_is_found_whatever_the_log_believes() {
        let now_ms = 1_700_000_000_000;
        for log in [&[now_ms, now_ms + 9, now_ms + 3][..], &[9, 5, 7], &[0], &[-1, -1], &[i64::MAX, 3]] {
            let largest_ms = log.iter().copied().max();
            for believed_ms in [i64::MAX, i64::MAX - 1, now_ms * 2, now_ms + 10] {
                if Some(believed_ms) >= largest_ms {
                    let (found, lookups) = largest(log, believed_ms);
                    assert_eq!(found, largest_ms, "{log:?} {believed_ms}");
                    assert!(lookups <= LOOKUPS_MAX);
                }
            }
        }
    }

    #[test]
    fn empty_log_takes_two_questions() {
        assert_eq!(largest(&[], i64::MAX), (None, 2));
    }

    #[test]
    fn first_record_takes_one_question() {
        let mut search = TimestampSearch::first_at_or_after(7, Offset(0));
        assert_eq!(search.next_lookup(), Some(7));
        search.take(Some(BatchBuilder::new().record(5, None, None).record(8, None, None).build()));
        assert_eq!(search.next_lookup(), None);
        assert_eq!(search.found(Offset(0)), Some(TimestampMatch { offset: Offset(1), timestamp_ms: 8 }));
    }
}
