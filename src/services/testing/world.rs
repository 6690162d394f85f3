//! Three nodes with the replicas of one service, in virtual time.
//!
//! The replicas are the ones that nodes run. The logs beneath them are a model, which does all that a real log may do to
//! its users: it is slow, refuses, commits without saying so, and lets a deposed leader believe that it leads.
//!
//! The methods here and in `log.rs` are `#[inline]`, so that only programs that simulate compile them and their replica.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::ids::NodeId;
use highwater_shards::mail::{Answer, Op, PartitionError};
use highwater_shards::time::Instant;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{RngCore as _, SeedableRng as _};

use super::log::{FlakySnapshotPartition, SimulatedLog};
use crate::replica::{
    Output, ServiceContext, ServiceOpTarget, ServiceReplica, ServiceRole, SnapshotJobResult,
};
use crate::service::ServiceProgram;
use crate::snapshot::{self, SnapshotLoad, SnapshotSave};
use crate::wire::{ServiceRequest, ServiceResponse, ServiceStage, SnapshotReport};

pub(super) const NODES: usize = 3;
const EPOCH_MS: i64 = 1_800_000_000_000;

/// One incarnation of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ReplicaIncarnation {
    node: usize,
    incarnation: u64,
    partition: usize,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum ReturnAddress {
    Nobody,
    /// The client's queue and token.
    Client(usize, u64),
    Replica(ReplicaIncarnation, u32),
}

enum SimulationEvent {
    Request(usize, usize, Bytes, ReturnAddress),
    Response(ReturnAddress, Bytes),
    Run(ReplicaIncarnation, u32, ServiceOpTarget, Op),
    Answer(ReplicaIncarnation, u32, Answer),
    Producer(ReplicaIncarnation, u32),
    /// The node hears of the partition's leader and high watermark.
    Learn(usize, usize),
    Wake(ReplicaIncarnation),
    Save(ReplicaIncarnation, SnapshotSave),
    Store(ReplicaIncarnation, SnapshotReport, Vec<u8>),
    Load(ReplicaIncarnation, SnapshotLoad),
    Elect(usize),
    Heal(usize),
}

pub(super) struct SimulatedReplica {
    pub replica: ServiceReplica<ReturnAddress>,
    known: u64,
    watch: Option<(u32, u64)>,
    wake: Option<Instant>,
    /// Operations on the own log keep their order.
    last_run: Instant,
}

#[derive(Default)]
pub(super) struct SimulatedNode {
    /// Empty while the node is down.
    pub replicas: Vec<SimulatedReplica>,
    incarnation: u64,
    is_cut_off: bool,
    skew_ms: i64,
}

pub(super) struct SimulatedCluster {
    program: Arc<ServiceProgram>,
    random: Xoshiro256PlusPlus,
    pub now: Instant,
    events: BTreeMap<(Instant, u64), SimulationEvent>,
    count: u64,
    pub injects_faults: bool,
    pub nodes: [SimulatedNode; NODES],
    pub leaders: Vec<usize>,
    pub logs: Vec<SimulatedLog>,
    snapshot_logs: Vec<SimulatedLog>,
    pub topics: BTreeMap<String, Vec<SimulatedLog>>,
    pub skipped: Vec<(usize, u64)>,
    pub responses: Vec<(usize, u64, Bytes)>,
    /// The first thing that a replica has reported about the service.
    pub problem: Option<String>,
    pub loads: u64,
}

impl SimulatedCluster {
    #[inline]
    pub fn new(program: ServiceProgram, partitions: usize, seed: u64) -> Self {
        let logs = || std::iter::repeat_with(SimulatedLog::default).take(partitions).collect();
        let mut world = Self {
            program: Arc::new(program),
            random: Xoshiro256PlusPlus::seed_from_u64(seed),
            now: Instant::ZERO,
            events: BTreeMap::new(),
            count: 0,
            injects_faults: true,
            nodes: Default::default(),
            leaders: (0..partitions).map(|partition| partition % NODES).collect(),
            logs: logs(),
            snapshot_logs: logs(),
            topics: BTreeMap::new(),
            skipped: Vec::new(),
            responses: Vec::new(),
            problem: None,
            loads: 0,
        };
        (0..NODES).for_each(|node| world.heal(node));
        world
    }

    #[inline]
    pub fn below(&mut self, bound: u64) -> u64 {
        self.random.next_u64() % bound.max(1)
    }

    #[inline]
    fn is_unlucky(&mut self, one_in: u64) -> bool {
        self.injects_faults && self.below(one_in) == 0
    }

