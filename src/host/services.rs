//! Services as a guest: a [`ServiceReplica`] beside each replica of a service's topic. Its tickets are the tokens.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use crossbeam_queue::SegQueue;
use highwater_metadata::collect::Collect as _;
use highwater_metadata::image::{FeatureLevel, Image, Topic};
use highwater_metadata::request::{Reply, Request};
use highwater_metadata::services::{Access, Purpose, skipped, snapshots_of};
use highwater_metadata::slots::is_internal;
use highwater_services::replica::{
    self, Output, PushLevel, ServiceOpTarget, ServiceReplica, ServiceRole, SnapshotJobResult,
};
use highwater_services::service::ServiceProgram;
use highwater_services::wire::ServiceResponse;
use highwater_shards::host::GuestCompletion;
use highwater_shards::ids::{Map, NodeId, PartitionId, PartitionIndex};
use highwater_shards::mail::{Answer, Op, PartitionError, ReplyTo, Token};
use highwater_shards::repair::Handover;

use crate::context::{GuestContext, producer_id};
use crate::driver::HostDriver;
use crate::guest::{AssignmentGeneration, Guest, GuestDeparture, GuestEvent};
use crate::snapshots::{SnapshotJob, SnapshotWork};

pub const NO_SERVICE: &str = "this topic does not belong to a service; give the service another name";
pub const NO_REPLICA: &str = "the node has no such replica, or its program lacks this service";
const RAISE_LEVEL_TIMEOUT: Duration = Duration::from_secs(2);

pub struct ServicesGuest {
    programs: BTreeMap<String, Arc<ServiceProgram>>,
    replicas: Map<PartitionId, Box<HostedReplica>>,
}

struct HostedReplica {
    partition: PartitionId,
    replica: ServiceReplica<ReplyTo>,
    /// The results of its jobs, which find it on whichever shard it is by then.
    results: Arc<SegQueue<SnapshotJobResult>>,
}

impl ServicesGuest {
    /// Takes the services of the node's program, by name.
    pub fn new(programs: BTreeMap<String, Arc<ServiceProgram>>) -> Self {
        Self { programs, replicas: Map::default() }
    }

    fn on_assigned(&mut self, cx: &mut GuestContext<'_>, partition: PartitionId) {
        let (node, index) = (cx.node, partition.index.0);
        let topic = cx.view.topic_by_id(partition.topic).expect("it is wanted");
        let state = topic.partition(partition.index).expect("it is wanted");
        let hosted = self.replicas.entry(partition).or_insert_with(|| {
            let replica =
                ServiceReplica::new(&self.programs[&*topic.name], node, index, topic.partitions.len() as u32);
            Box::new(HostedReplica { partition, replica, results: Arc::default() })
        });
        let [others, in_sync]: [Vec<NodeId>; 2] = [&state.replicas, &state.isr]
            .map(|nodes| nodes.iter().copied().filter(|of| *of != node).collect());
        let leads = state.leader == Some(node);
        let may_lead = |of: &NodeId| cx.view.can_lead(*of) && !cx.view.is_drained(*of);
        let may_upgrade = leads && self.programs[&*topic.name].version() > 1;
        let role = ServiceRole {
            leads,
            successors: in_sync.iter().copied().filter(may_lead).collect(),
            hosts: if may_upgrade { hosts(cx, topic, index) } else { BTreeMap::new() },
            others,
            in_sync,
            skipped: skipped(topic, index),
            level: level(cx.view),
        };
        let incarnations =
            cx.view.nodes.values().filter(|_| leads).map(|of| (of.id, of.incarnation.0)).collect_tree();
        hosted.step(cx, |replica, context, _| {
            replica.set_role(role);
            replica.set_incarnations(context.now, incarnations);
        });
    }

    fn refusal(&self, view: &Image, partition: PartitionId) -> ServiceResponse {
        match view.topic_by_id(partition.topic) {
            Some(topic) if Purpose::of(topic) != Some(Purpose::Log) => {
                ServiceResponse::Refused(NO_SERVICE.into())
            }
            Some(topic) if !self.programs.contains_key(&*topic.name) => {
                ServiceResponse::Again(NO_REPLICA.into())
            }
            _ => ServiceResponse::Again("the replica is not on this core yet".into()),
        }
    }
}

