//! A simulated client, with one connection to each node. Its [`ClientRole`] decides which calls it
//! sends. Most calls go to the leader that the client knows, and some to another node.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use highwater_shards::ids::{ConnId, PartitionId};
use highwater_shards::mail::Acks;
use highwater_shards::time::Instant;

use crate::auditor::Auditor;
use crate::buffers::take_frame;
use crate::checkers::{Violation, answered, broken};
use crate::config::Config;
use crate::consumer::SimConsumer;
use crate::judge::{Judge, KnownWatermarks};
use crate::net::{index_of, node_id};
use crate::plane::CommittedAssignments;
use crate::producer::SimProducer;
use crate::records::Uid;
use crate::rng::Rng;
use crate::sent_batches::BootNumber;
use crate::wire::{WireAnswer, WireCall, WireProtocol};
use crate::world::Counts;

/// How long a simulated client sleeps between steps once it has no work left.
const IDLE: Duration = Duration::from_millis(200);
/// Maximum number of calls that a client sends in one turn.
const CALLS_MAX: u32 = 8;

#[derive(Debug)]
pub struct SimClient {
    pub id: usize,
    pub role: ClientRole,
    pub rng: Rng,
    links: BTreeMap<usize, ClientLink>,
    next_correlation: u32,
    /// The id of the client's latest scheduled wake-up. Wake-ups with older ids are ignored.
    pub wake_id: u64,
}

/// The client's end of a connection.
#[derive(Debug)]
struct ClientLink {
    conn: ConnId,
    incarnation: BootNumber,
    /// The calls that wait for an answer, oldest first.
    open: VecDeque<OpenCall>,
    received: BytesMut,
    /// Whether the client reads what the node sends. Clients pause at random.
    reading: bool,
    reading_since: Instant,
}

/// A call that waits for its answer.
#[derive(Debug)]
pub struct OpenCall {
    correlation: u32,
    pub call: WireCall,
    /// The ids of the batches that an append call carries, in order. Empty for other calls.
    pub uids: Vec<Uid>,
    pub sent_at: Instant,
    pub known: KnownWatermarks,
    /// Index of the node to which the call was sent.
    pub node: usize,
    /// The incarnation (process run) of that node.
    pub incarnation: BootNumber,
    /// Whether the client has done nothing that could delay the answer. This requires that:
    /// - no other call was waiting when this call was sent, and
    /// - the client has not paused reading since then.
    pub undisturbed: bool,
}

#[derive(Debug)]
pub enum ClientRole {
    Producer(SimProducer),
    Consumer(SimConsumer),
    Auditor(Auditor),
}

/// An action of a client, which the simulation carries out.
#[derive(Debug)]
pub enum ClientAction {
    /// Connects to a node. The second number selects one of its shards.
    Connect(usize, usize),
    Frame(usize, Bytes),
    Disconnect(usize),
    Reading(usize, bool),
}

/// What a client can see of the simulation on its turn.
#[derive(Debug)]
pub struct ClientContext<'a> {
    pub now: Instant,
    pub config: &'a Config,
    pub judge: &'a mut dyn Judge,
    /// The existing partitions.
    pub partitions: &'a [PartitionId],
    /// The leader and replicas of each partition, for routing calls. May be outdated.
    pub committed_assignments: Option<&'a CommittedAssignments>,
    /// The assignments as they are now. Only the counts use them.
    pub actual_assignments: Option<&'a CommittedAssignments>,
    pub counts: &'a mut Counts,
    /// Indexes of the nodes that accept connections.
    pub serving: Vec<usize>,
    /// Whether the faults are over.
    pub healing: bool,
}

/// What a client does next, as decided by its [`ClientRole`].
#[derive(Debug)]
pub enum ClientStep {
    /// Send a call. The fields are the node's index, the call, and the ids of any batches that the call appends.
    Call(usize, WireCall, Vec<Uid>),
    /// Do nothing until this time has passed or an answer arrives.
    Rest(Duration),
}

