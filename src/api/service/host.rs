//! Runs the replicas of services on a shard, and connects them to its logs, to other nodes and to threads.
//!
//! It decides nothing about a service. A token names a seat in its high bits and the replica's ticket in the low ones.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use crossbeam_queue::SegQueue;
use highwater_services::replica::{Context, Done, Output, Place, Replica, Role};
use highwater_services::service::Program;
use highwater_services::wire::Response;
use highwater_shards::front::{Act, Cx, Front};
use highwater_shards::ids::{Map, PartitionId, PartitionIndex, ShardId, TopicId};
use highwater_shards::mail::{Answer, Op, PartitionError, ReplyTo, Token};
use highwater_shards::reactor::clock;
use highwater_shards::reactor::outside::Answers;
use highwater_shards::time::Instant;

use super::work::{self, Report, Snapshots};
use crate::api::roads::Roads;
use crate::api::site::Site;
use crate::metadata::image::{Image, Topic};
use crate::metadata::request::{Reply, Request};
use crate::metadata::services::{Purpose, skipped, snapshots_of};
use crate::runtime::fronts::SERVICES_TOKEN;

/// What the hosts of one node share.
pub(in crate::api) struct Hosts {
    pub programs: BTreeMap<String, Arc<Program>>,
    pub folder: PathBuf,
    /// Set once the node has booted, with the ports of its protocols.
    pub node: OnceLock<(Arc<Site>, Vec<u16>)>,
    pub mail: Vec<SegQueue<Mail>>,
}

pub(in crate::api) enum Mail {
    Answer(Token, Answer),
    /// Some seat's job has a result. All shards are told, because the seat may have moved.
    Done(PartitionId),
    Arrived(PartitionId, Option<Box<Seat>>),
    /// Passes [`Answer::Readable`] to a session of this shard.
    Wake(ReplyTo),
}

impl Hosts {
    pub fn post(&self, shard: ShardId, mail: Mail) {
        self.mail[usize::from(shard.0)].push(mail);
        if let Some((site, _)) = self.node.get() {
            site.gates[usize::from(shard.0)].knock();
        }
    }
}

struct Post(Arc<Hosts>, ShardId);

impl Answers for Post {
    fn on_answer(&self, token: Token, answer: Answer) {
        self.0.post(self.1, Mail::Answer(token, answer));
    }

    fn on_end(&self) {}
}

pub(in crate::api) struct Seat {
    partition: PartitionId,
    replica: Replica<ReplyTo>,
    done: Arc<SegQueue<Done>>,
    /// When the shard's timer for this seat fires.
    wake: Option<Instant>,
}

pub(in crate::api) struct Host {
    hosts: Arc<Hosts>,
    shard: ShardId,
    seen: Option<Arc<Image>>,
    seats: Map<u32, Box<Seat>>,
    numbers: BTreeMap<PartitionId, u32>,
    last_number: u32,
    /// The partition that moves, with its new shard. A seat that is expected here is not made anew.
    moving: Option<(PartitionId, ShardId)>,
    /// A seat that has come before the news of its move.
    early: Option<(PartitionId, Option<Box<Seat>>)>,
    roads: BTreeMap<TopicId, Roads>,
}

fn token(number: u32, ticket: u32) -> Token {
    Token(SERVICES_TOKEN | u64::from(number) << 32 | u64::from(ticket))
}

fn parts(token: Token) -> (u32, u32) {
    (((token.0 ^ SERVICES_TOKEN) >> 32) as u32, token.0 as u32)
}

fn respond(cx: &mut Cx<'_, Host>, to: ReplyTo, response: Bytes) {
    cx.acts.push(Act::Answer { to, answer: Answer::Called(Ok(response)) });
}

impl Host {
    pub fn new(hosts: &Arc<Hosts>, shard: ShardId) -> Self {
        let (seats, numbers, roads) = Default::default();
        Self {
            hosts: Arc::clone(hosts),
            shard,
            seen: None,
            seats,
            numbers,
            last_number: 0,
            moving: None,
            early: None,
            roads,
        }
    }

