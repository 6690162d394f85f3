//! Tests that drive sessions without sockets. Each test plays three roles: the client, the shards and the control core.

mod changes;
mod cut_off;
mod deletions;
mod fetch;
mod fetch_sessions;
mod frames;
mod groups;
mod hostile;
mod leaders;
mod login;
mod memory;
mod metadata;
mod model;
mod produce;
mod quotas;
mod racks;
mod refused_batches;
mod replicas;
mod rights;
mod shares;
mod transactions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::front::{Act, CloseReason, Cx, Front};
use highwater_shards::ids::{
    ConnId, LeaderEpoch, NodeId, Offset, PartitionEpoch, PartitionId, PartitionIndex, ShardId, TopicId,
};
use highwater_shards::mail::{Answer, Appended, Op, ReadOut, Token};
use highwater_shards::time::Instant;

use super::api::{ApiKey, Call, decode_response, request_frame};
use super::request::{Kafka, KafkaConfig};
use super::session::Session;
use highwater_metadata::image::{Endpoint, Image, NodeInfo, PartitionState, Topic};
use highwater_metadata::request::{Reply, Request};

/// An operation that a session submitted.
#[derive(Debug)]
pub struct Submitted {
    pub shard: ShardId,
    pub partition: PartitionId,
    pub token: Token,
    pub op: Op,
    /// Whether `op` was wrapped in [`Op::Committed`], which selects `read_committed` isolation.
    pub is_committed: bool,
}

/// One test connection: the client's end, the session, and the actions that the session has requested.
pub struct Client {
    pub kafka: Kafka,
    pub session: Session,
    pub view: Arc<Image>,
    pub now: Instant,
    /// Submitted operations that the test has not taken yet, oldest first.
    pub ops: Vec<Submitted>,
    pub asks: Vec<(Token, Request)>,
    pub timers: BTreeMap<Token, Instant>,
    /// The responses that the session has sent, each as a list of buffers.
    pub sent: Vec<Vec<Bytes>>,
    pub closed: Option<CloseReason>,
    pub frame_bytes_max: Option<u32>,
}

pub const TOPIC: TopicId = TopicId(0xabcd);
/// Number of partitions of the topic "events". Partition `p` is on shard `p % 2`. This node leads all partitions except
/// the last.
pub const PARTITIONS: u32 = 5;

pub fn image() -> Image {
    let mut image = Image::default();
    image.cluster_id = "test-cluster".into();
    image.controller = Some(NodeId(1));
    for id in 1..=2 {
        let client = Endpoint { host: format!("host-{id}"), port: 9092 };
        image.nodes.insert(NodeId(id), Arc::new(NodeInfo { id: NodeId(id), client, ..NodeInfo::default() }));
    }
    add_topic(&mut image, TOPIC, "events", PARTITIONS);
    image
}

pub fn add_topic(image: &mut Image, id: TopicId, name: &str, partitions: u32) {
    let leader = |p| if p == 4 { NodeId(2) } else { NodeId(1) };
    let state = |p| PartitionState {
        leader: Some(leader(p)),
        leader_epoch: LeaderEpoch(3),
        partition_epoch: PartitionEpoch(0),
        replicas: vec![leader(p)],
        isr: vec![leader(p)],
        ..PartitionState::default()
    };
    let partitions: imbl::Vector<_> = (0..partitions).map(state).collect();
    for p in (0..).take(partitions.len()).filter(|&p| leader(p) == NodeId(1)) {
        let id = PartitionId { topic: id, index: PartitionIndex(p) };
        image.put_local_shard(id, ShardId(u16::from(p % 2 == 1)));
    }
    image.put_topic(Topic { id, name: name.into(), partitions, config: Arc::default() });
}

impl Client {
    pub fn new() -> Self {
        Self::with(KafkaConfig::default())
    }

    pub fn with(config: KafkaConfig) -> Self {
        let mut kafka = Kafka::new(config);
        let view = Arc::new(image());
        let mut acts = Vec::new();
        let mut cx =
            Cx { now: Instant::ZERO, shard: ShardId(0), conn: ConnId(1), view: &view, acts: &mut acts };
        let session = kafka.open(&mut cx, "127.0.0.1:5000".parse().unwrap());
        let mut client = Self {
            kafka,
            session,
            view,
            now: Instant::ZERO,
            ops: Vec::new(),
            asks: Vec::new(),
            timers: BTreeMap::new(),
            sent: Vec::new(),
            closed: None,
            frame_bytes_max: None,
        };
        client.call(|_, cx, _| cx.acts.extend(acts));
        client
    }

