//! Tests of the application's per-core state (`Resident`), both on a mocked shard and in a full node.

use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use highwater_shards::batch::{Attributes, BatchWriter};
use highwater_shards::front::{Act, Cx, Front as _};
use highwater_shards::ids::{ConnId, LeaderEpoch, NodeId, Offset, PartitionIndex, ShardId, TopicId};
use highwater_shards::mail::{Answer, EpochEnd, Located, Op, PartitionError, ReadOut, Token};
use highwater_shards::time::Instant;

use super::calls::Queued;
use super::host::{Host, TURN_ANSWERS_MAX};
use super::saves::{Job, Saved, Saves};
use super::*;
use crate::api::{Engine, Error, ErrorKind, Pending, Record, Topic as NewTopic};
use crate::config::Config;
use crate::metadata::image::{Image, PartitionState, Topic};

/// A sample application that keeps one balance per partition of the topic "transfers". Each record's value is a number,
/// which is added to the balance.
#[derive(Default)]
struct Ledger {
    balances: BTreeMap<u32, i64>,
    /// Number of records that were applied, by partition.
    applied: BTreeMap<u32, i64>,
    appends: usize,
    booking: BTreeMap<AppendId, Caller<i64>>,
    summing: BTreeMap<ReadId, Caller<i64>>,
    sleeping: Option<Caller<i64>>,
}

enum Call {
    Book(i64),
    Balance,
    Applied,
    Sleep,
    /// `Sum(partition, offset)` adds up the partition's record values, starting at the offset.
    Sum(u32, u64),
    /// Starts reads until one is refused, and counts the accepted reads.
    Flood,
}

impl Resident for Ledger {
    type Call = Call;
    type Answer = i64;

    fn call(&mut self, core: &mut Core<'_>, partition: &Partition, call: Call, caller: Caller<i64>) {
        match call {
            Call::Book(amount) => {
                self.booking.insert(core.append(partition, &[Record::new(&amount.to_le_bytes())]), caller);
            }
            Call::Balance => caller.answer(Ok(self.balances[&partition.index()])),
            Call::Applied => caller.answer(Ok(self.applied.get(&partition.index()).copied().unwrap_or(0))),
            Call::Sum(index, from) => {
                let other = core.partition("transfers", index).unwrap();
                self.summing.insert(core.read(&other, from).unwrap(), caller);
            }
            Call::Flood => {
                caller.answer(Ok((0..1000).map_while(|_| core.read(partition, 0).ok()).count() as i64))
            }
            Call::Sleep => {
                self.sleeping = Some(caller);
                core.set_timer(1, Duration::ZERO);
                core.set_timer(2, Duration::from_millis(5));
                core.set_timer(3, Duration::MAX);
                core.cancel_timer(1);
            }
        }
    }

    fn timer(&mut self, _: &mut Core<'_>, id: u32) {
        self.sleeping.take().unwrap().answer(Ok(id.into()));
    }

    fn appended(&mut self, _: &mut Core<'_>, append: AppendId, offset: Result<u64>) {
        self.appends += 1;
        if let Some(caller) = self.booking.remove(&append) {
            caller.answer(offset.map(u64::cast_signed));
        }
    }

    fn fetched(&mut self, _: &mut Core<'_>, read: ReadId, records: Result<Records>) {
        if let Some(caller) = self.summing.remove(&read) {
            caller.answer(records.map(|all| all.iter().map(|record| number(record.value().unwrap())).sum()));
        }
    }

    fn follows(&self, topic: &str) -> bool {
        topic == "transfers"
    }

    fn begins(&mut self, _: &mut Core<'_>, partition: &Partition, saved: Option<Bytes>) {
        assert_eq!(self.balances.insert(partition.index(), saved.as_deref().map_or(0, number)), None);
    }

    fn committed(&mut self, _: &mut Core<'_>, partition: &Partition, records: &Records) {
        for record in records {
            *self.balances.get_mut(&partition.index()).unwrap() += number(record.value().unwrap());
            *self.applied.entry(partition.index()).or_default() += 1;
        }
    }

    fn save(&mut self, partition: &Partition) -> Option<Bytes> {
        Some(self.balances[&partition.index()].to_le_bytes().to_vec().into())
    }

    fn ends(&mut self, _: &mut Core<'_>, partition: &Partition) {
        self.balances.remove(&partition.index()).unwrap();
    }
}

fn number(bytes: &[u8]) -> i64 {
    i64::from_le_bytes(bytes.try_into().unwrap())
}

/// A `Host` under test, with its shard and snapshot I/O thread mocked.
struct Rig {
    host: Host<Ledger>,
    view: Arc<Image>,
    now: Instant,
    calls: tokio::sync::mpsc::Sender<Queued<Ledger>>,
    jobs: mpsc::Receiver<Job>,
    /// The token of the last operation or timer.
    token: Token,
}

