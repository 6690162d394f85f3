//! Producers and consumers of one topic. Their results are compared with the log at the end.
//!
//! A record's label has its place among those sent, and the id of the topic that its sender has opened.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{join, join_all, join3};
use highwater::api::{Compression, Consumer, Deliveries, Placed, Producer, Records, Start};
use highwater::metadata::command::{Command, SetTopicConfig};
use highwater::{ErrorKind, Outcome, Reason, Result};
use highwater_shards::ids::{PartitionId, TopicId};

use super::drafts::{Draft, LOWEST_LIMIT, STRICT};
use super::logs::{self, Label};
use super::program::{PASSING, Program};
use super::programs::Programs;
use super::{CANCELLATION, LIMITS, ONCE, ORDER, PROGRESS};
use crate::cluster::apps::env::{MS, TaskEnv};
use crate::cluster::apps::when;
use crate::cluster::controls::set;
use crate::net::node_id;
use crate::world::{Intervention, SimFault};

const PARTITIONS: u32 = 2;
/// Each stream's topic has this setting.
const LIMIT: &str = "max.message.bytes";
/// A topic without records, which some consumers read too.
pub const IDLE: &str = "unwritten";
const CODECS: [Compression; 4] =
    [Compression::Gzip, Compression::Snappy, Compression::Lz4, Compression::Zstd];
/// The timeout of a producer that sets none.
const USUAL_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StreamKind {
    Durable,
    /// It is deleted and made again.
    Remade,
    /// It has unclean elections.
    Lossy,
    /// It refuses some records, may recompress the others, and has its limit lowered.
    Strict,
}

impl StreamKind {
    pub const fn topic(self) -> &'static str {
        match self {
            Self::Durable => "durable",
            Self::Remade => "remade",
            Self::Lossy => "lossy",
            Self::Strict => "strict",
        }
    }
}

/// What a producer has said about a record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fate {
    Unknown,
    At(u64),
    /// Its wait was dropped, and a flush has succeeded.
    Flushed,
    NotWritten,
}

#[derive(Clone, Copy, Debug)]
struct ProducerSettings {
    number: u64,
    topic: TopicId,
    is_idempotent: bool,
    /// Whether no election loses what it has been acknowledged.
    is_durable: bool,
    timeout: Duration,
    linger: Duration,
    codec: Compression,
}

#[derive(Clone, Copy, Debug)]
struct SentRecord {
    /// `None` for a record that is written without a handle.
    by: Option<ProducerSettings>,
    partition: u32,
    flaw: Option<Reason>,
    /// Whether it was given to a remote that had not learnt the topic's limit, and so may fill a batch beyond it.
    is_limit_unknown: bool,
    fate: Fate,
}

/// What a consumer has read from one partition since a seek.
#[derive(Debug)]
struct Reading {
    reader: String,
    topic: TopicId,
    partition: u32,
    start: Start,
    /// How many records were sent before the seek.
    sent_before: u64,
    /// The offset of the first record, once that is known, and the records from there on.
    first: Option<u64>,
    records: Vec<u64>,
    /// Whether it has got a record that was written after all faults.
    has_ended: bool,
}

pub struct Stream {
    env: Rc<TaskEnv>,
    programs: Rc<Programs>,
    pub kind: StreamKind,
    bytes_max: usize,
    sent: RefCell<Vec<SentRecord>>,
    readings: RefCell<Vec<Reading>>,
    /// The first record after the producers have finished and the topic has settled.
    ends_from: Cell<u64>,
}

fn number_of(topic: TopicId) -> u64 {
    (topic.0 >> 32) as u64
}

impl Stream {
    pub fn new(env: &Rc<TaskEnv>, programs: &Rc<Programs>, kind: StreamKind) -> Rc<Self> {
        let (env, programs, (sent, readings, ends_from)) =
            (Rc::clone(env), Rc::clone(programs), Default::default());
        Rc::new(Self {
            bytes_max: env.pick(&[LOWEST_LIMIT, 1000, 4000]),
            env,
            programs,
            kind,
            sent,
            readings,
            ends_from,
        })
    }

