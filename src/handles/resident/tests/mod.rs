//! Tests of the application's per-core state (`Resident`) on a mocked shard.

mod node;

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use highwater_host::snapshots::SnapshotJob;
use highwater_host::{HostDriver, HostMail, ShardHost};
use highwater_shards::batch::{Attributes, BatchWriter, filler};
use highwater_shards::host::{GuestCompletion, GuestId, Host as _, HostContext, HostInput, HostOutput};
use highwater_shards::ids::{LeaderEpoch, NodeId, Offset, PartitionId, PartitionIndex, ShardId, TopicId};
use highwater_shards::mail::{
    Answer, EpochEnd, Located, Op, PartitionError, ReadEnds, ReadError, ReadOut, Token,
};
use highwater_shards::time::Instant;

use super::calls::QueuedResidentCall;
use super::guest::ResidentGuest;
use super::saves::{ResidentSnapshot, SaveThread, SaveThreadJob};
use super::*;
use crate::Record;
use crate::handle::{Error, ErrorKind, Pending};
use crate::metadata::image::{Image, PartitionState, Topic};
use crate::metadata::request::Reply;
use crate::metadata::topic_config::TopicDefaults;

include!("ledger.rs");

/// A resident needs nothing of its host's driver.
struct NoDriver;

impl HostDriver for NoDriver {
    fn is_ready(&self) -> bool {
        true
    }
    fn now(&self) -> Instant {
        unreachable!()
    }
    fn wall_ms(&self) -> i64 {
        unreachable!()
    }
    fn ports(&self) -> &[u16] {
        unreachable!()
    }
    fn send(&mut self, _: &Image, _: (NodeId, PartitionId), _: Token, _: Op) -> bool {
        unreachable!()
    }
    fn spawn(&mut self, _: SnapshotJob) {
        unreachable!()
    }
    fn mail_len(&self) -> usize {
        0
    }
    fn poll_mail(&mut self) -> Option<HostMail> {
        None
    }
}

/// A host with a resident. The test plays its shard and the thread that saves.
struct Rig {
    host: ShardHost,
    view: Arc<Image>,
    now: Instant,
    calls: tokio::sync::mpsc::Sender<QueuedResidentCall<Ledger>>,
    jobs: mpsc::Receiver<SaveThreadJob>,
    /// The last operation or timer.
    token: (GuestId, Token),
    /// The sender of the last request to the control core, which is the resident as a whole.
    asker: Option<GuestId>,
}

impl Rig {
    fn new() -> Self {
        Self::with(TopicDefaults::default())
    }

    fn with(defaults: TopicDefaults) -> Self {
        let ((calls, queue), (saves, jobs)) = (tokio::sync::mpsc::channel(8), mpsc::channel());
        let saves = Arc::new(SaveThread { jobs: saves, thread: None });
        let mut host = ShardHost::new(NodeId(1), ShardId(0), Box::new(NoDriver), 0);
        host.add(Box::new(ResidentGuest::new(Ledger::default(), queue, saves, defaults)));
        Self {
            host,
            view: Arc::default(),
            now: Instant::ZERO,
            calls,
            jobs,
            token: (GuestId(0), Token(0)),
            asker: None,
        }
    }

    fn ledger(&mut self) -> &mut Ledger {
        &mut self.host.guest::<ResidentGuest<Ledger>>().unwrap().runner.state
    }

    /// Returns a short description of the last operation or timer that the input leads to.
    fn step(&mut self, input: HostInput<Reply>) -> String {
        let (mut outputs, mut shown) = (VecDeque::new(), String::new());
        let state = HostContext { now: self.now, view: &self.view, is_serving: true, may_lead: true };
        self.host.handle(&state, input, &mut outputs);
        for output in outputs {
            (self.token, shown) = match output {
                HostOutput::Submit(id, token, .., Op::Committed(op)) => {
                    let Op::Read { offset, .. } = *op else { panic!("{op:?}") };
                    ((id, token), format!("read {offset}"))
                }
                HostOutput::Submit(id, token, .., Op::Locate { .. }) => ((id, token), "locate".into()),
                HostOutput::Submit(id, token, .., Op::EpochEnd { .. }) => ((id, token), "check".into()),
                HostOutput::SetTimer(id, token, _) | HostOutput::SetTimerAtLatest(id, token, _) => {
                    ((id, token), "timer".into())
                }
                HostOutput::Ask(id, ..) => {
                    self.asker = Some(id);
                    continue;
                }
                _ => continue,
            };
        }
        shown
    }

