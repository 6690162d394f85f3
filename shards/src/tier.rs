//! What a shard knows of the records in a bucket, and what it exchanges with the thread that reaches the bucket.
//!
//! A partition's *history* is the part of it that is in the bucket. The metadata says how far that reaches.

use crate::ids::{LeaderEpoch, Offset, PartitionId};
use crate::mail::{Answer, EpochEnd, Located, PartitionError, ReadOut, ReplyTo};

/// The history of a partition whose topic is tiered. All records before `end` are committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Tiered {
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

impl Tiered {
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

/// The content of [`crate::mail::Op::Tier`].
#[derive(Clone, Debug)]
pub enum Order {
    /// Asks the shard for its [`Backlog`], and has it send its [`Job`]s to the sender from now on.
    Survey,
    /// Has the shard pass on the result of a [`Job`].
    Finish(ReplyTo, Answer),
    /// Asks a leader for the first offset on its disk, or else for the last one in the bucket.
    Border { current_epoch: Option<LeaderEpoch>, is_local: bool },
}

/// The content of [`Answer::Tier`].
#[derive(Clone, Debug)]
pub enum Notice {
    Backlog(Vec<Backlog>),
    Job(ReplyTo, PartitionId, Job),
}

/// The part of a replica that its history does not have yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Backlog {
    pub partition: PartitionId,
    pub leads: Option<LeaderEpoch>,
    pub from: Offset,
    /// The last stable offset.
    pub below: Offset,
    /// An estimate.
    pub bytes: u64,
}

/// An operation that needs the bucket or the metadata, with what the replica can say of it.
#[derive(Clone, Debug)]
pub enum Job {
    /// `ends` is the answer without its records.
    Read {
        from: Offset,
        bytes_max: usize,
        first_whole: bool,
        is_committed: bool,
        ends: ReadOut,
    },
    /// Finds the first record before `below` that is not older than `at_ms`. Without one the answer is `local`.
    Search {
        at_ms: i64,
        below: Offset,
        local: Result<Option<Located>, PartitionError>,
    },
    /// Finds the end of an epoch that is older than the local log. That is `local` at the latest.
    EpochEnd {
        local: EpochEnd,
    },
    Delete {
        before: Offset,
    },
}

impl Job {
    /// Returns the answer for a job that the bucket has failed. Clients try again.
    pub fn failed(&self) -> Answer {
        self.refusal(PartitionError::StorageFailed)
    }

    /// Returns the answer for a job that only needs more time, which no client takes for damage.
    pub fn late(&self) -> Answer {
        self.refusal(PartitionError::OffsetNotAvailable)
    }

    fn refusal(&self, error: PartitionError) -> Answer {
        match self {
            Self::Read { .. } => Answer::Read(Err(error.into())),
            Self::Search { .. } => Answer::Located(Err(error)),
            Self::EpochEnd { .. } => Answer::EpochEnd(Err(error)),
            Self::Delete { .. } => Answer::Deleted(Err(PartitionError::TimedOut)),
        }
    }
}
