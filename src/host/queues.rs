//! Queues as a guest: a [`QueueSet`] beside each leader that share groups consume. Its tickets are the tokens.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use highwater_metadata::collect::Collect as _;
use highwater_metadata::group_config::{DEAD_LETTERS_PRINCIPAL, ShareSettings};
use highwater_metadata::image::{FeatureLevel, Image, Topic};
use highwater_metadata::request::Request;
use highwater_metadata::security::acl::{Operation, Resource};
use highwater_metadata::security::authorizer::Subject;
use highwater_metadata::services::Purpose;
use highwater_metadata::topic_config::TAKES_DEAD_LETTERS;
use highwater_queues::wire::{QueueCall, QueueReply, QueueRequest};
use highwater_queues::{
    Output, Paging, QueueBudget, QueueLimits, QueueOpTarget, QueueSet, QueueSpec, QueueUsage,
};
use highwater_shards::host::{GuestCompletion, GuestId, HostOutput};
use highwater_shards::ids::{Map, PartitionId, PartitionIndex};
use highwater_shards::mail::{Answer, Op, PartitionError, ReplyTo, Token};

use crate::context::{GuestContext, NEXT_TURN, producer_id};
use crate::guest::{AssignmentGeneration, Guest, GuestDeparture, GuestEvent};
use crate::remote_ops::leader_of;

const CLEANUP_POLICY: &str = "cleanup.policy";
const TIMER: Token = Token(0);
/// No ticket is this large.
const LEVEL_REQUEST: Token = Token(1 << 32);
const LEVEL_TIMEOUT: Duration = Duration::from_secs(5);

pub struct QueuesGuest {
    limits: &'static QueueLimits,
    queue_sets: Map<PartitionId, Box<HostedQueueSet>>,
    /// The groups of each partition by the latest metadata, until its queue set has them.
    groups: Map<PartitionId, BTreeMap<String, QueueSpec>>,
    memory: ShardQueueMemory,
}

/// What the queue sets of a shard hold together.
#[derive(Default)]
struct ShardQueueMemory {
    usage: QueueUsage,
    /// The assignments of the queue sets whose reads wait for memory, the longest waiting first.
    starved: VecDeque<GuestId>,
}

impl ShardQueueMemory {
    fn charge(&mut self, cx: &mut GuestContext<'_>, usage: QueueUsage) {
        self.usage = self.usage + usage;
        cx.charge(usage.bytes());
    }

    fn refund(&mut self, cx: &mut GuestContext<'_>, usage: QueueUsage) {
        self.usage = self.usage - usage;
        cx.refund(usage.bytes());
    }

    /// Returns the queue set that may read next, if one waits and there is memory.
    fn next_reader(&self, cx: &GuestContext<'_>) -> Option<GuestId> {
        self.starved.front().copied().filter(|_| !self.usage.is_tight(cx.resources.bytes_max))
    }

    fn wake_next_reader(&self, cx: &mut GuestContext<'_>) {
        if let Some(next) = self.next_reader(cx) {
            cx.outputs.push_back(HostOutput::SetTimerAtLatest(next, TIMER, cx.now + NEXT_TURN));
        }
    }
}

struct HostedQueueSet {
    partition: PartitionId,
    ledger: PartitionId,
    queue_set: QueueSet<ReplyTo>,
}

fn paging(image: &Image, limits: &QueueLimits) -> Paging {
    if !limits.has_pages || image.supported_level() < FeatureLevel::QUEUE_PAGES {
        Paging::Unsupported
    } else if image.feature_level < FeatureLevel::QUEUE_PAGES {
        Paging::Supported
    } else {
        Paging::Enabled
    }
}

/// Returns the topic `name`, if it takes the dead letters that a group has in `source`.
fn letters_to<'i>(
    image: &'i Image,
    name: &str,
    (group, source): (&str, &Topic),
) -> Result<&'i Topic, String> {
    if let Some(owner) =
        image.config_of_group(group).get(DEAD_LETTERS_PRINCIPAL).and_then(|text| Subject::from_setting(text))
    {
        for (operation, topic) in [(Operation::Read, &*source.name), (Operation::Write, name)] {
            if !image.allows(&owner, operation, Resource::Topic(topic)) {
                let right = operation.name();
                return Err(format!(
                    "the user who asked for them needs `{right}` on the topic {topic}; or set their topic again"
                ));
            }
        }
    }
    let topic =
        image.topic(name).ok_or_else(|| format!("create the topic {name} with {TAKES_DEAD_LETTERS}=true"))?;
    if topic.config.get(TAKES_DEAD_LETTERS).is_none_or(|value| value != "true")
        || Purpose::of(topic).is_some()
    {
        return Err(format!("the topic {name} needs the setting {TAKES_DEAD_LETTERS}=true"));
    }
    Ok(topic)
}

