//! Tells the calls of queues and services from records. They take the place of a partition's records in a Produce request.

use bytes::Bytes;
use highwater_metadata::image::{Image, Topic};
use highwater_queues::wire::QueueCall;
use highwater_shards::ids::{PartitionId, ShardId};
use highwater_shards::mail::Op;

use super::errors::ErrorCode;
use super::request::{Kafka, RequestContext};
use super::route::TopicKey;
use super::security::Operation;
use super::{services, shares};

/// Where a call goes, or why it is refused.
type Admission = Result<((ShardId, PartitionId), Op), ErrorCode>;

/// Admits the calls to one topic of a request.
pub(super) struct Calls<'a> {
    kafka: &'a Kafka,
    image: &'a Image,
    header: &'a RequestContext,
    key: &'a TopicKey,
    topic: Result<&'a Topic, ErrorCode>,
    /// The topic, if it is the log of a service. Such a topic takes no records.
    service: Option<&'a Topic>,
}

impl<'a> Calls<'a> {
    pub fn new(
        kafka: &'a Kafka,
        image: &'a Image,
        header: &'a RequestContext,
        key: &'a TopicKey,
        topic: Result<&'a Topic, ErrorCode>,
    ) -> Self {
        Self { kafka, image, header, key, topic, service: services::log_of(topic) }
    }

    /// Returns `None` if what has come for the partition is no call.
    pub fn admit(&self, index: i32, bytes: Option<&Bytes>) -> Option<Admission> {
        let Self { kafka, image, header, .. } = *self;
        if let Some(call) = bytes.filter(|bytes| QueueCall::is_one(bytes)) {
            let topic = kafka.authorize_found(image, header, Operation::Read, self.key, self.topic);
            return Some(
                topic.and_then(|topic| shares::admit(kafka, image, header, (topic, index), call.clone())),
            );
        }
        Some(services::admit(
            kafka,
            image,
            header,
            (self.service?, index),
            bytes.cloned().unwrap_or_default(),
        ))
    }
}
