//! Three nodes with the real metadata and modelled logs, which keep to the shard's rules in [`TieredRange`].

use std::cell::{RefCell, RefMut};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use highwater_metadata::apply::Outcome;
use highwater_metadata::command::{AlterIsr, Command, Entry, IsrOfTopic, NewIsr, RegisterNode};
use highwater_metadata::image::{FeatureLevel, Image, Incarnation};
use highwater_metadata::tiers::Change;
use highwater_shards::batch::{Attributes, BatchBuilder, BatchProducer, put_patched};
use highwater_shards::ids::{
    LeaderEpoch, NodeId, Offset, PartitionId, PartitionIndex, ProducerEpoch, ProducerId, Revision,
};
use highwater_shards::mail::tier::Backlog;
use highwater_shards::mail::{Op, ReadOut};
use highwater_shards::tier::TieredRange;
use highwater_shards::transaction::marker::TxnMarker;
use highwater_shards::transaction::{self, Aborted, Producer};
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{RngCore as _, SeedableRng as _};

use super::bucket::Bucket;
use super::executor::Executor;
use crate::Offsets;

pub const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const PRODUCER: Producer = Producer { id: ProducerId(7), epoch: ProducerEpoch(0) };
/// What local retention would like to keep.
const LOCAL_BATCHES: usize = 3;

pub struct Sim {
    pub executor: Executor,
    cluster: RefCell<Cluster>,
}

impl Sim {
    pub fn new(seed: u64) -> Rc<Self> {
        let cluster = Cluster { random: Some(Xoshiro256PlusPlus::seed_from_u64(seed)), ..Cluster::default() };
        Rc::new(Self { executor: Executor::default(), cluster: cluster.into() })
    }

    pub fn cluster(&self) -> RefMut<'_, Cluster> {
        let mut cluster = self.cluster.borrow_mut();
        cluster.wall_ms = self.wall_ms();
        cluster
    }

    pub fn wall_ms(&self) -> i64 {
        1_700_000_000_000 + (self.executor.now.get().as_nanos() / 1_000_000) as i64
    }
}

#[derive(Clone, PartialEq, Debug)]
pub struct Batch {
    pub base: Offset,
    pub end: Offset,
    pub epoch: LeaderEpoch,
    pub at_ms: i64,
    pub aborted: Option<Aborted>,
    pub is_marker: bool,
    pub bytes: Bytes,
}

#[derive(Clone, Default)]
pub struct Log {
    pub start: Offset,
    pub committed: Offset,
    pub batches: Vec<Batch>,
    /// The leader epoch in which it leads, or has copied the leader's log.
    epoch: Option<LeaderEpoch>,
}

impl Log {
    pub fn end(&self) -> Offset {
        self.batches.last().map_or(self.start, |last| last.end)
    }

    fn start_at(&mut self, start: Offset) {
        (self.start, self.committed) = (self.start.max(start), self.committed.max(start));
        self.batches.retain(|batch| batch.end > start);
    }
}

#[derive(Clone, Default)]
pub struct Node {
    pub view: Arc<Image>,
    pub is_down: bool,
    /// It reaches the bucket, and no other node.
    pub is_cut_off: bool,
    pub logs: BTreeMap<PartitionId, Log>,
}

#[derive(Default)]
pub struct Cluster {
    random: Option<Xoshiro256PlusPlus>,
    pub wall_ms: i64,
    pub image: Image,
    pub nodes: BTreeMap<NodeId, Node>,
    /// All batches that were committed and still count, by topic name and index.
    pub truth: BTreeMap<(Arc<str>, PartitionIndex), Vec<Batch>>,
    /// How far clients have asked to delete them.
    pub deleted: BTreeMap<(Arc<str>, PartitionIndex), Offset>,
    pub offsets: Offsets,
    pub bucket: Bucket,
    /// Whether the bucket is another cluster's.
    pub is_guest: bool,
    /// Whether a restore has passed over uploads that never arrived.
    pub has_gaps: bool,
    pub keeps_logs: bool,
    pub value_bytes_more: u64,
    pub requests: u64,
    pub has_faults: bool,
    pub has_transactions: bool,
    pub is_bucket_away: bool,
    /// Changes the batches that a replica sends for a repair.
    pub spoils_fetches: Option<fn(&mut Vec<Bytes>)>,
    /// The bucket takes no object with this in its name.
    pub refuses: Option<&'static str>,
    /// How long the link takes for an object with records. A slow link is worth one upload at a time.
    pub slow_upload: Option<Duration>,
}

impl Cluster {
    pub fn below(&mut self, bound: u64) -> u64 {
        self.random.as_mut().unwrap().next_u64() % bound.max(1)
    }

    pub fn goes_wrong(&mut self, percent: u64) -> bool {
        self.has_faults && self.below(100) < percent
    }

