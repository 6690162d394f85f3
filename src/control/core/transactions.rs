//! Connects the transaction coordinator with clients, shards, the group coordinator and other nodes.
//!
//! This module runs on the control core and is pure. A node has two roles:
//!
//! - As a coordinator, it handles producers' requests and sends transaction markers.
//! - As a partition leader, it appends the markers. It also asks coordinators to verify that a partition is part of a
//!   transaction.
//!
//! A node's calls to itself skip the network.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use highwater_groups::AskId;
use highwater_groups::transactions::Markers;
use highwater_metadata::groups::request::{GroupError, GroupReply};
use highwater_metadata::request::Reply;
use highwater_metadata::transactions::{TxnError, TxnOffsets, TxnReply, TxnRequest, TxnResult, TxnStep};
use highwater_shards::ids::{LeaderEpoch, NodeId, PartitionId, ShardId};
use highwater_shards::mail::{Answer, FromControl, Op, PartitionError};
use highwater_shards::transaction::{EndTransactionRequest, Producer, TransactionClaim, Verification, Write};

use super::{Control, RequestSource};
use crate::io::{Output, TxnCallId};

/// Flag bit in the id of a log read or append. It is set if the transaction coordinator issued the operation.
const TXN_COORDINATOR_FLAG: u64 = 1 << 62;
/// Flag bit in the id of a log append. It is set if the append writes a transaction marker.
const MARKER_FLAG: u64 = 1 << 61;
/// Timeout for replicating a transaction marker.
const MARKER_TIMEOUT: Duration = Duration::from_secs(5);

/// Tracks the transaction requests in flight.
#[derive(Debug, Default)]
pub(super) struct TxnRelay {
    /// What to do with the result of each pending request, keyed by request number. This covers both local and remote
    /// requests.
    then: BTreeMap<u64, TxnContinuation>,
    /// Progress of each request that appends transaction markers, keyed by request number. The value holds one result
    /// per marker, and the number of markers still outstanding.
    marked: BTreeMap<u64, (Vec<Result<(), TxnError>>, usize)>,
    /// The marker appends in flight, by id. Each value is `(request number, index of the marker in that request)`.
    markers: BTreeMap<u64, (u64, usize)>,
    /// Verifications in flight, as `(coordinator, requesting shard, the shard's request id)`. A verification checks
    /// that a partition is part of a transaction. The set is used to drop duplicate requests.
    verifying: BTreeSet<(NodeId, ShardId, u64)>,
}

/// What to do with the result of a request.
#[derive(Debug)]
pub(super) enum TxnContinuation {
    Reply(RequestSource),
    /// Tell a shard whether its partitions are part of a producer's transaction. The fields are the coordinator that
    /// was asked, the shard, and the ids of the shard's requests.
    Verified(NodeId, ShardId, Vec<u64>),
    /// Commit these offsets, if the coordinator confirms that the group's `__consumer_offsets` partition is part of the
    /// transaction. That partition's leader epoch must still equal the last field.
    Commit(RequestSource, Box<TxnOffsets>, LeaderEpoch),
    Marked(Markers),
}

impl Control {
    /// Sends a request to `node`, which may be this node.
    pub(super) fn call(&mut self, node: NodeId, request: TxnRequest, then: TxnContinuation) {
        let ask = self.next_ask_id();
        self.relay.then.insert(ask.0, then);
        if node != self.node() {
            return self.outputs.push_back(Output::CallTxn { id: TxnCallId(ask.0), node, request });
        }
        self.set_coordinator_time();
        let result = match request {
            TxnRequest::Step(..) if !self.may_coordinate() => Err(TxnError::NotCoordinator),
            TxnRequest::Step(id, step) => return self.transactions.handle(ask, id, step),
            TxnRequest::Mark(_, partitions) if partitions.is_empty() => Ok(TxnReply::Marked(Vec::new())),
            TxnRequest::Mark(ending, partitions) => return self.append_markers(ask.0, ending, &partitions),
            TxnRequest::Describe(ids) => {
                Ok(TxnReply::Described(ids.iter().map(|id| self.transactions.describe(id)).collect()))
            }
            TxnRequest::List(filter) => self.transactions.list(&filter),
        };
        self.on_txn_result(ask.0, result);
    }