    fn site(&self) -> &Arc<Site> {
        &self.hosts.node.get().expect("there are seats only once the node has booted").0
    }

    fn seat(&mut self, seat: Box<Seat>) -> u32 {
        self.last_number = (self.last_number + 1) % (1 << 30);
        self.numbers.insert(seat.partition, self.last_number);
        self.seats.insert(self.last_number, seat);
        self.last_number
    }

    /// Takes a seat away, after `end` has let its replica answer all who wait.
    fn unseat(
        &mut self,
        cx: &mut Cx<'_, Self>,
        partition: PartitionId,
        end: fn(&mut Replica<ReplyTo>),
    ) -> Option<Box<Seat>> {
        let number = self.numbers.remove(&partition)?;
        let mut seat = self.seats.remove(&number)?;
        end(&mut seat.replica);
        self.carry_out(cx, number, &mut seat);
        cx.cancel_timer(token(number, 0));
        seat.wake = None;
        Some(seat)
    }

    fn on_new_view(&mut self, cx: &mut Cx<'_, Self>) {
        let (view, hosts, node) = (cx.view, Arc::clone(&self.hosts), self.site().node);
        self.seen = Some(Arc::clone(view));
        self.roads.retain(|id, _| view.topic_by_id(*id).is_some());
        if let Some((partition, to)) = self.moving.take_if(|(_, to)| *to != self.shard) {
            let seat =
                self.unseat(cx, partition, |replica| replica.let_go("the partition moves to another core"));
            hosts.post(to, Mail::Arrived(partition, seat));
        }
        let is_here = |partition| view.local_shard(partition) == Some(cx.shard);
        for partition in Vec::from_iter(self.numbers.keys().copied().filter(|partition| !is_here(*partition)))
        {
            self.unseat(cx, partition, Replica::start_over);
        }
        for (name, program) in &hosts.programs {
            let Some(topic) = view.topic(name).filter(|topic| Purpose::of(topic) == Some(Purpose::Log))
            else {
                continue;
            };
            for (index, state) in (0..).zip(&topic.partitions) {
                let partition = topic.partition_id(PartitionIndex(index));
                if view.local_shard(partition) != Some(self.shard)
                    || self.moving.is_some_and(|of| of.0 == partition)
                {
                    continue;
                }
                let number = self.numbers.get(&partition).copied().unwrap_or_else(|| {
                    let replica = Replica::new(program, node, index, topic.partitions.len() as u32);
                    self.seat(Box::new(Seat { partition, replica, done: Arc::default(), wake: None }))
                });
                let [others, in_sync] = [&state.replicas, &state.isr]
                    .map(|nodes| nodes.iter().copied().filter(|of| *of != node).collect());
                let role = Role {
                    leads: state.leader == Some(node),
                    others,
                    in_sync,
                    skipped: skipped(topic, index),
                };
                self.with(cx, number, |replica, _| replica.set_role(role));
            }
        }
    }

