//! Queues as a guest: a [`Desk`] beside each leader that share groups consume. Its tickets are the tokens.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use highwater_metadata::group_config::ShareSettings;
use highwater_metadata::image::Image;
use highwater_metadata::request::Request;
use highwater_metadata::services::Purpose;
use highwater_metadata::topic_config::TAKES_DEAD_LETTERS;
use highwater_queues::wire::{Call, Reply, Verb};
use highwater_queues::{Desk, Limits, Output, Place, Terms};
use highwater_shards::host::Completion;
use highwater_shards::ids::{Map, PartitionId, PartitionIndex};
use highwater_shards::mail::{Answer, Op, PartitionError, ReplyTo, Token};

use crate::context::{Context, producer_id};
use crate::guest::{Departure, Generation, Guest, GuestEvent};
use crate::router::leader_of;

pub struct Queues {
    limits: &'static Limits,
    desks: Map<PartitionId, Box<HostedDesk>>,
    /// The groups of each partition by the latest metadata, until its desk has them.
    groups: BTreeMap<PartitionId, BTreeMap<String, Terms>>,
}

struct HostedDesk {
    partition: PartitionId,
    ledger: PartitionId,
    desk: Desk<ReplyTo>,
}

fn letters_to(image: &Image, name: &str, index: u32) -> Result<PartitionId, String> {
    let topic =
        image.topic(name).ok_or_else(|| format!("create the topic {name} with {TAKES_DEAD_LETTERS}=true"))?;
    if topic.config.get(TAKES_DEAD_LETTERS).is_none_or(|value| value != "true")
        || Purpose::of(topic).is_some()
    {
        return Err(format!("the topic {name} needs the setting {TAKES_DEAD_LETTERS}=true"));
    }
    Ok(topic.partition_id(PartitionIndex(index % topic.partitions.len() as u32)))
}

impl Queues {
    pub fn new(limits: &'static Limits) -> Self {
        Self { limits, desks: Map::default(), groups: BTreeMap::new() }
    }

    fn on_assigned(&mut self, cx: &mut Context<'_>, partition: PartitionId) {
        let (view, groups) = (cx.view, self.groups.remove(&partition).expect("it is wanted"));
        let hosted = self.desks.entry(partition).or_insert_with(|| {
            let topic = view.topic_by_id(partition.topic).expect("it is wanted");
            let ledger = view.ledger_of(partition.topic).expect("it is wanted").partition_id(partition.index);
            let desk =
                Desk::new(cx.node, Arc::clone(&topic.name), partition.index.0).with_limits(self.limits);
            Box::new(HostedDesk { partition, ledger, desk })
        });
        hosted.step(cx, |desk, context| desk.set_groups(context, view.revision, groups));
    }

    /// Takes a desk away, after it has answered all who wait.
    fn remove(&mut self, cx: &mut Context<'_>, partition: PartitionId) -> Option<Box<HostedDesk>> {
        let mut hosted = self.desks.remove(&partition)?;
        cx.refund(hosted.desk.bytes());
        hosted.desk.let_go(cx.now);
        hosted.carry_out(cx);
        Some(hosted)
    }
}

impl Guest for Queues {
    fn wanted(&mut self, cx: &Context<'_>) -> BTreeMap<PartitionId, Generation> {
        let view = cx.view;
        self.groups.clear();
        for (name, group) in &view.share_groups {
            let settings = ShareSettings::of(view.config_of_group(name));
            for (topic, subscription) in
                group.iter().filter_map(|(id, own)| Some((view.topic_by_id(*id)?, own)))
            {
                for (index, state) in (0..).zip(&topic.partitions) {
                    let partition = topic.partition_id(PartitionIndex(index));
                    if state.leader != Some(cx.node) || !cx.is_here(partition) {
                        continue;
                    }
                    let terms = Terms {
                        origin: subscription.origin(index),
                        leader_epoch: state.leader_epoch.0,
                        settings: settings.clone(),
                        letters_to: settings.dead_letters.as_ref().map(|name| letters_to(view, name, index)),
                    };
                    self.groups.entry(partition).or_default().insert(name.to_string(), terms);
                }
            }
        }
        let with_ledger =
            |partition: &PartitionId| Some((*partition, Generation(view.ledger_of(partition.topic)?.id.0)));
        self.groups.keys().filter_map(with_ledger).collect()
    }

