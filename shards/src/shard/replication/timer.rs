//! The timers of replication. Those that are due at the same time fire in the order of the variants.

use crate::ids::{NodeId, ShardId};
use crate::log::Slot;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(super) enum ReplicationTimer {
    /// Reconnects to the given remote shard. If already connected, retries the requests to replicate partitions from
    /// it.
    Link(NodeId, ShardId),
    /// Retries appending replicated records that the log could not accept.
    Stalled,
    /// Sends the high watermark updates that could not piggyback on records in time.
    Watermarks,
    /// Resumes sending records to followers outside the ISR.
    CatchUp,
    /// Resumes sending records to throttled followers.
    Throttle,
    /// Checks the ISRs for followers that lag.
    Lag,
    /// Logs the number of events that got no line of their own.
    Summary,
    /// Ends an elected replica's wait for answers, or repeats its request to pass the lead on.
    Candidate(Slot),
    /// Asks the leader again for the epochs that a rebuilt log could not take yet.
    Epochs(Slot),
    /// Tries again to begin a log where its history ends.
    Continue(Slot),
    /// Passes on the lead of a replica whose hole was not repaired at once.
    Resign(Slot),
    /// Takes the next step of a leader's drain.
    Drain(Slot),
    /// Takes the next step of a replica's repair.
    Repair(Slot),
    /// Gives up waiting for the batches that a repair asked for.
    RangeRequest,
    /// Tries again to note that a replica has joined its leader epoch, or to acknowledge after a checkpoint.
    Join(Slot),
    /// Checks whether the disk stands still.
    Disk,
    /// Checks the ISRs for followers whose disks stand still.
    StalledPeers,
    /// Repeats that the disk is below its floor, and forgets the reports of others that were not repeated.
    Floor,
}
