//! Connects the coordinators of groups and transactions with each other, and with clients, shards and other nodes.
//!
//! This module runs on the control core and is pure. In a transaction, a node has two roles:
//!
//! - As a coordinator, it handles producers' requests and sends transaction markers.
//! - As a partition leader, it appends the markers. It also asks coordinators to verify that a partition is part of a
//!   transaction.
//!
//! A node's calls to itself skip the network.

mod groups;
mod transactions;

use std::collections::BTreeMap;
use std::time::Duration;

use highwater_groups::transactions::TxnCoordinator;
use highwater_groups::{AskId, Coordinator};
use highwater_metadata::declarations::{Declaration, OFFSETS_RETENTION_MS, TRANSACTIONAL_ID_EXPIRY_MS};
use highwater_metadata::groups::request::{GroupError, GroupReply, GroupRequest};
use highwater_metadata::image::Image;
use highwater_metadata::request::{Refusal, Reply};
use highwater_metadata::transactions::{TxnError, TxnOffsets, TxnReply, TxnRequest, TxnResult, TxnStep};
use highwater_shards::ids::{LeaderEpoch, NodeId, PartitionId, ShardId};
use highwater_shards::mail::{Answer, FromControl, Op, PartitionError};
use highwater_shards::time::Instant;
use highwater_shards::transaction::{EndTransactionRequest, Producer, TransactionClaim, Verification, Write};
use rand_xoshiro::Xoshiro256PlusPlus;

use self::groups::GroupRelay;
use self::transactions::{TxnContinuation, TxnRelay};
use super::draft::{DraftEntry, InternalCommand};
use super::outbox::{Outbox, RequestSource};
use crate::io::{Output, TxnCallId};
use crate::producer_ids::ProducerIds;

/// Flag bit in the id of a log read or append. It is set if the transaction coordinator issued the operation.
const TXN_COORDINATOR_FLAG: u64 = 1 << 62;
/// Flag bit in the id of a log append. It is set if the append writes a transaction marker.
const MARKER_FLAG: u64 = 1 << 61;
/// Timeout for replicating a transaction marker.
const MARKER_TIMEOUT: Duration = Duration::from_secs(5);

/// What the coordinators need of the node while they handle one input.
pub(super) struct CoordinatorContext<'a> {
    pub image: &'a Image,
    /// When this node's lease expires. The lease allows the node to act as a partition leader, and thus as a coordinator.
    pub lease: Option<Instant>,
    pub is_stopping: bool,
    pub ids: &'a mut ProducerIds,
    pub entropy: &'a mut Xoshiro256PlusPlus,
    pub out: &'a mut Outbox,
}

impl CoordinatorContext<'_> {
    /// Whether this node may act as a coordinator: it is not stopping, and its lease has not expired. After expiry,
    /// another node may take over.
    fn may_coordinate(&self) -> bool {
        !self.is_stopping && self.lease.is_none_or(|until| until > self.out.now())
    }
}

#[derive(Debug)]
pub(super) struct Coordinators {
    node: NodeId,
    groups: GroupRelay,
    transactions: TxnCoordinator,
    relay: TxnRelay,
    /// The last wall clock reading: `(monotonic time of the reading, ms since the Unix epoch)`.
    wall: (Instant, i64),
    ask_last: u64,
}

impl Coordinators {
    pub fn new(node: NodeId, groups: Coordinator) -> Self {
        Self {
            node,
            groups: GroupRelay::new(groups),
            transactions: TxnCoordinator::default(),
            relay: TxnRelay::default(),
            wall: (Instant::ZERO, 0),
            ask_last: 0,
        }
    }

    pub fn groups(&self) -> &Coordinator {
        self.groups.coordinator()
    }

    pub fn groups_mut(&mut self) -> &mut Coordinator {
        self.groups.coordinator_mut()
    }

    pub fn transactions(&self) -> &TxnCoordinator {
        &self.transactions
    }

    pub fn transactions_mut(&mut self) -> &mut TxnCoordinator {
        &mut self.transactions
    }

    pub fn set_wall_clock(&mut self, now: Instant, wall_ms: i64) {
        self.wall = (now, wall_ms);
    }

    /// Adds the times in this node's file to its declaration.
    pub fn declare_defaults(&self, declaration: &mut Declaration) {
        let expiry = self.transactions.expiry.map(|idle| (TRANSACTIONAL_ID_EXPIRY_MS, idle));
        for (name, time) in
            expiry.into_iter().chain([(OFFSETS_RETENTION_MS, self.groups().offsets_retention)])
        {
            declaration.settings.entry(name.to_owned()).or_insert_with(|| time.as_millis().to_string());
        }
    }

