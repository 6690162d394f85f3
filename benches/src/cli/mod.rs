//! The command line.

pub mod embedded;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Parser, Subcommand, ValueEnum};
use highwater::cli::AccessArgs;
use serde::{Deserialize, Serialize};

use self::embedded::EmbeddedArgs;
use crate::units::{parse_count, parse_duration, parse_key_value, parse_size};

const CONTEXT_HELP: &str = "File with saved addresses, TLS settings and login, as for `highwater`. NAME stands for \
                            ~/.config/highwater/NAME.yaml. No file is read without this flag";

/// Measure any broker that speaks the Kafka protocol, and the machine under it.
///
/// With --rate the load is open loop: requests are due on a fixed schedule, and latency counts from the moment a request
/// was due, whether or not it could be sent then (no coordinated omission). Without --rate it is closed loop: every
/// connection keeps --in-flight requests going.
#[derive(Debug, Parser)]
#[command(name = "highwater-bench", version, max_term_width = 110)]
#[command(mut_args(|arg| arg.global(true)), mut_arg("context", |arg| arg.help(CONTEXT_HELP)))]
pub struct BenchCli {
    #[command(subcommand)]
    pub command: BenchCommand,
    #[command(flatten)]
    pub access: AccessArgs,
    /// Host name to verify the brokers' certificates against [default: the name in each broker's address]
    #[arg(long, value_name = "NAME", help_heading = "Access")]
    pub tls_name: Option<String>,
}

#[derive(Debug, Subcommand)]
pub enum BenchCommand {
    /// Find how much a cluster can take, at what latency, and what limits it. This saturates the cluster
    Cluster(ClusterArgs),
    /// Start a node, and print its latency and rate beside what this host can do, in about a minute
    Host(HostArgs),
    /// Measure produce throughput, and the latency from scheduled send time to acknowledgement
    Produce(BenchProduceArgs),
    /// Measure end-to-end latency, from a record's scheduled send time to its arrival at a consumer
    #[command(visible_alias = "end-to-end")]
    E2e(BenchProduceArgs),
    /// Measure consume throughput, and the latency of non-empty fetches
    Consume(BenchConsumeArgs),
    /// Measure how fast the cluster commits topic config changes, or how fast etcd commits puts
    Metadata(MetadataArgs),
    /// Measure offset commits, heartbeats or coordinator failover in consumer groups
    Groups(GroupsArgs),
    /// Kill a local broker that leads many partitions, and measure how long it takes until all are written to again
    Failover(FailoverArgs),
    /// Measure an embedded Highwater node or a `Remote`, from `publish` to the acknowledgement and to readers
    Embedded(EmbeddedArgs),
    /// Measure how a Highwater node on this host scales with 1, 2, 4 ... shards, and say what limits it
    Scale(ScaleArgs),
    /// Open connections one after the other, each with one request
    Connect(ConnectArgs),
    /// Measure the latency that TLS adds, by alternating requests between a TLS and a plain connection
    TlsCost(TlsCostArgs),
    /// What the machine itself can do: disk, TCP, a bare echo server
    #[command(subcommand)]
    Floor(FloorCommand),
    /// Draw one page from the summary.json files of several runs
    Compare(CompareArgs),
    /// Run the server process for a `floor` network benchmark (internal)
    #[command(subcommand, hide = true)]
    Peer(FloorPeerCommand),
}

impl BenchCommand {
    /// Parses a command that another command runs as one of its steps.
    pub fn of_line(line: &str) -> Result<BenchCommand, clap::Error> {
        Ok(BenchCli::try_parse_from(std::iter::once("bench").chain(line.split_whitespace()))?.command)
    }
}

#[derive(Clone, Debug, Args)]
pub struct BootstrapArgs {
    /// Bootstrap brokers, HOST:PORT, comma-separated
    #[arg(
        id = "bootstrap",
        long = "brokers",
        visible_alias = "bootstrap",
        short = 'b',
        value_name = "BROKERS"
    )]
    #[arg(default_value = "127.0.0.1:9092", value_delimiter = ',')]
    pub brokers: Vec<String>,
}

