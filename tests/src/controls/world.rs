//! Drives the control planes through one seed: first with requests
//! and faults, then with time to recover. A last check follows.

use std::collections::BTreeMap;
use std::time::Duration;

use highwater::control::{Control, Input, LocalId, Output};
use highwater::metadata::command::{Command, CreateTopic, Entry};
use highwater::metadata::image::Image;
use highwater::metadata::request::{
    AlterConfig, ConfigChange, ConfigOp, ConfigResource, ElectionKind, MorePartitions, NewTopic, NodeChange,
    PartitionRef, Reassignment, Request, TopicRef,
};
use highwater_shards::ids::{NodeId, PartitionIndex, ShardId, TopicId};
use highwater_shards::mail::{FromControl, IsrChange, ToControl};
use highwater_shards::time::Instant;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::checkers::ControlCheckers;
use super::harness;
use super::node::{ControlSimNode, SHARDS};
use super::oracle::{ENTRY_BYTES_MAX, EntryOrigin, MetadataLogOracle};
use super::{ControlRunCounts, ControlRunOutcome, partitions};
use crate::checkers::{CheckResult, Violation, broken};
use crate::event_queue::EventQueue;
use crate::rng::Rng;

const NODES: usize = 3;
/// Duration of the first phase of a run, in which requests are sent and faults are injected.
const WORK: Duration = Duration::from_secs(40);
/// Time allowed for recovery after the faults end. Longer than any request timeout or backoff.
const HEAL: Duration = Duration::from_secs(60);
const REST_MAX: Duration = Duration::from_secs(20);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(8);
/// One in this many seeds has topics that are too large for one metadata log entry. Such a run takes ten times as long.
const STAGING_EVERY: u64 = 32;
/// Maximum number of events of a run. A run with more is taken for an endless loop.
const STEPS_MAX: u64 = 2_000_000;

#[derive(Debug)]
enum ControlWorldEvent {
    /// The workload sends a request to a random node.
    Ask,
    /// The script injects a fault.
    Fault,
    /// A proposal reaches the leader of the metadata log.
    Arrive {
        origin: EntryOrigin,
        entry: Entry,
    },
    Start {
        node: usize,
    },
    /// An event for one node: the node's index, its incarnation (start count), and the event.
    Node(usize, u32, ControlNodeEvent),
}

#[derive(Debug)]
enum ControlNodeEvent {
    Host(harness::HarnessEvent),
    /// The leaders on the node propose ISR changes, as if followers lagged or had caught up.
    ProposeIsr,
    /// The node gets the next entry of the metadata log, or a snapshot.
    Deliver,
    /// A shard processes its next message from the control plane.
    Shard(ShardId),
    Timer,
}

#[derive(Debug)]
pub struct ControlWorld {
    rng: Rng,
    queue: EventQueue<ControlWorldEvent>,
    now: Instant,
    oracle: MetadataLogOracle,
    nodes: Vec<ControlSimNode>,
    /// Unanswered requests. Maps a request number to (receiving node's index, node's incarnation, request).
    asked: BTreeMap<u64, (usize, u32, Request)>,
    asked_next: u64,
    /// Number of partitions of a large topic.
    large_partitions: u32,
    checkers: ControlCheckers,
    counts: ControlRunCounts,
    healing: bool,
    steps: u64,
    hash: u64,
    print: bool,
}

impl ControlWorld {
    pub fn new(seed: u64, print: bool) -> Self {
        let mut world = Self {
            rng: Rng::new(seed, "controls", 0),
            queue: EventQueue::new(Rng::new(seed, "controls queue", 0)),
            now: Instant::ZERO,
            oracle: MetadataLogOracle::new(),
            nodes: (1..).take(NODES).map(|id| ControlSimNode::new(NodeId(id))).collect(),
            asked: BTreeMap::new(),
            asked_next: 0,
            large_partitions: if seed % STAGING_EVERY == 1 { 2500 } else { 20 },
            checkers: ControlCheckers::default(),
            counts: ControlRunCounts::default(),
            healing: false,
            steps: 0,
            hash: 0,
            print,
        };
        for node in 0..NODES {
            world.after(500, ControlWorldEvent::Start { node });
        }
        world.elect();
        world.after(1000, ControlWorldEvent::Ask);
        world.after(3000, ControlWorldEvent::Fault);
        world
    }

