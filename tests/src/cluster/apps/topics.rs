//! Creates, writes and reads the topics of the applications.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use highwater::metadata::command::{Command, CreatePartitions, CreateTopic};
use highwater::metadata::request::{Reply, Request};
use highwater::metadata::transactions::{TxnReply, TxnRequest, TxnStep};
use highwater_shards::batch::{Attributes, BatchProducer, BatchWriter};
use highwater_shards::ids::{NodeId, Offset, PartitionId, PartitionIndex, Sequence, TopicId};
use highwater_shards::mail::{Acks, Answer, Locate, Op};
use highwater_shards::time::Instant;
use highwater_shards::transaction::{Outcome, Producer, TransactionClaim};

use super::env::TaskEnv;
use crate::checkers::batches::{Visibility, header, offsets};
use crate::net::index_of;

pub fn read(offset: Offset, bytes_max: u32) -> Op {
    Op::Read {
        from_follower: false,
        nearer: Vec::new(),
        current_epoch: None,
        offset,
        bytes_max,
        first_batch_whole: true,
        watch_below_bytes: 0,
    }
}

pub fn append(records: Bytes) -> Op {
    Op::Append { acks: Acks::All, deadline: Instant::ZERO, records }
}

pub fn delete_before(offset: Offset) -> Op {
    Op::DeleteRecords { before: Some(offset), deadline: Instant::ZERO }
}

impl TaskEnv {
    fn place(&self, replicas: usize) -> Vec<NodeId> {
        self.image()
            .nodes
            .keys()
            .copied()
            .collect::<Vec<_>>()
            .into_iter()
            .cycle()
            .skip(self.any_node())
            .take(replicas)
            .collect()
    }

    /// Creates a topic with three replicas, of which two must be in sync.
    pub async fn create(&self, name: &str, partitions: u64, settings: &[(&str, &str)]) {
        self.create_on(name, (0..partitions).map(|_| self.place(3)).collect(), settings).await;
    }

    pub async fn create_on(&self, name: &str, replicas: Vec<Vec<NodeId>>, settings: &[(&str, &str)]) {
        let mut config = BTreeMap::from([("min.insync.replicas", "2"), ("retention.ms", "-1")]);
        config.extend(settings.iter().copied());
        let config = config.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        // A ledger's id differs from its topic's in the low bits.
        let id = TopicId(u128::from(self.executor.number()) << 32);
        self.commit(vec![Command::CreateTopics(vec![CreateTopic {
            id,
            name: name.into(),
            replicas,
            config,
            automatic: false,
        }])])
        .await;
    }

    /// Adds a partition to a topic that exists and has few.
    pub async fn grow(&self, name: &str) {
        if let Some(last) = self.partitions(name).pop().filter(|last| last.index.0 < 2) {
            let more = CreatePartitions {
                topic: last.topic,
                first: PartitionIndex(last.index.0 + 1),
                replicas: vec![self.place(3)],
            };
            self.commit(vec![Command::CreatePartitions(vec![more])]).await;
        }
    }

    pub fn partitions(&self, name: &str) -> Vec<PartitionId> {
        let Some(topic) = self.image().topic(name).cloned() else { return Vec::new() };
        (0..topic.partitions.len() as u32).map(|index| topic.partition_id(PartitionIndex(index))).collect()
    }

    pub async fn high_watermark(self: &Rc<Self>, partition: PartitionId) -> Result<Offset, String> {
        let current_epoch = self.image().partition(partition).map(|state| state.leader_epoch);
        match self.ask_leader(partition, Op::Locate { current_epoch, at: Locate::Latest }).await {
            Answer::Located(Ok(Some(end))) => Ok(end.offset),
            other => Err(format!("{partition} does not tell its end: {other:?}")),
        }
    }