    /// Gives the coordinators the agreed times in place of those in this node's file.
    pub fn follow_agreed_defaults(&mut self, image: &Image) {
        let agreed = |name| image.agreed(name)?.parse().ok().map(Duration::from_millis);
        if let Some(retention) = agreed(OFFSETS_RETENTION_MS) {
            self.groups_mut().offsets_retention = retention;
        }
        if let Some(idle) = agreed(TRANSACTIONAL_ID_EXPIRY_MS) {
            self.transactions.expiry = Some(idle);
        }
    }

    /// Passes the committed metadata to both coordinators, or none unless the node `takes_part`. `has_deleted` is true
    /// if topics may have been deleted.
    pub fn on_image(&mut self, takes_part: bool, has_deleted: bool, cx: &mut CoordinatorContext<'_>) {
        self.follow_agreed_defaults(cx.image);
        self.set_time(cx);
        let none = Image::default();
        let image = if takes_part { cx.image } else { &none };
        self.groups.on_image(image, cx.entropy);
        self.transactions.on_image(self.node, image);
        if has_deleted && takes_part {
            self.groups_mut().on_topics_deleted();
        }
    }

    pub fn on_group_request(
        &mut self,
        requester: RequestSource,
        request: GroupRequest,
        cx: &mut CoordinatorContext<'_>,
    ) {
        let ask = self.next_ask_id();
        self.set_time(cx);
        self.groups.on_request((ask, requester), request, cx.may_coordinate(), cx.entropy);
    }

    pub fn on_txn_request(
        &mut self,
        requester: RequestSource,
        request: TxnRequest,
        cx: &mut CoordinatorContext<'_>,
    ) {
        self.call(self.node, request, TxnContinuation::Reply(requester), cx);
    }

    /// Adds as many of the groups' changes to the entry as fit.
    pub fn store_groups(&mut self, draft: &mut DraftEntry, entropy: &mut Xoshiro256PlusPlus) {
        if let Some(command) = self.groups.command(self.node, draft.room(), draft.is_empty(), entropy) {
            draft.add_own(InternalCommand::Groups, command);
        }
    }

    pub fn on_groups_stored(&mut self, results: Vec<Result<(), Refusal>>, cx: &mut CoordinatorContext<'_>) {
        self.set_time(cx);
        self.groups.on_stored(results, cx.entropy);
    }

    /// Runs both coordinators until neither has anything left to do.
    pub fn drive(&mut self, cx: &mut CoordinatorContext<'_>) {
        self.drive_groups(cx);
        while self.drive_transactions(cx) {
            self.drive_groups(cx);
        }
    }

    /// Runs the group coordinator's expired timers, and forwards its replies and shard operations.
    fn drive_groups(&mut self, cx: &mut CoordinatorContext<'_>) {
        self.set_time(cx);
        self.groups.run_due_timers(cx.out.now(), cx.entropy);
        while let Some((number, partition, op)) = self.groups_mut().poll_op() {
            self.submit(number, partition, op, cx);
        }
        for (ask, reply) in self.groups_mut().take_replies() {
            match self.groups.take_requester(ask) {
                Some(requester) => cx.out.reply(requester, Reply::Group(reply)),
                None => self.on_offsets_marked(ask, &reply, cx),
            }
        }
    }

    /// Runs the transaction coordinator's expired timers, and forwards the coordinator's outputs.
    ///
    /// Returns whether there were any outputs. If so, the group coordinator may have new work.
    fn drive_transactions(&mut self, cx: &mut CoordinatorContext<'_>) -> bool {
        self.transactions.refill_ids(std::iter::from_fn(|| cx.ids.take()));
        self.transactions.on_timeout();
        let mut has_worked = false;
        loop {
            if let Some((ask, result)) = self.transactions.poll_reply() {
                self.on_txn_result(ask, result, cx);
            } else if let Some(markers) = self.transactions.poll_markers() {
                let request = TxnRequest::Mark(markers.ending, markers.partitions.clone());
                self.call(markers.node, request, TxnContinuation::Marked(markers), cx);
            } else if let Some((number, partition, op)) = self.transactions.poll_op() {
                self.submit(number | TXN_COORDINATOR_FLAG, partition, op, cx);
            } else {
                return has_worked;
            }
            has_worked = true;
        }
    }

    /// Passes the current time to both coordinators, and the lease to the group coordinator.
    fn set_time(&mut self, cx: &CoordinatorContext<'_>) {
        let ((at, wall_ms), now) = (self.wall, cx.out.now());
        let since_ms = i64::try_from(now.since(at).as_millis()).unwrap_or(0);
        self.groups_mut().set_time(now, wall_ms.saturating_add(since_ms));
        self.transactions.set_time(now, wall_ms.saturating_add(since_ms));
        self.groups_mut().set_lease(cx.lease);
    }

