//! Three real nodes of one shard each, whose network, disks and metadata log take no time unless a fault holds them.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater::control::lease::LeaseDurations;
use highwater::control::{self, Control};
use highwater::kafka::{Kafka, KafkaConfig};
use highwater::metadata::command::{Command, Entry};
use highwater::metadata::image::{FeatureLevel, Image, PartitionState};
use highwater_shards::front::CloseReason;
use highwater_shards::ids::{ConnId, NodeId, PartitionId, PartitionIndex, ShardId, TopicId};
use highwater_shards::log::journal::{JournalConfig, OnDamage};
use highwater_shards::log::storage::{OwnedPartitions, StorageConfig};
use highwater_shards::mail::{Answer, FromControl, Op, ToControl};
use highwater_shards::shard::{Input, Machine, Output, PeerInput, ReplicationConfig, Shard, ShardConfig};
use highwater_shards::time::Instant;

use super::disk::SmallDisk;
use super::laws::Laws;
use super::script::Fault;
use crate::checkers::{CheckResult, Violation, broken, liveness};
use crate::cluster::controls::harness::{ControlHarness, HarnessEvent, HarnessSettings};
use crate::cluster::controls::oracle::MetadataLogOracle;
use crate::net::{index_of, node_id};

pub const NODES: [usize; 3] = [0, 1, 2];
/// The partition under test.
pub const PARTITION: PartitionId = PartitionId { topic: TopicId(1), index: PartitionIndex(0) };
/// The bytes that a batch of [`super::verbs`] takes in a segment, and those of the header, both rounded up.
const BATCH_BYTES: u32 = 120;
const SEGMENT_HEADER_BYTES: u32 = 90;
const JOURNAL_FILE_BYTES: u64 = 32 * 1024;
/// The leader of the metadata log is none of the three, so the metadata can change whichever of them are down.
const CONTROLLER: NodeId = NodeId(9);
const SHARD: ShardId = ShardId(0);
/// More events at one instant mean an endless loop.
const EVENTS_MAX: usize = 100_000;

pub struct SmallNode {
    pub host: ControlHarness,
    pub shard: Option<Box<Shard<Kafka>>>,
    pub disk: SmallDisk,
    pub faults: BTreeSet<Fault>,
    /// A proposal that has not reached the metadata log.
    pub proposal: Option<(control::ProposalId, Entry)>,
    /// Faults of the disk begin once recovery is over.
    is_recovered: bool,
    inbox: VecDeque<Input<Kafka>>,
}

/// A replication stream. Its first end is the follower, which has dialed it.
pub struct Stream {
    conn: ConnId,
    pub ends: [usize; 2],
    /// The frames on their way to each end.
    pub frames: [VecDeque<Bytes>; 2],
}

pub struct SmallCluster {
    pub now: Instant,
    pub nodes: [SmallNode; 3],
    pub streams: Vec<Stream>,
    pub laws: Laws,
    log: MetadataLogOracle,
    answers: Vec<(u64, Answer)>,
    /// The last number of a connection or an operation.
    last_number: u64,
    segment_bytes: u32,
    pub prints: bool,
}

fn shard_config(node: usize, host: &ControlHarness) -> ShardConfig {
    let journal = JournalConfig {
        file_bytes: JOURNAL_FILE_BYTES,
        batch_bytes_max: 4096,
        chunk_bytes_max: 4096,
        flush_interval: Duration::from_millis(10),
        spare_files_max: 1,
        on_damage: OnDamage::Repair,
        ..JournalConfig::new(SHARD, u64::from(host.incarnation))
    };
    ShardConfig {
        node: node_id(node),
        shard: SHARD,
        // Each batch goes to a segment at once, and is read from there.
        storage: StorageConfig {
            tail_bytes_max: 0,
            unmoved_bytes_soft: 0,
            owned: OwnedPartitions::Listed(Arc::new(host.homes().placed.into_keys().collect())),
            ..StorageConfig::new(journal)
        },
        unsent_bytes_max: 1 << 20,
        in_flight_max: 100,
        remote_ops_max: 100,
        replication: ReplicationConfig {
            retry_max: Duration::from_millis(80),
            ..ReplicationConfig::default()
        },
    }
}