    /// Makes node `leader` the partition's leader in the given epoch. The `saved` argument is the snapshot that the
    /// fake disk returns, if asked.
    fn elect(&mut self, leader: u32, epoch: u32, saved: Option<ResidentSnapshot>) -> String {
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
        self.step(HostInput::Wake);
        let load = self.jobs.try_iter().filter(|job| matches!(job, SaveThreadJob::Load(..))).last();
        if let (Some(SaveThreadJob::Load(_, to)), Some(saved)) = (load, saved) {
            to.send(saved).unwrap();
        }
        self.expire()
    }

    fn expire(&mut self) -> String {
        self.now = self.now + Duration::from_secs(1);
        self.step(HostInput::Completed(self.token.0, self.token.1, GuestCompletion::Timeout))
    }

    fn answer(&mut self, answer: Answer) -> String {
        self.step(HostInput::Completed(self.token.0, self.token.1, GuestCompletion::Answer(answer)))
    }

    fn balance(&mut self) -> Pending<i64> {
        let (partition, _) = Partition::led_by(NodeId(1), &self.view, "transfers", 0).unwrap();
        let (caller, answer) = Pending::channel(Error::stopped);
        let queued = QueuedResidentCall {
            partition,
            revision: self.view.revision,
            call: Call::Balance,
            caller: Caller(caller),
        };
        self.calls.try_send(queued).unwrap();
        self.step(HostInput::Wake);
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
    assert_eq!(rig.ledger().balances[&0], 0);
    rig.elect(2, 6, None);
    assert_eq!(balance.wait().unwrap_err().to_string(), "node 2 leads transfers/0: ask there");
}

#[test]
fn a_save_counts_only_if_the_log_still_has_its_records() {
    for (epoch_end, read, balance) in [(10, "read 10", 70), (9, "read 0", 0)] {
        let (mut rig, epoch) = (Rig::new(), LeaderEpoch(3));
        let saved = ResidentSnapshot { epoch, next: 10, state: 70_i64.to_le_bytes().to_vec().into() };
        assert_eq!(rig.elect(1, 4, Some(saved)), "check");
        assert_eq!(
            rig.answer(Answer::EpochEnd(Ok(Some(EpochEnd { epoch, end: Offset(epoch_end) })))),
            "locate"
        );
        assert_eq!(rig.answer(high_watermark(20)), read);
        assert_eq!(rig.ledger().balances[&0], balance);
    }
}

/// Returns a rig whose resident has resumed at offset 10 with a balance of 70, and has to reach offset 20.
fn resumed() -> Rig {
    let (mut rig, epoch) = (Rig::new(), LeaderEpoch(3));
    rig.elect(1, 4, Some(ResidentSnapshot { epoch, next: 10, state: 70_i64.to_le_bytes().to_vec().into() }));
    rig.answer(Answer::EpochEnd(Ok(Some(EpochEnd { epoch, end: Offset(20) }))));
    assert_eq!(rig.answer(high_watermark(20)), "read 10");
    rig
}

fn deleted_before(offset: u64) -> Answer {
    let ends = Some(ReadEnds { high_watermark: Offset(20), log_start: Offset(offset) });
    Answer::Read(Err(ReadError { error: PartitionError::OffsetOutOfRange, ends }))
}

#[test]
fn calls_fail_if_records_after_the_save_were_deleted() {
    let mut rig = resumed();
    let held = rig.balance();
    assert_eq!(rig.answer(deleted_before(20)), "");
    for mut call in [held, rig.balance()] {
        let error = call.wait_for(Duration::ZERO).unwrap().unwrap_err();
        assert!(error.to_string().starts_with("transfers/0: the records 10..20 were deleted"), "{error}");
        assert!(!error.is_retriable());
    }
}

#[test]
fn a_resident_that_tolerates_gaps_goes_on_at_the_log_start() {
    let mut rig = resumed();
    rig.ledger().tolerates_gaps = true;
    assert_eq!(rig.answer(deleted_before(20)), "read 20");
    assert_eq!(rig.balance().wait_for(Duration::ZERO), Some(Ok(70)));
}

#[test]
fn only_a_retention_that_nobody_chose_is_switched_off() {
    let is_switched_off = |tolerates_gaps, of_topic: &[(&str, &str)], of_node: &str| {
        let (mut rig, mut defaults) = (Rig::new(), TopicDefaults::default());
        rig.elect(1, 4, None);
        let mut image = Image::clone(&rig.view);
        let config =
            Arc::new(of_topic.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect());
        image.put_topic(Topic { config, ..Topic::clone(image.topic("transfers").unwrap()) });
        defaults.set("retention.ms", of_node).unwrap();
        let mut rig = Rig { view: Arc::new(image), ..Rig::with(defaults) };
        rig.ledger().tolerates_gaps = tolerates_gaps;
        rig.step(HostInput::Wake);
        rig.asker.is_some()
    };
    let week = "604800000";
    assert!(is_switched_off(false, &[], week));
    assert!(!is_switched_off(true, &[], week));
    assert!(!is_switched_off(false, &[], "1000"));
    assert!(!is_switched_off(false, &[("retention.ms", week)], week));
    assert!(!is_switched_off(false, &[("cleanup.policy", "compact")], week));
}

#[test]
fn a_save_is_given_up_if_compaction_has_removed_records_after_it() {
    // A follower stores a filler where its leader has nothing.
    for hole in [10, 15] {
        let compacted = |from| {
            let records = vec![filler(Offset(from), 20 - from, LeaderEpoch(3))];
            Answer::Read(Ok(ReadOut { records, ..ReadOut::default() }))
        };
        let mut rig = resumed();
        let mut balance = rig.balance();
        assert_eq!(rig.answer(compacted(hole)), "locate");
        assert_eq!(rig.answer(high_watermark(20)), "read 0");
        assert_eq!(rig.answer(first_record(5)), "read 1");
        assert_eq!(rig.answer(compacted(hole)), "read 20");
        assert_eq!(balance.wait_for(Duration::ZERO), Some(Ok(5)));
    }
}

#[test]
fn calls_wait_for_a_comparison_of_logs_and_name_a_loss() {
    let mut rig = Rig::new();
    rig.elect(1, 4, None);
    let mut held = rig.balance();
    assert_eq!(rig.answer(Answer::Located(Err(PartitionError::NotLeader))), "timer");
    assert_eq!((rig.expire().as_str(), held.wait_for(Duration::ZERO)), ("locate", None));
    rig.answer(Answer::Located(Err(PartitionError::Damaged { from: Offset(3), to: Some(Offset(8)) })));
    let error = held.wait_for(Duration::ZERO).unwrap().unwrap_err();
    assert!(error.kind() == ErrorKind::Damaged && error.to_string().contains("offsets 3 to 7"), "{error}");
    assert_eq!(rig.expire(), "locate");
    rig.answer(high_watermark(0));
    assert_eq!(rig.balance().wait_for(Duration::ZERO), Some(Ok(0)));
}

#[test]
fn calls_wait_for_a_repair_and_then_fail_for_as_long_as_the_log_cannot_be_read() {
    let mut rig = Rig::new();
    rig.elect(1, 4, None);
    rig.answer(high_watermark(1));
    let mut held = rig.balance();
    for _ in 0..30 {
        assert_eq!(rig.answer(Answer::Read(Err(PartitionError::StorageFailed.into()))), "timer");
        assert_eq!((rig.expire().as_str(), held.wait_for(Duration::ZERO)), ("read 0", None));
    }
    rig.answer(Answer::Read(Err(PartitionError::StorageFailed.into())));
    assert_eq!(held.wait_for(Duration::ZERO).unwrap().unwrap_err().kind(), ErrorKind::Damaged);
    assert_eq!(rig.expire(), "read 0");
    rig.answer(first_record(5));
    assert_eq!(rig.balance().wait_for(Duration::ZERO), Some(Ok(5)));
}

#[test]
fn a_resident_gets_a_bounded_number_of_answers_in_one_turn() {
    let mut rig = Rig::new();
    rig.elect(1, 4, None);
    rig.token.0 = rig.asker.unwrap();
    for _ in 0..=ShardHost::TURN_ANSWERS_MAX {
        rig.answer(Answer::Appended(Err(PartitionError::Overloaded)));
    }
    assert_eq!(rig.ledger().appends, ShardHost::TURN_ANSWERS_MAX);
    rig.expire();
    assert_eq!(rig.ledger().appends, ShardHost::TURN_ANSWERS_MAX + 1);
}
