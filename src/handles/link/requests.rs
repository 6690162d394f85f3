//! Turns operations into Kafka requests, and their responses and error codes back into answers.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use highwater_host::NO_SERVICE;
use highwater_queues::wire::QueueCall;
use highwater_services::wire::ServiceResponse;
use highwater_shards::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId};
use highwater_shards::mail::{
    Acks, Answer, Appended, EpochEnd, Locate, Located, Op, PartitionError, ReadEnds, ReadError, ReadOut,
};
use highwater_shards::time::Instant;
use highwater_shards::transaction::TransactionClaim;

use crate::client::ANSWER_GRACE;
use crate::connection::PipelinedConnection;
use crate::handle_env::HandleEnv;
use crate::kafka::api::Call;
use crate::kafka::errors::ErrorCode;
use crate::kafka::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, PartitionData};
use crate::kafka::messages::metadata::{MetadataRequest, MetadataRequestTopic};
use crate::kafka::messages::offsets::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic, ListOffsetsPartition,
    ListOffsetsRequest, ListOffsetsTopic, OffsetForLeaderEpochRequest, OffsetForLeaderPartition,
    OffsetForLeaderTopic,
};
use crate::kafka::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, TopicProduceData,
};
use crate::record::fetched;

/// The first version of Produce and Fetch that names topics by id, so that a topic that is made again is not mistaken.
const WITH_IDS: i16 = 13;
const METADATA_WITH_IDS: i16 = 10;
/// The last version of Produce that does not add its partitions to its transaction.
const WITHOUT_ADDING: i16 = 11;
/// The first version of Produce whose response can carry that of a service.
const WITH_TAGS: i16 = 9;
/// How long a node may take for a request that has no deadline of its own, and for one that has.
const TIMEOUT: Duration = Duration::from_secs(10);
const DEADLINE_MAX: Duration = Duration::from_secs(30);
/// A response has at most so many bytes of records, or one batch.
const FETCH_BYTES_MAX: i32 = 32 << 20;
const READ_COMMITTED: i8 = 1;

/// Takes the answer to one operation. It must not block.
pub type Reply = Box<dyn FnOnce(Answer) + Send>;

pub struct Append {
    pub index: PartitionIndex,
    pub records: Bytes,
    acks: Acks,
    deadline: Instant,
    claim: Option<TransactionClaim>,
}

impl Append {
    /// Returns any other operation as it is.
    pub fn try_from_op(index: PartitionIndex, op: Op) -> Result<Self, Op> {
        match op {
            Op::Append { acks, deadline, records } => {
                Ok(Self { index, records, acks, deadline, claim: None })
            }
            Op::InTransaction(claim, op) => Ok(Self { claim: Some(claim), ..Self::try_from_op(index, *op)? }),
            op => Err(op),
        }
    }

    pub fn shares_request(&self, other: &Self) -> bool {
        let transaction = |of: &Self| of.claim.as_ref().map(|claim| (Arc::clone(&claim.id), claim.adds));
        self.acks == other.acks && transaction(self) == transaction(other)
    }
}

/// One partition's part in a fetch.
#[derive(Clone, Copy)]
pub struct PartitionRead {
    pub index: PartitionIndex,
    pub current_epoch: Option<LeaderEpoch>,
    pub offset: Offset,
    pub bytes_max: u32,
}

/// What the requests about one topic to one node share, whichever connection they take.
#[derive(Clone)]
pub struct TopicCalls {
    pub env: Arc<HandleEnv>,
    name: Arc<str>,
    pub id: TopicId,
    /// Whether the node is known to have this topic under its name, and no earlier one.
    is_known: Arc<AtomicBool>,
}

impl TopicCalls {
    pub fn new(env: &Arc<HandleEnv>, name: &Arc<str>, id: TopicId) -> Self {
        Self { env: Arc::clone(env), name: Arc::clone(name), id, is_known: Arc::default() }
    }
}

/// The requests about one topic on one connection. All reads and lookups see only committed transactions.
#[derive(Clone)]
pub struct KafkaCalls {
    env: Arc<HandleEnv>,
    topic: Arc<str>,
    topic_id: TopicId,
    pub connection: PipelinedConnection,
    knows_topic: Arc<AtomicBool>,
}

impl KafkaCalls {
    pub fn new(topic: &TopicCalls, connection: PipelinedConnection) -> Self {
        let TopicCalls { env, name, id, is_known } = topic.clone();
        Self { env, topic: name, topic_id: id, connection, knows_topic: is_known }
    }

