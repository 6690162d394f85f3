//! The configuration of one simulation run: sizes, speeds, times and faults.
//!
//! The configuration is generated from a random seed.
//! [`Config::with`] does this for a single-node run, and [`crate::cluster::config`] does it for a cluster run.

use std::ops::Range;
use std::time::Duration;

use highwater_shards::ids::PartitionId;
use highwater_shards::mail::Durability;

use crate::disk::{CrashKind, DiskCaps, DiskConfig};
pub use crate::features::{AppFeatures, Features};
use crate::rng::Rng;
use crate::world::SimFault;

/// Maximum pause that a shard inserts between two large disk reads to give writes priority.
///
/// Kept far below a fetch's maximum wait, so that a missed wakeup stands out as a late fetch response.
pub const READ_PAUSE_MAX: Duration = Duration::from_micros(200);
/// Maximum number of requests that a consumer has open.
pub const PIPELINE_MAX: u32 = 3;

/// Everything that shapes a run besides the code under test.
#[derive(Clone, Debug)]
pub struct Config {
    pub seed: u64,
    pub nodes: usize,
    /// Number of shards of each node.
    pub shards: Vec<u16>,
    /// The topics at the start of the run.
    pub topics: Vec<SimTopic>,
    pub producers: u32,
    pub consumers: u32,
    /// Maximum number of batches per producer. Producers also stop making batches when the run's fault phase ends.
    pub batches: u32,
    /// Maximum pause between two requests of a producer within a burst. Pauses between bursts can be longer.
    pub producer_rests: Duration,
    pub consumer_rests: Duration,
    /// Share of producers that are not idempotent, in thousandths. They send each batch only once.
    pub plain_producers: u32,
    /// Minimum time without faults at the beginning.
    pub fault_free_start: Duration,
    /// How long the faults last, in virtual time.
    pub duration: Duration,
    /// Time between two faults.
    pub fault_every: Range<Duration>,
    /// Range for the duration of a fault, such as a suspended node, a network partition or a disk fault.
    /// A stall of a single shard lasts a quarter as long.
    pub fault_lasts: Range<Duration>,
    /// Three ranges for a node's downtime. Each outage picks one of the ranges with equal probability.
    pub down: [Range<Duration>; 3],
    /// Interval at which a random node hands over all its leaderships; `None` for runs in which this does not happen.
    pub relieve_every: Option<Range<Duration>>,
    /// Interval at which a replica is asked to move to another shard of its node.
    pub handoff_every: Option<Range<Duration>>,
    /// Whether faults are injected in bursts of three to five different kinds, instead of one at a time.
    pub storm: bool,
    pub disk: DiskConfig,
    /// The caps of each node's disk. Only clusters have them, since a single node's checkers bound the time of a flush.
    pub disk_caps: Option<DiskCaps>,
    /// Factor by which the operations of a slow disk take longer.
    pub slow_factor: u32,
    /// Latency of messages between two shards of a node, and between its control core and its shards.
    pub mail: Range<Duration>,
    /// Latency between nodes, and between clients and nodes, one way.
    pub net: Range<Duration>,
    /// Latency of the connections between shards of different nodes, one way.
    pub streams: Range<Duration>,
    /// Time from the arrival of an input at a shard until the shard's loop handles it.
    pub wake: Range<Duration>,
    /// Bytes that the kernels buffer for one direction of a connection.
    pub socket_bytes: usize,
    /// Range for the timeout after which a node gives up on a connection to an unreachable node.
    pub silence: Range<Duration>,
    /// Time after which the controller fences a node that it has not heard from.
    pub session: Duration,
    pub lag_max: Duration,
    /// Range for how long clients cache the partition leaders before refreshing them.
    pub view_lasts: Range<Duration>,
    /// Size of a journal file.
    pub file_bytes: u64,
    /// Largest batch that a topic accepts, in bytes.
    pub batch_bytes_max: u32,
    /// Flush interval of topics with `Durability::Replicated`.
    pub flush_interval: Duration,
    /// Maximum length of a record's value, in bytes. About 1% of the batches use a larger limit.
    pub value_max: u32,
    pub batch_records_max: u32,
    /// Whether the run has consumer groups. If so, the last entry of `topics` is the consumer offsets topic.
    pub groups: bool,
    /// Whether the run has transactions. If so, the last three entries of `topics` are the topics for transactional
    /// records, transaction state and consumer offsets.
    pub transactions: bool,
    /// Whether some producers abort without a new epoch, and use the sequence numbers of the aborted batch again.
    pub careless_aborts: bool,
    /// Whether the checkers of a single node judge what clients hear. Unlike a cluster's, they know which
    /// acknowledged records a crash may lose, and how soon a read is answered.
    pub is_single_node: bool,
    /// Whether producers and consumers use Kafka's protocol instead of the simulator's.
    pub speaks_kafka: bool,
    /// Whether idempotent producers have [librdkafka's ways](crate::producer).
    pub like_librdkafka: bool,
    /// Whether an administrator sends random requests, while the metadata log is compacted.
    pub administers: bool,
    pub features: Features,
    pub apps: AppFeatures,
    /// Faults to inject at fixed times, for tests of a specific scenario.
    /// The random faults enabled in `features` are injected as well.
    pub script: Vec<(Duration, SimFault)>,
    /// Schedules a crash of node 0, as (event count, kind of crash).
    /// The node crashes after that many events. Every input or output of any shard is one event.
    pub crash_at: Option<(u64, CrashKind)>,
    /// Whether to corrupt a node's journals each time the node goes down.
    /// One bit of flushed data is flipped in each shard's journal.
    pub rot: bool,
    /// Which files of a cluster are damaged, if any. Its topics then have three replicas.
    pub damage: Option<DamageScope>,
    /// Whether records are deleted and compacted, sooner than nodes come back. Such a run has transactions.
    pub forgets: bool,
    /// Whether topics commit by quorum, an operator changes that, and disks stand still.
    pub quorum: bool,
    /// Share of the marks that faults aim at, in thousandths.
    pub aimed_marks: u32,
    /// Whether a node stays away while a partition moves from it and back.
    pub absences: bool,
    /// Whether acknowledged records may be lost. What replicas knew as committed must survive all the same (I15).
    pub allows_loss: bool,
    /// Whether faults may go beyond what the topics' settings survive. The run allows loss from that moment on.
    pub may_exceed_budget: bool,
    /// A node that supports only the feature levels before majorities, until it restarts.
    pub outdated: Option<usize>,
    /// How nodes come and go, in a cluster that balances itself.
    pub balancing: Option<crate::cluster::balancing::BalancingScenario>,
    /// The nodes' files and what their operator does, in a cluster as users have it.
    pub users: Option<crate::cluster::users::UsersScenario>,
    /// The size of the disks and what fills them. Without it, disks have no size.
    pub space: Option<crate::cluster::space::SpaceScenario>,
    /// The links that the shards' streams take, as `far_links[from][to]`. There are none on a local network.
    pub far_links: Vec<Vec<crate::wan::FarLink>>,
}