    fn on_partition(&mut self, cx: &mut Context<'_>, partition: PartitionId, event: GuestEvent) {
        match event {
            GuestEvent::Assigned => self.on_assigned(cx, partition),
            GuestEvent::Revoked => drop(self.remove(cx, partition)),
            GuestEvent::Completed(token, completion) => {
                let hosted = self.desks.get_mut(&partition).expect("it is assigned");
                hosted.step(cx, |desk, context| match completion {
                    Completion::Answer(answer) => desk.on_answer(context, token.0 as u32, answer),
                    Completion::Reply(reply) => desk.on_producer(context, token.0 as u32, producer_id(reply)),
                    Completion::Timeout => {}
                });
            }
            GuestEvent::Wake => {}
        }
    }

    fn takes(&self, request: &[u8]) -> bool {
        Call::is_one(request)
    }

    fn on_call(&mut self, cx: &mut Context<'_>, partition: PartitionId, from: ReplyTo, request: Bytes) {
        let Some(call) = Call::decode(&request) else {
            return cx.answer(from, Answer::Called(Err(PartitionError::NotOwned)));
        };
        if let Some(hosted) = self.desks.get_mut(&partition) {
            return hosted.step(cx, |desk, context| desk.on_call(context, from, call));
        }
        let is_for_any_node = !call.is_relayed && matches!(call.verb, Verb::Describe | Verb::Revive(_));
        if is_for_any_node && leader_of(cx.view, partition) != Some(cx.node) {
            cx.relay(from, partition, Op::Call(Call { is_relayed: true, ..call }.encode()));
        } else {
            cx.respond(from, Reply::Again.encode());
        }
    }

    /// The desk goes along, so that workers keep their locks. Callers cannot, so it first ends their writes.
    fn depart(&mut self, cx: &mut Context<'_>, partition: PartitionId) -> Departure {
        if self.desks.get(&partition).is_some_and(|hosted| !hosted.desk.is_quiet()) {
            return Departure::NotYet;
        }
        self.remove(cx, partition).map_or(Departure::Empty, |hosted| Departure::With(hosted))
    }

    fn arrive(&mut self, cx: &mut Context<'_>, partition: PartitionId, state: Box<dyn Any + Send>) {
        let hosted: Box<HostedDesk> = state.downcast().expect("the same kind of guest has packed it");
        cx.charge(hosted.desk.bytes());
        self.desks.insert(partition, hosted);
    }
}

impl HostedDesk {
    /// Gives the desk an input, and carries out what follows.
    fn step(
        &mut self,
        cx: &mut Context<'_>,
        input: impl FnOnce(&mut Desk<ReplyTo>, highwater_queues::Context),
    ) {
        // The lease of a ledger must not be judged by a time from before a pause of the process.
        let (now, wall_ms) = (cx.driver().now(), cx.driver().wall_ms());
        let context =
            highwater_queues::Context { now, wall_ms, may_lead: cx.may_lead, is_tight: cx.is_tight() };
        cx.refund(self.desk.bytes());
        input(&mut self.desk, context);
        if let Some(due) = self.desk.drive(context) {
            cx.set_timer_at_latest(Token(0), due);
        }
        cx.charge(self.desk.bytes());
        self.carry_out(cx);
    }

    fn carry_out(&mut self, cx: &mut Context<'_>) {
        while let Some(output) = self.desk.poll_output() {
            match output {
                Output::Respond(to, reply) => cx.respond(to, reply),
                Output::Run(ticket, Place::Records, op) => {
                    cx.submit_here(self.partition, Token(ticket.into()), op)
                }
                Output::Run(ticket, Place::Ledger, op) => {
                    cx.submit_to_leader(self.ledger, Token(ticket.into()), op)
                }
                Output::Run(ticket, Place::Letters(to), op) => {
                    cx.submit_to_leader(to, Token(ticket.into()), op)
                }
                Output::NewProducer(ticket) => cx.ask(Token(ticket.into()), Request::NewProducerId),
            }
        }
    }
}
