//! Tracks the transaction requests in flight. This module is pure.

use highwater_groups::AskId;
use highwater_groups::transactions::Markers;
use highwater_metadata::transactions::{TxnError, TxnOffsets, TxnReply, TxnResult};
use highwater_shards::ids::{LeaderEpoch, Map, NodeId, ShardId};
use highwater_shards::mail::{FromControl, PartitionError};
use highwater_shards::transaction::Verification;

use crate::core::outbox::{Outbox, RequestSource};

#[derive(Debug, Default)]
pub(super) struct TxnRelay {
    /// What to do with the result of each pending request, keyed by request number. This covers both local and remote
    /// requests.
    then: Map<AskId, TxnContinuation>,
    /// Progress of each request that appends transaction markers, keyed by request number. The value holds one result
    /// per marker, and the number of markers still outstanding.
    marked: Map<AskId, (Vec<Result<(), TxnError>>, usize)>,
    /// The marker appends in flight, by id. Each value is `(request number, index of the marker in that request)`.
    markers: Map<AskId, (AskId, usize)>,
    /// Verifications in flight, as `(coordinator, requesting shard, the shard's request id)`. A verification checks
    /// that a partition is part of a transaction. The set is used to drop duplicate requests.
    verifying: Map<(NodeId, ShardId, u64), ()>,
}

/// What to do with the result of a request.
#[derive(Debug)]
pub(super) enum TxnContinuation {
    Reply(RequestSource),
    /// Tell a shard whether its partitions are part of a producer's transaction. The fields are the coordinator that
    /// was asked, the shard, and the shard's requests.
    Verified(NodeId, ShardId, Vec<Verification>),
    /// Commit these offsets, if the coordinator confirms that the group's `__consumer_offsets` partition is part of the
    /// transaction. That partition's leader epoch must still equal the last field.
    Commit(RequestSource, Box<TxnOffsets>, LeaderEpoch),
    Marked(Markers),
}

impl TxnRelay {
    pub fn begin_call(&mut self, ask: AskId, then: TxnContinuation) {
        let earlier = self.then.insert(ask, then);
        assert!(earlier.is_none(), "each request has a number of its own");
    }

    pub fn end_call(&mut self, ask: AskId) -> Option<TxnContinuation> {
        self.then.remove(&ask)
    }

    /// Notes that a shard's request `number` is verified with the coordinator `node`. Returns `false` for a duplicate.
    pub fn begin_verification(&mut self, node: NodeId, shard: ShardId, number: u64) -> bool {
        self.verifying.insert((node, shard, number), ()).is_none()
    }

    /// Tells the shard the coordinator's verdict on its requests `numbers`, if `result` has one.
    pub fn end_verifications(
        &mut self,
        node: NodeId,
        shard: ShardId,
        numbers: Vec<u64>,
        result: TxnResult,
        out: &mut Outbox,
    ) {
        for number in &numbers {
            let begun = self.verifying.remove(&(node, shard, *number));
            assert!(begun.is_some(), "a verification ends once");
        }
        let verdict = match result {
            Ok(TxnReply::Verified(stamp)) => Ok(stamp),
            Err(TxnError::Fenced) => Err(PartitionError::InvalidProducerEpoch),
            Err(TxnError::WrongProducerId) => Err(PartitionError::WrongProducerId),
            Err(TxnError::InvalidState | TxnError::InvalidRequest) => Err(PartitionError::NotInTransaction),
            // The shard asks again.
            _ => return,
        };
        out.send(shard, FromControl::Verified { numbers, verdict });
    }

    /// Notes that `request` appends this many markers.
    pub fn begin_markers(&mut self, request: AskId, count: usize) {
        assert!(count > 0, "a request without markers is answered at once");
        self.marked.insert(request, (vec![Ok(()); count], count));
    }

    /// Notes that `append` writes the marker with the index `at` in `request`.
    pub fn begin_marker(&mut self, append: AskId, request: AskId, at: usize) {
        self.markers.insert(append, (request, at));
    }

    /// Records the result of a marker's append. If it was the last of its request, returns that request and its reply.
    pub fn end_marker(&mut self, append: AskId, result: Result<(), TxnError>) -> Option<(AskId, TxnReply)> {
        let (request, at) = self.markers.remove(&append)?;
        let (mut results, missing) = self.marked.remove(&request).expect("it waits for this marker");
        results[at] = result;
        if missing > 1 {
            self.marked.insert(request, (results, missing - 1));
            return None;
        }
        Some((request, TxnReply::Marked(results)))
    }
}
