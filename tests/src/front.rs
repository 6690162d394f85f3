//! A minimal client protocol for the simulator, with one operation per frame. It implements [`Front`], the server
//! side of a protocol, so that tests can drive shards without Kafka's wire format.
//!
//! A session answers requests in order. A read that finds too few bytes waits for new records or for its timeout.
//! The read is then retried once.
//!
//! In a run with handles, the same shards also have the real Kafka front. A connection's listener selects the protocol.
//! In a run whose clients speak Kafka's protocol, that front serves all connections.

use std::collections::VecDeque;
use std::mem::discriminant;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use highwater::kafka::{self, Kafka};
use highwater::metadata::request::{self, Request};
use highwater_shards::front::{Act, CloseReason, Cx, Front};
use highwater_shards::ids::{
    ConnId, Offset, PartitionId, PartitionIndex, ProducerEpoch, ProducerId, Revision, ShardId, TopicId,
};
use highwater_shards::mail::{Acks, Answer, Locate, Op, PartitionError, Token};
use highwater_shards::time::Instant;

use crate::wire::{ReadCall, SimView, WireAnswer, WireCall, WireProtocol, WireReadAnswer, WireResponse};

/// The client side of the run's protocol. [`SimFront`] is the server side.
#[derive(Clone, Copy, Debug)]
pub struct SimWire {
    pub speaks_kafka: bool,
}

#[derive(Debug)]
pub struct SimFront {
    pub kafka: Option<Box<Kafka>>,
    /// Whether `kafka` also serves the simulator's own clients.
    pub speaks_kafka: bool,
}

/// The listener of Kafka clients. Those on other nodes arrive at [`ConnId::NODES`].
pub const KAFKA_LISTENER: u8 = 1;

pub fn is_kafka(conn: ConnId) -> bool {
    matches!(conn.listener(), KAFKA_LISTENER | ConnId::NODES)
}

#[derive(Debug)]
pub enum AnySession {
    Sim(SimSession),
    Kafka(Box<kafka::Session>),
}

/// The server-side state of one client connection: the requests still in progress, oldest first.
#[derive(Debug, Default)]
pub struct SimSession {
    /// The requests in progress. Their tokens are consecutive, except for gaps left by appends with `acks=0`.
    slots: VecDeque<SimRequest>,
    /// The id (token) for the next request on this connection.
    next_token: u64,
}

#[derive(Debug)]
struct SimRequest {
    token: Token,
    correlation: u32,
    state: SimRequestState,
}

#[derive(Debug)]
enum SimRequestState {
    /// The request is an append with `acks=0`, which gets no response. If the append fails, the connection is closed.
    Unanswered,
    Asked,
    Watching(ReadCall, SimReadState),
    Ready(SimReply),
}

/// An answer that waits until all earlier requests are answered.
#[derive(Debug)]
struct SimReply {
    /// The encoded response, without the records. The field for the shard's metadata revision is filled in on sending.
    head: BytesMut,
    records: Vec<Bytes>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SimReadState {
    First,
    Watching,
    Last,
}

const APPEND: u8 = 1;
const READ: u8 = 2;
const LOCATE: u8 = 3;
const NEW_PRODUCER: u8 = 4;

impl WireProtocol for SimWire {
    type Front = SimFront;

    fn encode(&self, call: &WireCall, correlation: u32) -> Bytes {
        if self.speaks_kafka {
            return crate::kafka::encode(call, correlation);
        }
        let mut out = BytesMut::with_capacity(96);
        out.put_u32(correlation);
        match call {
            WireCall::Append { partition, acks, timeout, records } => {
                out.reserve(records.len());
                out.put_u8(APPEND);
                put_partition(&mut out, *partition);
                out.put_u8(match acks {
                    Acks::None => 0,
                    Acks::Leader => 1,
                    Acks::All => 2,
                });
                put_duration(&mut out, *timeout);
                out.put_slice(records);
            }
            WireCall::Read(read) => {
                out.put_u8(READ);
                put_partition(&mut out, read.partition);
                out.put_u64(read.offset.0);
                out.put_u32(read.bytes_max);
                out.put_u32(read.bytes_min);
                put_duration(&mut out, read.wait);
                out.put_u8(u8::from(read.from_follower));
            }
            WireCall::Locate { partition, at } => {
                out.put_u8(LOCATE);
                put_partition(&mut out, *partition);
                let (kind, timestamp) = match at {
                    Locate::Earliest => (0, 0),
                    Locate::Latest => (1, 0),
                    Locate::LargestTimestamp => (2, 0),
                    Locate::Timestamp(t) => (3, *t),
                };
                out.put_u8(kind);
                out.put_i64(timestamp);
            }
            WireCall::NewProducer => out.put_u8(NEW_PRODUCER),
        }
        out.freeze()
    }