#[derive(Clone, Debug, Args)]
pub struct ContentArgs {
    /// Take the values from this file, one from each line [default: random bytes]
    #[arg(long, value_name = "FILE", conflicts_with = "record_size")]
    pub values: Option<PathBuf>,
    /// Give each record one of so many keys, of 8 bytes each (1000, 1M) [default: no keys]
    #[arg(long, value_name = "COUNT", value_parser = parse_count)]
    pub keys: Option<f64>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LatencyOrigin {
    /// When the record was due
    #[default]
    Record,
    /// When its batch was full or had lingered
    Batch,
}

fn parse_linger(text: &str) -> Result<Duration, String> {
    let linger = parse_duration(text)?;
    (linger <= Duration::from_secs(1)).then_some(linger).ok_or(format!("`{text}` is over 1s: try 5ms"))
}

#[derive(Debug, Args)]
pub struct HostArgs {
    /// Folder on the disk to measure; the nodes' data is removed from it at the end
    #[arg(long, default_value = ".")]
    pub dir: PathBuf,
    /// How long each of the seven loads is measured
    #[arg(long, short = 'd', default_value = "4s", value_parser = parse_duration)]
    pub duration: Duration,
}

#[derive(Debug, Args)]
#[command(mut_arg("bootstrap", |arg| arg.help("Bootstrap brokers, HOST or HOST:PORT, comma-separated")))]
#[command(mut_arg("out", |arg| arg.help("Folder for report.html and summary.json [default: ./bench-results/TIME-cluster]")))]
pub struct ClusterArgs {
    #[command(flatten)]
    pub bootstrap: BootstrapArgs,
    /// The admin address of every node, comma-separated, for its metrics. One is enough if all have its port
    /// [default: port 9094 of each node's host]
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',')]
    pub admin: Vec<String>,
    /// About how long the whole command takes
    #[arg(long, short = 'd', default_value = "5m", value_parser = parse_duration)]
    pub duration: Duration,
    /// How often each rate is measured
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Bytes of each record's value
    #[arg(long, short = 's', default_value = "1KiB", value_parser = parse_size)]
    pub record_size: usize,
    #[command(flatten)]
    pub content: ContentArgs,
    /// The most records in a batch [default: what gives the top rate, from 16 KiB to 1000 KiB]
    #[arg(long, short = 'B', value_parser = clap::value_parser!(u32).range(1..))]
    pub batch: Option<u32>,
    /// How long a batch that is not full waits for more records
    #[arg(long, default_value = "5ms", value_parser = parse_linger)]
    pub linger: Duration,
    /// Requests in flight on a connection
    #[arg(long, short = 'w', default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..=4096))]
    pub in_flight: u16,
    /// Produce without sequence numbers
    #[arg(long)]
    pub no_idempotence: bool,
    /// From when a record's latency counts
    #[arg(long, value_enum, default_value_t)]
    pub latency_from: LatencyOrigin,
    /// Producers of each partition, each with a connection [default: as many as the top rate needs]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub producers: Option<u16>,
    /// Consumers of each partition, each of which reads all its records
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=64))]
    pub readers: u8,
    /// Repeat the middle rate beside a reader that is so far behind in the whole topic, e.g. 1GiB
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub catch_up: Option<usize>,
    /// Records per second at which to measure latency, e.g. 10k,50k [default: 10, 30, 50, 70 and 90 % of the top rate]
    #[arg(long, value_parser = parse_count, value_delimiter = ',')]
    pub rates: Vec<f64>,
    /// Partitions of the topic [default: two for each shard]
    #[arg(long, short = 'p', value_parser = clap::value_parser!(u16).range(1..=10_000))]
    pub partitions: Option<u16>,
    /// Replicas of each partition [default: 3, or as many as there are nodes]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..))]
    pub replication: Option<u8>,
    /// Setting of the topic, e.g. highwater.durability=replicated (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value)]
    pub topic_config: Vec<(String, String)>,
    /// The most that the topic takes on a node, if that is less than a quarter of the node's room
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub disk_bytes: Option<usize>,
    /// No disk gets fuller than this. Pass your `cluster.balancer.disk_percent_max`, if you have changed it
    #[arg(long, default_value_t = 85, value_parser = clap::value_parser!(u8).range(1..=100))]
    pub disk_percent: u8,
    #[command(flatten)]
    pub output: OutputArgs,
}

#[derive(Debug, Args)]
pub struct ConnectArgs {
    #[command(flatten)]
    pub bootstrap: BootstrapArgs,
    /// How many connections to open
    #[arg(long, short = 'c', default_value_t = 1000)]
    pub connections: u32,
    /// Connections per second [default: as many as possible]
    #[arg(long)]
    pub rate: Option<std::num::NonZeroU32>,
    /// Time to keep all connections open after the last connection is established
    #[arg(long, value_parser = parse_duration)]
    pub hold: Option<Duration>,
}

