//! Read cursors. A cursor records where a read ended, so that a later read from that offset is recognized as
//! sequential. This module does no I/O.

use std::collections::BTreeMap;

use super::super::disk::SegmentName;
use crate::ids::{Offset, PartitionId};

/// Maximum number of cursors per log. At this limit, a new cursor replaces the least recently used one.
const PER_LOG_MAX: usize = 16;
/// Maximum number of cursors across all logs.
const ALL_MAX: usize = 8192;

/// Where the next batch lies in its segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct NextBatch {
    pub position: u64,
    /// Length of the batch, or 0 if it is not known.
    pub batch_bytes: u32,
}

#[derive(Clone, Copy, Debug)]
struct SegmentCursor {
    name: SegmentName,
    next_batch: NextBatch,
    used: u64,
}

/// Remembers the file positions at which recent reads ended, so that a sequential read needs no index lookup.
#[derive(Debug, Default)]
pub(super) struct SegmentCursors {
    all: BTreeMap<(PartitionId, Offset), SegmentCursor>,
    by_use: BTreeMap<u64, (PartitionId, Offset)>,
    uses: u64,
}

impl SegmentCursors {
    /// Remembers that a read ended at the offset `next`, and that the next batch is at
    /// `next_batch` in the segment `name`.
    pub fn put(&mut self, next: Offset, name: SegmentName, next_batch: NextBatch) {
        let key = (name.partition, next);
        self.remove(key);
        let log = self.all.range((name.partition, Offset(0))..=(name.partition, Offset(u64::MAX)));
        let crowded_out = if log.clone().count() >= PER_LOG_MAX {
            log.min_by_key(|(_, cursor)| cursor.used).map(|(key, _)| *key)
        } else if self.all.len() >= ALL_MAX {
            self.by_use.first_key_value().map(|(_, key)| *key)
        } else {
            None
        };
        if let Some(key) = crowded_out {
            self.remove(key);
        }
        self.uses += 1;
        self.all.insert(key, SegmentCursor { name, next_batch, used: self.uses });
        self.by_use.insert(self.uses, key);
    }

    /// If an earlier read of the segment `name` ended at the offset `next`, returns the file position of the next
    /// batch.
    pub fn find(&mut self, next: Offset, name: SegmentName) -> Option<NextBatch> {
        let cursor = self.all.get_mut(&(name.partition, next))?;
        if cursor.name != name {
            return None;
        }
        self.by_use.remove(&cursor.used);
        self.uses += 1;
        cursor.used = self.uses;
        self.by_use.insert(self.uses, (name.partition, next));
        Some(cursor.next_batch)
    }

    /// Whether an earlier read of the partition ended at the offset `next`.
    pub fn is_known(&self, partition: PartitionId, next: Offset) -> bool {
        self.all.contains_key(&(partition, next))
    }

    /// Drops the cursors that point at or past `position` in the segment `name`.
    pub fn forget(&mut self, name: SegmentName, position: u64) {
        self.forget_where(name.partition, |c| c.name == name && c.next_batch.position >= position);
    }

    pub fn forget_log(&mut self, partition: PartitionId) {
        self.forget_where(partition, |_| true);
    }

    fn forget_where(&mut self, partition: PartitionId, is: impl Fn(&SegmentCursor) -> bool) {
        let log = self.all.range((partition, Offset(0))..=(partition, Offset(u64::MAX)));
        let keys: Vec<_> = log.filter(|(_, c)| is(c)).map(|(key, _)| *key).collect();
        for key in keys {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: (PartitionId, Offset)) {
        if let Some(cursor) = self.all.remove(&key) {
            self.by_use.remove(&cursor.used);
        }
    }

    #[cfg(test)]
    pub fn len(&self) -> usize {
        assert_eq!(self.all.len(), self.by_use.len());
        self.all.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::{PartitionIndex, TopicId};

    fn name(index: u32) -> SegmentName {
        let partition = PartitionId { topic: TopicId(1), index: PartitionIndex(index) };
        SegmentName { partition, base: Offset(0), generation: 0 }
    }

    fn at(position: u64) -> NextBatch {
        NextBatch { position, batch_bytes: 0 }
    }

    #[test]
    fn the_cursor_used_longest_ago_makes_room_within_its_log() {
        let mut cursors = SegmentCursors::default();
        for i in 0..PER_LOG_MAX as u64 {
            cursors.put(Offset(i), name(1), at(100 + i));
        }
        cursors.put(Offset(9), name(2), at(7));
        assert_eq!(cursors.find(Offset(0), name(1)), Some(at(100)));
        cursors.put(Offset(77), name(1), at(177));
        assert_eq!(cursors.find(Offset(1), name(1)), None);
        assert_eq!(cursors.find(Offset(0), name(1)), Some(at(100)));
        assert_eq!(cursors.find(Offset(9), name(2)), Some(at(7)));
        assert_eq!(cursors.find(Offset(77), name(2)), None);
        cursors.forget(name(1), 110);
        assert_eq!(cursors.len(), 1 + 9, "positions 100 and 102 to 109 of the one, one of the other");
        cursors.forget_log(name(1).partition);
        assert_eq!(cursors.len(), 1);
    }

    #[test]
    fn cursors_of_many_logs_are_bounded() {
        let mut cursors = SegmentCursors::default();
        for i in 0..ALL_MAX as u32 + 100 {
            cursors.put(Offset(1), name(i), at(64));
        }
        assert_eq!(cursors.len(), ALL_MAX);
        assert_eq!(cursors.find(Offset(1), name(99)), None);
        assert_eq!(cursors.find(Offset(1), name(100)), Some(at(64)));
    }
}
