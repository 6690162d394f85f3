//! Handles Produce requests. Each partition's records go to the shard that owns the partition. The response is sent
//! when all of these shards have replied.
//!
//! Produce has its own codec, so that records stay slices of the request buffer and nothing is allocated per record.
//!
//! This module does no I/O itself, and runs on the thread that serves the client's connection.

use std::cell::LazyCell;
use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::batch::{Compression, is_transactional, parse_header};
use highwater_shards::front::{CloseReason, Cx};
use highwater_shards::mail::{Acks, Answer, Op, PartitionError};
use highwater_shards::time::Instant;
use highwater_shards::transaction::TransactionClaim;
use smallvec::SmallVec;

use super::api::{ApiKey, PRODUCE_VERSION_MIN};
use super::calls::Calls;
use super::errors::ErrorCode;
use super::leaders::{LeaderHints, MetadataWait, RefusedPartition};
use super::messages::produce::SERVICE_TAG;
use super::refused_batches::{RefusedBatches, SequencedBatch};
use super::request::{FOLLOWS_BATCH, Kafka, RequestContext};
use super::route::{TopicKey, read_topic, route, topic_size_min};
use super::security::{Operation, Resource};
use super::services;
use super::transactions::for_version;
use super::wire::{DecodeError, Reader, Wire as _, Writer};
use highwater_metadata::image::{Image, Topic};
use highwater_metadata::queues::is_ledger;
use highwater_metadata::slots::is_internal;
use highwater_shards::ids::{ConnId, NodeId};

/// The state of one Produce request, from its arrival to its response.
#[derive(Debug)]
pub(super) struct PendingProduce {
    header: RequestContext,
    /// Whether the client expects no response (`acks=0`). An error then closes the connection.
    is_acks_zero: bool,
    /// The request's topics in order, as `(topic, partition count)`. The counts split the flat list in the next field
    /// into topics.
    topics: SmallVec<[(TopicKey, usize); 1]>,
    partitions: SmallVec<[PartitionProduce; 1]>,
    /// The idempotent batches of a large request by their keys, once a later request has looked for one.
    sorted_batches: OnceLock<Vec<SequencedBatch>>,
    /// Number of partitions whose shards have not replied yet.
    waiting: usize,
    /// How long the producer must pause so that the disk can keep up. It is the longest pause that any of the request's
    /// partitions asks for.
    throttle: Duration,
    hint_wait: MetadataWait,
}

/// A request with more partitions is sorted before its batches are searched.
const SCANNED_PARTITIONS_MAX: usize = 16;

/// The first version of Produce whose response can name a partition's leader (KIP-951).
const HINTS_FROM: i16 = 10;

/// The log start beside UNKNOWN_PRODUCER_ID. Java's client repeats the batch until its delivery timeout if this is -1, or
/// above the last offset that it saw acknowledged, which can be -1 too. With a lower value it aborts at once.
const LOG_START_FOR_ABORT: i64 = -2;

/// The first version of Produce in which a transactional request implicitly adds its partitions to the transaction
/// (KIP-890).
const ADDS_PARTITIONS_FROM: i16 = 12;

/// Maximum throttle time for a producer. The node does not read from a throttled producer's connection.
pub const THROTTLE_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct PartitionProduce {
    index: i32,
    batch: Option<SequencedBatch>,
    outcome: ProduceOutcome,
}

#[derive(Debug)]
enum ProduceOutcome {
    Waiting,
    /// The response of a service.
    Called(Bytes),
    Appended {
        base_offset: i64,
        log_start: i64,
        log_append_ms: i64,
    },
    Refused {
        code: ErrorCode,
        cause: Option<PartitionError>,
    },
}

/// The fields of a Produce request that come before the topics and apply to all partitions.
struct ProduceParams {
    acks: Acks,
    deadline: Instant,
    /// The error for all partitions, if the request as a whole is refused.
    refusal: Option<ErrorCode>,
    claim: Option<TransactionClaim>,
}

/// Returns the topic if the sender may append records to it.
fn writable<'a>(
    kafka: &Kafka,
    image: &Image,
    header: &RequestContext,
    key: &TopicKey,
    found: Result<&'a Topic, ErrorCode>,
) -> Result<&'a Topic, ErrorCode> {
    let topic = kafka.authorize_found(image, header, Operation::Write, key, found)?;
    // Only coordinators and queues write to internal topics.
    let is_own_ledger = header.conn.listener() == ConnId::NODES && is_ledger(&topic.name);
    let is_closed = is_internal(&topic.name) && !is_own_ledger || services::is_closed(topic, header);
    if is_closed { Err(ErrorCode::InvalidTopic) } else { Ok(topic) }
}

