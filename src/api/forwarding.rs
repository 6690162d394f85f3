//! Forwards operations to partition leaders on other nodes, as Kafka requests. Each handle has a connection to
//! each such node.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_host::NO_SERVICE;
use highwater_services::wire::ServiceResponse;
use highwater_shards::ids::{LeaderEpoch, NodeId, Offset, PartitionIndex};
use highwater_shards::mail::{
    Acks, Answer, Appended, Locate, Located, Op, PartitionError, ReadEnds, ReadError, ReadOut, Token,
};
use highwater_shards::reactor::outside::Answers;
use tokio::sync::mpsc;

use super::handle_env::HandleEnv;
use crate::client::ANSWER_GRACE;
use crate::client::pipelined::PipelinedConnection;
use crate::kafka::api::Call;
use crate::kafka::errors::ErrorCode;
use crate::kafka::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use crate::kafka::messages::offsets::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic, ListOffsetsPartition,
    ListOffsetsRequest, ListOffsetsTopic,
};
use crate::kafka::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, TopicProduceData,
};

/// The newest version of Produce and Fetch that identifies topics by name. Later versions use topic ids.
const LAST_VERSION_WITH_NAMES: i16 = 12;
/// The first version of Produce whose response can carry that of a service.
const FIRST_VERSION_WITH_TAGS: i16 = 9;
/// Timeout for a request to another node.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait time of a Fetch request to another node.
const READ_WAIT_MS: i32 = 250;
const READ_COMMITTED: i8 = 1;

/// An operation to forward to a partition's leader on another node.
pub(super) struct ForwardedOp {
    pub index: PartitionIndex,
    pub token: Token,
    pub op: Op,
}

/// A link to one remote node. Calls to a service go out at once, and a task gathers the other operations.
pub(super) struct ForwardingLink {
    forwarder: OpForwarder,
    jobs: mpsc::UnboundedSender<ForwardedOp>,
}

impl ForwardingLink {
    pub fn new(node: NodeId, env: &Arc<HandleEnv>, topic: &Arc<str>, inbox: &Arc<dyn Answers>) -> Self {
        let (jobs, queue) = mpsc::unbounded_channel();
        let forwarder = OpForwarder {
            env: Arc::clone(env),
            topic: Arc::clone(topic),
            inbox: Arc::clone(inbox),
            connection: env.connection(node),
        };
        env.spawn(forwarder.clone().run(queue));
        Self { forwarder, jobs }
    }

    /// Returns whether an answer will come.
    pub fn send(&self, job: ForwardedOp) -> bool {
        let Op::Call(request) = job.op else { return self.jobs.send(job).is_ok() };
        let partitions = vec![PartitionProduceData { index: index(job.index), records: Some(request) }];
        let (inbox, topic) = (Arc::clone(&self.forwarder.inbox), Arc::clone(&self.forwarder.topic));
        self.forwarder.connection.send(
            FIRST_VERSION_WITH_TAGS..=LAST_VERSION_WITH_NAMES,
            TIMEOUT,
            self.forwarder.produce(-1, partitions),
            move |response| {
                let returned = response
                    .ok()
                    .and_then(|mut response| response.responses.pop()?.partition_responses.pop());
                let response = returned
                    .ok_or(PartitionError::TimedOut)
                    .and_then(|returned| call_response(&topic, returned));
                inbox.on_answer(job.token, Answer::Called(response));
            },
        );
        true
    }
}

fn call_response(topic: &str, returned: PartitionProduceResponse) -> Result<Bytes, PartitionError> {
    let why = match ErrorCode::ALL.iter().find(|code| code.wire() == returned.error_code) {
        Some(ErrorCode::None) => return Ok(returned.service_response),
        Some(ErrorCode::TopicAuthorizationFailed) => crate::handle::Error::denied(topic).to_string(),
        Some(ErrorCode::CorruptMessage | ErrorCode::InvalidRecord | ErrorCode::InvalidTopic) => {
            NO_SERVICE.into()
        }
        _ => return Err(PartitionError::NotOwned),
    };
    Ok(ServiceResponse::Refused(why).encode())
}

#[derive(Clone)]
struct OpForwarder {
    env: Arc<HandleEnv>,
    topic: Arc<str>,
    inbox: Arc<dyn Answers>,
    connection: PipelinedConnection,
}

impl OpForwarder {
    async fn run(self, mut queue: mpsc::UnboundedReceiver<ForwardedOp>) {
        let mut jobs = Vec::new();
        while queue.recv_many(&mut jobs, usize::MAX).await > 0 {
            let (mut appends, mut reads) = (Vec::<ForwardedOp>::new(), BTreeMap::new());
            for mut job in jobs.drain(..) {
                // All reads and lookups have this isolation.
                if let Op::Committed(op) = job.op {
                    job.op = *op;
                }
                match job.op {
                    Op::Append { .. } => {
                        // A response names each partition once.
                        if appends.iter().any(|earlier| earlier.index == job.index) {
                            self.append(std::mem::take(&mut appends)).await;
                        }
                        appends.push(job);
                    }
                    // A later read of a partition follows a seek, so nobody waits for the earlier one.
                    Op::Read { .. } => drop(reads.insert(job.index, job)),
                    Op::Locate { at, .. } => {
                        self.answer(job.token, Answer::Located(self.locate(job.index, at).await))
                    }
                    Op::DeleteRecords { before, .. } => {
                        self.answer(job.token, Answer::Deleted(self.trim(job.index, before).await))
                    }
                    op => unreachable!("handles do not ask for {op:?}"),
                }
            }
            if !appends.is_empty() {
                self.append(appends).await;
            }
            if !reads.is_empty() {
                self.read(reads.into_values().collect()).await;
            }
        }
    }

