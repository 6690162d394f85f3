//! Share groups (KIP-932). Members are the coordinator's, on a control core. Records are the business of each
//! partition's leader, which `fetch` calls without the control core.
//!
//! This module is pure and runs on the shard core that has the client's connection.

mod fetch;
mod members;
mod offsets;
mod sessions;

use std::net::SocketAddr;

use bytes::Bytes;
use highwater_metadata::image::{Image, Topic};
use highwater_metadata::request::Reply;
use highwater_queues::wire::{self, QueueCall, QueueRequest};
use highwater_shards::front::Cx;
use highwater_shards::ids::{ConnId, PartitionId, PartitionIndex, ShardId};
use highwater_shards::mail::{Answer, Op};

pub(super) use self::fetch::ShareFetch;
pub(super) use self::sessions::ShareSessions;
use super::api::ApiKey;
use super::errors::ErrorCode;
use super::request::{Kafka, RequestContext, RequestStep, ResponseParts};
use super::security::{Operation, Resource};
use super::wire::{DecodeError, Reader};

/// A decoded call takes several times this.
const CALL_BYTES_MAX: usize = 1 << 20;

/// A request that waits for the coordinator, the metadata log or leaders.
#[derive(Debug)]
pub(super) enum PendingShareRequest {
    Members(members::PendingShareMemberRequest),
    Describing(offsets::ShareOffsetsQuery),
    Changing(offsets::ShareOffsetsChange),
}

pub(super) fn start(
    kafka: &mut Kafka,
    cx: &mut Cx<'_, Kafka>,
    header: &RequestContext,
    r: &mut Reader<'_>,
    client: (SocketAddr, Option<&str>),
) -> Result<RequestStep<PendingShareRequest>, DecodeError> {
    Ok(match header.api {
        ApiKey::ShareGroupHeartbeat => {
            members::heartbeat(kafka, cx, header, header.body(r)?, client).map(PendingShareRequest::Members)
        }
        ApiKey::ShareGroupDescribe => {
            members::describe(kafka, cx, header, r)?.map(PendingShareRequest::Members)
        }
        ApiKey::DescribeShareGroupOffsets => {
            offsets::ShareOffsetsQuery::start(cx, header, r)?.map(PendingShareRequest::Describing)
        }
        _ => offsets::ShareOffsetsChange::start(kafka, cx, header, r)?.map(PendingShareRequest::Changing),
    })
}

impl PendingShareRequest {
    pub fn on_reply(
        self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        reply: Reply,
    ) -> RequestStep<Self> {
        match self {
            Self::Members(waiting) => waiting.on_reply(kafka, cx, header, reply).map(Self::Members),
            Self::Describing(waiting) => waiting.on_reply(kafka, cx, header, reply).map(Self::Describing),
            Self::Changing(waiting) => waiting.on_reply(kafka, cx, header, reply).map(Self::Changing),
        }
    }

    pub fn on_answer(
        &mut self,
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        part: usize,
        answer: Answer,
    ) -> Option<ResponseParts> {
        let Self::Describing(waiting) = self else { return None };
        waiting.on_answer(kafka, cx, header, part, answer)
    }

    pub fn on_timeout(&mut self, cx: &mut Cx<'_, Kafka>, header: &RequestContext) {
        if let Self::Describing(waiting) = self {
            waiting.ask(cx, header);
        }
    }
}

/// Returns the reply of a partition's queues, with its records. A call that has not reached them can be repeated.
fn replied(answer: &Answer) -> (wire::QueueReply, Bytes) {
    match answer {
        Answer::Called(Ok(bytes)) => wire::QueueReply::decode(bytes),
        _ => (wire::QueueReply::Again, Bytes::new()),
    }
}

/// Whether a client's call keeps to the limits of size and time that a remote worker has.
fn is_bounded(call: &QueueCall<'_>) -> bool {
    const TAKE_BYTES_MAX: u32 = 8 << 20;
    const WATCH_MS_MAX: u32 = 5000;
    match call.verb {
        QueueRequest::Take(want) => want.bytes <= TAKE_BYTES_MAX,
        QueueRequest::Watch(ms) => ms <= WATCH_MS_MAX,
        _ => matches!(
            call.verb,
            QueueRequest::Settle(_) | QueueRequest::Leave | QueueRequest::Describe | QueueRequest::Revive(_)
        ),
    }
}

/// Returns where a call goes that has come in a Produce request, if the sender, who may read the topic, may make it.
pub(super) fn admit(
    kafka: &Kafka,
    image: &Image,
    header: &RequestContext,
    (topic, index): (&Topic, i32),
    bytes: Bytes,
) -> Result<((ShardId, PartitionId), Op), ErrorCode> {
    let is_readable = header.v.flexible && bytes.len() <= CALL_BYTES_MAX;
    let call = is_readable.then(|| QueueCall::decode(&bytes)).flatten().ok_or(ErrorCode::InvalidRecord)?;
    kafka.authorize(image, header, Operation::Read, Resource::Group(call.group))?;
    if header.conn.listener() != ConnId::NODES && !is_bounded(&call) {
        return Err(ErrorCode::InvalidRecord);
    }
    let index = PartitionIndex(index.cast_unsigned());
    topic.partition(index).ok_or(ErrorCode::UnknownTopicOrPartition)?;
    let partition = topic.partition_id(index);
    Ok(((image.local_shard(partition).unwrap_or(header.shard), partition), Op::Call(bytes)))
}
