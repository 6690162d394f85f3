//! Tests of a single shard on a simulated disk. A test submits operations as if another shard had sent them. The
//! submodules also test clusters of several shards.

mod catching_up;
mod cluster;
mod comparing;
mod copies;
mod damage;
mod drains;
mod elections;
mod far;
mod floor;
mod full_journal;
mod handoffs;
mod histories;
mod in_sync;
mod lookups;
mod losses;
mod neighbours;
mod observation;
mod overload;
mod producers;
mod quorum;
mod random;
mod repair;
mod second_faults;
mod sizes;
mod skipping;
mod stalls;
mod streams;
mod tiers;
mod transactions;
mod vetoes;
mod world;

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::batch::BatchBuilder;
use crate::front::{CloseReason, Cx};
use crate::ids::{
    LeaderEpoch, Offset, PartitionEpoch, PartitionId, PartitionIndex, RegistrationEpoch, TopicId,
};
use crate::log::disk::{DiskError, DiskEvent, DiskOp, FileName};
use crate::log::journal::JournalConfig;
use crate::log::room::DiskRoom;
use crate::log::storage::StorageConfig;
use crate::mail::{Acks, Assignment, Durability, Locate, PartitionConfig, PartitionError, ReadOut};

/// A client protocol for tests. Its sessions echo each frame, and close the connection when a frame is empty.
struct Echo {
    is_ready: bool,
}

impl Front for Echo {
    type Session = ();
    type View = ();
    type Request = ();
    type Reply = ();

    /// Assigns partitions 0 to 99 to shard 0, 100 to 199 to shard 1, and so on.
    fn local_shard(_: &(), partition: PartitionId) -> Option<ShardId> {
        Some(ShardId(u16::try_from(partition.index.0 / 100).ok()?))
    }

    /// Partition 9 rejects records with a timestamp in the future. The other partitions have no such limit.
    fn timestamp_ahead_ms_max(&self, (): &(), partition: PartitionId) -> i64 {
        if partition.index.0 == 9 { 0 } else { i64::MAX }
    }

    fn follows_batch(&self, _: ConnId, token: Token) -> bool {
        token.0 >= FOLLOWING_TOKENS
    }

    fn is_ready(&self, (): &()) -> bool {
        self.is_ready
    }

    fn topic_name((): &(), topic: TopicId) -> Option<&str> {
        match topic.0 {
            7 => Some("orders"),
            8 => Some("__offsets"),
            _ => None,
        }
    }