/// The two kinds of damage that a cluster promises to repair.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DamageScope {
    /// Anything happens to the files of this node.
    OneNode(usize),
    /// Batches are damaged on all nodes, but each batch on only one.
    OneCopy,
}

/// The settings of a topic.
#[derive(Clone, Copy, Debug)]
pub struct SimTopic {
    pub partitions: u32,
    pub replicas: usize,
    pub isr_min: u32,
    pub durability: Durability,
}

impl Config {
    /// Generates the configuration of a single-node run from a random seed.
    ///
    /// If `swarm` is set, a random subset of the features (kinds of faults and client behavior) is enabled.
    /// Otherwise all single-node features are enabled. Some bugs appear only while certain features are off.
    pub fn of_seed(seed: u64, swarm: bool) -> Self {
        let all = Features::OF_ONE_NODE;
        Self::with(seed, if swarm { all.swarm(&mut Rng::new(seed, "features", 0)) } else { all })
    }

    /// Generates the configuration of a single-node run from a random seed, with the given features.
    pub fn with(seed: u64, features: Features) -> Self {
        let mut r = Rng::new(seed, "config", 0);
        let r = &mut r;
        let small = |r: &mut Rng, range: Range<u64>| u32::try_from(r.range(range)).expect("small");
        let (us, ms) = (Duration::from_micros, Duration::from_millis);
        let speed = if r.chance(700) { 1 } else { 10 };
        let file_kib = if features.small_files { *r.pick(&[64, 128, 256]) } else { 1024 };
        let partitions = small(r, 1..4);
        let topic = |r: &mut Rng| {
            let replicated = features.replicated && r.flip();
            let durability = if replicated { Durability::Replicated } else { Durability::Fsync };
            SimTopic { partitions, replicas: 1, isr_min: 1, durability }
        };
        let net = us(5)..us(r.range(20..300));
        Self {
            seed,
            nodes: 1,
            shards: vec![u16::try_from(r.range(1..4)).expect("small")],
            topics: (0..r.range(1..4)).map(|_| topic(r)).collect(),
            producers: small(r, 1..5),
            consumers: small(r, 1..4),
            batches: small(r, 20..200),
            producer_rests: us(1500),
            consumer_rests: ms(3),
            plain_producers: if features.idempotent { 500 } else { 1000 },
            // By then the node has registered, and leads the topics.
            fault_free_start: ms(60),
            duration: ms(r.range(150..1500)),
            fault_every: ms(2)..ms(r.range(30..150)),
            fault_lasts: us(100)..ms(30),
            down: [ms(1)..ms(3), ms(1)..ms(10), ms(1)..ms(10)],
            relieve_every: None,
            handoff_every: None,
            storm: false,
            disk: DiskConfig {
                write: us(20 * speed)..us(150 * speed),
                sync: us(80 * speed)..us(400 * speed),
                read: us(10 * speed)..us(100 * speed),
                prepare: us(300 * speed)..us(3000 * speed),
            },
            disk_caps: None,
            slow_factor: small(r, 3..20),
            mail: us(0)..us(r.range(1..100)),
            streams: net.clone(),
            net,
            wake: us(0)..us(r.range(2..60)),
            socket_bytes: *r.pick(&[1024, 8 * 1024, 64 * 1024]),
            silence: ms(1)..ms(10),
            session: ms(50),
            lag_max: ms(10_000),
            view_lasts: ms(1)..ms(10),
            file_bytes: file_kib * 1024,
            batch_bytes_max: u32::try_from(file_kib * 1024 / 4).expect("small"),
            flush_interval: ms(r.range(1..30)),
            value_max: *r.pick(&[16, 100, 1000, 6000]),
            batch_records_max: *r.pick(&[1, 3, 10]),
            groups: false,
            transactions: false,
            careless_aborts: false,
            is_single_node: true,
            speaks_kafka: false,
            like_librdkafka: false,
            administers: false,
            features,
            apps: AppFeatures::default(),
            script: Vec::new(),
            crash_at: None,
            rot: false,
            damage: None,
            forgets: false,
            quorum: false,
            aimed_marks: 0,
            absences: false,
            allows_loss: false,
            may_exceed_budget: false,
            outdated: None,
            balancing: None,
            users: None,
            space: None,
            far_links: Vec::new(),
        }
    }