    pub fn run(mut self) -> ControlRunOutcome {
        let violation = self.run_to_the_end().err();
        let time = Duration::from_nanos(self.now.as_nanos());
        ControlRunOutcome { hash: self.hash, counts: self.counts, time, violation }
    }

    fn run_to_the_end(&mut self) -> Result<(), Violation> {
        while let Some((at, event)) = self.queue.pop() {
            self.now = at;
            self.steps += 1;
            if self.steps > STEPS_MAX {
                return Err(broken("I11 liveness", "the nodes never come to rest"));
            }
            if self.now > Instant::ZERO + WORK && !self.healing {
                self.heal();
            }
            let end = Instant::ZERO + WORK + HEAL;
            // Work that began just before the end may still finish.
            if self.now > end + REST_MAX || (self.now > end && self.is_at_rest()) {
                break;
            }
            self.note(&event);
            self.on_event(event)?;
        }
        self.end()
    }

    /// Whether every node and its shards have applied the whole metadata log.
    fn is_at_rest(&self) -> bool {
        self.nodes.iter().all(|node| {
            let newest = self.oracle.newest().revision;
            node.host.applied == self.oracle.len()
                && node.host.proposal.is_none()
                && node.shards.iter().all(|shard| shard.told.is_empty() && shard.revision == newest)
        })
    }

    fn note(&mut self, event: &ControlWorldEvent) {
        let (kind, node, detail) = match event {
            ControlWorldEvent::Ask => (0, 0, self.asked_next),
            ControlWorldEvent::Fault => (1, 0, 0),
            ControlWorldEvent::Arrive { origin, entry } => (2, origin.0, entry.commands.len() as u64),
            ControlWorldEvent::Start { node } => (3, *node, 0),
            ControlWorldEvent::Node(node, incarnation, event) => match event {
                ControlNodeEvent::Host(harness::HarnessEvent::Keep(_, changes, _)) => {
                    (4, *node, changes.len() as u64)
                }
                ControlNodeEvent::Host(event) => (5, *node, xxh3_64(format!("{event:?}").as_bytes())),
                ControlNodeEvent::ProposeIsr => (6, *node, u64::from(*incarnation)),
                ControlNodeEvent::Deliver => (7, *node, u64::from(*incarnation)),
                ControlNodeEvent::Shard(shard) => (8, *node, u64::from(shard.0)),
                ControlNodeEvent::Timer => (9, *node, u64::from(*incarnation)),
            },
        };
        let numbers = [kind, node as u64, detail].map(u64::to_le_bytes);
        self.hash = xxh3_64_with_seed(numbers.as_flattened(), self.hash ^ self.now.as_nanos());
        if self.print {
            let words = format!("{event:?}");
            println!("{} {}", self.now.as_nanos(), words.chars().take(400).collect::<String>());
        }
    }

    /// Schedules an event at a random time within the next `ms_max` milliseconds.
    fn after(&mut self, ms_max: u64, event: ControlWorldEvent) {
        let delay = self.rng.between(Duration::from_micros(10), Duration::from_millis(ms_max));
        self.queue.push(self.now + delay, event);
    }

    /// Whether the node runs, and is still in the given incarnation.
    fn is_up(&self, node: usize, incarnation: u32) -> bool {
        self.nodes[node].host.incarnation == incarnation && self.nodes[node].host.control.is_some()
    }

    fn on_event(&mut self, event: ControlWorldEvent) -> CheckResult {
        match event {
            ControlWorldEvent::Ask => self.on_ask(),
            ControlWorldEvent::Fault => self.on_fault(),
            ControlWorldEvent::Start { node } => self.on_start(node),
            ControlWorldEvent::Arrive { origin, entry } => self.on_arrive(origin, entry),
            ControlWorldEvent::Node(node, incarnation, event) if self.is_up(node, incarnation) => {
                self.on_node_event(node, event)
            }
            ControlWorldEvent::Node(..) => Ok(()),
        }
    }

    fn on_node_event(&mut self, node: usize, event: ControlNodeEvent) -> CheckResult {
        let input = match event {
            ControlNodeEvent::Host(event) => self.nodes[node].host.on_event(event),
            ControlNodeEvent::ProposeIsr => return self.on_isr_proposal(node),
            ControlNodeEvent::Deliver => return self.on_deliver(node),
            ControlNodeEvent::Shard(shard) => return self.on_shard(node, shard),
            ControlNodeEvent::Timer => {
                self.nodes[node].timer.take_if(|at| *at <= self.now);
                let control = self.nodes[node].host.control.as_ref().expect("it is up");
                control.poll_timeout().filter(|&at| at <= self.now).map(|_| Input::Timeout)
            }
        };
        match input {
            Some(input) => self.input(node, input),
            None => Ok(()),
        }
    }

