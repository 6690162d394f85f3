//! Admits what a Produce request brings for the topic of a service.
//!
//! A request to a service takes the place of a partition's records, and its response is a tagged field. So it is
//! pipelined, counted against quotas and moved between cores as records are.

use bytes::Bytes;
use highwater_metadata::image::{Image, Topic};
use highwater_metadata::services::{Access, Purpose};
use highwater_shards::ids::{ConnId, PartitionId, PartitionIndex, ShardId};
use highwater_shards::mail::Op;

use super::errors::ErrorCode;
use super::request::{Kafka, RequestContext};
use super::security::{Operation, Resource};

/// Returns the topic if it is the log of a service.
pub(super) fn log_of(topic: Result<&Topic, ErrorCode>) -> Option<&Topic> {
    topic.ok().filter(|topic| Purpose::of(topic) == Some(Purpose::Log))
}

/// Whether the topic holds snapshots, and the sender is not a node.
pub(super) fn is_closed(topic: &Topic, header: &RequestContext) -> bool {
    Purpose::of(topic) == Some(Purpose::Snapshots) && header.conn.listener() != ConnId::NODES
}

/// Returns where the request goes, if the sender may make it.
pub(super) fn admit(
    kafka: &Kafka,
    image: &Image,
    header: &RequestContext,
    (topic, index): (&Topic, i32),
    request: Bytes,
) -> Result<((ShardId, PartitionId), Op), ErrorCode> {
    let access = Access::of(&request).filter(|_| header.v.flexible);
    let operation = match access {
        Some(Access::Read | Access::ReadAnywhere) => Operation::Read,
        Some(Access::Describe) => Operation::Describe,
        Some(Access::Alter) => Operation::Alter,
        _ => Operation::Write,
    };
    kafka.authorize(image, header, operation, Resource::Topic(&topic.name))?;
    if access.is_none_or(|access| access == Access::Node && header.conn.listener() != ConnId::NODES) {
        return Err(ErrorCode::InvalidTopic);
    }
    let index = PartitionIndex(index.cast_unsigned());
    topic.partition(index).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let partition = topic.partition_id(index);
    let shard = image.local_shard(partition).ok_or(ErrorCode::NotLeaderOrFollower)?;
    Ok(((shard, partition), Op::Call(request)))
}
