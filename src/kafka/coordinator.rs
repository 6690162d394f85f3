//! FindCoordinator: names the broker that coordinates a group or a transactional id. A group maps to a partition of
//! `__consumer_offsets`, and a transactional id to a partition of `__transaction_state`. The partition's leader is the
//! coordinator. Each of the two topics is created by the first request that needs it.
//!
//! This module is pure and runs on the shard core that has the client's connection.

use std::time::Duration;

use highwater_shards::front::Cx;

use super::errors::ErrorCode;
use super::listener::Listener;
use super::messages::coordinator::{Coordinator, FindCoordinatorRequest, FindCoordinatorResponse};
use super::request::{Kafka, RequestContext, RequestStep, ResponseParts};
use super::route::Brokers;
use super::security::{Operation, Resource};
use super::wire::{DecodeError, Reader};
use highwater_metadata::image::Image;
use highwater_metadata::request::{NewTopic, Request};
use highwater_metadata::slots::{OFFSETS_TOPIC, Slot, TRANSACTIONS_TOPIC, new_internal_topic};

/// The FindCoordinator key type that asks for a group's coordinator.
const KEY_GROUP: i8 = 0;
const KEY_TRANSACTION: i8 = 1;
/// How long a request waits for automatic topic creation.
const CREATE_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) fn find(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<FindCoordinatorRequest>, DecodeError> {
    let mut request: FindCoordinatorRequest = header.body(r)?;
    if header.v.number < 4 {
        request.coordinator_keys.push(std::mem::take(&mut request.key));
    }
    let is_allowed =
        |key: &String| kafka.allows(cx.view, header, Operation::Describe, resource(request.key_type, key));
    if !request.coordinator_keys.iter().any(is_allowed) {
        return Ok(RequestStep::Answer(answer(kafka, cx.view, header, request)));
    }
    let missing = match request.key_type {
        KEY_GROUP if cx.view.offsets_topic().is_none() => OFFSETS_TOPIC,
        KEY_TRANSACTION if cx.view.transactions_topic().is_none() => TRANSACTIONS_TOPIC,
        _ => return Ok(RequestStep::Answer(answer(kafka, cx.view, header, request))),
    };
    cx.ask(header.request_token(), create(vec![new_internal_topic(missing, cx.view)]));
    Ok(RequestStep::Wait(request))
}

/// Returns a CreateTopics request for topics that the broker creates on demand, such as internal topics.
pub(super) fn create(topics: Vec<NewTopic>) -> Request {
    Request::CreateTopics { topics, validate_only: false, timeout: CREATE_TIMEOUT }
}

/// Builds the FindCoordinator response from the metadata.
///
/// A key's coordinator is the leader of the key's partition in `__consumer_offsets` or `__transaction_state`. If that
/// topic does not exist yet, the response has a retriable error.
pub(super) fn answer(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    request: FindCoordinatorRequest,
) -> ResponseParts {
    let brokers = Brokers { image, local_node: kafka.config.node };
    let keys = request.coordinator_keys;
    let mut all: Vec<Coordinator> =
        keys.into_iter().map(|key| coordinator(kafka, header, brokers, key, request.key_type)).collect();
    if header.v.number >= 4 {
        return header
            .answer(&FindCoordinatorResponse { coordinators: all, ..FindCoordinatorResponse::default() });
    }
    let one = all.remove(0);
    header.answer(&FindCoordinatorResponse {
        error_code: one.error_code,
        error_message: one.error_message,
        node_id: one.node_id,
        host: one.host,
        port: one.port,
        ..FindCoordinatorResponse::default()
    })
}

/// Whether the broker that got a ListGroups or ListTransactions request lists what this node keeps in `slot`.
///
/// Clients ask every broker and join the answers. So a shard that is a broker of its own lists only its own slots.
pub(super) fn lists(kafka: &Kafka, image: &Image, header: &RequestContext, slot: Option<Slot>) -> bool {
    let owner = slot.and_then(|slot| image.local_shard(slot.partition)).unwrap_or_default();
    owner == header.shard || !kafka.config.is_shard_address(header.conn)
}

fn resource(key_type: i8, key: &str) -> Resource<'_> {
    if key_type == KEY_TRANSACTION { Resource::TransactionalId(key) } else { Resource::Group(key) }
}

fn coordinator(
    kafka: &mut Kafka,
    header: &RequestContext,
    brokers: Brokers<'_>,
    key: String,
    key_type: i8,
) -> Coordinator {
    let leader = |slot| leader_of(brokers, kafka.config.listener(header.conn), slot);
    let found = match key_type {
        KEY_GROUP => brokers
            .image
            .slot_of_group(&key)
            .and_then(leader)
            .ok_or((ErrorCode::CoordinatorNotAvailable, "the group has no coordinator at the moment")),
        KEY_TRANSACTION => brokers.image.slot_of_transaction(&key).and_then(leader).ok_or((
            ErrorCode::CoordinatorNotAvailable,
            "the transactional id has no coordinator at the moment, or a node is not upgraded yet",
        )),
        _ => Err((ErrorCode::InvalidRequest, "only groups (0) and transactions (1) have coordinators")),
    };
    let permitted = kafka.authorize(brokers.image, header, Operation::Describe, resource(key_type, &key));
    match permitted.map_err(|denied| (denied.into(), "not authorized")).and(found) {
        Ok((node_id, host, port)) => Coordinator { key, node_id, host, port, ..Coordinator::default() },
        Err((code, words)) => Coordinator {
            key,
            node_id: -1,
            port: -1,
            error_code: kafka.error_code(header, code),
            error_message: Some(words.to_owned()),
            ..Coordinator::default()
        },
    }
}

/// Returns the coordinator's broker id, host and port. The coordinator is the leader of `slot`, a partition of an
/// internal topic.
fn leader_of(brokers: Brokers<'_>, listener: &Listener, slot: Slot) -> Option<(i32, String, i32)> {
    let node = slot.coordinator.filter(|&node| brokers.serves(node))?;
    let id = brokers.broker_id_of(node, slot.partition);
    let (_, at) = Brokers::of(brokers.image.nodes.get(&node)?, listener).find(|(broker, _)| *broker == id)?;
    Some((id, at.host.clone(), at.port.into()))
}