    fn input(&mut self, node: usize, input: Input) -> CheckResult {
        let host = &mut self.nodes[node].host;
        let outputs = host.handle(self.now, input)?;
        let (incarnation, timer) = (host.incarnation, host.control.as_ref().and_then(Control::poll_timeout));
        for output in outputs {
            self.on_output(node, output)?;
        }
        if let Some(at) = timer
            && self.nodes[node].timer.replace(at) != timer
        {
            self.queue
                .push(at.max(self.now), ControlWorldEvent::Node(node, incarnation, ControlNodeEvent::Timer));
        }
        Ok(())
    }

    fn on_output(&mut self, node: usize, output: Output) -> CheckResult {
        let incarnation = self.nodes[node].host.incarnation;
        match output {
            Output::Propose { proposal, entry } => {
                let bytes = entry.encode();
                if bytes.len() > ENTRY_BYTES_MAX {
                    return Err(broken("bounds", format!("an entry has {} bytes", bytes.len())));
                }
                if Entry::decode(&bytes).as_ref() != Ok(&entry) {
                    return Err(broken("bounds", "an entry does not survive its encoding"));
                }
                self.after(20, ControlWorldEvent::Arrive { origin: (node, incarnation, proposal), entry });
            }
            Output::ToShard { shard, message } => {
                self.nodes[node].shards[usize::from(shard.0)].told.push_back(message);
                self.after(5, ControlWorldEvent::Node(node, incarnation, ControlNodeEvent::Shard(shard)));
            }
            Output::Keep { id, changes } => {
                let kept = if !self.healing && self.rng.chance(50) {
                    harness::HarnessEvent::Input(Input::KeepFailed { id, reason: "disk full".to_owned() })
                } else {
                    harness::HarnessEvent::Keep(id, changes, Vec::new())
                };
                self.after(10, ControlWorldEvent::Node(node, incarnation, ControlNodeEvent::Host(kept)));
            }
            Output::LocalReply { id, reply } => {
                let Some((_, _, request)) = self.asked.remove(&id.0) else {
                    return Err(broken("I9 answers", format!("request {} was answered twice", id.0)));
                };
                self.checkers.answered(&request, reply, &mut self.counts)?;
            }
            Output::AskForLease { .. }
            | Output::AnswerLease { .. }
            | Output::CallTxn { .. }
            | Output::Ready => {}
            Output::Stopped { late, .. } => {
                if !late.is_empty() {
                    return Err(broken(
                        "I11 liveness",
                        format!("shards {late:?} of node {node} did not stop"),
                    ));
                }
                self.go(node);
            }
            Output::KeepWithArrivals { .. } | Output::Moved { .. } => {
                unreachable!("no partition changes shards")
            }
            Output::Fatal(_) => unreachable!("the host has reported it"),
        }
        Ok(())
    }

    fn on_start(&mut self, node: usize) -> CheckResult {
        if self.nodes[node].host.control.is_some() {
            return Ok(());
        }
        self.counts.incarnations += 1;
        self.nodes[node].start(&self.oracle, &mut self.rng);
        let incarnation = self.nodes[node].host.incarnation;
        self.tell_leader_to(node);
        self.after(50, ControlWorldEvent::Node(node, incarnation, ControlNodeEvent::Deliver));
        self.after(500, ControlWorldEvent::Node(node, incarnation, ControlNodeEvent::ProposeIsr));
        for shard in 0..SHARDS {
            let partitions = self.nodes[node].shards[usize::from(shard)].held.clone();
            let message = ToControl::Recovered { partitions };
            self.input(node, Input::FromShard { shard: ShardId(shard), message })?;
        }
        // The last leader was already about to stop when it was elected, so the log has none now.
        if self.healing && self.oracle.leader.is_none() {
            self.elect();
        }
        Ok(())
    }

