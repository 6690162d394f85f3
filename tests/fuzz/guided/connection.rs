//! One connection to a real Kafka session. The target plays the shards and the control core.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use highwater_kafka::{Kafka, KafkaConfig, Session};
use highwater_metadata::image::Image;
use highwater_metadata::request::Request;
use highwater_shards::front::{Act, Cx, Front};
use highwater_shards::ids::{ConnId, ShardId};
use highwater_shards::mail::{Op, Token};
use highwater_shards::time::Instant;

pub struct Connection {
    pub kafka: Kafka,
    pub session: Session,
    view: Arc<Image>,
    pub now: Instant,
    timers: BTreeMap<Token, Instant>,
    pub ops: VecDeque<(Token, Op)>,
    pub asks: VecDeque<(Token, Request)>,
    /// The session's frames, without their lengths.
    pub sent: Vec<Bytes>,
    /// Whether the session limits the size of frames, as it does until a login.
    pub is_limited: bool,
    pub is_closed: bool,
}

impl Connection {
    pub fn open(config: KafkaConfig, view: Arc<Image>) -> Self {
        let (mut kafka, mut acts, now) = (Kafka::new(config), Vec::new(), Instant::ZERO);
        let mut cx = Cx { now, shard: ShardId(0), conn: ConnId(1), view: &view, acts: &mut acts };
        let session = kafka.open(&mut cx, ([127, 0, 0, 1], 5000).into());
        let (timers, ops, asks, sent, is_limited, is_closed) = Default::default();
        let mut opened = Self { kafka, session, view, now, timers, ops, asks, sent, is_limited, is_closed };
        opened.call(|_, cx, _| cx.acts.extend(acts));
        opened
    }

    pub fn call(&mut self, event: impl FnOnce(&mut Kafka, &mut Cx<'_, Kafka>, &mut Session)) {
        let mut acts = Vec::new();
        let mut cx =
            Cx { now: self.now, shard: ShardId(0), conn: ConnId(1), view: &self.view, acts: &mut acts };
        event(&mut self.kafka, &mut cx, &mut self.session);
        for act in acts {
            self.perform(act);
        }
    }

    fn perform(&mut self, act: Act<Kafka>) {
        match act {
            Act::Submit { token, op, .. } => self.ops.push_back((token, op)),
            Act::Ask { token, request } => self.asks.push_back((token, request)),
            Act::Send { parts } => {
                assert!(!self.is_closed, "nothing is sent after the close");
                let mut length = Bytes::from(parts.concat());
                let frame = length.split_off(4);
                assert_eq!(*length, (frame.len() as u32).to_be_bytes());
                self.sent.push(frame);
            }
            Act::SetTimer { token, at } => drop(self.timers.insert(token, at)),
            Act::CancelTimer { token } => drop(self.timers.remove(&token)),
            Act::LimitFrames { bytes_max } => self.is_limited = bytes_max.is_some(),
            Act::Close { .. } => self.is_closed = true,
            Act::Answer { .. } => panic!("only the host of services answers operations"),
        }
    }

    /// Fires the first timer, no earlier than it is due. Returns whether there was one.
    pub fn fire_timer(&mut self) -> bool {
        let first = self.timers.iter().min_by_key(|(_, at)| **at).filter(|_| !self.is_closed);
        let Some((&token, &at)) = first else { return false };
        self.timers.remove(&token);
        self.now = self.now.max(at);
        self.call(|kafka, cx, session| kafka.on_timeout(cx, session, token));
        true
    }

    pub fn close(&mut self) {
        self.is_closed = true;
        self.call(|kafka, cx, session| kafka.on_closed(cx, session));
    }
}
