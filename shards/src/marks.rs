//! Names the rare branches of repair, election, handoff and recovery, so that the simulator can aim faults at them and
//! list those that it never reached. A node pays one store to a thread's own memory for each.

use std::cell::Cell;

thread_local! {
    static REACHED: Cell<u128> = const { Cell::new(0) };
}

macro_rules! marks {
    ($($(#[$doc:meta])+ $name:ident,)+) => {
        /// A rare branch.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
        #[non_exhaustive]
        pub enum RareBranch {
            $($(#[$doc])+ $name,)+
        }

        impl RareBranch {
            /// Every branch, in the order of their discriminants.
            pub const ALL: &[Self] = &[$(Self::$name,)+];
        }
    };
}

marks! {
    /// The controller elects a member of the ELR, because the ISR is empty.
    ElrElected,
    /// The controller elects the last leader, because the ISR and the ELR are empty.
    LastLeaderElected,
    /// The controller elects a replica that may lack committed records.
    UncleanElected,
    /// The controller passes a lead to a replica outside the ISR.
    HandoverLeavesIsr,
    /// The controller refuses to pass a lead on, because the successor cannot lead.
    HandoverRefused,
    /// The controller refuses an ISR with a node that is fenced, stopping or registered anew.
    IsrMemberIneligible,
    /// A proposed ISR is too small to confirm the copies of a quorum.
    IsrTooSmallToConfirm,
    /// The assured copies of a partition fall, because a holder is removed or has lost records.
    AssuredFalls,
    /// A leaving log is frozen, and its last piece is written out.
    HandoffFrozen,
    /// The write that decides a handoff begins.
    HandoffDeciding,
    /// A replica has arrived at its new shard, and neither checkpoint says so yet.
    HandoffArrived,
    /// A replica that had begun to leave its shard stays.
    HandoffGivenUp,
    /// A shard holds its requests until a barrier has passed the old owner.
    HandoffBarrier,
    /// A replica arrives at a shard that is stopping.
    HandoffMeetsStop,
    /// Recovery restores a log that arrived after the checkpoint.
    ArrivalRestored,
    /// Recovery has only the folder of a log that has arrived from another shard.
    ArrivalRebuilt,
    /// A node's files disagree on which shard has a log.
    LogDisputed,
    /// Recovery finds the checkpoint damaged.
    CheckpointDamaged,
    /// Recovery finds the checkpoint older than the journal.
    CheckpointOlder,
    /// A log that was rebuilt from its segments is truncated to where the journal continues.
    RebuiltLogMeetsJournal,
    /// Recovery repeats a deletion that the journal lacks.
    DropRepeated,
    /// The journal ends earlier than other files say, so its positions are used again.
    JournalEndLost,
    /// Recovery skips damaged entries of the journal.
    JournalEntriesLost,
    /// Recovery gives up uncommitted records that lost entries may have truncated.
    SalvageRewinds,
    /// A log is found without a checkpoint, and may have begun earlier.
    LogStartUnknown,
    /// A truncation meets damage before the place at which it cuts a segment.
    TruncationInDamage,
    /// A segment's file is missing or too short.
    SegmentFileLacking,
    /// A repaired segment takes the place of the damaged one, and no checkpoint says so yet.
    SegmentReplaced,
    /// The feature level rises to where a partition commits by a majority of its holders.
    MajorityBegins,
    /// A read meets a batch of another history than its log's.
    ForeignBatchRead,
    /// A rebuilt log's leader epochs are compared with another replica's.
    EpochsCompared,
    /// A rebuilt log takes over another replica's leader epochs, and is read again.
    EpochsAdopted,
    /// A follower truncates where its leader's log diverges.
    FollowerTruncates,
    /// A follower truncates records below its high watermark.
    CommittedTruncated,
    /// A follower empties its log and restarts it where its leader's begins.
    LogRestarts,
    /// A replica notes on its disk that it has reached the start of a leader epoch.
    EpochJoined,
    /// A replica lowers its trust, because it is about to give up committed records.
    Relinquishes,
    /// A checkpoint says so.
    RelinquishingStored,
    /// Such a replica has caught up.
    Refilled,
    /// A replica that may have lost its end is proven.
    SuspectProven,
    /// An elected replica begins to compare its log.
    CandidateStands,
    /// It leads although too few replicas have confirmed its log.
    CandidateLeadsUnconfirmed,
    /// It passes the lead to a better log.
    CandidatePassesLead,
    /// It copies the end of a better log.
    CandidateCopiesTail,
    /// It truncates what the better log does not have.
    CandidateTruncates,
    /// It cannot be repaired, and gives way to a whole replica.
    CandidateGivesWay,
    /// A leader that has added nothing steps back before a follower that has seen more committed.
    LeaderStepsBack,
    /// A leader with a hole passes the lead on.
    LeaderResigns,
    /// A leader truncates at a hole that was never committed.
    UncommittedHoleTruncated,
    /// A leader lets tombstones go, since all replicas have compacted that far.
    RemovalAdvances,
    /// A log that is copied from a compacted one notes which tombstones it will lack.
    CopyLacksTombstones,
    /// A follower finds that its log ends before removed tombstones.
    LogEndsStale,
    /// Such a log is recopied, and goes on.
    StaleLogResumes,
    /// A replica learns of a hole.
    HoleFound,
    /// It begins to write a segment anew.
    RepairBegins,
    /// It begins to fetch a whole segment, because tombstones may be lost.
    RecopyBegins,
    /// Another replica supplies batches for that.
    RepairSupplied,
    /// The new segment takes the place of the old one.
    RepairDone,
    /// The new segment is given up.
    RepairFails,
    /// A repaired log is read for its producers and transactions.
    LogReread,
    /// A follower refuses to truncate committed records.
    VetoRaised,
    /// The leader passes the lead to it.
    VetoUpheld,
    /// The leader goes on.
    VetoOverruled,
    /// Committed records are written to a folder beside the log.
    SetAside,
    /// A voter of the metadata log that has restarted refuses a candidate, because another voter has a better log.
    CandidateBelowFloor,
    /// A voter of the metadata log stops waiting for a missing voter.
    VoterOverdue,
    // The simulator aims no faults at the marks from here on. They show that a test reaches its situation.
    /// A stream has records for an in-sync follower, and no flow-control credit.
    CreditRunsOut,
    /// A truncation closes the segment that it cuts.
    TruncatedSegmentClosed,
    /// A compaction that began without other replicas is cancelled, because the partition gets some.
    CompactionMeetsNewReplica,
    /// A leader that has lost tombstones truncates at the uncommitted hole where its followers wait.
    StaleLeaderTruncates,
}

const _: () = assert!(RareBranch::ALL.len() <= u128::BITS as usize);

/// Notes that this thread has taken `branch`.
#[inline]
pub fn reach(branch: RareBranch) {
    REACHED.set(REACHED.get() | 1 << branch as u32);
}

/// Returns the branches that this thread has taken since the last call.
pub fn take() -> impl Iterator<Item = RareBranch> {
    let mut left = REACHED.take();
    std::iter::from_fn(move || {
        let branch = RareBranch::ALL.get(left.trailing_zeros() as usize)?;
        left &= left - 1;
        Some(*branch)
    })
}
