//! The flags of the `embedded` command.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum, value_parser};
use rustix::thread::{CpuSet, sched_getaffinity};

use super::OutputArgs;
use crate::units::{parse_count, parse_duration, parse_key_value, parse_size};

/// A record's value begins with the time at which it was due.
pub const STAMP_BYTES: usize = size_of::<u64>();

#[derive(Clone, Debug, Args)]
#[command(mut_arg("out", |arg| arg.help("Folder for report.html and summary.json [default: ./bench-results/TIME-embedded]")))]
#[command(mut_arg("json", |arg| arg.help("Print the rows as JSON, and write files only with --out")))]
pub struct EmbeddedArgs {
    /// Open loop: records per second (5000, 5k). Latency counts from when a record was due
    #[arg(long, short = 'r', value_parser = parse_count)]
    pub rate: Option<f64>,
    /// Open loop: poll for the last 100 us before a record is due, for exact times at the cost of CPU
    #[arg(long, requires = "rate")]
    pub spin: bool,
    /// Measure a thread that polls a polling shard, beside two bare threads: one record of up to 64KiB in flight, at
    /// most --rate a second [default: 50k], with `highwater.durability=replicated` unless it is given.
    /// Writes no page
    #[arg(long, conflicts_with_all = ["spin", "in_flight", "threads", "reader", "client", "rival", "rounds", "nodes"])]
    #[arg(conflicts_with_all = ["partitions", "spread", "fault", "config", "cluster", "out", "label"])]
    #[arg(conflicts_with_all = ["leader", "peer_set"])]
    pub polled: bool,
    /// Closed loop: records that are not acknowledged yet. Some thousands give the highest rate
    #[arg(long, short = 'w', default_value_t = 1, conflicts_with = "rate", value_parser = value_parser!(u32).range(1..))]
    pub in_flight: u32,
    /// Closed loop: threads that share the producer, each with --in-flight records
    #[arg(long, default_value_t = 1, conflicts_with_all = ["rate", "rival", "publisher_core"], value_parser = value_parser!(u16).range(1..=256))]
    pub threads: u16,
    /// Also measure the time until these have a record, comma-separated. They read at the same time
    #[arg(long, value_enum, value_delimiter = ',')]
    pub reader: Vec<ReaderKind>,
    /// Whose handles to use, comma-separated. They take turns [default: node, or with --brokers remote]
    #[arg(long, value_enum, value_delimiter = ',')]
    pub client: Vec<ClientKind>,
    /// Another client that takes its turn on the same topic; see benches/librdkafka/rival.c
    #[arg(long, value_name = "PROGRAM")]
    pub rival: Option<PathBuf>,
    /// Turns of each client
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..))]
    pub rounds: u32,
    /// Bytes of each record's value
    #[arg(long, short = 's', default_value = "1KiB", value_parser = parse_size)]
    pub record_size: usize,
    /// Length of each turn, after its warm-up
    #[arg(long, short = 'd', default_value = "3s", value_parser = parse_duration)]
    pub duration: Duration,
    /// Duration of the warm-up before measuring starts
    #[arg(long, default_value = "1s", value_parser = parse_duration)]
    pub warmup: Duration,
    /// Pin the thread that publishes
    #[arg(long, value_name = "CORE")]
    pub publisher_core: Option<usize>,
    /// Pin the threads that read. A subscriber runs on a shard
    #[arg(long, value_name = "CORE", requires = "reader")]
    pub reader_core: Option<usize>,
    #[command(flatten)]
    pub output: OutputArgs,

    /// Folder on the disk to measure; the nodes' data is removed from it at the end
    #[arg(long, default_value = ".", help_heading = "Cluster")]
    pub dir: PathBuf,
    /// Replicas of the topic. Without --config or --brokers, so many nodes are started on loopback
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..=9), help_heading = "Cluster")]
    pub nodes: u16,
    /// Whether the node in this process leads, or another one
    #[arg(long, value_enum, default_value = "near", help_heading = "Cluster")]
    pub leader: LeaderPlace,
    /// Partitions of the topic. Without --spread the first gets all records, and readers also wait for the others
    /// [default: 1, or with --spread one for each shard of the node in this process]
    #[arg(long, short = 'p', value_parser = value_parser!(u32).range(1..=10_000), help_heading = "Cluster")]
    pub partitions: Option<u32>,
    /// Load all shards: send the records to all partitions in turn
    #[arg(long, conflicts_with_all = ["rival", "fault"], help_heading = "Cluster")]
    pub spread: bool,
    /// Setting of the topic, e.g. highwater.durability=replicated (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value, help_heading = "Cluster")]
    pub topic_config: Vec<(String, String)>,
    /// Setting of the node in this process, e.g. `cores.shards=[2]` or `cores.spin_us=1000` (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value, help_heading = "Cluster")]
    pub set: Vec<(String, String)>,
    /// Setting of the other nodes that are started (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value, help_heading = "Cluster")]
    pub peer_set: Vec<(String, String)>,
    /// Do this to the leader after the warm-up, and measure how soon the handles follow its successor
    #[arg(long, value_enum, requires = "rate", conflicts_with_all = ["rival", "rounds"], help_heading = "Cluster")]
    pub fault: Option<LeaderFault>,
    /// Run the node of this file, with its data directory, in place of `highwater serve`. Its cluster's other nodes
    /// must run
    #[arg(long, value_name = "FILE", conflicts_with_all = ["dir", "peer_set", "fault"], help_heading = "Cluster")]
    pub config: Option<PathBuf>,
    /// Start no node, and measure a `Remote` of this cluster: HOST:PORT, comma-separated
    #[arg(id = "cluster", long = "brokers", short = 'b', value_name = "BROKERS", help_heading = "Cluster")]
    #[arg(conflicts_with_all = ["dir", "leader", "set", "peer_set", "fault", "config"])]
    pub brokers: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ClientKind {
    /// Those of the `Engine` in this process
    Node,
    /// Those of a `Remote`
    Remote,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ReaderKind {
    /// A `Consumer`
    Consumer,
    /// A `Subscription` in a session of a `Protocol`, on the node in this process
    Subscriber,
    /// The only member of a `Group`
    Group,
    /// The only worker of a `Queue`, which accepts its jobs
    Queue,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LeaderPlace {
    Near,
    Far,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum LeaderFault {
    /// SIGKILL
    Death,
    /// SIGSTOP
    Silence,
}

/// Returns a choice as the command line spells it.
pub fn name_of(choice: &impl ValueEnum) -> String {
    choice.to_possible_value().expect("no choice is hidden").get_name().to_owned()
}

impl EmbeddedArgs {
    pub fn clients(&self) -> &[ClientKind] {
        match (&self.client[..], &self.brokers) {
            ([], None) => &[ClientKind::Node],
            ([], Some(_)) => &[ClientKind::Remote],
            (chosen, _) => chosen,
        }
    }

    pub fn starts_cluster(&self) -> bool {
        self.config.is_none() && self.brokers.is_none()
    }

    /// Refuses what cannot be measured, before anything is started.
    pub fn check(&self) -> Result<()> {
        ensure!(!self.duration.is_zero(), "--duration must be above zero");
        ensure!(self.record_size <= 16 << 20, "--record-size may be 16MiB at most");
        ensure!(
            self.record_size >= STAMP_BYTES || (self.reader.is_empty() && self.rival.is_none()),
            "with --reader or --rival, --record-size must be at least {STAMP_BYTES}: a record carries its time"
        );
        if self.brokers.is_some() {
            ensure!(!self.spread || self.partitions.is_some(), "with --brokers, --spread needs --partitions");
            ensure!(
                !self.clients().contains(&ClientKind::Node) && !self.reader.contains(&ReaderKind::Subscriber),
                "`--client node` and `--reader subscriber` need a node in this process: use --config, not --brokers"
            );
        }
        if self.starts_cluster() && self.nodes == 1 {
            ensure!(
                self.leader == LeaderPlace::Near && self.peer_set.is_empty(),
                "`--leader far` and --peer-set need other nodes: add `--nodes 3`"
            );
        }
        if self.fault.is_some() {
            ensure!(
                self.nodes >= 3 && self.leader == LeaderPlace::Far && self.clients().len() == 1,
                "--fault needs `--nodes 3 --leader far`, and one --client"
            );
        }
        let allowed = sched_getaffinity(None)?;
        for core in self.publisher_core.into_iter().chain(self.reader_core) {
            ensure!(
                core < CpuSet::MAX_CPU && allowed.is_set(core),
                "this process may not run on core {core}"
            );
        }
        Ok(())
    }
}
