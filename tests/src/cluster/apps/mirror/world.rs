//! What the tasks of a mirror see: their cluster, and a source that is slow, goes away, and damages batches.

use std::any::Any;
use std::cell::RefCell;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use highwater::kafka::api::{ApiKey, Call};
use highwater::kafka::messages::fetch::{
    AbortedTransaction, FetchRequest, FetchResponse, FetchableTopicResponse, PartitionData,
};
use highwater::kafka::messages::groups::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetFetchRequest, OffsetFetchResponse,
    OffsetFetchResponseGroup, OffsetFetchResponsePartitions, OffsetFetchResponseTopics,
};
use highwater::kafka::messages::offsets::{
    ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse, ListOffsetsTopicResponse,
};
use highwater::metadata::groups::request::{
    Caller, CommitOffsets, Committed, FetchOffsets, GroupReply, GroupRequest,
};
use highwater::metadata::image::Image;
use highwater::metadata::mirrors::{CopyNote, MirrorChange};
use highwater::metadata::request::{MirrorRequest, Reply, Request};
use highwater_mirror::{CallError, Called, Peer, Result, World};
use highwater_shards::batch::HEADER_BYTES;
use highwater_shards::ids::{LeaderEpoch, Offset, PartitionId};
use highwater_shards::mail::{Answer, Locate, Op};
use highwater_shards::time::Instant;

use super::brokers::Broker;
use super::source::{EVENTS, SourceModel, TABLE};
use crate::cluster::apps::env::{MS, TaskEnv};
use crate::cluster::apps::topics::read;
use crate::net::{index_of, node_id};

pub struct MirrorWorld {
    pub env: Rc<TaskEnv>,
    pub source: Rc<RefCell<SourceModel>>,
    pub node: usize,
}

fn typed<T: 'static>(request: &dyn Any) -> &T {
    request.downcast_ref().expect("it is the request of its API")
}

/// Commits an offset in the first partition of [`EVENTS`], as a tool does.
pub async fn commit(env: &TaskEnv, node: usize, group: &str, offset: Committed) -> Result<()> {
    let caller = Caller { group: group.into(), generation: -1, ..Default::default() };
    let commit =
        CommitOffsets { caller, topics: vec![(EVENTS.into(), vec![(0, offset)])], ..Default::default() };
    // The Kafka front checks this.
    env.image_of(node).topic(EVENTS).ok_or("the coordinator does not know the topic")?;
    match env.request(node, Request::Group(GroupRequest::CommitOffsets(commit))).await {
        Some(Reply::Group(GroupReply::CommitOffsets(Ok(())))) => Ok(()),
        other => Err(format!("a commit is answered with {other:?}")),
    }
}

/// Returns a group's offset in the first partition of [`EVENTS`].
pub async fn fetch_offset(env: &TaskEnv, node: usize, group: &str) -> Result<Option<Committed>> {
    let request = GroupRequest::FetchOffsets(FetchOffsets { group: group.into(), ..Default::default() });
    match env.request(node, Request::Group(request)).await {
        Some(Reply::Group(GroupReply::FetchOffsets(Ok(topics)))) => {
            Ok(topics.first().and_then(|(_, partitions)| partitions[0].1.clone()))
        }
        _ => Err(format!("the offset of {group} cannot be fetched")),
    }
}

impl MirrorWorld {
    async fn travel(&self) -> Result<()> {
        self.env.rest(1..if self.env.strikes(15) { 700 } else { 4 }).await;
        if self.source.borrow().is_away || self.env.strikes(5) {
            Err("the source is away".into())
        } else {
            Ok(())
        }
    }