    /// Returns when a message arrives. A few take longer than any retry.
    #[inline]
    fn arrival(&mut self) -> Instant {
        let micros_max = if self.is_unlucky(200) { 3_000_000 } else { 1000 };
        self.now + Duration::from_micros(20 + self.below(micros_max))
    }

    #[inline]
    fn at(&mut self, time: Instant, event: SimulationEvent) {
        self.count += 1;
        self.events.insert((time, self.count), event);
    }

    #[inline]
    fn soon(&mut self, event: SimulationEvent) {
        let time = self.arrival();
        self.at(time, event);
    }

    #[inline]
    fn within(&mut self, millis: u64, event: SimulationEvent) {
        let time = self.now + Duration::from_millis(self.below(millis));
        self.at(time, event);
    }

    #[inline]
    pub fn request(&mut self, node: usize, partition: usize, frame: Bytes, to: ReturnAddress) {
        self.soon(SimulationEvent::Request(node, partition, frame, to));
    }

    /// Sends a request of an operator, who does not wait for its response.
    #[inline]
    pub fn order(&mut self, partition: usize, request: ServiceRequest, items: &[u8]) {
        self.request(self.leaders[partition], partition, request.encode(items), ReturnAddress::Nobody);
    }

    #[inline]
    fn is_reachable(&self, node: usize) -> bool {
        !self.nodes[node].replicas.is_empty() && !self.nodes[node].is_cut_off
    }

    /// Lets one thing go wrong.
    #[inline]
    pub fn inject_fault(&mut self) {
        let (node, partition) =
            (self.below(NODES as u64) as usize, self.below(self.logs.len() as u64) as usize);
        match self.below(12) {
            0 | 1 => self.crash(node),
            2 | 3 => {
                self.nodes[node].is_cut_off = true;
                self.after_loss(node);
            }
            4 => {
                self.leaders[partition] = node;
                self.within(50, SimulationEvent::Elect(partition));
            }
            5 => self.nodes[node].skew_ms = self.below(4000) as i64 - 2000,
            6 => {
                let address =
                    ReplicaIncarnation { node, incarnation: self.nodes[node].incarnation, partition };
                self.with(address, |replica, _| replica.let_go("the partition moves to another core"));
            }
            7 if self.below(4) == 0 => (0..NODES).for_each(|node| self.crash(node)),
            _ => self.order(partition, ServiceRequest::Snapshot, &[]),
        }
    }

    #[inline]
    pub fn crash(&mut self, node: usize) {
        self.look_for_problems();
        self.nodes[node].replicas.clear();
        self.after_loss(node);
    }

    #[inline]
    fn after_loss(&mut self, node: usize) {
        (0..self.logs.len()).for_each(|partition| self.within(300, SimulationEvent::Elect(partition)));
        self.within(1500, SimulationEvent::Heal(node));
    }

    #[inline]
    pub fn heal(&mut self, node: usize) {
        let (count, own) = (self.logs.len(), &mut self.nodes[node]);
        own.is_cut_off = false;
        if own.replicas.is_empty() {
            own.incarnation += 1;
            let replica =
                |index| ServiceReplica::new(&self.program, NodeId(node as u32), index, count as u32);
            let hosted = |replica| SimulatedReplica {
                replica,
                known: 0,
                watch: None,
                wake: None,
                last_run: Instant::ZERO,
            };
            own.replicas = (0..count as u32).map(replica).map(hosted).collect();
        }
        (0..count).for_each(|partition| self.soon(SimulationEvent::Elect(partition)));
    }

    #[inline]
    pub fn look_for_problems(&mut self) {
        for hosted in self.nodes.iter().flat_map(|node| &node.replicas) {
            let status = hosted.replica.status();
            let is_lasting = status.stage == ServiceStage::Stopped || hosted.replica.is_faulty();
            self.problem = self.problem.take().or(status.problem.filter(|_| is_lasting));
        }
    }

    /// Handles all events up to `until`, but returns early when the client has a response.
    #[inline]
    pub fn run(&mut self, until: Instant) {
        while self.responses.is_empty() {
            let Some(next) = self.events.first_entry().filter(|next| next.key().0 <= until) else {
                self.now = until;
                return;
            };
            self.now = self.now.max(next.key().0);
            let event = next.remove();
            self.handle(event);
        }
    }

