//! The requests with which operators find and abort transactions (KIP-664): ListTransactions, DescribeTransactions,
//! DescribeProducers and WriteTxnMarkers.
//!
//! This module is pure and runs on the shard core that has the client's connection.

use std::sync::Arc;

use highwater_metadata::collect::Collect as _;
use highwater_metadata::image::Image;
use highwater_metadata::request::{Reply, Request};
use highwater_metadata::transactions::{Transaction, TxnError, TxnFilter, TxnReply, TxnRequest, TxnState};
use highwater_shards::front::Cx;
use highwater_shards::ids::{LeaderEpoch, Offset, ProducerId};
use highwater_shards::mail::{Answer, Op};
use highwater_shards::transaction::{ActiveProducer, EndTransactionRequest};

use super::{producer_of, wire_code};
use crate::api::ApiKey;
use crate::errors::ErrorCode;
use crate::gather::{Gather, GatherContext};
use crate::messages::transactions::*;
use crate::request::{Kafka, RequestContext, RequestStep};
use crate::route::find_partition;
use crate::security::{Operation, Resource};
use crate::wire::{DecodeError, Reader};

/// Transaction states that Kafka has and Highwater never enters. A ListTransactions filter may still name them.
const UNUSED_STATES: [&str; 2] = ["Dead", "PrepareEpochFence"];

#[derive(Debug)]
pub(crate) enum PendingTxnAdminRequest {
    List(ListTransactionsResponse),
    Describe(Vec<String>),
    /// The partial response, and the number of abort markers that still await the control core's reply.
    Abort(WriteTxnMarkersResponse, usize),
}

