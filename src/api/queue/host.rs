//! Runs the desks of queues on a shard, and connects them to its logs and to other nodes.
//!
//! It decides nothing about a record. A token names a seat in its high bits and the desk's ticket in the low ones.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use crossbeam_queue::SegQueue;
use highwater_queues::wire::{self, Call, Verb};
use highwater_queues::{Context, Desk, Output, Place, Terms};
use highwater_shards::front::{Act, Cx, Front};
use highwater_shards::ids::{Map, NodeId, PartitionId, PartitionIndex, ShardId, TopicId};
use highwater_shards::mail::{Answer, Op, PartitionError, ReplyTo, Token};
use highwater_shards::reactor::clock;
use highwater_shards::reactor::outside::{Answers, Gate};
use highwater_shards::time::Instant;

use crate::api::roads::Roads;
use crate::api::site::Site;
use crate::config::{Config, Memory, Mode, memory_limit};
use crate::metadata::group_config::ShareSettings;
use crate::metadata::image::Image;
use crate::metadata::request::{Reply, Request};
use crate::metadata::services::Purpose;
use crate::metadata::topic_config::TAKES_DEAD_LETTERS;
use crate::runtime::fronts::{Protocol, QUEUES_TOKEN};

/// The seat number of the host's own tokens: those of relayed calls, and the timer of held ones.
const OWN: u32 = 0;
/// How long a call waits for a desk that is on its way from another core.
const HOLD_MAX: Duration = Duration::from_secs(6);

/// What the hosts of one node share.
pub(in crate::api) struct Desks {
    site: OnceLock<Arc<Site>>,
    mail: Vec<SegQueue<Mail>>,
    /// The memory of one shard's desks.
    bytes_max: usize,
}

enum Mail {
    Answer(Token, Answer),
    Arrived(PartitionId, Option<Box<Seat>>),
}

impl Desks {
    pub fn new(config: &Config, shards: usize) -> Arc<Self> {
        let mail = std::iter::repeat_with(SegQueue::new).take(shards).collect();
        Arc::new(Self {
            site: OnceLock::new(),
            mail,
            bytes_max: Memory::plan(config, memory_limit(), shards).of_queues(),
        })
    }

    pub fn protocol(self: &Arc<Self>) -> Protocol {
        let desks = Arc::clone(self);
        Protocol::new(None, move |shard| Host::new(Arc::clone(&desks), shard)).hosting(QUEUES_TOKEN)
    }

    pub fn start(&self, site: &Arc<Site>, config: &Config) {
        if config.cluster.mode == Mode::Cluster {
            // A thread that a pinned shard started would share its core.
            site.io();
        }
        self.site.get_or_init(|| Arc::clone(site)).gates.iter().for_each(Gate::knock);
    }

    fn post(&self, shard: ShardId, mail: Mail) {
        self.mail[usize::from(shard.0)].push(mail);
        self.site.get().inspect(|site| site.gates[usize::from(shard.0)].knock());
    }
}

struct Post(Arc<Desks>, ShardId);

impl Answers for Post {
    fn on_answer(&self, token: Token, answer: Answer) {
        self.0.post(self.1, Mail::Answer(token, answer));
    }

    fn on_end(&self) {}
}

struct Seat {
    partition: PartitionId,
    ledger: TopicId,
    /// The other node that the last operation on the ledger has gone to.
    remote: Option<NodeId>,
    desk: Desk<ReplyTo>,
    /// When the shard's timer for this seat fires.
    wake: Option<Instant>,
}

struct Host {
    desks: Arc<Desks>,
    shard: ShardId,
    seen: Option<Arc<Image>>,
    lease_until: Option<Instant>,
    seats: Map<u32, Box<Seat>>,
    numbers: BTreeMap<PartitionId, u32>,
    last_number: u32,
    bytes: usize,
    /// The partition that moves, with its new shard. Its desk goes along, so that workers keep their locks.
    moving: Option<(PartitionId, ShardId)>,
    /// A seat that has come before the news of its move, and calls that have come before their seat.
    early: Option<(PartitionId, Option<Box<Seat>>)>,
    held: Vec<(ReplyTo, PartitionId, Bytes)>,
    relayed: BTreeMap<u32, ReplyTo>,
    last_relayed: u32,
    roads: BTreeMap<TopicId, Roads>,
}