impl SmallNode {
    fn down(host: ControlHarness, disk: SmallDisk, faults: BTreeSet<Fault>) -> Self {
        Self { host, shard: None, disk, faults, proposal: None, is_recovered: false, inbox: VecDeque::new() }
    }

    pub fn is_up(&self) -> bool {
        self.shard.is_some()
    }

    fn running(&mut self) -> &mut Shard<Kafka> {
        self.shard.as_mut().expect("the node runs")
    }

    fn has(&self, fault: Fault) -> bool {
        self.is_recovered && self.faults.contains(&fault)
    }

    fn next_timeout(&self) -> Option<Instant> {
        let of_control = self.host.control.as_ref().and_then(Control::poll_timeout);
        self.shard.as_ref()?.poll_timeout().into_iter().chain(of_control).min()
    }
}

impl SmallCluster {
    pub fn new(segment_batches: u32, prints: bool) -> Self {
        let node =
            |node| SmallNode::down(ControlHarness::new(node_id(node)), SmallDisk::default(), [].into());
        Self {
            now: Instant::from_nanos(1),
            nodes: NODES.map(node),
            streams: Vec::new(),
            laws: Laws::default(),
            log: MetadataLogOracle::new(),
            answers: Vec::new(),
            last_number: 0,
            segment_bytes: SEGMENT_HEADER_BYTES + segment_batches * BATCH_BYTES,
            prints,
        }
    }

    /// Returns a copy of the cluster if all its nodes are down. A node that runs cannot be copied.
    pub fn copy(&self) -> Option<Self> {
        let copy =
            |node: &SmallNode| SmallNode::down(node.host.copy(), node.disk.clone(), node.faults.clone());
        self.nodes.iter().all(|node| !node.is_up()).then(|| Self {
            nodes: self.nodes.each_ref().map(copy),
            streams: Vec::new(),
            laws: self.laws.clone(),
            log: self.log.clone(),
            answers: Vec::new(),
            ..*self
        })
    }

    pub fn image(&self) -> &Image {
        self.log.newest()
    }

    pub fn state(&self) -> &PartitionState {
        self.image().partition(PARTITION).expect("the topic is made first")
    }

    /// Returns the elected replica, if its node runs.
    pub fn leader(&self) -> Option<usize> {
        self.state().leader.map(index_of).filter(|&node| self.nodes[node].is_up())
    }

    pub fn has_all_metadata(&self, node: usize) -> bool {
        self.nodes[node].host.applied == self.log.len()
    }

    pub fn commit(&mut self, commands: Vec<Command>) {
        self.log.append(Entry { commands }, None);
        self.laws.on_metadata(self.log.newest());
    }

    pub fn start(&mut self, node: usize) -> CheckResult {
        let settings = HarnessSettings {
            seed: 0,
            shards: 1,
            lease: LeaseDurations::of(Duration::from_secs(1)),
            slack: Duration::ZERO,
            first_rebalance_delay: Duration::ZERO,
            placement: Default::default(),
            feature_level: FeatureLevel::HIGHEST,
            file: None,
        };
        let SmallNode { host, shard, .. } = &mut self.nodes[node];
        host.start(&self.log, settings);
        let front = Kafka::new(KafkaConfig { node: node_id(node), ..KafkaConfig::default() });
        *shard = Some(Box::new(Shard::new(shard_config(node, host), front).with_repair(None)));
        self.give(node, Input::Timeout);
        self.control(node, control::Input::Leadership { term: 1, leader: Some(CONTROLLER) })?;
        // No leader gives up by itself, which is the harder case for the rules.
        self.control(node, control::Input::Lease { until: self.now + Duration::from_secs(100_000) })
    }