    /// Delivers the next entry of the metadata log to the node, or a snapshot if
    /// that entry was compacted. Sometimes the node gets nothing for a while.
    fn on_deliver(&mut self, node: usize) -> CheckResult {
        let (id, incarnation, applied) =
            (self.nodes[node].host.id, self.nodes[node].host.incarnation, self.nodes[node].host.applied);
        if self.healing && applied == self.oracle.len() {
            self.nodes[node].host.awaits_entry = true;
            return Ok(());
        }
        let pause = if !self.healing && self.rng.chance(5) { 4000 } else { 10 };
        self.after(pause, ControlWorldEvent::Node(node, incarnation, ControlNodeEvent::Deliver));
        if applied < self.oracle.compacted {
            self.counts.snapshots += 1;
            self.nodes[node].host.applied = self.oracle.compacted;
            let image = self.oracle.image(self.oracle.compacted).clone();
            self.input(node, Input::Image(Box::new(image)))?;
            // The node cannot know whether the snapshot includes the entry that it proposed.
            let covered = |entry: usize| {
                let origin = self.oracle.entry(entry).and_then(|(_, origin)| *origin);
                self.nodes[node].host.proposal.is_some_and(|own| origin == Some((node, incarnation, own)))
            };
            if let Some(proposal) = self.nodes[node].host.proposal
                && (applied..self.oracle.compacted).any(covered)
            {
                self.counts.proposals_in_doubt += 1;
                self.after(
                    50,
                    ControlWorldEvent::Node(
                        node,
                        incarnation,
                        ControlNodeEvent::Host(harness::HarnessEvent::Lost(proposal)),
                    ),
                );
            }
        } else if let Some(input) = self.nodes[node].host.next_entry(node, &self.oracle) {
            self.input(node, input)?;
        } else {
            return Ok(());
        }
        let Some(control) = &self.nodes[node].host.control else { return Ok(()) };
        self.checkers.image(id, control.image(), &self.oracle)
    }

    fn on_arrive(&mut self, origin: EntryOrigin, entry: Entry) -> CheckResult {
        let (node, incarnation, proposal) = origin;
        if self.oracle.leader.is_none() {
            // The node's driver tries again until the log has a leader.
            self.after(500, ControlWorldEvent::Arrive { origin, entry });
            return Ok(());
        }
        if !self.healing && self.rng.chance(60) {
            self.counts.proposals_lost += 1;
            self.after(
                50,
                ControlWorldEvent::Node(
                    node,
                    incarnation,
                    ControlNodeEvent::Host(harness::HarnessEvent::Lost(proposal)),
                ),
            );
            return Ok(());
        }
        self.append(entry, Some(origin))
    }

    fn on_shard(&mut self, node: usize, shard: ShardId) -> CheckResult {
        let (id, incarnation) = (self.nodes[node].host.id, self.nodes[node].host.incarnation);
        let at = usize::from(shard.0);
        let Some(message) = self.nodes[node].shards[at].told.pop_front() else { return Ok(()) };
        let state = &mut self.nodes[node].shards[at];
        let (revision, view, assign, unassign) = match message {
            FromControl::Delta { revision, view, assign, unassign } => (revision, view, assign, unassign),
            FromControl::Nodes(nodes) => {
                state.nodes = nodes.to_vec();
                return Ok(());
            }
            FromControl::IsrRefused { .. } => {
                self.counts.isr_refused += 1;
                return Ok(());
            }
            FromControl::Stop { .. } => {
                return self.input(node, Input::FromShard { shard, message: ToControl::Stopped });
            }
            _ => return Ok(()),
        };
        if revision <= state.revision || view.revision != revision {
            let what = format!("shard {shard} of node {id} is told {revision} after {}", state.revision);
            return Err(broken("I7 revisions", what));
        }
        state.revision = revision;
        for assignment in &assign {
            let unknown = |member: &&NodeId| !state.nodes.iter().any(|peer| peer.node == **member);
            if let Some(unknown) = assignment.isr.iter().find(unknown) {
                let what =
                    format!("shard {shard} of node {id} has not heard of node {unknown}, which is in sync");
                return Err(broken("I7 revisions", what));
            }
            if assignment.leader == Some(id) && assignment.replicas.len() > 1 {
                state.followed.insert(assignment.partition);
            } else {
                state.followed.remove(&assignment.partition);
            }
            state.owned.insert(assignment.partition, assignment.clone());
            self.checkers.assigned(id, incarnation, assignment)?;
        }
        for partition in unassign {
            state.owned.remove(&partition);
            state.followed.remove(&partition);
        }
        self.input(node, Input::FromShard { shard, message: ToControl::Applied { revision } })
    }

