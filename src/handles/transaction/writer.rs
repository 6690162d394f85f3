//! The task that writes the transactions of one transactional id.
//!
//! It speaks the protocol of KIP-890: a partition joins the transaction with its first batch, and each transaction has
//! a producer epoch of its own, in which sequence numbers begin at 0.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, try_join, try_join_all};
use highwater_shards::batch::{self, Attributes, BatchProducer, BatchWriter, HEADER_BYTES};
use highwater_shards::ids::{ProducerEpoch, ProducerId, Sequence, TopicId};
use highwater_shards::mail::{Acks, Answer, Op, PartitionError};
use highwater_shards::time::Instant;
use highwater_shards::transaction::TransactionClaim;
use litemap::LiteMap;

use super::line::{CommitLine, QueuedCommit};
use crate::coordinator::{Coordinator, CoordinatorFailure, REPLACED, REQUEST_TIMEOUT};
use crate::group::{Ending, TransactionInput};
use crate::handle::{Error, ErrorKind, Outcome, Reason, Result};
use crate::handle_env::HandleEnv;
use crate::kafka::messages::offsets::InitProducerIdRequest;
use crate::kafka::messages::transactions::{
    EndTxnRequest, TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use crate::leader_calls::LeaderCalls;
use crate::metadata::image::Topic;
use crate::stop::{AcceptedWork, SharedOutcome, Undone};

/// How long a commit may take. The coordinator aborts it after that.
pub(super) const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_millis(10);
/// A leader whose disk is full passes the lead on within this time, if other replicas have room.
const FULL_DISK_WAIT: Duration = Duration::from_secs(2);

pub(super) struct TopicWriter {
    name: Arc<str>,
    pub leaders: LeaderCalls,
}

impl TopicWriter {
    pub fn new(topic: &Topic, env: &Arc<HandleEnv>) -> Self {
        Self { name: Arc::clone(&topic.name), leaders: LeaderCalls::new(topic, env) }
    }
}

type PartitionBatches = BTreeMap<(TopicId, u32), (Arc<TopicWriter>, Vec<BatchWriter>)>;

#[derive(Default)]
pub(super) struct TransactionContent {
    pub batches: PartitionBatches,
    pub bytes: usize,
    pub inputs: Vec<TransactionInput>,
}

/// Who writes one transaction, and until when.
struct Attempt {
    env: Arc<HandleEnv>,
    id: Arc<str>,
    producer: (i64, i16),
    until: Instant,
}

/// The commits of one writer, as a stop sees them.
pub(super) struct AcceptedCommits {
    id: Arc<str>,
    line: Arc<CommitLine<TransactionContent>>,
    /// The first failure during the stop, or else success when the writer has ended.
    outcome: SharedOutcome,
}

impl AcceptedWork for AcceptedCommits {
    fn finish(self: Arc<Self>) -> BoxFuture<'static, Result<()>> {
        self.line.close();
        if self.line.unfinished() == 0 { Box::pin(async { Ok(()) }) } else { Box::pin(self.outcome.get()) }
    }

    fn abandon(&self) -> Undone {
        Undone::Work(format!(
            "{} transactions of {:?} may or may not be committed",
            self.line.unfinished(),
            self.id
        ))
    }
}

pub(super) struct TransactionWriter {
    env: Arc<HandleEnv>,
    id: Arc<str>,
    line: Arc<CommitLine<TransactionContent>>,
    pub accepted: Arc<AcceptedCommits>,
    /// The producer's id and epoch.
    producer: (i64, i16),
    /// Whether no transaction is open, and `producer` is current.
    is_clean: bool,
    coordinator: Coordinator,
    /// The coordinators of the groups whose offsets it has committed.
    groups: LiteMap<Arc<str>, Coordinator>,
}

impl TransactionWriter {
    pub fn new(env: &Arc<HandleEnv>, id: &str, line: &Arc<CommitLine<TransactionContent>>) -> Self {
        Self {
            env: Arc::clone(env),
            id: id.into(),
            line: Arc::clone(line),
            accepted: Arc::new(AcceptedCommits {
                id: id.into(),
                line: Arc::clone(line),
                outcome: SharedOutcome::default(),
            }),
            producer: (-1, -1),
            is_clean: false,
            coordinator: Coordinator::of_transactions(env, id),
            groups: LiteMap::new(),
        }
    }

    /// Aborts what is open, and gets a new epoch. A writer that has been replaced is refused.
    pub async fn init_producer(&mut self, until: Instant) -> Result<()> {
        let (transactional_id, (producer_id, producer_epoch)) = (Some(self.id.to_string()), self.producer);
        let transaction_timeout_ms = COMMIT_TIMEOUT.as_millis() as i32;
        let request =
            InitProducerIdRequest { transactional_id, transaction_timeout_ms, producer_id, producer_epoch };
        let response = self.coordinator.ask(request, until).await?;
        (self.producer, self.is_clean) = ((response.producer_id, response.producer_epoch), true);
        Ok(())
    }