    pub fn apply(&mut self, command: Command) -> Outcome {
        let (before, next) = (self.image.clone(), Revision(self.image.revision.0 + 1));
        let is_restore = matches!(command, Command::Tier(Change::Inherit { .. }));
        let outcome = self.image.apply(next, &Entry { commands: vec![command] }).1.remove(0);
        self.check_change(&before);
        if !is_restore && !before.tiers.garbage.ptr_eq(&self.image.tiers.garbage) {
            for garbage in
                self.image.tiers.garbage.keys().filter(|of| !before.tiers.garbage.contains_key(*of))
            {
                self.bucket.decided.entry(garbage.clone()).or_insert(self.wall_ms);
            }
        }
        outcome
    }

    /// Replaces the cluster with a new one. The bucket stays.
    pub fn found(&mut self, id: &str) {
        (self.image, self.nodes) = (Image::default(), NODES.map(|node| (node, Node::default())).into());
        self.image.cluster_id = id.into();
        for node in NODES {
            let (incarnation, feature_level) = (Incarnation(1), FeatureLevel::HIGHEST);
            self.apply(Command::RegisterNode(RegisterNode {
                node,
                incarnation,
                feature_level,
                ..Default::default()
            }));
        }
        self.apply(Command::SetFeatureLevel(FeatureLevel::TIERS));
        self.run_controller();
        NODES.into_iter().for_each(|node| self.show_image(node));
    }

    /// Does what a controller does.
    pub fn run_controller(&mut self) {
        let is_there =
            |cluster: &Self, node| !cluster.nodes[&node].is_down && !cluster.nodes[&node].is_cut_off;
        for node in NODES {
            match (is_there(self, node), self.image.serves(node), self.image.nodes[&node].epoch) {
                (true, false, epoch) => _ = self.apply(Command::UnfenceNode { node, epoch }),
                (false, true, epoch) => _ = self.apply(Command::FenceNode { node, epoch }),
                _ => {}
            }
            if is_there(self, node) && self.image.controller.is_none_or(|own| !is_there(self, own)) {
                self.apply(Command::TakeControl { node, term: self.image.controller_term + 1 });
            }
        }
    }

    pub fn partitions(image: &Image) -> Vec<PartitionId> {
        let all = image.topics().flat_map(|topic| {
            (0..topic.partitions.len() as u32).map(|at| topic.partition_id(PartitionIndex(at)))
        });
        all.collect()
    }

    pub fn key(&self, partition: PartitionId) -> Option<(Arc<str>, PartitionIndex)> {
        Some((Arc::clone(&self.image.topic_by_id(partition.topic)?.name), partition.index))
    }

    /// Gives a node the latest metadata, and has its replicas take their roles and apply retention.
    pub fn show_image(&mut self, node: NodeId) {
        if self.nodes[&node].view.revision == self.image.revision {
            return;
        }
        let image = Arc::new(self.image.clone());
        for partition in Self::partitions(&image) {
            let (state, key) = (image.partition(partition).unwrap(), self.key(partition).unwrap());
            let log = self.nodes.get_mut(&node).unwrap().logs.entry(partition).or_default();
            let tiered: TieredRange = image.tiered(partition).unwrap();
            if state.leader == Some(node) && log.epoch != Some(state.leader_epoch) {
                let epoch_of = |at| log.batches.iter().find(|batch| batch.end > at).map(|batch| batch.epoch);
                if !tiered.is_continued_by(log.start..log.end(), epoch_of) {
                    *log = Log { start: tiered.end, committed: tiered.end, ..Log::default() };
                }
                log.epoch = Some(state.leader_epoch);
                let truth = self.truth.entry(key).or_default();
                let kept = truth.partition_point(|batch| batch.end <= log.start);
                let kept = kept + truth[kept..].iter().zip(&log.batches).take_while(|(a, b)| a == b).count();
                let lost = truth.split_off(kept);
                assert!(
                    lost.iter().all(|batch| batch.base >= tiered.end || batch.end <= tiered.start),
                    "a leader does not continue the history"
                );
            }
            let wanted = log
                .batches
                .iter()
                .rev()
                .nth(LOCAL_BATCHES)
                .filter(|_| !self.keeps_logs)
                .map_or(log.start, |batch| batch.end);
            log.start_at(wanted.min(tiered.kept_from()).max(tiered.start).min(log.committed));
        }
        self.nodes.get_mut(&node).unwrap().view = image;
    }

    /// Returns the log and epoch in which a node believes to lead.
    fn led(&self, node: NodeId, partition: PartitionId) -> Option<(&Log, LeaderEpoch)> {
        let own = self.nodes.get(&node).filter(|own| !own.is_down)?;
        let state = own.view.partition(partition).filter(|state| state.leader == Some(node))?;
        Some((own.logs.get(&partition)?, state.leader_epoch))
    }

