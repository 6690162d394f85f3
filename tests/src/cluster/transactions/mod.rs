//! Simulates transactions in a cluster, with producers and one `read_committed` consumer per replica.
//! Client requests and RPCs between nodes may be lost, or arrive long after the sender has timed out.
//!
//! After the faults end, each transactional id commits once more. The consumers then read every replica from its start
//! until no transaction is open. [`crate::checkers::transactions`] audits the result. In a run that forgets, records
//! are deleted and compacted meanwhile, and [`crate::checkers::tables`] audits what is left.

mod consumer;
mod producer;

use std::collections::BTreeMap;
use std::time::Duration;

use highwater::control::{Input, LocalId, TxnCallId};
use highwater::metadata::image::Image;
use highwater::metadata::request::{Reply, Request};
use highwater::metadata::transactions::{TxnError, TxnRequest};
use highwater_shards::ids::{NodeId, Offset, PartitionId, PartitionIndex, TopicId};
use highwater_shards::mail::{Answer, Op, PartitionError};
use highwater_shards::time::Instant;

use self::consumer::SimTxnConsumer;
use self::producer::{SimTxnProducer, TxnProducerStep};
use super::controls::{PlaneNodeEvent, SimClusterEvent, to_host};
use super::plane::ClusterCx;
use super::{index_of, node_id};
use crate::checkers::tables::TableChecker;
use crate::checkers::transactions::{NAME, TransactionChecker};
use crate::checkers::{CheckResult, broken};
use crate::cluster::controls::harness;
use crate::judge::Judge as _;

/// Flag bit in a shard operation's id. Set if a simulated client sent the operation, clear if the control plane did.
pub const OF_CLIENT: u64 = 1 << 63;
/// Flag bit in the id of a request to a control plane that concerns these transactions.
pub const OF_TRANSACTIONS: u64 = 1 << 40;
/// How long a client or a node waits for an answer while there are faults.
const PATIENCE: Duration = Duration::from_millis(400);

#[derive(Debug)]
enum TxnClientMessage {
    Control(Request),
    Shard(PartitionId, Op),
}

#[derive(Debug)]
enum TxnClientRole {
    Producer(SimTxnProducer),
    Consumer(SimTxnConsumer),
    /// Deletes the records of an ordinary topic that were acknowledged.
    Deleter {
        partition: PartitionId,
        before: Offset,
    },
}

#[derive(Debug)]
struct SimTxnClient {
    role: TxnClientRole,
    /// The id of the client's pending timer. A request uses the same id as its timeout timer.
    number: u64,
    is_waiting: bool,
    /// The node that has got the client's last request.
    asked: NodeId,
    /// Whether the client has finished the workload's current `TxnWorkloadStage`.
    is_done: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum TxnWorkloadStage {
    Faults,
    LastCommits,
    LastOffsets,
    Audit,
    #[default]
    Over,
}

#[derive(Debug, Default)]
pub struct TxnWorkload {
    stage: TxnWorkloadStage,
    /// All producers, followed by all consumers.
    /// After the faults end, only one producer per transactional id continues, to commit a last transaction.
    clients: Vec<SimTxnClient>,
    /// Number of transactional ids. The first `groups` clients are the producers that continue after the faults.
    groups: usize,
    /// The partitions that transactions write records to, each with the end offset of its last acknowledged batch.
    acked: BTreeMap<PartitionId, Offset>,
    /// Pending RPCs between nodes. Maps the simulator's request id to the caller's (node index, incarnation, call id).
    calls: BTreeMap<u64, (usize, u32, TxnCallId)>,
    last: u64,
    pub checker: TransactionChecker,
    tables: TableChecker,
    pub rewound_batches_refused: u64,
}

fn input(node: usize, incarnation: u32, input: Input) -> SimClusterEvent {
    to_host(node, incarnation, harness::HarnessEvent::Input(input))
}

impl TxnWorkload {
    pub fn new() -> Self {
        Self { last: OF_TRANSACTIONS, ..Self::default() }
    }

