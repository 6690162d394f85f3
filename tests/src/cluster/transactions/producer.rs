//! A simulated transactional producer, which uses transaction protocol version 1 or 2 (KIP-890).
//!
//! The producer acts as a consume-transform-produce application. It first fetches its consumer group's committed
//! offset. Each transaction then writes some batches and advances that offset by one. At random, the producer also
//! aborts transactions, abandons requests, and restarts.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use highwater::metadata::groups::request::{
    Caller, CommitOffsets, Committed, FetchOffsets, GroupReply, GroupRequest,
};
use highwater::metadata::image::Image;
use highwater::metadata::request::{Reply, Request};
use highwater::metadata::transactions::{TxnError, TxnOffsets, TxnReply, TxnRequest, TxnStep};
use highwater_shards::batch::{Attributes, BatchBuilder, BatchProducer};
use highwater_shards::ids::{NodeId, PartitionId, Sequence};
use highwater_shards::mail::{Acks, Op, PartitionError};
use highwater_shards::time::Instant;
use highwater_shards::transaction::{self, Outcome, TransactionClaim};

use super::TxnClientMessage;
use crate::checkers::tables::TableChecker;
use crate::checkers::transactions::{TransactionChecker, TxnBatchId};
use crate::rng::Rng;

/// The input topic. Each committed transaction advances a consumer group's offset in partition 0 of this topic.
const INPUT: &str = "t1";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TxnProducerStep {
    Init,
    Fetch,
    Add(PartitionId),
    /// Appends one batch. The `usize` is the batch's index within the transaction.
    Append(PartitionId, usize),
    Offsets,
    End(Outcome),
}

#[derive(Debug, Default)]
pub struct SimTxnProducer {
    /// The index from which the consumer group id and the transactional id are derived.
    /// Producers with the same index fence each other.
    pub group: usize,
    /// Whether the producer uses transaction protocol version 2 (KIP-890), which bumps its epoch after each
    /// transaction.
    pub bumps_epoch: bool,
    pub steps: VecDeque<TxnProducerStep>,
    /// The last committed input offset that this producer knows of. Each committed transaction adds 1.
    pub input: i64,
    identity: Option<transaction::Producer>,
    sequences: BTreeMap<PartitionId, u32>,
    /// Whether the producer has aborted an appended batch in this epoch, and will use its sequence numbers again.
    has_rewound: bool,
    txn: usize,
    /// The key that each batch of the transaction deletes, if any.
    deletes: Vec<Option<TxnBatchId>>,
}

impl SimTxnProducer {
    pub fn new(group: usize, bumps_epoch: bool) -> Self {
        Self {
            group,
            bumps_epoch,
            steps: [TxnProducerStep::Init, TxnProducerStep::Fetch].into(),
            ..Self::default()
        }
    }

    fn name(&self) -> String {
        format!("app-{}", self.group)
    }

    pub fn begin(
        &mut self,
        partitions: &[PartitionId],
        image: &Image,
        checker: &mut TransactionChecker,
        mut tables: Option<&mut TableChecker>,
        rng: &mut Rng,
    ) {
        self.deletes.clear();
        let parts = 1 + rng.index(4);
        self.txn = checker.begin(self.group, self.input, parts);
        for part in 0..parts {
            let partition = *rng.pick(partitions);
            self.deletes.push(
                tables.as_mut().and_then(|tables| tables.write(partition, (self.txn, part), checker, rng)),
            );
            self.steps.extend([TxnProducerStep::Add(partition), TxnProducerStep::Append(partition, part)]);
        }
        let slot = image.slot_of_group(&self.name()).expect("the topics exist");
        let outcome = if rng.chance(300) { Outcome::Abort } else { Outcome::Commit };
        self.steps.extend([
            TxnProducerStep::Add(slot.partition),
            TxnProducerStep::Offsets,
            TxnProducerStep::End(outcome),
        ]);
        self.steps.retain(|step| !(self.bumps_epoch && matches!(step, TxnProducerStep::Add(_))));
    }

    /// Returns the request for the next step, and the node that should get it. `clock` returns a node's time.
    pub fn request(
        &self,
        image: &Image,
        checker: &mut TransactionChecker,
        rng: &mut Rng,
        clock: impl Fn(NodeId) -> Instant,
    ) -> Option<(NodeId, TxnClientMessage)> {
        let (name, bumps_epoch) = (self.name(), self.bumps_epoch);
        let claim = TransactionClaim { id: name.as_str().into(), adds: bumps_epoch };
        let to_group =
            |request| Some((image.slot_of_group(&name)?.coordinator?, TxnClientMessage::Control(request)));
        let step = match *self.steps.front()? {
            TxnProducerStep::Init => {
                TxnStep::Init { timeout_ms: *rng.pick(&[500, 3000]), running: self.identity }
            }
            TxnProducerStep::Add(partition) => TxnStep::Add(self.identity?, vec![partition]),
            TxnProducerStep::End(outcome) => {
                if outcome == Outcome::Commit {
                    checker.on_commit_sent(self.txn);
                }
                TxnStep::End { producer: self.identity?, outcome, bumps_epoch }
            }
            TxnProducerStep::Fetch => {
                let fetch = FetchOffsets {
                    group: self.name(),
                    topics: Some(vec![(INPUT.into(), vec![0])]),
                    member: None,
                };
                return to_group(Request::Group(GroupRequest::FetchStableOffsets(fetch)));
            }
            TxnProducerStep::Offsets => {
                let caller = Caller { group: self.name(), generation: -1, ..Caller::default() };
                let topics = vec![(
                    INPUT.into(),
                    vec![(0, Committed { offset: self.input + 1, ..Committed::default() })],
                )];
                let commit = CommitOffsets { caller, topics, knows_missing_groups: true };
                return to_group(Request::TxnOffsets(Box::new(TxnOffsets {
                    claim,
                    producer: self.identity?,
                    commit,
                })));
            }
            TxnProducerStep::Append(partition, part) => {
                let transaction::Producer { id, epoch } = self.identity?;
                let base_sequence = Sequence(self.sequences.get(&partition).copied().unwrap_or(0));
                let key = |(txn, part): TxnBatchId| [txn.to_be_bytes(), part.to_be_bytes()].concat();
                let mut batch = BatchBuilder::new()
                    .attributes(Attributes::OF_TRANSACTION)
                    .producer(BatchProducer { id, epoch, base_sequence })
                    .record(-1, Some(&key((self.txn, part))), Some(&[]));
                if let Some(deleted) = self.deletes[part] {
                    batch = batch.record(-1, Some(&key(deleted)), None);
                }
                let records = batch.build();
                let leader = image.partition(partition)?.leader?;
                let append =
                    Op::Append { acks: Acks::All, deadline: clock(leader) + Duration::from_secs(2), records };
                return Some((
                    leader,
                    TxnClientMessage::Shard(partition, Op::InTransaction(claim, Box::new(append))),
                ));
            }
        };
        let request = Request::Transaction(TxnRequest::Step(claim.id, step));
        Some((image.slot_of_transaction(&name)?.coordinator?, TxnClientMessage::Control(request)))
    }