    /// Writes commits until the handle is dropped and none is left, or the engine stops.
    pub async fn run(mut self) {
        let mut during_stop = Ok(());
        while let Ok(Some(commit)) = self.env.unless_stopped(self.line.next()).await {
            let QueuedCommit { content: TransactionContent { batches, mut inputs, .. }, until, done, .. } =
                commit;
            let outcome = self.commit(batches, &inputs, until).await;
            let ending = match &outcome {
                Ok(()) => Ending::Committed,
                Err(error) if error.outcome() == Outcome::Unknown => Ending::Doubtful,
                Err(_) => Ending::Failed,
            };
            // The members hear of all this before the program does.
            inputs.drain(..).for_each(|mut input| input.ending = ending);
            let behind = self.line.finish(outcome.is_err());
            // Nobody may be waiting, here and below.
            let _ = done.send(outcome.clone());
            if let Err(error) = outcome {
                if self.env.stop.has_begun() {
                    during_stop = during_stop.and(Err(error.clone()));
                }
                let words = format!("an earlier commit has failed: {error}");
                let error = error.reworded(words).not_written();
                behind.into_iter().for_each(|done| _ = done.send(Err(error.clone())));
                self.abort(self.env.now() + ABORT_TIMEOUT).await;
            }
        }
        if self.line.unfinished() == 0 {
            self.accepted.outcome.set(during_stop);
        }
    }

    /// An open transaction holds consumers back. If it cannot be aborted now, the next commit tries again.
    async fn abort(&mut self, until: Instant) {
        if !self.is_clean {
            let _ = self.init_producer(until).await;
        }
    }

    async fn commit(
        &mut self,
        batches: PartitionBatches,
        inputs: &[TransactionInput],
        until: Instant,
    ) -> Result<()> {
        if batches.is_empty() && inputs.is_empty() {
            return Ok(());
        }
        if !self.is_clean {
            self.init_producer(until).await?;
        }
        inputs.iter().try_for_each(|input| input.committer().map(drop))?;
        self.is_clean = false;
        if let Err(error) = self.write(batches, inputs, until).await {
            // The program may end as soon as it hears of the failure.
            self.abort(until.min(self.env.now() + ABORT_TIMEOUT)).await;
            return Err(error.not_written());
        }
        let (transactional_id, (producer_id, producer_epoch)) = (self.id.to_string(), self.producer);
        let request = EndTxnRequest { transactional_id, producer_id, producer_epoch, committed: true };
        let ended = self.coordinator.ask(request, until).await.map_err(Error::unknown)?;
        (self.producer, self.is_clean) = ((ended.producer_id, ended.producer_epoch), true);
        Ok(())
    }

    /// Writes the records of all partitions and the offsets at the same time.
    async fn write(
        &mut self,
        batches: PartitionBatches,
        inputs: &[TransactionInput],
        until: Instant,
    ) -> Result<()> {
        let attempt =
            Attempt { env: Arc::clone(&self.env), id: Arc::clone(&self.id), producer: self.producer, until };
        let topics = Vec::from_iter(batches.values().map(|(topic, _)| Arc::clone(topic)));
        let mut produced = Vec::new();
        for ((_, index), (topic, batches)) in batches {
            produced.push(attempt.produce(topic, index, batches));
        }
        let offsets = async {
            for input in inputs {
                let group = &input.member.group;
                let new = || Coordinator::of_group(&attempt.env, group);
                attempt
                    .commit_offsets(self.groups.entry(Arc::clone(group)).or_insert_with(new), input)
                    .await?;
            }
            Ok(())
        };
        attempt.env.unless_stopped(try_join(try_join_all(produced), offsets)).await??;
        topics.iter().try_for_each(|topic| topic.leaders.routes.check_topic())
    }
}

/// The task may also be dropped with its thread.
impl Drop for TransactionWriter {
    fn drop(&mut self) {
        self.line.close();
        self.line.finish(true).into_iter().for_each(|done| _ = done.send(Err(Error::stopped())));
        self.accepted.outcome.set(Err(Error::stopped()));
    }
}

