//! What a shard knows of the records in a bucket.
//!
//! A partition's *history* is the part of it that is in the bucket. The metadata says how far that reaches.

use crate::ids::{LeaderEpoch, Offset, PartitionId};

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::TieredRange as Tiered;

/// Tells a shard of the histories in its metadata `V`. The rest of its interface to the bucket is [`crate::mail::tier`].
pub struct Histories<V> {
    /// Returns `None` if the topic is not tiered.
    pub of: fn(&V, PartitionId) -> Option<TieredRange>,
    /// Returns the partitions whose histories differ between an old view and a new one.
    pub changed: fn(&V, &V) -> Vec<PartitionId>,
}

/// The history of a partition whose topic is tiered. All records before `end` are committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TieredRange {
    /// The records before this offset are deleted, on disk too. `start <= end`.
    pub start: Offset,
    pub end: Offset,
    /// The leader epoch of the first record, where that is known without a read.
    pub first_epoch: Option<LeaderEpoch>,
    pub last_epoch: Option<LeaderEpoch>,
    /// The largest timestamp.
    pub newest_ms: i64,
    /// Whether new records are uploaded, and so must be kept until they are.
    pub is_copied: bool,
    /// Whether the leader was elected uncleanly.
    pub is_unclean: bool,
}

impl TieredRange {
    /// Returns the first offset that consumers can read, given that of the local log.
    pub fn first(&self, log_start: Offset) -> Offset {
        if self.start < self.end { self.start } else { self.start.max(log_start) }
    }

    /// Returns the offset from which retention must keep the local log (rule R54).
    pub fn kept_from(&self) -> Offset {
        if self.is_copied { self.end } else { Offset(u64::MAX) }
    }

    /// Whether a log may lead as it is. Otherwise it begins anew where the history ends (rule R55). `epoch_of` gives
    /// the leader epoch of an offset in `log`.
    pub fn is_continued_by(
        &self,
        log: std::ops::Range<Offset>,
        epoch_of: impl FnOnce(Offset) -> Option<LeaderEpoch>,
    ) -> bool {
        let may_differ = self.is_unclean && self.last_epoch.is_some() && log.start < self.end;
        log.end >= self.end && !(may_differ && epoch_of(Offset(self.end.0 - 1)) != self.last_epoch)
    }
}