    fn open(&mut self, _: &mut Cx<'_, Self>, _: SocketAddr) {}

    fn on_frame(&mut self, cx: &mut Cx<'_, Self>, (): &mut (), frame: Bytes) {
        if frame.is_empty() { cx.close(CloseReason::Malformed) } else { cx.send(vec![frame]) }
    }

    fn on_answer(&mut self, _: &mut Cx<'_, Self>, (): &mut (), _: Token, _: Answer) {}
    fn on_reply(&mut self, _: &mut Cx<'_, Self>, (): &mut (), _: Token, (): ()) {}
    fn on_timeout(&mut self, _: &mut Cx<'_, Self>, (): &mut (), _: Token) {}
    fn on_closed(&mut self, _: &mut Cx<'_, Self>, (): &mut ()) {}

    fn in_flight(&self, (): &()) -> usize {
        0
    }
}

/// Appends with this token or a higher one follow another batch of their producer.
const FOLLOWING_TOKENS: u64 = 1 << 40;
const NODE: NodeId = NodeId(1);
const OTHER_SHARD: ShardId = ShardId(9);

fn partition(index: u32) -> PartitionId {
    PartitionId { topic: TopicId(7), index: PartitionIndex(index) }
}

/// A test harness: one shard, its simulated disk, and the answers and other outputs that the shard has produced.
struct Rig {
    shard: Shard<Echo>,
    now: Instant,
    files: BTreeMap<FileName, Vec<u8>>,
    /// Writes and journal syncs, which wait here until `run_disk` is called. All other disk operations run at once.
    slow: VecDeque<DiskOp>,
    /// If set, the syncs of segments that a compaction or a repair writes wait here until `release_rewrites` is called.
    held_rewrites: Option<Vec<DiskOp>>,
    /// If set, reads wait here.
    held_reads: Option<Vec<DiskOp>>,
    /// Whether the syncs of segments wait in `slow` too.
    has_slow_syncs: bool,
    free_bytes: u64,
    /// Whether writes of the journal find no space.
    is_journal_full: bool,
    /// Whether segments and checkpoints find no space.
    has_no_room: bool,
    answers: Vec<(u64, Answer)>,
    outputs: Vec<Output<Echo>>,
    tokens: u64,
    revision: u64,
}

impl Rig {
    fn new() -> Self {
        Self::over(BTreeMap::new(), u64::MAX)
    }

    fn over(files: BTreeMap<FileName, Vec<u8>>, tail_bytes_max: u64) -> Self {
        let config = Self::config(NODE, ShardId(0), tail_bytes_max, ReplicationConfig::default());
        Self::of(Shard::new(config, Echo { is_ready: true }), files, Instant::from_nanos(1))
    }

    fn config(
        node: NodeId,
        shard: ShardId,
        tail_bytes_max: u64,
        replication: ReplicationConfig,
    ) -> ShardConfig {
        let journal = JournalConfig {
            file_bytes: 1024 * 1024,
            batch_bytes_max: 512 * 1024,
            chunk_bytes_max: 128 * 1024,
            flush_interval: Duration::from_millis(10),
            ..JournalConfig::new(shard, 1)
        };
        ShardConfig {
            node,
            shard,
            storage: StorageConfig {
                tail_bytes_max,
                unmoved_bytes_soft: tail_bytes_max.min(1 << 20),
                unmoved_bytes_max: 64 << 20,
                ..StorageConfig::new(journal)
            },
            unsent_bytes_max: 100,
            in_flight_max: 4,
            remote_ops_max: 4,
            replication,
        }
    }

    fn of(shard: Shard<Echo>, files: BTreeMap<FileName, Vec<u8>>, now: Instant) -> Self {
        let mut rig = Self {
            shard: shard.with_wake_up_checks(),
            now,
            files,
            slow: VecDeque::new(),
            held_rewrites: None,
            held_reads: None,
            has_slow_syncs: false,
            free_bytes: u64::MAX,
            is_journal_full: false,
            has_no_room: false,
            answers: vec![],
            outputs: vec![],
            tokens: 0,
            revision: 0,
        };
        rig.drain();
        rig
    }

    fn handle(&mut self, input: Input<Echo>) {
        self.shard.handle(self.now, input);
        self.drain();
    }

    fn drain(&mut self) {
        while let Some(output) = self.shard.poll_output() {
            match output {
                Output::Disk(
                    op @ (DiskOp::Write { .. } | DiskOp::Sync { file: FileName::Journal(_), .. }),
                ) => self.slow.push_back(op),
                Output::Disk(op @ DiskOp::Sync { file: FileName::Segment(name), .. })
                    if name.generation > 0 && self.held_rewrites.is_some() =>
                {
                    self.held_rewrites.get_or_insert_default().push(op);
                }
                Output::Disk(op @ DiskOp::Read { .. }) if self.held_reads.is_some() => {
                    self.held_reads.get_or_insert_default().push(op)
                }
                Output::Disk(op @ DiskOp::Sync { .. }) if self.has_slow_syncs => self.slow.push_back(op),
                Output::Disk(op) => {
                    let event = self.do_disk(op);
                    self.shard.handle(self.now, Input::Disk(event));
                }
                Output::Mail { to, mail: ShardMail::Answer { token, answer, .. } } => {
                    assert_eq!(to, OTHER_SHARD);
                    self.answers.push((token.0, answer));
                }
                other => self.outputs.push(other),
            }
        }
    }

    fn do_disk(&mut self, op: DiskOp) -> DiskEvent {
        match op {
            DiskOp::MeasureSpace { op, trial_bytes } => DiskEvent::SpaceMeasured {
                op,
                result: Ok(trial_bytes.map(|_| DiskRoom::reported(self.free_bytes))),
            },
            DiskOp::Write { op, parts, .. } if self.is_journal_full => DiskEvent::Unwritten { op, parts },
            DiskOp::Put { op, .. } if self.has_no_room => {
                DiskEvent::Written { op, result: Err(DiskError::NoSpace) }
            }
            DiskOp::Replace { op, .. } if self.has_no_room => {
                DiskEvent::Done { op, result: Err(DiskError::NoSpace) }
            }
            op => do_disk(&mut self.files, op),
        }
    }

    /// Executes all waiting disk operations, including any that their completions trigger.
    fn run_disk(&mut self) {
        while let Some(op) = self.slow.pop_front() {
            let event = self.do_disk(op);
            self.handle(Input::Disk(event));
        }
    }

    fn holds_a_rewrite(&self) -> bool {
        self.held_rewrites.as_ref().is_some_and(|held| !held.is_empty())
    }

    fn release_rewrites(&mut self) {
        self.slow.extend(self.held_rewrites.take().into_iter().flatten());
        self.run_disk();
    }

    fn after(&mut self, time: Duration) {
        self.now = self.now + time;
        self.handle(Input::Timeout);
    }

    fn assign(&mut self, index: u32, leader: Option<NodeId>, epoch: u32, config: PartitionConfig) {
        self.revision += 1;
        let assignment = Assignment {
            partition: partition(index),
            leader,
            leader_epoch: LeaderEpoch(epoch),
            partition_epoch: PartitionEpoch(epoch),
            replicas: vec![NODE],
            isr: vec![NODE],
            config,
        };
        self.delta(vec![assignment], vec![]);
    }

    fn delta(&mut self, assign: Vec<Assignment>, unassign: Vec<PartitionId>) {
        let revision = Revision(self.revision);
        self.handle(Input::Control(FromControl::Delta { revision, view: (), assign, unassign }));
    }

    fn op(&mut self, index: u32, op: Op) -> u64 {
        self.tokens += 1;
        let token = Token(self.tokens);
        assert!(self.answer(self.tokens).is_none(), "tokens are new");
        let reply_to = ReplyTo { shard: OTHER_SHARD, conn: ConnId(1), token };
        self.handle(Input::Mail(ShardMail::Op { reply_to, partition: partition(index), op }));
        self.tokens
    }

    fn append(&mut self, index: u32, acks: Acks, records: Bytes) -> u64 {
        let deadline = self.now + Duration::from_secs(30);
        self.op(index, Op::Append { acks, deadline, records })
    }

    fn answer(&mut self, token: u64) -> Option<Answer> {
        let at = self.answers.iter().position(|(t, _)| *t == token)?;
        Some(self.answers.remove(at).1)
    }

    fn base(&mut self, token: u64) -> Option<u64> {
        match self.answer(token)? {
            Answer::Appended(result) => Some(result.expect("the append succeeds").base_offset.0),
            other => panic!("an append was answered with {other:?}"),
        }
    }

    fn error(&mut self, token: u64) -> Option<PartitionError> {
        match self.answer(token)? {
            Answer::Appended(Err(error))
            | Answer::Located(Err(error))
            | Answer::EpochEnd(Err(error))
            | Answer::Deleted(Err(error)) => Some(error),
            Answer::Read(Err(error)) => Some(error.error),
            _ => None,
        }
    }

    fn read(&mut self, index: u32, offset: u64, watch_below_bytes: u32) -> (u64, Option<ReadOut>) {
        let token = self.op(index, read(offset, watch_below_bytes));
        match self.answer(token) {
            Some(Answer::Read(Ok(out))) => (token, Some(out)),
            None => (token, None),
            other => panic!("a read was answered with {other:?}"),
        }
    }

    fn applied(&self) -> Vec<u64> {
        let applied = |o: &Output<Echo>| match o {
            Output::Control(ToControl::Applied { revision }) => Some(revision.0),
            _ => None,
        };
        self.outputs.iter().filter_map(applied).collect()
    }
}

/// The shards of these tests have a file system without hard links.
fn do_disk(files: &mut BTreeMap<FileName, Vec<u8>>, op: DiskOp) -> DiskEvent {
    match op {
        DiskOp::Link { op, .. } => DiskEvent::Done { op, result: Err(DiskError::Io(18)) },
        op => crate::log::test_disk::carry_out(files, op),
    }
}

fn read(offset: u64, watch_below_bytes: u32) -> Op {
    Op::Read {
        from_follower: false,
        nearer: Vec::new(),
        current_epoch: None,
        offset: Offset(offset),
        bytes_max: 1 << 20,
        first_batch_whole: true,
        watch_below_bytes,
    }
}

fn replicated() -> PartitionConfig {
    PartitionConfig { durability: Durability::Replicated, ..PartitionConfig::default() }
}

fn batch(value: &str) -> Bytes {
    BatchBuilder::new().record(1000, None, Some(value.as_bytes())).build()
}

fn led(config: PartitionConfig) -> Rig {
    let mut rig = Rig::new();
    rig.run_disk();
    rig.assign(0, Some(NODE), 1, config);
    rig
}

fn bytes_of(out: &ReadOut) -> Vec<u8> {
    out.records.concat()
}

#[test]
fn acks_all_under_fsync_waits_for_the_flush_and_so_do_readers() {
    let mut rig = led(PartitionConfig::default());
    let (watch, out) = rig.read(0, 0, 1);
    assert!(out.expect("answered at once").watching);
    let token = rig.append(0, Acks::All, batch("a"));
    assert!(rig.answer(token).is_none() && rig.answer(watch).is_none(), "nothing is told before the flush");
    assert!(rig.read(0, 0, 0).1.expect("answered").records.is_empty(), "nothing is visible before the flush");
    rig.run_disk();
    assert_eq!(rig.base(token), Some(0));
    assert!(matches!(rig.answer(watch), Some(Answer::Readable)));
    assert_eq!(rig.read(0, 0, 0).1.expect("answered").high_watermark, Offset(1));
}

#[test]
fn acks_leader_is_answered_before_the_flush() {
    let mut rig = led(PartitionConfig::default());
    let token = rig.append(0, Acks::Leader, batch("a"));
    assert_eq!(rig.base(token), Some(0));
}

#[test]
fn appends_that_ask_for_a_pause_are_counted() {
    let mut rig = led(replicated());
    let records = batch(&"a".repeat(400_000));
    loop {
        let token = rig.append(0, Acks::Leader, records.clone());
        let Some(Answer::Appended(Ok(appended))) = rig.answer(token) else {
            panic!("refused before any pause")
        };
        let is_throttled = !appended.throttle.is_zero();
        assert_eq!(rig.shard.replicas.stats.appends_throttled, u64::from(is_throttled));
        if is_throttled {
            break;
        }
    }
}

#[test]
fn replicated_answers_from_memory_and_flushes_within_the_interval() {
    let mut rig = led(replicated());
    let token = rig.append(0, Acks::All, batch("a"));
    assert_eq!(rig.base(token), Some(0));
    assert!(rig.slow.is_empty(), "nothing is written at once");
    assert_eq!(rig.read(0, 0, 0).1.expect("answered").high_watermark, Offset(1));
    rig.after(Duration::from_millis(10));
    assert!(!rig.slow.is_empty(), "the interval has passed");
}

#[test]
fn one_flush_answers_every_partition_of_the_batch() {
    let mut rig = led(PartitionConfig::default());
    rig.assign(1, Some(NODE), 1, PartitionConfig::default());
    let first = rig.append(0, Acks::All, batch("a"));
    let writes = rig.slow.len();
    let others: Vec<u64> = (0..5).map(|i| rig.append(i % 2, Acks::All, batch("b"))).collect();
    assert_eq!(rig.slow.len(), writes, "appends wait while a flush is under way");
    let op = rig.slow.pop_front().expect("one write");
    let event = rig.do_disk(op);
    rig.handle(Input::Disk(event));
    assert_eq!(rig.base(first), Some(0));
    assert_eq!(rig.slow.len(), 1, "one write for all that waited");
    rig.run_disk();
    assert!(others.into_iter().all(|token| rig.base(token).is_some()));
}

#[test]
fn records_survive_a_restart_with_offsets_and_epochs() {
    let mut rig = led(PartitionConfig::default());
    rig.append(0, Acks::All, batch("a"));
    rig.run_disk();
    rig.assign(0, Some(NODE), 2, PartitionConfig::default());
    rig.append(0, Acks::All, batch("b"));
    rig.run_disk();
    let before = bytes_of(&rig.read(0, 0, 0).1.expect("answered"));
    let mut rig = Rig::over(rig.files, u64::MAX);
    rig.run_disk();
    rig.assign(0, Some(NODE), 3, PartitionConfig::default());
    let out = rig.read(0, 0, 0).1.expect("answered");
    assert_eq!((out.high_watermark, bytes_of(&out)), (Offset(2), before));
    let token = rig.op(0, Op::EpochEnd { current_epoch: None, epoch: LeaderEpoch(1) });
    let Some(Answer::EpochEnd(Ok(Some(end)))) = rig.answer(token) else { panic!("epoch 1 is known") };
    assert_eq!((end.epoch, end.end), (LeaderEpoch(1), Offset(1)));
}

#[test]
fn what_left_memory_is_read_from_its_segment() {
    let mut rig = Rig::over(BTreeMap::new(), 0);
    rig.run_disk();
    rig.assign(0, Some(NODE), 1, PartitionConfig::default());
    for i in 0..20 {
        rig.append(0, Acks::All, batch(&format!("value {i}")));
        rig.run_disk();
    }
    let out = rig.read(0, 7, 0).1.expect("the disk answers at once here");
    assert_eq!(out.records.len(), 13);
    assert!(bytes_of(&out).windows(7).any(|w| w == b"value 7"));
    let token = rig.op(0, Op::Locate { current_epoch: None, at: Locate::Timestamp(1000) });
    let Some(Answer::Located(Ok(Some(located)))) = rig.answer(token) else { panic!("found") };
    assert_eq!((located.offset, located.timestamp_ms), (Offset(0), Some(1000)));
}

#[test]
fn largest_timestamp_is_that_of_the_records_that_are_left() {
    for tail_bytes_max in [0, u64::MAX] {
        let mut rig = Rig::over(BTreeMap::new(), tail_bytes_max);
        rig.run_disk();
        rig.assign(0, Some(NODE), 1, PartitionConfig::default());
        let largest = |rig: &mut Rig| {
            let token = rig.op(0, Op::Locate { current_epoch: None, at: Locate::LargestTimestamp });
            match rig.answer(token) {
                Some(Answer::Located(Ok(found))) => found.map(|f| (f.offset.0, f.timestamp_ms)),
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(largest(&mut rig), None);
        for timestamp_ms in [i64::MAX, 10, 1_700_000_000_000, 30, 1_700_000_000_000, 20] {
            rig.append(0, Acks::All, BatchBuilder::new().record(timestamp_ms, None, None).build());
            rig.run_disk();
        }
        // This record is not committed, so it does not count.
        rig.append(0, Acks::All, BatchBuilder::new().record(i64::MAX - 1, None, None).build());
        for (start, expected) in
            [(0, (0, i64::MAX)), (1, (2, 1_700_000_000_000)), (3, (4, 1_700_000_000_000)), (5, (5, 20))]
        {
            let deadline = rig.now + Duration::from_secs(1);
            rig.op(0, Op::DeleteRecords { before: Some(Offset(start)), deadline });
            let (offset, timestamp_ms) = expected;
            assert_eq!(largest(&mut rig), Some((offset, Some(timestamp_ms))), "{start} {tail_bytes_max}");
        }
        rig.run_disk();
        assert_eq!(largest(&mut rig), Some((6, Some(i64::MAX - 1))), "now it is");
    }
}

#[test]
fn a_damaged_batch_on_disk_is_refused_and_not_served() {
    let mut rig = Rig::over(BTreeMap::new(), 0);
    rig.run_disk();
    rig.assign(0, Some(NODE), 1, PartitionConfig::default());
    rig.append(0, Acks::All, batch("precious"));
    rig.run_disk();
    for data in rig.files.values_mut() {
        if let Some(at) = data.windows(8).position(|w| w == b"precious") {
            data[at] ^= 1;
        }
    }
    let token = rig.op(0, read(0, 0));
    assert_eq!(rig.error(token), Some(PartitionError::StorageFailed));
}

#[test]
fn a_deposed_leader_refuses_who_waits_and_wakes_who_watches() {
    let mut rig = led(PartitionConfig::default());
    let (watch, _) = rig.read(0, 0, 1);
    let token = rig.append(0, Acks::All, batch("a"));
    rig.assign(0, Some(NodeId(2)), 2, PartitionConfig::default());
    assert_eq!(rig.error(token), Some(PartitionError::NotLeader));
    assert!(matches!(rig.answer(watch), Some(Answer::Readable)));
    let token = rig.op(0, read(0, 0));
    assert_eq!(rig.error(token), Some(PartitionError::NotLeader));
}

#[test]
fn an_ack_is_bound_to_the_epoch_of_its_append() {
    let mut rig = led(PartitionConfig::default());
    let token = rig.append(0, Acks::All, batch("a"));
    rig.assign(0, Some(NODE), 2, PartitionConfig::default());
    assert_eq!(rig.error(token), Some(PartitionError::NotLeader));
}

#[test]
fn epochs_of_requests_are_fenced_both_ways() {
    let mut rig = led(PartitionConfig::default());
    rig.assign(0, Some(NODE), 5, PartitionConfig::default());
    for (asked, error) in [(4, PartitionError::FencedLeaderEpoch), (6, PartitionError::UnknownLeaderEpoch)] {
        let token = rig.op(0, Op::Locate { current_epoch: Some(LeaderEpoch(asked)), at: Locate::Latest });
        assert_eq!(rig.error(token), Some(error));
    }
}

#[test]
fn a_stale_delta_or_assignment_changes_nothing() {
    let mut rig = led(PartitionConfig::default());
    rig.assign(0, Some(NODE), 5, PartitionConfig::default());
    rig.revision = 1;
    rig.delta(vec![], vec![partition(0)]);
    assert_eq!(rig.applied(), [1, 2], "an old revision is dropped without a word");
    rig.assign(0, None, 6, PartitionConfig::default());
    rig.revision = 10;
    rig.assign(0, Some(NODE), 4, PartitionConfig::default());
    let token = rig.op(0, read(0, 0));
    assert_eq!(rig.error(token), None, "a lower partition epoch is refused");
}

#[test]
fn a_produce_that_the_disk_keeps_waiting_times_out() {
    let mut rig = led(PartitionConfig::default());
    let token = rig.append(0, Acks::All, batch("a"));
    rig.after(Duration::from_secs(29));
    assert!(rig.answer(token).is_none());
    rig.after(Duration::from_secs(1));
    assert_eq!(rig.error(token), Some(PartitionError::TimedOut));
}

#[test]
fn offsets_outside_the_log_are_refused_with_its_ends() {
    let mut rig = led(PartitionConfig::default());
    rig.append(0, Acks::All, batch("a"));
    rig.run_disk();
    let token = rig.op(0, read(2, 0));
    let Some(Answer::Read(Err(error))) = rig.answer(token) else { panic!("refused") };
    assert_eq!(error.error, PartitionError::OffsetOutOfRange);
    assert_eq!(error.ends.map(|e| e.high_watermark), Some(Offset(1)));
}

#[test]
fn an_operation_on_a_partition_of_another_shard_is_refused() {
    let mut rig = led(PartitionConfig::default());
    let token = rig.append(3, Acks::All, batch("a"));
    assert_eq!(rig.error(token), Some(PartitionError::NotOwned));
}

#[test]
fn a_failed_flush_ends_the_shard_and_acks_nothing() {
    let mut rig = led(PartitionConfig::default());
    let token = rig.append(0, Acks::All, batch("a"));
    let Some(DiskOp::Write { op, .. }) = rig.slow.pop_front() else { panic!("a write") };
    rig.handle(Input::Disk(DiskEvent::Written { op, result: Err(DiskError::Io(5)) }));
    assert!(rig.answer(token).is_none());
    assert!(rig.outputs.iter().any(|o| matches!(o, Output::Fatal(FatalReason::FlushFailed { .. }))));
}

#[test]
fn a_client_that_does_not_read_is_not_read_from() {
    let mut rig = led(PartitionConfig::default());
    let conn = ConnId(1);
    let peer = SocketAddr::from(([127, 0, 0, 1], 1));
    rig.handle(Input::Client(ClientInput::Opened { conn, peer }));
    for _ in 0..3 {
        rig.handle(Input::Client(ClientInput::Frame { conn, frame: Bytes::from(vec![1; 60]) }));
    }
    let sent = |rig: &Rig| rig.outputs.iter().filter(|o| matches!(o, Output::Send { .. })).count();
    assert_eq!(sent(&rig), 2, "120 bytes are out, the bound is 100");
    assert!(matches!(rig.outputs.last(), Some(Output::Receive { on: false, .. })));
    rig.handle(Input::Client(ClientInput::Sent { conn, bytes: 120 }));
    assert_eq!(sent(&rig), 3, "the frame that waited is worked on");
    assert!(matches!(rig.outputs.last(), Some(Output::Receive { on: true, .. })));
}

#[test]
fn clients_share_the_memory_of_answers_and_none_waits_for_one_that_does_not_read() {
    let mut rig = led(PartitionConfig::default());
    let memory = ShardMemory { answers_bytes_max: 100, ..ShardMemory::default() };
    rig = Rig { shard: rig.shard.within(memory), ..rig };
    let peer = SocketAddr::from(([127, 0, 0, 1], 1));
    let sent = |rig: &Rig, to| {
        rig.outputs.iter().filter(|o| matches!(o, Output::Send { conn, .. } if *conn == to)).count()
    };
    let (silent, reader) = (ConnId(1), ConnId(2));
    for conn in [silent, reader] {
        rig.handle(Input::Client(ClientInput::Opened { conn, peer }));
        rig.handle(Input::Client(ClientInput::Frame { conn, frame: Bytes::from(vec![1; 60]) }));
    }
    assert_eq!((sent(&rig, silent), sent(&rig, reader)), (1, 1));
    rig.handle(Input::Client(ClientInput::Frame { conn: reader, frame: Bytes::from(vec![1; 60]) }));
    assert_eq!(sent(&rig, reader), 1, "120 bytes are out, the bound is 100 for both");
    rig.handle(Input::Client(ClientInput::Sent { conn: reader, bytes: 60 }));
    assert_eq!(sent(&rig, reader), 2);
    rig.handle(Input::Client(ClientInput::Closed { conn: silent, reason: CloseReason::Peer }));
    rig.handle(Input::Client(ClientInput::Frame { conn: reader, frame: Bytes::from(vec![1; 30]) }));
    assert_eq!(sent(&rig, reader), 3, "what the other had not taken is free again");
}

/// Connects a client, which then sends one frame.
fn client(rig: &mut Rig, conn: u64) {
    let conn = ConnId(conn);
    let peer = SocketAddr::from(([127, 0, 0, 1], 1));
    rig.handle(Input::Client(ClientInput::Opened { conn, peer }));
    rig.handle(Input::Client(ClientInput::Frame { conn, frame: Bytes::from_static(b"x") }));
}

#[test]
fn frames_wait_until_the_node_is_ready() {
    let mut rig = Rig::new();
    rig.run_disk();
    let answered = |rig: &Rig| rig.outputs.iter().any(|o| matches!(o, Output::Send { .. }));
    client(&mut rig, 1);
    assert!(!answered(&rig), "there is no view");
    rig.shard.front.is_ready = false;
    rig.assign(0, Some(NODE), 1, PartitionConfig::default());
    assert!(!answered(&rig), "the first view is not good enough");
    rig.shard.front.is_ready = true;
    rig.assign(1, Some(NODE), 1, PartitionConfig::default());
    assert!(answered(&rig));
}

#[test]
fn clients_that_wait_too_long_for_the_node_are_let_go() {
    let mut rig = Rig::new();
    rig.run_disk();
    client(&mut rig, 1);
    rig.after(Duration::from_secs(4));
    client(&mut rig, 2);
    let closed = |rig: &Rig| {
        let conn = |o: &Output<Echo>| match o {
            Output::Close { conn, reason: CloseReason::Idle, .. } => Some(conn.0),
            _ => None,
        };
        rig.outputs.iter().filter_map(conn).collect::<Vec<_>>()
    };
    assert!(closed(&rig).is_empty());
    rig.after(Duration::from_secs(1));
    assert_eq!(closed(&rig), [1]);
    rig.assign(0, Some(NODE), 1, PartitionConfig::default());
    rig.after(Duration::from_secs(60));
    assert_eq!(closed(&rig), [1], "who was served in time stays");
}

#[test]
fn a_stop_flushes_answers_and_closes_before_it_is_confirmed() {
    let mut rig = led(replicated());
    let conn = ConnId(1);
    let peer = SocketAddr::from(([127, 0, 0, 1], 1));
    rig.handle(Input::Client(ClientInput::Opened { conn, peer }));
    let token = rig.append(0, Acks::All, batch("a"));
    assert_eq!(rig.base(token), Some(0));
    rig.handle(Input::Control(FromControl::Stop { deadline: Duration::from_secs(5) }));
    let stopped = |rig: &Rig| rig.outputs.iter().any(|o| matches!(o, Output::Control(ToControl::Stopped)));
    assert!(!stopped(&rig), "the record is not on disk yet");
    rig.run_disk();
    assert!(rig.outputs.iter().any(|o| matches!(o, Output::Close { flush: true, .. })));
    assert!(!stopped(&rig), "the connection is open");
    rig.handle(Input::Client(ClientInput::Closed { conn, reason: CloseReason::Stopping }));
    assert!(stopped(&rig));
    let mut rig = Rig::over(rig.files, u64::MAX);
    rig.run_disk();
    rig.assign(0, Some(NODE), 2, replicated());
    assert_eq!(rig.read(0, 0, 0).1.expect("answered").high_watermark, Offset(1));
}

#[test]
fn what_is_taken_away_while_the_shard_stops_is_whole_in_its_next_life() {
    let mut rig = led(PartitionConfig::default());
    rig.append(0, Acks::All, batch("a"));
    rig.run_disk();
    rig.handle(Input::Control(FromControl::Stop { deadline: Duration::from_secs(5) }));
    rig.revision += 1;
    rig.delta(vec![], vec![partition(0)]);
    rig.run_disk();
    assert!(rig.outputs.iter().any(|o| matches!(o, Output::Control(ToControl::Stopped))));
    let mut rig = Rig::over(rig.files, u64::MAX);
    rig.run_disk();
    rig.assign(0, Some(NODE), 2, PartitionConfig::default());
    assert_eq!(rig.read(0, 0, 0).1.expect("answered").high_watermark, Offset(1));
    let token = rig.op(0, Op::EpochEnd { current_epoch: None, epoch: LeaderEpoch(1) });
    let Some(Answer::EpochEnd(Ok(Some(end)))) = rig.answer(token) else { panic!("epoch 1 is known") };
    assert_eq!((end.epoch, end.end), (LeaderEpoch(1), Offset(1)));
}

#[test]
fn a_removed_partition_answers_who_waited_and_its_name_can_be_used_again() {
    let mut rig = led(PartitionConfig::default());
    let token = rig.append(0, Acks::All, batch("a"));
    rig.revision += 1;
    rig.delta(vec![], vec![partition(0)]);
    assert_eq!(rig.error(token), Some(PartitionError::NotLeader));
    rig.run_disk();
    rig.assign(1, Some(NODE), 1, PartitionConfig::default());
    let token = rig.append(1, Acks::All, batch("b"));
    rig.run_disk();
    assert_eq!(rig.base(token), Some(0));
}