    /// Appends a few batches, perhaps a transaction, wherever a node believes to lead.
    pub fn produce(&mut self, partition: PartitionId) {
        for node in NODES {
            let Some((mut end, epoch)) = self.led(node, partition).map(|(log, epoch)| (log.end(), epoch))
            else {
                continue;
            };
            let (count, kind) = (1 + self.below(4), if self.has_transactions { self.below(3) } else { 0 });
            let outcome = if kind == 1 { transaction::Outcome::Abort } else { transaction::Outcome::Commit };
            let aborted = (kind == 1).then_some(Aborted { first: end, producer: PRODUCER.id });
            for number in 0..count + u64::from(kind > 0) {
                let (at_ms, value) = (
                    self.wall_ms - self.below(500) as i64,
                    vec![number as u8; self.below(200 + self.value_bytes_more) as usize],
                );
                let (is_marker, is_within) =
                    (number == count, kind > 0 && (number % 2 == 0 || number == count));
                let plain = BatchBuilder::new().record(at_ms, None, Some(&value)).record(at_ms, None, None);
                let batch = match (is_marker, is_within) {
                    (true, _) => TxnMarker { outcome, coordinator_epoch: epoch }.batch(PRODUCER, at_ms),
                    (_, true) => plain
                        .producer(BatchProducer::without_sequence(PRODUCER))
                        .attributes(Attributes::OF_TRANSACTION)
                        .build(),
                    _ => plain.build(),
                };
                let (mut bytes, base) = (BytesMut::new(), end);
                put_patched(&mut bytes, &batch, base, epoch);
                end = base.plus(if is_marker { 1 } else { 2 });
                let batch = Batch {
                    base,
                    end,
                    epoch,
                    at_ms,
                    aborted: aborted.filter(|_| is_within),
                    is_marker,
                    bytes: bytes.freeze(),
                };
                self.nodes.get_mut(&node).unwrap().logs.get_mut(&partition).unwrap().batches.push(batch);
            }
        }
    }

    /// Lets the followers copy the leader's log, which truncates theirs, and commits what the ISR has.
    pub fn replicate(&mut self, partition: PartitionId) {
        let state = self.image.partition(partition).unwrap().clone();
        let Some(node) = state.leader.filter(|node| !self.nodes[node].is_cut_off) else { return };
        let Some(mut log) = self
            .led(node, partition)
            .filter(|(_, epoch)| *epoch == state.leader_epoch)
            .map(|(log, _)| log.clone())
        else {
            return;
        };
        let mut copies = Vec::from(NODES);
        copies.retain(|of| {
            *of == node || (self.image.serves(*of) && !self.nodes[of].is_down && !self.goes_wrong(20))
        });
        if state.isr.iter().all(|member| copies.contains(member)) {
            log.committed = log.end();
            let truth = self.truth.entry(self.key(partition).unwrap()).or_default();
            let known = truth.last().map_or(Offset::ZERO, |last| last.end);
            truth.extend(log.batches.iter().filter(|batch| batch.base >= known).cloned());
        }
        for copy in &copies {
            let own = self.nodes.get_mut(copy).unwrap().logs.entry(partition).or_default();
            let start = own.start.min(log.committed);
            *own = log.clone();
            own.start_at(start);
        }
        if copies.len() > state.isr.len() && log.committed == log.end() && !self.goes_wrong(80) {
            let (leader_epoch, partition_epoch) = (state.leader_epoch, state.partition_epoch);
            let isr = copies.iter().map(|copy| (*copy, self.image.nodes[copy].epoch)).collect();
            let partitions = vec![NewIsr { index: partition.index, leader_epoch, partition_epoch, isr }];
            let (epoch, topics) =
                (self.image.nodes[&node].epoch, vec![IsrOfTopic { topic: partition.topic, partitions }]);
            self.apply(Command::AlterIsr(AlterIsr { node, epoch, topics }));
        }
    }

    pub fn survey(&self, node: NodeId) -> Vec<Backlog> {
        let backlog = |(&partition, log): (&PartitionId, &Log)| {
            let tiered =
                self.nodes[&node].view.tiered(partition).filter(|tiered| log.committed > tiered.end)?;
            let (from, leads) =
                (tiered.end.max(log.start), self.led(node, partition).map(|(_, epoch)| epoch));
            let bytes = log
                .batches
                .iter()
                .filter(|batch| batch.end > from)
                .map(|batch| batch.bytes.len() as u64)
                .sum();
            Some(Backlog { partition, leads, from, below: log.committed, bytes })
        };
        self.nodes[&node].logs.iter().filter_map(backlog).collect()
    }

    pub fn read(&self, node: NodeId, partition: PartitionId, op: &Op) -> Option<ReadOut> {
        let (is_committed, op) = if let Op::Committed(op) = op { (true, &**op) } else { (false, op) };
        let &Op::Read { current_epoch, offset, .. } = op else { unreachable!() };
        let (log, _) = self
            .led(node, partition)
            .filter(|(log, epoch)| current_epoch == Some(*epoch) && offset >= log.start)?;
        Some(log.read(offset, is_committed))
    }
}

impl Log {
    pub fn read(&self, offset: Offset, is_committed: bool) -> ReadOut {
        let batches = Vec::from_iter(
            self.batches.iter().filter(|batch| batch.end > offset && batch.end <= self.committed).take(3),
        );
        let mut aborted =
            Vec::from_iter(batches.iter().filter_map(|batch| batch.aborted).filter(|_| is_committed));
        aborted.dedup();
        ReadOut {
            records: batches.iter().map(|batch| batch.bytes.clone()).collect(),
            aborted,
            ..ReadOut::default()
        }
    }
}
