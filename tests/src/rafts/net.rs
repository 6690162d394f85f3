//! The network between the nodes, on which calls and answers are late, out of order, or lost.
//!
//! Messages are queued in the [`RaftSimNet`], so that they arrive even if their
//! sender has ended. A node that has lost its power sends nothing any more.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use highwater::net::{CallError, Class, Network};
use highwater_shards::ids::NodeId;
use highwater_shards::time::Instant;
use tokio::sync::oneshot;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::disk::RaftSimDisk;
use super::world::RaftWorldEvent;
use crate::event_queue::EventQueue;
use crate::rng::Rng;

/// The outcome of a call: the answer's bytes, or why there is none.
pub type RaftCallResult = Result<Bytes, CallError>;

/// A call in transit.
#[derive(Debug)]
pub struct CallInTransit {
    pub from: NodeId,
    pub to: NodeId,
    pub class: Class,
    pub kind: u16,
    pub body: Bytes,
    pub reply: oneshot::Sender<RaftCallResult>,
}

/// An answer in transit, with the call that it answers.
#[derive(Debug)]
pub struct ReplyInTransit {
    pub call: CallInTransit,
    pub answer: RaftCallResult,
}

/// How well the network works at present.
#[derive(Clone, Copy, Debug)]
pub struct NetConditions {
    /// Chance, in thousandths, that a call or an answer is lost.
    pub lost: u32,
    pub delay_max: Duration,
    /// Whether delivery is FIFO for each combination of sender, receiver and priority class.
    pub ordered: bool,
}

impl NetConditions {
    pub const CALM: Self = Self { lost: 0, delay_max: Duration::from_millis(3), ordered: true };
}

/// The simulated network, with the queue of all future events. The messages in transit are among these events.
#[derive(Debug)]
pub struct RaftSimNet {
    pub queue: EventQueue<RaftWorldEvent>,
    pub conditions: NetConditions,
    /// Paths that are cut: what the first node sends to the second is lost.
    pub cut: BTreeSet<(NodeId, NodeId)>,
    /// The latest scheduled arrival time, keyed by sender, receiver and priority class. Keeps delivery in FIFO order.
    arrives: BTreeMap<(NodeId, NodeId, Class), Instant>,
    began: tokio::time::Instant,
    rng: Rng,
    pub hash: u64,
    pub calls: u64,
    pub lost: u64,
    print: bool,
}

impl RaftSimNet {
    pub fn new(seed: u64, print: bool) -> Self {
        Self {
            queue: EventQueue::new(Rng::new(seed, "raft queue", 0)),
            conditions: NetConditions::CALM,
            cut: BTreeSet::new(),
            arrives: BTreeMap::new(),
            began: tokio::time::Instant::now(),
            rng: Rng::new(seed, "raft network", 0),
            hash: 0,
            calls: 0,
            lost: 0,
            print,
        }
    }

    pub fn now(&self) -> Instant {
        let passed = self.began.elapsed().as_nanos();
        Instant::from_nanos(u64::try_from(passed).expect("a run is short"))
    }

    /// Converts a time of the simulation to the clock of the tokio runtime.
    pub fn alarm(&self, at: Instant) -> tokio::time::Instant {
        self.began + Duration::from_nanos(at.as_nanos())
    }

    pub fn after(&mut self, delay: Duration, event: RaftWorldEvent) {
        let at = Instant::from_nanos(self.now().as_nanos() + nanos(delay));
        self.queue.push(at, event);
    }

    /// Adds an event to the printed trace, and to the hash of the run.
    pub fn note(&mut self, what: &str, bytes: &[u8]) {
        let now = self.now();
        self.hash = xxh3_64_with_seed(what.as_bytes(), self.hash ^ now.as_nanos());
        self.hash = xxh3_64_with_seed(bytes, self.hash);
        if self.print {
            println!("{:>10} ms  {what}", now.as_nanos() / 1_000_000);
        }
    }

    pub fn send_call(&mut self, call: CallInTransit) {
        self.calls += 1;
        let way = (call.from, call.to, call.class);
        self.note(&format!("{} -> {} call {:#06x}", call.from, call.to, call.kind), &call.body);
        self.send(way, RaftWorldEvent::Call(call));
    }

    pub fn send_reply(&mut self, reply: ReplyInTransit) {
        let CallInTransit { from, to, class, kind, .. } = reply.call;
        let (what, bytes): (_, &[u8]) = match &reply.answer {
            Ok(bytes) => ("answer".to_owned(), bytes),
            Err(error) => (error.to_string(), &[]),
        };
        self.note(&format!("{to} -> {from} {kind:#06x}: {what}"), bytes);
        self.send((to, from, class), RaftWorldEvent::Reply(reply));
    }

    /// Schedules the delivery of an RPC request or reply. Drops the message instead if the path is cut, or at random.
    ///
    /// The node that made the RPC is not told of a drop, and waits until its deadline.
    fn send(&mut self, way: (NodeId, NodeId, Class), event: RaftWorldEvent) {
        if self.cut.contains(&(way.0, way.1)) || self.rng.chance(self.conditions.lost) {
            self.lost += 1;
            self.queue_lost(event);
            return;
        }
        let delay = self.rng.between(Duration::ZERO, self.conditions.delay_max);
        let mut at = Instant::from_nanos(self.now().as_nanos() + nanos(delay));
        if self.conditions.ordered {
            let last = self.arrives.entry(way).or_insert(Instant::ZERO);
            at = at.max(Instant::from_nanos(last.as_nanos() + 1));
            *last = at;
        }
        self.queue.push(at, event);
    }

    /// Parks the reply channel of a dropped message in the event queue, so that the RPC times out. Closing the channel
    /// now would make the RPC fail immediately.
    fn queue_lost(&mut self, event: RaftWorldEvent) {
        const LONG: Duration = Duration::from_secs(300);
        let reply = match event {
            RaftWorldEvent::Call(call) => call.reply,
            RaftWorldEvent::Reply(reply) => reply.call.reply,
            _ => return,
        };
        self.after(LONG, RaftWorldEvent::Forget(reply));
    }
}

fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).expect("a delay is short")
}

/// The connection of one incarnation of a node to the simulated network.
#[derive(Clone)]
pub struct SimTransport {
    pub me: NodeId,
    pub disk: RaftSimDisk,
    pub hub: Rc<RefCell<RaftSimNet>>,
}

impl Network for SimTransport {
    async fn call(
        &self,
        to: NodeId,
        class: Class,
        kind: u16,
        body: Bytes,
        deadline: Duration,
    ) -> RaftCallResult {
        let (reply, answer) = oneshot::channel();
        if self.disk.is_powered() {
            self.hub.borrow_mut().send_call(CallInTransit { from: self.me, to, class, kind, body, reply });
        }
        match tokio::time::timeout(deadline, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Err(CallError::Unreachable("nobody is left to answer".into())),
            Err(_) => Err(CallError::TimedOut),
        }
    }
}
