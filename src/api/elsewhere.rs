//! Forwards operations to partition leaders on other nodes, as Kafka requests. Each remote node has its own thread.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc;
use std::time::Duration;

use highwater_shards::ids::{LeaderEpoch, NodeId, Offset, PartitionIndex};
use highwater_shards::mail::{
    Acks, Answer, Appended, Locate, Located, Op, PartitionError, ReadEnds, ReadError, ReadOut, Token,
};
use highwater_shards::reactor::outside::Answers as _;

use super::inbox::Inbox;
use super::site::Site;
use crate::error::Failure;
use crate::kafka::errors::ErrorCode;
use crate::kafka::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use crate::kafka::messages::offsets::{ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic};
use crate::kafka::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use crate::runtime::NodeClient;

/// The newest version of Produce and Fetch that identifies topics by name. Later versions use topic ids.
const BY_NAME: i16 = 12;
/// Timeout for a request to another node.
const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum wait time of a Fetch request to another node.
const READ_WAIT_MS: i32 = 250;
const READ_COMMITTED: i8 = 1;

/// An operation to forward to a partition's leader on another node.
pub(super) struct Job {
    pub index: PartitionIndex,
    pub token: Token,
    pub op: Op,
}

/// A link to one remote node. Dropping the link ends its thread.
pub(super) struct Link {
    jobs: mpsc::Sender<Job>,
}

impl Link {
    /// Starts the link's thread. Returns `None` if the thread cannot be spawned. Only the first such failure is logged,
    /// because callers keep retrying.
    pub fn start(node: NodeId, site: Arc<Site>, topic: Arc<str>, inbox: Arc<Inbox>) -> Option<Self> {
        let (jobs, queue) = mpsc::channel();
        let road = Road { node, site, topic, inbox, client: None };
        let started = std::thread::Builder::new().name("engine-link".into()).spawn(move || road.run(&queue));
        if let Err(error) = started {
            static LOGGED: std::sync::Once = std::sync::Once::new();
            LOGGED.call_once(|| tracing::error!(%error, "the engine cannot start a thread for node {node}"));
            return None;
        }
        Some(Self { jobs })
    }

    pub fn send(&self, job: Job) {
        // The thread runs for as long as the link exists.
        let _ = self.jobs.send(job);
    }
}

struct Road {
    node: NodeId,
    site: Arc<Site>,
    topic: Arc<str>,
    inbox: Arc<Inbox>,
    client: Option<NodeClient>,
}

impl Road {
    fn run(mut self, queue: &mpsc::Receiver<Job>) {
        while let Ok(first) = queue.recv() {
            let jobs = std::iter::once(first).chain(queue.try_iter());
            let (mut appends, mut reads) = (Vec::new(), BTreeMap::new());
            for mut job in jobs {
                // All reads and lookups have this isolation.
                if let Op::Committed(op) = job.op {
                    job.op = *op;
                }
                match &job.op {
                    Op::Append { .. } => appends.push(job),
                    // A later read of a partition follows a seek, so nobody waits for the earlier one.
                    Op::Read { .. } => drop(reads.insert(job.index, job)),
                    Op::Locate { at, .. } => {
                        let located = self.locate(job.index, *at);
                        self.inbox.on_answer(job.token, Answer::Located(located));
                    }
                    op => unreachable!("handles do not ask for {op:?}"),
                }
            }
            if !appends.is_empty() {
                self.append(appends);
            }
            if !reads.is_empty() {
                self.read(reads.into_values().collect());
            }
        }
    }

    /// Calls the node, connecting first if necessary. After a failure, the next call reconnects.
    fn call<T>(
        &mut self,
        call: impl FnOnce(&mut NodeClient) -> Result<T, Failure>,
    ) -> Result<T, PartitionError> {
        let client = match &mut self.client {
            Some(client) => client,
            None => match self.site.connect(self.node, TIMEOUT) {
                Ok(client) => self.client.insert(client),
                Err(failure) => {
                    tracing::debug!("{}", failure.message);
                    return Err(PartitionError::NotLeader);
                }
            },
        };
        call(client).map_err(|failure| {
            tracing::debug!("{}", failure.message);
            self.client = None;
            // The node may have done it.
            PartitionError::TimedOut
        })
    }

