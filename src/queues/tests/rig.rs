//! One queue set, whose operations are answered at once.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use highwater_metadata::group_config::{DELIVER_AT_HEADER, GroupConfig, ShareSettings};
use highwater_metadata::queues::Origin;
use highwater_shards::batch::{self, Attributes, BatchProducer, BatchWriter};
use highwater_shards::ids::{NodeId, Offset, PartitionId, ProducerEpoch, ProducerId, Revision, Sequence};
use highwater_shards::mail::{Answer, Appended, Located, Op, PartitionError, ReadEnds, ReadError, ReadOut};
use highwater_shards::time::Instant;
use highwater_shards::transaction::Aborted;

use crate::wire::{AcquiredRange, QueueCall, QueueReply, QueueRequest, QueueStatus, TakeLimits};
use crate::{Output, Paging, QueueBudget, QueueLimits, QueueOpTarget, QueueSet, QueueSetContext, QueueSpec};

/// That of a node with 256 MiB.
pub const BUDGET_BYTES: usize = 5 << 20;

const TRANSACTIONAL: u16 = 1 << 4;
const CONTROL: u16 = 1 << 5;

/// Batches by the offset behind each, the start of the log, how many reads it has had, its aborted transactions, and
/// how many offsets lie behind the batches in an open transaction.
#[derive(Default)]
pub struct Log(pub BTreeMap<u64, Bytes>, pub u64, pub usize, Vec<Aborted>, pub u64);

type Fates = dyn FnMut(QueueOpTarget, &Op) -> Fate;

/// What becomes of an operation.
#[derive(Clone, Copy)]
pub enum Fate {
    Done,
    Refused,
    /// It takes effect, and its answer is a timeout.
    Doubtful,
    Unanswered,
}

impl Log {
    pub fn end(&self) -> u64 {
        self.0.keys().next_back().copied().unwrap_or(0)
    }

    fn append(&mut self, mut batches: &[u8]) -> Offset {
        let first = self.end();
        while let Ok(header) = batch::parse_header(batches) {
            let (base, batch) = (self.end(), batches.split_off(..header.len as usize).unwrap());
            self.0.insert(base + header.offsets(), [&base.to_be_bytes(), &batch[8..]].concat().into());
        }
        Offset(first)
    }

    pub fn bytes(&self) -> usize {
        self.0.range(self.1 + 1..).map(|(_, batch)| batch.len()).sum()
    }

    /// Appends so many records of a transaction, and its marker, which aborts it.
    pub fn append_aborted(&mut self, count: u32) {
        let (mut batch, id) = (BatchWriter::default(), ProducerId(1));
        (0..count).for_each(|_| batch.push(0, None, None, &[]));
        let producer = BatchProducer { id, epoch: ProducerEpoch(0), base_sequence: Sequence(0) };
        let first = self.append(&batch.finish(Attributes(TRANSACTIONAL), Some(producer)));
        self.3.push(Aborted { first, producer: id });
        let mut marker = BatchWriter::default();
        marker.push(0, Some(&[0; 4]), Some(&[0; 6]), &[]);
        self.append(&marker.finish(Attributes(TRANSACTIONAL | CONTROL), Some(producer)));
    }

    pub fn append_value(&mut self, value: &[u8]) {
        let mut batch = BatchWriter::default();
        batch.push(0, None, Some(value), &[]);
        self.append(&batch.finish(Attributes::default(), None));
    }

    fn run(&mut self, op: Op) -> Answer {
        let (log_start, high_watermark) = (Offset(self.1), Offset(self.end()));
        match op {
            Op::Append { records, .. } => Answer::Appended(Ok(Appended {
                base_offset: self.append(&records),
                log_start,
                throttle: Duration::ZERO,
                log_append_ms: None,
            })),
            Op::Read { offset, .. } if offset > high_watermark || offset < log_start => {
                Answer::Read(Err(ReadError {
                    error: PartitionError::OffsetOutOfRange,
                    ends: Some(ReadEnds { high_watermark, log_start }),
                }))
            }
            Op::Read { offset, bytes_max, .. } => {
                self.2 += 1;
                // A read has one batch, unless it asks for as much as a node does.
                let mut left = if bytes_max > 4096 { bytes_max as usize } else { 1 };
                let fits = |batch: &Bytes| {
                    let had_room = left > 0;
                    left = left.saturating_sub(batch.len());
                    had_room
                };
                let records =
                    self.0.range(offset.0 + 1..).map(|(_, batch)| batch.clone()).take_while(fits).collect();
                Answer::Read(Ok(ReadOut { records, high_watermark, log_start, ..ReadOut::default() }))
            }
            Op::Committed(op) => match self.run(*op) {
                Answer::Read(Ok(read)) => {
                    let first_unstable = Some(read.high_watermark).filter(|_| self.4 > 0);
                    let high_watermark = read.high_watermark.plus(self.4);
                    Answer::Read(Ok(ReadOut {
                        aborted: self.3.clone(),
                        first_unstable,
                        high_watermark,
                        ..read
                    }))
                }
                other => other,
            },
            Op::Locate { .. } => Answer::Located(Ok(Some(Located {
                offset: log_start,
                timestamp_ms: None,
                leader_epoch: None,
            }))),
            Op::DeleteRecords { before, .. } => {
                self.1 = before.unwrap().0;
                self.0 = self.0.split_off(&self.1);
                Answer::Deleted(Ok(Offset(self.1)))
            }
            op => Answer::refusal(&op, PartitionError::TimedOut),
        }
    }
}

