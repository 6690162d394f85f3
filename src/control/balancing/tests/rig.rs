//! A balancer on real metadata, with declared sizes and rates. Copies take one step.

use std::collections::BTreeMap;
use std::time::Duration;

use highwater_metadata::balance::{BalanceChange, MoveReason};
use highwater_metadata::command::{AlterIsr, Command, CreateTopic, Entry, IsrOfTopic, NewIsr, RegisterNode};
use highwater_metadata::declarations::Declaration;
use highwater_metadata::image::{FeatureLevel, Image, Incarnation, PartitionState};
use highwater_metadata::placement::{NewPartitions, Placement};
use highwater_metadata::topic_config::TopicDefaults;
use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex, Revision, TopicId};
use highwater_shards::repair::Handover;
use highwater_shards::time::Instant;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{RngCore as _, SeedableRng as _};

use crate::balancing::{BalancerConfig, LoadReport, NodeBalancer};
use crate::plan::PlacementInput;

pub const GIB: f64 = (1 << 30) as f64;
const STEP: Duration = Duration::from_secs(5);

pub struct Rig {
    pub image: Image,
    pub balancer: NodeBalancer,
    pub rng: Xoshiro256PlusPlus,
    now: Instant,
    racks: u32,
    /// Each partition's bytes, bytes a second, and bytes written.
    pub weights: BTreeMap<PartitionId, [f64; 3]>,
    pub disk_bytes: BTreeMap<NodeId, f64>,
    pub damaged: Vec<PartitionId>,
    /// The partitions whose elected leader does not serve, so that it neither reports nor sends them.
    pub unserved: Vec<PartitionId>,
    pub copies_finish: bool,
    pub leaders_drain: bool,
    pub moves: Vec<(PartitionId, MoveReason)>,
    pub copied_bytes: f64,
}

impl Rig {
    /// Founds a cluster of the nodes from 0 on, which take the racks in turn. Node 0 is the controller.
    pub fn new(seed: u64, nodes: u32, racks: u32) -> Self {
        let mut rig = Self {
            image: Image::default(),
            balancer: NodeBalancer::new(NodeId(0), Self::config(), true),
            rng: Xoshiro256PlusPlus::seed_from_u64(seed),
            now: Instant::ZERO,
            racks,
            weights: BTreeMap::new(),
            disk_bytes: BTreeMap::new(),
            damaged: Vec::new(),
            unserved: Vec::new(),
            copies_finish: true,
            leaders_drain: true,
            moves: Vec::new(),
            copied_bytes: 0.0,
        };
        (0..nodes).for_each(|node| rig.start(node));
        rig.apply(Command::TakeControl { node: NodeId(0), term: 1 });
        rig.apply(Command::Balance(BalanceChange::Enable { by_default: true }));
        rig
    }

    fn config() -> BalancerConfig {
        BalancerConfig { dead_after: Some(Duration::from_secs(120)), ..BalancerConfig::default() }
    }

    pub fn apply(&mut self, command: Command) {
        self.image.apply(Revision(self.image.revision.0 + 1), &Entry { commands: vec![command] });
    }

    pub fn start(&mut self, id: u32) {
        let (node, incarnation) = (NodeId(id), Incarnation(self.image.revision.0));
        let (rack, feature_level) =
            (id.checked_rem(self.racks).map(|rack| rack.to_string()), FeatureLevel::HIGHEST);
        self.apply(Command::RegisterNode(RegisterNode {
            node,
            incarnation,
            rack,
            feature_level,
            ..Default::default()
        }));
        self.apply(Command::UnfenceNode { node, epoch: self.image.nodes[&node].epoch });
    }

    /// Declares a running node, which has a bucket unless `change` says otherwise.
    pub fn declare(&mut self, id: u32, change: fn(&mut Declaration)) {
        let (node, mut declaration) = (NodeId(id), Declaration::of(&TopicDefaults::default()));
        declaration.bucket = Some("s3://records".into());
        declaration.settings.extend(Self::config().declared().map(|(name, value)| (name.to_owned(), value)));
        change(&mut declaration);
        self.apply(Command::Declare { node, epoch: self.image.nodes[&node].epoch, declaration });
    }

    pub fn kill(&mut self, id: u32) {
        self.apply(Command::FenceNode { node: NodeId(id), epoch: self.image.nodes[&NodeId(id)].epoch });
    }

    /// Returns a factor from 1 to `most`, whose logarithm is evenly distributed.
    pub fn factor(&mut self, most: f64) -> f64 {
        most.powf(f64::from(self.rng.next_u32()) / f64::from(u32::MAX))
    }

