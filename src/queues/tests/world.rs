//! Three nodes, of which one leads and the former leader may not know yet that it does not, and their workers.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use highwater_metadata::group_config::{GroupConfig, ShareSettings};
use highwater_metadata::queues::Origin;
use highwater_shards::batch;
use highwater_shards::ids::{NodeId, PartitionId, PartitionIndex, Revision, TopicId};
use highwater_shards::mail::{Answer, Op, PartitionError};
use highwater_shards::time::Instant;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{RngCore as _, SeedableRng as _};

use super::checker::{Checker, Delivery};
use super::logs::{Logs, unpack};
use crate::wire::{Acquired, Call, Kind, Reply, Status, Verb, Verdict, Want};
use crate::{Context, Desk, Output, Place, Terms};

const MS: Duration = Duration::from_millis(1);
/// Workers from this number on act by themselves. The others are a test's.
const HIRED: u64 = 100;

#[derive(Clone, Copy, PartialEq)]
pub enum Faults {
    None,
    All,
}

/// A call, as the address of its caller.
#[derive(Clone)]
struct Asked {
    worker: u64,
    seat: u64,
    at: Instant,
    verb: Verb,
    /// The delivery count of each offset that it settles.
    counts: Vec<Acquired>,
}

struct Seat {
    desk: Desk<Asked>,
    /// Answers to operations from before a handoff are dropped.
    stay: u64,
    wake: Option<Instant>,
    /// The number of claims after its own last one.
    claims: u64,
    /// Where its log ends, once another node leads.
    end: Option<u64>,
}

enum Event {
    Call(Asked),
    Reply(Asked, Bytes),
    /// The seat, its stay, the ticket, and whether the desk has been told that the operation failed.
    Run((u64, u64, u32), Place, Op, bool),
    Answer((u64, u64, u32), Answer),
    Producer((u64, u64, u32)),
    Wake(u64),
    Depose(u64),
    Fault,
}

pub struct World {
    pub now: Instant,
    pub logs: Logs,
    pub checker: Checker,
    pub faults: Faults,
    seed: u64,
    random: Xoshiro256PlusPlus,
    terms: Terms,
    events: BTreeMap<(Instant, u64), Event>,
    last: u64,
    seats: BTreeMap<u64, Seat>,
    leader: u64,
    watching: Vec<((u64, u64, u32), u64)>,
    is_tight: bool,
    reply: Option<Reply>,
}

impl World {
    pub fn new(seed: u64, settings: &[(&str, &str)]) -> Self {
        let usual = [("share.auto.offset.reset", "earliest"), ("share.record.lock.duration.ms", "1000")];
        let config = GroupConfig::from_iter(
            usual.iter().chain(settings).map(|(key, value)| ((*key).into(), (*value).into())),
        );
        let settings = ShareSettings::of(&config);
        let letters_to = settings
            .dead_letters
            .as_ref()
            .map(|_| Ok(PartitionId { topic: TopicId(2), index: PartitionIndex(0) }));
        let mut world = Self {
            now: Instant::ZERO + MS,
            logs: Logs::default(),
            checker: Checker::new(seed),
            faults: Faults::None,
            seed,
            random: Xoshiro256PlusPlus::seed_from_u64(seed),
            terms: Terms {
                origin: Origin { revision: Revision(1), offset: None },
                leader_epoch: 0,
                settings,
                letters_to,
            },
            events: BTreeMap::new(),
            last: 0,
            seats: BTreeMap::new(),
            leader: 0,
            watching: Vec::new(),
            is_tight: false,
            reply: None,
        };
        world.elect();
        world.after(MS, Event::Fault);
        world
    }

    pub fn wall_ms(&self) -> i64 {
        1_800_000_000_000 + (self.now.as_nanos() / 1_000_000) as i64
    }

    fn below(&mut self, end: u64) -> u64 {
        self.random.next_u64() % end
    }

    fn strikes(&mut self, one_in: u64) -> bool {
        self.faults == Faults::All && self.below(one_in) == 0
    }

    fn after(&mut self, time: Duration, event: Event) {
        self.last += 1;
        self.events.insert((self.now + time, self.last), event);
    }

    fn soon(&mut self, event: Event) {
        let micros_max = if self.strikes(60) { 600_000 } else { 3000 };
        let time = Duration::from_micros(10 + self.below(micros_max));
        self.after(time, event);
    }