    /// Gives a replica an input, if it is still here, and carries out what follows.
    fn with(
        &mut self,
        cx: &mut Cx<'_, Self>,
        number: u32,
        input: impl FnOnce(&mut Replica<ReplyTo>, Context<'_>),
    ) {
        let Some(mut seat) = self.seats.remove(&number) else { return };
        let view = cx.view;
        let is_ordinary = |topic: &&Arc<Topic>| {
            Purpose::of(topic).is_none() && !crate::metadata::slots::is_internal(&topic.name)
        };
        let partitions_of =
            &|name: &str| view.topic(name).filter(is_ordinary).map(|topic| topic.partitions.len() as u32);
        let context = Context { now: cx.now, wall_ms: clock::wall_ms(), partitions_of };
        input(&mut seat.replica, context);
        while let Some(done) = seat.done.pop() {
            seat.replica.on_done(cx.now, done);
        }
        if let Some(due) = seat.replica.drive(context).filter(|due| seat.wake.is_none_or(|wake| *due < wake))
        {
            seat.wake = Some(due);
            cx.set_timer(token(number, 0), due);
        }
        self.carry_out(cx, number, &mut seat);
        self.seats.insert(number, seat);
    }

    fn carry_out(&mut self, cx: &mut Cx<'_, Self>, number: u32, seat: &mut Seat) {
        while let Some(output) = seat.replica.poll_output() {
            match output {
                Output::Respond(to, response) => respond(cx, to, response),
                Output::Run(ticket, Place::Own, op) => {
                    cx.submit(cx.shard, seat.partition, token(number, ticket), op)
                }
                Output::Run(ticket, place, op) => {
                    self.send(cx, seat.partition, token(number, ticket), &place, op)
                }
                Output::NewProducer(ticket) => cx.ask(token(number, ticket), Request::NewProducerId),
                Output::Save(save) => {
                    let state = cx
                        .view
                        .topic_by_id(seat.partition.topic)
                        .and_then(|topic| topic.partition(seat.partition.index));
                    let is_urgent = state.is_some_and(|state| state.replicas.len() == 1);
                    let (folder, (shelf, report)) = (self.hosts.folder.clone(), self.job(cx.view, seat));
                    work::beside(move || work::save(save, is_urgent, &folder, shelf, &report));
                }
                Output::Load(load) => {
                    let (shelf, report) = self.job(cx.view, seat);
                    work::beside(move || work::load(&load, shelf, &report));
                }
                Output::Free(state) => work::beside(move || drop(state)),
            }
        }
    }

    fn job(&self, view: &Image, seat: &Seat) -> (Snapshots, Report) {
        let (hosts, results, partition) = (Arc::clone(&self.hosts), Arc::clone(&seat.done), seat.partition);
        let report = move |done| {
            results.push(done);
            (0..hosts.mail.len() as u16).for_each(|shard| hosts.post(ShardId(shard), Mail::Done(partition)));
        };
        let name = view.topic_by_id(partition.topic).map_or("", |topic| &topic.name);
        (Snapshots::new(self.site(), snapshots_of(name), partition.index.0), Box::new(report))
    }

    fn send(&mut self, cx: &mut Cx<'_, Self>, from: PartitionId, token: Token, place: &Place, op: Op) {
        let (view, site) = (cx.view, Arc::clone(self.site()));
        let own = view.topic_by_id(from.topic);
        let (topic, index) = match place {
            Place::Own | Place::Node(_) => (own, from.index.0),
            Place::Partition(index) => (own, *index),
            Place::Snapshots => (own.and_then(|own| view.topic(&snapshots_of(&own.name))), from.index.0),
            Place::Topic(name, index) => (view.topic(name), *index),
        };
        let leader = topic.and_then(|topic| topic.partition(PartitionIndex(index))?.leader);
        let node = if let Place::Node(node) = place { Some(*node) } else { leader };
        let (refusal, post) =
            (Answer::refusal(&op, PartitionError::NotLeader), Post(Arc::clone(&self.hosts), self.shard));
        let is_sent = topic.zip(node).is_some_and(|(topic, node)| {
            let roads =
                self.roads.entry(topic.id).or_insert_with(|| Roads::new(topic, &site, Arc::new(post)));
            roads.submit_to(topic, view, node, index, token, op)
        });
        if !is_sent {
            self.hosts.post(self.shard, Mail::Answer(token, refusal));
        }
    }

    fn on_mail(&mut self, cx: &mut Cx<'_, Self>, mail: Mail) {
        match mail {
            Mail::Answer(token, answer) => self.on_answer(cx, &mut (), token, answer),
            Mail::Done(partition) => {
                self.with(cx, self.numbers.get(&partition).copied().unwrap_or(u32::MAX), |_, _| {})
            }
            Mail::Arrived(partition, seat)
                if cx.view.local_shard(partition).is_some_and(|owner| owner != self.shard) =>
            {
                self.early = Some((partition, seat));
            }
            Mail::Arrived(_, seat) => {
                self.moving = None;
                seat.into_iter().for_each(|seat| _ = self.seat(seat));
                self.on_new_view(cx);
            }
            Mail::Wake(to) => cx.acts.push(Act::Answer { to, answer: Answer::Readable }),
        }
    }
}

impl Front for Host {
    type Session = ();
    type View = Arc<Image>;
    type Request = Request;
    type Reply = Reply;

