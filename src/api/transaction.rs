//! Transactions: records for several partitions and a group's offsets, which take effect together or not at all.
//!
//! A transaction is collected in memory, and the cluster hears of it only at its commit. So it holds consumers back for
//! a few round trips, however long the program takes.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use highwater_services::keys::of_key;
use highwater_shards::batch::{Attributes, BatchProducer, BatchWriter, HEADER_BYTES};
use highwater_shards::ids::{NodeId, PartitionIndex, ProducerEpoch, ProducerId, Sequence};
use highwater_shards::reactor::clock;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::time::Instant;

use super::group::Group;
use super::handle_env::HandleEnv;
use super::record::{Record, Records};
use super::rights::HandleRights;
use crate::client::pipelined::PipelinedConnection;
use crate::handle::{Error, ErrorKind, Pending, Result};
use crate::kafka::api::Call;
use crate::kafka::errors::ErrorCode;
use crate::kafka::messages::offsets::InitProducerIdRequest;
use crate::kafka::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use crate::kafka::messages::transactions::*;
use crate::metadata::security::acl::{Operation, Resource, ResourceType};

const BYTES_MAX: usize = 32 << 20;
/// How long a commit may take. The coordinator aborts it after that.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY: Duration = Duration::from_millis(10);

#[derive(Default)]
struct TransactionContent {
    batches: BTreeMap<(Arc<str>, u32), Vec<BatchWriter>>,
    bytes: usize,
    /// The next offsets of each group's member, by topic and partition.
    offsets: BTreeMap<CommittingMember, BTreeMap<(String, u32), u64>>,
}

/// A group, and the id and epoch of one of its members.
pub(super) type CommittingMember = (String, String, i32);
type TransactionCommit = (TransactionContent, oneshot::Sender<Result<()>>);

/// Writes transactions under one transactional id, one after the other. Opening it ends an earlier holder of the id.
#[non_exhaustive]
pub struct Transaction {
    env: Arc<HandleEnv>,
    rights: HandleRights,
    content: TransactionContent,
    turn: u32,
    commits: mpsc::UnboundedSender<TransactionCommit>,
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a transaction of {} bytes", self.content.bytes)
    }
}

impl Transaction {
    pub(super) fn open(env: &Arc<HandleEnv>, id: &str, rights: HandleRights) -> Pending<Self> {
        if let Err(error) = rights.check(env, Operation::Write, Resource::TransactionalId(id)) {
            return Pending::ready(Err(error));
        }
        let (done, opened) = Pending::channel(Error::stopped);
        let (connections, coordinators, sequences) = Default::default();
        let mut writer = TransactionWriter {
            env: Arc::clone(env),
            id: id.to_owned(),
            producer: (-1, -1),
            is_clean: false,
            connections,
            coordinators,
            sequences,
        };
        env.spawn(async move {
            let (commits, mut queue) = mpsc::unbounded_channel::<TransactionCommit>();
            let handle = Self {
                env: Arc::clone(&writer.env),
                rights,
                content: TransactionContent::default(),
                turn: 0,
                commits,
            };
            // Nobody may be waiting, here and below.
            let _ = done.send(writer.reinit_producer(Instant::now() + COMMIT_TIMEOUT).await.map(|()| handle));
            while let Some((content, done)) = queue.recv().await {
                let _ = done.send(writer.commit(content).await);
            }
        });
        opened
    }

    /// Adds a record for `topic`.
    ///
    /// # Errors
    /// When there is no such topic or partition, the record is too large for it, or the transaction has 32 MiB. The
    /// transaction stays as it was.
    pub fn publish(&mut self, topic: &str, record: Record<'_>) -> Result<()> {
        self.rights.check(&self.env, Operation::Write, Resource::Topic(topic))?;
        if self.env.partitions(topic) == 0 {
            self.env.load_topic_blocking(topic)?;
        }
        let image = self.env.image();
        let found = image.topic(topic).ok_or_else(|| Error::no_topic(topic))?;
        let (count, len, batch_bytes_max) =
            (found.partitions.len() as u32, record.bytes(), self.env.batch_bytes_max(found, &image));
        let index =
            record.partition.or(record.key.map(|key| of_key(key, count))).unwrap_or(self.turn % count);
        if index >= count {
            return Err(Error::new(ErrorKind::Unknown, format!("there is no partition {topic}/{index}")));
        }
        if len + HEADER_BYTES > batch_bytes_max || self.content.bytes + len > BYTES_MAX {
            let words = format!(
                "a record of {len} bytes exceeds the `max.message.bytes` of `{topic}`, or the 32 MiB of a transaction"
            );
            return Err(Error::new(ErrorKind::Invalid, words));
        }
        let batches = self.content.batches.entry((Arc::clone(&found.name), index)).or_default();
        if batches.last().is_none_or(|last| last.bytes() + len > batch_bytes_max) {
            batches.push(BatchWriter::default());
        }
        record.write(batches.last_mut().expect("there is one now"), clock::wall_ms());
        self.content.bytes += len;
        Ok(())
    }

