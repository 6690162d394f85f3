//! The scenario `metadata`: an administrator sends random requests to random nodes. Meanwhile the metadata log is
//! compacted and loses proposals, and the nodes' databases refuse writes.

use std::collections::BTreeMap;
use std::time::Duration;

use highwater::control::{Input, LocalId};
use highwater::metadata::command::{Command, CreateTopic, Entry};
use highwater::metadata::image::{Image, Topic};
use highwater::metadata::placement::{Placement, Strategy};
use highwater::metadata::request::{
    AlterConfig, ConfigChange, ConfigOp, ConfigResource, ElectionKind, MorePartitions, NewTopic, NodeChange,
    PartitionRef, Reassignment, Refusal, Reply, Request, TopicRef, Why,
};
use highwater_shards::ids::{NodeId, PartitionIndex, TopicId};

use super::{ControlPlanes, SimClusterEvent};
use crate::checkers::admin_answers::AdminAnswerChecker;
use crate::checkers::{CheckResult, answered, broken};
use crate::cluster::node_id;
use crate::cluster::plane::ClusterCx;
use crate::config::Config;
use crate::rng::Rng;
use crate::world::Counts;

/// One in this many seeds has a topic that is too large for one entry of the metadata log.
const STAGING_EVERY: u64 = 32;
const STAGED_PARTITIONS: u32 = 2500;

#[derive(Debug)]
pub(super) struct AdminWorkload {
    rng: Rng,
    /// The unanswered requests, each with the index of its node.
    asked: BTreeMap<u64, (usize, Request)>,
    asked_last: u64,
    /// Whether the run still lacks its topic of [`STAGED_PARTITIONS`].
    wants_staged: bool,
    pub checker: AdminAnswerChecker,
    pub counts: Counts,
}

impl AdminWorkload {
    pub fn new(config: &Config) -> Self {
        Self {
            rng: Rng::new(config.seed, "admin", 0),
            asked: BTreeMap::new(),
            asked_last: 0,
            wants_staged: config.seed % STAGING_EVERY == 1,
            checker: AdminAnswerChecker::default(),
            counts: Counts::default(),
        }
    }

    /// Draws how a node that starts places partitions on its shards.
    pub fn placement(&mut self) -> Placement {
        let strategy =
            *self.rng.pick(&[Strategy::RoundRobin, Strategy::ConsistentHash, Strategy::LeastLoaded]);
        Placement { strategy, ..Placement::default() }
    }

    pub fn on_down(&mut self, node: usize) {
        self.asked.retain(|_, (at, _)| *at != node);
    }

    pub fn on_entry(&mut self, old: &Image, entry: &Entry, new: &Image) -> CheckResult {
        let staged = entry.commands.iter().filter(|command| matches!(command, Command::Stage(_)));
        self.counts.parts_of_large_topics += staged.count() as u64;
        self.wants_staged &= new.topics_changed_since(old).all(|topic| !is_staged(topic));
        self.checker.on_entry(old, new)
    }

    pub fn on_reply(&mut self, id: LocalId, reply: &Reply, newest: &Image) -> CheckResult {
        let Some((_, request)) = self.asked.remove(&id.0) else {
            return Err(broken(answered::NAME, format!("request {} was answered twice", id.0)));
        };
        let counts = &mut self.counts;
        *match first_refusal(reply).map(|refusal| refusal.why) {
            None => &mut counts.admin_requests_done,
            Some(Why::NoController) => &mut counts.admin_requests_without_controller,
            Some(Why::TimedOut) => &mut counts.admin_requests_timed_out,
            Some(_) => &mut counts.admin_requests_refused,
        } += 1;
        self.checker.on_reply(&request, reply, newest)
    }

    /// Draws a request. It leaves the topics of the run's producers alone, except for their leaders.
    fn draw_request(&mut self, image: &Image, config: &Config) -> Request {
        let is_own = |topic: &&Topic| config.topic(topic.partition_id(PartitionIndex(0))).is_none();
        let own: Vec<&Topic> = image.topics_from(TopicId::default()).map(|it| &**it).filter(is_own).collect();
        let topic = own.get(self.rng.index(own.len()));
        let timeout = Duration::from_millis(*self.rng.pick(&[20, 500, 8000]));
        match (self.rng.below(12), topic) {
            (0 | 1, Some(topic)) => Request::DeleteTopics { topics: vec![TopicRef::Id(topic.id)], timeout },
            (2, Some(topic)) => {
                let total = u32::try_from(topic.partitions.len()).expect("few") + 1;
                let more = MorePartitions { topic: topic.name.to_string(), total, assignment: Vec::new() };
                Request::CreatePartitions { topics: vec![more], validate_only: false, timeout }
            }
            (3, Some(topic)) => self.set_isr_min(ConfigResource::Topic(topic.name.to_string())),
            (4, _) => self.set_isr_min(ConfigResource::Cluster),
            (5 | 6, _) => Request::NewProducerId,
            (7, _) if self.rng.chance(300) => {
                Request::ElectLeaders { kind: ElectionKind::Preferred, partitions: None, timeout }
            }
            (7 | 8, Some(topic)) => {
                let partitions = (0..3).map(|_| self.draw_move(topic, config.nodes)).collect();
                Request::Reassign { partitions, timeout }
            }
            (9, _) if self.rng.chance(300) => {
                // One of the ids is no node's.
                let node = node_id(self.rng.index(config.nodes + 1));
                Request::ChangeNode { node, change: NodeChange::Fence, timeout }
            }
            _ => Request::CreateTopics {
                topics: self.draw_topics(),
                validate_only: self.rng.chance(50),
                timeout,
            },
        }
    }

