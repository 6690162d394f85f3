//! Handles AlterPartitionReassignments, ListPartitionReassignments (KIP-455) and ElectLeaders (KIP-460).
//!
//! This module is pure and runs on the shard core that has the client's connection. It passes changes to the control
//! core, and lists reassignments from the shard's copy of the metadata.

use std::collections::BTreeSet;

use highwater_metadata::collect::Collect as _;
use highwater_shards::front::Cx;
use highwater_shards::ids::PartitionIndex;

use super::admin::{replicas, timeout};
use super::errors::ErrorCode;
use super::messages::replicas::{
    AlterPartitionReassignmentsRequest, AlterPartitionReassignmentsResponse, ElectLeadersRequest,
    ElectLeadersResponse, ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
    OngoingPartitionReassignment, OngoingTopicReassignment, PartitionResult, ReassignablePartition,
    ReassignablePartitionResponse, ReassignableTopicResponse, ReplicaElectionResult,
};
use super::partial_response::{PartialResponse, ResponseElement};
use super::request::{Kafka, RequestContext, RequestStep, ResponseParts};
use super::route::Brokers;
use super::security::{Operation, Resource};
use super::wire::{DecodeError, DecodeKind, Reader};
use highwater_metadata::image::{Image, PartitionState, Topic};
use highwater_metadata::request::{ElectionKind, PartitionRef, Reassignment, Refusal, Reply, Request, Why};
use highwater_metadata::topic_name::NAME_LEN_MAX;

/// The unfinished response to a reassignment or election request, kept until the metadata change has a result.
#[derive(Debug)]
pub(super) enum PendingReplicaChange {
    Reassign {
        partial: PartialResponse<ReplicaChangeResult>,
        allow_replication_factor_change: bool,
    },
    Elect(PartialResponse<ReplicaChangeResult>),
    /// An ElectLeaders request for all partitions. The vector holds the topic names to list in the response.
    ElectAll(Vec<String>),
}

/// The result for one partition. Consecutive results for the same topic are grouped in the response.
#[derive(Debug, Default)]
pub(super) struct ReplicaChangeResult {
    topic: String,
    index: i32,
    error_code: i16,
    error_message: Option<String>,
    /// Whether this entry stands for the topic itself instead of a partition. Such an entry makes the response list the
    /// topic even if no partition has a result.
    is_topic_entry: bool,
}

impl ReplicaChangeResult {
    fn heading(topic: &str) -> Self {
        Self { topic: topic.to_owned(), is_topic_entry: true, ..Self::default() }
    }
}

impl ResponseElement for ReplicaChangeResult {
    fn error(&mut self) -> (&mut i16, &mut Option<String>) {
        (&mut self.error_code, &mut self.error_message)
    }
}

fn by_topic<P>(
    all: Vec<ReplicaChangeResult>,
    partition: impl Fn(ReplicaChangeResult) -> P,
) -> Vec<(String, Vec<P>)> {
    let mut topics: Vec<(String, Vec<P>)> = Vec::new();
    for of in all {
        if topics.last().is_none_or(|(name, _)| *name != of.topic) {
            topics.push((of.topic.clone(), Vec::new()));
        }
        if !of.is_topic_entry {
            topics.last_mut().expect("one was just pushed").1.push(partition(of));
        }
    }
    topics
}

/// Rejects overlong topic names. While a request is handled, a topic's name is copied once for each of its partitions
/// in the request, so long names would use too much memory.
fn check_names<'a>(r: &Reader<'_>, mut names: impl Iterator<Item = &'a String>) -> Result<(), DecodeError> {
    if names.any(|name| name.len() > NAME_LEN_MAX) { Err(r.error(DecodeKind::LongTopicName)) } else { Ok(()) }
}

fn partition_ref(topic: &str, index: i32) -> Result<PartitionRef, Refusal> {
    let index = u32::try_from(index)
        .map_err(|_| Refusal::new(Why::UnknownTopic, "the number of a partition is negative"))?;
    Ok(PartitionRef { topic: topic.to_owned(), index: PartitionIndex(index) })
}