    /// Another node takes the lead. The one before goes on for a while, or crashes.
    pub fn elect(&mut self) {
        let lingers = if self.strikes(2) { self.below(1500) } else { 0 };
        self.after(MS * lingers as u32, Event::Depose(self.leader));
        self.seats.entry(self.leader).and_modify(|seat| seat.end = Some(self.logs.end));
        self.leader += 1 + self.below(3);
        self.terms.leader_epoch += 1;
        // A node has one desk for a partition.
        for seat in Vec::from_iter(self.seats.keys().copied().filter(|seat| seat % 3 == self.leader % 3)) {
            self.handle(Event::Depose(seat));
        }
        let desk = Desk::new(NodeId(self.leader as u32 % 3), "t".into(), 0);
        self.seats.insert(self.leader, Seat { desk, stay: 0, wake: None, claims: 0, end: None });
        // A second group without workers shares the ledger.
        let groups = ["g", "idle"].map(|name| (name.to_owned(), self.terms.clone()));
        self.with(self.leader, |desk, cx| desk.set_groups(cx, Revision(1), groups.into()));
    }

    /// A deposed leader, whose log ends at `end`, gets at the ledger once more.
    pub fn haunt(&mut self, end: u64) {
        let epoch = std::mem::take(&mut self.terms.leader_epoch);
        self.elect();
        self.terms.leader_epoch = epoch;
        self.seats.entry(self.leader).and_modify(|seat| seat.end = Some(end));
    }

    fn with(&mut self, number: u64, input: impl FnOnce(&mut Desk<Asked>, Context)) {
        let cx = Context { now: self.now, wall_ms: self.wall_ms(), may_lead: true, is_tight: self.is_tight };
        let Some(mut seat) = self.seats.remove(&number) else { return };
        input(&mut seat.desk, cx);
        if let Some(due) = seat.desk.drive(cx).filter(|due| seat.wake.is_none_or(|wake| *due < wake)) {
            seat.wake = Some(due);
            self.after(due.since(self.now).max(Duration::from_micros(1)), Event::Wake(number));
        }
        self.carry_out(number, &mut seat);
        self.seats.insert(number, seat);
    }

    fn carry_out(&mut self, number: u64, seat: &mut Seat) {
        while let Some(output) = seat.desk.poll_output() {
            match output {
                Output::Respond(asked, reply) => {
                    self.check(&asked, &reply, seat.claims == self.logs.claims);
                    self.soon(Event::Reply(asked, reply));
                }
                Output::Run(ticket, place, op) => {
                    let (to, has_failed) = ((number, seat.stay, ticket), self.strikes(40));
                    if has_failed {
                        self.soon(Event::Answer(to, Answer::refusal(&op, PartitionError::TimedOut)));
                    }
                    // An operation that has timed out can still take effect, much later.
                    let late = MS * if has_failed { self.below(300) as u32 } else { 0 };
                    if !(has_failed && self.strikes(2)) {
                        let time = late + Duration::from_micros(10 + self.below(2000));
                        self.after(time, Event::Run(to, place, op, has_failed));
                    }
                }
                Output::NewProducer(ticket) => self.soon(Event::Producer((number, seat.stay, ticket))),
            }
        }
    }

    fn check(&mut self, asked: &Asked, reply: &Bytes, reigns: bool) {
        let (Reply::Taken { acquired, .. }, mut records) = Reply::decode(reply) else { return };
        let mut found = Vec::new();
        while !records.is_empty() {
            let batch = unpack(&records.split_to(batch::parse_header(&records).unwrap().len as usize));
            for (at, offset) in batch.records_from(0) {
                assert_eq!(batch.record(at).value.unwrap(), offset.to_be_bytes());
                found.push(offset);
            }
        }
        assert!(acquired.iter().flat_map(|run| run.first..=run.last).eq(found), "seed {}", self.seed);
        for (offset, count) in
            acquired.iter().flat_map(|run| (run.first..=run.last).map(|offset| (offset, run.count)))
        {
            let (worker, now, wall_ms) = (asked.worker, self.now, self.wall_ms());
            let delivery = Delivery { offset, count, worker, asked: asked.at, now, wall_ms, reigns };
            self.checker.on_delivery(&self.logs, &self.terms.settings, &delivery);
        }
    }