impl ClientContext<'_> {
    /// Returns the index of the node to which a client sends calls
    /// for a partition. This is usually the partition's leader.
    pub fn leader(&mut self, partition: PartitionId, rng: &mut Rng) -> usize {
        let lost = !self.healing && self.config.features.lost_clients && rng.chance(50);
        let known = self
            .committed_assignments
            .and_then(|committed_assignments| committed_assignments.get(&partition))
            .filter(|_| !lost);
        let known = known.and_then(|a| a.leader);
        let node = known.map_or_else(|| rng.index(self.config.nodes), index_of);
        if self.is_led_by_another(partition, node) {
            self.counts.leaders_missed_by_chance += u64::from(lost);
            self.counts.leaders_missed_by_old_views += u64::from(known.is_some());
        }
        node
    }

    /// Whether the partition has a leader, and that is not `node`.
    pub fn is_led_by_another(&self, partition: PartitionId, node: usize) -> bool {
        let leader = self.actual_assignments.and_then(|actual| actual.get(&partition)?.leader);
        leader.is_some_and(|leader| leader != node_id(node))
    }

    /// Returns the indexes of the nodes that have replicas of the partition.
    pub fn replicas(&self, partition: PartitionId) -> Vec<usize> {
        let known = self
            .committed_assignments
            .and_then(|committed_assignments| committed_assignments.get(&partition));
        known.map_or_else(|| vec![0], |a| a.replicas.iter().copied().map(index_of).collect())
    }

    /// Adds a line to the printed trace, if the run is printed.
    fn tell(&mut self, line: impl FnOnce() -> String) {
        if let Some(commentary) = self.judge.commentary() {
            commentary.push(line());
        }
    }
}

impl SimClient {
    pub fn new(id: usize, role: ClientRole, rng: Rng) -> Self {
        Self { id, role, rng, links: BTreeMap::new(), next_correlation: 0, wake_id: 0 }
    }

    /// Whether the client has nothing left to do and waits for no answer.
    pub fn is_done(&self) -> bool {
        let idle = self.links.values().all(|l| l.open.is_empty());
        match &self.role {
            ClientRole::Producer(p) => idle && p.is_done(),
            ClientRole::Consumer(_) => true,
            ClientRole::Auditor(a) => a.is_done(),
        }
    }

    fn is_retired(&self, context: &ClientContext<'_>) -> bool {
        match &self.role {
            ClientRole::Producer(p) => p.is_done(),
            ClientRole::Consumer(_) => context.healing,
            ClientRole::Auditor(_) => false,
        }
    }

    pub fn waits_for(&self, node: usize) -> bool {
        self.links.get(&node).is_some_and(|link| !link.open.is_empty())
    }

    pub fn conn(&self, node: usize) -> Option<ConnId> {
        self.links.get(&node).map(|l| l.conn)
    }

    /// Runs one step of the client, and appends the resulting network actions to `acts`. Returns the delay until the
    /// next step. A response may trigger that step sooner.
    pub fn turn<W: WireProtocol>(
        &mut self,
        wire: &W,
        context: &mut ClientContext<'_>,
        acts: &mut Vec<ClientAction>,
    ) -> Result<Duration, Violation> {
        for node in context.serving.iter().copied() {
            if !self.links.contains_key(&node) && (self.links.is_empty() || self.rng.chance(300)) {
                acts.push(ClientAction::Connect(node, self.rng.index(16)));
            }
        }
        if self.links.is_empty() {
            return Ok(self.rng.between(Duration::from_micros(200), Duration::from_millis(3)));
        }
        for link in self.links.values().filter(|link| link.reading) {
            if let Some(oldest) = link.open.front() {
                let since = oldest.sent_at.max(link.reading_since) + context.config.fault_lasts.end;
                answered::on_waiting(&oldest.call, since, context.now)?;
            }
        }
        let features = &context.config.features;
        if !context.healing
            && features.disconnects
            && self.rng.chance(4)
            && let Some((&node, _)) = self.links.iter().next()
        {
            acts.push(ClientAction::Disconnect(node));
            return Ok(Duration::from_micros(100));
        }
        for (&node, link) in &mut self.links {
            let changes = match link.reading {
                true => !context.healing && features.paused_clients && self.rng.chance(8),
                false => context.healing || self.rng.chance(60),
            };
            if changes {
                link.reading = !link.reading;
                link.reading_since = context.now;
                link.open.iter_mut().for_each(|open| open.undisturbed = false);
                acts.push(ClientAction::Reading(node, link.reading));
            }
        }
        for _ in 0..CALLS_MAX {
            let open = self.links.values().map(|l| l.open.len()).sum();
            let next = match &mut self.role {
                ClientRole::Producer(p) => p.next_move(context, &mut self.rng, open),
                ClientRole::Consumer(c) => c.next_move(context, &mut self.rng, open),
                ClientRole::Auditor(a) => a.next_move(context, &mut self.rng, open),
            };
            let (node, call, uids) = match next {
                ClientStep::Call(node, call, uids) => (node, call, uids),
                ClientStep::Rest(_) if open == 0 && self.is_retired(context) => return Ok(IDLE),
                ClientStep::Rest(time) => return Ok(time),
            };
            let Some(link) = self.links.get_mut(&node) else {
                // There is no connection to the node now.
                if let ClientRole::Producer(p) = &mut self.role {
                    p.lost(&call, &uids, context.now);
                }
                return Ok(self.rng.between(Duration::from_micros(500), Duration::from_millis(3)));
            };
            let correlation = self.next_correlation;
            self.next_correlation += 1;
            let (id, name) = (self.id, node_id(node));
            context.tell(|| format!("client {id} sends call {correlation} to node {name}, batches {uids:?}"));
            acts.push(ClientAction::Frame(node, wire.encode(&call, correlation)));
            uids.iter().for_each(|&uid| context.judge.on_sent(uid));
            if call.is_answered() {
                let known = call.partition().map(|id| context.judge.known(id, node)).unwrap_or_default();
                let (incarnation, undisturbed) = (link.incarnation, link.open.is_empty() && link.reading);
                let sent_at = context.now;
                link.open.push_back(OpenCall {
                    correlation,
                    call,
                    uids,
                    sent_at,
                    known,
                    node,
                    incarnation,
                    undisturbed,
                });
            }
        }
        Ok(Duration::from_micros(50))
    }