/// Whether clients send a batch again after this refusal.
fn is_retriable(code: ErrorCode) -> bool {
    matches!(
        code,
        ErrorCode::CorruptMessage
            | ErrorCode::UnknownTopicOrPartition
            | ErrorCode::UnknownTopicId
            | ErrorCode::NotLeaderOrFollower
            | ErrorCode::RequestTimedOut
            | ErrorCode::NotEnoughReplicas
            | ErrorCode::NotEnoughReplicasAfterAppend
            | ErrorCode::KafkaStorageError
    )
}

impl PendingProduce {
    /// `follows_batch` says whether the connection has an earlier batch of the same producer that may not be stored.
    pub fn start(
        kafka: &Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: RequestContext,
        r: &mut Reader<'_>,
        follows_batch: impl Fn(SequencedBatch) -> bool,
    ) -> Result<Self, DecodeError> {
        let v = header.v;
        let by_id = v.number >= 13;
        let image = &**cx.view;
        let mut params = ProduceParams::read(&header, r)?;
        if let Some(claim) = &params.claim
            && let Err(denied) =
                kafka.authorize(image, &header, Operation::Write, Resource::TransactionalId(&claim.id))
        {
            params.refusal = Some(denied.into());
        }

        let topic_count = r.array_len(v, topic_size_min(v, by_id))?;
        let mut request = Self {
            header,
            is_acks_zero: params.acks == Acks::None && params.refusal != Some(ErrorCode::UnsupportedVersion),
            topics: SmallVec::with_capacity(topic_count),
            partitions: SmallVec::new(),
            sorted_batches: OnceLock::new(),
            waiting: 0,
            throttle: Duration::ZERO,
            hint_wait: MetadataWait::default(),
        };
        for _ in 0..topic_count {
            let (key, topic) = read_topic(r, v, by_id, image)?;
            let calls = Calls::new(kafka, image, &header, &key, topic);
            // A call needs other rights, so `write` is checked, and its denial logged, only for records.
            let writable = LazyCell::new(|| writable(kafka, image, &header, &key, topic));
            let partition_count = r.array_len(v, if v.flexible { 6 } else { 8 })?;
            request.partitions.reserve(partition_count);
            for _ in 0..partition_count {
                let index = r.i32()?;
                let records = r.bytes(v)?.filter(|records| !records.is_empty());
                r.skip_tags(v)?;
                let call = params.refusal.is_none().then(|| calls.admit(index, records.as_ref())).flatten();
                let appended = records.as_ref().filter(|_| call.is_none());
                let batch = appended.and_then(|records| SequencedBatch::of(&key, index, records));
                let target = call.unwrap_or_else(|| match (params.refusal, *writable, records) {
                    (Some(code), _, _) | (None, Err(code), _) => Err(code),
                    (None, Ok(_), None) => Err(ErrorCode::InvalidRecord),
                    (None, Ok(topic), Some(records)) => {
                        params.check(v.number, &records)?;
                        route(image, kafka.config.node, topic, index).map(|to| (to, params.append(records)))
                    }
                });
                let outcome = match target {
                    Ok(((shard, partition), op)) => {
                        let flag = if batch.is_some_and(&follows_batch) { FOLLOWS_BATCH } else { 0 };
                        cx.submit(shard, partition, header.token(request.partitions.len() | flag), op);
                        request.waiting += 1;
                        ProduceOutcome::Waiting
                    }
                    Err(code) => ProduceOutcome::Refused { code, cause: None },
                };
                request.partitions.push(PartitionProduce { index, batch, outcome });
            }
            r.skip_tags(v)?;
            if partition_count > 0 {
                request.topics.push((key, partition_count));
            }
        }
        r.skip_tags(v)?;
        Ok(request)
    }

    pub fn on_answer(&mut self, part: usize, answer: Answer) {
        let partition = &mut self.partitions[part & !FOLLOWS_BATCH];
        assert!(matches!(partition.outcome, ProduceOutcome::Waiting), "an append is answered once");
        partition.outcome = match answer {
            Answer::Called(Ok(response)) => ProduceOutcome::Called(response),
            Answer::Appended(Ok(done)) => {
                self.throttle = self.throttle.max(done.throttle.min(THROTTLE_MAX));
                ProduceOutcome::Appended {
                    base_offset: done.base_offset.wire(),
                    log_start: done.log_start.wire(),
                    log_append_ms: done.log_append_ms.unwrap_or(-1),
                }
            }
            Answer::Appended(Err(error)) | Answer::Called(Err(error)) => {
                ProduceOutcome::Refused { code: for_version(&self.header, error.into()), cause: Some(error) }
            }
            _ => unreachable!("an append or a call is answered with its outcome"),
        };
        self.waiting -= 1;
    }