    /// Proposes random ISR changes for partitions that the node leads.
    /// Once the faults have ended, always proposes an ISR of all eligible replicas.
    fn on_isr_proposal(&mut self, node: usize) -> CheckResult {
        let (id, incarnation) = (self.nodes[node].host.id, self.nodes[node].host.incarnation);
        self.after(400, ControlWorldEvent::Node(node, incarnation, ControlNodeEvent::ProposeIsr));
        for shard in 0..SHARDS {
            let state = &self.nodes[node].shards[usize::from(shard)];
            let epoch =
                |node: NodeId| state.nodes.iter().find(|peer| peer.node == node).map(|peer| peer.epoch);
            let eligible = |node: NodeId| state.nodes.iter().any(|peer| peer.node == node && peer.eligible);
            let mut changes = Vec::new();
            for assignment in state.followed.iter().map(|partition| &state.owned[partition]) {
                if !self.healing && !self.rng.chance(200) {
                    continue;
                }
                // Sometimes the proposal has a member that is not eligible,
                // as if the leader had not heard of its change yet.
                let slips = !self.healing && self.rng.chance(50);
                let mut joins = |member: NodeId| {
                    member == id || ((eligible(member) || slips) && (self.healing || self.rng.chance(600)))
                };
                let mut isr: Vec<NodeId> = assignment.replicas.clone();
                isr.retain(|member| joins(*member));
                let mut sorted = assignment.isr.clone();
                sorted.sort_unstable();
                let mut wanted = isr.clone();
                wanted.sort_unstable();
                if wanted != sorted {
                    changes.push(IsrChange {
                        partition: assignment.partition,
                        leader_epoch: assignment.leader_epoch,
                        partition_epoch: assignment.partition_epoch,
                        isr: isr.into_iter().map(|node| (node, epoch(node).unwrap_or_default())).collect(),
                    });
                }
            }
            if !changes.is_empty() {
                let message = ToControl::AlterIsr { changes };
                self.input(node, Input::FromShard { shard: ShardId(shard), message })?;
            }
        }
        Ok(())
    }

    /// Ends the node's process. The node starts again a little later.
    fn go(&mut self, node: usize) {
        self.nodes[node].host.end();
        // The node's open requests will not be answered any more.
        self.asked.retain(|_, (at, ..)| *at != node);
        if self.oracle.leader == Some(node) {
            self.oracle.leader = None;
            self.tell_leader();
            if self.healing {
                self.elect();
            }
        }
        self.after(6000, ControlWorldEvent::Start { node });
    }

    fn on_ask(&mut self) -> CheckResult {
        if self.healing {
            return Ok(());
        }
        self.after(150, ControlWorldEvent::Ask);
        let node = self.rng.index(NODES);
        if self.nodes[node].host.control.is_none() {
            return Ok(());
        }
        let request = self.request();
        let no = self.asked_next;
        self.asked_next += 1;
        self.asked.insert(no, (node, self.nodes[node].host.incarnation, request.clone()));
        self.input(node, Input::Local { id: LocalId(no), request })
    }

