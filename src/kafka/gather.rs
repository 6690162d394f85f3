//! Scatter-gather for requests that need one shard operation per partition. A request is answered once all of its
//! operations have completed.
//!
//! This module is pure and runs on the shard core that has the client's connection. The APIs that implement [`Gather`]
//! define the operations and the responses.

use std::fmt::Debug;

use bytes::Bytes;
use highwater_shards::front::Cx;
use highwater_shards::ids::LeaderEpoch;
use highwater_shards::mail::{Answer, Op};

use super::api::Call;
use super::errors::ErrorCode;
use super::leaders::RefusedPartition;
use super::request::{Kafka, RequestContext, RequestStep};
use super::route::{TopicKey, route_read};
use super::security::{Operation, Resource};
use super::wire::{DecodeError, Reader};
use highwater_metadata::image::{Image, Topic};

/// An API whose requests are answered partition by partition.
pub(super) trait Gather: Call {
    /// The ACL operation that the client needs on each topic.
    const OPERATION: Operation;
    /// The request's entry for one partition.
    type Question;
    /// The response for one partition.
    type Item: Debug;

    /// Whether in-sync followers serve this API, in addition to leaders.
    const FROM_FOLLOWERS: bool = false;

    /// Refuses a request whose response would be disproportionately large.
    fn check_size(&self, _: &Reader<'_>) -> Result<(), DecodeError> {
        Ok(())
    }

    /// Takes the partition entries out of the request, grouped by topic name.
    fn take_topics(&mut self) -> impl Iterator<Item = (String, Vec<Self::Question>)>;

    fn index(asked: &Self::Question) -> i32;

    /// Returns the leader epoch that the client knows, if this API carries one.
    fn current_epoch(_: &Self::Question) -> Option<LeaderEpoch> {
        None
    }

    /// Whether the partition entry is valid in this version of the API.
    fn is_supported(_: &Self::Question, _version: i16) -> bool {
        true
    }

    /// Translates one partition of the request (`asked`) into the operation to send to the partition's shard. Returns
    /// `None` if the partition can be answered without its shard.
    fn shard_op(&self, at: GatherContext<'_>, asked: &Self::Question) -> Result<Option<Op>, ErrorCode>;

    /// Returns the response for one partition, with only its index filled in.
    fn item(index: i32) -> Self::Item;

    fn error_code(item: &mut Self::Item) -> &mut i16;

    /// Copies the result of a shard's operation into the Kafka response. `answer` is the result, and `item` is the part
    /// of the response that describes the partition.
    fn fill(item: &mut Self::Item, header: &RequestContext, answer: Answer) -> Result<(), ErrorCode>;

    fn response(topics: impl Iterator<Item = (String, Vec<Self::Item>)>) -> Self::Response;
}

/// The context that [`Gather::shard_op`] gets for each partition of a request: the topic, the request header and the
/// node's state.
#[derive(Clone, Copy)]
pub(super) struct GatherContext<'a> {
    pub kafka: &'a Kafka,
    pub image: &'a Image,
    pub header: &'a RequestContext,
    pub topic: &'a Topic,
}

/// A request that waits for the replies of shards, with the response so far.
#[derive(Debug)]
pub(super) struct PendingGather<G: Gather> {
    /// The request's topics in order, as `(name, partition count)`. The counts split the flat list of partition
    /// responses into topics.
    topics: Vec<(String, usize)>,
    /// The responses for all partitions, in the order of the request.
    item: Vec<G::Item>,
    /// Number of partitions whose shards have not replied yet.
    waiting: usize,
}

impl<G: Gather> PendingGather<G> {
    pub fn start(
        kafka: &mut Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        r: &mut Reader<'_>,
    ) -> Result<RequestStep<Self>, DecodeError> {
        let mut request: G = header.body(r)?;
        request.check_size(r)?;
        let mut gathering = Self { topics: Vec::new(), item: Vec::new(), waiting: 0 };
        let topics: Vec<_> = request.take_topics().collect();
        if header.may_postpone && topics.iter().any(|topic| Self::is_early(kafka, cx.view, header, topic)) {
            return Ok(RequestStep::Postpone);
        }
        for (name, partitions) in topics {
            gathering.topics.push((name, partitions.len()));
            gathering.item.reserve(partitions.len());
            for asked in partitions {
                let mut item = G::item(G::index(&asked));
                if let Err(code) = gathering.ask(kafka, cx, header, &request, &asked) {
                    *G::error_code(&mut item) = kafka.error_code(header, code);
                }
                gathering.item.push(item);
            }
        }
        Ok(if gathering.waiting == 0 {
            RequestStep::Answer(header.answer(&gathering.finish()))
        } else {
            RequestStep::Wait(gathering)
        })
    }

    /// Whether this node is about to lead one of the topic's partitions that the request names.
    fn is_early(
        kafka: &Kafka,
        image: &Image,
        header: &RequestContext,
        (name, partitions): &(String, Vec<G::Question>),
    ) -> bool {
        let Some(topic) = image.topic(name).map(|topic| TopicKey::Id(topic.id)) else { return false };
        let is_arriving = |asked| {
            RefusedPartition { topic: &topic, index: G::index(asked), code: ErrorCode::NotLeaderOrFollower }
                .is_arriving(image, kafka.config.node, G::current_epoch(asked))
        };
        partitions.iter().any(is_arriving) && kafka.allows(image, header, G::OPERATION, Resource::Topic(name))
    }

    /// Submits the operation for one partition of the request to the shard that owns the partition.
    ///
    /// The caller must already have pushed the partition's topic onto `self.topics`, as the last element.
    fn ask(
        &mut self,
        kafka: &Kafka,
        cx: &mut Cx<'_, Kafka>,
        header: &RequestContext,
        request: &G,
        asked: &G::Question,
    ) -> Result<(), ErrorCode> {
        let image: &Image = cx.view;
        let (name, _) = self.topics.last().expect("the caller has put the topic there");
        kafka.authorize(image, header, G::OPERATION, Resource::Topic(name))?;
        if !G::is_supported(asked, header.v.number) {
            return Err(ErrorCode::UnsupportedVersion);
        }
        let topic = image.topic(name).ok_or(ErrorCode::UnknownTopicOrPartition)?;
        let ((shard, partition), leads) = route_read(image, kafka.config.node, topic, G::index(asked))?;
        if !(leads || G::FROM_FOLLOWERS) {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        if let Some(op) = request.shard_op(GatherContext { kafka, image, header, topic }, asked)? {
            cx.submit(shard, partition, header.token(self.item.len()), op);
            self.waiting += 1;
        }
        Ok(())
    }

    /// Records a shard's reply. `part` is the partition's position in the request. Returns the complete response after
    /// the last reply.
    pub fn on_answer(
        &mut self,
        kafka: &mut Kafka,
        header: &RequestContext,
        part: usize,
        answer: Answer,
    ) -> Option<Vec<Bytes>> {
        let item = &mut self.item[part];
        if let Err(code) = G::fill(item, header, answer) {
            *G::error_code(item) = kafka.error_code(header, code);
        }
        self.waiting -= 1;
        (self.waiting == 0).then(|| header.answer(&self.finish()))
    }

    fn finish(&mut self) -> G::Response {
        let mut item = std::mem::take(&mut self.item).into_iter();
        let topics = std::mem::take(&mut self.topics).into_iter();
        G::response(topics.map(|(name, count)| (name, item.by_ref().take(count).collect())))
    }
}