    /// Sends an operation that is no append. A read does not wait for records.
    pub fn send(&self, index: PartitionIndex, op: Op, reply: Reply) {
        match op {
            Op::Committed(op) => self.send(index, *op, reply),
            Op::Read { current_epoch, offset, bytes_max, .. } => {
                let read = PartitionRead { index, current_epoch, offset, bytes_max };
                self.fetch(vec![read], Duration::ZERO, |mut reads| reply(Answer::Read(reads.remove(0))));
            }
            Op::Locate { .. } | Op::EpochEnd { .. } | Op::DeleteRecords { .. }
                if !self.knows_topic.load(Ordering::Relaxed) =>
            {
                self.send_by_name(index, op, reply);
            }
            Op::Locate { current_epoch, at } => self.locate(index, current_epoch, at, reply),
            Op::EpochEnd { current_epoch, epoch } => self.epoch_end(index, current_epoch, epoch, reply),
            Op::DeleteRecords { before, deadline } => self.trim(index, before, deadline, reply),
            Op::Call(request) => self.call_service(index, request, reply),
            op => reply(Answer::refusal(&op, PartitionError::UnsupportedFormat)),
        }
    }

    /// Sends a request that has no topic id, once the node has the topic. One that is behind may have a deleted one.
    fn send_by_name(&self, index: PartitionIndex, op: Op, reply: Reply) {
        let topics = vec![MetadataRequestTopic { name: Some(self.topic.to_string()), ..Default::default() }];
        let request =
            MetadataRequest { topics: Some(topics), allow_auto_topic_creation: false, ..Default::default() };
        self.call(METADATA_WITH_IDS..=i16::MAX, TIMEOUT, request, move |this, response| {
            let known = response.and_then(|response| {
                let returned = only(response.topics.iter())?;
                this.check(returned.error_code)?;
                (returned.topic_id == this.topic_id).then_some(()).ok_or(PartitionError::NotOwned)
            });
            if let Err(error) = known {
                this.env.mark_metadata_stale();
                return reply(Answer::refusal(&op, error));
            }
            this.knows_topic.store(true, Ordering::Relaxed);
            this.send(index, op, reply);
        });
    }