/// Returns a partition for each other node with replicas of the topic: `first` if it has that.
fn hosts(cx: &GuestContext<'_>, topic: &Topic, first: u32) -> BTreeMap<NodeId, u32> {
    let mut hosts = BTreeMap::new();
    for index in (first..topic.partitions.len() as u32).chain(0..first) {
        for node in &topic.partitions[index as usize].replicas {
            hosts.entry(*node).or_insert(index);
        }
        if hosts.len() == cx.view.nodes.len() {
            break;
        }
    }
    hosts.into_iter().filter(|(node, _)| *node != cx.node).collect_tree()
}

fn level(view: &Image) -> PushLevel {
    if view.feature_level >= FeatureLevel::PUSHES {
        PushLevel::Reached
    } else if view.supported_level() >= FeatureLevel::PUSHES {
        PushLevel::Supported
    } else {
        PushLevel::Unsupported
    }
}

impl Guest for ServicesGuest {
    fn wanted(&mut self, cx: &GuestContext<'_>) -> BTreeMap<PartitionId, AssignmentGeneration> {
        let mut wanted = BTreeMap::new();
        let topics = self.programs.keys().filter_map(|name| cx.view.topic(name));
        for topic in topics.filter(|topic| Purpose::of(topic) == Some(Purpose::Log)) {
            let indexes = (0..topic.partitions.len() as u32).map(PartitionIndex);
            wanted.extend(indexes.map(|index| (topic.partition_id(index), AssignmentGeneration::default())));
        }
        wanted
    }

    fn on_partition(&mut self, cx: &mut GuestContext<'_>, partition: PartitionId, event: GuestEvent) {
        if matches!(event, GuestEvent::Assigned) {
            return self.on_assigned(cx, partition);
        }
        let hosted = self.replicas.get_mut(&partition).expect("it is assigned");
        match event {
            GuestEvent::Revoked => {
                hosted.replica.start_over();
                hosted.carry_out(cx);
                self.replicas.remove(&partition);
            }
            GuestEvent::Completed(token, GuestCompletion::Answer(answer)) => {
                hosted.on_answer(cx, token, answer)
            }
            GuestEvent::Completed(token, GuestCompletion::Reply(reply @ Reply::NewProducerId(_))) => {
                hosted.step(cx, |replica, context, _| {
                    replica.on_producer(context, token.0 as u32, producer_id(reply))
                });
            }
            _ => hosted.step(cx, |_, _, _| {}),
        }
    }

    fn takes(&self, request: &[u8]) -> bool {
        Access::of(request).is_some()
    }

    fn on_call(&mut self, cx: &mut GuestContext<'_>, partition: PartitionId, from: ReplyTo, request: Bytes) {
        let Some(hosted) = self.replicas.get_mut(&partition) else {
            return cx.respond(from, self.refusal(cx.view, partition).encode());
        };
        hosted
            .step(cx, |replica, context, driver| replica.on_request(context, from, &request, driver.ports()));
    }

    fn depart(&mut self, cx: &mut GuestContext<'_>, partition: PartitionId) -> GuestDeparture {
        let Some(mut hosted) = self.replicas.remove(&partition) else { return GuestDeparture::Empty };
        hosted.replica.let_go("the partition moves to another core");
        hosted.carry_out(cx);
        GuestDeparture::With(hosted)
    }

    fn arrive(&mut self, _: &mut GuestContext<'_>, partition: PartitionId, state: Box<dyn Any + Send>) {
        self.replicas.insert(partition, state.downcast().expect("the same kind of guest has packed it"));
    }
}