    pub async fn create(&self) {
        let (env, topic, bytes_max) = (&self.env, self.kind.topic(), self.bytes_max.to_string());
        let limit = (LIMIT, bytes_max.as_str());
        if self.kind == StreamKind::Strict {
            let codec = ("compression.type", env.pick(&["producer", "producer", "uncompressed", "lz4"]));
            return env.create(topic, PARTITIONS.into(), &[&[limit, codec], &STRICT[..]].concat()).await;
        }
        if self.kind != StreamKind::Lossy {
            return env.create(topic, PARTITIONS.into(), &[limit]).await;
        }
        let settings = [
            limit,
            ("unclean.leader.election.enable", "true"),
            ("min.insync.replicas", "1"),
            ("highwater.commit", "isr"),
        ];
        env.create_on(topic, vec![vec![node_id(0), node_id(1)]; PARTITIONS as usize], &settings).await;
    }

    pub async fn run(self: &Rc<Self>) {
        let (env, is_read) = (&self.env, Cell::new(false));
        self.ends_from.set(u64::MAX);
        let producer =
            |_| self.programs.keep_running(|| env.is_loading(), |program| Rc::clone(self).produce(program));
        let consumer =
            |_| self.programs.keep_running(|| env.is_loading(), |program| Rc::clone(self).consume(program));
        let write = async {
            let disturb = join3(
                when(self.kind == StreamKind::Strict, self.move_limit()),
                when(self.kind == StreamKind::Remade, self.remake()),
                when(self.kind == StreamKind::Lossy, self.diverge()),
            );
            join(join_all((0..=env.below(2)).map(producer)), disturb).await;
            when(self.kind == StreamKind::Lossy, logs::settle(env, self.kind.topic())).await;
            self.ends_from.set(self.sent.borrow().len() as u64);
        };
        let read = join_all((0..=env.below(2)).map(consumer)).map(|_| is_read.set(true));
        let tick = async {
            while !is_read.get() {
                join_all(
                    env.partitions(self.kind.topic())
                        .into_iter()
                        .map(|partition| self.write_directly(partition)),
                )
                .await;
                env.rest(50..300).await;
            }
        };
        join3(write, read, tick).await;
        let topic = env.partitions(self.kind.topic())[0].topic;
        let finds =
            async || (self.programs.remote().find(self.kind.topic()).await == Some(topic)).then_some(());
        env.eventually(async || finds().await.ok_or(format!("the remote does not find topic {topic}"))).await;
        for partition in env.partitions(self.kind.topic()) {
            let log = logs::committed(env, partition).await;
            self.check_producers(partition, &log);
            self.check_consumers(partition, &log);
        }
    }

    fn register(&self, by: Option<ProducerSettings>, topic: TopicId, partition: u32) -> Label {
        let mut sent = self.sent.borrow_mut();
        sent.push(SentRecord { by, partition, flaw: None, is_limit_unknown: false, fate: Fate::Unknown });
        [sent.len() as u64 - 1, number_of(topic)]
    }

    async fn write_directly(&self, partition: PartitionId) {
        let label = self.register(None, partition.topic, partition.index.0);
        self.env.within(100 * MS, logs::write(&self.env, partition, &[label])).await;
    }

    async fn move_limit(&self) {
        let (env, topic) = (&self.env, self.env.partitions(self.kind.topic())[0].topic);
        // Only a batch that is under way at that moment is split, so the limit falls often.
        for limit in [LOWEST_LIMIT, self.bytes_max].iter().cycle().take_while(|_| env.has_faults.get()) {
            env.sleep(env.pace(60)).await;
            let changes = vec![set(LIMIT, &limit.to_string())];
            env.commit(vec![Command::SetTopicConfig(vec![SetTopicConfig { topic, changes }])]).await;
        }
    }

    async fn remake(&self) {
        let env = &self.env;
        env.sleep(env.pace(5)).await;
        while env.has_faults.get() {
            env.commit(vec![Command::DeleteTopics(vec![env.partitions(self.kind.topic())[0].topic])]).await;
            env.rest(0..env.pick(&[1, 300])).await;
            // The controller refuses a topic whose nodes are all down.
            while env.partitions(self.kind.topic()).is_empty() {
                self.create().await;
                env.rest(0..50).await;
            }
            env.sleep(env.pace(5)).await;
        }
    }