    /// Returns the batches of a topic that is never trimmed, without the markers of transactions.
    pub async fn read_topic(self: &Rc<Self>, name: &str) -> Result<Vec<Bytes>, String> {
        let mut all = Vec::new();
        for partition in self.partitions(name) {
            let (mut next, end) = (Offset::ZERO, self.high_watermark(partition).await?);
            while next < end {
                let answer = self.ask_leader(partition, read(next, 1 << 20)).await;
                let unread = || format!("{name}/{} cannot be read at {next}: {answer:?}", partition.index);
                let Answer::Read(Ok(out)) = &answer else { return Err(unread()) };
                next = offsets(out.records.last().ok_or_else(unread)?).end;
                all.extend(
                    out.records.iter().filter(|batch| !header(batch).attributes.is_control()).cloned(),
                );
            }
        }
        Ok(all)
    }
}

/// A producer that sends each batch once, some of them in a transaction of their own.
pub struct TopicWriter {
    env: Rc<TaskEnv>,
    name: String,
    /// `None` after any failure, so that a new epoch fences the requests that are still on their way.
    identity: Option<Producer>,
    sequences: BTreeMap<PartitionId, u32>,
}

impl TopicWriter {
    pub fn new(env: &Rc<TaskEnv>) -> Self {
        let name = format!("writer-{}", env.executor.number());
        Self { env: Rc::clone(env), name, identity: None, sequences: BTreeMap::new() }
    }

    /// Returns the batch's offset if it is acknowledged, and keeps `visibility` up to date.
    pub async fn write(
        &mut self,
        partition: PartitionId,
        batch: BatchWriter,
        visibility: &Cell<Visibility>,
    ) -> Option<Offset> {
        if !(self.env.config.apps.aborts && self.env.strikes(400)) {
            visibility.set(Visibility::Visible);
            return self.send(partition, append(batch.finish(Attributes::default(), None))).await;
        }
        visibility.set(Visibility::Aborted);
        let producer @ Producer { id, epoch } = self.begin(partition).await?;
        let sequence = self.sequences.entry(partition).or_default();
        let records = batch.finish(
            Attributes::OF_TRANSACTION,
            Some(BatchProducer { id, epoch, base_sequence: Sequence(*sequence) }),
        );
        *sequence += header(&records).records;
        let claim = TransactionClaim { id: self.name.as_str().into(), adds: false };
        let offset = self.send(partition, Op::InTransaction(claim, Box::new(append(records)))).await?;
        if self.env.chance(500) {
            let has_ended = self.end(producer, Outcome::Abort).await;
            self.env.counts().writes_aborted += u64::from(has_ended);
        } else {
            visibility.set(Visibility::Unknown);
            if self.end(producer, Outcome::Commit).await {
                visibility.set(Visibility::Visible);
            }
        }
        Some(offset)
    }

    /// Does what a transactional client does whose first batch is refused.
    pub async fn abort_in(&mut self, partition: PartitionId) {
        if let Some(producer) = self.begin(partition).await {
            let has_ended = self.end(producer, Outcome::Abort).await;
            self.env.counts().foreign_aborts += u64::from(has_ended);
        }
    }

    async fn send(&self, partition: PartitionId, op: Op) -> Option<Offset> {
        let Answer::Appended(Ok(at)) = self.env.ask_leader(partition, op).await else { return None };
        Some(at.base_offset)
    }

    async fn begin(&mut self, partition: PartitionId) -> Option<Producer> {
        if self.identity.is_none()
            && let TxnReply::Producer(new) =
                self.ask(TxnStep::Init { timeout_ms: 1000, running: None }).await?
        {
            (self.identity, self.sequences) = (Some(new), BTreeMap::new());
        }
        let producer = self.identity.take()?;
        self.ask(TxnStep::Add(producer, vec![partition])).await.map(|_| producer)
    }

    async fn end(&mut self, producer: Producer, outcome: Outcome) -> bool {
        self.identity =
            self.ask(TxnStep::End { producer, outcome, bumps_epoch: false }).await.map(|_| producer);
        self.identity.is_some()
    }

    async fn ask(&self, step: TxnStep) -> Option<TxnReply> {
        let coordinator = index_of(self.env.image().slot_of_transaction(&self.name)?.coordinator?);
        let request = Request::Transaction(TxnRequest::Step(self.name.as_str().into(), step));
        let Reply::Transaction(reply) = self.env.request(coordinator, request).await? else { return None };
        reply.ok()
    }
}