    /// Adds the commit of `records` for `group`. The transaction fails if the member has lost their partition by then.
    ///
    /// # Errors
    /// When the group has not read these records.
    pub fn consumed(&mut self, group: &Group, records: &Records) -> Result<()> {
        let offsets = self.content.offsets.entry(group.committer_of(records)?).or_default();
        offsets.insert((records.topic().to_owned(), records.partition()), records.next_offset());
        Ok(())
    }

    /// Commits what was added since the last commit or abort. The next transaction can be added to at once.
    ///
    /// After an error, [`Error::outcome`] says whether it may be committed all the same. A group then has to read again
    /// from its last commit.
    pub fn commit(&mut self) -> Pending<()> {
        let (done, outcome) = Pending::channel(Error::stopped);
        self.turn = self.turn.wrapping_add(1);
        // Without the task, `done` is dropped.
        let _ = self.commits.send((std::mem::take(&mut self.content), done));
        outcome
    }

    /// Drops what was added since the last commit or abort.
    pub fn abort(&mut self) {
        self.content = TransactionContent::default();
    }
}

struct TransactionWriter {
    env: Arc<HandleEnv>,
    id: String,
    /// The producer's id and epoch.
    producer: (i64, i16),
    /// Whether no transaction is open, and `sequences` is right.
    is_clean: bool,
    connections: BTreeMap<NodeId, PipelinedConnection>,
    /// What a process without a node has been told, until a request fails.
    coordinators: Mutex<BTreeMap<(ResourceType, String), Option<NodeId>>>,
    sequences: BTreeMap<(Arc<str>, u32), u32>,
}