    pub(super) fn on_txn_result(&mut self, number: u64, result: TxnResult) {
        if let Some(then) = self.relay.then.remove(&number) {
            self.set_coordinator_time();
            self.proceed(then, result);
        }
    }

    fn proceed(&mut self, then: TxnContinuation, result: TxnResult) {
        match then {
            TxnContinuation::Reply(requester) => self.send_reply(requester, Reply::Transaction(result)),
            TxnContinuation::Marked(markers) => self.transactions.on_marked(&markers, &result),
            TxnContinuation::Verified(node, shard, numbers) => {
                for number in &numbers {
                    self.relay.verifying.remove(&(node, shard, *number));
                }
                let verdict = match result {
                    Ok(TxnReply::Verified(stamp)) => Ok(stamp),
                    Err(TxnError::Fenced) => Err(PartitionError::InvalidProducerEpoch),
                    Err(TxnError::WrongProducerId) => Err(PartitionError::WrongProducerId),
                    Err(TxnError::InvalidState | TxnError::InvalidRequest) => {
                        Err(PartitionError::NotInTransaction)
                    }
                    // The shard asks again.
                    _ => return,
                };
                self.outputs.push_back(Output::ToShard {
                    shard,
                    message: FromControl::Verified { numbers, verdict },
                });
            }
            TxnContinuation::Commit(requester, offsets, epoch) => {
                let error = match result {
                    Ok(TxnReply::Verified(stamp)) => {
                        let ask = self.next_ask_id();
                        self.group_requesters.insert(ask, requester);
                        return self.groups.commit_in_transaction(
                            ask,
                            offsets.commit,
                            offsets.producer,
                            stamp,
                            epoch,
                        );
                    }
                    // The client has found the right group coordinator, and only needs to retry.
                    Ok(_) | Err(TxnError::NotCoordinator | TxnError::NotAvailable | TxnError::Concurrent) => {
                        TxnError::Loading
                    }
                    Err(error) => error,
                };
                self.send_reply(requester, Reply::Transaction(Err(error)));
            }
        }
    }

    fn coordinator_of(&self, claim: &TransactionClaim) -> Option<NodeId> {
        self.image.slot_of_transaction(&claim.id)?.coordinator
    }

    fn verify(
        &mut self,
        claim: TransactionClaim,
        producer: Producer,
        partitions: Vec<PartitionId>,
        then: TxnContinuation,
    ) {
        let Some(node) = self.coordinator_of(&claim) else {
            return self.proceed(then, Err(TxnError::NotCoordinator));
        };
        let step = if claim.adds {
            TxnStep::Add(producer, partitions)
        } else {
            TxnStep::Verify(producer, partitions)
        };
        self.call(node, TxnRequest::Step(claim.id, step), then);
    }

    /// Passes a shard's `verifications` to the transaction coordinators. Each verification asks whether a partition is
    /// part of a transaction. Sends one request per transaction.
    pub(super) fn on_verifications(&mut self, shard: ShardId, verifications: Vec<Verification>) {
        let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for Verification { number, claim, producer, partition } in verifications {
            if let Some(node) = self.coordinator_of(&claim)
                && self.relay.verifying.insert((node, shard, number))
            {
                all.entry((node, claim, producer)).or_default().push((number, partition));
            }
        }
        for ((node, claim, producer), wanted) in all {
            let (numbers, partitions) = wanted.into_iter().unzip();
            self.verify(claim, producer, partitions, TxnContinuation::Verified(node, shard, numbers));
        }
    }

    pub(super) fn on_txn_offsets(&mut self, requester: RequestSource, offsets: Box<TxnOffsets>) {
        let slot = self.image.slot_of_group(&offsets.commit.caller.group);
        let Some(slot) = slot.filter(|slot| slot.coordinator == Some(self.node()) && self.may_coordinate())
        else {
            return self.send_reply(
                requester,
                Reply::Group(GroupReply::CommitOffsets(Err(GroupError::NotCoordinator))),
            );
        };
        let (claim, producer) = (offsets.claim.clone(), offsets.producer);
        self.verify(
            claim,
            producer,
            vec![slot.partition],
            TxnContinuation::Commit(requester, offsets, slot.epoch),
        );
    }

