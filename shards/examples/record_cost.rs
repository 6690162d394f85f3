//! Replicates records among three pure shards, without sockets, disks or clocks, so that counts repeat exactly.
//!
//! ```sh
//! valgrind --tool=callgrind --toggle-collect='*counted_turn*' record_cost IN_FLIGHT PARTITIONS BYTES memory|fsync
//! ```
//!
//! That counts the instructions of the shards for 1,000 records. With 0 in flight, it counts 1,000 empty turns.

mod no_front;

use std::hint::black_box;
use std::time::Duration;

use bytes::Bytes;
use highwater_shards::batch::BatchBuilder;
use highwater_shards::ids::{
    ConnId, LeaderEpoch, NodeId, PartitionEpoch, PartitionId, PartitionIndex, RegistrationEpoch, Revision,
    ShardId, TopicId,
};
use highwater_shards::log::disk::{DiskEvent, DiskOp};
use highwater_shards::log::journal::JournalConfig;
use highwater_shards::log::storage::StorageConfig;
use highwater_shards::log::storage::space::DiskSpace;
use highwater_shards::log::test_disk::{self, Files};
use highwater_shards::mail::{
    Acks, Answer, Assignment, Durability, FromControl, Op, PartitionConfig, PeerNode, ReplyTo, ShardMail,
    ToControl, Token,
};
use highwater_shards::repair::{PeerCapabilities, ShardCommand};
use highwater_shards::shard::{
    Fairness, Input, Machine, Output, PeerInput, ReplicationConfig, Shard, ShardConfig,
};
use highwater_shards::spares;
use highwater_shards::time::Instant;
use no_front::NoFront;

const RECORDS: u64 = 1_000;
/// The first node leads all partitions.
const NODES: [NodeId; 3] = [NodeId(0), NodeId(1), NodeId(2)];
const SHARD: ShardId = ShardId(0);
const EPOCH: RegistrationEpoch = RegistrationEpoch(1);
const TURN_TIME: Duration = Duration::from_micros(40);
const WALL_MS: i64 = 1_700_000_000_000;

/// Runs one turn of a shard, and measures it.
type Meter<'a> = &'a mut dyn FnMut(&mut dyn FnMut());

#[derive(Clone, Copy, Debug)]
struct Load {
    in_flight: u64,
    partitions: u32,
    value_bytes: usize,
    durability: Durability,
}

struct Node {
    shard: Shard<NoFront>,
    inputs: Vec<Input<NoFront>>,
    /// The reports of sends, which are no reason for a turn.
    sent: Vec<Input<NoFront>>,
}

struct Cluster {
    load: Load,
    nodes: [Node; 3],
    now: Instant,
    outputs: Vec<Output<NoFront>>,
    batch: Bytes,
    appended: u64,
    acknowledged: u64,
}

impl Node {
    fn new(node: NodeId) -> Self {
        let config = ShardConfig {
            node,
            shard: SHARD,
            storage: StorageConfig::new(JournalConfig::new(SHARD, 1)),
            unsent_bytes_max: 1 << 20,
            in_flight_max: 64,
            remote_ops_max: 64,
            replication: ReplicationConfig::default(),
        };
        let mut fairness = Fairness::default();
        fairness.paces_backlog = true;
        let mut shard = Shard::new(config, NoFront)
            .with_space(&DiskSpace::new(1, 64 << 20, None, None))
            .with_repair(Some(Duration::from_secs(7 * 24 * 3600)))
            .with_fairness(fairness);
        shard.set_wall_clock(Instant::ZERO, WALL_MS);
        Self { shard, inputs: vec![Input::Timeout], sent: Vec::new() }
    }

    /// Calls the shard as a driver does.
    fn turn(&mut self, now: Instant, outputs: &mut Vec<Output<NoFront>>) {
        for input in self.sent.drain(..).chain(self.inputs.drain(..)) {
            self.shard.handle(now, input);
        }
        if self.shard.poll_timeout().is_some_and(|due| due <= now) {
            self.shard.handle(now, Input::Timeout);
        }
        while let Some(output) = self.shard.poll_output() {
            outputs.push(output);
        }
        black_box(self.shard.poll_timeout());
    }
}