impl QueuesGuest {
    pub fn new(limits: &'static QueueLimits) -> Self {
        Self {
            limits,
            queue_sets: Map::default(),
            groups: Map::default(),
            memory: ShardQueueMemory::default(),
        }
    }

    fn on_assigned(&mut self, cx: &mut GuestContext<'_>, partition: PartitionId) {
        let (view, groups) = (cx.view, self.groups.remove(&partition).expect("it is wanted"));
        let hosted = self.queue_sets.entry(partition).or_insert_with(|| {
            let topic = view.topic_by_id(partition.topic).expect("it is wanted");
            let ledger = view.ledger_of(partition.topic).expect("it is wanted").partition_id(partition.index);
            let queue_set = QueueSet::new(cx.node, Arc::clone(&topic.name), partition.index.0)
                .with_topic_id(partition.topic)
                .with_limits(self.limits);
            Box::new(HostedQueueSet { partition, ledger, queue_set })
        });
        hosted.step(cx, &mut self.memory, |queue_set, context| {
            queue_set.set_groups(context, view.revision, groups)
        });
    }

    /// Takes a queue set away, after it has answered all who wait.
    fn remove(&mut self, cx: &mut GuestContext<'_>, partition: PartitionId) -> Option<Box<HostedQueueSet>> {
        let mut hosted = self.queue_sets.remove(&partition)?;
        self.memory.starved.retain(|other| *other != cx.sender);
        self.memory.refund(cx, hosted.queue_set.usage());
        self.memory.wake_next_reader(cx);
        hosted.queue_set.let_go(cx.now);
        hosted.carry_out(cx);
        Some(hosted)
    }
}

impl Guest for QueuesGuest {
    fn wanted(&mut self, cx: &GuestContext<'_>) -> BTreeMap<PartitionId, AssignmentGeneration> {
        let (view, paging) = (cx.view, paging(cx.view, self.limits));
        self.groups.clear();
        for (name, group) in &view.share_groups {
            let settings = ShareSettings::of(view.config_of_group(name));
            for (topic, subscription) in
                group.iter().filter_map(|(id, own)| Some((view.topic_by_id(*id)?, own)))
            {
                let letters = settings.dead_letters.as_ref().map(|to| letters_to(view, to, (name, topic)));
                let policy = topic.config.get(CLEANUP_POLICY).or(view.cluster_config.get(CLEANUP_POLICY));
                let is_compacted = policy.is_some_and(|policy| policy.contains("compact"));
                for (index, state) in (0..).zip(&topic.partitions) {
                    let partition = topic.partition_id(PartitionIndex(index));
                    if state.leader != Some(cx.node) || !cx.is_here(partition) {
                        continue;
                    }
                    let beside =
                        |to: &Topic| to.partition_id(PartitionIndex(index % to.partitions.len() as u32));
                    let spec = QueueSpec {
                        origin: subscription.origin(index),
                        leader_epoch: state.leader_epoch.0,
                        settings: settings.clone(),
                        letters_to: letters.clone().map(|to| to.map(beside)),
                        paging,
                        is_compacted,
                    };
                    self.groups.entry(partition).or_default().insert(name.to_string(), spec);
                }
            }
        }
        let with_ledger = |partition: &PartitionId| {
            Some((*partition, AssignmentGeneration(view.ledger_of(partition.topic)?.id.0)))
        };
        self.groups.keys().filter_map(with_ledger).collect_tree()
    }

    fn on_partition(&mut self, cx: &mut GuestContext<'_>, partition: PartitionId, event: GuestEvent) {
        match event {
            GuestEvent::Assigned => self.on_assigned(cx, partition),
            GuestEvent::Revoked => drop(self.remove(cx, partition)),
            // The metadata brings the outcome.
            GuestEvent::Completed(LEVEL_REQUEST, _) => {}
            GuestEvent::Completed(token, completion) => {
                let hosted = self.queue_sets.get_mut(&partition).expect("it is assigned");
                hosted.step(cx, &mut self.memory, |queue_set, context| match completion {
                    GuestCompletion::Answer(answer) => queue_set.on_answer(context, token.0 as u32, answer),
                    GuestCompletion::Reply(reply) => {
                        queue_set.on_producer(context, token.0 as u32, producer_id(reply))
                    }
                    GuestCompletion::Timeout => {}
                });
            }
            GuestEvent::Wake => {}
        }
    }