    async fn ask_source(&self, id: u64, api: ApiKey, request: &dyn Any) -> Result<Box<dyn Any>> {
        self.travel().await?;
        let answer: Box<dyn Any> = if api == ApiKey::Fetch {
            if self.source.borrow().is_stalled {
                return Err("the source serves no fetches".into());
            }
            Box::new(self.fetch(id, typed(request)).await)
        } else {
            let broker = Broker { source: &self.source.borrow(), id };
            match api {
                ApiKey::Metadata => Box::new(broker.metadata(typed(request))),
                ApiKey::DescribeConfigs => Box::new(broker.describe_configs(typed(request))),
                ApiKey::ListOffsets => Box::new(broker.list_offsets(typed(request))),
                ApiKey::OffsetForLeaderEpoch => Box::new(broker.epoch_ends(typed(request))),
                ApiKey::ListGroups => Box::new(broker.list_groups(typed(request))),
                ApiKey::DescribeGroups => Box::new(broker.describe_groups(typed(request))),
                ApiKey::OffsetFetch => Box::new(broker.fetch_offsets(typed(request))),
                other => panic!("a mirror only reads its source, and has sent it {other:?}"),
            }
        };
        self.travel().await.map(|()| answer)
    }

    async fn fetch(&self, id: u64, request: &FetchRequest) -> FetchResponse {
        let until = self.env.now() + MS * request.max_wait_ms as u32;
        loop {
            let mut answer = Broker { source: &self.source.borrow(), id }.fetch(request);
            let mut is_due = self.env.now() >= until;
            for data in answer.responses.iter_mut().flat_map(|topic| &mut topic.partitions) {
                is_due |= data.records.as_ref().is_none_or(|records| !records.is_empty());
                if let Some(records) =
                    data.records.as_mut().filter(|all| all.len() > HEADER_BYTES && self.env.strikes(15))
                {
                    let mut damaged = records.to_vec();
                    damaged[HEADER_BYTES - 1 - self.env.below(40) as usize] ^= 1;
                    *records = damaged.into();
                }
            }
            if is_due {
                let has_begun = answer.responses.iter().any(|of| &*of.topic == TABLE);
                let starts = has_begun && std::mem::take(&mut self.source.borrow_mut().is_cleaner_late);
                if starts || self.env.chance(50) {
                    self.source.borrow_mut().clean(&self.env, self.env.wall_ms());
                }
                return answer;
            }
            self.env.rest(5..50).await;
        }
    }

    async fn fetch_copy(&self, node: usize, request: &FetchRequest) -> Result<FetchResponse> {
        let (topic, asked) = (&request.topics[0].topic, &request.topics[0].partitions[0]);
        let mut op = read(Offset(asked.fetch_offset.cast_unsigned()), request.max_bytes.cast_unsigned());
        if let Op::Read { current_epoch, .. } = &mut op {
            *current_epoch = LeaderEpoch::from_wire(asked.current_leader_epoch);
        }
        let op = if request.isolation_level == 1 { Op::Committed(Box::new(op)) } else { op };
        let id = self.env.partitions(topic)[asked.partition as usize];
        let answer = self.env.send(Some(self.node), (node, id), op).await;
        let Answer::Read(Ok(out)) = answer else {
            return Err(format!("a read of {topic} is answered with {answer:?}"));
        };
        let aborted = out.aborted.iter().map(|of| AbortedTransaction {
            producer_id: of.producer.0.cast_signed(),
            first_offset: of.first.wire(),
        });
        let partitions = vec![PartitionData {
            high_watermark: out.high_watermark.wire(),
            last_stable_offset: out.first_unstable.unwrap_or(out.high_watermark).wire(),
            aborted_transactions: Some(aborted.collect()),
            records: Some(out.records.concat().into()),
            ..Default::default()
        }];
        Ok(FetchResponse {
            responses: vec![FetchableTopicResponse { partitions, ..Default::default() }],
            ..Default::default()
        })
    }