    /// Cuts the node's power. Its disk keeps only the operations that have completed.
    pub fn crash(&mut self, node: usize) {
        let Some(shard) = self.nodes[node].shard.take() else { return };
        self.laws.on_crash(shard.history(PARTITION));
        let SmallNode { host, disk, proposal, is_recovered, inbox, .. } = &mut self.nodes[node];
        host.end();
        disk.crash();
        inbox.clear();
        (*proposal, *is_recovered) = (None, false);
        let broken = self.streams.iter().filter(|stream| stream.ends.contains(&node));
        for conn in Vec::from_iter(broken.map(|stream| stream.conn)) {
            self.close(conn, CloseReason::Peer);
        }
    }

    pub fn give(&mut self, node: usize, input: Input<Kafka>) {
        if self.nodes[node].is_up() {
            self.nodes[node].inbox.push_back(input);
        }
    }

    /// Hands an operation to a node, and returns the number of its answer.
    pub fn ask(&mut self, node: usize, partition: PartitionId, op: Op) -> u64 {
        self.last_number += 1;
        self.give(node, Input::Control(FromControl::Op { number: self.last_number, partition, op }));
        self.last_number
    }

    pub fn answer(&mut self, number: u64) -> Option<Answer> {
        let at = self.answers.iter().position(|(of, _)| *of == number)?;
        Some(self.answers.swap_remove(at).1)
    }

    /// Delivers the frames that wait for a node that cannot hear.
    pub fn let_through(&mut self, node: usize) {
        for Stream { conn, ends, frames } in &mut self.streams {
            if let Some(end) = ends.iter().position(|&end| end == node) {
                let inputs =
                    frames[end].drain(..).map(|frame| Input::Peer(PeerInput::Frame { conn: *conn, frame }));
                self.nodes[node].inbox.extend(inputs);
            }
        }
    }

    pub fn pass(&mut self, time: Duration) -> CheckResult {
        let until = self.now + time;
        for _ in 0..EVENTS_MAX {
            self.settle()?;
            let Some(due) =
                self.nodes.iter().filter_map(SmallNode::next_timeout).min().filter(|due| *due <= until)
            else {
                self.now = until;
                return Ok(());
            };
            self.now = self.now.max(due);
            for node in NODES {
                if self.nodes[node].next_timeout().is_some_and(|due| due <= self.now) {
                    self.give(node, Input::Timeout);
                    self.control(node, control::Input::Timeout)?;
                }
            }
        }
        Err(broken(liveness::NAME, "a timer stays due"))
    }

    /// Runs until nothing more can happen at this instant.
    pub fn settle(&mut self) -> CheckResult {
        for _ in 0..EVENTS_MAX {
            let mut is_busy = false;
            for node in NODES {
                is_busy |= self.nodes[node].is_up() && self.step(node)?;
            }
            if !is_busy {
                return Ok(());
            }
        }
        Err(broken(liveness::NAME, "the nodes go round in circles"))
    }

    /// Gives a node one turn, and returns whether it had any work. Its disk completes operations only between turns.
    fn step(&mut self, node: usize) -> Result<bool, Violation> {
        let has_metadata = !self.nodes[node].has(Fault::LateMetadata) && self.exchange_metadata(node)?;
        if !self.nodes[node].faults.contains(&Fault::Deaf) {
            self.let_through(node);
        }
        let (is_slow, is_full) =
            (self.nodes[node].has(Fault::SlowDisk), self.nodes[node].has(Fault::FullJournal));
        let SmallNode { disk, inbox, .. } = &mut self.nodes[node];
        disk.complete(is_slow, is_full, |event| inbox.push_back(Input::Disk(event)));
        let has_inputs = !inbox.is_empty();
        while let Some(input) = self.nodes[node].inbox.pop_front() {
            self.nodes[node].running().handle(self.now, input);
            self.look(node)?;
        }
        while has_inputs && let Some(output) = self.nodes[node].running().poll_output() {
            self.on_output(node, output)?;
        }
        if has_inputs {
            self.look(node)?;
        }
        Ok(has_metadata || has_inputs)
    }

    fn look(&mut self, node: usize) -> CheckResult {
        let SmallNode { host, shard, .. } = &self.nodes[node];
        let Some(replica) = shard.as_ref().and_then(|shard| shard.history(PARTITION)) else { return Ok(()) };
        self.laws.on_look(node, host.incarnation, &replica)
    }