    /// Starts the clients, once the topics exist.
    pub fn begin(&mut self, cx: &mut ClusterCx<'_>) {
        let at = cx.config.client_topics();
        let partition = |index| PartitionId { topic: TopicId(at as u128 + 1), index: PartitionIndex(index) };
        self.acked =
            (0..cx.config.topics[at].partitions).map(|index| (partition(index), Offset::ZERO)).collect();
        (self.stage, self.groups) = (TxnWorkloadStage::Faults, 2 + cx.rng.index(2));
        let producers = 0..self.groups + cx.rng.index(2);
        let mut roles: Vec<TxnClientRole> = producers
            .map(|n| TxnClientRole::Producer(SimTxnProducer::new(n % self.groups, cx.rng.flip())))
            .collect();
        for &partition in self.acked.keys() {
            roles.extend(
                (0..cx.config.nodes)
                    .map(|node| TxnClientRole::Consumer(SimTxnConsumer::new(node, partition))),
            );
        }
        if cx.config.forgets {
            let first = |index| PartitionId { topic: TopicId(1), index: PartitionIndex(index) };
            let partitions = (0..cx.config.topics[0].partitions).map(first);
            roles.extend(
                partitions.map(|partition| TxnClientRole::Deleter { partition, before: Offset::ZERO }),
            );
        }
        for role in roles {
            self.clients.push(SimTxnClient {
                role,
                number: 0,
                is_waiting: false,
                asked: node_id(0),
                is_done: false,
            });
            self.rest(self.clients.len() - 1, Duration::ZERO, cx);
        }
    }

    pub fn heal(&mut self) {
        if self.stage == TxnWorkloadStage::Faults {
            self.stage = TxnWorkloadStage::LastCommits;
            self.clients[self.groups..].iter_mut().for_each(|client| client.is_done = true);
        }
    }

    /// Says which client has not finished.
    pub fn why_unrecovered(&self) -> Option<String> {
        let client = self.clients.iter().find(|client| !client.is_done)?;
        Some(format!("transactions are at {:?}, and wait for {:?}", self.stage, client.role))
    }

    /// Schedules the client's next action after `time`.
    /// The client will ignore its earlier timers, and any responses to its earlier requests.
    fn rest(&mut self, at: usize, time: Duration, cx: &mut ClusterCx<'_>) {
        self.last += 1;
        (self.clients[at].number, self.clients[at].is_waiting) = (self.last, false);
        cx.later.push((cx.now + time, SimClusterEvent::Transaction(self.last)));
    }

    fn find(&self, number: u64) -> Option<usize> {
        self.clients.iter().position(|client| client.number == number && !client.is_done)
    }

    fn patience(&self) -> Duration {
        if self.stage == TxnWorkloadStage::Faults { PATIENCE } else { PATIENCE * 5 }
    }

    fn arrival(&self, cx: &mut ClusterCx<'_>) -> Instant {
        let is_late = self.stage == TxnWorkloadStage::Faults && cx.rng.chance(20);
        cx.now
            + if is_late {
                cx.rng.between(Duration::ZERO, PATIENCE * 2)
            } else {
                cx.rng.tailed(&cx.config.net)
            }
    }

    fn send(&self, node: usize, message: TxnClientMessage, cx: &mut ClusterCx<'_>) {
        let (at, incarnation) = (self.arrival(cx), cx.net.node(node).incarnation);
        cx.judge
            .tell(|| format!("request {} reaches node {} at {at:?}: {message:?}", self.last, node_id(node)));
        let event = match message {
            TxnClientMessage::Control(request) => {
                input(node, incarnation, Input::Local { id: LocalId(self.last), request })
            }
            TxnClientMessage::Shard(partition, op) => SimClusterEvent::Node(
                node,
                incarnation,
                PlaneNodeEvent::Op(self.last | OF_CLIENT, partition, op),
            ),
        };
        cx.later.push((at, event));
    }

    /// Sends an RPC from the control plane of node `from` to the control plane of node `to`.
    ///
    /// A timeout error is always scheduled too. Node `from` uses whichever arrives first, the response or the error.
    pub fn call(
        &mut self,
        from: usize,
        id: TxnCallId,
        to: usize,
        request: TxnRequest,
        cx: &mut ClusterCx<'_>,
    ) {
        let incarnation = cx.net.node(from).incarnation;
        let failed = Input::TxnCalled { id, result: Err(TxnError::NotAvailable) };
        cx.later.push((cx.now + self.patience() / 2, input(from, incarnation, failed)));
        if cx.net.is_open(from, to) {
            self.last += 1;
            self.calls.insert(self.last, (from, incarnation, id));
            self.send(to, TxnClientMessage::Control(Request::Transaction(request)), cx);
        }
    }