    pub fn has_apps(&self) -> bool {
        self.apps != AppFeatures::default()
    }

    /// Returns the partition's entry of `topics`. The topics of applications have none.
    /// Topics that a fault creates repeat the entries.
    pub fn topic(&self, partition: PartitionId) -> Option<&SimTopic> {
        let at = usize::try_from(partition.topic.0).ok()? - 1;
        self.topics.get(if self.features.topics { at % self.topics.len() } else { at })
    }

    /// Whether faults aim at marks. Such a run also checks the replicas of the topics that transactions use.
    pub fn triggers(&self) -> bool {
        self.aimed_marks > 0
    }

    /// Longest time for which a shard's core stalls.
    fn stall_max(&self) -> Duration {
        if self.features.stall { self.fault_lasts.end / 4 } else { Duration::ZERO }
    }

    fn slow_factor_max(&self) -> u32 {
        let may_be_slow =
            self.features.slow_disk || self.script.iter().any(|f| matches!(f.1, SimFault::SlowDisk(_)));
        if may_be_slow { self.slow_factor } else { 1 }
    }

    /// Returns how long a deadline waits for the disk: a second, or the time of the run's slowest operation.
    pub fn disk_wait_max(&self) -> Duration {
        (self.disk.prepare.end * 10 * self.slow_factor_max()).max(Duration::from_secs(1))
    }

