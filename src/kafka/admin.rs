//! Translates CreateTopics, DeleteTopics and CreatePartitions into requests to the control core, and translates the
//! replies into client responses. This module rejects only input that it cannot translate; the control core validates
//! the rest.
//!
//! This module is pure and runs on the shard core that has the client's connection.

use std::sync::Arc;
use std::time::Duration;

use highwater_shards::front::Cx;
use highwater_shards::ids::{NodeId, PartitionIndex, TopicId};

use super::configs;
use super::errors::ErrorCode;
use super::messages::admin::{
    CreatableTopic, CreatableTopicConfigs, CreatableTopicResult, CreatePartitionsRequest,
    CreatePartitionsResponse, CreatePartitionsTopic, CreatePartitionsTopicResult, CreateTopicsRequest,
    CreateTopicsResponse, DeletableTopicResult, DeleteTopicState, DeleteTopicsRequest, DeleteTopicsResponse,
};
use super::partial_response::{PartialResponse, counted, invalid};
use super::request::{Kafka, RequestContext, RequestStep, ResponseParts};
use super::route::Brokers;
use super::security::{Operation, Resource};
use super::wire::{DecodeError, Reader};
use highwater_metadata::image::{Image, Topic};
use highwater_metadata::request::{
    CreatedTopic, DeletedTopic, MorePartitions, NewTopic, Refusal, Reply, Request, TopicRef, Why,
};
use highwater_metadata::topic_config;

/// A request that waits for the control core, with its partial response.
#[derive(Debug)]
pub(super) enum PendingTopicChange {
    Create(PartialResponse<CreatableTopicResult>),
    Delete(PartialResponse<DeletableTopicResult>),
    Partitions(PartialResponse<CreatePartitionsTopicResult>),
}

/// Returns the timeout for a request that changes metadata. A client that sends zero or a negative `ms` still expects
/// the change to be made, so it gets a default timeout.
pub(super) fn timeout(ms: i32) -> Duration {
    Duration::from_millis(u64::try_from(ms).ok().filter(|&ms| ms > 0).unwrap_or(10_000))
}