impl Rig {
    fn new() -> Self {
        let ((calls, queue), (saves, jobs)) = (tokio::sync::mpsc::channel(8), mpsc::channel());
        let host =
            Host::new(Ledger::default(), NodeId(1), queue, Arc::new(Saves { jobs: saves, thread: None }));
        Self { host, view: Arc::default(), now: Instant::ZERO, calls, jobs, token: Token(0) }
    }

    /// Runs `call` on the `Host`. Returns a short description of the last action that the `Host` requested.
    fn step(&mut self, call: impl FnOnce(&mut Host<Ledger>, &mut Cx<'_, Host<Ledger>>, Token)) -> String {
        let (mut acts, shard, conn) = (Vec::new(), ShardId(0), ConnId::INSIDE);
        call(
            &mut self.host,
            &mut Cx { now: self.now, shard, conn, view: &self.view, acts: &mut acts },
            self.token,
        );
        let shown;
        (self.token, shown) = match acts.pop() {
            Some(Act::Submit { token, op: Op::Committed(op), .. }) => {
                let Op::Read { offset, .. } = *op else { panic!("{op:?}") };
                (token, format!("read {offset}"))
            }
            Some(Act::Submit { token, op: Op::Locate { .. }, .. }) => (token, "locate".into()),
            Some(Act::Submit { token, op: Op::EpochEnd { .. }, .. }) => (token, "check".into()),
            Some(Act::SetTimer { token, .. }) => (token, "timer".into()),
            _ => (self.token, String::new()),
        };
        shown
    }

    /// Makes node `leader` the partition's leader in the given epoch. The `saved` argument is the snapshot that the
    /// fake disk returns, if asked.
    fn elect(&mut self, leader: u32, epoch: u32, saved: Option<Saved>) -> String {
        let state = PartitionState {
            leader: Some(NodeId(leader)),
            leader_epoch: LeaderEpoch(epoch),
            ..PartitionState::default()
        };
        let partitions = std::iter::once(state).collect();
        let topic = Topic { id: TopicId(7), name: "transfers".into(), partitions, config: Arc::default() };
        let mut image = Image::default();
        image.put_local_shard(topic.partition_id(PartitionIndex(0)), ShardId(0));
        image.put_topic(topic);
        self.view = Arc::new(image);
        self.step(|host, cx, _| host.on_frame(cx, &mut (), Bytes::new()));
        if let (Some(Job::Load(_, to)), Some(saved)) = (self.jobs.try_iter().last(), saved) {
            to.send(saved).unwrap();
        }
        self.expire()
    }

    fn expire(&mut self) -> String {
        self.now = self.now + Duration::from_secs(1);
        self.step(|host, cx, token| host.on_timeout(cx, &mut (), token))
    }

    fn answer(&mut self, answer: Answer) -> String {
        self.step(|host, cx, token| host.on_answer(cx, &mut (), token, answer))
    }

    fn balance(&mut self) -> Pending<i64> {
        let (partition, _) = Partition::led_by(NodeId(1), &self.view, "transfers", 0).unwrap();
        let (caller, answer) = Pending::channel(Error::stopped);
        let queued =
            Queued { partition, revision: self.view.revision, call: Call::Balance, caller: Caller(caller) };
        self.calls.try_send(queued).unwrap();
        self.step(|host, cx, _| host.on_frame(cx, &mut (), Bytes::new()));
        answer
    }
}

fn high_watermark(offset: u64) -> Answer {
    Answer::Located(Ok(Some(Located { offset: Offset(offset), timestamp_ms: None, leader_epoch: None })))
}

fn first_record(amount: i64) -> Answer {
    let mut batch = BatchWriter::default();
    batch.push(0, None, Some(&amount.to_le_bytes()), &[]);
    Answer::Read(Ok(ReadOut {
        records: vec![batch.finish(Attributes::default(), None)],
        ..ReadOut::default()
    }))
}

#[test]
fn calls_to_a_new_leader_wait_until_its_state_has_caught_up() {
    let mut rig = Rig::new();
    assert_eq!(rig.elect(1, 4, None), "locate");
    let mut balance = rig.balance();
    assert_eq!(rig.answer(Answer::Located(Err(PartitionError::OffsetNotAvailable))), "timer");
    assert_eq!(rig.expire(), "locate");
    assert_eq!(rig.answer(high_watermark(1)), "read 0");
    assert_eq!(balance.wait_for(Duration::ZERO), None);
    assert_eq!(rig.answer(first_record(5)), "read 1");
    assert_eq!(balance.wait_for(Duration::ZERO), Some(Ok(5)));
}

#[test]
fn answers_of_an_earlier_epoch_are_ignored_and_a_deposed_leader_fails_its_calls() {
    let mut rig = Rig::new();
    rig.elect(1, 4, None);
    rig.answer(high_watermark(1));
    let (old, balance) = (rig.token, rig.balance());
    assert_eq!(rig.elect(1, 5, None), "locate");
    rig.token = old;
    assert_eq!(rig.answer(first_record(5)), "");
    assert_eq!(rig.host.tenant.state.balances[&0], 0);
    rig.elect(2, 6, None);
    assert_eq!(balance.wait().unwrap_err().to_string(), "node 2 leads transfers/0: ask there");
}

#[test]
fn a_save_counts_only_if_the_log_still_has_its_records() {
    for (epoch_end, read, balance) in [(10, "read 10", 70), (9, "read 0", 0)] {
        let (mut rig, epoch) = (Rig::new(), LeaderEpoch(3));
        let saved = Saved { epoch, next: 10, state: 70_i64.to_le_bytes().to_vec().into() };
        assert_eq!(rig.elect(1, 4, Some(saved)), "check");
        assert_eq!(
            rig.answer(Answer::EpochEnd(Ok(Some(EpochEnd { epoch, end: Offset(epoch_end) })))),
            "locate"
        );
        assert_eq!(rig.answer(high_watermark(20)), read);
        assert_eq!(rig.host.tenant.state.balances[&0], balance);
    }
}

#[test]
fn a_resident_gets_a_bounded_number_of_answers_in_one_turn() {
    let mut rig = Rig::new();
    for _ in 0..=TURN_ANSWERS_MAX {
        rig.answer(Answer::Appended(Err(PartitionError::Overloaded)));
    }
    assert_eq!(rig.host.tenant.state.appends, TURN_ANSWERS_MAX);
    rig.expire();
    assert_eq!(rig.host.tenant.state.appends, TURN_ANSWERS_MAX + 1);
}

#[test]
fn state_comes_back_from_its_saves_or_else_from_the_log() {
    let folder = std::env::temp_dir().join(format!("highwater-resident-{}", std::process::id()));
    let start = || {
        let mut config = Config::new(&folder);
        config.cores.shard_count = Some(2);
        let engine = Engine::start(config.resident(|_| Ledger::default())).expect("the node starts");
        let calls = engine.resident::<Ledger>().expect("there is one");
        (engine, move |partition, call| calls.call("transfers", partition, call))
    };
    let (engine, call) = start();
    assert_eq!(call(0, Call::Balance).wait().unwrap_err().kind(), ErrorKind::Unknown);
    engine.create_topic(NewTopic::new("transfers").partitions(4)).wait().expect("a new topic");
    let booked: Vec<_> = (0..100).map(|n| call(n % 4, Call::Book(5))).collect();
    assert!((0..).zip(booked).all(|(n, offset)| offset.wait() == Ok(n / 4)), "calls keep their order");
    let producer = engine.producer("transfers").open().unwrap();
    producer.publish(Record::new(&(-25_i64).to_le_bytes()).partition(1)).wait().unwrap();
    assert_eq!(call(1, Call::Sleep).wait(), Ok(2));
    assert_eq!(call(1, Call::Balance).wait(), Ok(100));
    // Partition 1 is read from its own core and from the other one.
    for asked in 0..4 {
        let sum = |from| call(asked, Call::Sum(1, from)).wait();
        assert_eq!([0, 24, 26].map(sum), [Ok(100), Ok(-20), Ok(0)]);
        assert_eq!(
            sum(27).unwrap_err().to_string(),
            "transfers/1 has the offsets 0..26; 27 is outside of them"
        );
        assert_eq!(sum(u64::MAX).unwrap_err().kind(), ErrorKind::Invalid);
    }
    assert_eq!(call(1, Call::Flood).wait(), Ok(super::core::READS_MAX as i64));
    engine.stop().expect("a clean end");
    assert_eq!(call(1, Call::Balance).wait().unwrap_err().kind(), ErrorKind::Stopped);

    for applied in [0, 26] {
        let (engine, call) = start();
        assert_eq!((call(1, Call::Balance).wait(), call(3, Call::Balance).wait()), (Ok(100), Ok(125)));
        assert_eq!(call(1, Call::Applied).wait(), Ok(applied));
        assert_eq!(call(1, Call::Sum(1, 25)).wait(), Ok(-25), "a record from before the restart");
        engine.stop().expect("a clean end");
        for save in std::fs::read_dir(folder.join("residents")).unwrap() {
            std::fs::write(save.unwrap().path(), "damaged").unwrap();
        }
    }
    std::fs::remove_dir_all(&folder).unwrap();
}