pub(super) fn start(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<PendingTxnAdminRequest>, DecodeError> {
    let (waiting, request) = match header.api {
        ApiKey::ListTransactions => list(header.body(r)?),
        ApiKey::DescribeTransactions => {
            let DescribeTransactionsRequest { transactional_ids: ids } = header.body(r)?;
            r.check_repeats(ids.iter())?;
            if !ids
                .iter()
                .any(|id| kafka.allows(cx.view, header, Operation::Describe, Resource::TransactionalId(id)))
            {
                let nothing =
                    Reply::Transaction(Ok(TxnReply::Described(vec![Err(TxnError::NotFound); ids.len()])));
                return Ok(on_reply(
                    kafka,
                    cx.view,
                    header,
                    0,
                    PendingTxnAdminRequest::Describe(ids),
                    nothing,
                ));
            }
            (PendingTxnAdminRequest::Describe(ids.clone()), TxnRequest::Describe(ids))
        }
        ApiKey::WriteTxnMarkers => return Ok(abort(kafka, cx, header, header.body(r)?)),
        api => unreachable!("{api:?} is not about transactions"),
    };
    cx.ask(header.request_token(), Request::Transaction(request));
    Ok(RequestStep::Wait(waiting))
}

fn list(request: ListTransactionsRequest) -> (PendingTxnAdminRequest, TxnRequest) {
    let filter = TxnFilter {
        states: request.state_filters.into_iter().collect_tree(),
        producers: request.producer_id_filters.iter().map(|id| ProducerId(id.cast_unsigned())).collect_tree(),
        older_than_ms: Some(request.duration_filter).filter(|ms| *ms >= 0),
        pattern: request.transactional_id_pattern.filter(|pattern| !pattern.is_empty()),
    };
    let is_known =
        |name: &str| TxnState::ALL.map(TxnState::name).contains(&name) || UNUSED_STATES.contains(&name);
    let unknown_state_filters = filter.states.iter().filter(|name| !is_known(name)).cloned().collect();
    (
        PendingTxnAdminRequest::List(ListTransactionsResponse {
            unknown_state_filters,
            ..Default::default()
        }),
        TxnRequest::List(filter),
    )
}

/// Starts handling a WriteTxnMarkers request. Only abort markers are accepted: commit markers come only from
/// transaction coordinators, over the cluster port.
fn abort(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    request: WriteTxnMarkersRequest,
) -> RequestStep<PendingTxnAdminRequest> {
    let (mut response, mut waiting) = (WriteTxnMarkersResponse::default(), 0);
    let is_broker = kafka.allows(cx.view, header, Operation::ClusterAction, Resource::Cluster);
    let operation = if is_broker { Operation::ClusterAction } else { Operation::Alter };
    let allowed = kafka.authorize(cx.view, header, operation, Resource::Cluster).map_err(ErrorCode::from);
    for (part, marker) in request.markers.into_iter().enumerate() {
        let allowed =
            allowed.and(if marker.transaction_result { Err(ErrorCode::InvalidRequest) } else { Ok(()) });
        let (mut topics, mut targets) = (Vec::new(), Vec::new());
        for WritableTxnMarkerTopic { name, partition_indexes } in marker.topics {
            let result = |partition_index| {
                let found = allowed.and_then(|()| find_partition(cx.view, &name, partition_index));
                targets.extend(found.ok().and_then(|id| Some((id, cx.view.partition(id)?.leader_epoch))));
                let error_code = found.map_or_else(|code| wire_code(kafka, header, code), |_| 0);
                WritableTxnMarkerPartitionResult { partition_index, error_code }
            };
            let partitions = partition_indexes.into_iter().map(result).collect();
            topics.push(WritableTxnMarkerTopicResult { name, partitions });
        }
        response.markers.push(WritableTxnMarkerResult { producer_id: marker.producer_id, topics });
        if !targets.is_empty() {
            let ending =
                EndTransactionRequest::Forced(producer_of(marker.producer_id, marker.producer_epoch));
            cx.ask(header.token(part), Request::Transaction(TxnRequest::Mark(ending, targets)));
            waiting += 1;
        }
    }
    aborted(header, response, waiting)
}

fn aborted(
    header: &RequestContext,
    response: WriteTxnMarkersResponse,
    waiting: usize,
) -> RequestStep<PendingTxnAdminRequest> {
    if waiting == 0 {
        RequestStep::Answer(header.answer(&response))
    } else {
        RequestStep::Wait(PendingTxnAdminRequest::Abort(response, waiting))
    }
}

pub(super) fn on_reply(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    part: usize,
    waiting: PendingTxnAdminRequest,
    reply: Reply,
) -> RequestStep<PendingTxnAdminRequest> {
    let Reply::Transaction(result) = reply else { unreachable!("the reply is that of the request's name") };
    match (waiting, result) {
        (PendingTxnAdminRequest::List(mut response), Ok(TxnReply::Listed(mut all))) => {
            all.retain(|(id, ..)| {
                kafka.allows(image, header, Operation::Describe, Resource::TransactionalId(id))
                    && crate::coordinator::lists(kafka, image, header, image.slot_of_transaction(id))
            });
            let listed = |(id, producer, state): (Arc<str>, ProducerId, TxnState)| ListedTransactionState {
                transactional_id: id.to_string(),
                producer_id: producer.0.cast_signed(),
                transaction_state: state.name().to_owned(),
            };
            response.transaction_states = all.into_iter().map(listed).collect();
            RequestStep::Answer(header.answer(&response))
        }
        (PendingTxnAdminRequest::List(_), Err(error)) => {
            let error_code = wire_code(kafka, header, error);
            RequestStep::Answer(header.answer(&ListTransactionsResponse { error_code, ..Default::default() }))
        }
        (PendingTxnAdminRequest::Describe(ids), Ok(TxnReply::Described(all))) => {
            let transaction_states =
                ids.into_iter().zip(all).map(|(id, txn)| described(kafka, image, header, id, txn)).collect();
            RequestStep::Answer(
                header.answer(&DescribeTransactionsResponse { transaction_states, ..Default::default() }),
            )
        }
        (PendingTxnAdminRequest::Abort(mut response, waiting), Ok(TxnReply::Marked(results))) => {
            let partitions = response.markers[part].topics.iter_mut().flat_map(|topic| &mut topic.partitions);
            for (partition, result) in partitions.filter(|p| p.error_code == 0).zip(results) {
                partition.error_code = result.map_or_else(|error| wire_code(kafka, header, error), |()| 0);
            }
            aborted(header, response, waiting - 1)
        }
        (_, result) => unreachable!("the reply is that of the request's name, not {result:?}"),
    }
}

fn described(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    transactional_id: String,
    txn: Result<Transaction, TxnError>,
) -> TransactionState {
    let allowed =
        kafka.authorize(image, header, Operation::Describe, Resource::TransactionalId(&transactional_id));
    let mut txn = match allowed.map_err(ErrorCode::from).and(txn.map_err(ErrorCode::from)) {
        Ok(txn) => txn,
        Err(error) => {
            let error_code = wire_code(kafka, header, error);
            return TransactionState { error_code, transactional_id, ..TransactionState::default() };
        }
    };
    txn.partitions
        .retain(|topic, _| kafka.allows(image, header, Operation::Describe, Resource::Topic(topic)));
    let topics = txn.partitions.iter().map(|(topic, indexes)| TopicData {
        topic: topic.to_string(),
        partitions: indexes.iter().map(|index| index.0.cast_signed()).collect(),
    });
    TransactionState {
        error_code: 0,
        transactional_id,
        transaction_state: txn.state.name().to_owned(),
        transaction_timeout_ms: txn.timeout_ms.cast_signed(),
        transaction_start_time_ms: txn.started_ms,
        producer_id: txn.producer.id.0.cast_signed(),
        producer_epoch: txn.producer.epoch.0.cast_signed(),
        topics: topics.collect(),
    }
}

impl Gather for DescribeProducersRequest {
    type Question = i32;
    type Item = PartitionResponse;

    const OPERATION: Operation = Operation::Read;
    const FROM_FOLLOWERS: bool = true;

    fn check_size(&self, r: &Reader<'_>) -> Result<(), DecodeError> {
        r.check_repeats(
            self.topics.iter().flat_map(|t| t.partition_indexes.iter().map(|index| (index, &t.name))),
        )
    }

    fn take_topics(&mut self) -> impl Iterator<Item = (String, Vec<i32>)> {
        self.topics.drain(..).map(|topic| (topic.name, topic.partition_indexes))
    }

    fn index(asked: &i32) -> i32 {
        *asked
    }

    fn shard_op(&self, _: GatherContext<'_>, _: &i32) -> Result<Option<Op>, ErrorCode> {
        Ok(Some(Op::DescribeProducers))
    }

    fn item(index: i32) -> Self::Item {
        Self::Item { partition_index: index, ..Self::Item::default() }
    }

    fn error_code(item: &mut Self::Item) -> &mut i16 {
        &mut item.error_code
    }

    fn fill(item: &mut Self::Item, _: &RequestContext, answer: Answer) -> Result<(), ErrorCode> {
        let Answer::Producers(result) = answer else { unreachable!("the answer is that of the operation") };
        let state = |active: ActiveProducer| ProducerState {
            producer_id: active.producer.id.0.cast_signed(),
            producer_epoch: active.producer.epoch.0.into(),
            last_sequence: active.last_sequence.map_or(-1, |sequence| sequence.0.cast_signed()),
            last_timestamp: active.last_ms,
            coordinator_epoch: active.coordinator_epoch.map_or(-1, LeaderEpoch::wire),
            current_txn_start_offset: active.open_since.map_or(-1, Offset::wire),
        };
        item.active_producers = result?.into_iter().map(state).collect();
        Ok(())
    }

    fn response(topics: impl Iterator<Item = (String, Vec<Self::Item>)>) -> DescribeProducersResponse {
        let topics = topics.map(|(name, partitions)| TopicResponse { name, partitions });
        DescribeProducersResponse { topics: topics.collect(), ..DescribeProducersResponse::default() }
    }
}