pub(super) fn create_topics(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<PendingTopicChange>, DecodeError> {
    let request: CreateTopicsRequest = header.body(r)?;
    let brokers = Brokers { image: cx.view, local_node: kafka.config.node };
    let counts = counted(request.topics.iter().map(|t| t.name.as_str()));
    let (mut partial, mut topics) = (PartialResponse::new(), Vec::new());
    for topic in &request.topics {
        let result = CreatableTopicResult {
            name: topic.name.clone(),
            error_message: None,
            ..CreatableTopicResult::default()
        };
        let new = if counts[topic.name.as_str()] > 1 {
            Err(invalid("the topic is in the request more than once"))
        } else if let Err(denied) =
            kafka.authorize_topic_change(cx.view, header, Operation::Create, &topic.name)
        {
            Err(denied.into())
        } else {
            new_topic(brokers, topic)
                .or_else(|refusal| check_name_and_settings(cx.view, topic).and(Err(refusal)))
        };
        partial.put(kafka, header, result, new, &mut topics);
    }
    if topics.is_empty() {
        return Ok(RequestStep::Answer(header.answer(&topics_created(header, partial.known()))));
    }
    let ask = Request::CreateTopics {
        topics,
        validate_only: request.validate_only,
        timeout: timeout(request.timeout_ms),
    };
    cx.ask(header.request_token(), ask);
    Ok(RequestStep::Wait(PendingTopicChange::Create(partial)))
}

fn topics_created(header: &RequestContext, topics: Vec<CreatableTopicResult>) -> CreateTopicsResponse {
    CreateTopicsResponse { topics, throttle_time_ms: header.throttle_ms }
}

/// Validates the topic's name and settings. Kafka checks these before partitions and replicas. Highwater uses the same
/// order, so that a request with several mistakes gets the same error as from Kafka.
fn check_name_and_settings(image: &Image, topic: &CreatableTopic) -> Result<(), Refusal> {
    image.check_new_name(&topic.name, false)?;
    for config in &topic.configs {
        topic_config::check(
            &config.name,
            &topic_config::normalize(config.value.as_deref().unwrap_or("null")),
        )?;
    }
    Ok(())
}

fn new_topic(brokers: Brokers<'_>, topic: &CreatableTopic) -> Result<NewTopic, Refusal> {
    let given = topic.num_partitions != -1 || topic.replication_factor != -1;
    if given && !topic.assignments.is_empty() {
        let words = "when replicas are assigned, the partition count and replication factor must be -1";
        return Err(invalid(words));
    }
    let replication_factor = match topic.replication_factor {
        -1 => None,
        n @ 1.. => Some(n.unsigned_abs()),
        _ => {
            let words = "a partition has at least one replica (-1: the default)";
            return Err(Refusal::new(Why::InvalidReplicationFactor, words));
        }
    };
    let partitions = match topic.num_partitions {
        -1 => None,
        n @ 1.. => Some(n.unsigned_abs()),
        _ => {
            let words = "a topic has at least one partition (-1: the default)";
            return Err(Refusal::new(Why::InvalidPartitions, words));
        }
    };
    let mut assignment = Vec::with_capacity(topic.assignments.len());
    for assigned in &topic.assignments {
        let index = u32::try_from(assigned.partition_index)
            .map_err(|_| Refusal::new(Why::InvalidAssignment, "an assigned partition number is negative"))?;
        assignment.push((PartitionIndex(index), replicas(brokers, &assigned.broker_ids)));
    }
    Ok(NewTopic {
        name: topic.name.clone(),
        partitions,
        replication_factor,
        assignment,
        config: topic
            .configs
            .iter()
            .map(|c| (c.name.clone(), c.value.as_deref().map(topic_config::normalize)))
            .collect(),
        automatic: false,
    })
}

/// Maps broker ids to node ids. A negative id becomes a node id that cannot exist, so the control core refuses it.
pub(super) fn replicas(brokers: Brokers<'_>, ids: &[i32]) -> Vec<NodeId> {
    ids.iter().map(|&id| brokers.node(id).unwrap_or(NodeId(id.cast_unsigned()))).collect()
}

fn created(
    kafka: &Kafka,
    image: &Image,
    header: &RequestContext,
    result: &mut CreatableTopicResult,
    topic: CreatedTopic,
) {
    result.topic_id = topic.id;
    if !kafka.allows(image, header, Operation::DescribeConfigs, Resource::Topic(&result.name)) {
        result.topic_config_error_code = ErrorCode::TopicAuthorizationFailed.wire();
        return;
    }
    result.num_partitions = i32::try_from(topic.partitions).unwrap_or(i32::MAX);
    result.replication_factor = i16::try_from(topic.replication_factor).unwrap_or(i16::MAX);
    // A topic that was only validated is not in the image.
    let config = Arc::new(topic.config.into_iter().collect());
    let topic = Topic { id: topic.id, name: Arc::default(), partitions: imbl::Vector::new(), config };
    let entries = topic_config::describe(&topic, image, &kafka.config.topic_defaults);
    let configs = entries.into_iter().map(|entry| CreatableTopicConfigs {
        name: entry.name.to_owned(),
        value: Some(entry.value),
        config_source: configs::source(entry.source),
        ..CreatableTopicConfigs::default()
    });
    result.configs = Some(configs.collect());
}

pub(super) fn delete_topics(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<PendingTopicChange>, DecodeError> {
    let request: DeleteTopicsRequest = header.body(r)?;
    let by_name = request.topic_names.into_iter();
    let by_name = by_name.map(|name| DeleteTopicState { name: Some(name), ..DeleteTopicState::default() });
    let (mut partial, mut topics) = (PartialResponse::new(), Vec::new());
    for DeleteTopicState { name, topic_id } in request.topics.into_iter().chain(by_name) {
        let result = DeletableTopicResult { name: name.clone(), topic_id, ..DeletableTopicResult::default() };
        let topic = match (name, topic_id) {
            (Some(name), TopicId(0)) => Ok(TopicRef::Name(name)),
            (None, TopicId(1..)) => Ok(TopicRef::Id(topic_id)),
            _ => Err(invalid("give either the name or the id of a topic")),
        };
        let topic =
            topic.and_then(|topic| authorize_deletion(kafka, cx.view, header, &topic).map(|()| topic));
        partial.put(kafka, header, result, topic, &mut topics);
    }
    if topics.is_empty() {
        return Ok(RequestStep::Answer(header.answer(&topics_deleted(header, partial.known()))));
    }
    cx.ask(header.request_token(), Request::DeleteTopics { topics, timeout: timeout(request.timeout_ms) });
    Ok(RequestStep::Wait(PendingTopicChange::Delete(partial)))
}

fn authorize_deletion(
    kafka: &Kafka,
    image: &Image,
    header: &RequestContext,
    topic: &TopicRef,
) -> Result<(), Refusal> {
    let name: &str = match topic {
        _ if kafka.subject(header).is_none() => return Ok(()),
        TopicRef::Name(name) => name,
        // The control core may know the id already, so an unknown one must not pass.
        TopicRef::Id(id) => {
            let unknown = || Refusal::new(Why::UnknownTopicId, "no topic has this id");
            &image.topic_by_id(*id).ok_or_else(unknown)?.name
        }
    };
    Ok(kafka.authorize_topic_change(image, header, Operation::Delete, name)?)
}

fn topics_deleted(header: &RequestContext, responses: Vec<DeletableTopicResult>) -> DeleteTopicsResponse {
    DeleteTopicsResponse { responses, throttle_time_ms: header.throttle_ms }
}

pub(super) fn create_partitions(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<PendingTopicChange>, DecodeError> {
    let request: CreatePartitionsRequest = header.body(r)?;
    let brokers = Brokers { image: cx.view, local_node: kafka.config.node };
    let counts = counted(request.topics.iter().map(|t| t.name.as_str()));
    let (mut partial, mut topics) = (PartialResponse::new(), Vec::new());
    for topic in &request.topics {
        let result = CreatePartitionsTopicResult {
            name: topic.name.clone(),
            ..CreatePartitionsTopicResult::default()
        };
        let more = if counts[topic.name.as_str()] > 1 {
            Err(invalid("the topic is in the request more than once"))
        } else if let Err(denied) =
            kafka.authorize(cx.view, header, Operation::Alter, Resource::Topic(&topic.name))
        {
            Err(denied.into())
        } else {
            Ok(more_partitions(brokers, topic))
        };
        partial.put(kafka, header, result, more, &mut topics);
    }
    if topics.is_empty() {
        return Ok(RequestStep::Answer(header.answer(&partitions_created(header, partial.known()))));
    }
    let ask = Request::CreatePartitions {
        topics,
        validate_only: request.validate_only,
        timeout: timeout(request.timeout_ms),
    };
    cx.ask(header.request_token(), ask);
    Ok(RequestStep::Wait(PendingTopicChange::Partitions(partial)))
}

fn partitions_created(
    header: &RequestContext,
    results: Vec<CreatePartitionsTopicResult>,
) -> CreatePartitionsResponse {
    CreatePartitionsResponse { results, throttle_time_ms: header.throttle_ms }
}

fn more_partitions(brokers: Brokers<'_>, topic: &CreatePartitionsTopic) -> MorePartitions {
    let total = u32::try_from(topic.count).unwrap_or(0);
    let assignments = topic.assignments.iter().flatten();
    let assignment = assignments.map(|a| replicas(brokers, &a.broker_ids)).collect();
    MorePartitions { topic: topic.name.clone(), total, assignment }
}

pub(super) fn on_reply(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    waiting: PendingTopicChange,
    reply: Reply,
) -> ResponseParts {
    match (waiting, reply) {
        (PendingTopicChange::Create(partial), Reply::CreateTopics(results)) => {
            let done = |kafka: &Kafka, out: &mut _, topic| created(kafka, image, header, out, topic);
            header.answer(&topics_created(header, partial.fill(kafka, header, results, done)))
        }
        (PendingTopicChange::Delete(partial), Reply::DeleteTopics(results)) => {
            let done = |_: &Kafka, out: &mut DeletableTopicResult, deleted: DeletedTopic| {
                (out.name, out.topic_id) = (Some(deleted.name), deleted.id);
            };
            header.answer(&topics_deleted(header, partial.fill(kafka, header, results, done)))
        }
        (PendingTopicChange::Partitions(partial), Reply::CreatePartitions(results)) => {
            header.answer(&partitions_created(header, partial.fill(kafka, header, results, |_, _, ()| {})))
        }
        _ => unreachable!("the reply is that of the request's name"),
    }
}