    /// Chooses the producer's next step after a request has timed out. The request may still reach the broker later.
    pub fn on_silence(&mut self, rng: &mut Rng) {
        match self.steps[0] {
            TxnProducerStep::Append(..) if rng.chance(300) => self.give_up(),
            // Without a new epoch, the old protocol would count the late request as part of the next transaction.
            TxnProducerStep::Add(_) | TxnProducerStep::Offsets | TxnProducerStep::End(_)
                if !self.bumps_epoch =>
            {
                self.steps = [TxnProducerStep::Init, TxnProducerStep::Fetch].into()
            }
            _ => {}
        }
    }

    fn give_up(&mut self) {
        self.steps = [TxnProducerStep::End(Outcome::Abort)].into();
        self.steps.extend((!self.bumps_epoch).then_some(TxnProducerStep::Init));
    }

    /// Acts as if the answer to the append that has just succeeded were lost. Like librdkafka, the producer aborts while
    /// the batch waits for its retry, and keeps both its epoch and the batch's sequence numbers.
    pub fn abort_carelessly(&mut self) {
        assert!(!self.bumps_epoch, "each transaction of the newer protocol has its own epoch");
        (self.steps, self.has_rewound) = ([TxnProducerStep::End(Outcome::Abort)].into(), true);
    }

    /// `expires` says that the partition's retention is shorter than a transaction.
    pub fn on_appended(&mut self, error: Option<PartitionError>, expires: bool) -> Result<(), String> {
        let TxnProducerStep::Append(partition, part) = self.steps[0] else { unreachable!("it has appended") };
        match error {
            None => {
                *self.sequences.entry(partition).or_default() += 1 + u32::from(self.deletes[part].is_some());
                self.steps.pop_front();
            }
            Some(PartitionError::InvalidProducerEpoch) => self.give_up(),
            Some(PartitionError::SequenceBeforeMarker) if self.has_rewound => self.give_up(),
            // A leader that skipped the deleted batches expects the transaction's first one (rule R38, KIP-890).
            Some(PartitionError::OutOfOrderSequence)
                if expires && self.bumps_epoch && self.sequences.contains_key(&partition) =>
            {
                self.give_up()
            }
            Some(
                error @ (PartitionError::NotInTransaction
                | PartitionError::WrongProducerId
                | PartitionError::SequenceBeforeMarker
                | PartitionError::OutOfOrderSequence),
            ) => return Err(error.to_string()),
            Some(_) => {}
        }
        Ok(())
    }

    /// Handles a reply, and returns whether it acknowledges the commit of a transaction. Fails if the reply is an error
    /// that a correct producer must never get.
    pub fn on_reply(&mut self, reply: Reply, checker: &mut TransactionChecker) -> Result<bool, String> {
        match reply {
            Reply::Transaction(Ok(TxnReply::Producer(identity))) => {
                if self.identity.replace(identity) != Some(identity) {
                    self.sequences.clear();
                    self.has_rewound = false;
                }
            }
            Reply::Group(GroupReply::FetchOffsets(Ok(topics))) => {
                self.input = topics[0].1[0].1.as_ref().map_or(0, |committed| committed.offset);
            }
            Reply::Transaction(Ok(_)) | Reply::Group(GroupReply::CommitOffsets(Ok(()))) => {}
            Reply::Transaction(Err(TxnError::Fenced)) => {
                // It recovers from a timeout, and restarts if another producer has taken over.
                self.identity.take_if(|_| self.steps[0] == TxnProducerStep::Init);
                self.steps = [TxnProducerStep::Init, TxnProducerStep::Fetch].into();
                return Ok(false);
            }
            Reply::Transaction(Err(error @ (TxnError::InvalidState | TxnError::WrongProducerId))) => {
                return Err(error.to_string());
            }
            _ => return Ok(false),
        }
        let has_committed = self.steps.pop_front() == Some(TxnProducerStep::End(Outcome::Commit));
        if has_committed {
            checker.on_commit_acked(self.txn);
            self.input += 1;
        }
        Ok(has_committed)
    }
}
