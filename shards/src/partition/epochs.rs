//! The leader-epoch cache of one partition: the offset at which each leader's records begin. This module does no I/O.
//!
//! The cache gives the end offset of each leader epoch. A follower uses that offset to find where its log diverges from
//! the leader's. A consumer uses it to detect a truncation of records that it has already read (KIP-101, KIP-279,
//! KIP-320).

use std::ops::Range;

use crate::ids::{LeaderEpoch, Offset};
use crate::mail::EpochEnd;

/// The leader epochs of a log, each with its first offset. Both the epochs and the offsets ascend strictly.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct EpochCache {
    entries: Vec<EpochEntry>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct EpochEntry {
    epoch: LeaderEpoch,
    start: Offset,
}

impl EpochCache {
    /// Records that `epoch` begins at offset `start`, and drops older epochs that hold no records as a result.
    ///
    /// Does nothing if this epoch or a later one is already known, so it is safe to call on every append.
    pub fn begin(&mut self, epoch: LeaderEpoch, start: Offset) {
        if self.entries.last().is_some_and(|last| last.epoch >= epoch) {
            return;
        }
        while self.entries.last().is_some_and(|last| last.start >= start) {
            self.entries.pop();
        }
        self.entries.push(EpochEntry { epoch, start });
    }

    /// Records that `offsets` have `epoch`, in a log that ends at `log_end`. Returns whether that is news.
    pub(super) fn correct(&mut self, epoch: LeaderEpoch, offsets: Range<Offset>, log_end: Offset) -> bool {
        let Range { start, end } = offsets;
        if start >= end || [start, Offset(end.0 - 1)].map(|offset| self.epoch_of(offset)) == [Some(epoch); 2]
        {
            return false;
        }
        let behind =
            self.epoch_of(end).filter(|_| end < log_end).map(|epoch| EpochEntry { epoch, start: end });
        let later = self.entries.split_off(self.entries.partition_point(|e| e.start < end));
        self.entries.retain(|e| e.epoch <= epoch && e.start < start);
        for entry in [EpochEntry { epoch, start }].into_iter().chain(behind).chain(later) {
            self.begin(entry.epoch, entry.start);
        }
        true
    }

    /// Returns each leader epoch with its first offset, in ascending order, for a checkpoint.
    pub fn to_list(&self) -> Vec<(LeaderEpoch, Offset)> {
        self.entries.iter().map(|e| (e.epoch, e.start)).collect()
    }

    /// Rebuilds the cache from the result of [`Self::to_list`].
    pub fn from_list(list: &[(LeaderEpoch, Offset)]) -> Self {
        let mut cache = Self::default();
        for &(epoch, start) in list {
            cache.begin(epoch, start);
        }
        cache
    }

    /// Removes the epochs that begin at or after `end`, the new end of the log.
    pub fn cut(&mut self, end: Offset) {
        while self.entries.last().is_some_and(|last| last.start >= end) {
            self.entries.pop();
        }
    }

    /// Removes the epochs that ended at or before `start`, the new start of the log. If an epoch contains `start`, its
    /// first offset is raised to `start`.
    pub fn start_at(&mut self, start: Offset) {
        let after = self.entries.partition_point(|e| e.start <= start);
        if let Some(gone) = after.checked_sub(1) {
            self.entries.drain(..gone);
            self.entries[0].start = start;
        }
    }

    /// Returns the newest leader epoch, or `None` if the cache is empty.
    pub fn latest(&self) -> Option<LeaderEpoch> {
        self.entries.last().map(|e| e.epoch)
    }

    /// Returns the last leader epoch that begins at or before `offset`, or `None` if there is no such epoch.
    pub fn epoch_of(&self, offset: Offset) -> Option<LeaderEpoch> {
        let after = self.entries.partition_point(|e| e.start <= offset);
        after.checked_sub(1).map(|i| self.entries[i].epoch)
    }

    /// Returns the largest known epoch at or below `asked`, and its end offset. An epoch ends where the next known one
    /// begins, and the last one ends at `log_end`. The result is `None` if all known epochs are larger than `asked`.
    pub fn end_of(&self, asked: LeaderEpoch, log_end: Offset) -> Option<EpochEnd> {
        let after = self.entries.partition_point(|e| e.epoch <= asked);
        let entry = self.entries[..after].last()?;
        let end = self.entries.get(after).map_or(log_end, |next| next.start);
        Some(EpochEnd { epoch: entry.epoch, end })
    }