impl Attempt {
    async fn produce(
        &self,
        topic: Arc<TopicWriter>,
        index: u32,
        mut batches: Vec<BatchWriter>,
    ) -> Result<()> {
        let (id, epoch) =
            (ProducerId(self.producer.0.cast_unsigned()), ProducerEpoch(self.producer.1.cast_unsigned()));
        let (mut sequence, mut refused_bytes) = (0, usize::MAX);
        batches.reverse();
        while let Some(batch) = batches.pop() {
            let (count, producer) =
                (batch.records(), BatchProducer { id, epoch, base_sequence: Sequence(sequence) });
            let batch = batch.finish(Attributes::OF_TRANSACTION, Some(producer));
            let is_too_large = batch.len() >= refused_bytes;
            let refusal = if is_too_large {
                Some(PartitionError::BatchTooLarge)
            } else {
                self.append(&topic, index, &batch).await?
            };
            match refusal {
                None => sequence += count,
                Some(PartitionError::BatchTooLarge) if count > 1 => {
                    refused_bytes = refused_bytes.min(batch.len());
                    batches.extend(halves(&batch).into_iter().rev());
                }
                Some(error) => {
                    let why = if error == PartitionError::InvalidProducerEpoch {
                        REPLACED.into()
                    } else {
                        error.to_string()
                    };
                    let words = format!("transactional id {:?}: {}/{index}: {why}", self.id, topic.name);
                    return Err(Error::from(error).reworded(words));
                }
            }
        }
        Ok(())
    }

    /// Repeats an append until it is stored. Returns the last refusal if that is lasting, or the time is up.
    async fn append(&self, topic: &TopicWriter, index: u32, batch: &Bytes) -> Result<Option<PartitionError>> {
        let mut full_since = None;
        loop {
            let deadline = self.until.min(self.env.now() + REQUEST_TIMEOUT);
            let append = Op::Append { acks: Acks::All, deadline, records: batch.clone() };
            let op = Op::InTransaction(
                TransactionClaim { id: Arc::clone(&self.id), adds: true },
                Box::new(append),
            );
            let answer = self
                .env
                .timeout(self.until.since(self.env.now()), topic.leaders.call(index, op, |_| ()))
                .await;
            let error = match answer.transpose()?.flatten() {
                Some(Answer::Appended(Ok(_))) => return Ok(None),
                Some(Answer::Appended(Err(error))) => error,
                _ => PartitionError::TimedOut,
            };
            let refusal = Error::from(error);
            let now = self.env.now();
            let stays_full = refusal.kind() == ErrorKind::StorageFull
                && now >= (*full_since.get_or_insert(now) + FULL_DISK_WAIT).min(self.until);
            if !refusal.is_retriable() || stays_full {
                return Ok(Some(error));
            }
            if now >= self.until {
                return Ok(Some(PartitionError::TimedOut));
            }
            self.env.sleep(RETRY).await;
        }
    }

    async fn commit_offsets(&self, coordinator: &mut Coordinator, input: &TransactionInput) -> Result<()> {
        let partitions = input.offsets().into_iter().map(|(index, next)| TxnOffsetCommitRequestPartition {
            partition_index: index.cast_signed(),
            committed_offset: next.cast_signed(),
            committed_leader_epoch: input.member.epoch_before(index, next),
            ..Default::default()
        });
        let topic = TxnOffsetCommitRequestTopic {
            name: input.member.topic.to_string(),
            partitions: partitions.collect(),
        };
        loop {
            let (member_id, generation_id) = input.committer()?;
            let request = TxnOffsetCommitRequest {
                transactional_id: self.id.to_string(),
                group_id: input.member.group.to_string(),
                producer_id: self.producer.0,
                producer_epoch: self.producer.1,
                generation_id,
                member_id,
                group_instance_id: None,
                topics: vec![topic.clone()],
            };
            match coordinator.try_once(request, self.until).await {
                Ok(_) => return Ok(()),
                // The member is about to hear of its new epoch, or that it has lost the partitions.
                Err(CoordinatorFailure::Passing(_) | CoordinatorFailure::StaleEpoch)
                    if self.env.now() < self.until => {}
                Err(failure @ (CoordinatorFailure::Fenced | CoordinatorFailure::StaleEpoch)) => {
                    return Err(coordinator.give_up(failure).because(Reason::PartitionLost));
                }
                Err(failure) => return Err(coordinator.give_up(failure)),
            }
        }
    }
}

/// Splits a batch that [`BatchWriter`] has made.
fn halves(batch: &[u8]) -> [BatchWriter; 2] {
    let header = batch::parse_header(batch).expect("this process has written it");
    let mut halves = [BatchWriter::default(), BatchWriter::default()];
    for record in batch::Records::new(&header, &batch[HEADER_BYTES..]) {
        let record = record.expect("this process has written it");
        let half = &mut halves[usize::from(record.offset_delta >= header.records / 2)];
        let headers = Vec::from_iter(record.headers());
        half.push(header.timestamp_ms(record.timestamp_delta_ms), record.key, record.value, &headers);
    }
    assert_eq!(halves[0].records() + halves[1].records(), header.records, "a split keeps every record");
    halves
}
