//! Producer ids and transactions: translates producer requests into control core requests, and the control core's
//! replies into responses. Requests from operator tools are in `tools.rs`.
//!
//! This module is pure and runs on the shard core that has the client's connection.

mod tools;

use highwater_metadata::groups::request::{Caller, CommitOffsets, Committed, GroupReply};
use highwater_metadata::image::Image;
use highwater_metadata::request::{Refusal, Reply, Request, Why};
use highwater_metadata::slots::{TRANSACTIONS_TOPIC, new_offsets_topic};
use highwater_metadata::transactions::{TxnOffsets, TxnReply, TxnRequest, TxnStep};
use highwater_shards::front::Cx;
use highwater_shards::ids::{ProducerEpoch, ProducerId};
use highwater_shards::transaction::{Outcome, Producer, TransactionClaim};

use super::api::ApiKey;
use super::coordinator::create;
use super::errors::ErrorCode;
use super::messages::offsets::{InitProducerIdRequest, InitProducerIdResponse};
use super::messages::transactions::*;
use super::request::{Kafka, RequestContext, RequestStep, ResponseParts};
use super::route::find_partition;
use super::security::{Operation, Resource};
use super::wire::{DecodeError, Reader};

/// The first version of EndTxn and TxnOffsetCommit that uses transaction protocol version 2 (KIP-890). From this
/// version on, EndTxn bumps the producer epoch, and TxnOffsetCommit implicitly adds the group's `__consumer_offsets`
/// partition to the transaction.
const BUMPS_EPOCH_FROM: i16 = 5;

/// A request that waits for the control core.
#[derive(Debug)]
pub(super) enum PendingTxnRequest {
    Producer(TxnResponse),
    /// An AddOffsetsToTxn request that waits for the creation of the offsets topic.
    OffsetsTopic(AddOffsetsToTxnRequest),
    Tool(tools::PendingTxnAdminRequest),
}

/// The response to a transaction request, kept while the request waits for its coordinator. There is one variant per
/// Kafka API.
///
/// Partitions that failed validation already have their error codes. The coordinator's reply fills in the rest.
#[derive(Debug)]
pub(super) enum TxnResponse {
    Init,
    AddPartitions(AddPartitionsToTxnResponse),
    AddOffsets,
    Offsets(TxnOffsetCommitResponse),
    End,
}

/// The result of validating a producer's request: the response to fill in, and what to do next. `Ok` holds the internal
/// request to submit, and `Err` holds an error to return at once.
type ValidatedTxnRequest = (TxnResponse, Result<Request, ErrorCode>);

/// The client that sent a request, for authorization.
#[derive(Clone, Copy)]
struct TxnRequester<'a> {
    kafka: &'a Kafka,
    image: &'a Image,
    header: &'a RequestContext,
}

impl TxnRequester<'_> {
    fn may(self, operation: Operation, resource: Resource<'_>) -> Result<(), ErrorCode> {
        Ok(self.kafka.authorize(self.image, self.header, operation, resource)?)
    }

    fn may_use(self, id: &str) -> Result<(), ErrorCode> {
        self.may(Operation::Write, Resource::TransactionalId(id))
    }

    fn may_commit(self, id: &str, group: &str) -> Result<(), ErrorCode> {
        self.may_use(id).and_then(|()| self.may(Operation::Read, Resource::Group(group)))
    }
}