    /// Lets a leader go on alone, and then cuts it off, so that a replica without those records is elected.
    async fn diverge(&self) {
        let (env, partition) = (&self.env, self.env.partitions(self.kind.topic())[0]);
        while env.has_faults.get() {
            let (state, fenced) =
                (env.image().partition(partition).cloned(), 2 * env.config.session + 300 * MS);
            if let Some((state, leader)) = state.zip(env.leader(partition)) {
                let alone = env.config.lag_max + 600 * MS;
                for other in state
                    .replicas
                    .iter()
                    .map(|node| crate::net::index_of(*node))
                    .filter(|node| *node != leader)
                {
                    env.intervene(Intervention::Fault(SimFault::CutBoth(leader, other), alone));
                }
                env.sleep(alone).await;
                env.intervene(Intervention::Fault(
                    SimFault::Isolate { node: leader, unheard: true, deaf: true },
                    fenced,
                ));
            }
            env.sleep(fenced + env.pace(10)).await;
        }
    }

    async fn produce(self: Rc<Self>, program: Rc<Program>) {
        let env = &self.env;
        let Some(topic) = program.find(self.kind.topic()).await else { return };
        let is_leader_only = env.chance(200);
        let settings = ProducerSettings {
            number: env.executor.number(),
            topic,
            is_idempotent: env.chance(850),
            is_durable: !is_leader_only && self.kind != StreamKind::Lossy,
            timeout: env.pick(&[30 * MS, 300 * MS, 1500 * MS, USUAL_TIMEOUT, USUAL_TIMEOUT]),
            linger: MS * env.pick(&[0, 0, 0, 1, 20]),
            codec: if env.chance(500) { env.pick(&CODECS) } else { Compression::None },
        };
        let builder = program
            .handles
            .producer(self.kind.topic())
            .idempotent(settings.is_idempotent)
            .compression(settings.codec);
        let builder = builder.timeout(settings.timeout).linger(settings.linger).buffer_bytes(env.pick(&[
            1,
            600,
            3000,
            1 << 20,
        ]));
        let builder = if env.chance(150) { builder.never_hold() } else { builder };
        let producer = match if is_leader_only { builder.leader_only() } else { builder }.open() {
            Ok(producer) => producer,
            Err(error) => return program.expect("a producer", &error, &[]),
        };
        env.tell(|| format!("{program} opens {settings:?}"));
        let (mut waits, mut dropped) = (Vec::new(), Vec::new());
        while program.is_loading() && !env.chance(40) {
            // A long burst lets batches grow.
            for _ in 0..if env.chance(10) { 60 } else { env.pick(&[1, 1, 3, 10]) } {
                let (id, partition, draft) = self.draw(&program, settings);
                let (record, mut called) = (draft.record().partition(partition), env.now());
                let outcome = match env.below(8) {
                    0 => match program.wait("room", producer.enqueue(record)).await {
                        Ok(delivery) => {
                            program.watch("a record", delivery);
                            dropped.push(id);
                            continue;
                        }
                        Err(error) => std::future::ready(Err(error)).boxed(),
                    },
                    1 | 2 => match draft.try_enqueue(env, &producer, partition).await {
                        Some(delivery) => {
                            called = env.now();
                            program.watch("a record", delivery.clone());
                            let mut deliveries = Deliveries::new();
                            deliveries.push(delivery, ());
                            async move { deliveries.next().await.1 }.boxed()
                        }
                        None => {
                            self.sent.borrow_mut()[id].fate = Fate::NotWritten;
                            continue;
                        }
                    },
                    _ => producer.publish(record).boxed(),
                };
                let (stream, own) = (Rc::clone(&self), Rc::clone(&program));
                waits.push(program.run(async move {
                    let due = called + settings.timeout + settings.linger;
                    if let Some(outcome) = stream.await_delivery(&own, outcome, due).await {
                        stream.on_outcome(&own, id, outcome);
                    }
                }));
            }
            when(env.chance(100), self.flush(&program, &producer, &mut dropped)).await;
            env.sleep(if env.chance(400) { MS * env.below(4) as u32 / 2 } else { env.pace(25) }).await;
        }
        when(env.chance(600), self.flush(&program, &producer, &mut dropped)).await;
        drop(producer);
        join_all(waits).await;
    }

    fn draw(&self, program: &Program, settings: ProducerSettings) -> (usize, u32, Draft) {
        let partition = self.env.pick(&[0, 0, 1]);
        let label = self.register(Some(settings), settings.topic, partition);
        let draft = Draft::draw(&self.env, label, self.bytes_max, self.kind == StreamKind::Strict);
        let (image, mut sent) = (program.handles.image(), self.sent.borrow_mut());
        let record = &mut sent[label[0] as usize];
        record.flaw = draft.flaw;
        record.is_limit_unknown =
            image.topic_by_id(settings.topic).is_some_and(|topic| !topic.config.contains_key(LIMIT));
        (label[0] as usize, partition, draft)
    }