    fn open(&mut self, cx: &mut Cx<'_, Self>, _: SocketAddr) {
        self.on_frame(cx, &mut (), Bytes::new());
    }

    fn on_frame(&mut self, cx: &mut Cx<'_, Self>, (): &mut (), _: Bytes) {
        if self.hosts.node.get().is_none() {
            return;
        }
        if !self.seen.as_ref().is_some_and(|seen| Arc::ptr_eq(seen, cx.view)) {
            self.on_new_view(cx);
            if let Some((partition, seat)) = self.early.take() {
                self.on_mail(cx, Mail::Arrived(partition, seat));
            }
        }
        // Mail that arrives meanwhile knocks again.
        for _ in 0..self.hosts.mail[usize::from(self.shard.0)].len() {
            self.hosts.mail[usize::from(self.shard.0)]
                .pop()
                .into_iter()
                .for_each(|mail| self.on_mail(cx, mail));
        }
    }

    fn on_call(
        &mut self,
        cx: &mut Cx<'_, Self>,
        (): &mut (),
        from: ReplyTo,
        partition: PartitionId,
        request: Bytes,
    ) {
        let Some(&number) = self.numbers.get(&partition) else {
            let response = match cx.view.topic_by_id(partition.topic) {
                Some(topic) if Purpose::of(topic) != Some(Purpose::Log) => {
                    Response::Refused(super::NO_SERVICE.into())
                }
                Some(topic) if !self.hosts.programs.contains_key(&*topic.name) => {
                    Response::Again(super::words_of(PartitionError::NotOwned))
                }
                _ => Response::Again("the replica is not on this core yet".into()),
            };
            return respond(cx, from, response.encode());
        };
        let hosts = Arc::clone(&self.hosts);
        let ports = hosts.node.get().map_or(&[][..], |(_, ports)| ports);
        self.with(cx, number, |replica, context| replica.on_request(context, from, &request, ports));
    }

    fn on_answer(&mut self, cx: &mut Cx<'_, Self>, (): &mut (), token: Token, answer: Answer) {
        let (number, ticket) = parts(token);
        let began = matches!(&answer, Answer::Read(Ok(read)) if !read.records.is_empty()).then(clock::now);
        self.with(cx, number, |replica, context| {
            replica.on_answer(context, ticket, answer);
            began.into_iter().for_each(|began| replica.add_apply_time(clock::now().since(began)));
        });
    }

    fn on_reply(&mut self, cx: &mut Cx<'_, Self>, (): &mut (), token: Token, reply: Reply) {
        let ((number, ticket), Reply::NewProducerId(identity)) = (parts(token), reply) else { return };
        let id = identity.map(|(id, _)| id.0).map_err(|refusal| refusal.message);
        self.with(cx, number, |replica, context| replica.on_producer(context, ticket, id));
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_, Self>, (): &mut (), token: Token) {
        let (number, _) = parts(token);
        self.seats.get_mut(&number).into_iter().for_each(|seat| seat.wake = None);
        self.with(cx, number, |_, _| {});
    }

    fn on_moved(&mut self, partition: PartitionId, from: ShardId, to: ShardId) {
        if self.shard == from || self.shard == to {
            self.moving = Some((partition, to));
        }
    }

    fn is_handing_over(&self) -> bool {
        self.moving.is_some()
    }

    fn on_closed(&mut self, cx: &mut Cx<'_, Self>, (): &mut ()) {
        for partition in Vec::from_iter(self.numbers.keys().copied()) {
            self.unseat(cx, partition, Replica::start_over);
        }
        self.roads.clear();
    }

    fn in_flight(&self, (): &()) -> usize {
        0
    }
}