    fn handle(&mut self, event: Event) {
        let is_here = |world: &Self, (seat, stay, _): (u64, u64, u32)| {
            world.seats.get(&seat).is_some_and(|seat| seat.stay == stay)
        };
        match event {
            Event::Call(asked) if !self.seats.contains_key(&asked.seat) => {
                self.soon(Event::Reply(asked, Reply::Again.encode()))
            }
            Event::Call(asked) => {
                match &asked.verb {
                    Verb::Settle(all) => {
                        all.iter().for_each(|verdict| self.checker.on_verdict(asked.worker, *verdict))
                    }
                    Verb::Leave => self.checker.on_leave(asked.worker),
                    _ => {}
                }
                let call = Call::new("g", asked.worker, asked.verb.clone()).encode();
                self.with(asked.seat, |desk, cx| desk.on_call(cx, asked, Call::decode(&call).unwrap()));
            }
            Event::Reply(asked, reply) => self.on_reply(asked, Reply::decode(&reply).0),
            Event::Run(to, place, op, has_failed) => {
                let own = self.seats.get(&to.0).and_then(|seat| seat.end).unwrap_or(self.logs.end);
                let end = std::mem::replace(&mut self.logs.end, own);
                let (claims, answer) = (self.logs.claims, self.logs.run(place, &op));
                self.logs.end = end;
                if let Some(seat) = self
                    .seats
                    .get_mut(&to.0)
                    .filter(|seat| self.logs.claims > claims && seat.stay == to.1 && !has_failed)
                {
                    seat.claims = self.logs.claims;
                }
                (!has_failed).then(|| self.soon(Event::Answer(to, answer)));
            }
            Event::Answer(to, answer) if is_here(self, to) => {
                if let Answer::Read(Ok(read)) = &answer {
                    self.watching.extend(read.watching.then_some((to, read.high_watermark.0)));
                }
                self.with(to.0, |desk, cx| desk.on_answer(cx, to.2, answer));
            }
            Event::Producer(to) if is_here(self, to) => {
                let id = self.last;
                self.with(to.0, |desk, cx| desk.on_producer(cx, to.2, Ok(id)));
            }
            Event::Answer(..) | Event::Producer(_) => {}
            Event::Wake(number) => {
                let now = self.now;
                if self
                    .seats
                    .get_mut(&number)
                    .is_some_and(|seat| seat.wake.take_if(|at| *at <= now).is_some())
                {
                    self.with(number, |_, _| {});
                }
            }
            Event::Depose(number) => {
                if let Some(mut seat) = self.seats.remove(&number) {
                    seat.desk.let_go(self.now);
                    self.carry_out(number, &mut seat);
                }
            }
            Event::Fault => self.disturb(),
        }
    }

    fn disturb(&mut self) {
        self.after(10 * MS, Event::Fault);
        if self.strikes(16) {
            let (count, is_aborted, wall_ms) = (1 + self.below(9), self.below(8) == 0, self.wall_ms());
            let mut record = |_| {
                (
                    Some(self.below(12) as u8).filter(|key| *key > 1),
                    (self.below(5) == 0).then(|| wall_ms + self.below(4000) as i64),
                )
            };
            let records = Vec::from_iter((0..count).map(&mut record));
            self.logs.produce(records, is_aborted);
        }
        let recent = self.logs.end.saturating_sub(self.below(60));
        self.strikes(40).then(|| self.logs.compact(recent));
        self.strikes(1000).then(|| self.logs.delete_before(recent));
        self.strikes(150).then(|| self.elect());
        self.is_tight = self.faults == Faults::All && self.is_tight != self.strikes(400);
        if self.strikes(100) {
            let (mut seat, now) = (self.seats.remove(&self.leader).unwrap(), self.now);
            seat.desk.let_go(now);
            self.carry_out(self.leader, &mut seat);
            self.seats.insert(self.leader, Seat { stay: seat.stay + 1, ..seat });
            self.with(self.leader, |_, _| {});
        }
        let (woken, waiting) = self.watching.drain(..).partition(|(_, end)| *end < self.logs.end);
        self.watching = waiting;
        Vec::into_iter(woken).for_each(|(to, _)| self.soon(Event::Answer(to, Answer::Readable)));
    }