    /// Whether the request has a batch that precedes `later`.
    pub fn has_batch_before(&self, later: SequencedBatch) -> bool {
        let mut batches = self.partitions.iter().filter_map(|partition| partition.batch);
        if self.partitions.len() <= SCANNED_PARTITIONS_MAX {
            return batches.any(|batch| batch.precedes(later));
        }
        let sorted = self.sorted_batches.get_or_init(|| {
            let mut sorted = Vec::from_iter(batches);
            sorted.sort_unstable_by_key(|batch| batch.key);
            sorted
        });
        sorted.binary_search_by_key(&later.key, |batch| batch.key).is_ok_and(|at| sorted[at].precedes(later))
    }

    /// Notes the outcomes in `refused`, and makes a gap behind a refused batch a retriable refusal. Call this for a
    /// connection's requests in their order.
    pub fn note_outcomes(&mut self, now: Instant, refused: &mut RefusedBatches) {
        for PartitionProduce { batch, outcome, .. } in &mut self.partitions {
            let Some(batch) = *batch else { continue };
            let ProduceOutcome::Refused { code, cause } = outcome else {
                refused.on_stored(batch);
                continue;
            };
            if *code == ErrorCode::OutOfOrderSequenceNumber && refused.holds(batch) {
                (*code, *cause) = (PartitionError::BehindRefusal.into(), Some(PartitionError::BehindRefusal));
            }
            if is_retriable(*code) {
                refused.on_retriable_refusal(now, batch, *cause == Some(PartitionError::BehindRefusal));
            } else {
                refused.on_final_refusal(batch);
            }
        }
    }

    pub fn is_acks_zero(&self) -> bool {
        self.is_acks_zero
    }

    pub fn is_done(&self) -> bool {
        self.waiting == 0
    }

    /// Whether the request, which has just started, is refused for a partition that `node` is about to lead.
    pub fn is_early(&self, image: &Image, node: NodeId) -> bool {
        self.waiting < self.partitions.len() && self.refused().any(|of| of.is_arriving(image, node, None))
    }

    /// Whether the response has to wait for metadata that names a new leader.
    pub fn awaits_hint(&mut self, image: &Image, node: NodeId, now: Instant) -> bool {
        self.refused().any(|of| of.is_leaving(image, node)) && self.hint_wait.goes_on(now)
    }