pub(super) fn reassign(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<PendingReplicaChange>, DecodeError> {
    let request: AlterPartitionReassignmentsRequest = header.body(r)?;
    check_names(r, request.topics.iter().map(|topic| &topic.name))?;
    let allow_replication_factor_change = request.allow_replication_factor_change;
    let brokers = Brokers { image: cx.view, local_node: kafka.config.node };
    let (mut partial, mut partitions) = (PartialResponse::new(), Vec::new());
    for topic in &request.topics {
        partial.push_resolved(ReplicaChangeResult::heading(&topic.name));
        for asked in &topic.partitions {
            let of = ReplicaChangeResult {
                topic: topic.name.clone(),
                index: asked.partition_index,
                ..ReplicaChangeResult::default()
            };
            let change = reassignment(brokers, &topic.name, asked, allow_replication_factor_change);
            partial.put(kafka, header, of, change, &mut partitions);
        }
    }
    if partitions.is_empty() {
        return Ok(RequestStep::Answer(
            header.answer(&reassigned(partial.known(), allow_replication_factor_change)),
        ));
    }
    cx.ask(header.request_token(), Request::Reassign { partitions, timeout: timeout(request.timeout_ms) });
    Ok(RequestStep::Wait(PendingReplicaChange::Reassign { partial, allow_replication_factor_change }))
}

fn reassignment(
    brokers: Brokers<'_>,
    topic: &str,
    asked: &ReassignablePartition,
    allow_replication_factor_change: bool,
) -> Result<Reassignment, Refusal> {
    let partition = partition_ref(topic, asked.partition_index)?;
    let replicas = asked.replicas.as_ref().map(|ids| replicas(brokers, ids));
    let state = brokers.image.topic(topic).and_then(|topic| topic.partition(partition.index));
    if let (Some(state), Some(replicas), false) = (state, &replicas, allow_replication_factor_change)
        && !replicas.is_empty()
        && replicas.iter().all(|node| brokers.image.nodes.contains_key(node))
        && replicas.len() != state.replicas.len() - state.adding.len()
    {
        let words = "the replication factor would change, which the request does not allow";
        return Err(Refusal::new(Why::InvalidReplicationFactor, words));
    }
    Ok(Reassignment { partition, replicas })
}

fn reassigned(
    all: Vec<ReplicaChangeResult>,
    allow_replication_factor_change: bool,
) -> AlterPartitionReassignmentsResponse {
    let topics = by_topic(all, |of| ReassignablePartitionResponse {
        partition_index: of.index,
        error_code: of.error_code,
        error_message: of.error_message,
    });
    let responses =
        topics.into_iter().map(|(name, partitions)| ReassignableTopicResponse { name, partitions });
    AlterPartitionReassignmentsResponse {
        allow_replication_factor_change,
        error_message: None,
        responses: responses.collect(),
        ..AlterPartitionReassignmentsResponse::default()
    }
}

pub(super) fn elect(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<RequestStep<PendingReplicaChange>, DecodeError> {
    let request: ElectLeadersRequest = header.body(r)?;
    check_names(r, request.topic_partitions.iter().flatten().map(|topic| &topic.topic))?;
    let timeout = timeout(request.timeout_ms);
    let kind = match request.election_type {
        0 => ElectionKind::Preferred,
        1 => ElectionKind::Unclean,
        _ => {
            return Ok(RequestStep::Answer(election_error_response(
                header,
                ErrorCode::InvalidRequest.wire(),
            )));
        }
    };
    let permitted =
        kafka.authorize(cx.view, header, Operation::Alter, Resource::Cluster).map_err(Refusal::from);
    // Version 0 has error codes only for partitions.
    if let Err(refusal) = &permitted
        && (header.v.number > 0 || request.topic_partitions.is_none())
    {
        return Ok(RequestStep::Answer(election_error_response(
            header,
            kafka.error_code(header, refusal.why.into()),
        )));
    }
    let Some(topics) = request.topic_partitions else {
        cx.ask(header.request_token(), Request::ElectLeaders { kind, partitions: None, timeout });
        return Ok(RequestStep::Wait(PendingReplicaChange::ElectAll(
            cx.view.topics().map(|topic| topic.name.to_string()).collect(),
        )));
    };
    let (mut partial, mut partitions) = (PartialResponse::new(), Vec::new());
    for topic in &topics {
        partial.push_resolved(ReplicaChangeResult::heading(&topic.topic));
        for &index in &topic.partitions {
            let of =
                ReplicaChangeResult { topic: topic.topic.clone(), index, ..ReplicaChangeResult::default() };
            let partition = permitted.clone().and_then(|()| partition_ref(&topic.topic, index));
            partial.put(kafka, header, of, partition, &mut partitions);
        }
    }
    if partitions.is_empty() {
        return Ok(RequestStep::Answer(header.answer(&elected(partial.known()))));
    }
    cx.ask(header.request_token(), Request::ElectLeaders { kind, partitions: Some(partitions), timeout });
    Ok(RequestStep::Wait(PendingReplicaChange::Elect(partial)))
}

fn elected(all: Vec<ReplicaChangeResult>) -> ElectLeadersResponse {
    let topics = by_topic(all, |of| PartitionResult {
        partition_id: of.index,
        error_code: of.error_code,
        error_message: of.error_message,
    });
    let results =
        topics.into_iter().map(|(topic, partition_result)| ReplicaElectionResult { topic, partition_result });
    ElectLeadersResponse { replica_election_results: results.collect(), ..ElectLeadersResponse::default() }
}

pub(super) fn on_reply(
    kafka: &mut Kafka,
    header: &RequestContext,
    waiting: PendingReplicaChange,
    reply: Reply,
) -> ResponseParts {
    match (waiting, reply) {
        (
            PendingReplicaChange::Reassign { partial, allow_replication_factor_change },
            Reply::Reassign(results),
        ) => {
            let all = partial.fill(kafka, header, results, |_, _, ()| {});
            header.answer(&reassigned(all, allow_replication_factor_change))
        }
        (_, Reply::ElectLeaders(Err(refusal))) => {
            election_error_response(header, kafka.error_code(header, refusal.why.into()))
        }
        (PendingReplicaChange::Elect(partial), Reply::ElectLeaders(Ok(results))) => {
            let results = results.into_iter().map(|(_, result)| result).collect();
            header.answer(&elected(partial.fill(kafka, header, results, |_, _, ()| {})))
        }
        (PendingReplicaChange::ElectAll(mut topics), Reply::ElectLeaders(Ok(results))) => {
            let (mut partial, mut asked, mut known) = (PartialResponse::new(), Vec::new(), Vec::new());
            let changed: BTreeSet<&str> =
                results.iter().map(|(partition, _)| &*partition.topic).collect_tree();
            topics.retain(|topic| !changed.contains(&**topic));
            topics.iter().for_each(|topic| partial.push_resolved(ReplicaChangeResult::heading(topic)));
            for (partition, result) in results {
                let index = i32::try_from(partition.index.0).unwrap_or(i32::MAX);
                let of =
                    ReplicaChangeResult { topic: partition.topic, index, ..ReplicaChangeResult::default() };
                partial.put(kafka, header, of, Ok(()), &mut asked);
                known.push(result);
            }
            header.answer(&elected(partial.fill(kafka, header, known, |_, _, ()| {})))
        }
        _ => unreachable!("the reply is that of the request's name"),
    }
}

pub(super) fn list(
    kafka: &Kafka,
    image: &Image,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<ResponseParts, DecodeError> {
    let request: ListPartitionReassignmentsRequest = header.body(r)?;
    let brokers = Brokers { image, local_node: kafka.config.node };
    let mut topics = Vec::new();
    let mut add = |topic: &Topic, indexes: &mut dyn Iterator<Item = PartitionIndex>| {
        let partitions: Vec<_> = indexes
            .filter_map(|index| Some((index, topic.partition(index)?)))
            .filter(|(_, state)| state.is_reassigned())
            .map(|(index, state)| ongoing(brokers, index, state))
            .collect();
        if !partitions.is_empty() {
            topics.push(OngoingTopicReassignment { name: topic.name.to_string(), partitions });
        }
    };
    match request.topics {
        Some(asked) => {
            for asked in asked {
                if let Some(topic) = image.topic(&asked.name) {
                    let indexes = asked.partition_indexes.iter();
                    let indexes = indexes.filter_map(|&index| u32::try_from(index).ok().map(PartitionIndex));
                    add(topic, &mut { indexes });
                }
            }
        }
        None => image
            .topics()
            .for_each(|topic| add(topic, &mut (0..).map(PartitionIndex).take(topic.partitions.len()))),
    }
    Ok(header.answer(&ListPartitionReassignmentsResponse {
        error_message: None,
        topics,
        ..ListPartitionReassignmentsResponse::default()
    }))
}

fn ongoing(
    brokers: Brokers<'_>,
    index: PartitionIndex,
    state: &PartitionState,
) -> OngoingPartitionReassignment {
    let of = |nodes: &[_]| nodes.iter().map(|&node| brokers.id(node)).collect();
    OngoingPartitionReassignment {
        partition_index: i32::try_from(index.0).unwrap_or(i32::MAX),
        replicas: of(&state.replicas),
        adding_replicas: of(&state.adding),
        removing_replicas: of(&state.removing),
    }
}

/// Returns the response to an ElectLeaders request that is refused as a whole.
fn election_error_response(header: &RequestContext, error_code: i16) -> ResponseParts {
    header.answer(&ElectLeadersResponse { error_code, ..ElectLeadersResponse::default() })
}
