//! What a shard exchanges with the thread that reaches the bucket.

use super::{Answer, EpochEnd, Located, PartitionError, ReadOut, ReplyTo};
use crate::ids::{LeaderEpoch, Offset, PartitionId};

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{TierCommand as Order, TierJob as Job, TierNotice as Notice};

/// The content of [`super::Op::Tier`].
#[derive(Clone, Debug)]
pub enum TierCommand {
    /// Asks the shard for its [`Backlog`], and has it send its [`TierJob`]s to the sender from now on.
    Survey,
    /// Has the shard pass on the result of a [`TierJob`].
    Finish(ReplyTo, Answer),
    /// Asks a leader for the first offset on its disk, or else for the last one in the bucket.
    Border { current_epoch: Option<LeaderEpoch>, is_local: bool },
}

/// The content of [`Answer::Tier`].
#[derive(Clone, Debug)]
pub enum TierNotice {
    Backlog(Vec<Backlog>),
    Job(ReplyTo, PartitionId, TierJob),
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
pub enum TierJob {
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

impl TierJob {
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