    pub fn turn(&mut self, number: u64, image: &Image, cx: &mut ClusterCx<'_>) -> CheckResult {
        let Some(at) = self.find(number) else { return Ok(()) };
        let restarts = self.stage == TxnWorkloadStage::Faults && cx.rng.chance(10);
        let client = &mut self.clients[at];
        let request = match &mut client.role {
            TxnClientRole::Producer(producer) => {
                if restarts {
                    *producer = SimTxnProducer::new(producer.group, cx.rng.flip());
                } else if client.is_waiting {
                    producer.on_silence(cx.rng);
                } else if producer.steps.is_empty() {
                    producer.begin(
                        &Vec::from_iter(self.acked.keys().copied()),
                        image,
                        &mut self.checker,
                        cx.config.forgets.then_some(&mut self.tables),
                        cx.rng,
                    );
                }
                producer
                    .request(image, &mut self.checker, cx.rng, |node| cx.net.clock(index_of(node), cx.now))
            }
            TxnClientRole::Deleter { partition, before } => {
                // A request that got no answer is repeated.
                if !client.is_waiting {
                    *before = Offset(cx.judge.committed.acked_end(*partition, before.0));
                }
                cx.judge.deletions.on_asked(*partition, *before);
                image.partition(*partition).and_then(|state| state.leader).map(|leader| {
                    let deadline = cx.net.clock(index_of(leader), cx.now) + PATIENCE * 2;
                    (
                        leader,
                        TxnClientMessage::Shard(
                            *partition,
                            Op::DeleteRecords { before: Some(*before), deadline },
                        ),
                    )
                })
            }
            TxnClientRole::Consumer(consumer) => {
                let replicas = image.partition(consumer.partition).map_or(&[][..], |state| &state.replicas);
                if !replicas.contains(&node_id(consumer.node)) && self.stage == TxnWorkloadStage::Audit {
                    // The partition may move meanwhile to a node whose consumer is done.
                    let other = replicas.first().expect("a partition has a replica");
                    *consumer = SimTxnConsumer::new(index_of(*other), consumer.partition);
                }
                let SimTxnConsumer { node, partition, next, .. } = *consumer;
                let read = Op::Read {
                    from_follower: true,
                    nearer: Vec::new(),
                    current_epoch: None,
                    offset: next,
                    bytes_max: *cx.rng.pick(&[1, 500, 100_000]),
                    first_batch_whole: true,
                    watch_below_bytes: 0,
                };
                Some((node_id(node), TxnClientMessage::Shard(partition, Op::Committed(Box::new(read)))))
            }
        };
        self.rest(at, if request.is_some() { self.patience() } else { PATIENCE / 8 }, cx);
        if let Some((node, message)) = request {
            self.clients[at].is_waiting = true;
            self.clients[at].asked = node;
            self.send(index_of(node), message, cx);
        }
        Ok(())
    }

    /// Routes a reply from `node`'s control plane to the requester, which is a producer or another node.
    pub fn on_reply(
        &mut self,
        node: usize,
        id: LocalId,
        reply: Reply,
        cx: &mut ClusterCx<'_>,
    ) -> CheckResult {
        cx.judge.tell(|| format!("request {} is answered: {reply:?}", id.0));
        if let Some((caller, incarnation, id)) = self.calls.remove(&id.0) {
            if let (Reply::Transaction(result), true) = (reply, cx.net.is_open(node, caller)) {
                let at = self.arrival(cx);
                cx.later.push((at, input(caller, incarnation, Input::TxnCalled { id, result })));
            }
            return Ok(());
        }
        let Some(at) = self.find(id.0) else { return Ok(()) };
        let TxnClientRole::Producer(producer) = &mut self.clients[at].role else {
            unreachable!("consumers ask shards")
        };
        let has_committed = producer
            .on_reply(reply, &mut self.checker)
            .map_err(|why| broken(NAME, format!("{producer:?}: {why}")))?;
        match self.stage {
            TxnWorkloadStage::LastCommits if has_committed => self.finish(at, cx),
            TxnWorkloadStage::LastOffsets if producer.steps.is_empty() => self.finish(at, cx),
            _ => {
                self.rest(at, self.arrival(cx) - cx.now + Duration::from_millis(2), cx);
                Ok(())
            }
        }
    }