pub(super) fn start(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<PendingTxnRequest>, DecodeError> {
    let sender = TxnRequester { kafka, image: cx.view, header };
    let planned = match header.api {
        ApiKey::InitProducerId => (TxnResponse::Init, init(sender, &header.body(r)?)),
        ApiKey::AddPartitionsToTxn => add_partitions(sender, header.body(r)?),
        ApiKey::AddOffsetsToTxn => {
            let request = header.body(r)?;
            let asked = add_offsets(sender, &request);
            if asked == Err(ErrorCode::CoordinatorLoadInProgress) {
                cx.ask(header.request_token(), create(vec![new_offsets_topic(cx.view)]));
                return Ok(RequestStep::Wait(PendingTxnRequest::OffsetsTopic(request)));
            }
            (TxnResponse::AddOffsets, asked)
        }
        ApiKey::TxnOffsetCommit => commit_offsets(sender, header.body(r)?),
        ApiKey::EndTxn => (TxnResponse::End, end(sender, &header.body(r)?)),
        _ => return Ok(tools::start(kafka, cx, header, r)?.map(PendingTxnRequest::Tool)),
    };
    Ok(ask(kafka, cx, header, planned))
}

fn ask(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    (response, request): ValidatedTxnRequest,
) -> RequestStep<PendingTxnRequest> {
    match request {
        Ok(request) => {
            cx.ask(header.request_token(), request);
            RequestStep::Wait(PendingTxnRequest::Producer(response))
        }
        Err(code) => RequestStep::Answer(respond(kafka, header, response, Err(code))),
    }
}

/// Converts a producer id and epoch from the wire. Negative numbers map to values that no producer has.
fn producer_of(id: i64, epoch: i16) -> Producer {
    Producer { id: ProducerId(id.cast_unsigned()), epoch: ProducerEpoch(epoch.cast_unsigned()) }
}

fn step(id: &str, step: TxnStep) -> Request {
    Request::Transaction(TxnRequest::Step(id.into(), step))
}

fn init(sender: TxnRequester<'_>, request: &InitProducerIdRequest) -> Result<Request, ErrorCode> {
    let TxnRequester { kafka, image, header } = sender;
    match &request.transactional_id {
        Some(id) => sender.may_use(id)?,
        None => kafka.authorize_idempotence(image, header)?,
    }
    let running = match (request.producer_id, request.producer_epoch) {
        (-1, -1) => None,
        (-1, _) | (_, -1) => return Err(ErrorCode::InvalidRequest),
        (id, epoch) => Some(producer_of(id, epoch)),
    };
    match (request.transactional_id.as_deref(), u32::try_from(request.transaction_timeout_ms)) {
        // An idempotent producer that names its previous id gets a new one, too.
        (None, _) => Ok(Request::NewProducerId),
        (Some(""), _) => Err(ErrorCode::InvalidRequest),
        (Some(id), Ok(timeout_ms @ 1..)) if timeout_ms <= kafka.config.transaction_timeout_ms_max => {
            Ok(step(id, TxnStep::Init { timeout_ms, running }))
        }
        _ => Err(ErrorCode::InvalidTransactionTimeout),
    }
}

/// Plans an AddPartitionsToTxn request, which adds all of its partitions or none.
fn add_partitions(sender: TxnRequester<'_>, request: AddPartitionsToTxnRequest) -> ValidatedTxnRequest {
    let (mut response, mut found) = (AddPartitionsToTxnResponse::default(), Vec::new());
    let allowed = sender.may_use(&request.v3_and_below_transactional_id);
    for AddPartitionsToTxnTopic { name, partitions } in request.v3_and_below_topics {
        let allowed = allowed.and_then(|()| sender.may(Operation::Write, Resource::Topic(&name)));
        let allowed =
            allowed.and(if name == TRANSACTIONS_TOPIC { Err(ErrorCode::InvalidTopic) } else { Ok(()) });
        let result = |partition_index| {
            let id = allowed.and_then(|()| find_partition(sender.image, &name, partition_index));
            found.push(id.ok());
            AddPartitionsToTxnPartitionResult {
                partition_index,
                partition_error_code: id.err().unwrap_or_default().wire(),
            }
        };
        let results_by_partition = partitions.into_iter().map(result).collect();
        response
            .results_by_topic_v3_and_below
            .push(AddPartitionsToTxnTopicResult { name, results_by_partition });
    }
    let producer = producer_of(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch);
    let all = found.into_iter().collect::<Option<_>>().ok_or(ErrorCode::OperationNotAttempted);
    (
        TxnResponse::AddPartitions(response),
        allowed.and(all).map(|all| step(&request.v3_and_below_transactional_id, TxnStep::Add(producer, all))),
    )
}

fn add_offsets(sender: TxnRequester<'_>, request: &AddOffsetsToTxnRequest) -> Result<Request, ErrorCode> {
    sender.may_commit(&request.transactional_id, &request.group_id)?;
    let slot = sender.image.slot_of_group(&request.group_id).ok_or(ErrorCode::CoordinatorLoadInProgress)?;
    let producer = producer_of(request.producer_id, request.producer_epoch);
    Ok(step(&request.transactional_id, TxnStep::Add(producer, vec![slot.partition])))
}

fn commit_offsets(sender: TxnRequester<'_>, request: TxnOffsetCommitRequest) -> ValidatedTxnRequest {
    let (mut response, mut topics) = (TxnOffsetCommitResponse::default(), Vec::new());
    let allowed = sender.may_commit(&request.transactional_id, &request.group_id);
    for TxnOffsetCommitRequestTopic { name, partitions } in request.topics {
        let allowed = allowed.and_then(|()| sender.may(Operation::Read, Resource::Topic(&name)));
        let mut offsets = Vec::new();
        let result = |asked: TxnOffsetCommitRequestPartition| {
            let (partition_index, metadata) =
                (asked.partition_index, asked.committed_metadata.unwrap_or_default());
            let code = match allowed.and_then(|()| find_partition(sender.image, &name, partition_index)) {
                Err(code) => code,
                Ok(_) if metadata.chars().count() > sender.kafka.config.offset_metadata_max => {
                    ErrorCode::OffsetMetadataTooLarge
                }
                Ok(_) => {
                    let (offset, leader_epoch) = (asked.committed_offset, asked.committed_leader_epoch);
                    offsets.push((partition_index, Committed { offset, leader_epoch, metadata }));
                    ErrorCode::None
                }
            };
            TxnOffsetCommitResponsePartition { partition_index, error_code: code.wire() }
        };
        let partitions = partitions.into_iter().map(result).collect();
        topics.extend((!offsets.is_empty()).then(|| (name.clone(), offsets)));
        response.topics.push(TxnOffsetCommitResponseTopic { name, partitions });
    }
    if topics.is_empty() {
        return (TxnResponse::Offsets(response), Err(ErrorCode::OperationNotAttempted));
    }
    let caller = Caller {
        group: request.group_id,
        generation: request.generation_id,
        member: request.member_id,
        instance: request.group_instance_id,
    };
    let offsets = TxnOffsets {
        claim: TransactionClaim {
            id: request.transactional_id.into(),
            adds: sender.header.v.number >= BUMPS_EPOCH_FROM,
        },
        producer: producer_of(request.producer_id, request.producer_epoch),
        commit: CommitOffsets { caller, topics, knows_missing_groups: true },
    };
    (TxnResponse::Offsets(response), Ok(Request::TxnOffsets(Box::new(offsets))))
}

fn end(sender: TxnRequester<'_>, request: &EndTxnRequest) -> Result<Request, ErrorCode> {
    sender.may_use(&request.transactional_id)?;
    let end = TxnStep::End {
        producer: producer_of(request.producer_id, request.producer_epoch),
        outcome: if request.committed { Outcome::Commit } else { Outcome::Abort },
        bumps_epoch: sender.header.v.number >= BUMPS_EPOCH_FROM,
    };
    Ok(step(&request.transactional_id, end))
}

/// Handles a reply from the control core. One client request can cause several control core requests; `part` says which
/// of them the reply answers.
pub(super) fn on_reply(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    part: usize,
    waiting: PendingTxnRequest,
    reply: Reply,
) -> RequestStep<PendingTxnRequest> {
    let response = match waiting {
        PendingTxnRequest::Producer(response) => response,
        PendingTxnRequest::OffsetsTopic(request) => {
            let asked = add_offsets(TxnRequester { kafka, image: cx.view, header }, &request);
            return ask(kafka, cx, header, (TxnResponse::AddOffsets, asked));
        }
        PendingTxnRequest::Tool(waiting) => {
            return tools::on_reply(kafka, cx.view, header, part, waiting, reply)
                .map(PendingTxnRequest::Tool);
        }
    };
    let result = match reply {
        Reply::NewProducerId(Ok((id, epoch))) => Ok(Some(Producer { id, epoch })),
        // Kafka's brokers use this code while they wait for new ids, so every client asks again.
        Reply::NewProducerId(Err(Refusal { why: Why::NoController, .. })) => {
            Err(ErrorCode::CoordinatorLoadInProgress)
        }
        Reply::NewProducerId(Err(refusal)) => Err(refusal.why.into()),
        Reply::Transaction(Ok(TxnReply::Producer(producer))) => Ok(Some(producer)),
        Reply::Transaction(result) => result.map(|_| None).map_err(ErrorCode::from),
        Reply::Group(GroupReply::CommitOffsets(result)) => result.map(|()| None).map_err(ErrorCode::from),
        other => unreachable!("the reply is that of the request's name, not {other:?}"),
    };
    RequestStep::Answer(respond(kafka, header, response, result))
}

/// Maps an error to the code that this version of the request uses for it (KIP-588, KIP-890).
pub(super) fn for_version(header: &RequestContext, code: ErrorCode) -> ErrorCode {
    match (code, header.api, header.v.number) {
        (ErrorCode::ProducerFenced, ApiKey::InitProducerId, ..4)
        | (ErrorCode::ProducerFenced, ApiKey::TxnOffsetCommit, _)
        | (ErrorCode::ProducerFenced, _, ..2) => ErrorCode::InvalidProducerEpoch,
        (ErrorCode::InvalidTxnState, ApiKey::Produce, 11..)
        | (ErrorCode::InvalidTxnState, ApiKey::TxnOffsetCommit, 4..) => ErrorCode::TransactionAbortable,
        _ => code,
    }
}

/// Adds an error to the statistics, and returns its wire code for this version of the request.
fn wire_code(kafka: &mut Kafka, header: &RequestContext, code: impl Into<ErrorCode>) -> i16 {
    kafka.error_code(header, for_version(header, code.into()))
}

fn respond(
    kafka: &mut Kafka,
    header: &RequestContext,
    response: TxnResponse,
    result: Result<Option<Producer>, ErrorCode>,
) -> ResponseParts {
    let (throttle_time_ms, error_code) =
        (0, result.map_or_else(|code| wire_code(kafka, header, code), |_| 0));
    let (producer_id, producer_epoch) = match result {
        Ok(Some(Producer { id, epoch })) => (id.0.cast_signed(), epoch.0.cast_signed()),
        _ => (-1, -1),
    };
    match response {
        TxnResponse::Init => header.answer(&InitProducerIdResponse {
            throttle_time_ms,
            error_code,
            producer_id,
            producer_epoch,
        }),
        TxnResponse::End => {
            header.answer(&EndTxnResponse { throttle_time_ms, error_code, producer_id, producer_epoch })
        }
        TxnResponse::AddOffsets => header.answer(&AddOffsetsToTxnResponse { throttle_time_ms, error_code }),
        TxnResponse::AddPartitions(mut response) => {
            let all =
                response.results_by_topic_v3_and_below.iter_mut().flat_map(|t| &mut t.results_by_partition);
            all.filter(|p| p.partition_error_code == 0).for_each(|p| p.partition_error_code = error_code);
            header.answer(&response)
        }
        TxnResponse::Offsets(mut response) => {
            let all = response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
            all.filter(|p| p.error_code == 0).for_each(|p| p.error_code = error_code);
            header.answer(&response)
        }
    }
}