    fn send(&mut self, pause: Duration, (worker, seat): (u64, u64), verb: Verb, counts: Vec<Acquired>) {
        self.after(pause + MS / 10, Event::Call(Asked { worker, seat, at: self.now + pause, verb, counts }));
    }

    pub fn hire(&mut self, workers: u64) {
        for _ in 0..workers {
            self.send(MS, (HIRED + self.last, self.leader), Verb::Watch(1000), Vec::new());
        }
    }

    fn on_reply(&mut self, asked: Asked, reply: Reply) {
        let mut from = (asked.worker, asked.seat);
        if let (Verb::Settle(verdicts), Reply::Done) = (&asked.verb, &reply) {
            for (offset, count) in
                asked.counts.iter().flat_map(|run| (run.first..=run.last).map(|offset| (offset, run.count)))
            {
                let verdict =
                    verdicts.iter().find(|verdict| (verdict.first..=verdict.last).contains(&offset));
                self.checker.on_confirmed(self.now, offset, count, verdict.unwrap().kind);
            }
        }
        match reply {
            reply if asked.worker < HIRED => self.reply = Some(reply),
            _ if asked.verb == Verb::Leave => self.hire(1),
            Reply::Taken { acquired, .. } if acquired.is_empty() => {
                self.send(MS, from, Verb::Watch(1000), acquired)
            }
            Reply::Taken { .. } if self.strikes(30) => self.send(MS, from, Verb::Leave, Vec::new()),
            Reply::Taken { .. } if self.strikes(60) => self.hire(1),
            Reply::Taken { acquired, .. } => {
                let mut verdicts = Vec::new();
                for offset in acquired.iter().flat_map(|run| run.first..=run.last) {
                    let is_poison = offset % 23 == 0 && self.faults == Faults::All;
                    let kind = if is_poison || self.strikes(6) {
                        Kind::Release
                    } else if self.strikes(12) {
                        Kind::Reject
                    } else {
                        Kind::Accept
                    };
                    Verdict { first: offset, last: offset, kind }.push(&mut verdicts);
                }
                let pause_max = if self.strikes(30) { 1500 } else { 20 };
                let pause = MS * self.below(pause_max) as u32;
                self.send(pause, from, Verb::Settle(verdicts), acquired);
            }
            reply => {
                if reply == Reply::Again || self.below(8) == 0 {
                    from.1 = self.leader;
                }
                let want = Want { records: 1 + self.below(8) as u32, bytes: 300, has_company: false };
                self.send(
                    if reply == Reply::Again { 10 * MS } else { MS },
                    from,
                    Verb::Take(want),
                    Vec::new(),
                );
            }
        }
    }

    fn step(&mut self) {
        let ((at, _), event) = self.events.pop_first().unwrap();
        self.now = self.now.max(at);
        assert!(self.now.as_nanos() < 600_000_000_000, "seed {}: the queue makes no progress", self.seed);
        self.handle(event);
    }

    pub fn run(&mut self, time: Duration) {
        let until = self.now + time;
        while self.now < until {
            self.step();
        }
    }

    /// Makes a call, as often as it is answered with `Again`.
    pub fn ask(&mut self, worker: u64, verb: Verb) -> Reply {
        loop {
            self.send(MS, (worker, self.leader), verb.clone(), Vec::new());
            while self.reply.is_none() {
                self.step();
            }
            if let Some(reply) = self.reply.take().filter(|reply| *reply != Reply::Again) {
                return reply;
            }
        }
    }

    /// Waits for records.
    pub fn take(&mut self, worker: u64, records: u32) -> Vec<Acquired> {
        loop {
            match self.ask(worker, Verb::Take(Want { records, bytes: u32::MAX, has_company: false })) {
                Reply::Taken { acquired, .. } if !acquired.is_empty() => return acquired,
                _ => self.ask(worker, Verb::Watch(60_000)),
            };
        }
    }

    pub fn status(&mut self) -> Status {
        let Reply::Status(status) = self.ask(0, Verb::Describe) else { panic!("no status") };
        *status
    }

    /// Waits until the queue is empty, also for the next leader, and checks what has become of all records.
    pub fn run_until_finished(&mut self) {
        for _ in 0..2 {
            self.run(2000 * MS);
            while (self.status().start, self.status().lag) != (self.logs.end, 0) {
                self.run(500 * MS);
            }
            self.checker.on_end(&self.logs, &self.terms.settings);
            self.elect();
        }
    }
}