#[derive(Debug, Args)]
pub struct FailoverArgs {
    #[command(flatten)]
    pub bootstrap: BootstrapArgs,
    /// Topic; created with three replicas when missing
    #[arg(long, short = 't', default_value = "bench-failover")]
    pub topic: String,
    /// Partitions of a new topic
    #[arg(long, short = 'p', default_value_t = 1000, value_parser = clap::value_parser!(i32).range(1..=100_000))]
    pub partitions: i32,
    /// Setting of a new topic, e.g. min.insync.replicas=2 (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value)]
    pub topic_config: Vec<(String, String)>,
    /// Id of the broker that is made the leader of all partitions
    #[arg(long, value_name = "ID")]
    pub node: i32,
    /// Process id of that broker, which gets SIGKILL
    #[arg(long, value_name = "PID", value_parser = clap::value_parser!(i32).range(2..))]
    pub kill: i32,
    /// Pause between the first record of each partition and the kill
    #[arg(long, default_value = "1s", value_parser = parse_duration)]
    pub warmup: Duration,
    /// How long each step may take
    #[arg(long, default_value = "120s", value_parser = parse_duration)]
    pub timeout: Duration,
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct TlsCostArgs {
    #[command(flatten)]
    pub target: TargetArgs,
    /// The address of the same broker's listener without TLS and without login, IP:PORT
    #[arg(long)]
    pub plain: std::net::SocketAddr,
    #[arg(long, short = 'd', default_value = "5s", value_parser = parse_duration)]
    pub duration: Duration,
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Args)]
pub struct TargetArgs {
    #[command(flatten)]
    pub bootstrap: BootstrapArgs,
    /// Topic; created when missing
    #[arg(long, short = 't', default_value = "bench")]
    pub topic: String,
    /// Partitions to use (default: all of an existing topic, 1 of a new one)
    #[arg(long, short = 'p')]
    pub partitions: Option<i32>,
    /// Replication factor of a new topic (-1: the broker's default)
    #[arg(long, default_value_t = -1, allow_negative_numbers = true)]
    pub replication: i16,
    /// Setting of a new topic, e.g. highwater.durability=replicated (repeatable)
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_key_value)]
    pub topic_config: Vec<(String, String)>,
    #[arg(long, default_value = "highwater-bench")]
    pub client_id: String,
}

#[derive(Clone, Debug, Args)]
pub struct RunArgs {
    /// Number of connections to the partition leaders (`e2e` adds one consumer connection per leader)
    #[arg(long, short = 'c', default_value_t = 1)]
    pub connections: usize,
    /// Client threads that serve the connections
    #[arg(long, default_value_t = 1)]
    pub threads: usize,
    /// Length of the measured window [default: 10s, or until --records are done]
    #[arg(long, short = 'd', value_parser = parse_duration)]
    pub duration: Option<Duration>,
    /// Stop after this many records in the measured window
    #[arg(long, short = 'n', value_parser = parse_count)]
    pub records: Option<f64>,
    /// Duration of the warm-up before measuring starts
    #[arg(long, default_value = "1s", value_parser = parse_duration)]
    pub warmup: Duration,
    /// How long a request may take, retries included
    #[arg(long, default_value = "30s", value_parser = parse_duration)]
    pub timeout: Duration,
    /// Maximum time to wait for outstanding responses after measuring ends
    #[arg(long, default_value = "5s", value_parser = parse_duration)]
    pub drain: Duration,
    /// Process id of a local broker whose CPU usage to report
    #[arg(long, value_name = "PID")]
    pub server_pid: Option<u32>,
    /// With --server-pid: how long to watch the idle broker before the load
    #[arg(long, default_value = "2s", value_parser = parse_duration)]
    pub idle: Duration,
}