    fn set_isr_min(&mut self, resource: ConfigResource) -> Request {
        let op = ConfigOp::Set(self.rng.range(1..4).to_string());
        let changes = vec![ConfigChange { key: "min.insync.replicas".to_owned(), op }];
        Request::AlterConfigs { resources: vec![AlterConfig { resource, changes }], validate_only: false }
    }

    /// Draws a move of one partition, or the cancellation of its move.
    fn draw_move(&mut self, topic: &Topic, nodes: usize) -> Reassignment {
        let index = PartitionIndex(u32::try_from(self.rng.index(topic.partitions.len())).expect("few"));
        let replicas = self.rng.chance(700).then(|| self.draw_replicas(nodes));
        Reassignment { partition: PartitionRef { topic: topic.name.to_string(), index }, replicas }
    }

    fn draw_replicas(&mut self, nodes: usize) -> Vec<NodeId> {
        let (first, count) = (self.rng.index(nodes), 1 + self.rng.index(nodes.min(3)));
        (first..first + count).map(|at| node_id(at % nodes)).collect()
    }

    fn draw_topics(&mut self) -> Vec<NewTopic> {
        let number = self.asked_last;
        let topic = |at: u64, partitions| NewTopic {
            name: format!("asked-{number}-{at}"),
            partitions: Some(partitions),
            ..NewTopic::default()
        };
        if self.wants_staged && self.rng.chance(200) {
            return vec![topic(0, STAGED_PARTITIONS)];
        }
        let count = self.rng.range(1..4);
        (0..count).map(|at| topic(at, *self.rng.pick(&[1, 1, 2, 3, 6]))).collect()
    }

    /// Draws a topic whose replicas may lie on fenced nodes, which a request would avoid.
    fn draw_placed_topic(&mut self, nodes: usize) -> CreateTopic {
        CreateTopic {
            id: TopicId(u128::from(self.rng.draw()) | 1 << 100),
            name: format!("placed-{}", self.asked_last),
            replicas: (0..3).map(|_| self.draw_replicas(nodes)).collect(),
            ..CreateTopic::default()
        }
    }
}

fn is_staged(topic: &Topic) -> bool {
    topic.partitions.len() >= STAGED_PARTITIONS as usize
}

fn first_refusal(reply: &Reply) -> Option<&Refusal> {
    match reply {
        Reply::CreateTopics(results) => results.first()?.as_ref().err(),
        Reply::DeleteTopics(results) => results.first()?.as_ref().err(),
        Reply::CreatePartitions(results) | Reply::AlterConfigs(results) | Reply::Reassign(results) => {
            results.first()?.as_ref().err()
        }
        Reply::ChangeNode(result) => result.as_ref().err(),
        Reply::ElectLeaders(result) => result.as_ref().err(),
        Reply::NewProducerId(result) => result.as_ref().err(),
        _ => None,
    }
}

impl ControlPlanes {
    /// Whether a fault that only this scenario has happens now.
    pub(super) fn admin_fault_strikes(&mut self, per_mille: u32) -> bool {
        !self.is_healing && self.admin.as_mut().is_some_and(|admin| admin.rng.chance(per_mille))
    }

    pub(super) fn administer(&mut self, cx: &mut ClusterCx<'_>) -> CheckResult {
        let Some(admin) = self.admin.as_mut().filter(|_| !self.is_healing) else { return Ok(()) };
        let pause = admin.rng.between(Duration::ZERO, Duration::from_millis(100));
        cx.later.push((cx.now + pause, SimClusterEvent::Administer));
        admin.asked_last += 1;
        if admin.rng.chance(150) {
            self.oracle.compacted = self.oracle.len();
        }
        if admin.rng.chance(40) {
            let create = Command::CreateTopics(vec![admin.draw_placed_topic(cx.config.nodes)]);
            self.append(Entry { commands: vec![create] }, None, cx);
            return Ok(());
        }
        let node = admin.rng.index(cx.config.nodes);
        if !cx.net.runs(node, cx.now) {
            return Ok(());
        }
        let (id, request) = (LocalId(admin.asked_last), admin.draw_request(self.oracle.newest(), cx.config));
        cx.judge.tell(|| format!("node {} is asked {id:?}: {request:?}", node_id(node)));
        admin.asked.insert(id.0, (node, request.clone()));
        self.input(node, Input::Local { id, request }, cx)
    }

    /// Describes an open request, or a control plane that has not caught up with the metadata log.
    pub(super) fn why_admin_unfinished(&self) -> Option<String> {
        if let Some((id, (node, request))) = self.admin.as_ref()?.asked.first_key_value() {
            return Some(format!("node {} has not answered request {id}: {request:?}", node_id(*node)));
        }
        let (controller, leader) = (self.oracle.newest().controller, self.oracle.leader.map(node_id));
        if controller != leader {
            return Some(format!("the controller is {controller:?}, and the log's leader {leader:?}"));
        }
        self.members.iter().find_map(|member| {
            member.shard_views.why_outdated(member.host.id, member.host.control.as_ref()?.image())
        })
    }
}