    fn answer(&self, token: Token, answer: Answer) {
        if matches!(answer, Answer::Appended(Err(_)) | Answer::Read(Err(_)) | Answer::Located(Err(_))) {
            self.env.mark_metadata_stale();
        }
        self.inbox.on_answer(token, answer);
    }

    async fn call<C: Call<Response: Send> + Send + 'static>(
        &self,
        versions: RangeInclusive<i16>,
        request: C,
    ) -> Result<C::Response, PartitionError> {
        self.connection.call(versions, TIMEOUT + ANSWER_GRACE, request).await.map_err(|why| {
            tracing::debug!("{}", why.failure.message);
            // The node may have done what was sent.
            if why.was_sent { PartitionError::TimedOut } else { PartitionError::NotLeader }
        })
    }

    fn produce(&self, acks: i16, partition_data: Vec<PartitionProduceData>) -> ProduceRequest {
        let topic =
            TopicProduceData { name: Arc::clone(&self.topic), partition_data, ..TopicProduceData::default() };
        ProduceRequest {
            acks,
            timeout_ms: TIMEOUT.as_millis() as i32,
            topic_data: vec![topic],
            ..ProduceRequest::default()
        }
    }

    async fn trim(
        &self,
        partition: PartitionIndex,
        before: Option<Offset>,
    ) -> Result<Offset, PartitionError> {
        let partitions = vec![DeleteRecordsPartition {
            partition_index: index(partition),
            offset: before.map_or(-1, Offset::wire),
        }];
        let topics = vec![DeleteRecordsTopic { name: self.topic.to_string(), partitions }];
        let response =
            self.call(0..=2, DeleteRecordsRequest { topics, timeout_ms: TIMEOUT.as_millis() as i32 }).await?;
        let returned = response
            .topics
            .iter()
            .flat_map(|topic| &topic.partitions)
            .next()
            .ok_or(PartitionError::TimedOut)?;
        check(returned.error_code).map(|()| Offset::from_wire(returned.low_watermark).unwrap_or_default())
    }

    async fn append(&self, jobs: Vec<ForwardedOp>) {
        let (mut acks, mut partitions) = (1, Vec::new());
        for job in &jobs {
            let Op::Append { acks: wanted, records, .. } = &job.op else {
                unreachable!("only appends are here")
            };
            acks = if *wanted == Acks::All { -1 } else { 1 };
            partitions.push(PartitionProduceData { index: index(job.index), records: Some(records.clone()) });
        }
        let response = self.call(3..=LAST_VERSION_WITH_NAMES, self.produce(acks, partitions)).await;
        for job in jobs {
            let appended = response.as_ref().map_err(|error| *error).and_then(|response| {
                let partitions = response.responses.iter().flat_map(|topic| &topic.partition_responses);
                let returned = partitions.into_iter().find(|returned| returned.index == index(job.index));
                let returned = returned.ok_or(PartitionError::TimedOut)?;
                check(returned.error_code).map(|()| Appended {
                    base_offset: Offset::from_wire(returned.base_offset).unwrap_or_default(),
                    log_start: Offset::from_wire(returned.log_start_offset).unwrap_or_default(),
                    throttle: Duration::ZERO,
                    log_append_ms: None,
                })
            });
            let appended = match appended {
                Err(error) => Err(self.explain(job.index, error).await),
                appended => appended,
            };
            self.answer(job.token, Answer::Appended(appended));
        }
    }

    /// Returns the error with its range, if `error` means that the partition serves nothing because it has lost records.
    /// Kafka has one code for that and for a corrupt batch, and only the answer to a Fetch carries the range.
    async fn explain(&self, partition: PartitionIndex, error: PartitionError) -> PartitionError {
        if error != PartitionError::CorruptBatch {
            return error;
        }
        let beyond =
            FetchPartition { partition: index(partition), fetch_offset: i64::MAX, ..Default::default() };
        let topic =
            FetchTopic { topic: Arc::clone(&self.topic), partitions: vec![beyond], ..Default::default() };
        let request = FetchRequest { topics: vec![topic], ..FetchRequest::default() };
        let response = self.call(4..=LAST_VERSION_WITH_NAMES, request).await.unwrap_or_default();
        let mut returned = response.responses.iter().flat_map(|topic| &topic.partitions);
        returned.find_map(|returned| returned.damaged.error()).unwrap_or(error)
    }

    async fn read(&self, jobs: Vec<ForwardedOp>) {
        let partition = |job: &ForwardedOp| {
            let Op::Read { offset, bytes_max, .. } = &job.op else { unreachable!("only reads are here") };
            FetchPartition {
                partition: index(job.index),
                fetch_offset: offset.wire(),
                partition_max_bytes: i32::try_from(*bytes_max).unwrap_or(i32::MAX),
                ..FetchPartition::default()
            }
        };
        let partitions = jobs.iter().map(partition).collect();
        let topic = FetchTopic { topic: Arc::clone(&self.topic), partitions, ..FetchTopic::default() };
        let request = FetchRequest {
            max_wait_ms: READ_WAIT_MS,
            min_bytes: 1,
            isolation_level: READ_COMMITTED,
            topics: vec![topic],
            ..FetchRequest::default()
        };
        let response = self.call(4..=LAST_VERSION_WITH_NAMES, request).await;
        for job in jobs {
            let read = response.as_ref().map_err(|error| (*error).into()).and_then(|response| {
                let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
                let returned =
                    partitions.into_iter().find(|returned| returned.partition_index == index(job.index));
                to_local_read(returned.ok_or(PartitionError::TimedOut)?)
            });
            let is_empty = matches!(&read, Ok(read) if read.records.is_empty());
            self.answer(job.token, Answer::Read(read));
            if is_empty {
                // The node has waited for records already.
                self.inbox.on_answer(job.token, Answer::Readable);
            }
        }
    }

    async fn locate(&self, partition: PartitionIndex, at: Locate) -> Result<Option<Located>, PartitionError> {
        let timestamp = match at {
            Locate::Latest => -1,
            Locate::Earliest => -2,
            Locate::LargestTimestamp => -3,
            Locate::Timestamp(timestamp) => timestamp,
        };
        let asked =
            ListOffsetsPartition { partition_index: index(partition), timestamp, ..Default::default() };
        let topic = ListOffsetsTopic { name: self.topic.to_string(), partitions: vec![asked] };
        let request = ListOffsetsRequest {
            replica_id: -1,
            isolation_level: READ_COMMITTED,
            topics: vec![topic],
            ..Default::default()
        };
        let response = self.call(2..=7, request).await?;
        let returned = response.topics.iter().flat_map(|topic| &topic.partitions).next();
        let returned = returned.ok_or(PartitionError::TimedOut)?;
        if let Err(error) = check_read(returned.error_code) {
            return Err(self.explain(partition, error).await);
        }
        Ok(Offset::from_wire(returned.offset).map(|offset| Located {
            offset,
            timestamp_ms: (returned.timestamp >= 0).then_some(returned.timestamp),
            leader_epoch: LeaderEpoch::from_wire(returned.leader_epoch),
        }))
    }
}