    fn request(&mut self) -> Request {
        let image = self.oracle.newest().clone();
        let known = || image.topics_from(TopicId::default());
        let timeout = REQUEST_TIMEOUT;
        match self.rng.below(12) {
            kind @ 3..=6 if image.topic_count() > 0 => {
                let topic = known().nth(self.rng.index(image.topic_count())).expect("within the count");
                let (id, name, partitions) = (topic.id, topic.name.to_string(), topic.partitions.len());
                match kind {
                    3 => Request::DeleteTopics { topics: vec![TopicRef::Id(id)], timeout },
                    4 => {
                        let total = u32::try_from(partitions).expect("few") + 1;
                        let more = MorePartitions { topic: name, total, assignment: Vec::new() };
                        Request::CreatePartitions { topics: vec![more], validate_only: false, timeout }
                    }
                    _ => {
                        let value = (1 + self.rng.below(3)).to_string();
                        let change =
                            ConfigChange { key: "min.insync.replicas".to_owned(), op: ConfigOp::Set(value) };
                        let resource = match kind {
                            5 => ConfigResource::Topic(name),
                            _ => ConfigResource::Cluster,
                        };
                        let resources = vec![AlterConfig { resource, changes: vec![change] }];
                        Request::AlterConfigs { resources, validate_only: false }
                    }
                }
            }
            7 | 8 => Request::NewProducerId,
            10 => {
                let all: Vec<(&str, u32, usize)> = known()
                    .flat_map(|t| {
                        (0..).zip(&t.partitions).map(|(p, state)| (&*t.name, p, state.replicas.len()))
                    })
                    .filter(|(.., replicas)| *replicas > 1)
                    .collect();
                if all.is_empty() {
                    return Request::NewProducerId;
                }
                let some: Vec<PartitionRef> = (0..3)
                    .map(|_| *self.rng.pick(&all))
                    .map(|(topic, index, _)| PartitionRef {
                        topic: topic.to_owned(),
                        index: PartitionIndex(index),
                    })
                    .collect();
                if self.rng.chance(300) {
                    let kind = ElectionKind::Preferred;
                    return Request::ElectLeaders { kind, partitions: None, timeout };
                }
                let reassigned = |partition: PartitionRef, world: &mut Self| {
                    let (first, count) = (world.rng.index(NODES), 1 + world.rng.index(NODES));
                    let node = |at: usize| NodeId(1 + u32::try_from((first + at) % NODES).expect("few"));
                    let replicas = world.rng.chance(700).then(|| (0..count).map(node).collect());
                    Reassignment { partition, replicas }
                };
                let partitions = some.into_iter().map(|partition| reassigned(partition, self)).collect();
                Request::Reassign { partitions, timeout }
            }
            9 if self.rng.chance(300) => {
                let node = NodeId(1 + u32::try_from(self.rng.below(4)).expect("few"));
                Request::ChangeNode { node, change: NodeChange::Fence, timeout }
            }
            _ => {
                // Each topic has a name of its own, so that the log shows which request created it.
                let many = self.rng.chance(40);
                let topic = |world: &mut Self, at: u64| NewTopic {
                    name: format!("t{}-{at}", world.asked_next),
                    partitions: Some(if many {
                        world.large_partitions
                    } else {
                        1 + u32::try_from(world.rng.below(6)).expect("few")
                    }),
                    ..NewTopic::default()
                };
                let count = if many { 1 } else { 1 + self.rng.below(3) };
                let topics = (0..count).map(|at| topic(self, at)).collect();
                let validate_only = self.rng.chance(50);
                Request::CreateTopics { topics, validate_only, timeout }
            }
        }
    }

    fn on_fault(&mut self) -> CheckResult {
        if self.healing {
            return Ok(());
        }
        self.after(2500, ControlWorldEvent::Fault);
        match self.rng.below(10) {
            0 | 1 => {
                let node = self.rng.index(NODES);
                self.go(node);
            }
            2 | 3 => {
                let node = self.rng.index(NODES);
                if !std::mem::replace(&mut self.nodes[node].host.stopping, true) {
                    if self.oracle.leader == Some(node) {
                        self.elect();
                    }
                    return self.input(node, Input::Stop { deadline: Duration::from_secs(1) });
                }
            }
            4 | 5 => self.elect(),
            6 => {
                self.oracle.leader = None;
                self.tell_leader();
            }
            7 | 8 => self.oracle.compacted = self.oracle.len(),
            _ => return self.create_replicated(),
        }
        Ok(())
    }

    fn append(&mut self, entry: Entry, origin: Option<EntryOrigin>) -> CheckResult {
        let mut old = self.oracle.newest().clone();
        // The oracle makes the image after the last command.
        for command in &entry.commands[..entry.commands.len().saturating_sub(1)] {
            let mut new = old.clone();
            new.try_out(command);
            partitions::check(&old, &new)?;
            old = new;
        }
        self.oracle.append(entry, origin, &mut self.counts);
        partitions::check(&old, self.oracle.newest())?;
        for node in 0..NODES {
            if std::mem::take(&mut self.nodes[node].host.awaits_entry) {
                self.after(
                    10,
                    ControlWorldEvent::Node(
                        node,
                        self.nodes[node].host.incarnation,
                        ControlNodeEvent::Deliver,
                    ),
                );
            }
        }
        Ok(())
    }

