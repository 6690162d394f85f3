//! A node and a source of one topic, in orders of events that the simulator rarely reaches.

use std::any::Any;
use std::task::Poll;

use futures_util::FutureExt;
use highwater_kafka::api::ApiKey;
use highwater_kafka::messages::cluster::{
    DescribeConfigsResourceResult, DescribeConfigsResponse, DescribeConfigsResult,
};
use highwater_kafka::messages::fetch::{FetchRequest, FetchResponse, FetchableTopicResponse, PartitionData};
use highwater_kafka::messages::metadata::{
    MetadataResponse, MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use highwater_kafka::messages::offsets::{
    ListOffsetsPartitionResponse, ListOffsetsResponse, ListOffsetsTopicResponse,
};
use highwater_metadata::image::{PartitionState, Topic};
use highwater_metadata::mirrors::{CopyState, MirrorSpec, TopicCopy};
use highwater_shards::batch::{Attributes, BatchWriter};
use highwater_shards::ids::{LeaderEpoch, Offset, PartitionIndex, TopicId};
use highwater_shards::mail::Appended;
use highwater_shards::mail::copy::CopyPhase;

use super::*;
use crate::follower::{Follower, Stage};
use crate::source::Source;
use crate::throttle::Throttle;

const OLD: TopicId = TopicId(1);
const NEW: TopicId = TopicId(2);

const COPY: TopicId = TopicId(9);
const PARTITION: PartitionId = PartitionId { topic: COPY, index: PartitionIndex(0) };
const RECORDS: i64 = 3;

type Setting = (&'static str, &'static str);

const COMPACT: Setting = ("cleanup.policy", "compact");

/// The source has one topic, `t`, and serves one record for each fetch.
struct OneTopic {
    source_id: Cell<TopicId>,
    /// It replaces the setting `cleanup.policy=compact` with the first fetch.
    later_setting: Cell<Setting>,
    calls: RefCell<Vec<ApiKey>>,
    image: Arc<Image>,
    requests: RefCell<Vec<MirrorRequest>>,
    /// They run only if a test polls them.
    tasks: RefCell<Vec<LocalBoxFuture<'static, ()>>>,
}

impl World for OneTopic {
    async fn call<C: Call + 'static>(
        &self,
        _: &Peer,
        _: RangeInclusive<i16>,
        call: C,
    ) -> Called<C::Response> {
        self.calls.borrow_mut().push(C::API);
        let (key, value) =
            if self.calls.borrow().contains(&ApiKey::Fetch) { self.later_setting.get() } else { COMPACT };
        let answer: Box<dyn Any> = match C::API {
            ApiKey::Fetch => Box::new(fetch((&call as &dyn Any).downcast_ref().unwrap()).await),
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
                        name: key.into(),
                        value: Some(value.into()),
                        ..Default::default()
                    }],
                    ..Default::default()
                }],
                ..Default::default()
            }),
            ApiKey::ListOffsets => Box::new(ListOffsetsResponse {
                topics: vec![ListOffsetsTopicResponse {
                    name: "t".into(),
                    partitions: vec![ListOffsetsPartitionResponse { offset: RECORDS, ..Default::default() }],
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
        Instant::ZERO
    }

    fn wall_ms(&self) -> i64 {
        0
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        self.tasks.borrow_mut().push(task);
    }

    /// Lasts until the task is polled again.
    async fn sleep(&self, _: Duration) {
        let mut polls = [Poll::Pending, Poll::Ready(())].into_iter();
        std::future::poll_fn(|_| polls.next().unwrap()).await
    }

    async fn run(&self, _: PartitionId, _: Op) -> Answer {
        let (base_offset, log_start, throttle, log_append_ms) = Default::default();
        Answer::Appended(Ok(Appended { base_offset, log_start, throttle, log_append_ms }))
    }
}

async fn fetch(request: &FetchRequest) -> FetchResponse {
    let offset = request.topics[0].partitions[0].fetch_offset;
    if offset == RECORDS {
        std::future::pending::<()>().await;
    }
    let mut writer = BatchWriter::default();
    writer.push(0, Some(b"key"), Some(b"value"), &[]);
    let mut records = writer.finish(Attributes::default(), None).to_vec();
    records[..8].copy_from_slice(&offset.to_be_bytes());
    // Without a leader epoch, an append waits for no note in the metadata.
    records[12..16].fill(0xff);
    let partitions = vec![PartitionData {
        high_watermark: RECORDS,
        log_start_offset: 0,
        records: Some(records.into()),
        ..Default::default()
    }];
    FetchResponse {
        responses: vec![FetchableTopicResponse { topic: "t".into(), partitions, ..Default::default() }],
        ..Default::default()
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
    node_with_policy(copy, source_id, "delete")
}

fn node_with_policy(
    copy: Option<TopicCopy>,
    source_id: TopicId,
    policy: &str,
) -> (Rc<Node<OneTopic>>, Source) {
    let mut image = Image::default();
    if let Some(copy) = copy {
        let partitions = [PartitionState::default()].into_iter().collect();
        let config = Arc::new([("cleanup.policy".into(), policy.into())].into());
        image.put_topic(Topic { id: COPY, name: "t".into(), partitions, config });
        image.mirrors.topics.insert(COPY, copy);
    }
    let (later_setting, (calls, requests, tasks)) = (COMPACT.into(), Default::default());
    let world =
        OneTopic { source_id: OLD.into(), later_setting, calls, image: image.into(), requests, tasks };
    let source = Source::new("old", None);
    done(source.refresh(&world)).unwrap();
    world.source_id.set(source_id);
    let settings = Settings { node: NodeId(1), memory_bytes: 1 << 20, batch_bytes_max: 0, interval: TICK };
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

/// Lets a copy with `policy` fetch all that it takes.
fn fetch_all(policy: &str, later_setting: Setting) -> (Rc<Node<OneTopic>>, Rc<Follower<OneTopic>>) {
    let (node, source) = node_with_policy(Some(copy(OLD, CopyState::Copying)), OLD, policy);
    node.world.later_setting.set(later_setting);
    node.fetchers.set(1);
    let place = source.layout().place(&"t".into(), PARTITION.index).unwrap();
    let role = (LeaderEpoch(100), CopyPhase::Copying);
    let follower = Follower::new(&node, &Rc::new(source), &place.topic, PARTITION, role, false);
    {
        let state = &mut *follower.state.borrow_mut();
        (state.place, state.stage, state.audit.is_noted) = (Some(place.clone()), Stage::Fetching, true);
    }
    let followers = RefCell::new([(PARTITION, Rc::clone(&follower))].into());
    fetcher::run(&node, &followers, &Throttle::default(), &place.leader).now_or_never();
    (node, follower)
}

/// Returns the end of what a copy fetches, and how often it has asked for settings.
fn follow(policy: &str, later_setting: Setting) -> (Offset, usize) {
    let (node, follower) = fetch_all(policy, later_setting);
    let end = follower.state.borrow().next;
    (end, node.world.calls.take().into_iter().filter(|api| *api == ApiKey::DescribeConfigs).count())
}

#[test]
fn a_compacted_copy_takes_no_record_that_its_source_would_keep() {
    for setting in [
        ("cleanup.policy", "delete"),
        ("cleanup.policy", "none"),
        ("min.compaction.lag.ms", "1"),
        ("delete.retention.ms", "86400001"),
    ] {
        assert_eq!(follow("compact", setting).0, Offset::ZERO, "{setting:?}");
    }
}

#[test]
fn a_backlog_costs_a_compacted_copy_one_request_and_another_copy_none() {
    let end = Offset::from_wire(RECORDS).unwrap();
    for setting in [("cleanup.policy", "compact,delete"), ("delete.retention.ms", "86400000")] {
        assert_eq!(follow("compact", setting), (end, 1), "{setting:?}");
    }
    assert_eq!(follow("delete", COMPACT), (end, 0));
}

#[test]
fn appends_may_be_answered_in_any_order() {
    let (node, follower) = fetch_all("delete", COMPACT);
    let mut appends = node.world.tasks.take();
    assert_eq!(appends.len(), RECORDS as usize);
    appends.reverse();
    for _ in 0..RECORDS {
        appends.retain_mut(|append| {
            let is_waiting = append.now_or_never().is_none();
            follower.check_invariants();
            is_waiting
        });
    }
    assert_eq!((follower.figures().lag, node.uncommitted_bytes.get()), (0, 0));
}