fn index(partition: PartitionIndex) -> i32 {
    i32::try_from(partition.0).unwrap_or(i32::MAX)
}

/// Converts a Fetch response to the list of batches that a local read returns. Drops a truncated last batch.
fn to_local_read(returned: &PartitionData) -> Result<ReadOut, ReadError> {
    let high_watermark = Offset::from_wire(returned.high_watermark).unwrap_or_default();
    let log_start = Offset::from_wire(returned.log_start_offset).unwrap_or_default();
    check_read(returned.error_code).map_err(|error| {
        let ends =
            (error == PartitionError::OffsetOutOfRange).then_some(ReadEnds { high_watermark, log_start });
        ReadError { error: returned.damaged.error().unwrap_or(error), ends }
    })?;
    Ok(ReadOut { high_watermark, log_start, watching: true, ..super::record::fetched(returned) })
}

/// Converts the Kafka error code of a read to a partition error. Kafka has one code for both `StorageFull` and
/// `StorageFailed`. A read cannot fail for lack of space, so here that code means `StorageFailed`.
fn check_read(code: i16) -> Result<(), PartitionError> {
    check(code).map_err(|error| {
        if error == PartitionError::StorageFull { PartitionError::StorageFailed } else { error }
    })
}

/// Converts a Kafka error code to the corresponding partition error.
fn check(code: i16) -> Result<(), PartitionError> {
    use PartitionError as E;
    const ERRORS: [PartitionError; 15] = [
        E::NotLeader,
        E::FencedLeaderEpoch,
        E::UnknownLeaderEpoch,
        E::OffsetOutOfRange,
        E::OffsetNotAvailable,
        E::CorruptBatch,
        E::InvalidBatch,
        E::UnsupportedFormat,
        E::BatchTooLarge,
        E::InvalidTimestamp,
        E::OutOfOrderSequence,
        E::InvalidProducerEpoch,
        E::NotEnoughReplicas,
        E::NotEnoughReplicasAfterAppend,
        E::StorageFull,
    ];
    if code == ErrorCode::None.wire() {
        return Ok(());
    }
    if code == ErrorCode::TopicAuthorizationFailed.wire() {
        return Err(E::Denied);
    }
    // The node has not heard of the topic yet.
    if code == ErrorCode::UnknownTopicOrPartition.wire() {
        return Err(E::NotOwned);
    }
    Err(ERRORS.into_iter().find(|error| ErrorCode::from(*error).wire() == code).unwrap_or(E::TimedOut))
}