    fn next_ask_id(&mut self) -> AskId {
        self.ask_last += 1;
        assert!(self.ask_last < MARKER_FLAG, "a number leaves the flag bits free");
        AskId(self.ask_last)
    }

    /// Sends a request to `node`, which may be this node.
    fn call(
        &mut self,
        node: NodeId,
        request: TxnRequest,
        then: TxnContinuation,
        cx: &mut CoordinatorContext<'_>,
    ) {
        let ask = self.next_ask_id();
        self.relay.begin_call(ask, then);
        if node != self.node {
            return cx.out.push(Output::CallTxn { id: TxnCallId(ask.0), node, request });
        }
        self.set_time(cx);
        let result = match request {
            TxnRequest::Step(..) if !cx.may_coordinate() => Err(TxnError::NotCoordinator),
            TxnRequest::Step(id, step) => return self.transactions.handle(ask, id, step),
            TxnRequest::Mark(_, partitions) if partitions.is_empty() => Ok(TxnReply::Marked(Vec::new())),
            TxnRequest::Mark(ending, partitions) => return self.append_markers(ask, ending, &partitions, cx),
            TxnRequest::Describe(ids) => {
                Ok(TxnReply::Described(ids.iter().map(|id| self.transactions.describe(id)).collect()))
            }
            TxnRequest::List(filter) => self.transactions.list(&filter),
        };
        self.on_txn_result(ask, result, cx);
    }

    pub fn on_txn_result(&mut self, ask: AskId, result: TxnResult, cx: &mut CoordinatorContext<'_>) {
        if let Some(then) = self.relay.end_call(ask) {
            self.set_time(cx);
            self.proceed(then, result, cx);
        }
    }

    fn proceed(&mut self, then: TxnContinuation, result: TxnResult, cx: &mut CoordinatorContext<'_>) {
        match then {
            TxnContinuation::Reply(requester) => cx.out.reply(requester, Reply::Transaction(result)),
            TxnContinuation::Marked(markers) => self.transactions.on_marked(&markers, &result),
            // The refusal names no partition. A late batch of an earlier transaction must not fail the others.
            TxnContinuation::Verified(node, shard, all)
                if all.len() > 1 && result == Err(TxnError::InvalidState) =>
            {
                all.into_iter().for_each(|one| self.verify_together(node, shard, vec![one], cx));
            }
            TxnContinuation::Verified(node, shard, all) => {
                let numbers = all.iter().map(|one| one.number).collect();
                self.relay.end_verifications(node, shard, numbers, result, cx.out);
            }
            TxnContinuation::Commit(requester, offsets, epoch) => {
                let error = match result {
                    Ok(TxnReply::Verified(stamp)) => {
                        let ask = self.next_ask_id();
                        return self.groups.commit_in_transaction((ask, requester), *offsets, stamp, epoch);
                    }
                    // The client has found the right group coordinator, and only needs to retry.
                    Ok(_) | Err(TxnError::NotCoordinator | TxnError::NotAvailable | TxnError::Concurrent) => {
                        TxnError::Loading
                    }
                    Err(error) => error,
                };
                cx.out.reply(requester, Reply::Transaction(Err(error)));
            }
        }
    }

    fn verify(
        &mut self,
        claim: TransactionClaim,
        producer: Producer,
        partitions: Vec<PartitionId>,
        then: TxnContinuation,
        cx: &mut CoordinatorContext<'_>,
    ) {
        let Some(node) = coordinator_of(&claim, cx.image) else {
            return self.proceed(then, Err(TxnError::NotCoordinator), cx);
        };
        let step = if claim.adds {
            TxnStep::Add(producer, partitions)
        } else {
            TxnStep::Verify(producer, partitions)
        };
        self.call(node, TxnRequest::Step(claim.id, step), then, cx);
    }

    /// Passes a shard's `verifications` to the transaction coordinators. Each verification asks whether a partition is
    /// part of a transaction. Sends one request per transaction.
    pub fn on_verifications(
        &mut self,
        shard: ShardId,
        verifications: Vec<Verification>,
        cx: &mut CoordinatorContext<'_>,
    ) {
        let mut all: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for one in verifications {
            if let Some(node) = coordinator_of(&one.claim, cx.image)
                && self.relay.begin_verification(node, shard, one.number)
            {
                all.entry((node, one.claim.clone(), one.producer)).or_default().push(one);
            }
        }
        for ((node, ..), wanted) in all {
            self.verify_together(node, shard, wanted, cx);
        }
    }