    pub fn connected(&mut self, node: usize, incarnation: BootNumber, conn: ConnId, now: Instant) {
        let (open, received) = (VecDeque::new(), BytesMut::new());
        self.links.insert(
            node,
            ClientLink { conn, incarnation, open, received, reading: true, reading_since: now },
        );
        if let ClientRole::Producer(p) = &mut self.role {
            p.connected();
        }
    }

    /// Handles the end of the connection to a node. Its open calls will never be answered.
    pub fn disconnected(&mut self, node: usize) {
        if let Some(link) = self.links.remove(&node)
            && let ClientRole::Producer(p) = &mut self.role
        {
            link.open.iter().for_each(|open| p.lost(&open.call, &open.uids, open.sent_at));
        }
    }

    /// Handles bytes from a node. Returns whether they completed an answer, so that the client may act again.
    ///
    /// A violation consumes the answer that caused it. Later answers stay buffered until the next call.
    pub fn receive<W: WireProtocol>(
        &mut self,
        wire: &W,
        node: usize,
        bytes: &[u8],
        context: &mut ClientContext<'_>,
    ) -> Result<bool, Violation> {
        let Some(link) = self.links.get_mut(&node) else { return Ok(false) };
        link.received.extend_from_slice(bytes);
        let mut any = false;
        while let Some(frame) = take_frame(&mut link.received) {
            any = true;
            let Some(open) = link.open.pop_front() else {
                answered::on_answer(0, None)?;
                return Ok(any);
            };
            let heard = wire.decode(&open.call, frame).map_err(|e| broken("wire", e))?;
            answered::on_answer(heard.correlation, Some(open.correlation))?;
            if let Some(revision) = heard.revision {
                context.judge.revisions().on_shown(link.conn, revision)?;
            }
            let id = self.id;
            context.tell(|| format!("client {id}: {} -> {}", open.describe(), describe(&heard.said)));
            match &mut self.role {
                ClientRole::Producer(p) => p.hear(&open, heard.said, context)?,
                ClientRole::Consumer(c) => c.hear(&open, heard.said, context)?,
                ClientRole::Auditor(a) => a.hear(&open, heard.said, context)?,
            }
        }
        Ok(any)
    }
}

#[cfg(test)]
impl SimClient {
    /// Makes the client wait for one more answer from `node`, without sending a call.
    pub(crate) fn expect_answer(&mut self, node: usize) {
        let link = self.links.get_mut(&node).unwrap();
        link.open.push_back(OpenCall {
            correlation: self.next_correlation,
            call: WireCall::NewProducer,
            uids: Vec::new(),
            sent_at: Instant::ZERO,
            known: KnownWatermarks::default(),
            node,
            incarnation: link.incarnation,
            undisturbed: false,
        });
        self.next_correlation += 1;
    }
}

impl OpenCall {
    /// Whether the call is an append that waits for all in-sync replicas.
    pub fn is_for_all(&self) -> bool {
        matches!(self.call, WireCall::Append { acks: Acks::All, .. })
    }

    /// Describes the call for the printed trace.
    fn describe(&self) -> String {
        let what = match &self.call {
            WireCall::Append { partition, acks, .. } => {
                format!("append {:?} to {partition}, {acks:?}", self.uids)
            }
            WireCall::Read(r) => format!("read {} at {}", r.partition, r.offset),
            WireCall::Locate { partition, at } => format!("locate {at:?} of {partition}"),
            WireCall::NewProducer => "new producer".to_owned(),
        };
        format!("call {} to node {}, {what}", self.correlation, node_id(self.node))
    }
}

fn describe(said: &WireAnswer) -> String {
    match said {
        WireAnswer::Read(Ok(r)) => format!("up to {}, {} bytes", r.high_watermark, r.records.len()),
        other => format!("{other:?}"),
    }
}
