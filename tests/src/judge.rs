//! The interface through which the clients and the simulation report to the invariant checkers. It is implemented by
//! [`crate::cluster::judge::ClusterCheckers`].

use std::fmt::Debug;
use std::time::Duration;

use highwater_shards::ids::{LeaderEpoch, Offset, PartitionId, Revision, ShardId};
use highwater_shards::mail::{Assignment, PartitionError};
use highwater_shards::shard::ReplicaOffsets;
use highwater_shards::shard::history::ReplicaHistory;
use highwater_shards::time::Instant;

use crate::checkers::revisions::RevisionChecker;
use crate::checkers::survivors::FinalPartitionState;
use crate::checkers::{CheckResult, Violation, broken};
use crate::client::OpenCall;
use crate::config::Config;
use crate::plane::CommittedAssignments;
use crate::records::{ServedBatch, Uid};
use crate::sent_batches::{NewBatchParams, SentBatches};
use crate::wire::{ReadCall, WireReadAnswer};
use crate::world::Counts;

/// A snapshot of what clients knew about a partition when a request was sent, mainly its high watermark.
/// The response must not report an older state.
#[derive(Clone, Copy, Debug, Default)]
pub struct KnownWatermarks {
    /// Lower bound for the high watermark in a leader's response.
    /// The bound includes only the values that the target node must know.
    pub least: u64,
    /// The partition's latest leader epoch when the request was sent. `None` unless the checkers had seen the target
    /// node lead in that epoch.
    pub led: Option<LeaderEpoch>,
}

pub trait Judge: Debug {
    fn new(config: &Config, print: bool) -> Self
    where
        Self: Sized;

    fn sent_batches(&mut self) -> &mut SentBatches;

    /// Returns the trace lines that describe client requests and responses. `None` if the run prints no trace.
    fn commentary(&mut self) -> Option<&mut Vec<String>>;

    /// Returns the checker for metadata revisions. The revision reported on a client connection must never decrease.
    fn revisions(&mut self) -> &mut RevisionChecker;

    /// Called before a producer builds a batch.
    /// Lets the checkers tag the batch with data for later checks, such as the broker's current incarnation.
    fn on_wanted(&self, _: &mut NewBatchParams);

    fn on_sent(&mut self, _: Uid);

    fn known(&self, partition: PartitionId, node: usize) -> KnownWatermarks;

    /// Checks an acknowledgement, by which a producer learned that its batch is at offset `base`.
    fn on_acked(&mut self, open: &OpenCall, uid: Uid, base: u64, now: Instant) -> CheckResult;

    /// Whether the log may lack a batch that was acknowledged with `Acks::All`.
    fn may_lose_acked(&self, _: PartitionId) -> bool;

    /// Whether a request's target node has led the partition, in one leader epoch, ever since the request was sent.
    fn has_led(&self, _: &OpenCall, _: PartitionId) -> bool;

    /// Whether any client was told that the batch is in the log.
    fn is_in_log(&self, uid: Uid) -> bool;

    /// Records that a batch was definitely refused, so the batch must never appear in the log.
    /// Fails if a client has already been told that the batch is in the log.
    fn on_refused(&mut self, uid: Uid, error: PartitionError) -> CheckResult {
        if self.is_in_log(uid) {
            return Err(broken("content", format!("{uid:?} is in the log and was refused: {error}")));
        }
        self.sent_batches().of_mut(uid).refused = true;
        Ok(())
    }

    /// Returns the offset below which clients have asked to delete the partition's records.
    fn deleted(&self, _: PartitionId) -> u64;

    /// Checks the records that a consumer got. Returns their batches and the offset to read next.
    fn on_read(
        &mut self,
        open: &OpenCall,
        read: &ReadCall,
        said: &WireReadAnswer,
        now: Instant,
        config: &Config,
    ) -> Result<(Vec<ServedBatch>, u64), Violation>;

    /// Checks the response to a query for the latest offset, which is the end of the committed records.
    fn on_latest(
        &mut self,
        open: &OpenCall,
        partition: PartitionId,
        offset: u64,
        now: Instant,
    ) -> CheckResult;

    /// Checks the response to a query for the record with the largest timestamp.
    /// Called only if the query found a record.
    fn on_largest(
        &mut self,
        open: &OpenCall,
        partition: PartitionId,
        offset: Offset,
        now: Instant,
    ) -> CheckResult;

    /// Checks the whole log of one replica.
    /// `log` lists the base offset and id of each batch read from the replica, up to offset `end`.
    fn audit(&mut self, partition: PartitionId, node: usize, log: &[(u64, Uid)], end: u64) -> CheckResult;

    /// Checks that nothing is gone from a partition that one of its replicas knew as committed.
    fn audit_remains(&self, _: PartitionId, _: &FinalPartitionState<'_>) -> CheckResult;

    fn on_start(&mut self, node: usize, incarnation: u32);

    fn on_mark(&mut self, node: usize, _: highwater_shards::marks::RareBranch);

    /// Records a node crash.
    ///
    /// `flush_within` is the flush deadline for topics that acknowledge before flushing (`Durability::Replicated`).
    /// Their records must survive if a client learned of them at least that long before the crash.
    /// `None` means that there is no deadline.
    fn on_crash(&mut self, _: Instant, flush_within: Option<Duration>);

    /// Records that the node is the one whose disks may lose anything.
    fn on_damaged(&mut self, node: usize);

    /// Returns the end of the committed records, if some members of the partition's ISR may lack them.
    fn committed_by_quorum(&self, _: PartitionId) -> Option<Offset>;

    /// Records that acknowledged records may be lost from now on.
    fn allow_loss(&mut self);

    /// Handles a clean stop of a node, which has flushed everything.
    fn on_clean_stop(&mut self);

    fn on_applied(&mut self, node: usize, shard: ShardId, revision: Revision) -> CheckResult;

    /// Checks the assignments that a control plane sends to a shard.
    fn on_assigned(&mut self, node: usize, incarnation: u32, _: &[Assignment]) -> CheckResult;

    /// Checks the current state of a replica. `epoch_of` returns the leader epoch of the replica's record at an offset.
    fn on_look(
        &mut self,
        node: usize,
        incarnation: u32,
        _: PartitionId,
        _: &ReplicaOffsets,
        epoch_of: &dyn Fn(Offset) -> Option<LeaderEpoch>,
    ) -> CheckResult;

    /// Follows [`Self::on_look`] with what an election would make of the replica.
    fn on_history(
        &mut self,
        node: usize,
        incarnation: u32,
        _: PartitionId,
        _: &ReplicaHistory<'_>,
    ) -> CheckResult;

    fn on_committed_assignment(&mut self, _: &CommittedAssignments) -> CheckResult;

    fn count(&self, _: &mut Counts);
}