    fn append_markers(
        &mut self,
        request: u64,
        ending: EndTransactionRequest,
        partitions: &[(PartitionId, LeaderEpoch)],
    ) {
        self.relay.marked.insert(request, (vec![Ok(()); partitions.len()], partitions.len()));
        for (at, &(partition, current_epoch)) in partitions.iter().enumerate() {
            let ask = self.next_ask_id();
            self.relay.markers.insert(ask.0, (request, at));
            if self.image.offsets_topic().is_some_and(|topic| topic.id == partition.topic) {
                self.groups.end_transaction(ask, partition.index, current_epoch, ending);
            } else {
                let (deadline, writes) = (self.now + MARKER_TIMEOUT, vec![Write::End(ending)]);
                self.submit(
                    ask.0 | MARKER_FLAG,
                    partition,
                    Op::WriteTransactional { current_epoch, deadline, writes },
                );
            }
        }
    }

    /// Handles the result of writing a transaction marker to `__consumer_offsets`, as reported by the group
    /// coordinator.
    pub(super) fn on_offsets_marked(&mut self, ask: AskId, reply: &GroupReply) {
        let result = match reply {
            GroupReply::CommitOffsets(Ok(())) => Ok(()),
            GroupReply::CommitOffsets(Err(GroupError::NotCoordinator)) => Err(TxnError::NotLeader),
            _ => Err(TxnError::NotAvailable),
        };
        self.on_marker(ask.0, result);
    }

    fn on_marker(&mut self, number: u64, result: Result<(), TxnError>) {
        let Some((request, at)) = self.relay.markers.remove(&number) else { return };
        let (mut results, missing) = self.relay.marked.remove(&request).expect("it waits for this marker");
        results[at] = result;
        if missing > 1 {
            self.relay.marked.insert(request, (results, missing - 1));
        } else {
            self.on_txn_result(request, Ok(TxnReply::Marked(results)));
        }
    }

    /// Sends an operation to the shard that owns `partition`, or refuses the operation if no shard does.
    pub(super) fn submit(&mut self, number: u64, partition: PartitionId, op: Op) {
        match self.image.local_shard(partition) {
            Some(shard) => self
                .outputs
                .push_back(Output::ToShard { shard, message: FromControl::Op { number, partition, op } }),
            None => self.on_shard_answer(number, Answer::refusal(&op, PartitionError::NotOwned)),
        }
    }

    pub(super) fn on_shard_answer(&mut self, number: u64, answer: Answer) {
        self.set_coordinator_time();
        if number & TXN_COORDINATOR_FLAG != 0 {
            self.transactions.on_answer(number ^ TXN_COORDINATOR_FLAG, answer);
        } else if number & MARKER_FLAG == 0 {
            self.groups.on_answer(number, answer);
        } else if let Answer::Appended(result) = answer {
            let result = result.map(drop).map_err(|error| match error {
                PartitionError::InvalidProducerEpoch => TxnError::Fenced,
                PartitionError::NotInTransaction => TxnError::InvalidState,
                PartitionError::NotOwned | PartitionError::NotLeader | PartitionError::FencedLeaderEpoch => {
                    TxnError::NotLeader
                }
                _ => TxnError::NotAvailable,
            });
            self.on_marker(number ^ MARKER_FLAG, result);
        }
    }

    /// Runs the transaction coordinator's expired timers, and forwards the coordinator's outputs.
    ///
    /// Returns whether there were any outputs. If so, the group coordinator may have new work.
    pub(super) fn drive_txn_coordinator(&mut self) -> bool {
        self.transactions.refill_ids(std::iter::from_fn(|| self.ids.take()));
        self.transactions.on_timeout();
        let mut has_worked = false;
        loop {
            if let Some((ask, result)) = self.transactions.poll_reply() {
                self.on_txn_result(ask.0, result);
            } else if let Some(markers) = self.transactions.poll_markers() {
                let request = TxnRequest::Mark(markers.ending, markers.partitions.clone());
                self.call(markers.node, request, TxnContinuation::Marked(markers));
            } else if let Some((number, partition, op)) = self.transactions.poll_op() {
                self.submit(number | TXN_COORDINATOR_FLAG, partition, op);
            } else {
                return has_worked;
            }
            has_worked = true;
        }
    }
}