/// Which node a request is for.
#[derive(Clone, Copy)]
enum RequestDestination<'a> {
    Transactions,
    Group(&'a str),
    Leader(&'a str, u32),
}

impl TransactionWriter {
    /// Aborts what is open, and begins the sequence numbers anew. A writer that has been replaced is refused.
    async fn reinit_producer(&mut self, until: Instant) -> Result<()> {
        self.connect();
        let (transactional_id, (producer_id, producer_epoch)) = (Some(self.id.clone()), self.producer);
        let transaction_timeout_ms = COMMIT_TIMEOUT.as_millis() as i32;
        let request =
            InitProducerIdRequest { transactional_id, transaction_timeout_ms, producer_id, producer_epoch };
        let response = self
            .ask(RequestDestination::Transactions, 4, request, until, |response| response.error_code)
            .await?;
        (self.producer, self.is_clean) = ((response.producer_id, response.producer_epoch), true);
        self.sequences.clear();
        Ok(())
    }

    fn connect(&mut self) {
        let image = self.env.image();
        self.connections.retain(|node, _| image.nodes.contains_key(node));
        for node in image.nodes.keys().chain([&self.env.node]) {
            self.connections.entry(*node).or_insert_with(|| self.env.connection(*node));
        }
    }

    async fn commit(&mut self, content: TransactionContent) -> Result<()> {
        if content.batches.is_empty() && content.offsets.is_empty() {
            return Ok(());
        }
        let until = Instant::now() + COMMIT_TIMEOUT;
        self.connect();
        if !self.is_clean {
            self.reinit_producer(until).await?;
        }
        if let Err(error) = self.write(content, until).await {
            // An open transaction holds consumers back. If it cannot be aborted now, the next commit tries again.
            self.is_clean = false;
            let _ = self.reinit_producer(Instant::now() + REQUEST_TIMEOUT).await;
            return Err(error);
        }
        let (transactional_id, (producer_id, producer_epoch)) = (self.id.clone(), self.producer);
        let request = EndTxnRequest { transactional_id, producer_id, producer_epoch, committed: true };
        let ended = self
            .ask(RequestDestination::Transactions, 3, request, until, |response| response.error_code)
            .await;
        self.is_clean = ended.is_ok();
        ended.map(drop).map_err(Error::unknown)
    }

    async fn write(
        &mut self,
        TransactionContent { batches, offsets, .. }: TransactionContent,
        until: Instant,
    ) -> Result<()> {
        let (producer_id, producer_epoch) = self.producer;
        let mut topics = BTreeMap::<String, Vec<i32>>::new();
        let mut sealed = Vec::new();
        for (place, batches) in batches {
            topics.entry(place.0.to_string()).or_default().push(place.1.cast_signed());
            let sequence = self.sequences.entry(place.clone()).or_default();
            let seal = |batch: BatchWriter| {
                let base_sequence =
                    Sequence(std::mem::replace(sequence, (*sequence + batch.records()) & i32::MAX as u32));
                let (id, epoch) =
                    (ProducerId(producer_id.cast_unsigned()), ProducerEpoch(producer_epoch.cast_unsigned()));
                batch.finish(Attributes::OF_TRANSACTION, Some(BatchProducer { id, epoch, base_sequence }))
            };
            sealed.push((place, batches.into_iter().map(seal).collect()));
        }
        if !topics.is_empty() {
            let request = AddPartitionsToTxnRequest {
                v3_and_below_transactional_id: self.id.clone(),
                v3_and_below_producer_id: producer_id,
                v3_and_below_producer_epoch: producer_epoch,
                v3_and_below_topics: topics
                    .into_iter()
                    .map(|(name, partitions)| AddPartitionsToTxnTopic { name, partitions })
                    .collect(),
            };
            let code = |response: &AddPartitionsToTxnResponse| {
                let results = response
                    .results_by_topic_v3_and_below
                    .iter()
                    .flat_map(|topic| &topic.results_by_partition);
                cause(results.map(|result| result.partition_error_code))
            };
            self.ask(RequestDestination::Transactions, 3, request, until, code).await?;
        }
        try_join_all(sealed.into_iter().map(|(place, batches)| self.produce(place, batches, until))).await?;
        for (committer, offsets) in offsets {
            self.commit_offsets(committer, offsets, until).await?;
        }
        Ok(())
    }

    async fn produce(
        &self,
        (name, index): (Arc<str>, u32),
        batches: Vec<Bytes>,
        until: Instant,
    ) -> Result<()> {
        for batch in batches {
            let partition_data =
                vec![PartitionProduceData { index: index.cast_signed(), records: Some(batch) }];
            let topic_data =
                vec![TopicProduceData { name: Arc::clone(&name), partition_data, ..Default::default() }];
            let timeout_ms = REQUEST_TIMEOUT.as_millis() as i32;
            let request =
                ProduceRequest { transactional_id: Some(self.id.clone()), acks: -1, timeout_ms, topic_data };
            self.ask(RequestDestination::Leader(&name, index), 11, request, until, |response| {
                cause(
                    response
                        .responses
                        .iter()
                        .flat_map(|topic| &topic.partition_responses)
                        .map(|returned| returned.error_code),
                )
            })
            .await?;
        }
        Ok(())
    }

    async fn commit_offsets(
        &self,
        committer: CommittingMember,
        offsets: BTreeMap<(String, u32), u64>,
        until: Instant,
    ) -> Result<()> {
        let ((group_id, member_id, generation_id), (producer_id, producer_epoch)) =
            (committer, self.producer);
        let request = AddOffsetsToTxnRequest {
            transactional_id: self.id.clone(),
            producer_id,
            producer_epoch,
            group_id: group_id.clone(),
        };
        self.ask(RequestDestination::Transactions, 3, request, until, |response| response.error_code).await?;
        let topic = |((name, index), next): ((String, u32), u64)| {
            let (partition_index, committed_offset) = (index.cast_signed(), next.cast_signed());
            let partitions = vec![TxnOffsetCommitRequestPartition {
                partition_index,
                committed_offset,
                ..Default::default()
            }];
            TxnOffsetCommitRequestTopic { name, partitions }
        };
        let request = TxnOffsetCommitRequest {
            transactional_id: self.id.clone(),
            group_id: group_id.clone(),
            producer_id,
            producer_epoch,
            generation_id,
            member_id,
            group_instance_id: None,
            topics: offsets.into_iter().map(topic).collect(),
        };
        let code = |response: &TxnOffsetCommitResponse| {
            cause(
                response
                    .topics
                    .iter()
                    .flat_map(|topic| &topic.partitions)
                    .map(|returned| returned.error_code),
            )
        };
        self.ask(RequestDestination::Group(&group_id), 3, request, until, code).await.map(drop)
    }

    async fn node_of(&self, to: RequestDestination<'_>) -> Result<Option<NodeId>> {
        let of = match to {
            RequestDestination::Transactions => Resource::TransactionalId(&self.id),
            RequestDestination::Group(group) => Resource::Group(group),
            RequestDestination::Leader(topic, index) => {
                return Ok(self
                    .env
                    .image()
                    .topic(topic)
                    .and_then(|topic| topic.partition(PartitionIndex(index))?.leader));
            }
        };
        let (kind, name) = of.parts();
        let mut known = self.coordinators.lock().await;
        let node = known.entry((kind, name.to_owned())).or_default();
        if node.is_none() || self.env.remote.is_none() {
            *node = self.env.coordinator(of).await?;
        }
        Ok(*node)
    }

    /// Repeats a request until it succeeds, fails for good, or it is `until`. All of them may come twice.
    async fn ask<C: Call<Response: Send> + Clone + Send + 'static>(
        &self,
        to: RequestDestination<'_>,
        version: i16,
        request: C,
        until: Instant,
        code_of: impl Fn(&C::Response) -> i16,
    ) -> Result<C::Response> {
        let failed = |kind, why: &str| Error::new(kind, format!("transactional id {:?}: {why}", self.id));
        loop {
            let why = match self.node_of(to).await?.and_then(|node| self.connections.get(&node)) {
                Some(connection) => match connection
                    .call(version..=version, 2 * REQUEST_TIMEOUT, request.clone())
                    .await
                {
                    Ok(response) => {
                        match ErrorCode::ALL.iter().find(|code| code.wire() == code_of(&response)) {
                            Some(ErrorCode::None) => return Ok(response),
                            Some(code) if is_passing(*code) => format!("{code:?}"),
                            Some(ErrorCode::ProducerFenced | ErrorCode::InvalidProducerEpoch) => {
                                return Err(failed(ErrorKind::Invalid, "another writer has opened it since"));
                            }
                            Some(
                                code @ (ErrorCode::TopicAuthorizationFailed
                                | ErrorCode::GroupAuthorizationFailed
                                | ErrorCode::TransactionalIdAuthorizationFailed),
                            ) => {
                                return Err(failed(ErrorKind::Denied, &format!("{code:?}")));
                            }
                            code => {
                                return Err(failed(
                                    ErrorKind::Invalid,
                                    &code.map_or("refused".into(), |code| format!("{code:?}")),
                                ));
                            }
                        }
                    }
                    Err(why) => why.failure.message,
                },
                None => "there is no leader or coordinator".into(),
            };
            self.coordinators.lock().await.clear();
            self.env.mark_metadata_stale();
            if self.env.has_stopped() {
                return Err(Error::stopped());
            }
            if Instant::now() > until {
                return Err(failed(ErrorKind::TimedOut, &why));
            }
            tokio::time::sleep(RETRY).await;
        }
    }
}

/// Returns the error that has made the other parts of a request fail, or 0.
fn cause(codes: impl Iterator<Item = i16>) -> i16 {
    codes.max_by_key(|code| (*code != 0, *code != ErrorCode::OperationNotAttempted.wire())).unwrap_or(0)
}

fn is_passing(code: ErrorCode) -> bool {
    use ErrorCode as E;
    matches!(
        code,
        E::NotCoordinator
            | E::CoordinatorNotAvailable
            | E::CoordinatorLoadInProgress
            | E::ConcurrentTransactions
            | E::NotLeaderOrFollower
            | E::UnknownTopicOrPartition
            | E::RequestTimedOut
            | E::NotEnoughReplicas
            | E::NotEnoughReplicasAfterAppend
    )
}