fn token(number: u32, ticket: u32) -> Token {
    Token(QUEUES_TOKEN | u64::from(number) << 32 | u64::from(ticket))
}

fn parts(token: Token) -> (u32, u32) {
    (((token.0 & !QUEUES_TOKEN) >> 32) as u32, token.0 as u32)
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

impl Host {
    fn new(desks: Arc<Desks>, shard: ShardId) -> Self {
        let (seen, lease_until, seats, numbers, moving, early, held, relayed, roads) = Default::default();
        let (last_number, bytes, last_relayed) = (OWN, 0, 0);
        Self {
            desks,
            shard,
            seen,
            lease_until,
            seats,
            numbers,
            last_number,
            bytes,
            moving,
            early,
            held,
            relayed,
            last_relayed,
            roads,
        }
    }

    fn site(&self) -> &Arc<Site> {
        self.desks.site.get().expect("nothing is done before the node has booted")
    }

    fn seat(&mut self, seat: Box<Seat>) -> u32 {
        self.last_number = self.last_number % ((1 << 30) - 1) + 1;
        self.bytes += seat.desk.bytes();
        self.numbers.insert(seat.partition, self.last_number);
        self.seats.insert(self.last_number, seat);
        self.last_number
    }

    fn unseat(&mut self, cx: &mut Cx<'_, Self>, partition: PartitionId) -> Option<Box<Seat>> {
        let number = self.numbers.remove(&partition)?;
        let mut seat = self.seats.remove(&number)?;
        self.bytes -= seat.desk.bytes();
        seat.desk.let_go(cx.now);
        self.carry_out(cx, number, &mut seat);
        cx.cancel_timer(token(number, 0));
        seat.wake = None;
        Some(seat)
    }

    /// Returns the terms of each group in the partitions that this shard leads.
    fn wanted(&self, view: &Image) -> BTreeMap<PartitionId, BTreeMap<String, Terms>> {
        let mut all: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        for (name, group) in &view.share_groups {
            let settings = ShareSettings::of(view.config_of_group(name));
            for (topic, subscription) in
                group.iter().filter_map(|(id, own)| Some((view.topic_by_id(*id)?, own)))
            {
                for (index, state) in (0..).zip(&topic.partitions) {
                    let partition = topic.partition_id(PartitionIndex(index));
                    if state.leader == Some(self.site().node)
                        && view.local_shard(partition) == Some(self.shard)
                    {
                        let letters_to =
                            settings.dead_letters.as_ref().map(|name| letters_to(view, name, index));
                        let terms = Terms {
                            origin: subscription.origin(index),
                            leader_epoch: state.leader_epoch.0,
                            settings: settings.clone(),
                            letters_to,
                        };
                        all.entry(partition).or_default().insert(name.to_string(), terms);
                    }
                }
            }
        }
        all
    }

    fn on_new_view(&mut self, cx: &mut Cx<'_, Self>) {
        let view = cx.view;
        self.seen = Some(Arc::clone(view));
        self.roads.retain(|id, _| view.topic_by_id(*id).is_some());
        self.send_off(cx);
        let (wanted, moving) = (self.wanted(view), self.moving.map(|(partition, _)| partition));
        let stays =
            |seat: &Seat| wanted.contains_key(&seat.partition) && view.topic_by_id(seat.ledger).is_some();
        let going = self.seats.values().filter(|seat| !stays(seat) && Some(seat.partition) != moving);
        for partition in Vec::from_iter(going.map(|seat| seat.partition)) {
            self.unseat(cx, partition);
        }
        for (partition, groups) in wanted.into_iter().filter(|(partition, _)| Some(*partition) != moving) {
            let Some((topic, ledger)) =
                view.topic_by_id(partition.topic).zip(view.ledger_of(partition.topic))
            else {
                continue;
            };
            // A node that has lost the lead may never answer. Under a new number, the desk repeats what it has sent.
            let leader = ledger.partition(partition.index).and_then(|state| state.leader);
            let remote = self.numbers.get(&partition).and_then(|number| self.seats[number].remote);
            if remote.is_some()
                && remote != leader
                && let Some(seat) = self.unseat(cx, partition)
            {
                self.seat(Box::new(Seat { remote: None, ..*seat }));
            }
            let number = self.numbers.get(&partition).copied().unwrap_or_else(|| {
                let desk = Desk::new(self.site().node, Arc::clone(&topic.name), partition.index.0);
                self.seat(Box::new(Seat { partition, ledger: ledger.id, remote: None, desk, wake: None }))
            });
            self.with(cx, number, |desk, context| desk.set_groups(context, view.revision, groups));
        }
        self.release(cx, true);
    }

    /// Sends the seat after its partition, once nobody waits for a write. Callers cannot go along.
    fn send_off(&mut self, cx: &mut Cx<'_, Self>) {
        let is_quiet =
            |partition| self.numbers.get(&partition).is_none_or(|number| self.seats[number].desk.is_quiet());
        if let Some((partition, to)) =
            self.moving.filter(|(partition, to)| *to != self.shard && is_quiet(*partition))
        {
            self.moving = None;
            let seat = self.unseat(cx, partition);
            self.desks.post(to, Mail::Arrived(partition, seat));
        }
    }

    fn release(&mut self, cx: &mut Cx<'_, Self>, may_hold: bool) {
        for (from, partition, call) in std::mem::take(&mut self.held) {
            self.take_call(cx, from, partition, call, may_hold);
        }
    }

    /// Gives a desk an input, if it is still here, and carries out what follows.
    fn with(&mut self, cx: &mut Cx<'_, Self>, number: u32, input: impl FnOnce(&mut Desk<ReplyTo>, Context)) {
        let Some(mut seat) = self.seats.remove(&number) else { return };
        let (may_lead, is_tight) =
            (self.lease_until.is_none_or(|until| until > cx.now), self.bytes > self.desks.bytes_max);
        // The lease of a ledger must not be judged by a time from before a pause of the process.
        let context = Context { now: clock::now(), wall_ms: clock::wall_ms(), may_lead, is_tight };
        self.bytes -= seat.desk.bytes();
        input(&mut seat.desk, context);
        if let Some(due) = seat.desk.drive(context).filter(|due| seat.wake.is_none_or(|wake| *due < wake)) {
            seat.wake = Some(due);
            cx.set_timer(token(number, 0), due);
        }
        self.bytes += seat.desk.bytes();
        self.carry_out(cx, number, &mut seat);
        self.seats.insert(number, seat);
        self.send_off(cx);
    }

    fn carry_out(&mut self, cx: &mut Cx<'_, Self>, number: u32, seat: &mut Seat) {
        while let Some(output) = seat.desk.poll_output() {
            match output {
                Output::Respond(to, reply) => {
                    cx.acts.push(Act::Answer { to, answer: Answer::Called(Ok(reply)) })
                }
                Output::Run(ticket, Place::Records, op) => {
                    cx.submit(cx.shard, seat.partition, token(number, ticket), op)
                }
                Output::Run(ticket, Place::Ledger, op) => {
                    let to = PartitionId { topic: seat.ledger, ..seat.partition };
                    seat.remote = cx
                        .view
                        .partition(to)
                        .and_then(|state| state.leader)
                        .filter(|node| *node != self.site().node);
                    self.send(cx, to, token(number, ticket), op);
                }
                Output::Run(ticket, Place::Letters(to), op) => self.send(cx, to, token(number, ticket), op),
                Output::NewProducer(ticket) => cx.ask(token(number, ticket), Request::NewProducerId),
            }
        }
    }

    /// Runs an operation at the leader of any partition.
    fn send(&mut self, cx: &mut Cx<'_, Self>, to: PartitionId, token: Token, op: Op) {
        let (view, site) = (cx.view, Arc::clone(self.site()));
        let leader = view.partition(to).and_then(|state| state.leader);
        if let Some(shard) = view.local_shard(to).filter(|_| leader == Some(site.node)) {
            return cx.submit(shard, to, token, op);
        }
        let (refusal, post) =
            (Answer::refusal(&op, PartitionError::NotLeader), Post(Arc::clone(&self.desks), self.shard));
        let is_sent = view.topic_by_id(to.topic).zip(leader).is_some_and(|(topic, node)| {
            let roads =
                self.roads.entry(topic.id).or_insert_with(|| Roads::new(topic, &site, Arc::new(post)));
            roads.submit_to(topic, view, node, to.index.0, token, op)
        });
        if !is_sent {
            self.desks.post(self.shard, Mail::Answer(token, refusal));
        }
    }

    fn take_call(
        &mut self,
        cx: &mut Cx<'_, Self>,
        from: ReplyTo,
        partition: PartitionId,
        bytes: Bytes,
        may_hold: bool,
    ) {
        let mut answer = |answer| cx.acts.push(Act::Answer { to: from, answer: Answer::Called(answer) });
        let (Some(call), Some(site)) = (Call::decode(&bytes), self.desks.site.get()) else {
            return answer(Err(PartitionError::NotOwned));
        };
        let leads = cx.view.partition(partition).is_some_and(|state| state.leader == Some(site.node));
        let is_coming = self.moving == Some((partition, self.shard))
            || cx.view.local_shard(partition) != Some(self.shard);
        if let Some(&number) = self.numbers.get(&partition) {
            self.with(cx, number, |desk, context| desk.on_call(context, from, call));
        } else if leads && is_coming && may_hold {
            self.held.is_empty().then(|| cx.set_timer(token(OWN, 0), cx.now + HOLD_MAX));
            self.held.push((from, partition, bytes));
        } else if !leads && !call.is_relayed && matches!(call.verb, Verb::Describe | Verb::Revive(_)) {
            self.last_relayed = self.last_relayed.wrapping_add(1);
            self.relayed.insert(self.last_relayed, from);
            self.send(
                cx,
                partition,
                token(OWN, self.last_relayed),
                Op::Call(Call { is_relayed: true, ..call }.encode()),
            );
        } else {
            answer(Ok(wire::Reply::Again.encode()));
        }
    }

    fn on_mail(&mut self, cx: &mut Cx<'_, Self>, mail: Mail) {
        match mail {
            Mail::Answer(token, answer) => self.on_answer(cx, &mut (), token, answer),
            Mail::Arrived(partition, seat)
                if cx.view.local_shard(partition).is_some_and(|owner| owner != self.shard) =>
            {
                self.early = Some((partition, seat));
            }
            Mail::Arrived(_, seat) => {
                self.moving = None;
                seat.map(|seat| self.seat(seat));
                self.on_new_view(cx);
            }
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
        if self.desks.site.get().is_none() {
            return;
        }
        if !self.seen.as_ref().is_some_and(|seen| Arc::ptr_eq(seen, cx.view)) {
            self.on_new_view(cx);
            self.early
                .take()
                .into_iter()
                .for_each(|(partition, seat)| self.on_mail(cx, Mail::Arrived(partition, seat)));
        }
        // Mail that arrives meanwhile knocks again.
        let own = usize::from(self.shard.0);
        for _ in 0..self.desks.mail[own].len() {
            self.desks.mail[own].pop().into_iter().for_each(|mail| self.on_mail(cx, mail));
        }
    }

    fn on_call(
        &mut self,
        cx: &mut Cx<'_, Self>,
        (): &mut (),
        from: ReplyTo,
        partition: PartitionId,
        call: Bytes,
    ) {
        self.take_call(cx, from, partition, call, true);
    }

    fn on_answer(&mut self, cx: &mut Cx<'_, Self>, (): &mut (), token: Token, answer: Answer) {
        match parts(token) {
            (OWN, number) => {
                cx.acts.extend(self.relayed.remove(&number).map(|to| Act::Answer { to, answer }))
            }
            (number, ticket) => {
                self.with(cx, number, |desk, context| desk.on_answer(context, ticket, answer))
            }
        }
    }

    fn on_reply(&mut self, cx: &mut Cx<'_, Self>, (): &mut (), token: Token, reply: Reply) {
        let ((number, ticket), Reply::NewProducerId(identity)) = (parts(token), reply) else { return };
        let id = identity.map(|(id, _)| id.0).map_err(|refusal| refusal.message);
        self.with(cx, number, |desk, context| desk.on_producer(context, ticket, id));
    }

    fn on_timeout(&mut self, cx: &mut Cx<'_, Self>, (): &mut (), token: Token) {
        let (number, _) = parts(token);
        if number == OWN {
            return self.release(cx, false);
        }
        self.seats.get_mut(&number).into_iter().for_each(|seat| seat.wake = None);
        self.with(cx, number, |_, _| {});
    }

    fn on_lease(&mut self, until: Instant) {
        self.lease_until = Some(until);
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
        self.release(cx, false);
        Vec::from_iter(self.numbers.keys().copied())
            .into_iter()
            .for_each(|partition| _ = self.unseat(cx, partition));
        (self.seen, self.roads) = Default::default();
    }

    fn in_flight(&self, (): &()) -> usize {
        0
    }
}