fn partition(index: u32) -> PartitionId {
    PartitionId { topic: TopicId(1), index: PartitionIndex(index) }
}

/// A disk that keeps nothing, since nothing is read back.
fn complete(op: DiskOp) -> DiskEvent {
    let result = Ok(());
    match op {
        DiskOp::Write { op, parts, .. } => {
            spares::keep_list(parts);
            DiskEvent::Written { op, result }
        }
        DiskOp::Put { op, .. } => DiskEvent::Written { op, result },
        DiskOp::Sync { op, .. } => DiskEvent::Synced { op, result },
        DiskOp::Link { op, .. } | DiskOp::Return { op, .. } => DiskEvent::Done { op, result },
        DiskOp::Prepare { op, .. } | DiskOp::Allocate { op, .. } | DiskOp::Recycle { op, .. } => {
            DiskEvent::Prepared { op, result }
        }
        op => test_disk::carry_out(&mut Files::<Vec<u8>>::new(), op),
    }
}

impl Cluster {
    /// Returns a cluster whose buffers have grown to what `load` needs.
    fn warmed_up(load: Load) -> Self {
        let mut cluster = Self {
            load,
            nodes: NODES.map(Node::new),
            now: Instant::ZERO,
            outputs: Vec::with_capacity(1024),
            batch: BatchBuilder::new().record(WALL_MS, None, Some(&vec![7; load.value_bytes])).build(),
            appended: 0,
            acknowledged: 0,
        };
        let unmetered: Meter<'_> = &mut |turn| turn();
        while cluster.step(unmetered) {}
        let assignment = |index| Assignment {
            partition: partition(index),
            leader: Some(NODES[0]),
            leader_epoch: LeaderEpoch(0),
            partition_epoch: PartitionEpoch(1),
            replicas: NODES.into(),
            isr: NODES.into(),
            config: PartitionConfig { durability: load.durability, isr_min: 2, ..PartitionConfig::default() },
        };
        for node in &mut cluster.nodes {
            let peers = NODES.map(|node| {
                let mut peer = PeerCapabilities::new(node);
                (peer.repairs, peer.reports_stalls) = (true, true);
                peer
            });
            let assign = (0..load.partitions).map(assignment).collect();
            let messages = [
                FromControl::Nodes(NODES.map(|node| PeerNode { node, epoch: EPOCH, eligible: true }).into()),
                FromControl::Repair(ShardCommand::Peers(peers.into())),
                FromControl::Delta { revision: Revision(1), view: (), assign, unassign: Vec::new() },
            ];
            node.inputs.extend(messages.map(Input::Control));
        }
        while cluster.step(unmetered) {}
        cluster.replicate(500, unmetered);
        cluster
    }

    fn replicate(&mut self, records: u64, meter: Meter<'_>) {
        let (end, deadline) = (self.appended + records, self.now + Duration::from_secs(30));
        while self.acknowledged < end {
            assert!(self.now < deadline, "records are not acknowledged");
            while self.appended < end.min(self.acknowledged + self.load.in_flight.max(1)) {
                self.nodes[0].inputs.push(Input::Mail(ShardMail::Op {
                    reply_to: ReplyTo { shard: ShardId(1), conn: ConnId(1), token: Token(self.appended) },
                    partition: partition((self.appended % u64::from(self.load.partitions)) as u32),
                    op: Op::Append { acks: Acks::All, deadline, records: self.batch.clone() },
                }));
                self.appended += 1;
            }
            self.step(meter);
        }
    }

    /// Gives a turn to each node that has an input or a deadline. Returns whether there was one.
    fn step(&mut self, meter: Meter<'_>) -> bool {
        let (mut outputs, mut has_turned) = (std::mem::take(&mut self.outputs), false);
        for at in 0..NODES.len() {
            self.now = self.now + TURN_TIME;
            let (node, now) = (&mut self.nodes[at], self.now);
            if !node.inputs.is_empty() || node.shard.poll_timeout().is_some_and(|due| due <= now) {
                meter(&mut || node.turn(now, &mut outputs));
                outputs.drain(..).for_each(|output| self.carry_out(at, output));
                has_turned = true;
            }
        }
        self.outputs = outputs;
        has_turned
    }

