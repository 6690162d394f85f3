//! What a shard knows of a partition that a mirror copies from another cluster, and what the mirror asks of it.

use bytes::Bytes;

use crate::ids::{LeaderEpoch, Offset};
use crate::time::Instant;

/// The content of [`super::Op::Copy`].
#[derive(Clone, Debug)]
pub struct CopyOp {
    /// The operation is refused in any other leader epoch.
    pub epoch: LeaderEpoch,
    pub deadline: Instant,
    pub step: CopyStep,
}

/// `Trim` is answered as `Deleted`, and the others as `Appended`, with the log end that they have found.
#[derive(Clone, Debug)]
pub enum CopyStep {
    /// Is refused until the replica is in this phase, and the followers have confirmed the whole log (rule R72).
    Confirm(CopyPhase),
    /// Batches without gaps. They are refused unless they begin at the log end, so a repeat does nothing.
    Append(Bytes),
    /// Deletes the records before an offset.
    Trim(Offset),
    /// Aborts the transactions that the source has left open.
    Abort,
}

/// Who may write to a copy (rule R71).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyPhase {
    /// The mirror.
    Copying,
    /// Nobody.
    Failed,
    /// The mirror, but only abort markers.
    Promoting,
    /// Clients.
    Promoted,
}

/// What the metadata says of a partition that is or was a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CopyRole {
    pub phase: CopyPhase,
    /// Lower leader epochs are the source's.
    pub first_epoch: LeaderEpoch,
    /// A log that ends before this offset begins anew there (rule R73).
    pub floor: Offset,
    /// The end of the copied records, once a promotion has fixed it.
    pub end: Option<Offset>,
}
