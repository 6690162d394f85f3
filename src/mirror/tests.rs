//! A source whose topic is made again while a node still has the old layout.

use std::any::Any;

use futures_util::FutureExt;
use highwater_kafka::api::ApiKey;
use highwater_kafka::messages::cluster::{
    DescribeConfigsResourceResult, DescribeConfigsResponse, DescribeConfigsResult,
};
use highwater_kafka::messages::metadata::{
    MetadataResponse, MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use highwater_kafka::messages::offsets::{
    ListOffsetsPartitionResponse, ListOffsetsResponse, ListOffsetsTopicResponse,
};
use highwater_metadata::image::{PartitionState, Topic};
use highwater_metadata::mirrors::{CopyState, MirrorSpec, TopicCopy};
use highwater_shards::ids::{LeaderEpoch, TopicId};

use super::*;
use crate::source::Source;

const OLD: TopicId = TopicId(1);
const NEW: TopicId = TopicId(2);

/// The source has one compacted topic, `t`, with one record.
struct OneTopic {
    source_id: Cell<TopicId>,
    image: Arc<Image>,
    requests: RefCell<Vec<MirrorRequest>>,
}

impl World for OneTopic {
    async fn call<C: Call + 'static>(&self, _: &Peer, _: RangeInclusive<i16>, _: C) -> Called<C::Response> {
        let answer: Box<dyn Any> = match C::API {
            ApiKey::Metadata => Box::new(MetadataResponse {
                brokers: vec![MetadataResponseBroker::default()],
                topics: vec![MetadataResponseTopic {
                    name: Some("t".into()),
                    topic_id: self.source_id.get(),
                    partitions: vec![MetadataResponsePartition { leader_epoch: 0, ..Default::default() }],
                    ..Default::default()
                }],
                ..Default::default()
            }),
            ApiKey::DescribeConfigs => Box::new(DescribeConfigsResponse {
                results: vec![DescribeConfigsResult {
                    resource_name: "t".into(),
                    configs: vec![DescribeConfigsResourceResult {
                        name: "cleanup.policy".into(),
                        value: Some("compact".into()),
                        ..Default::default()
                    }],
                    ..Default::default()
                }],
                ..Default::default()
            }),
            ApiKey::ListOffsets => Box::new(ListOffsetsResponse {
                topics: vec![ListOffsetsTopicResponse {
                    name: "t".into(),
                    partitions: vec![ListOffsetsPartitionResponse { offset: 1, ..Default::default() }],
                }],
                ..Default::default()
            }),
            other => unreachable!("{other:?}"),
        };
        Ok(*answer.downcast().unwrap())
    }

    fn image(&self) -> Arc<Image> {
        Arc::clone(&self.image)
    }

    async fn request(&self, request: Request) -> Option<Reply> {
        let Request::Mirror(request) = request else { unreachable!() };
        self.requests.borrow_mut().push(*request);
        Some(Reply::Store(Ok(())))
    }

    fn now(&self) -> Instant {
        unreachable!()
    }

    fn wall_ms(&self) -> i64 {
        unreachable!()
    }

    fn spawn(&self, _: LocalBoxFuture<'static, ()>) {
        unreachable!()
    }

    async fn sleep(&self, _: Duration) {
        unreachable!()
    }

    async fn run(&self, _: PartitionId, _: Op) -> Answer {
        unreachable!()
    }
}

fn done<T>(task: impl Future<Output = T>) -> T {
    task.now_or_never().unwrap()
}

fn spec() -> MirrorSpec {
    MirrorSpec { name: "old".into(), topics: vec!["*".into()], ..Default::default() }
}

fn copy(source_id: TopicId, state: CopyState) -> TopicCopy {
    TopicCopy { mirror: Some("old".into()), source_id, first_epoch: LeaderEpoch(100), state }
}

/// Returns a node with this copy, and a source that has told it of `OLD` and now has `source_id`.
fn node_with(copy: Option<TopicCopy>, source_id: TopicId) -> (Rc<Node<OneTopic>>, Source) {
    let (mut image, id) = (Image::default(), TopicId(9));
    if let Some(copy) = copy {
        let partitions = [PartitionState::default()].into_iter().collect();
        image.put_topic(Topic { id, name: "t".into(), partitions, config: Arc::default() });
        image.mirrors.topics.insert(id, copy);
    }
    let world = OneTopic { source_id: OLD.into(), image: image.into(), requests: RefCell::default() };
    let source = Source::new("old", None);
    done(source.refresh(&world)).unwrap();
    world.source_id.set(source_id);
    let settings = Settings { node: NodeId(1), memory_bytes: 0, batch_bytes_max: 0, interval: TICK };
    (Rc::clone(&NodeMirrors::new(world, settings).node), source)
}

#[test]
fn only_a_fresh_layout_speaks_against_a_copy() {
    for id in [OLD, NEW] {
        let (node, source) = node_with(None, NEW);
        let copy = copy(id, CopyState::Copying);
        let layout = done(history::layout_to_judge(&node.world, &source, "t", Some(&copy)));
        assert_eq!(layout.unwrap().topics["t"].id, id);
    }
}

#[test]
fn a_copy_never_gets_the_settings_of_another_topic_of_its_name() {
    for existing in [Some(copy(OLD, CopyState::Copying)), None] {
        for source_id in [OLD, NEW] {
            let (node, source) = node_with(existing.clone(), source_id);
            let outcome = done(topics::align(&node, &spec(), &source.layout(), &|_| true));
            let requests = node.world.requests.take();
            assert_eq!(requests.len(), usize::from(source_id == OLD), "{requests:?}");
            assert_eq!(outcome.is_ok(), source_id == OLD, "{outcome:?}");
        }
    }
}

#[test]
fn an_old_layout_strands_no_promoted_topic() {
    for source_id in [OLD, NEW] {
        let (node, source) = node_with(Some(copy(NEW, CopyState::Promoted)), source_id);
        done(topics::find_stranded(&node, &spec(), &source.layout())).unwrap();
        let requests = node.world.requests.take();
        assert_eq!(requests.len(), usize::from(source_id == OLD), "{requests:?}");
    }
}