    fn call<C: Call + Send + 'static>(
        &self,
        versions: RangeInclusive<i16>,
        timeout: Duration,
        request: C,
        done: impl FnOnce(&Self, Result<C::Response, PartitionError>) + Send + 'static,
    ) {
        let this = self.clone();
        self.connection.send(versions, timeout + ANSWER_GRACE, request, move |response| {
            let response = response.map_err(|why| {
                highwater_base::debug!("{}", why.failure.message);
                this.env.mark_metadata_stale();
                // The node may have done what was sent.
                if why.was_sent { PartitionError::TimedOut } else { PartitionError::NotOwned }
            });
            done(&this, response);
        });
    }

    /// Notes that the node pauses the connection for a quota, and returns for how long.
    fn throttle(&self, time_ms: i32) -> Duration {
        let time = Duration::from_millis(time_ms.try_into().unwrap_or(0));
        self.connection.pause(time);
        time
    }

    fn time_until(&self, deadline: Instant) -> Duration {
        deadline.since(self.env.now()).clamp(Duration::from_millis(1), DEADLINE_MAX)
    }

    fn produce(
        &self,
        acks: Acks,
        timeout: Duration,
        partition_data: Vec<PartitionProduceData>,
    ) -> ProduceRequest {
        ProduceRequest {
            acks: if acks == Acks::All { -1 } else { 1 },
            timeout_ms: timeout.as_millis() as i32,
            topic_data: vec![TopicProduceData {
                name: Arc::clone(&self.topic),
                topic_id: self.topic_id,
                partition_data,
            }],
            ..ProduceRequest::default()
        }
    }

    /// Sends appends to different partitions that [share a request](Append::shares_request).
    pub fn append(&self, appends: Vec<(Append, Reply)>) {
        let (acks, claim) = (appends[0].0.acks, appends[0].0.claim.clone());
        let timeout = self
            .time_until(appends.iter().map(|(append, _)| append.deadline).fold(Instant::ZERO, Instant::max));
        let split = |(Append { index, records, .. }, reply)| {
            (PartitionProduceData { index: wire(index), records: Some(records) }, (index, reply))
        };
        let (partitions, replies): (Vec<_>, Vec<(PartitionIndex, Reply)>) =
            appends.into_iter().map(split).unzip();
        let versions = match &claim {
            None => 3..=WITH_IDS,
            Some(claim) if claim.adds => WITHOUT_ADDING + 1..=WITH_IDS,
            Some(_) => 3..=WITHOUT_ADDING,
        };
        let transactional_id = claim.map(|claim| claim.id.to_string());
        let request = ProduceRequest { transactional_id, ..self.produce(acks, timeout, partitions) };
        self.call(versions, timeout, request, move |this, response| {
            let throttle = this.throttle(response.as_ref().map_or(0, |response| response.throttle_time_ms));
            let returned =
                response.map(|mut all| all.responses.pop().unwrap_or_default().partition_responses);
            for (place, (index, reply)) in replies.into_iter().enumerate() {
                let appended = returned.as_ref().map_err(|error| *error).and_then(|returned| {
                    let returned = part(returned, place, |returned| returned.index == wire(index))?;
                    this.check_append(returned).map(|()| Appended {
                        base_offset: Offset::from_wire(returned.base_offset).unwrap_or_default(),
                        log_start: Offset::from_wire(returned.log_start_offset).unwrap_or_default(),
                        throttle,
                        log_append_ms: None,
                    })
                });
                this.explain(index, appended, |appended| reply(Answer::Appended(appended)));
            }
        });
    }

    fn call_service(&self, index: PartitionIndex, request: Bytes, reply: Reply) {
        let is_for_queue = QueueCall::is_one(&request);
        let partitions = vec![PartitionProduceData { index: wire(index), records: Some(request) }];
        let request = self.produce(Acks::All, TIMEOUT, partitions);
        self.call(WITH_TAGS..=WITH_IDS, TIMEOUT - ANSWER_GRACE, request, move |this, response| {
            reply(Answer::Called(response.and_then(|mut response| {
                this.throttle(response.throttle_time_ms);
                let returned = response.responses.pop().and_then(|mut topic| topic.partition_responses.pop());
                let returned = returned.ok_or(PartitionError::TimedOut)?;
                if is_for_queue {
                    return this.check(returned.error_code).map(|()| returned.service_response);
                }
                this.service_response(returned)
            })));
        });
    }

    fn service_response(&self, returned: PartitionProduceResponse) -> Result<Bytes, PartitionError> {
        let why = match self.check(returned.error_code) {
            Ok(()) => return Ok(returned.service_response),
            Err(PartitionError::Denied) => crate::handle::Error::denied(&self.topic).to_string(),
            Err(PartitionError::CorruptBatch | PartitionError::InvalidBatch) => NO_SERVICE.into(),
            Err(_) => return Err(PartitionError::NotOwned),
        };
        Ok(ServiceResponse::Refused(why).encode())
    }

    /// Reads partitions, and waits up to `wait` if none has records. `done` gets an outcome for each, in their order.
    pub fn fetch(
        &self,
        reads: Vec<PartitionRead>,
        wait: Duration,
        done: impl FnOnce(Vec<Result<ReadOut, ReadError>>) + Send + 'static,
    ) {
        let partition = |read: &PartitionRead| FetchPartition {
            partition: wire(read.index),
            current_leader_epoch: epoch_on_wire(read.current_epoch),
            fetch_offset: read.offset.wire(),
            partition_max_bytes: i32::try_from(read.bytes_max).unwrap_or(i32::MAX),
            ..FetchPartition::default()
        };
        let partitions = reads.iter().map(partition).collect();
        let request = FetchRequest {
            max_wait_ms: wait.as_millis() as i32,
            min_bytes: 1,
            max_bytes: FETCH_BYTES_MAX,
            isolation_level: READ_COMMITTED,
            topics: vec![FetchTopic { topic: Arc::clone(&self.topic), topic_id: self.topic_id, partitions }],
            ..FetchRequest::default()
        };
        self.call(4..=WITH_IDS, TIMEOUT, request, move |this, response| {
            let returned = response.and_then(|mut response| {
                this.check(response.error_code)?;
                let is_throttled = !this.throttle(response.throttle_time_ms).is_zero();
                // A throttled response names no partition.
                let missing =
                    if is_throttled { PartitionError::Overloaded } else { PartitionError::TimedOut };
                response.responses.pop().map(|topic| topic.partitions).ok_or(missing)
            });
            let outcome = |(place, read): (usize, &PartitionRead)| {
                let returned = returned.as_ref().map_err(|error| *error)?;
                this.read(part(returned, place, |returned| returned.partition_index == wire(read.index))?)
            };
            done(reads.iter().enumerate().map(outcome).collect());
        });
    }

    /// Makes the node answer the fetch that waits on this connection, as any request of another kind does.
    pub fn end_fetch(&self) {
        let request = ListOffsetsRequest { replica_id: -1, ..ListOffsetsRequest::default() };
        self.call(2..=7, TIMEOUT, request, |this, response| {
            this.throttle(response.map_or(0, |response| response.throttle_time_ms));
        });
    }

    /// Converts a partition's part of a Fetch response to what a local read returns.
    fn read(&self, returned: &PartitionData) -> Result<ReadOut, ReadError> {
        let high_watermark = Offset::from_wire(returned.high_watermark).unwrap_or_default();
        let log_start = Offset::from_wire(returned.log_start_offset).unwrap_or_default();
        self.check_read(returned.error_code).map_err(|error| {
            let ends =
                (error == PartitionError::OffsetOutOfRange).then_some(ReadEnds { high_watermark, log_start });
            ReadError { error: returned.damaged.error().unwrap_or(error), ends }
        })?;
        let first_unstable = Offset::from_wire(returned.last_stable_offset).filter(|at| *at < high_watermark);
        Ok(ReadOut { high_watermark, log_start, first_unstable, ..fetched(returned) })
    }

    /// Adds the range to an error that means that the partition serves nothing because it has lost records. Kafka has
    /// one code for that and for a corrupt batch, and only the response to a Fetch carries the range.
    fn explain<T: Send + 'static>(
        &self,
        index: PartitionIndex,
        outcome: Result<T, PartitionError>,
        done: impl FnOnce(Result<T, PartitionError>) + Send + 'static,
    ) {
        if !matches!(outcome, Err(PartitionError::CorruptBatch)) {
            return done(outcome);
        }
        let beyond =
            PartitionRead { index, current_epoch: None, offset: Offset(i64::MAX as u64), bytes_max: 0 };
        self.fetch(vec![beyond], Duration::ZERO, move |reads| match reads[0] {
            Err(ReadError { error: error @ PartitionError::Damaged { .. }, .. }) => done(Err(error)),
            _ => done(outcome),
        });
    }

    fn locate(&self, index: PartitionIndex, current_epoch: Option<LeaderEpoch>, at: Locate, reply: Reply) {
        let timestamp = match at {
            Locate::Latest => -1,
            Locate::Earliest => -2,
            Locate::LargestTimestamp => -3,
            Locate::Timestamp(timestamp) => timestamp,
        };
        let current_leader_epoch = epoch_on_wire(current_epoch);
        let asked = ListOffsetsPartition { partition_index: wire(index), current_leader_epoch, timestamp };
        let request = ListOffsetsRequest {
            replica_id: -1,
            isolation_level: READ_COMMITTED,
            topics: vec![ListOffsetsTopic { name: self.topic.to_string(), partitions: vec![asked] }],
            ..Default::default()
        };
        self.call(2..=7, TIMEOUT, request, move |this, response| {
            let located = response.and_then(|response| {
                this.throttle(response.throttle_time_ms);
                let returned = only(response.topics.iter().flat_map(|topic| &topic.partitions))?;
                this.check_read(returned.error_code)?;
                Ok(Offset::from_wire(returned.offset).map(|offset| Located {
                    offset,
                    timestamp_ms: (returned.timestamp >= 0).then_some(returned.timestamp),
                    leader_epoch: LeaderEpoch::from_wire(returned.leader_epoch),
                }))
            });
            this.explain(index, located, |located| reply(Answer::Located(located)));
        });
    }

    fn epoch_end(
        &self,
        index: PartitionIndex,
        current_epoch: Option<LeaderEpoch>,
        epoch: LeaderEpoch,
        reply: Reply,
    ) {
        let partitions = vec![OffsetForLeaderPartition {
            partition: wire(index),
            current_leader_epoch: epoch_on_wire(current_epoch),
            leader_epoch: epoch_on_wire(Some(epoch)),
        }];
        let topics = vec![OffsetForLeaderTopic { topic: self.topic.to_string(), partitions }];
        let request = OffsetForLeaderEpochRequest { replica_id: -1, topics };
        self.call(3..=4, TIMEOUT, request, move |this, response| {
            let end = response.and_then(|response| {
                this.throttle(response.throttle_time_ms);
                let returned = only(response.topics.iter().flat_map(|topic| &topic.partitions))?;
                this.check_read(returned.error_code)?;
                let found =
                    LeaderEpoch::from_wire(returned.leader_epoch).zip(Offset::from_wire(returned.end_offset));
                Ok(found.map(|(epoch, end)| EpochEnd { epoch, end }))
            });
            this.explain(index, end, |end| reply(Answer::EpochEnd(end)));
        });
    }

    fn trim(&self, index: PartitionIndex, before: Option<Offset>, deadline: Instant, reply: Reply) {
        let offset = before.map_or(-1, Offset::wire);
        let partitions = vec![DeleteRecordsPartition { partition_index: wire(index), offset }];
        let topics = vec![DeleteRecordsTopic { name: self.topic.to_string(), partitions }];
        let timeout = self.time_until(deadline);
        let request = DeleteRecordsRequest { topics, timeout_ms: timeout.as_millis() as i32 };
        self.call(0..=2, timeout, request, move |this, response| {
            reply(Answer::Deleted(response.and_then(|response| {
                this.throttle(response.throttle_time_ms);
                let returned = only(response.topics.iter().flat_map(|topic| &topic.partitions))?;
                // A process without a node knows no mirrors, and no other refusal of a trim has this code.
                if returned.error_code == ErrorCode::from(PartitionError::ReadOnly).wire() {
                    return Err(PartitionError::ReadOnly);
                }
                this.check(returned.error_code)?;
                Ok(Offset::from_wire(returned.low_watermark).unwrap_or_default())
            })));
        });
    }

    /// Kafka's codes each stand for several refusals, which only the leader's words tell apart.
    fn check_append(&self, returned: &PartitionProduceResponse) -> Result<(), PartitionError> {
        use PartitionError as E;
        let is_named = |error: &E| returned.error_message.as_deref() == Some(&error.to_string());
        self.check(returned.error_code).map_err(|error| {
            match [E::InvalidBatch, E::TimestampTooOld, E::ReadOnly, E::FoundedByMistake]
                .into_iter()
                .find(is_named)
            {
                Some(named) => named,
                None if returned.error_code == ErrorCode::InvalidRecord.wire() => E::KeyMissing,
                None => error,
            }
        })
    }

    /// Kafka has one code for both `StorageFull` and `StorageFailed`. A read cannot fail for lack of space.
    fn check_read(&self, code: i16) -> Result<(), PartitionError> {
        self.check(code).map_err(|error| {
            if error == PartitionError::StorageFull { PartitionError::StorageFailed } else { error }
        })
    }

    /// Converts a Kafka error code to the partition's error.
    fn check(&self, code: i16) -> Result<(), PartitionError> {
        use PartitionError as E;
        const ERRORS: [PartitionError; 20] = [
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
            E::SequenceBeforeMarker,
            E::InvalidProducerEpoch,
            E::NotInTransaction,
            E::WrongProducerId,
            E::FencedCoordinator,
            E::NotEnoughReplicas,
            E::NotEnoughReplicasAfterAppend,
            E::Denied,
            E::StorageFull,
        ];
        if code == ErrorCode::None.wire() {
            return Ok(());
        }
        self.env.mark_metadata_stale();
        let is = |known: ErrorCode| known.wire() == code;
        Err(match ERRORS.into_iter().find(|error| is((*error).into())) {
            Some(error) => error,
            // The node has not heard of the topic yet, or it is deleted, which the metadata will tell.
            None if is(ErrorCode::UnknownTopicOrPartition) || is(ErrorCode::UnknownTopicId) => E::NotOwned,
            None if is(ErrorCode::InvalidTopic) && self.env.image().mirrors.is_read_only(self.topic_id) => {
                E::ReadOnly
            }
            None if is(ErrorCode::InvalidTopic) || is(ErrorCode::PolicyViolation) => E::InvalidBatch,
            None if is(ErrorCode::TransactionalIdAuthorizationFailed) => E::Denied,
            None if is(ErrorCode::GroupAuthorizationFailed) => E::Denied,
            None if is(ErrorCode::ProducerFenced) => E::InvalidProducerEpoch,
            None => E::TimedOut,
        })
    }
}

/// Finds a partition's part of a response, which usually has the place that it had in the request.
fn part<T>(parts: &[T], place: usize, is_it: impl Fn(&T) -> bool) -> Result<&T, PartitionError> {
    only(parts.get(place).into_iter().chain(parts).filter(|part| is_it(part)))
}

fn only<T>(mut parts: impl Iterator<Item = T>) -> Result<T, PartitionError> {
    parts.next().ok_or(PartitionError::TimedOut)
}

fn wire(partition: PartitionIndex) -> i32 {
    i32::try_from(partition.0).unwrap_or(i32::MAX)
}

fn epoch_on_wire(epoch: Option<LeaderEpoch>) -> i32 {
    epoch.map_or(-1, LeaderEpoch::wire)
}