    /// A connection has the number of its follower.
    fn carry_out(&mut self, at: usize, output: Output<NoFront>) {
        match output {
            Output::Disk(op) => self.nodes[at].inputs.push(Input::Disk(complete(op))),
            Output::Send { conn, parts } => {
                let bytes = Bytes::from(parts.concat());
                spares::keep_list(parts);
                self.nodes[at].sent.push(Input::Peer(PeerInput::Sent { conn, bytes: bytes.len() }));
                let to = if at == 0 { conn.0 as usize } else { 0 };
                self.nodes[to].inputs.push(Input::Peer(PeerInput::Frame { conn, frame: bytes.slice(4..) }));
            }
            Output::Control(ToControl::Dial { .. }) => {
                for (end, other) in [(at, 0), (0, at)] {
                    self.nodes[end].inputs.push(Input::Peer(PeerInput::Opened {
                        conn: ConnId(at as u64),
                        node: NODES[other],
                        remote_shard: SHARD,
                        epoch: EPOCH,
                        dialed: end == at,
                    }));
                }
            }
            Output::Control(ToControl::Recovered { .. } | ToControl::Applied { .. }) => {}
            Output::Mail { mail: ShardMail::Answer { answer, .. }, .. } => {
                assert!(matches!(answer, Answer::Appended(Ok(_))), "{answer:?}");
                self.acknowledged += 1;
            }
            _ => panic!("a healthy cluster has no other output"),
        }
    }
}

#[inline(never)]
fn counted_turn(turn: &mut dyn FnMut()) {
    turn();
    // A tail call would leave the function before the turn begins.
    black_box(());
}

fn parse(arguments: &[String]) -> Option<Load> {
    let [in_flight, partitions, value_bytes, durability] = arguments else { return None };
    Some(Load {
        in_flight: in_flight.parse().ok()?,
        partitions: partitions.parse().ok().filter(|&count| count > 0)?,
        value_bytes: value_bytes.parse().ok()?,
        durability: match durability.as_str() {
            "memory" => Durability::Replicated,
            "fsync" => Durability::Fsync,
            _ => return None,
        },
    })
}

fn main() {
    let Some(load) = parse(&std::env::args().skip(1).collect::<Vec<_>>()) else {
        eprintln!("usage: record_cost IN_FLIGHT PARTITIONS BYTES memory|fsync");
        std::process::exit(2);
    };
    let mut cluster = Cluster::warmed_up(load);
    if load.in_flight > 0 {
        return cluster.replicate(RECORDS, &mut counted_turn);
    }
    while cluster.step(&mut |turn| turn()) {}
    let Cluster { nodes: [leader, ..], now, outputs, .. } = &mut cluster;
    (0..RECORDS).for_each(|_| counted_turn(&mut || leader.turn(*now, outputs)));
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the allocations of all three shards for a usual round of `load.in_flight` records. Some rounds have more,
    /// since they write segments, start a journal block, or double a queue.
    fn allocations_of_a_round(load: Load) -> u64 {
        let mut cluster = Cluster::warmed_up(load);
        let mut rounds = [0; 41].map(|mut count| {
            cluster.replicate(load.in_flight, &mut |turn| {
                count += allocation_counter::measure(turn).count_total
            });
            count
        });
        rounds.sort_unstable();
        rounds[rounds.len() / 2]
    }

    /// Large rounds still allocate, since the thread keeps no long list of parts.
    #[test]
    fn a_lone_record_allocates_nothing_and_many_allocate_little() {
        for (in_flight, partitions, durability, count_max) in [
            (1, 1, Durability::Replicated, 0),
            (1, 1, Durability::Fsync, 0),
            (64, 1, Durability::Replicated, 12),
            (64, 1, Durability::Fsync, 30),
            (64, 64, Durability::Replicated, 20),
            (64, 64, Durability::Fsync, 41),
        ] {
            let load = Load { in_flight, partitions, value_bytes: 100, durability };
            let count = allocations_of_a_round(load);
            assert!(count <= count_max, "{count} allocations for a round of {load:?}");
        }
    }
}