#[derive(Clone, Debug, Args)]
pub struct OutputArgs {
    /// Folder for latency.hlog, summary.json and report.html [default: ./bench-results/TIME-MODE]
    #[arg(long, short = 'o', conflicts_with = "no_files")]
    pub out: Option<PathBuf>,
    /// Write no files
    #[arg(long)]
    pub no_files: bool,
    /// Name of this run in report.html and in comparisons
    #[arg(long)]
    pub label: Option<String>,
    /// Print the summary as JSON on standard output, everything else on standard error
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum AcksArg {
    #[value(name = "0")]
    None,
    #[value(name = "1")]
    Leader,
    #[value(name = "all", alias = "-1")]
    All,
}

impl AcksArg {
    pub fn wire(self) -> i16 {
        match self {
            AcksArg::None => 0,
            AcksArg::Leader => 1,
            AcksArg::All => -1,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            AcksArg::None => "0",
            AcksArg::Leader => "1",
            AcksArg::All => "all",
        }
    }
}

#[derive(Clone, Debug, Args)]
pub struct BenchProduceArgs {
    #[command(flatten)]
    pub target: TargetArgs,
    #[command(flatten)]
    pub run: RunArgs,
    #[command(flatten)]
    pub output: OutputArgs,
    /// Open loop: records per second over all connections (50000, 50k, 1.5M)
    #[arg(long, short = 'r', value_parser = parse_count)]
    pub rate: Option<f64>,
    /// Open loop: poll for the last 100 us before a request is due, for exact send times at the cost of CPU
    #[arg(long, requires = "rate")]
    pub spin: bool,
    /// Bytes of each record's value
    #[arg(long, short = 's', default_value = "1KiB", value_parser = parse_size)]
    pub record_size: usize,
    #[command(flatten)]
    pub content: ContentArgs,
    /// Open loop: make each record due by itself. A batch leaves when it has --batch records, or has waited so long
    #[arg(long, requires = "rate", conflicts_with = "records", value_parser = parse_linger)]
    pub linger: Option<Duration>,
    /// Records per batch; a request carries one batch
    #[arg(long, short = 'B', default_value_t = 1)]
    pub batch: usize,
    /// Requests in flight per connection [default: 1; with --rate, those of one second, or 5 with --idempotent]
    #[arg(long, short = 'w')]
    pub in_flight: Option<usize>,
    #[arg(long, short = 'a', default_value = "all", value_enum, allow_hyphen_values = true)]
    pub acks: AcksArg,
    /// Produce with sequence numbers, each connection as a producer of its own
    #[arg(long)]
    pub idempotent: bool,
    /// Maximum size of a fetch in bytes (`e2e` command only)
    #[arg(long, default_value = "4MiB", value_parser = parse_size)]
    pub fetch_size: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ConsumeFrom {
    /// Start at the oldest record in each partition
    Earliest,
    /// Start at the end of each partition, and read only new records
    Latest,
}

#[derive(Clone, Debug, Args)]
pub struct BenchConsumeArgs {
    #[command(flatten)]
    pub target: TargetArgs,
    #[command(flatten)]
    pub run: RunArgs,
    #[command(flatten)]
    pub output: OutputArgs,
    /// Where to start reading. Without --follow, `earliest` reads only the records that already exist
    #[arg(long, default_value = "earliest", value_enum)]
    pub from: ConsumeFrom,
    /// Keep waiting for new records after reaching the end of the log
    #[arg(long)]
    pub follow: bool,
    /// Bytes asked for at once, per partition and in all
    #[arg(long, default_value = "4MiB", value_parser = parse_size)]
    pub fetch_size: usize,
    /// Minimum number of bytes that the broker collects before it answers a fetch
    #[arg(long, default_value = "1", value_parser = parse_size)]
    pub min_bytes: usize,
    /// Maximum time that the broker delays a fetch response to reach --min-bytes
    #[arg(long, default_value = "500ms", value_parser = parse_duration)]
    pub max_wait: Duration,
}

#[derive(Clone, Debug, Args)]
#[command(mut_arg("bootstrap", |arg| arg.help("Brokers, HOST:PORT, comma-separated; connections go to each in turn")))]
pub struct MetadataArgs {
    #[command(flatten)]
    pub bootstrap: BootstrapArgs,
    /// Benchmark these etcd servers instead of brokers, with 200 B puts over gRPC (HOST:PORT, comma-separated)
    #[arg(long, value_delimiter = ',', conflicts_with = "bootstrap")]
    pub etcd: Vec<String>,
    /// Connections, each with a topic of its own
    #[arg(long, short = 'c', default_value_t = 1)]
    pub connections: usize,
    /// Requests in flight per connection
    #[arg(long, short = 'w', default_value_t = 1)]
    pub in_flight: usize,
    #[arg(long, short = 'd', default_value = "10s", value_parser = parse_duration)]
    pub duration: Duration,
    /// Duration of the warm-up before measuring starts
    #[arg(long, default_value = "1s", value_parser = parse_duration)]
    pub warmup: Duration,
    #[arg(long)]
    pub json: bool,
}

#[derive(Clone, Debug, Args)]
pub struct GroupsArgs {
    #[command(flatten)]
    pub bootstrap: BootstrapArgs,
    /// Topic that the groups read; created when missing
    #[arg(long, short = 't', default_value = "bench-groups")]
    pub topic: String,
    /// Number of partitions to use; each member is assigned one [default: as many as a group has members]
    #[arg(long, short = 'p')]
    pub partitions: Option<i32>,
    /// Replication factor of a new topic (-1: the broker's default)
    #[arg(long, default_value_t = -1, allow_negative_numbers = true)]
    pub replication: i16,
    /// Total number of members across all groups
    #[arg(long, short = 'm', default_value_t = 1000)]
    pub members: usize,
    #[arg(long, short = 'g', default_value_t = 1)]
    pub groups: usize,
    /// Open loop: commits per second over all members (50000, 50k)
    #[arg(long, short = 'r', value_parser = parse_count, conflicts_with = "idle")]
    pub rate: Option<f64>,
    /// Measure heartbeats instead of offset commits. In this mode, single-member groups may share connections
    #[arg(long)]
    pub idle: bool,
    /// Time between two heartbeats of a member
    #[arg(long, default_value = "3s", value_parser = parse_duration)]
    pub heartbeat: Duration,
    /// Keep running if the coordinator fails, and report how long the members were without a coordinator
    #[arg(long)]
    pub failover: bool,
    /// Number of threads that run the group members
    #[arg(long, default_value_t = 1)]
    pub threads: usize,
    #[arg(long, short = 'd', default_value = "10s", value_parser = parse_duration)]
    pub duration: Duration,
    /// Duration of the warm-up before measuring starts
    #[arg(long, default_value = "1s", value_parser = parse_duration)]
    pub warmup: Duration,
    /// Process id of a local broker whose CPU usage to report. A 2 s baseline is taken before the members join
    #[arg(long, value_name = "PID")]
    pub server_pid: Option<u32>,
    #[command(flatten)]
    pub output: OutputArgs,
}

#[derive(Clone, Debug, Args)]
pub struct CompareArgs {
    /// summary.json of each run
    #[arg(required = true)]
    pub summaries: Vec<PathBuf>,
    #[arg(long, short = 'o', default_value = "compare.html")]
    pub out: PathBuf,
}

#[derive(Debug, Subcommand)]
pub enum FloorCommand {
    /// Measure write + fdatasync on a pre-written file: first with O_DIRECT, then with buffered I/O
    Disk {
        /// Folder on the disk to measure
        #[arg(long)]
        dir: PathBuf,
        #[arg(long, default_value = "4KiB", value_parser = parse_size)]
        size: usize,
        /// Size of the pre-written file
        #[arg(long, default_value = "64MiB", value_parser = parse_size)]
        file_size: usize,
        #[arg(long, short = 'd', default_value = "3s", value_parser = parse_duration)]
        duration: Duration,
        #[arg(long)]
        json: bool,
    },
    /// Measure durable writes of 4 KiB between durable bulk writes, on fresh blocks and with O_DIRECT
    Mixed {
        /// Folder on the disk to measure; it needs room for all that is written
        #[arg(long)]
        dir: PathBuf,
        /// Small writes per second
        #[arg(long, short = 'r', default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=100_000))]
        rate: u64,
        /// Bytes of bulk per second, in writes of 1 MiB
        #[arg(long, default_value = "100MiB", value_parser = parse_size)]
        bulk: usize,
        #[arg(long, short = 'd', default_value = "10s", value_parser = parse_duration)]
        duration: Duration,
        #[arg(long)]
        json: bool,
    },
    /// Bare TCP ping-pong between two processes with blocking sockets
    Tcp {
        #[arg(long, default_value = "1KiB", value_parser = parse_size)]
        size: usize,
        /// Size of each reply in bytes [default: --size]
        #[arg(long, value_parser = parse_size)]
        reply_size: Option<usize>,
        #[arg(long, short = 'd', default_value = "3s", value_parser = parse_duration)]
        duration: Duration,
        #[arg(long)]
        json: bool,
    },
    /// Bare replication between processes: receive, check, forward, write
    Replicas {
        #[command(flatten)]
        shape: ReplicaShape,
        #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
        replicas: u8,
        #[arg(long, short = 'd', default_value = "3s", value_parser = parse_duration)]
        duration: Duration,
        #[arg(long)]
        json: bool,
    },
    /// One-way TCP rate between two processes, like iperf3
    Stream {
        /// Bytes of each write
        #[arg(long, default_values = ["64KiB", "128KiB", "1MiB"], value_parser = parse_size, value_delimiter = ',')]
        write_size: Vec<usize>,
        #[arg(long, short = 'd', default_value = "2s", value_parser = parse_duration)]
        duration: Duration,
        #[arg(long)]
        json: bool,
    },
    /// Measure the throughput, latency and CPU time per message of a tokio echo server
    Echo {
        #[arg(long, value_enum, default_values = ["ping-pong", "pipelined", "pipelined-1k", "conns64"], value_delimiter = ',')]
        shape: Vec<EchoShape>,
        /// Number of messages in flight with `--shape pipelined` or `--shape pipelined-1k`
        #[arg(long, default_value_t = 256)]
        window: usize,
        /// Message size in bytes; overrides the size that --shape implies
        #[arg(long, value_parser = parse_size)]
        size: Option<usize>,
        #[arg(long, short = 'd', default_value = "3s", value_parser = parse_duration)]
        duration: Duration,
        #[arg(long)]
        json: bool,
    },
}

#[derive(Clone, Debug, Args)]
pub struct ReplicaShape {
    /// Folder on the disk to measure; each replica writes 64 MiB in it over and over
    #[arg(long)]
    pub dir: PathBuf,
    /// Size of a message
    #[arg(long, default_value = "1KiB", value_parser = parse_size)]
    pub size: usize,
    /// Encrypt between the replicas with AES-128-GCM, in records of 16 KiB
    #[arg(long)]
    pub cipher: bool,
    /// Flush each message before it is acknowledged
    #[arg(long)]
    pub fsync: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum EchoShape {
    /// One connection, one message of 100 B in flight
    PingPong,
    /// Pipeline 100 B messages on one connection; --window sets how many are in flight
    Pipelined,
    /// Pipeline 1 KiB messages on one connection; --window sets how many are in flight
    #[value(name = "pipelined-1k")]
    Pipelined1k,
    /// 64 connections, each with one message of 100 B in flight
    Conns64,
}

#[derive(Debug, Subcommand)]
pub enum FloorPeerCommand {
    /// Answers every `size` bytes with `reply_size` bytes, on one blocking connection
    PingPong { size: usize, reply_size: usize },
    /// One replica of `floor replicas`, which forwards to these followers
    Replica {
        #[command(flatten)]
        shape: ReplicaShape,
        #[arg(long)]
        follows: bool,
        followers: Vec<std::net::SocketAddr>,
    },
    /// Reads one blocking connection to its end, then answers with the byte count
    Sink,
    /// A tokio current_thread echo server for any number of connections
    Echo,
    /// A Highwater node with shards on these cores, or unpinned. Its admin address goes to the file `admin` in `dir`
    Node { dir: PathBuf, shards: u32, cores: Vec<u16> },
    /// A node of the cluster of `embedded`, with these settings
    Member {
        #[arg(value_parser = parse_key_value)]
        keys: Vec<(String, String)>,
    },
}

#[derive(Debug, Args)]
pub struct ScaleArgs {
    /// A folder on the disk to measure. Each node gets a data directory in it, which is removed afterwards
    #[arg(long, default_value = ".")]
    pub dir: PathBuf,
    /// The numbers of shards [default: 1, 2, 4 ... up to half of the cores, which leaves the rest to the client]
    #[arg(long, value_delimiter = ',', value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub shards: Vec<u32>,
    /// Flush each record before it is acknowledged
    #[arg(long)]
    pub fsync: bool,
    /// Size of a record
    #[arg(long, short = 's', default_value = "256B", value_parser = parse_size)]
    pub record_size: usize,
    /// Records in a request
    #[arg(long, default_value_t = 4)]
    pub batch: usize,
    /// How long each of the four loads is measured, for each number of shards
    #[arg(long, short = 'd', default_value = "5s", value_parser = parse_duration)]
    pub duration: Duration,
    /// The page with the plots
    #[arg(long, short = 'o', default_value = "scale.html")]
    pub out: PathBuf,
    /// Print the results as JSON
    #[arg(long)]
    pub json: bool,
}