    #[inline]
    fn handle(&mut self, event: SimulationEvent) {
        match event {
            SimulationEvent::Request(node, _, _, to)
                if self.nodes[node].replicas.is_empty() || self.is_unlucky(300) =>
            {
                self.soon(SimulationEvent::Response(
                    to,
                    ServiceResponse::Again("the connection broke".into()).encode(),
                ));
            }
            SimulationEvent::Request(node, partition, frame, to) => {
                let address =
                    ReplicaIncarnation { node, incarnation: self.nodes[node].incarnation, partition };
                self.with(address, |replica, cx| replica.on_request(cx, to, &frame, &[]));
            }
            SimulationEvent::Response(to, mut response) => {
                if self.is_unlucky(100) {
                    response = ServiceResponse::Again("the connection broke".into()).encode();
                }
                match to {
                    ReturnAddress::Nobody => {}
                    ReturnAddress::Client(queue, token) => self.responses.push((queue, token, response)),
                    ReturnAddress::Replica(of, ticket) => {
                        self.handle(SimulationEvent::Answer(of, ticket, Answer::Called(Ok(response))))
                    }
                }
            }
            SimulationEvent::Run(from, ticket, place, op) => self.execute(from, ticket, place, &op),
            SimulationEvent::Answer(to, ticket, answer) => {
                self.with(to, |replica, cx| replica.on_answer(cx, ticket, answer))
            }
            SimulationEvent::Producer(to, ticket) => {
                let id = self.count;
                self.with(to, |replica, cx| replica.on_producer(cx, ticket, Ok(id)));
            }
            SimulationEvent::Learn(node, partition) if self.is_reachable(node) => self.learn(node, partition),
            SimulationEvent::Learn(..) => {}
            SimulationEvent::Wake(address) => self.with(address, |_, _| {}),
            SimulationEvent::Save(of, save) => {
                let (is_stored, mut bytes) = (save.is_stored, Vec::new());
                let (state, saved) = save.write(&mut bytes);
                self.done(of, SnapshotJobResult::Returned(state));
                match saved {
                    Ok(saved) if is_stored => self.within(200, SimulationEvent::Store(of, saved, bytes)),
                    saved => {
                        self.done(of, SnapshotJobResult::Saved(saved.map_err(|error| error.to_string())))
                    }
                }
            }
            SimulationEvent::Store(of, saved, bytes) => {
                let mut copies =
                    [0; 8].map(|_| if self.is_unlucky(8) { 2 * self.below(2) } else { 1 }).into_iter();
                let log = &mut self.snapshot_logs[of.partition];
                let stored = snapshot::store(
                    saved,
                    &mut &bytes[..],
                    &mut FlakySnapshotPartition { log, copies: &mut || copies.next().unwrap_or(1) },
                );
                self.done(of, SnapshotJobResult::Saved(stored.map_err(|error| error.to_string())));
            }
            SimulationEvent::Load(of, load) => {
                self.loads += 1;
                let loaded = load.read(&mut FlakySnapshotPartition {
                    log: &mut self.snapshot_logs[of.partition],
                    copies: &mut || 1,
                });
                self.done(of, SnapshotJobResult::Loaded(loaded.map_err(|error| error.to_string())));
            }
            SimulationEvent::Elect(partition) => {
                let first = self.leaders[partition];
                let able =
                    (first..first + NODES).map(|node| node % NODES).find(|node| self.is_reachable(*node));
                self.leaders[partition] = able.unwrap_or(first);
                self.tell_all(partition);
            }
            SimulationEvent::Heal(node) => self.heal(node),
        }
    }

    #[inline]
    fn done(&mut self, to: ReplicaIncarnation, done: SnapshotJobResult) {
        self.with(to, |replica, cx| replica.on_done(cx.now, done));
    }

    #[inline]
    pub fn tell_all(&mut self, partition: usize) {
        (0..NODES).for_each(|node| self.soon(SimulationEvent::Learn(node, partition)));
    }

    #[inline]
    fn learn(&mut self, node: usize, partition: usize) {
        let others = || (0..NODES).filter(move |other| *other != node);
        let role = ServiceRole {
            leads: self.leaders[partition] == node,
            others: others().map(|other| NodeId(other as u32)).collect(),
            in_sync: others()
                .filter(|other| self.is_reachable(*other))
                .map(|other| NodeId(other as u32))
                .collect(),
            skipped: self
                .skipped
                .iter()
                .filter(|(of, _)| *of == partition)
                .map(|(_, offset)| *offset)
                .collect(),
            ..ServiceRole::default()
        };
        let address = ReplicaIncarnation { node, incarnation: self.nodes[node].incarnation, partition };
        let (hosted, end) = (&mut self.nodes[node].replicas[partition], self.logs[partition].end);
        hosted.known = end;
        let woken = hosted.watch.take_if(|(_, known)| *known < end);
        self.with(address, |replica, cx| {
            replica.set_role(role);
            woken.into_iter().for_each(|(ticket, _)| replica.on_answer(cx, ticket, Answer::Readable));
        });
    }