    fn refused(&self) -> impl Iterator<Item = RefusedPartition<'_>> {
        let topics = self.topics.iter().flat_map(|(topic, count)| std::iter::repeat_n(topic, *count));
        topics.zip(&self.partitions).filter_map(|(topic, partition)| match partition.outcome {
            ProduceOutcome::Refused { code, .. } => {
                Some(RefusedPartition { topic, index: partition.index, code })
            }
            _ => None,
        })
    }

    /// Returns how long the node stops reading from the connection once this request is done; at most [`THROTTLE_MAX`].
    pub fn throttle(&self) -> Duration {
        self.throttle
    }

    /// Returns the response; `None` if the client wants none.
    ///
    /// # Errors
    /// Fails if an `acks=0` request had an error. The caller must then close the connection.
    pub fn finish(
        self,
        kafka: &mut Kafka,
        image: &Image,
        now: Instant,
    ) -> Result<Option<Bytes>, CloseReason> {
        kafka.stats.answered(ApiKey::Produce, now - self.header.arrived);
        let mut failed = false;
        for partition in &self.partitions {
            if let ProduceOutcome::Refused { code, .. } = partition.outcome {
                kafka.stats.error(ApiKey::Produce, code);
                failed = true;
            }
        }
        match (self.is_acks_zero, failed) {
            (true, true) => Err(CloseReason::UnansweredError),
            (true, false) => Ok(None),
            (false, _) => Ok(Some(self.encode(LeaderHints::new(kafka, image, &self.header)))),
        }
    }

    fn encode(&self, mut hints: LeaderHints<'_>) -> Bytes {
        let RequestContext { v, correlation, .. } = self.header;
        // A partition takes at most 41 bytes without its error message.
        let names: usize = self.topics.iter().map(|(key, _)| key.len_max() + 6).sum();
        let mut w = Writer::spare_frame(21 + names + 48 * self.partitions.len());
        w.i32(correlation);
        w.no_tags(v);
        let mut partitions = self.partitions.iter();
        w.long_len(Some(self.topics.len()), v);
        for (key, count) in &self.topics {
            key.encode(&mut w, v);
            w.long_len(Some(*count), v);
            for partition in partitions.by_ref().take(*count) {
                let (code, base_offset, log_start, log_append_ms, cause) = match partition.outcome {
                    ProduceOutcome::Appended { base_offset, log_start, log_append_ms } => {
                        (ErrorCode::None, base_offset, log_start, log_append_ms, None)
                    }
                    ProduceOutcome::Refused { code: code @ ErrorCode::UnknownProducerId, cause } => {
                        (code, -1, LOG_START_FOR_ABORT, -1, cause)
                    }
                    ProduceOutcome::Refused { code, cause } => (code, -1, -1, -1, cause),
                    ProduceOutcome::Called(_) => (ErrorCode::None, -1, -1, -1, None),
                    ProduceOutcome::Waiting => unreachable!("the request is done"),
                };
                w.i32(partition.index);
                w.i16(code.wire());
                w.i64(base_offset);
                if v.number >= 2 {
                    w.i64(log_append_ms);
                }
                if v.number >= 5 {
                    w.i64(log_start);
                }
                if v.number >= 8 {
                    // The list of bad records is empty, because a batch is accepted or refused as a whole.
                    w.long_len(Some(0), v);
                    w.str(cause.map(|error| error.to_string()).as_deref(), v);
                }
                match &partition.outcome {
                    ProduceOutcome::Called(response) => {
                        w.varint(1);
                        w.tag(SERVICE_TAG, |w| response.encode(w, v));
                    }
                    ProduceOutcome::Refused { .. } if v.number >= HINTS_FROM => {
                        let leader =
                            hints.name(RefusedPartition { topic: key, index: partition.index, code });
                        w.varint(leader.is_some().into());
                        if let Some(leader) = leader {
                            w.tag(0, |w| leader.encode(w, v));
                        }
                    }
                    _ => w.no_tags(v),
                }
            }
            w.no_tags(v);
        }
        if v.number >= 1 {
            let millis = self.throttle.as_micros().div_ceil(1000);
            w.i32(i32::try_from(millis).expect("a second at most").max(self.header.throttle_ms));
        }
        hints.end_response(&mut w, v);
        w.finish_spare_frame()
    }
}

/// The first version of Produce that may carry zstd (KIP-110).
const ZSTD_FROM: i16 = 7;

fn is_zstd(records: &[u8]) -> bool {
    parse_header(records).is_ok_and(|header| header.attributes.compression() == Some(Compression::Zstd))
}

impl ProduceParams {
    /// Refuses records that a request of this kind and version must not hold.
    fn check(&self, version: i16, records: &Bytes) -> Result<(), ErrorCode> {
        if version < ZSTD_FROM && is_zstd(records) {
            Err(ErrorCode::UnsupportedCompressionType)
        } else if self.claim.is_none() && is_transactional(records) {
            Err(ErrorCode::TransactionalIdAuthorizationFailed)
        } else {
            Ok(())
        }
    }

    fn append(&self, records: Bytes) -> Op {
        let op = Op::Append { acks: self.acks, deadline: self.deadline, records };
        match &self.claim {
            Some(claim) => Op::InTransaction(claim.clone(), Box::new(op)),
            None => op,
        }
    }

    fn read(header: &RequestContext, r: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let v = header.v;
        let too_old = v.number < PRODUCE_VERSION_MIN;
        let id = if too_old { None } else { r.str(v)? };
        let claim = id.map(|id| TransactionClaim { id: id.into(), adds: v.number >= ADDS_PARTITIONS_FROM });
        let (acks, wrong_acks) = match r.i16()? {
            0 => (Acks::None, false),
            1 => (Acks::Leader, false),
            -1 => (Acks::All, false),
            _ => (Acks::Leader, true),
        };
        let timeout_ms = u64::try_from(r.i32()?).unwrap_or(0);
        let refusal = if too_old {
            Some(ErrorCode::UnsupportedVersion)
        } else if wrong_acks {
            Some(ErrorCode::InvalidRequiredAcks)
        } else {
            None
        };
        Ok(Self { acks, deadline: header.arrived + Duration::from_millis(timeout_ms), refusal, claim })
    }
}
