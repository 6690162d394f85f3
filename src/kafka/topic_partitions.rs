//! DescribeTopicPartitions (KIP-966): a paginated list of partitions and their eligible leader replicas.
//!
//! Only admin clients use this API. A node can be configured to show each of its shards as a separate broker. This API
//! still names the node by one fixed broker id, that of shard 0. Every node therefore gives the same answer, and a tool
//! that reassigns replicas reads back the ids that it sent.
//!
//! This module is pure and runs on the shard core that has the client's connection.

use std::collections::BTreeSet;

use highwater_metadata::collect::Collect as _;
use highwater_metadata::image::{Image, PartitionState};
use highwater_metadata::slots::is_internal;
use highwater_metadata::topic_name;

use super::errors::ErrorCode;
use super::messages::topic_partitions::{
    Cursor, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse,
    DescribeTopicPartitionsResponsePartition as Partition, DescribeTopicPartitionsResponseTopic as Topic,
};
use super::request::{Kafka, RequestContext, ResponseParts};
use super::route::Brokers;
use super::security::{Operation, Resource};
use super::wire::{DecodeError, Reader};

/// Maximum number of partitions in one response, as in Kafka.
const PAGE_PARTITIONS_MAX: i32 = 2000;

pub(super) fn describe(
    kafka: &mut Kafka,
    image: &Image,
    header: &RequestContext,
    r: &mut Reader<'_>,
) -> Result<ResponseParts, DecodeError> {
    let request: DescribeTopicPartitionsRequest = header.body(r)?;
    let brokers = Brokers { image, local_node: kafka.config.node };
    let named: BTreeSet<&str> = request.topics.iter().map(|topic| topic.name.as_str()).collect_tree();
    let mut response = DescribeTopicPartitionsResponse::default();
    let bare = |kafka: &mut Kafka, name: &str, code: ErrorCode| {
        kafka.stats.error(header.api, code);
        Topic { error_code: code.wire(), name: Some(name.to_owned()), ..Topic::default() }
    };
    let (first_topic, first_index) =
        request.cursor.as_ref().map_or(("", 0), |at| (&at.topic_name, at.partition_index));
    if first_index < 0 || !(request.cursor.is_none() || named.is_empty() || named.contains(first_topic)) {
        response.topics = named.iter().map(|name| bare(kafka, name, ErrorCode::InvalidRequest)).collect();
        return Ok(header.answer(&response));
    }
    let all = image.topics().take_while(|_| named.is_empty()).map(|topic| &*topic.name);
    let mut room = request.response_partition_limit.clamp(1, PAGE_PARTITIONS_MAX).unsigned_abs() as usize;
    for name in all.chain(named.iter().copied()).skip_while(|&name| name < first_topic) {
        if named.is_empty() && !kafka.allows(image, header, Operation::Describe, Resource::Topic(name)) {
            continue;
        }
        if let Err(denied) = kafka.authorize(image, header, Operation::Describe, Resource::Topic(name)) {
            response.topics.push(bare(kafka, name, denied.into()));
            continue;
        }
        let cursor = |partition_index| Box::new(Cursor { topic_name: name.to_owned(), partition_index });
        if room == 0 {
            response.next_cursor = Some(cursor(0));
            break;
        }
        let topic_authorized_operations = kafka.operations(image, header, Resource::Topic(name));
        let Some(topic) = image.topic(name) else {
            let code = if topic_name::check(name).is_ok() {
                ErrorCode::UnknownTopicOrPartition
            } else {
                ErrorCode::InvalidTopic
            };
            response.topics.push(Topic { topic_authorized_operations, ..bare(kafka, name, code) });
            continue;
        };
        let mut left =
            (0..).zip(&topic.partitions).skip_while(|&(index, _)| name == first_topic && index < first_index);
        let partitions: Vec<_> =
            left.by_ref().take(room).map(|(index, state)| partition(brokers, index, state)).collect();
        room -= partitions.len();
        response.topics.push(Topic {
            topic_id: topic.id,
            is_internal: is_internal(name),
            partitions,
            topic_authorized_operations,
            ..bare(kafka, name, ErrorCode::None)
        });
        if let Some((index, _)) = left.next() {
            response.next_cursor = Some(cursor(index));
            break;
        }
    }
    Ok(header.answer(&response))
}

fn partition(brokers: Brokers<'_>, partition_index: i32, state: &PartitionState) -> Partition {
    let id = |node: &_| brokers.id(*node);
    Partition {
        error_code: ErrorCode::None.wire(),
        partition_index,
        leader_id: brokers.leader(state).as_ref().map_or(-1, id),
        leader_epoch: state.leader_epoch.wire(),
        replica_nodes: state.replicas.iter().map(id).collect(),
        isr_nodes: state.isr.iter().map(id).collect(),
        eligible_leader_replicas: Some(state.elr.iter().map(id).collect()),
        last_known_elr: Some(state.last_leader.iter().map(id).collect()),
        offline_replicas: state.replicas.iter().filter(|&&node| !brokers.serves(node)).map(id).collect(),
    }
}