impl HostedReplica {
    /// Gives the replica an input, and carries out what follows.
    fn step(
        &mut self,
        cx: &mut GuestContext<'_>,
        input: impl FnOnce(&mut ServiceReplica<ReplyTo>, replica::ServiceContext<'_>, &dyn HostDriver),
    ) {
        let view = cx.view;
        let is_ordinary = |topic: &&Arc<Topic>| Purpose::of(topic).is_none() && !is_internal(&topic.name);
        let partitions_of =
            &|name: &str| view.topic(name).filter(is_ordinary).map(|topic| topic.partitions.len() as u32);
        let context = replica::ServiceContext { now: cx.now, wall_ms: cx.driver().wall_ms(), partitions_of };
        input(&mut self.replica, context, cx.driver());
        while let Some(done) = self.results.pop() {
            self.replica.on_done(cx.now, done);
        }
        if let Some(due) = self.replica.drive(context) {
            cx.set_timer_at_latest(Token(0), due);
        }
        self.carry_out(cx);
    }

    fn on_answer(&mut self, cx: &mut GuestContext<'_>, token: Token, answer: Answer) {
        self.step(cx, |replica, context, driver| {
            let began =
                matches!(&answer, Answer::Read(Ok(read)) if !read.records.is_empty()).then(|| driver.now());
            replica.on_answer(context, token.0 as u32, answer);
            if let Some(began) = began {
                replica.add_apply_time(driver.now().since(began));
            }
        });
    }

    fn carry_out(&mut self, cx: &mut GuestContext<'_>) {
        while let Some(output) = self.replica.poll_output() {
            match output {
                Output::Respond(to, response) => cx.respond(to, response),
                Output::Run(ticket, place, op) => self.submit(cx, place, Token(ticket.into()), op),
                Output::NewProducer(ticket) => cx.ask(Token(ticket.into()), Request::NewProducerId),
                Output::RaiseLevel(ticket) => {
                    let raise = Request::SetFeatureLevel {
                        level: FeatureLevel::PUSHES.0,
                        timeout: RAISE_LEVEL_TIMEOUT,
                    };
                    cx.ask(Token(ticket.into()), raise);
                }
                Output::HandOver(ticket, to) => {
                    if let Some(handover) = self.handover(cx, to) {
                        cx.ask(Token(ticket.into()), Request::HandOver(handover));
                    }
                }
                Output::Save(save) => {
                    let is_urgent =
                        cx.view.partition(self.partition).is_some_and(|state| state.replicas.len() == 1);
                    self.spawn(cx, SnapshotWork::Save { save, is_urgent });
                }
                Output::Load(load) => self.spawn(cx, SnapshotWork::Load(load)),
                Output::Free(state) => self.spawn(cx, SnapshotWork::Free(state)),
            }
        }
    }

    /// The epochs make sure that the successor is still in sync when it is elected.
    fn handover(&self, cx: &GuestContext<'_>, to: NodeId) -> Option<Handover> {
        let state = cx.view.partition(self.partition)?;
        let (epochs, registration) =
            ((state.leader_epoch, state.partition_epoch), cx.view.nodes.get(&to)?.epoch);
        let is_possible = state.leader == Some(cx.node) && state.isr.contains(&to);
        is_possible.then(|| Handover::new(self.partition, epochs, (to, registration)))
    }

    fn submit(&self, cx: &mut GuestContext<'_>, place: ServiceOpTarget, token: Token, op: Op) {
        let (topic, index) = match place {
            ServiceOpTarget::Own => return cx.submit_here(self.partition, token, op),
            ServiceOpTarget::Node(node, index) => {
                let partition = PartitionId { index: PartitionIndex(index), ..self.partition };
                return cx.submit_to_node(node, partition, token, op);
            }
            ServiceOpTarget::Partition(index) => (cx.view.topic_by_id(self.partition.topic), index),
            ServiceOpTarget::Snapshots => (cx.view.topic(&self.snapshots(cx.view)), self.partition.index.0),
            ServiceOpTarget::Topic(name, index) => (cx.view.topic(&name), index),
        };
        match topic {
            Some(topic) => cx.submit_to_leader(topic.partition_id(PartitionIndex(index)), token, op),
            None => cx.answer(cx.reply_to(token), Answer::refusal(&op, PartitionError::NotLeader)),
        }
    }

    fn snapshots(&self, view: &Image) -> String {
        snapshots_of(view.topic_by_id(self.partition.topic).map_or("", |topic| &topic.name))
    }

    fn spawn(&self, cx: &mut GuestContext<'_>, work: SnapshotWork) {
        let (topic, results) = (self.snapshots(cx.view), Arc::clone(&self.results));
        cx.driver().spawn(SnapshotJob { work, partition: self.partition, topic, results });
    }
}