    fn append(&mut self, jobs: Vec<Job>) {
        let (mut acks, mut partitions) = (1, Vec::new());
        for job in &jobs {
            let Op::Append { acks: wanted, records, .. } = &job.op else {
                unreachable!("only appends are here")
            };
            acks = if *wanted == Acks::All { -1 } else { 1 };
            partitions.push(PartitionProduceData { index: index(job.index), records: Some(records.clone()) });
        }
        let topic = TopicProduceData {
            name: Arc::clone(&self.topic),
            partition_data: partitions,
            ..TopicProduceData::default()
        };
        let timeout_ms = i32::try_from(TIMEOUT.as_millis()).unwrap_or(i32::MAX);
        let request =
            ProduceRequest { acks, timeout_ms, topic_data: vec![topic], ..ProduceRequest::default() };
        let response = self.call(|client| client.call_up_to(3, BY_NAME, &request));
        for job in jobs {
            let appended = response.as_ref().map_err(|error| *error).and_then(|response| {
                let partitions = response.responses.iter().flat_map(|topic| &topic.partition_responses);
                let told = partitions.into_iter().find(|told| told.index == index(job.index));
                let told = told.ok_or(PartitionError::TimedOut)?;
                check(told.error_code).map_err(|error| self.explain(job.index, error))?;
                Ok(Appended {
                    base_offset: Offset::from_wire(told.base_offset).unwrap_or_default(),
                    log_start: Offset::from_wire(told.log_start_offset).unwrap_or_default(),
                    throttle: Duration::ZERO,
                    log_append_ms: None,
                })
            });
            self.inbox.on_answer(job.token, Answer::Appended(appended));
        }
    }

    /// Returns the error with its range, if `error` means that the partition serves nothing because it has lost records.
    /// Kafka has one code for that and for a corrupt batch, and only the answer to a Fetch carries the range.
    fn explain(&mut self, partition: PartitionIndex, error: PartitionError) -> PartitionError {
        if error != PartitionError::CorruptBatch {
            return error;
        }
        let beyond =
            FetchPartition { partition: index(partition), fetch_offset: i64::MAX, ..Default::default() };
        let topic =
            FetchTopic { topic: Arc::clone(&self.topic), partitions: vec![beyond], ..Default::default() };
        let request = FetchRequest { topics: vec![topic], ..FetchRequest::default() };
        let response = self.call(|client| client.call_up_to(4, BY_NAME, &request)).unwrap_or_default();
        let mut told = response.responses.iter().flat_map(|topic| &topic.partitions);
        told.find_map(|told| told.damaged.error()).unwrap_or(error)
    }

    fn read(&mut self, jobs: Vec<Job>) {
        let partition = |job: &Job| {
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
        let response = self.call(|client| client.call_up_to(4, BY_NAME, &request));
        for job in jobs {
            let read = response.as_ref().map_err(|error| (*error).into()).and_then(|response| {
                let partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
                let told = partitions.into_iter().find(|told| told.partition_index == index(job.index));
                read_out(told.ok_or(PartitionError::TimedOut)?)
            });
            let is_empty = matches!(&read, Ok(read) if read.records.is_empty());
            self.inbox.on_answer(job.token, Answer::Read(read));
            if is_empty {
                // The node has waited for records already.
                self.inbox.on_answer(job.token, Answer::Readable);
            }
        }
    }

    fn locate(&mut self, partition: PartitionIndex, at: Locate) -> Result<Option<Located>, PartitionError> {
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
        let response = self.call(|client| client.call_up_to(2, 7, &request))?;
        let told = response.topics.iter().flat_map(|topic| &topic.partitions).next();
        let told = told.ok_or(PartitionError::TimedOut)?;
        check_read(told.error_code).map_err(|error| self.explain(partition, error))?;
        Ok(Offset::from_wire(told.offset).map(|offset| Located {
            offset,
            timestamp_ms: (told.timestamp >= 0).then_some(told.timestamp),
            leader_epoch: LeaderEpoch::from_wire(told.leader_epoch),
        }))
    }
}

fn index(partition: PartitionIndex) -> i32 {
    i32::try_from(partition.0).unwrap_or(i32::MAX)
}

/// Converts a Fetch response to the list of batches that a local read returns. Drops a truncated last batch.
fn read_out(told: &PartitionData) -> Result<ReadOut, ReadError> {
    let high_watermark = Offset::from_wire(told.high_watermark).unwrap_or_default();
    let log_start = Offset::from_wire(told.log_start_offset).unwrap_or_default();
    check_read(told.error_code).map_err(|error| {
        let ends =
            (error == PartitionError::OffsetOutOfRange).then_some(ReadEnds { high_watermark, log_start });
        ReadError { error: told.damaged.error().unwrap_or(error), ends }
    })?;
    Ok(ReadOut { high_watermark, log_start, watching: true, ..super::record::fetched(told) })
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
    // The node has not heard of the topic yet.
    if code == ErrorCode::UnknownTopicOrPartition.wire() {
        return Err(E::NotOwned);
    }
    Err(ERRORS.into_iter().find(|error| ErrorCode::from(*error).wire() == code).unwrap_or(E::TimedOut))
}