    #[inline]
    fn execute(&mut self, from: ReplicaIncarnation, ticket: u32, place: ServiceOpTarget, op: &Op) {
        let ReplicaIncarnation { node, partition, .. } = from;
        let is_refused = self.is_unlucky(100)
            || (place == ServiceOpTarget::Own
                && (self.leaders[partition] != node || !self.is_reachable(node)));
        let log = match &place {
            ServiceOpTarget::Snapshots => &mut self.snapshot_logs[partition],
            ServiceOpTarget::Topic(name, index) => {
                &mut self.topics.get_mut(name).expect("the replica has seen it")[*index as usize]
            }
            _ => &mut self.logs[partition],
        };
        let mut answer = match op {
            _ if is_refused => Answer::refusal(op, PartitionError::NotLeader),
            Op::Append { records, .. } => Answer::Appended(log.append(records)),
            Op::DeleteRecords { before, .. } => Answer::Deleted(Ok(log.trim(before.unwrap_or_default().0))),
            _ => unreachable!("a replica does not ask for {op:?}"),
        };
        if self.is_unlucky(50) {
            answer = Answer::refusal(op, PartitionError::TimedOut);
        }
        self.soon(SimulationEvent::Answer(from, ticket, answer));
        if place == ServiceOpTarget::Own {
            self.tell_all(partition);
        }
    }

    #[inline]
    fn hosted(&mut self, at: ReplicaIncarnation) -> Option<&mut SimulatedReplica> {
        let node = &mut self.nodes[at.node];
        node.replicas.get_mut(at.partition).filter(|_| node.incarnation == at.incarnation)
    }

    /// Gives a replica an input, if it still lives, and carries out what follows.
    #[inline]
    fn with(
        &mut self,
        at: ReplicaIncarnation,
        input: impl FnOnce(&mut ServiceReplica<ReturnAddress>, ServiceContext<'_>),
    ) {
        let (now, node, topics) = (self.now, &mut self.nodes[at.node], &self.topics);
        let wall_ms = EPOCH_MS + (now.as_nanos() / 1_000_000) as i64 + node.skew_ms;
        let Some(hosted) = node.replicas.get_mut(at.partition).filter(|_| node.incarnation == at.incarnation)
        else {
            return;
        };
        let cx = ServiceContext {
            now,
            wall_ms,
            partitions_of: &|name| topics.get(name).map(|logs| logs.len() as u32),
        };
        input(&mut hosted.replica, cx);
        let due =
            hosted.replica.drive(cx).filter(|due| hosted.wake.is_none_or(|wake| wake <= now || *due < wake));
        hosted.wake = due.or(hosted.wake);
        due.into_iter().for_each(|due| self.at(due, SimulationEvent::Wake(at)));
        while let Some(output) = self.hosted(at).and_then(|hosted| hosted.replica.poll_output()) {
            self.carry_out(at, output);
        }
    }

    #[inline]
    fn carry_out(&mut self, at: ReplicaIncarnation, output: Output<ReturnAddress>) {
        match output {
            Output::Respond(to, response) => self.soon(SimulationEvent::Response(to, response)),
            Output::Run(ticket, _, Op::Read { offset, .. }) => {
                let count = 1 + self.below(8) as usize;
                let hosted = &mut self.nodes[at.node].replicas[at.partition];
                let read = self.logs[at.partition].read(offset.0, hosted.known, count);
                hosted.watch =
                    read.as_ref().is_ok_and(|read| read.watching).then_some((ticket, hosted.known));
                self.at(self.now, SimulationEvent::Answer(at, ticket, Answer::Read(read)));
            }
            Output::Run(ticket, place, Op::Call(frame)) => {
                let (node, partition) = match place {
                    ServiceOpTarget::Node(node, index) => (node.0 as usize, index as usize),
                    ServiceOpTarget::Partition(index) => (self.leaders[index as usize], index as usize),
                    _ => unreachable!("only services take calls"),
                };
                self.request(node, partition, frame, ReturnAddress::Replica(at, ticket));
            }
            Output::Run(ticket, place, op) => {
                let mut time = self.arrival();
                if let Some(hosted) = self.hosted(at).filter(|_| place == ServiceOpTarget::Own) {
                    time = time.max(hosted.last_run);
                    hosted.last_run = time;
                }
                self.at(time, SimulationEvent::Run(at, ticket, place, op));
            }
            Output::NewProducer(ticket) => self.soon(SimulationEvent::Producer(at, ticket)),
            Output::Save(save) => self.within(100, SimulationEvent::Save(at, save)),
            Output::Load(load) => self.within(100, SimulationEvent::Load(at, load)),
            Output::Free(_) => {}
            Output::RaiseLevel(_) | Output::HandOver(..) => unreachable!("the role gives no cause for it"),
        }
    }
}