    fn exchange_metadata(&mut self, node: usize) -> Result<bool, Violation> {
        if let Some((proposal, entry)) = self.nodes[node].proposal.take() {
            if self.prints {
                println!("    node {} proposes {:?}", node_id(node), entry.commands);
            }
            self.log.append(entry, Some((node, self.nodes[node].host.incarnation, proposal)));
            self.laws.on_metadata(self.log.newest());
        }
        let Some(input) = self.nodes[node].host.next_entry(node, &self.log) else { return Ok(false) };
        self.control(node, input).map(|()| true)
    }

    fn control(&mut self, node: usize, input: control::Input) -> CheckResult {
        for output in self.nodes[node].host.handle(self.now, input)? {
            match output {
                control::Output::Propose { proposal, entry } => {
                    self.nodes[node].proposal = Some((proposal, entry))
                }
                control::Output::ToShard { mut message, .. } => {
                    if let FromControl::Delta { assign, .. } = &mut message {
                        // A topic's settings do not go as low.
                        let own = assign.iter_mut().filter(|it| it.partition == PARTITION);
                        own.for_each(|it| it.config.log.segment_bytes = self.segment_bytes);
                    }
                    self.give(node, Input::Control(message));
                }
                control::Output::Keep { id, changes } => {
                    let kept = self.nodes[node].host.on_event(HarnessEvent::Keep(id, changes, Vec::new()));
                    self.control(node, kept.expect("a write is answered"))?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn on_output(&mut self, node: usize, output: Output<Kafka>) -> CheckResult {
        match output {
            Output::Disk(op) => self.nodes[node].disk.submit(op),
            Output::Send { conn, parts } => {
                let frame = Bytes::from(parts.concat());
                self.give(node, Input::Peer(PeerInput::Sent { conn, bytes: frame.len() }));
                if let Some(stream) = self.streams.iter_mut().find(|stream| stream.conn == conn) {
                    stream.frames[usize::from(stream.ends[0] == node)].push_back(frame.slice(4..));
                }
            }
            Output::Close { conn, reason, .. } => self.close(conn, reason),
            Output::Control(ToControl::Dial { node: to, .. }) => self.dial(node, index_of(to)),
            Output::Control(ToControl::Answer { number, answer }) => {
                self.laws.on_answer(&answer);
                self.answers.push((number, answer));
            }
            Output::Control(message) => {
                self.nodes[node].is_recovered |= matches!(message, ToControl::Recovered { .. });
                self.control(node, control::Input::FromShard { shard: SHARD, message })?;
            }
            Output::Fatal(reason) => {
                return Err(broken("fatal", format!("node {}: {reason}", node_id(node))));
            }
            Output::Mail { .. } | Output::Receive { .. } | Output::LimitFrames { .. } => {}
        }
        Ok(())
    }

    fn dial(&mut self, from: usize, to: usize) {
        let registration = |node: usize| {
            let info = self.image().nodes.get(&node_id(node))?;
            let is_current = info.incarnation.0 == u64::from(self.nodes[node].host.incarnation);
            (self.nodes[node].is_up() && is_current).then_some(info.epoch)
        };
        let (Some(of_from), Some(of_to)) = (registration(from), registration(to)) else {
            return self.give(from, Input::Peer(PeerInput::DialFailed { node: node_id(to), shard: SHARD }));
        };
        self.last_number += 1;
        let conn = ConnId(self.last_number);
        self.streams.push(Stream { conn, ends: [from, to], frames: Default::default() });
        for (at, other, epoch) in [(from, to, of_to), (to, from, of_from)] {
            let opened = PeerInput::Opened {
                conn,
                node: node_id(other),
                remote_shard: SHARD,
                epoch,
                dialed: at == from,
            };
            self.give(at, Input::Peer(opened));
        }
    }

    fn close(&mut self, conn: ConnId, reason: CloseReason) {
        let Some(at) = self.streams.iter().position(|stream| stream.conn == conn) else { return };
        for node in self.streams.remove(at).ends {
            self.give(node, Input::Peer(PeerInput::Closed { conn, reason }));
        }
    }
}