    /// Waits for a record's outcome at once, late, or for a moment only. Checks that it comes by `due`.
    async fn await_delivery(
        &self,
        program: &Program,
        mut outcome: impl Future<Output = Result<Placed>> + Unpin,
        due: highwater_shards::time::Instant,
    ) -> Option<Result<Placed>> {
        let env = &self.env;
        match env.below(10) {
            0 => return program.glance(outcome).await,
            1 | 2 => env.rest(0..200).await,
            _ => {}
        }
        if let Poll::Ready(outcome) = program.pester(&mut outcome) {
            return Some(outcome);
        }
        let (began, outcome) = (env.now(), program.wait("a delivery", outcome).await);
        let late = env.now().since(due.max(began).max(program.resumed_at()));
        // The time for which a quota holds a producer back does not count.
        env.check(
            late <= 50 * MS || program.has_stopped() || self.programs.have_quotas.get(),
            PROGRESS,
            || format!("{program} gets {outcome:?} {late:?} after its timeout"),
        );
        Some(outcome)
    }

    fn on_outcome(&self, program: &Program, id: usize, outcome: Result<Placed>) {
        let (env, record) = (&self.env, &mut self.sent.borrow_mut()[id]);
        env.tell(|| format!("record {id} of {}/{}: {outcome:?}", self.kind.topic(), record.partition));
        let error = match outcome {
            Ok(Placed { partition, offset }) => {
                env.check(partition == record.partition, ONCE, || {
                    format!("{record:?} went to partition {partition}")
                });
                env.counts().handle_records_acked += 1;
                record.fate = Fate::At(offset);
                return;
            }
            Err(error) => error,
        };
        env.counts().handle_records_failed += 1;
        if error.outcome() == Outcome::NotWritten {
            record.fate = Fate::NotWritten;
        }
        let settings = record.by.expect("a producer has sent it");
        let has_doubt = error.to_string().contains("cannot be repeated");
        let may_be_refused = self.kind == StreamKind::Strict || record.is_limit_unknown;
        match error.kind() {
            _ if matches!(error.reason(), Some(Reason::RecordTooLarge | Reason::RecordRefused)) => {
                env.counts().handle_records_refused += u64::from(record.flaw == Some(Reason::RecordRefused));
                env.check(error.reason() == record.flaw, LIMITS, || {
                    format!("{program}: record {id} fails with {error:?}, and is {record:?}")
                });
            }
            // A refused batch cannot be split or numbered anew if an earlier attempt may be in the log.
            ErrorKind::NotAvailable if may_be_refused && has_doubt => {}
            ErrorKind::Unknown if env.image().topic_by_id(settings.topic).is_none() => {}
            _ if settings.timeout == USUAL_TIMEOUT && settings.is_idempotent => {
                program.expect("a record", &error, &[ErrorKind::StorageFull])
            }
            _ => program.expect("a record", &error, &PASSING),
        }
    }

    async fn flush(&self, program: &Program, producer: &Producer, dropped: &mut Vec<usize>) {
        // The flush of a clone must take no error away.
        let flushes = join(producer.clone().flush(), producer.flush());
        let (_, outcome) = program.wait("a flush", flushes).await;
        for id in dropped.drain(..).filter(|_| outcome.is_ok()) {
            self.sent.borrow_mut()[id].fate = Fate::Flushed;
        }
    }