    fn call(&mut self, f: impl FnOnce(&mut Kafka, &mut Cx<'_, Kafka>, &mut Session)) {
        let mut acts = Vec::new();
        let mut cx =
            Cx { now: self.now, shard: ShardId(0), conn: ConnId(1), view: &self.view, acts: &mut acts };
        f(&mut self.kafka, &mut cx, &mut self.session);
        for act in acts {
            match act {
                Act::Submit { shard, partition, token, op } => {
                    let (op, is_committed) =
                        if let Op::Committed(op) = op { (*op, true) } else { (op, false) };
                    self.ops.push(Submitted { shard, partition, token, op, is_committed });
                }
                Act::Ask { token, request } => self.asks.push((token, request)),
                Act::Send { parts } => {
                    assert!(self.closed.is_none(), "nothing is sent after the close");
                    self.sent.push(parts);
                }
                Act::SetTimer { token, at } => {
                    self.timers.insert(token, at);
                }
                Act::CancelTimer { token } => {
                    self.timers.remove(&token).expect("a timer that is cancelled was set");
                }
                Act::Answer { .. } => panic!("only the host of services answers operations"),
                Act::LimitFrames { bytes_max } => self.frame_bytes_max = bytes_max,
                Act::Close { reason } => {
                    assert!(self.closed.is_none(), "a connection is closed once");
                    self.closed = Some(reason);
                }
            }
        }
    }

    /// Passes `frame` to the session. The frame must not include its length prefix.
    pub fn frame(&mut self, frame: Bytes) {
        self.call(|kafka, cx, session| kafka.on_frame(cx, session, frame));
    }

    pub fn request<C: Call>(&mut self, version: i16, correlation: i32, body: &C) {
        self.frame(request_frame(version, correlation, "test", body).slice(4..));
    }

    pub fn answer(&mut self, token: Token, answer: Answer) {
        self.call(|kafka, cx, session| kafka.on_answer(cx, session, token, answer));
    }

    pub fn reply(&mut self, token: Token, reply: Reply) {
        self.call(|kafka, cx, session| kafka.on_reply(cx, session, token, reply));
    }

    /// Advances the time and fires the timers that are due.
    pub fn advance(&mut self, by: Duration) {
        self.now = self.now + by;
        while let Some((&token, _)) = self.timers.iter().find(|&(_, &at)| at <= self.now) {
            self.timers.remove(&token);
            self.call(|kafka, cx, session| kafka.on_timeout(cx, session, token));
        }
    }

    pub fn hang_up(&mut self) {
        self.call(|kafka, cx, session| kafka.on_closed(cx, session));
    }

    pub fn in_flight(&self) -> usize {
        self.kafka.in_flight(&self.session)
    }

    /// Takes the responses sent so far. Checks and strips the length prefix of each.
    pub fn frames(&mut self) -> Vec<Bytes> {
        let sent = self.sent.drain(..);
        sent.map(|parts| {
            let whole = Bytes::from(parts.concat());
            let len = i32::from_be_bytes(*whole.first_chunk().unwrap());
            assert_eq!(usize::try_from(len).unwrap(), whole.len() - 4, "the length in front");
            whole.slice(4..)
        })
        .collect()
    }

    /// Takes the only response that was sent, and returns its correlation id and its decoded body.
    pub fn response<C: Call>(&mut self, version: i16) -> (i32, C::Response) {
        let frames = self.frames();
        assert_eq!(frames.len(), 1, "one answer: {frames:?}");
        decoded::<C>(version, &frames[0])
    }

    pub fn take_ops(&mut self) -> Vec<Submitted> {
        std::mem::take(&mut self.ops)
    }

    /// Takes the one operation that was submitted.
    pub fn op(&mut self) -> Submitted {
        let mut ops = self.take_ops();
        assert_eq!(ops.len(), 1, "one operation: {ops:?}");
        ops.remove(0)
    }
}

/// Decodes a response, and checks that encoding it again yields the same bytes.
pub fn decoded<C: Call>(version: i16, frame: &Bytes) -> (i32, C::Response) {
    let (correlation, response) = decode_response::<C>(version, frame).unwrap();
    let again = super::api::response_frame(C::API, C::API.version(version), correlation, &response);
    assert_eq!(again.slice(4..), frame, "{:?} {version}: the answer is not canonical", C::API);
    (correlation, response)
}

pub fn partition(index: u32) -> PartitionId {
    PartitionId { topic: TOPIC, index: PartitionIndex(index) }
}

pub fn appended(base_offset: u64) -> Answer {
    appended_slowly(base_offset, 0)
}

/// Returns a shard's reply to a successful append, with a throttle time for the producer.
pub fn appended_slowly(base_offset: u64, throttle_ms: u64) -> Answer {
    Answer::Appended(Ok(Appended {
        base_offset: Offset(base_offset),
        log_start: Offset(0),
        throttle: Duration::from_millis(throttle_ms),
        log_append_ms: None,
    }))
}

pub fn read_out(high_watermark: u64, records: &[&'static [u8]], watching: bool) -> Answer {
    Answer::Read(Ok(ReadOut {
        high_watermark: Offset(high_watermark),
        log_start: Offset(0),
        records: records.iter().map(|r| Bytes::from_static(r)).collect(),
        watching,
        ..ReadOut::default()
    }))
}

pub fn versions(api: ApiKey) -> std::ops::RangeInclusive<i16> {
    api.version_min()..=api.version_max()
}