    /// Sends one request for `all`, which have the same claim and producer.
    fn verify_together(
        &mut self,
        node: NodeId,
        shard: ShardId,
        all: Vec<Verification>,
        cx: &mut CoordinatorContext<'_>,
    ) {
        let (claim, producer) = (all[0].claim.clone(), all[0].producer);
        let partitions = all.iter().map(|one| one.partition).collect();
        self.verify(claim, producer, partitions, TxnContinuation::Verified(node, shard, all), cx);
    }

    pub fn on_txn_offsets(
        &mut self,
        requester: RequestSource,
        offsets: Box<TxnOffsets>,
        cx: &mut CoordinatorContext<'_>,
    ) {
        let slot = cx.image.slot_of_group(&offsets.commit.caller.group);
        let Some(slot) = slot.filter(|slot| slot.coordinator == Some(self.node) && cx.may_coordinate())
        else {
            return cx
                .out
                .reply(requester, Reply::Group(GroupReply::CommitOffsets(Err(GroupError::NotCoordinator))));
        };
        let (claim, producer) = (offsets.claim.clone(), offsets.producer);
        self.verify(
            claim,
            producer,
            vec![slot.partition],
            TxnContinuation::Commit(requester, offsets, slot.epoch),
            cx,
        );
    }

    fn append_markers(
        &mut self,
        request: AskId,
        ending: EndTransactionRequest,
        partitions: &[(PartitionId, LeaderEpoch)],
        cx: &mut CoordinatorContext<'_>,
    ) {
        self.relay.begin_markers(request, partitions.len());
        for (at, &(partition, current_epoch)) in partitions.iter().enumerate() {
            let ask = self.next_ask_id();
            self.relay.begin_marker(ask, request, at);
            if cx.image.offsets_topic().is_some_and(|topic| topic.id == partition.topic) {
                self.groups_mut().end_transaction(ask, partition.index, current_epoch, ending);
            } else {
                let (deadline, writes) = (cx.out.now() + MARKER_TIMEOUT, vec![Write::End(ending)]);
                self.submit(
                    ask.0 | MARKER_FLAG,
                    partition,
                    Op::WriteTransactional { current_epoch, deadline, writes },
                    cx,
                );
            }
        }
    }

    /// Handles the result of writing a transaction marker to `__consumer_offsets`, as reported by the group
    /// coordinator.
    fn on_offsets_marked(&mut self, ask: AskId, reply: &GroupReply, cx: &mut CoordinatorContext<'_>) {
        let result = match reply {
            GroupReply::CommitOffsets(Ok(())) => Ok(()),
            GroupReply::CommitOffsets(Err(GroupError::NotCoordinator)) => Err(TxnError::NotLeader),
            _ => Err(TxnError::NotAvailable),
        };
        self.on_marker(ask, result, cx);
    }

    fn on_marker(&mut self, append: AskId, result: Result<(), TxnError>, cx: &mut CoordinatorContext<'_>) {
        if let Some((request, reply)) = self.relay.end_marker(append, result) {
            self.on_txn_result(request, Ok(reply), cx);
        }
    }

    /// Sends an operation to the shard that owns `partition`, or refuses the operation if no shard does.
    fn submit(&mut self, number: u64, partition: PartitionId, op: Op, cx: &mut CoordinatorContext<'_>) {
        match cx.image.local_shard(partition) {
            Some(shard) => cx.out.send(shard, FromControl::Op { number, partition, op }),
            None => self.on_shard_answer(number, Answer::refusal(&op, PartitionError::NotOwned), cx),
        }
    }

    pub fn on_shard_answer(&mut self, number: u64, answer: Answer, cx: &mut CoordinatorContext<'_>) {
        self.set_time(cx);
        if number & TXN_COORDINATOR_FLAG != 0 {
            self.transactions.on_answer(number ^ TXN_COORDINATOR_FLAG, answer);
        } else if number & MARKER_FLAG == 0 {
            self.groups_mut().on_answer(number, answer);
        } else if let Answer::Appended(result) = answer {
            let result = result.map(drop).map_err(|error| match error {
                PartitionError::InvalidProducerEpoch => TxnError::Fenced,
                PartitionError::NotInTransaction => TxnError::InvalidState,
                PartitionError::NotOwned | PartitionError::NotLeader | PartitionError::FencedLeaderEpoch => {
                    TxnError::NotLeader
                }
                _ => TxnError::NotAvailable,
            });
            self.on_marker(AskId(number ^ MARKER_FLAG), result, cx);
        }
    }
}

fn coordinator_of(claim: &TransactionClaim, image: &Image) -> Option<NodeId> {
    image.slot_of_transaction(&claim.id)?.coordinator
}