    fn check_producers(&self, partition: PartitionId, log: &[Label]) {
        let (env, sent, name) =
            (&self.env, self.sent.borrow(), format!("{}/{}", self.kind.topic(), partition.index));
        let (mut stored, mut newest) = (BTreeSet::new(), BTreeMap::new());
        for (offset, &[id, topic]) in log.iter().enumerate() {
            let record = &sent[id as usize];
            let what = |problem| move || format!("record {id} {problem}, at offset {offset} of {record:?}");
            env.check(topic == number_of(partition.topic), ONCE, what("is in another topic of its name"));
            env.check(
                record.fate != Fate::NotWritten,
                ONCE,
                what("was said to be not written, and is stored"),
            );
            env.check(record.flaw != Some(Reason::RecordRefused), LIMITS, what("is bad, and is stored"));
            let is_new = stored.insert(id);
            if let Some(by) = record.by.filter(|by| by.is_idempotent && by.is_durable) {
                env.check(is_new, ONCE, what("is stored twice"));
                env.check(
                    newest.insert(by.number, id) <= Some(id),
                    ORDER,
                    what("is stored behind a later one"),
                );
            }
        }
        for (id, record) in (0..).zip(sent.iter()).filter(|(_, record)| record.partition == partition.index.0)
        {
            match record.fate {
                _ if !record.by.is_some_and(|by| by.is_durable && by.topic == partition.topic) => {}
                Fate::At(offset) => {
                    env.check(log.get(offset as usize).is_some_and(|label| label[0] == id), ONCE, || {
                        format!("record {id} is not where {name} has acknowledged it: {record:?}")
                    })
                }
                Fate::Flushed => env.check(stored.contains(&id), CANCELLATION, || {
                    format!("record {id} is flushed, and not in {name}: {record:?}")
                }),
                Fate::Unknown | Fate::NotWritten => {}
            }
        }
    }

    /// Notes a seek, and returns its place in `readings`.
    fn begin_reading(&self, program: &Program, topic: TopicId, partition: u32, start: Start) -> usize {
        self.env.tell(|| format!("{program} reads {}/{partition} from {start:?}", self.kind.topic()));
        let first = match start {
            Start::Earliest | Start::TimestampMs(0) => Some(0),
            Start::Offset(offset) => Some(offset),
            _ => None,
        };
        let (reader, sent_before, mut readings) =
            (program.to_string(), self.sent.borrow().len() as u64, self.readings.borrow_mut());
        readings.push(Reading {
            reader,
            topic,
            partition,
            start,
            sent_before,
            first,
            records: Vec::new(),
            has_ended: false,
        });
        readings.len() - 1
    }

    async fn consume(self: Rc<Self>, program: Rc<Program>) {
        let env = &self.env;
        let reads_idle = env.chance(200) && program.find(IDLE).await.is_some();
        let Some(topic) = program.find(self.kind.topic()).await else { return };
        let start = env.pick(&[
            Start::Earliest,
            Start::Earliest,
            Start::TimestampMs(0),
            Start::Latest,
            Start::Latest,
        ]);
        let builder =
            program.handles.consumer(self.kind.topic()).from(start).ahead_bytes(env.pick(&[1, 1 << 20]));
        let builder = if env.chance(300) { builder.records_max(env.pick(&[1, 2, 7])) } else { builder };
        let builder = if reads_idle { builder.topic(IDLE) } else { builder };
        let mut consumer = match if env.chance(300) { builder.partitions(&[1, 0]) } else { builder }.open() {
            Ok(consumer) => consumer,
            Err(error) => return program.expect("a consumer", &error, &[]),
        };
        let mut own = Vec::from_iter(
            (0..PARTITIONS).map(|partition| self.begin_reading(&program, topic, partition, start)),
        );
        let (mut paused, restlessness) = (BTreeSet::new(), env.pick(&[0, 0, 30, 150]));
        while !own.iter().all(|at| self.readings.borrow()[*at].has_ended) {
            let outcome = if program.is_loading() {
                if env.chance(restlessness / 5) {
                    return;
                }
                if env.chance(restlessness) {
                    self.fidget(&program, &mut consumer, &mut own, &mut paused).await;
                }
                let outcome = match env.chance(300).then(|| consumer.try_recv()).flatten() {
                    None => program.glance(consumer.next()).await,
                    ready => ready,
                };
                let Some(outcome) = outcome else { continue };
                outcome
            } else {
                std::mem::take(&mut paused).into_iter().for_each(|partition| consumer.resume(partition));
                program.wait("records", consumer.next()).await
            };
            let error = match outcome {
                Ok(records) => {
                    env.check(!paused.contains(&records.partition()), ONCE, || {
                        format!("{program} gets paused {records:?}")
                    });
                    self.on_records(own[records.partition() as usize], &records);
                    continue;
                }
                Err(error) => error,
            };
            match (error.kind(), self.kind) {
                (ErrorKind::Truncated, StreamKind::Lossy) => {
                    let (partition, offset) = consumer.rewound().expect("it says where it goes on");
                    self.on_rewound(own[partition as usize], offset);
                }
                // The end at which it began is gone.
                (ErrorKind::Invalid, StreamKind::Lossy)
                    if own.iter().any(|at| self.readings.borrow()[*at].first.is_none()) =>
                {
                    return;
                }
                (ErrorKind::Unknown, StreamKind::Remade) if env.image().topic_by_id(topic).is_none() => {
                    return;
                }
                _ => return program.expect("a consumer", &error, &[]),
            }
        }
    }