    /// Creates a topic with several replicas, some of them on fenced nodes.
    fn create_replicated(&mut self) -> CheckResult {
        let nodes: Vec<NodeId> = self.oracle.newest().nodes.keys().copied().collect();
        if nodes.is_empty() {
            return Ok(());
        }
        let replicas = |world: &mut Self| {
            let first = world.rng.index(nodes.len());
            let factor = 1 + world.rng.index(nodes.len());
            (0..factor).map(|at| nodes[(first + at) % nodes.len()]).collect()
        };
        let topic = CreateTopic {
            id: TopicId(u128::from(self.rng.draw()) | 1 << 100),
            name: format!("r{}", self.oracle.len()),
            replicas: (0..3).map(|_| replicas(self)).collect(),
            ..CreateTopic::default()
        };
        self.append(Entry { commands: vec![Command::CreateTopics(vec![topic])] }, None)
    }

    fn elect(&mut self) {
        self.counts.leaders += 1;
        let up: Vec<usize> = (0..NODES).filter(|&n| self.nodes[n].host.control.is_some()).collect();
        self.oracle.term += 1;
        self.oracle.leader = if up.is_empty() { None } else { Some(*self.rng.pick(&up)) };
        self.tell_leader();
    }

    fn tell_leader(&mut self) {
        (0..NODES).for_each(|node| self.tell_leader_to(node));
    }

    fn tell_leader_to(&mut self, node: usize) {
        let leader = self.oracle.leader.map(|at| self.nodes[at].host.id);
        let event = ControlNodeEvent::Host(harness::HarnessEvent::Leader { term: self.oracle.term, leader });
        self.after(300, ControlWorldEvent::Node(node, self.nodes[node].host.incarnation, event));
    }

    /// Ends all faults: every node starts, and one of them leads.
    fn heal(&mut self) {
        self.healing = true;
        for node in 0..NODES {
            if self.nodes[node].host.control.is_none() {
                let started = self.on_start(node);
                assert!(started.is_ok(), "a start alone breaks nothing: {started:?}");
            }
        }
        self.elect();
    }

    /// Checks at the end of a run that the cluster has converged (invariant I11 in `shards/README.md`).
    /// Also checks that every response agrees with the metadata log.
    fn end(&mut self) -> CheckResult {
        let newest = self.oracle.newest();
        let late = |what: String| Err(broken("I11 liveness", what));
        if let Some((no, (node, _, request))) = self.asked.iter().next() {
            return late(format!("node {node} never answered request {no}: {request:?}"));
        }
        for node in &self.nodes {
            let image = node.host.control.as_ref().map(|c| c.image());
            if !node.host.ready || image.is_none_or(|image| image.revision != newest.revision) {
                return late(format!("node {} did not come back", node.host.id));
            }
            self.checkers.image(node.host.id, image.expect("it is up"), &self.oracle)?;
            self.check_shards(node, image.expect("it is up"))?;
        }
        if newest.nodes.values().any(|info| info.fenced) || newest.nodes.len() != NODES {
            return late("a node that is up is still fenced".to_owned());
        }
        let leader = self.oracle.leader.map(|at| self.nodes[at].host.id);
        if newest.controller != leader {
            return late(format!("the controller is {:?}, the leader {leader:?}", newest.controller));
        }
        if newest.leaderless_count() > 0 {
            return late(format!("{} partitions have no leader", newest.leaderless_count()));
        }
        self.checkers.end(&self.oracle)
    }

    /// Checks that the node's shards own exactly the partitions that
    /// the metadata image assigns to the node, with the same leaders.
    fn check_shards(&self, node: &ControlSimNode, image: &Image) -> CheckResult {
        let mut owned = 0;
        for (shard, state) in (0..).map(ShardId).zip(&node.shards) {
            for (&partition, assignment) in &state.owned {
                owned += 1;
                let known = image.partition(partition).map(|p| (p.leader, p.partition_epoch));
                let is = (assignment.leader, assignment.partition_epoch);
                if image.local_shard(partition) != Some(shard) || known != Some(is) {
                    let what =
                        format!("shard {shard} of node {} has an old view of {partition}", node.host.id);
                    return Err(broken("I11 liveness", what));
                }
            }
        }
        let here = |t: &std::sync::Arc<highwater::metadata::image::Topic>| {
            t.partitions.iter().filter(|p| p.replicas.contains(&node.host.id)).count()
        };
        let expected: usize = image.topics().map(here).sum();
        if owned != expected {
            let what = format!("the shards of node {} own {owned} partitions of {expected}", node.host.id);
            return Err(broken("I11 liveness", what));
        }
        Ok(())
    }
}