    async fn ask_node(&self, node: usize, request: &dyn Any) -> Result<Box<dyn Any>> {
        let env = &self.env;
        if let Some(OffsetCommitRequest { group_id, topics, .. }) = request.downcast_ref() {
            let only = &topics[0].partitions[0];
            let (offset, leader_epoch) = (only.committed_offset, only.committed_leader_epoch);
            // A commit of an earlier round may arrive in the midst of a promotion.
            env.rest(0..if env.chance(150) { 300 } else { 2 }).await;
            let metadata = only.committed_metadata.clone().unwrap_or_default();
            commit(env, node, group_id, Committed { offset, leader_epoch, metadata }).await?;
            return Ok(Box::new(OffsetCommitResponse::default()));
        }
        if let Some(OffsetFetchRequest { groups, .. }) = request.downcast_ref() {
            let mut answer = OffsetFetchResponse::default();
            for group_id in groups.iter().map(|group| group.group_id.clone()) {
                let committed_offset =
                    fetch_offset(env, node, &group_id).await?.map_or(-1, |found| found.offset);
                let partitions =
                    vec![OffsetFetchResponsePartitions { committed_offset, ..Default::default() }];
                let topics = vec![OffsetFetchResponseTopics { name: EVENTS.into(), partitions }];
                answer.groups.push(OffsetFetchResponseGroup { group_id, topics, error_code: 0 });
            }
            return Ok(Box::new(answer));
        }
        if let Some(request) = request.downcast_ref() {
            return Ok(Box::new(self.fetch_copy(node, request).await?));
        }
        let (mut answer, request) = (ListOffsetsResponse::default(), typed::<ListOffsetsRequest>(request));
        for topic in &request.topics {
            let mut partitions = Vec::new();
            for asked in &topic.partitions {
                let at = if asked.timestamp == -2 { Locate::Earliest } else { Locate::Latest };
                let (op, partition_index) = (
                    Op::Locate { current_epoch: LeaderEpoch::from_wire(asked.current_leader_epoch), at },
                    asked.partition_index,
                );
                let op = if request.isolation_level == 1 { Op::Committed(Box::new(op)) } else { op };
                let id = env.partitions(&topic.name)[partition_index as usize];
                if let Answer::Located(Ok(Some(found))) = env.send(Some(self.node), (node, id), op).await {
                    partitions.push(ListOffsetsPartitionResponse {
                        partition_index,
                        offset: found.offset.wire(),
                        ..Default::default()
                    });
                }
            }
            answer.topics.push(ListOffsetsTopicResponse { name: topic.name.clone(), partitions });
        }
        Ok(Box::new(answer))
    }
}

impl World for MirrorWorld {
    fn now(&self) -> Instant {
        self.env.now()
    }

    fn wall_ms(&self) -> i64 {
        self.env.wall_ms()
    }

    fn spawn(&self, task: LocalBoxFuture<'static, ()>) {
        self.env.spawn(Some(self.node), task);
    }

    async fn sleep(&self, time: Duration) {
        self.env.sleep(time).await;
    }

    async fn call<C>(&self, peer: &Peer, _: RangeInclusive<i16>, request: C) -> Called<C::Response>
    where
        C: Call<Response: Send> + Send + 'static,
    {
        let answer = match peer {
            Peer::Node(node) => Box::pin(self.ask_node(index_of(*node), &request)).await,
            Peer::Source { address, .. } => {
                let id =
                    address.as_ref().map_or(0, |address| address[1..].parse().expect("it has only a port"));
                Box::pin(self.ask_source(id, C::API, &request)).await
            }
        };
        Ok(*answer.map_err(CallError::Failed)?.downcast().expect("it is the answer to this request"))
    }

    fn image(&self) -> Arc<Image> {
        self.env.image_of(self.node)
    }

    async fn request(&self, mut request: Request) -> Option<Reply> {
        // The faults are within what the other topics of applications survive.
        if let Request::Mirror(request) = &mut request
            && let MirrorRequest::Create(topic, _) = &mut **request
        {
            topic.config.push(("min.insync.replicas".into(), Some("2".into())));
        }
        self.env.tell(|| format!("the mirror of node {} asks for {request:?}", node_id(self.node)));
        let image = self.env.image();
        let has_gap = matches!(&request, Request::Mirror(request)
            if matches!(**request, MirrorRequest::Change(MirrorChange::Note(id, _, CopyNote::Floor(floor)))
                if floor > image.mirrors.partition(id).floor && image.mirrors.partition(id).source_epoch.is_some()));
        let reply = self.env.request(self.node, request).await;
        // No other topic is trimmed.
        self.source.borrow_mut().topic(EVENTS).has_gap |=
            has_gap && matches!(reply, Some(Reply::Store(Ok(()))));
        reply
    }

    async fn run(&self, partition: PartitionId, op: Op) -> Answer {
        self.env.send(Some(self.node), (self.node, partition), op).await
    }
}
