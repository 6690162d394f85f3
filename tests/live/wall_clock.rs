//! Tests that a running shard adapts when the wall clock is corrected.
//!
//! A test must not set the host's clock. libfaketime does not help either, because a node reads the clock without libc.
//! So this test runs a real shard on its real I/O driver, with a wrapper around the shard. The wrapper skews every
//! wall-clock reading that the driver passes to the shard.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::front::{Cx, Front};
use highwater_shards::ids::{
    LeaderEpoch, NodeId, PartitionEpoch, PartitionId, PartitionIndex, Revision, ShardId, TopicId,
};
use highwater_shards::log::journal::JournalConfig;
use highwater_shards::log::storage::StorageConfig;
use highwater_shards::mail::{Acks, Answer, Assignment, FromControl, Locate, Op, PartitionConfig, Token};
use highwater_shards::reactor::boot::{OPEN_FILES_MAX, ShardSetup, start};
use highwater_shards::reactor::clock;
use highwater_shards::reactor::outside::Answers;
use highwater_shards::reactor::uring::{KernelUse, LinkConfig, Spin};
use highwater_shards::shard::{Input, Machine, Output, ReplicationConfig, Shard, ShardConfig};
use highwater_shards::time::Instant;

use crate::node::{Home, PATIENCE, wait_for};
use crate::records::{Producer, batch};

const DAY_MS: i64 = 24 * 60 * 60 * 1000;
const NODE: NodeId = NodeId(1);
const PARTITION: PartitionId = PartitionId { topic: TopicId(7), index: PartitionIndex(0) };

/// How far the shard's wall clock is behind.
static BEHIND_MS: AtomicI64 = AtomicI64::new(30 * DAY_MS);

struct Skewed(Shard<NoClients>);

impl Machine for Skewed {
    type Front = NoClients;

    fn set_wall_clock(&mut self, now: Instant, wall_ms: i64) {
        self.0.set_wall_clock(now, wall_ms - BEHIND_MS.load(Ordering::Relaxed));
    }

    fn handle(&mut self, now: Instant, input: Input<NoClients>) {
        self.0.handle(now, input);
    }

    fn poll_output(&mut self) -> Option<Output<NoClients>> {
        self.0.poll_output()
    }

    fn poll_timeout(&self) -> Option<Instant> {
        self.0.poll_timeout()
    }
}

struct NoClients;

impl Front for NoClients {
    type Session = ();
    type View = ();
    type Request = ();
    type Reply = ();

    fn open(&mut self, _: &mut Cx<'_, Self>, _: SocketAddr) {}
    fn on_frame(&mut self, _: &mut Cx<'_, Self>, (): &mut (), _: Bytes) {}
    fn on_answer(&mut self, _: &mut Cx<'_, Self>, (): &mut (), _: Token, _: Answer) {}
    fn on_reply(&mut self, _: &mut Cx<'_, Self>, (): &mut (), _: Token, (): ()) {}
    fn on_timeout(&mut self, _: &mut Cx<'_, Self>, (): &mut (), _: Token) {}
    fn on_closed(&mut self, _: &mut Cx<'_, Self>, (): &mut ()) {}
    fn in_flight(&self, (): &()) -> usize {
        0
    }
}

struct Inbox(mpsc::Sender<Answer>);

impl Answers for Inbox {
    fn on_answer(&self, _: Token, answer: Answer) {
        self.0.send(answer).unwrap();
    }

    fn on_end(&self) {}
}

fn setup(home: &Home) -> ShardSetup<Skewed> {
    let shard = ShardId(0);
    let config = ShardConfig {
        node: NODE,
        shard,
        storage: StorageConfig::new(JournalConfig::new(shard, 7)),
        unsent_bytes_max: 1 << 20,
        in_flight_max: 16,
        remote_ops_max: 16,
        replication: ReplicationConfig::default(),
    };
    ShardSetup {
        shard,
        core: None,
        journal_dir: home.root.join("journal"),
        partitions_dir: home.root.join("partitions"),
        open_files_max: OPEN_FILES_MAX,
        listen: Vec::new(),
        link: LinkConfig::default(),
        spin: Spin::Auto,
        kernel_use: KernelUse::default(),
        make: Box::new(move || Skewed(Shard::new(config, NoClients))),
    }
}

#[test]
fn records_expire_once_a_clock_that_was_behind_is_corrected() {
    let home = Home::new("wall-clock");
    let shards = start(vec![setup(&home)]).unwrap();
    let tell = |message| shards.links[0].send(message).unwrap_or_else(|e| panic!("{e}"));
    let assign = vec![Assignment {
        partition: PARTITION,
        leader: Some(NODE),
        leader_epoch: LeaderEpoch(1),
        partition_epoch: PartitionEpoch(1),
        replicas: vec![NODE],
        isr: vec![NODE],
        config: PartitionConfig::default(),
    }];
    tell(FromControl::Delta { revision: Revision(1), view: (), assign, unassign: Vec::new() });
    let (inbox, answers) = mpsc::channel();
    let visitor = shards.gates[0].enter(Arc::new(Inbox(inbox)));
    let ask = |op| {
        visitor.submit(Token(0), PARTITION, op);
        answers.recv_timeout(PATIENCE).unwrap()
    };
    let log_start = || match ask(Op::Locate { current_epoch: None, at: Locate::Earliest }) {
        Answer::Located(Ok(Some(found))) => Some(found.offset.0),
        _ => None,
    };
    wait_for("the shard to lead", log_start);
    // The record is new by the wrong clock, and older than the retention of 7 days by the right one.
    let records = batch(clock::wall_ms() - 30 * DAY_MS, Producer::NOBODY, &[(None, Some(b"value"))]);
    wait_for("the journal to take the record", || {
        let append = Op::Append {
            acks: Acks::All,
            deadline: clock::now() + PATIENCE,
            records: records.clone().into(),
        };
        matches!(ask(append), Answer::Appended(Ok(_))).then_some(())
    });
    assert_eq!(log_start(), Some(0));
    BEHIND_MS.store(0, Ordering::Relaxed);
    wait_for("the record to expire", || log_start().filter(|start| *start == 1));
    tell(FromControl::Stop { deadline: Duration::ZERO });
    shards.join();
}