    fn takes(&self, request: &[u8]) -> bool {
        QueueCall::is_one(request)
    }

    fn on_call(&mut self, cx: &mut GuestContext<'_>, partition: PartitionId, from: ReplyTo, request: Bytes) {
        let Some(call) = QueueCall::decode(&request) else {
            return cx.answer(from, Answer::Called(Err(PartitionError::NotOwned)));
        };
        if let Some(hosted) = self.queue_sets.get_mut(&partition) {
            return hosted
                .step(cx, &mut self.memory, |queue_set, context| queue_set.on_call(context, from, call));
        }
        let is_for_any_node =
            !call.is_relayed && matches!(call.verb, QueueRequest::Describe | QueueRequest::Revive(_));
        if is_for_any_node && leader_of(cx.view, partition) != Some(cx.node) {
            cx.relay(from, partition, Op::Call(QueueCall { is_relayed: true, ..call }.encode()));
        } else {
            cx.respond(from, QueueReply::Again.encode());
        }
    }

    /// The queue set goes along, so that workers keep their locks. Callers cannot, so it first ends their writes.
    fn depart(&mut self, cx: &mut GuestContext<'_>, partition: PartitionId) -> GuestDeparture {
        if self.queue_sets.get(&partition).is_some_and(|hosted| !hosted.queue_set.is_quiet()) {
            return GuestDeparture::NotYet;
        }
        self.remove(cx, partition).map_or(GuestDeparture::Empty, |hosted| GuestDeparture::With(hosted))
    }

    fn arrive(&mut self, cx: &mut GuestContext<'_>, partition: PartitionId, state: Box<dyn Any + Send>) {
        let hosted: Box<HostedQueueSet> = state.downcast().expect("the same kind of guest has packed it");
        self.memory.charge(cx, hosted.queue_set.usage());
        self.queue_sets.insert(partition, hosted);
    }
}

impl HostedQueueSet {
    /// Gives the queue set an input, and carries out what follows.
    fn step(
        &mut self,
        cx: &mut GuestContext<'_>,
        memory: &mut ShardQueueMemory,
        input: impl FnOnce(&mut QueueSet<ReplyTo>, highwater_queues::QueueSetContext),
    ) {
        // The lease of a ledger must not be judged by a time from before a pause of the process.
        let (now, wall_ms) = (cx.driver().now(), cx.driver().wall_ms());
        let is_next = memory.next_reader(cx) == Some(cx.sender);
        if is_next {
            memory.starved.pop_front();
        }
        memory.refund(cx, self.queue_set.usage());
        let has_turn = is_next || memory.starved.is_empty();
        let budget = QueueBudget { bytes_max: cx.resources.bytes_max, others: memory.usage, has_turn };
        self.queue_set.set_budget(budget);
        let context =
            highwater_queues::QueueSetContext { now, wall_ms, may_lead: cx.may_lead, is_tight: false };
        input(&mut self.queue_set, context);
        if let Some(due) = self.queue_set.drive(context) {
            cx.set_timer_at_latest(TIMER, due);
        }
        memory.charge(cx, self.queue_set.usage());
        if self.queue_set.is_starved() && !memory.starved.contains(&cx.sender) {
            memory.starved.push_back(cx.sender);
        }
        memory.wake_next_reader(cx);
        self.carry_out(cx);
    }

    fn carry_out(&mut self, cx: &mut GuestContext<'_>) {
        while let Some(output) = self.queue_set.poll_output() {
            match output {
                Output::Respond(to, reply) => cx.respond(to, reply),
                Output::Run(ticket, QueueOpTarget::Records, op) => {
                    cx.submit_here(self.partition, Token(ticket.into()), op)
                }
                Output::Run(ticket, QueueOpTarget::Ledger, op) => {
                    cx.submit_to_leader(self.ledger, Token(ticket.into()), op)
                }
                Output::Run(ticket, QueueOpTarget::Letters(to), op) => {
                    cx.submit_to_leader(to, Token(ticket.into()), op)
                }
                Output::NewProducer(ticket) => cx.ask(Token(ticket.into()), Request::NewProducerId),
                Output::EnablePaging => cx.ask(
                    LEVEL_REQUEST,
                    Request::SetFeatureLevel { level: FeatureLevel::QUEUE_PAGES.0, timeout: LEVEL_TIMEOUT },
                ),
                Output::Warn(group, words) => {
                    let topic = cx.view.topic_by_id(self.partition.topic).map(|topic| &*topic.name);
                    tracing::warn!(?group, topic, partition = self.partition.index.0, "{words}");
                }
            }
        }
    }
}