    /// Answers a client's query for the end offset of a leader epoch. The rules are those of Kafka's
    /// `LeaderEpochFileCache`:
    /// - If `asked` is larger than all known epochs, the result is `None`. This log never had records of that epoch,
    ///   and the client resets its position.
    /// - If `asked` is smaller than all known epochs, that epoch's records have been deleted. The result is the log's
    ///   first offset, so that a client at this offset can keep reading.
    /// - Otherwise the result is that of [`Self::end_of`].
    pub fn end_for_client(&self, asked: LeaderEpoch, log_end: Offset) -> Option<EpochEnd> {
        let first = self.entries.first()?;
        if self.latest()? < asked {
            return None;
        }
        Some(self.end_of(asked, log_end).unwrap_or(EpochEnd { epoch: asked, end: first.start }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cache() -> EpochCache {
        let mut c = EpochCache::default();
        c.begin(LeaderEpoch(1), Offset(0));
        c.begin(LeaderEpoch(3), Offset(10));
        c.begin(LeaderEpoch(3), Offset(12));
        c.begin(LeaderEpoch(6), Offset(20));
        c
    }

    #[test]
    fn an_epoch_ends_where_the_next_begins() {
        let c = cache();
        let end = |asked| c.end_of(LeaderEpoch(asked), Offset(25)).map(|e| (e.epoch.0, e.end.0));
        assert_eq!(end(0), None);
        assert_eq!(end(1), Some((1, 10)));
        assert_eq!(end(2), Some((1, 10)));
        assert_eq!(end(5), Some((3, 20)));
        assert_eq!(end(6), Some((6, 25)));
        assert_eq!(end(9), Some((6, 25)));
    }

    #[test]
    fn a_record_belongs_to_the_epoch_that_began_at_or_before_it() {
        let c = cache();
        assert_eq!(c.epoch_of(Offset(9)), Some(LeaderEpoch(1)));
        assert_eq!(c.epoch_of(Offset(10)), Some(LeaderEpoch(3)));
        assert_eq!(c.epoch_of(Offset(99)), Some(LeaderEpoch(6)));
        assert_eq!(EpochCache::default().epoch_of(Offset(0)), None);
    }

    #[test]
    fn a_cut_log_forgets_the_epochs_behind_the_cut() {
        let mut c = cache();
        c.cut(Offset(10));
        assert_eq!(c.to_list(), [(LeaderEpoch(1), Offset(0))]);
        c.begin(LeaderEpoch(4), Offset(10));
        assert_eq!(c.epoch_of(Offset(10)), Some(LeaderEpoch(4)));
    }

    #[test]
    fn a_log_that_begins_later_keeps_the_epoch_of_its_first_record() {
        let mut c = cache();
        c.start_at(Offset(15));
        assert_eq!(c.to_list(), [(LeaderEpoch(3), Offset(15)), (LeaderEpoch(6), Offset(20))]);
        c.start_at(Offset(20));
        assert_eq!(c.to_list(), [(LeaderEpoch(6), Offset(20))]);
        c.start_at(Offset(90));
        assert_eq!(c.to_list(), [(LeaderEpoch(6), Offset(90))]);
        assert_eq!(EpochCache::from_list(&c.to_list()).to_list(), c.to_list());
    }

    #[test]
    fn a_correction_moves_the_boundaries_no_further_than_it_must() {
        let corrected = |epoch, offsets: Range<u64>| {
            let mut c = cache();
            c.correct(LeaderEpoch(epoch), Offset(offsets.start)..Offset(offsets.end), Offset(25));
            Vec::from_iter(c.to_list().into_iter().map(|(epoch, start)| (epoch.0, start.0)))
        };
        assert_eq!(corrected(3, 12..14), [(1, 0), (3, 10), (6, 20)]);
        assert_eq!(corrected(3, 5..6), [(1, 0), (3, 5), (6, 20)]);
        assert_eq!(corrected(1, 12..14), [(1, 0), (3, 14), (6, 20)]);
        assert_eq!(corrected(2, 8..20), [(1, 0), (2, 8), (6, 20)]);
        assert_eq!(corrected(3, 15..25), [(1, 0), (3, 10)]);
    }

    #[test]
    fn an_epoch_without_records_is_forgotten() {
        let mut c = cache();
        c.begin(LeaderEpoch(7), Offset(25));
        c.begin(LeaderEpoch(8), Offset(25));
        assert_eq!(c.end_of(LeaderEpoch(7), Offset(30)).map(|e| e.epoch), Some(LeaderEpoch(6)));
        assert_eq!(c.latest(), Some(LeaderEpoch(8)));
    }
}