    /// Seeks, pauses, resumes, or reads nothing for a while.
    async fn fidget(
        &self,
        program: &Program,
        consumer: &mut Consumer,
        own: &mut [usize],
        paused: &mut BTreeSet<u32>,
    ) {
        let env = &self.env;
        let partition = env.below(PARTITIONS.into()) as u32;
        let at = &mut own[partition as usize];
        let (topic, reached) = {
            let reading = &self.readings.borrow()[*at];
            (reading.topic, reading.first.map(|first| first + reading.records.len() as u64))
        };
        let start = match (env.below(7), reached) {
            (0, _) => Start::Earliest,
            (1, _) => Start::Latest,
            (2, Some(reached)) if self.kind != StreamKind::Lossy => Start::Offset(env.below(reached + 1)),
            (3, _) => return env.rest(0..1500).await,
            _ if paused.remove(&partition) => return consumer.resume(partition),
            _ => {
                paused.insert(partition);
                return consumer.pause(partition);
            }
        };
        match consumer.seek(partition, start) {
            Ok(()) => *at = self.begin_reading(program, topic, partition, start),
            Err(error) => program.expect("a seek", &error, &[ErrorKind::Unknown]),
        }
    }

    fn on_records(&self, at: usize, records: &Records) {
        let (env, reading) = (&self.env, &mut self.readings.borrow_mut()[at]);
        env.tell(|| format!("{} gets {records:?} of {}", reading.reader, self.kind.topic()));
        for record in records {
            let ([id, topic], offset) = (logs::label(record.value()), record.offset());
            let due = *reading.first.get_or_insert(offset) + reading.records.len() as u64;
            let name = || {
                format!(
                    "{} reads offset {offset} of {}/{}",
                    reading.reader,
                    self.kind.topic(),
                    reading.partition
                )
            };
            env.check(topic == number_of(reading.topic), ONCE, || {
                format!("{}, and gets a record for another topic of that name", name())
            });
            env.check(offset == due, ONCE, || format!("{}, where {due} is due", name()));
            reading.records.push(id);
            reading.has_ended |= id >= self.ends_from.get();
            env.counts().handle_records_read += 1;
        }
    }

    fn on_rewound(&self, at: usize, offset: u64) {
        let (env, reading) = (&self.env, &mut self.readings.borrow_mut()[at]);
        env.tell(|| format!("{} goes back to {offset} in partition {}", reading.reader, reading.partition));
        env.counts().handle_rewinds += 1;
        let first = reading.first.unwrap_or(offset);
        let reached = first + reading.records.len() as u64;
        env.check(offset <= reached, ONCE, || {
            format!("{} is rewound from {reached} to {offset}", reading.reader)
        });
        reading.records.truncate(offset.saturating_sub(first) as usize);
        reading.first = Some(first.min(offset));
    }

    fn check_consumers(&self, partition: PartitionId, log: &[Label]) {
        let (env, readings, is_lossy) = (&self.env, self.readings.borrow(), self.kind == StreamKind::Lossy);
        let is_of =
            |reading: &&Reading| (reading.topic, reading.partition) == (partition.topic, partition.index.0);
        for reading in readings.iter().filter(is_of).filter(|reading| reading.has_ended || !is_lossy) {
            let Some(first) = reading.first.map(|first| first as usize) else { continue };
            let name = format!(
                "{}, from {:?} of {}/{},",
                reading.reader,
                reading.start,
                self.kind.topic(),
                partition.index
            );
            for (offset, id) in (first..).zip(&reading.records) {
                let stored = log.get(offset).map(|label| label[0]);
                env.check(stored == Some(*id), ONCE, || {
                    format!("{name} has record {id} at {offset}, and the log {stored:?}")
                });
            }
            if reading.start == Start::Latest && !is_lossy {
                let skipped = log.iter().take(first).position(|label| label[0] >= reading.sent_before);
                env.check(skipped.is_none(), ONCE, || {
                    format!("{name} begins at {first}, behind the later {skipped:?}")
                });
            }
        }
    }
}