pub struct Rig {
    pub now: Instant,
    pub records: Log,
    pub ledger: Log,
    pub letters: Log,
    /// For the next election.
    pub spec: QueueSpec,
    pub limits: &'static QueueLimits,
    pub warnings: Vec<String>,
    pub queue_set: QueueSet<()>,
    /// How far the wall clock is ahead.
    pub skew_ms: i64,
    pub fate: Box<Fates>,
    /// The group that calls go to.
    pub group: &'static str,
    reply: Option<QueueReply>,
}

impl Rig {
    pub fn new(settings: &[(&str, &str)]) -> Self {
        let all = [("share.record.lock.duration.ms", "1000")].iter().chain(settings);
        let settings = ShareSettings::of(&GroupConfig::from_iter(
            all.map(|(key, value)| ((*key).into(), (*value).into())),
        ));
        let letters_to = settings.dead_letters.as_ref().map(|_| Ok(PartitionId::default()));
        let spec = QueueSpec {
            origin: Origin { revision: Revision(1), offset: Some(0) },
            leader_epoch: 0,
            settings,
            letters_to,
            paging: Paging::Enabled,
            is_compacted: false,
        };
        let (now, records, ledger, letters) = Default::default();
        let mut rig = Self {
            now,
            records,
            ledger,
            letters,
            spec,
            queue_set: QueueSet::new(NodeId(0), "t".into(), 0),
            limits: &QueueLimits::SMALL,
            warnings: Vec::new(),
            skew_ms: 0,
            fate: Box::new(|_, _| Fate::Done),
            group: "g",
            reply: None,
        };
        rig.elect(1);
        rig
    }

    /// Replaces the queue set with that of another node, which leads in this epoch.
    pub fn elect(&mut self, leader_epoch: u32) {
        self.queue_set = QueueSet::new(NodeId(leader_epoch), "t".into(), 0).with_limits(self.limits);
        self.queue_set.set_budget(QueueBudget::alone(BUDGET_BYTES));
        self.spec.leader_epoch = leader_epoch;
        self.set_groups(&["g"]);
    }

    /// Gives these groups the present `spec`.
    pub fn set_groups(&mut self, names: &[&str]) {
        let groups = names.iter().map(|name| ((*name).to_owned(), self.spec.clone()));
        self.queue_set.set_groups(self.context(), Revision(1), groups.collect());
    }

    pub fn wall_ms(&self) -> i64 {
        1_800_000_000_000 + self.skew_ms + (self.now.as_nanos() / 1_000_000) as i64
    }

    fn context(&self) -> QueueSetContext {
        QueueSetContext { now: self.now, wall_ms: self.wall_ms(), may_lead: true, is_tight: false }
    }

    /// Appends one batch of records with these keys and times.
    pub fn produce(&mut self, records: impl IntoIterator<Item = (Option<u8>, Option<i64>)>) {
        let mut batch = BatchWriter::default();
        for (key, due_ms) in records {
            let due = due_ms.unwrap_or(0).to_string();
            batch.push(
                0,
                key.as_ref().map(std::slice::from_ref),
                None,
                &[(DELIVER_AT_HEADER.as_bytes(), Some(due.as_bytes()))],
            );
        }
        self.records.append(&batch.finish(Attributes::default(), None));
    }

    fn step(&mut self) {
        self.now = self.now + Duration::from_millis(1);
        assert!(self.now.since(Instant::ZERO).as_secs() < 6000, "the queue makes no progress");
        let cx = self.context();
        self.queue_set.drive(cx);
        while let Some(output) = self.queue_set.poll_output() {
            match output {
                Output::Respond((), reply) => self.reply = Some(QueueReply::decode(&reply).0),
                Output::EnablePaging => panic!("no test needs that"),
                Output::Warn(_, words) => self.warnings.push(words),
                Output::NewProducer(ticket) => self.queue_set.on_producer(cx, ticket, Ok(1)),
                Output::Run(ticket, target, op) => {
                    let log = match target {
                        QueueOpTarget::Records => &mut self.records,
                        QueueOpTarget::Ledger => &mut self.ledger,
                        QueueOpTarget::Letters(_) => &mut self.letters,
                    };
                    let timeout = Answer::refusal(&op, PartitionError::TimedOut);
                    let answer = match (self.fate)(target, &op) {
                        Fate::Done => log.run(op),
                        Fate::Refused => timeout,
                        Fate::Doubtful => {
                            log.run(op);
                            timeout
                        }
                        Fate::Unanswered => continue,
                    };
                    self.queue_set.on_answer(cx, ticket, answer);
                }
            }
        }
    }

    pub fn run(&mut self, time: Duration) {
        (0..time.as_millis()).for_each(|_| self.step());
    }

    pub fn call(&mut self, worker: u64, verb: QueueRequest) -> QueueReply {
        self.queue_set.on_call(self.context(), (), QueueCall::new(self.group, worker, verb));
        loop {
            match self.reply.take() {
                Some(reply) => return reply,
                None => self.step(),
            }
        }
    }

    /// Makes a call, as often as it is answered with `Again`.
    pub fn ask(&mut self, worker: u64, verb: QueueRequest) -> QueueReply {
        loop {
            match self.call(worker, verb.clone()) {
                QueueReply::Again => self.step(),
                reply => return reply,
            }
        }
    }

    /// Waits for records.
    pub fn take(&mut self, worker: u64, records: u32) -> Vec<AcquiredRange> {
        loop {
            match self
                .ask(worker, QueueRequest::Take(TakeLimits { records, bytes: u32::MAX, has_company: false }))
            {
                QueueReply::Taken { acquired, .. } if !acquired.is_empty() => return acquired,
                _ => self.ask(worker, QueueRequest::Watch(60_000)),
            };
        }
    }

    pub fn status(&mut self) -> QueueStatus {
        let QueueReply::Status(status) = self.ask(0, QueueRequest::Describe) else { panic!("no status") };
        *status
    }
}