    /// Creates a topic whose partitions differ by up to the factor `spread` in size, and independently in traffic.
    pub fn create(&mut self, count: usize, factor: usize, spread: f64) -> TopicId {
        let (id, placement_input) =
            (TopicId(self.image.topic_count() as u128 + 1), PlacementInput::new(&self.image));
        let new = NewPartitions { topic: id, first: PartitionIndex(0), count, factor };
        let replicas =
            Placement::default().place(&placement_input.nodes, &placement_input.load, &new).unwrap();
        let topic = CreateTopic { id, name: format!("t{}", id.0), replicas, ..CreateTopic::default() };
        self.apply(Command::CreateTopics(vec![topic]));
        for index in (0..).map(PartitionIndex).take(count) {
            let weight = [GIB * self.factor(spread), 1e5 * self.factor(spread), 0.0];
            self.weights.insert(PartitionId { topic: id, index }, weight);
        }
        id
    }

    pub fn states(&self) -> impl Iterator<Item = (PartitionId, &PartitionState)> {
        self.weights.keys().map(|id| (*id, self.image.partition(*id).unwrap()))
    }

    fn served(&self) -> impl Iterator<Item = (PartitionId, &PartitionState)> {
        self.states().filter(|(id, _)| !self.unserved.contains(id))
    }

    /// Sums one of the weights for each node.
    pub fn sums(&self, measure: usize) -> BTreeMap<NodeId, f64> {
        let mut sums: BTreeMap<_, _> = self.image.nodes.keys().map(|node| (*node, 0.0)).collect();
        for (id, state) in self.states() {
            state.replicas.iter().for_each(|node| *sums.get_mut(node).unwrap() += self.weights[&id][measure]);
        }
        sums
    }

    pub fn held(&self, node: u32) -> usize {
        self.states().filter(|(_, state)| state.replicas.contains(&NodeId(node))).count()
    }

    fn reports(&mut self) -> BTreeMap<NodeId, LoadReport> {
        let mut reports = BTreeMap::new();
        for (node, used) in self.sums(0).into_iter().filter(|(node, _)| self.image.serves(*node)) {
            let disk = self.disk_bytes.get(&node).map(|bytes| (*bytes as u64, (bytes - used) as u64));
            reports.insert(node, LoadReport { disk, damaged: self.damaged.clone(), led: Vec::new() });
        }
        for (id, state) in self.served() {
            let [bytes, _, written] = self.weights[&id];
            if let Some(leader) = state.leader {
                reports.get_mut(&leader).unwrap().led.push((id, bytes as u64, written as u64));
            }
        }
        reports
    }

    fn catch_up(&mut self) {
        let behind = self.served().filter(|(_, state)| state.isr.len() < state.replicas.len());
        for (id, state) in Vec::from_iter(behind.map(|(id, state)| (id, state.clone()))) {
            let (Some(node), PartitionState { leader_epoch, partition_epoch, .. }) = (state.leader, &state)
            else {
                continue;
            };
            let up = state.replicas.iter().filter(|node| self.image.is_active(**node));
            let isr: Vec<_> = up.map(|node| (*node, self.image.nodes[node].epoch)).collect();
            if isr.len() > state.isr.len() {
                self.copied_bytes += self.weights[&id][0] * state.adding.len() as f64;
                let new = NewIsr {
                    index: id.index,
                    leader_epoch: *leader_epoch,
                    partition_epoch: *partition_epoch,
                    isr,
                };
                let topics = vec![IsrOfTopic { topic: id.topic, partitions: vec![new] }];
                self.apply(Command::AlterIsr(AlterIsr {
                    node,
                    epoch: self.image.nodes[&node].epoch,
                    topics,
                }));
            }
        }
    }

    fn pass_leads(&mut self) {
        let handover = |(id, state): (PartitionId, &PartitionState)| {
            let to = self.image.succession(id)?.to?;
            Some(Handover::new(
                id,
                (state.leader_epoch, state.partition_epoch),
                (to, self.image.nodes[&to].epoch),
            ))
        };
        let handovers = Vec::from_iter(self.states().filter_map(handover));
        if !handovers.is_empty() {
            self.apply(Command::PassLead(handovers));
        }
    }

    pub fn run(&mut self, seconds: u64) {
        for _ in 0..seconds / STEP.as_secs() {
            self.now = self.now + STEP;
            for [_, rate, written] in self.weights.values_mut() {
                // Traffic varies by 20 % either way.
                *written +=
                    *rate * STEP.as_secs_f64() * (0.8 + f64::from(self.rng.next_u32() % 401) / 1000.0);
            }
            if self.copies_finish {
                self.catch_up();
            }
            if self.leaders_drain {
                self.pass_leads();
            }
            if self.balancer.poll_survey(self.now, &self.image) {
                let reports = self.reports();
                self.balancer.handle_reports(self.now, &self.image, &reports);
            }
            for change in self.balancer.poll_changes(self.now, &self.image) {
                if let BalanceChange::Move(id, new) = &change {
                    self.moves.push((*id, new.reason));
                }
                self.apply(Command::Balance(change));
            }
        }
    }

    /// Runs until nothing has moved for a minute.
    pub fn settle(&mut self) {
        for _ in 0..100 {
            let before = self.moves.len();
            self.run(60);
            if self.moves.len() == before {
                return;
            }
        }
        panic!("the balancer does not come to rest: {:?}", self.moves.last());
    }
}
