//! The interface through which the clients and the simulation report to the invariant checkers. It is implemented by
//! [`crate::checkers::Checkers`] for a single node, and by [`crate::cluster::judge::ClusterCheckers`] for a cluster.

use std::fmt::Debug;
use std::time::Duration;

use highwater_shards::ids::{LeaderEpoch, Offset, PartitionId, Revision, ShardId};
use highwater_shards::mail::{Assignment, PartitionError};
use highwater_shards::shard::ReplicaLook;
use highwater_shards::time::Instant;

use crate::checkers::high_watermark::Floor;
use crate::checkers::revisions::Revisions;
use crate::checkers::{Verdict, Violation, broken};
use crate::client::Open;
use crate::config::Config;
use crate::plane::Truth;
use crate::records::{Batch, Uid};
use crate::shadow::{Shadow, Wanted};
use crate::wire::{ReadCall, ReadSaid};
use crate::world::Counts;

/// What clients had heard when a call was sent. The answer must not fall behind that.
#[derive(Clone, Copy, Debug, Default)]
pub struct Known {
    /// For a single node: the high watermarks that clients had heard of.
    pub floor: Floor,
    /// For a cluster: the lowest high watermark that the called node may return as a leader. `led` is the partition's
    /// latest leader epoch, if the node had been seen to lead in that epoch.
    pub least: u64,
    pub led: Option<LeaderEpoch>,
}

pub trait Judge: Debug {
    fn new(print: bool) -> Self
    where
        Self: Sized;

    fn shadow(&mut self) -> &mut Shadow;

    /// Returns the lines about calls and answers for the printed trace; `None` if the run is not printed.
    fn story(&mut self) -> Option<&mut Vec<String>>;

    /// Returns the checker of the metadata revisions that sessions show to clients.
    fn revisions(&mut self) -> &mut Revisions;

    /// Adds the current state of the run, such as the node's incarnation, to the parameters of a new batch.
    fn on_wanted(&self, _: &mut Wanted) {}

    fn on_sent(&mut self, _: Uid) {}

    fn known(&self, partition: PartitionId, node: usize) -> Known;

    /// Checks an acknowledgement, by which a producer learned that its batch is at offset `base`.
    fn on_acked(&mut self, open: &Open, uid: Uid, base: u64, now: Instant) -> Verdict;

    /// Whether the log may lack a batch that was acknowledged with `Acks::All`.
    fn may_lose_acked(&self, _: PartitionId) -> bool {
        false
    }

    /// Whether the node that got the call led the partition when the
    /// call was sent, and no later leader epoch has begun since.
    fn has_led(&self, _: &Open, _: PartitionId) -> bool {
        true
    }

    /// Whether any client was told that the batch is in the log.
    fn is_in_log(&self, uid: Uid) -> bool;

    /// Checks and records that a producer was told that its batch is not in the log and never will be.
    fn on_refused(&mut self, uid: Uid, error: PartitionError) -> Verdict {
        if self.is_in_log(uid) {
            return Err(broken("content", format!("{uid:?} is in the log and was refused: {error}")));
        }
        self.shadow().of_mut(uid).refused = true;
        Ok(())
    }

    /// Returns the lowest high watermark that the answer to a call may have.
    fn least(&self, partition: PartitionId, known: &Known) -> u64;

    /// Checks the records that a consumer got. Returns their batches and the offset to read next.
    fn on_read(
        &mut self,
        open: &Open,
        read: &ReadCall,
        said: &ReadSaid,
        now: Instant,
        config: &Config,
    ) -> Result<(Vec<Batch>, u64), Violation>;

    /// Checks the answer to the question where the committed records end.
    fn on_latest(&mut self, open: &Open, partition: PartitionId, offset: u64, now: Instant) -> Verdict;

    /// Checks the answer to the question which record has the largest timestamp. There must be one.
    fn on_largest(&mut self, open: &Open, partition: PartitionId, offset: Offset, now: Instant) -> Verdict;

    /// Checks the whole log of one replica. `log` has its batches, which were read up to `end`.
    fn audit(&mut self, partition: PartitionId, node: usize, log: &[(u64, Uid)], end: u64) -> Verdict;

    fn on_start(&mut self, node: usize, life: u32);

    /// Handles a crash. Records of a topic with `Durability::Replicated` must survive it if a client heard
    /// of them at least `flush_within` earlier. If `flush_within` is `None`, they need not survive.
    fn on_crash(&mut self, _: Instant, _flush_within: Option<Duration>) {}

    /// Handles a clean stop of a node, which has flushed everything.
    fn on_clean_stop(&mut self) {}

    fn on_applied(&mut self, node: usize, shard: ShardId, revision: Revision) -> Verdict;

    /// Checks the assignments that a control plane sends to a shard.
    fn on_assigned(&mut self, _node: usize, _life: u32, _: &[Assignment]) -> Verdict {
        Ok(())
    }

    /// Checks the current state of a replica. `epoch_of` returns the leader epoch of the replica's record at an offset.
    fn on_look(
        &mut self,
        _node: usize,
        _life: u32,
        _: PartitionId,
        _: &ReplicaLook,
        _epoch_of: &dyn Fn(Offset) -> Option<LeaderEpoch>,
    ) -> Verdict {
        Ok(())
    }

    fn on_truth(&mut self, _: &Truth) -> Verdict {
        Ok(())
    }

    fn count(&self, _: &mut Counts) {}
}