    fn decode(&self, call: &WireCall, mut frame: Bytes) -> Result<WireResponse, String> {
        if self.speaks_kafka {
            return crate::kafka::decode(call, frame);
        }
        if frame.len() < 14 {
            return Err(format!("an answer of {} bytes", frame.len()));
        }
        let correlation = frame.get_u32();
        let revision = Some(Revision(frame.get_u64()));
        let kind = frame.get_u8();
        let error = error_of(frame.get_u8());
        let said = match (kind, error) {
            (APPEND, Some(e)) => WireAnswer::Appended(Err(e)),
            (READ, Some(e)) => WireAnswer::Read(Err(e)),
            (LOCATE, Some(e)) => WireAnswer::Located(Err(e)),
            (APPEND, None) => WireAnswer::Appended(Ok(Offset(frame.get_u64()))),
            (READ, None) => WireAnswer::Read(Ok(WireReadAnswer {
                high_watermark: Offset(frame.get_u64()),
                log_start: Offset(frame.get_u64()),
                records: frame,
            })),
            (LOCATE, None) => WireAnswer::Located(Ok((frame.get_u8() == 1).then(|| Offset(frame.get_u64())))),
            (NEW_PRODUCER, None) => WireAnswer::Producer(ProducerId(frame.get_u64()), ProducerEpoch(0)),
            (kind, error) => return Err(format!("an answer of kind {kind}, error {error:?}")),
        };
        Ok(WireResponse { correlation, revision, said })
    }
}

/// Runs a callback of the Kafka front, and passes on what it asks for.
fn with_kafka<T>(
    kafka: &mut Option<Box<Kafka>>,
    cx: &mut Cx<'_, SimFront>,
    call: impl FnOnce(&mut Kafka, &mut Cx<'_, Kafka>) -> T,
) -> T {
    let kafka = kafka.as_mut().expect("a run with Kafka connections has that front");
    let (&mut Cx { now, shard, conn, view, .. }, mut acts) = (&mut *cx, Vec::new());
    let result = call(kafka, &mut Cx { now, shard, conn, view: &view.image, acts: &mut acts });
    cx.acts.extend(acts.into_iter().map(Act::into_act_of));
    result
}

/// Passes an event to the protocol of its session.
macro_rules! dispatch {
    ($front:ident, $cx:ident, $session:ident, $event:ident($($argument:ident),*)) => {
        match $session {
            AnySession::Sim(session) => session.$event($cx, $($argument),*),
            AnySession::Kafka(session) => {
                with_kafka(&mut $front.kafka, $cx, |kafka, cx| kafka.$event(cx, session, $($argument),*))
            }
        }
    };
}

impl Front for SimFront {
    type Session = AnySession;
    type View = Arc<SimView>;
    type Request = Request;
    type Reply = request::Reply;

    fn open(&mut self, cx: &mut Cx<'_, Self>, peer: SocketAddr) -> AnySession {
        if !self.speaks_kafka && !is_kafka(cx.conn) {
            return AnySession::Sim(SimSession::default());
        }
        AnySession::Kafka(Box::new(with_kafka(&mut self.kafka, cx, |kafka, cx| kafka.open(cx, peer))))
    }

    fn on_frame(&mut self, cx: &mut Cx<'_, Self>, session: &mut AnySession, frame: Bytes) {
        dispatch!(self, cx, session, on_frame(frame));
    }

    fn on_answer(&mut self, cx: &mut Cx<'_, Self>, session: &mut AnySession, token: Token, answer: Answer) {
        dispatch!(self, cx, session, on_answer(token, answer));
    }

    fn on_reply(
        &mut self,
        cx: &mut Cx<'_, Self>,
        session: &mut AnySession,
        token: Token,
        reply: Self::Reply,
    ) {
        dispatch!(self, cx, session, on_reply(token, reply));
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_, Self>, session: &mut AnySession, token: Token) {
        dispatch!(self, cx, session, on_timeout(token));
    }

    fn on_closed(&mut self, cx: &mut Cx<'_, Self>, session: &mut AnySession) {
        dispatch!(self, cx, session, on_closed());
    }

    fn in_flight(&self, session: &AnySession) -> usize {
        match session {
            AnySession::Sim(session) => session.slots.len(),
            AnySession::Kafka(session) => self.kafka.as_ref().map_or(0, |kafka| kafka.in_flight(session)),
        }
    }

    fn timestamp_ahead_ms_max(&self, view: &Self::View, partition: PartitionId) -> i64 {
        // Without the topic's own setting there is no limit, since the clocks of a run may jump far.
        let topic = view.image.topic_by_id(partition.topic);
        let limit = topic.and_then(|topic| topic.config.get("message.timestamp.after.max.ms"));
        limit.map_or(i64::MAX, |limit| limit.parse().expect("the metadata has checked it"))
    }

    fn follows_batch(&self, conn: ConnId, token: Token) -> bool {
        let has_kafka_session = is_kafka(conn) || (self.speaks_kafka && conn.listener() == 0);
        has_kafka_session && self.kafka.as_ref().is_some_and(|kafka| kafka.follows_batch(conn, token))
    }

    fn on_view(&mut self, now: Instant, view: &Self::View) {
        self.kafka.iter_mut().for_each(|kafka| kafka.on_view(now, &view.image));
    }

    fn on_lease(&mut self, until: Instant) {
        self.kafka.iter_mut().for_each(|kafka| kafka.on_lease(until));
    }

    fn is_ready(&self, view: &Self::View) -> bool {
        self.kafka.as_ref().is_none_or(|kafka| kafka.is_ready(&view.image))
    }

    fn topic_name(view: &Self::View, topic: TopicId) -> Option<&str> {
        view.image.topic_by_id(topic).map(|topic| &*topic.name)
    }

    fn local_shard(view: &Arc<SimView>, partition: PartitionId) -> Option<ShardId> {
        view.partitions.get(&partition).map(|p| p.0).or_else(|| view.image.local_shard(partition))
    }
}

impl SimSession {
    fn on_frame(&mut self, cx: &mut Cx<'_, SimFront>, mut frame: Bytes) {
        if frame.len() < 5 {
            return cx.close(CloseReason::Malformed);
        }
        let correlation = frame.get_u32();
        let kind = frame.get_u8();
        let token = Token(self.next_token);
        self.next_token += 1;
        let mut slot = SimRequest { token, correlation, state: SimRequestState::Asked };
        if kind == NEW_PRODUCER {
            cx.ask(token, Request::NewProducerId);
            self.slots.push_back(slot);
            return;
        }
        if frame.len() < 20 {
            return cx.close(CloseReason::Malformed);
        }
        let topic = TopicId(frame.get_u128());
        let partition = PartitionId { topic, index: PartitionIndex(frame.get_u32()) };
        let Some(op) = read_op(cx, &mut slot, partition, kind, &mut frame) else {
            return cx.close(CloseReason::Malformed);
        };
        let Some(&(shard, _)) = cx.view.partitions.get(&partition) else {
            if matches!(slot.state, SimRequestState::Unanswered) {
                return cx.close(CloseReason::UnansweredError);
            }
            slot.state = SimRequestState::Ready(refusal(correlation, kind, PartitionError::NotOwned));
            self.slots.push_back(slot);
            return self.flush(cx);
        };
        if let SimRequestState::Watching(read, _) = slot.state
            && !read.wait.is_zero()
        {
            cx.set_timer(token, cx.now + read.wait);
        }
        cx.submit(shard, partition, token, op);
        self.slots.push_back(slot);
    }

    fn on_answer(&mut self, cx: &mut Cx<'_, SimFront>, token: Token, answer: Answer) {
        let Some(at) = self.find(token) else { return };
        let slot = &mut self.slots[at];
        let correlation = slot.correlation;
        let reply = match answer {
            Answer::Appended(result) => {
                if matches!(slot.state, SimRequestState::Unanswered) {
                    self.slots.remove(at);
                    if result.is_err() {
                        cx.close(CloseReason::UnansweredError);
                    }
                    return self.flush(cx);
                }
                match result {
                    Ok(done) => {
                        answered(correlation, APPEND, |out| out.put_u64(done.base_offset.0), Vec::new())
                    }
                    Err(e) => refusal(correlation, APPEND, e),
                }
            }
            Answer::Read(result) => {
                let SimRequestState::Watching(read, state) = &mut slot.state else { return };
                match result {
                    Ok(done) if done.watching && *state == SimReadState::First => {
                        *state = SimReadState::Watching;
                        return;
                    }
                    Ok(done) => {
                        if done.watching {
                            // The wait time ended while this answer was on its way, so the watch is of no use any more.
                            unwatch(cx, read.partition, token);
                        }
                        cx.cancel_timer(token);
                        let ends = |out: &mut BytesMut| {
                            out.put_u64(done.high_watermark.0);
                            out.put_u64(done.log_start.0);
                        };
                        answered(correlation, READ, ends, done.records)
                    }
                    Err(e) => {
                        if !read.wait.is_zero() {
                            cx.cancel_timer(token);
                        }
                        refusal(correlation, READ, e.error)
                    }
                }
            }
            Answer::Readable => return self.read_again(cx, at),
            Answer::Located(result) => match result {
                Ok(found) => {
                    let body = |out: &mut BytesMut| {
                        out.put_u8(u8::from(found.is_some()));
                        out.put_u64(found.map_or(0, |f| f.offset.0));
                    };
                    answered(correlation, LOCATE, body, Vec::new())
                }
                Err(e) => refusal(correlation, LOCATE, e),
            },
            Answer::EpochEnd(_)
            | Answer::Deleted(_)
            | Answer::Producers(_)
            | Answer::Called(_)
            | Answer::Tier(_) => return,
        };
        self.slots[at].state = SimRequestState::Ready(reply);
        self.flush(cx);
    }

    fn on_reply(&mut self, cx: &mut Cx<'_, SimFront>, token: Token, reply: request::Reply) {
        let request::Reply::NewProducerId(Ok((id, _))) = reply else {
            unreachable!("refused requests are repeated")
        };
        let Some(at) = self.find(token) else { return };
        let correlation = self.slots[at].correlation;
        let reply = answered(correlation, NEW_PRODUCER, |out| out.put_u64(id.0), Vec::new());
        self.slots[at].state = SimRequestState::Ready(reply);
        self.flush(cx);
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_, SimFront>, token: Token) {
        if let Some(at) = self.find(token) {
            if let SimRequestState::Watching(read, SimReadState::Watching) = self.slots[at].state {
                unwatch(cx, read.partition, token);
            }
            self.read_again(cx, at);
        }
    }

    fn on_closed(&mut self, cx: &mut Cx<'_, SimFront>) {
        for slot in self.slots.drain(..) {
            if let SimRequestState::Watching(read, SimReadState::Watching | SimReadState::First) = slot.state
            {
                unwatch(cx, read.partition, slot.token);
            }
        }
    }

    fn find(&self, token: Token) -> Option<usize> {
        self.slots.binary_search_by_key(&token, |s| s.token).ok()
    }

    /// Retries a waiting read. Called when the partition has new records or the read's wait time expires.
    /// The client gets the result of the retry even if it is empty.
    fn read_again(&mut self, cx: &mut Cx<'_, SimFront>, at: usize) {
        let slot = &mut self.slots[at];
        let SimRequestState::Watching(read, state) = &mut slot.state else { return };
        // In state `First`, the answer to the first read is still on its way, and will end the read.
        if *state == SimReadState::Last {
            return;
        }
        let was = std::mem::replace(state, SimReadState::Last);
        if was == SimReadState::First {
            return;
        }
        let (read, token) = (*read, slot.token);
        match cx.view.partitions.get(&read.partition) {
            Some(&(shard, _)) => cx.submit(shard, read.partition, token, read_once(&read, 0)),
            None => {
                cx.cancel_timer(token);
                let reply = refusal(slot.correlation, READ, PartitionError::NotOwned);
                slot.state = SimRequestState::Ready(reply);
                self.flush(cx);
            }
        }
    }

    /// Sends the answers that are ready, in the order of their requests.
    fn flush(&mut self, cx: &mut Cx<'_, SimFront>) {
        loop {
            // A request without an answer does not hold up the answers behind it.
            let waiting = self.slots.iter().position(|s| !matches!(s.state, SimRequestState::Unanswered));
            let Some(at) = waiting else { return };
            if !matches!(self.slots[at].state, SimRequestState::Ready(_)) {
                return;
            }
            let slot = self.slots.remove(at).expect("its place was just found");
            if let SimRequestState::Ready(SimReply { mut head, records }) = slot.state {
                head[8..16].copy_from_slice(&cx.view.revision.0.to_be_bytes());
                let mut parts = vec![head.freeze()];
                parts.extend(records);
                cx.send(parts);
            }
        }
    }
}

fn read_op(
    cx: &Cx<'_, SimFront>,
    slot: &mut SimRequest,
    partition: PartitionId,
    kind: u8,
    frame: &mut Bytes,
) -> Option<Op> {
    match kind {
        APPEND if frame.len() >= 9 => {
            let acks = match frame.get_u8() {
                0 => Acks::None,
                1 => Acks::Leader,
                2 => Acks::All,
                _ => return None,
            };
            if acks == Acks::None {
                slot.state = SimRequestState::Unanswered;
            }
            let deadline = cx.now + Duration::from_nanos(frame.get_u64());
            Some(Op::Append { acks, deadline, records: frame.split_off(0) })
        }
        READ if frame.len() == 25 => {
            let read = ReadCall {
                partition,
                offset: Offset(frame.get_u64()),
                bytes_max: frame.get_u32(),
                bytes_min: frame.get_u32(),
                wait: Duration::from_nanos(frame.get_u64()),
                from_follower: frame.get_u8() != 0,
            };
            slot.state = SimRequestState::Watching(read, SimReadState::First);
            Some(read_once(&read, if read.wait.is_zero() { 0 } else { read.bytes_min }))
        }
        LOCATE if frame.len() == 9 => {
            let at = match (frame.get_u8(), frame.get_i64()) {
                (0, _) => Locate::Earliest,
                (1, _) => Locate::Latest,
                (2, _) => Locate::LargestTimestamp,
                (3, t) => Locate::Timestamp(t),
                _ => return None,
            };
            Some(Op::Locate { current_epoch: None, at })
        }
        _ => None,
    }
}

fn unwatch(cx: &mut Cx<'_, SimFront>, partition: PartitionId, token: Token) {
    if let Some(&(shard, _)) = cx.view.partitions.get(&partition) {
        cx.submit(shard, partition, token, Op::Unwatch);
    }
}

fn read_once(read: &ReadCall, watch_below_bytes: u32) -> Op {
    Op::Read {
        from_follower: read.from_follower,
        nearer: Vec::new(),
        current_epoch: None,
        offset: read.offset,
        bytes_max: read.bytes_max,
        first_batch_whole: true,
        watch_below_bytes,
    }
}

fn answered(correlation: u32, kind: u8, body: impl FnOnce(&mut BytesMut), records: Vec<Bytes>) -> SimReply {
    let mut out = BytesMut::with_capacity(48);
    out.put_u32(0);
    out.put_u32(correlation);
    out.put_u64(0);
    out.put_u8(kind);
    out.put_u8(0);
    body(&mut out);
    let len = out.len() - 4 + records.iter().map(Bytes::len).sum::<usize>();
    out[..4].copy_from_slice(&u32::try_from(len).expect("a simulated answer is small").to_be_bytes());
    SimReply { head: out, records }
}

fn refusal(correlation: u32, kind: u8, error: PartitionError) -> SimReply {
    let mut out = BytesMut::with_capacity(18);
    out.put_u32(14);
    out.put_u32(correlation);
    out.put_u64(0);
    out.put_u8(kind);
    out.put_u8(code_of(error));
    SimReply { head: out, records: Vec::new() }
}

/// All errors, in the order of their codes in the protocol, which begin at 1.
const ERRORS: [PartitionError; 19] = [
    PartitionError::NotOwned,
    PartitionError::NotLeader,
    PartitionError::FencedLeaderEpoch,
    PartitionError::UnknownLeaderEpoch,
    PartitionError::OffsetOutOfRange,
    PartitionError::OffsetNotAvailable,
    PartitionError::CorruptBatch,
    PartitionError::InvalidBatch,
    PartitionError::UnsupportedFormat,
    PartitionError::BatchTooLarge,
    PartitionError::OutOfOrderSequence,
    PartitionError::InvalidProducerEpoch,
    PartitionError::NotEnoughReplicas,
    PartitionError::NotEnoughReplicasAfterAppend,
    PartitionError::TimedOut,
    PartitionError::StorageFull,
    PartitionError::Overloaded,
    PartitionError::StorageFailed,
    PartitionError::Damaged { from: Offset::ZERO, to: None },
];

fn code_of(error: PartitionError) -> u8 {
    let at =
        ERRORS.iter().position(|e| discriminant(e) == discriminant(&error)).expect("ERRORS has every error");
    u8::try_from(at + 1).expect("a small table")
}

fn error_of(code: u8) -> Option<PartitionError> {
    ERRORS.get(usize::from(code).checked_sub(1)?).copied()
}

fn put_partition(out: &mut BytesMut, partition: PartitionId) {
    out.put_u128(partition.topic.0);
    out.put_u32(partition.index.0);
}

fn put_duration(out: &mut BytesMut, d: Duration) {
    out.put_u64(u64::try_from(d.as_nanos()).expect("a simulated wait is short"));
}