    /// Returns the maximum round-trip time of a read in a single-node run. `bytes` is the size of the response.
    /// Assumes that the read does not wait for new records.
    pub fn read_max(&self, bytes: usize) -> Duration {
        // Any step may take up to ten times its usual maximum.
        let longest = |range: &Range<Duration>| range.end * 10;
        let slow = self.slow_factor_max();
        let pieces = u32::try_from(bytes / self.socket_bytes).unwrap_or(u32::MAX) + 1;
        // Six hops are enough for a read that finds too little, the message that
        // there is more, and a second read. Each hop ends with a wait for the core.
        let hops = (longest(&self.mail) + longest(&self.wake)) * 6 + longest(&self.wake) * pieces;
        // Beside writes, large reads take turns at the disk. Each may need an index and a window.
        let turn = self.disk.read.end * slow + READ_PAUSE_MAX;
        let turns = turn * 2 * self.consumers * PIPELINE_MAX;
        let reads = longest(&self.disk.read) * 2 * slow;
        hops + longest(&self.net) * (pieces + 1) + reads + turns + self.stall_max() * 3
    }

    /// Returns the maximum time until a record of a `Durability::Replicated` topic is flushed.
    ///
    /// This is the flush interval plus worst-case disk and CPU delays. Set `is_slow` if a fault has slowed the disk.
    pub fn flush_max(&self, is_slow: bool) -> Duration {
        let factor = if is_slow { self.slow_factor } else { 1 };
        let flush = self.disk.flush_max(factor) * 3 + self.disk.prepare.end * 10 * factor;
        self.flush_interval + flush + self.stall_max() + self.wake.end * 40
    }

    /// Whether the ordinary producers and consumers use this partition.
    /// They do not use the topics reserved for consumer groups and transactions.
    pub fn is_for_clients(&self, partition: PartitionId) -> bool {
        !(self.groups || self.transactions || self.administers || self.has_apps() || self.users.is_some())
            || partition.topic.0 <= self.client_topics() as u128
    }

    /// Returns the number of topics for ordinary, non-transactional producers. These topics come first in `topics`.
    pub fn client_topics(&self) -> usize {
        self.topics.len() - if self.transactions { 3 } else { usize::from(self.groups) }
    }

    /// Whether the simulator must limit how many nodes lose unflushed records at the same time.
    ///
    /// The limit applies to cluster runs that have a `Durability::Replicated` topic.
    /// A single-node run needs no limit, because its checkers allow such a loss. A users' run either has no such
    /// fault, or [allows the loss](Self::allows_loss).
    pub fn is_frugal(&self) -> bool {
        self.nodes > 1
            && self.users.is_none()
            && !self.may_exceed_budget
            && self.topics.iter().any(|t| t.durability == Durability::Replicated)
    }
}