    /// Handles a shard's answer to a client.
    pub fn on_answer(&mut self, number: u64, answer: Answer, cx: &mut ClusterCx<'_>) -> CheckResult {
        let Some(at) = self.find(number ^ OF_CLIENT) else { return Ok(()) };
        let mut rest_max = PATIENCE;
        let asked = index_of(self.clients[at].asked);
        match (&mut self.clients[at].role, answer) {
            (TxnClientRole::Producer(producer), Answer::Appended(result)) => {
                let TxnProducerStep::Append(partition, _) = producer.steps[0] else {
                    unreachable!("it has appended")
                };
                // A deposed leader that does not know it yet may lack the earlier batches.
                let is_deposed = !cx.config.is_single_node && cx.judge.known(partition, asked).led.is_none();
                let result = result.map_err(|error| match error {
                    PartitionError::OutOfOrderSequence if is_deposed => PartitionError::NotLeader,
                    error => error,
                });
                let may_abort = cx.config.careless_aborts && self.stage == TxnWorkloadStage::Faults;
                if may_abort && result.is_ok() && !producer.bumps_epoch && cx.rng.chance(100) {
                    producer.abort_carelessly();
                } else {
                    producer
                        .on_appended(result.err(), cx.config.log(partition).retention_bytes.is_some())
                        .map_err(|why| broken(NAME, format!("{producer:?}: {why}")))?;
                }
                self.rewound_batches_refused +=
                    u64::from(result.err() == Some(PartitionError::SequenceBeforeMarker));
                if let Ok(appended) = result {
                    self.acked
                        .entry(partition)
                        .and_modify(|end| *end = appended.base_offset.plus(1).max(*end));
                }
                rest_max /= 20;
            }
            (TxnClientRole::Consumer(consumer), Answer::Read(Ok(read))) => {
                consumer.on_read(&mut self.checker, &read)?;
                let end = read.high_watermark.max(self.acked[&consumer.partition]);
                if self.stage == TxnWorkloadStage::Audit
                    && consumer.next >= end
                    && (!cx.config.log(consumer.partition).compact
                        || consumer.audit(&self.tables, &self.checker)?)
                {
                    return self.finish(at, cx);
                }
                if !read.records.is_empty() {
                    rest_max /= 20;
                }
            }
            (TxnClientRole::Consumer(consumer), Answer::Read(Err(error))) => {
                consumer.on_error(error, cx.config)?
            }
            (TxnClientRole::Deleter { partition, before }, Answer::Deleted(Ok(_))) => {
                cx.judge.on_deleted(*partition, *before);
                rest_max *= 4;
            }
            _ => {}
        }
        self.rest(at, cx.rng.between(Duration::ZERO, rest_max), cx);
        Ok(())
    }

    /// Marks a client as done with the current stage of the workload. Once all clients are done, starts the next stage.
    fn finish(&mut self, at: usize, cx: &mut ClusterCx<'_>) -> CheckResult {
        self.clients[at].is_done = true;
        if self.clients.iter().any(|client| !client.is_done) {
            return Ok(());
        }
        self.stage = match self.stage {
            TxnWorkloadStage::LastCommits => TxnWorkloadStage::LastOffsets,
            TxnWorkloadStage::LastOffsets => TxnWorkloadStage::Audit,
            _ => TxnWorkloadStage::Over,
        };
        for at in 0..self.clients.len() {
            match (self.stage, &mut self.clients[at].role) {
                (TxnWorkloadStage::LastOffsets, TxnClientRole::Producer(producer)) => {
                    producer.steps = [TxnProducerStep::Fetch].into()
                }
                (TxnWorkloadStage::Audit, TxnClientRole::Consumer(consumer)) => consumer.rewind(),
                (TxnWorkloadStage::Over, TxnClientRole::Producer(producer)) if !cx.config.forgets => {
                    self.checker.audit(producer.group, producer.input)?;
                    continue;
                }
                _ => continue,
            }
            self.clients[at].is_done = false;
            self.rest(at, Duration::ZERO, cx);
        }
        Ok(())
    }
}
