//! A node's configuration, with one type for each section.
//!
//! The `keys` module lists all keys in one table. The table drives parsing, spelling suggestions, environment
//! variable names and `config show-default`. To add a key, add one table entry and one field in this file. Users see a
//! new type once `highwater::config` lists it.
//!
//! Only the `host` and `secret` submodules do I/O. This module runs on the main thread, at startup and on each
//! reload.

mod admin;
mod broker;
mod clients;
mod compat;
mod components;
#[doc(hidden)]
pub mod context;
mod cores;
#[doc(hidden)]
pub mod declared;
mod forming;
mod host;
mod host_name;
#[doc(hidden)]
pub mod keys;
#[doc(hidden)]
pub mod layers;
#[doc(hidden)]
pub mod listeners;
mod memory;
mod mirror;
mod paths;
mod peers;
mod redaction;
#[cfg(all(test, feature = "metrics"))]
mod reference;
#[doc(hidden)]
pub mod reload;
mod remote;
mod render;
mod secret;
#[cfg(feature = "node")]
mod serving;
#[doc(hidden)]
pub mod shape;
mod thread_cores;
mod topology;
mod unexpanded;
#[doc(hidden)]
pub mod yaml;

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

pub use highwater_shards::ids::NodeId;
use highwater_shards::log::journal::OnDamage;
use highwater_shards::mail::Durability;
use {
    highwater_control as control, highwater_gossip as swim, highwater_kafka as kafka,
    highwater_metadata as metadata,
};

pub use self::redaction::redact;
#[doc(inline)]
pub use crate::control::balancing::{BalanceMode, BalancerConfig};
pub use admin::AdminAccess;
pub use broker::ClientLimits;
pub use clients::{ClientSecurity, OAuth};
pub use cores::{CoreError, CorePlan, HostCpus};
pub use cores::{parse_cores, show_cores};
pub use forming::can_be_told;
use forming::{Contradictions, port_conflict};
pub use highwater_base::{CoreId, decode};
pub use host::{CoreClaims, memory_limit};
pub use layers::check_values;
pub use layers::{CONTEXT_KEYS, ENV_CONTEXT, ENV_PASSWORD, env_name, load_over, own_keys};
pub use layers::{
    ENV_CONFIG, ENV_PREFIX, LoadedConfig, Setting, Sources, check, cores_settings, load, log_format,
};
pub use layers::{Origin, Problem, Problems};
pub use listeners::{ClientAuth, Listener, Tls, TlsFiles};
pub use memory::Memory;
pub use mirror::Mirror;
pub use peers::{Congestion, Encryption, PeerSecurity, Quic, Tcp, Transport};
pub use remote::Remote;
pub use render::{render_effective, render_reference};
pub use secret::Secret;
pub use secret::read_text;
pub use secret::stray_characters;
pub use secret::{SECRET_BYTES_MAX, SECRET_BYTES_MIN, read_password};
#[cfg(feature = "node")]
pub use serving::Serving;
pub use shape::HostPort;
pub use shape::parse_size;
use shape::show_size;
pub use thread_cores::ThreadCores;
pub use topology::Topology;
pub use yaml::FILE_BYTES_MAX;

pub use crate::control::Reservation;
use crate::metadata::image::FeatureLevel;
use crate::metadata::placement::Placement;

// The names that released versions have for these types.
pub use self::{HostCpus as Host, LoadedConfig as Loaded};

/// The complete configuration of a node, structured like its YAML file.
///
/// [`Config::new`] configures a node that runs alone. The nodes of a cluster also need an id each, an address for each
/// other, the same seeds and the same secret:
///
/// ```
/// use highwater::config::{Config, HostPort, Mode, NodeId, Secret};
///
/// /// Returns the settings of node 1, 2 or 3.
/// fn node(id: u8, secret: &[u8]) -> Config {
///     let mut config = Config::new("/var/lib/orders");
///     let cluster = &mut config.cluster;
///     cluster.mode = Mode::Cluster;
///     cluster.node_id = NodeId(id.into());
///     cluster.client_addr = ([10, 0, 0, id], 9092).into();
///     cluster.cluster_addr = ([10, 0, 0, id], 9093).into();
///     cluster.seeds = (1..=3).map(|seed| HostPort { host: format!("10.0.0.{seed}"), port: 9093 }).collect();
///     cluster.topic_defaults.replication_factor = 3;
///     cluster.topic_defaults.isr_min = 2;
///     config.security.cluster_secret = Secret::new(secret);
///     config
/// }
///
/// let config = node(2, b"known to these three nodes alone");
/// // `Engine::start(config)` makes the same check, and then waits until the nodes have formed their cluster.
/// highwater::config::check(&config)?;
/// # Ok::<(), highwater::config::Problems>(())
/// ```
#[derive(Debug, Clone, PartialEq)]
pub struct Config {
    /// The tuning profile, if any. At the node's start, it replaces the values that are still the built-in defaults.
    pub profile: Option<Profile>,
    /// Memory limit of the whole node in bytes. `None` means the limit of its host or container.
    pub memory_bytes: Option<u64>,
    /// Whether the start raises the soft limit on open files of the whole process to its hard limit.
    pub raise_file_limit: bool,
    /// The node's identity and addresses, the cluster's protocols, and topic defaults.
    pub cluster: Cluster,
    /// The cluster's shared secret, and the settings for TLS, logins and ACLs.
    pub security: Security,
    /// The number of shards, and the CPU cores on which threads run.
    pub cores: Cores,
    /// The data directory, and the limits of the journal and the partition logs.
    pub storage: Storage,
    /// Routing and limits for Kafka clients.
    pub kafka: Kafka,
    /// The HTTP endpoint for metrics, health checks and administration.
    pub admin: Admin,
    /// Where the sources of mirrors are described.
    pub mirror: Mirror,
    /// The format and level of diagnostic logging.
    pub log: Log,
}

/// A preset for a type of host or workload, embedded from `tuning/`. Its values override the built-in defaults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Profile {
    /// This profile suits dedicated cores and small batches. Idle shards spin before they sleep.
    Latency,
    /// This profile suits large batches. It uses more memory to make fewer, larger writes.
    Throughput,
    /// This profile suits a laptop or CI. It runs one unpinned shard with little memory and disk. Durability is
    /// unchanged.
    Dev,
}

/// The `cluster` section: the node's identity and addresses, the cluster's protocols, and topic defaults.
#[derive(Debug, Clone, PartialEq)]
pub struct Cluster {
    /// Id of the node, from 0 to [`NODE_ID_MAX`].
    pub node_id: NodeId,
    /// Whether the node runs alone or with other nodes.
    pub mode: Mode,
    /// The node's failure domain, for replica placement and reads from followers. `None` means no rack.
    pub rack: Option<String>,
    /// Listen address for Kafka clients.
    pub client_addr: SocketAddr,
    /// Address that is advertised to clients. `None` means `client_addr`.
    pub client_addr_advertised: Option<HostPort>,
    /// Listen address for other nodes.
    pub cluster_addr: SocketAddr,
    /// Address that is advertised to other nodes. `None` means `cluster_addr`.
    pub cluster_addr_advertised: Option<HostPort>,
    /// Addresses of the nodes that bootstrap the cluster, in order and without duplicates.
    pub seeds: Vec<HostPort>,
    /// Whether the node may vote, lead partitions and hold replicas.
    pub roles: Roles,
    /// The protocol for RPCs between nodes.
    pub transport: Transport,
    /// The pool size and the timeouts for connections between nodes.
    pub tcp: Tcp,
    /// Settings of `transport: quic`.
    pub quic: Quic,
    /// Settings of the Raft group that replicates the metadata.
    pub raft: Raft,
    /// Settings of partition replication from leaders to followers.
    pub replication: Replication,
    /// Settings of consumer groups.
    pub groups: Groups,
    /// How long the node keeps what clients have left, and further limits that Kafka's brokers have settings for.
    pub client_limits: ClientLimits,
    /// Settings of failure detection by gossip (SWIM).
    pub swim: Swim,
    /// Settings that a topic has unless its creator overrides them.
    pub topic_defaults: TopicDefaults,
    /// How the replicas of new partitions are placed on nodes.
    pub placement: Placement,
    /// How replicas and leaderships move between nodes by themselves.
    pub balancer: BalancerConfig,
    /// The highest feature level that the node admits, to keep the way back to an older release open. `None` means all
    /// that this release supports.
    pub feature_level_max: Option<u32>,
}

impl Cluster {
    /// Returns the feature level with which the node registers.
    #[doc(hidden)]
    pub fn feature_level(&self) -> FeatureLevel {
        let max = self.feature_level_max.and_then(|max| u16::try_from(max).ok());
        max.map_or(FeatureLevel::HIGHEST, FeatureLevel).min(FeatureLevel::HIGHEST)
    }
}

/// Highest node id. With `routing: core`, each shard is advertised with the broker id `node_id * 1024 + shard`.
/// The limit ensures that this broker id fits in an `i32`.
pub const NODE_ID_MAX: u32 = (i32::MAX as u32 >> 10) - 1;

/// Whether a node runs alone or with other nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// A single node, which is its own cluster.
    Standalone,
    /// One node of a cluster. It finds the other nodes through the seeds.
    Cluster,
}

/// The roles that a node may take.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Roles {
    /// Whether the node may vote on metadata.
    pub voter: bool,
    /// Whether the node may lead partitions.
    pub leader: bool,
    /// Whether the node may hold replicas of partitions.
    pub replica: bool,
}

impl Roles {
    /// The default: all roles are enabled.
    pub const ALL: Self = Self { voter: true, leader: true, replica: true };
}

/// Settings of Raft, with which the nodes agree on metadata.
#[derive(Debug, Clone, PartialEq)]
pub struct Raft {
    /// Target number of voters. `None` derives it from the cluster size.
    pub voters: Option<u32>,
    /// How often the Raft leader sends heartbeats to its followers.
    pub heartbeat_interval: Duration,
    /// Shortest election timeout. Each timeout is drawn at random, between this value and twice this value.
    pub election_timeout: Duration,
    /// Number of metadata changes after which a node writes a snapshot and compacts its Raft log.
    pub snapshot_threshold: u32,
}

/// Settings of the replication from leaders to followers.
#[derive(Debug, Clone, PartialEq)]
pub struct Replication {
    /// How long a follower may lag behind the leader before it leaves the ISR.
    pub lag_max: Duration,
    /// How long a restarted node that is elected waits for a second replica to compare its log with.
    pub election_wait: Duration,
    /// Maximum number of record bytes in flight on one replication stream. A stream runs from a leader's shard to
    /// a follower's shard.
    pub stream_credit_bytes: u64,
    /// Limit on the total rate at which out-of-sync replicas fetch from this node, in bytes per second.
    ///
    /// `None` makes the rate adaptive: in-sync replicas have priority, but a replica that fails to catch up is
    /// given more bandwidth.
    pub catch_up_bytes_per_second: Option<u64>,
}

/// Settings of consumer groups.
#[derive(Debug, Clone, PartialEq)]
pub struct Groups {
    /// How long the first rebalance of a group waits for further members. Each new member restarts the wait.
    pub first_rebalance_delay: Duration,
    /// The shortest session timeout that a member of a classic group may ask for.
    pub session_timeout_min: Duration,
    /// The session timeout for members that use `group.protocol=consumer`. Such members cannot choose a timeout.
    pub consumer_session_timeout: Duration,
}

/// Settings of SWIM, the gossip protocol that detects failed nodes.
#[derive(Debug, Clone, PartialEq)]
pub struct Swim {
    /// The UDP port. `None` means the port number of `cluster_addr`.
    pub port: Option<u32>,
    /// Gossip address that is advertised to other nodes. `None` means the advertised cluster address, with its
    /// port replaced by `port` if that is set.
    pub addr_advertised: Option<SocketAddr>,
    /// The protocol period: a node probes one other node in each interval.
    pub ping_interval: Duration,
    /// How long a node waits for a ping's ack before it probes indirectly. It must be shorter than
    /// `ping_interval`.
    pub ping_timeout: Duration,
    /// How many other nodes are asked to probe a node that missed a direct ping.
    pub indirect_probes: u32,
    /// The factor in the minimum suspicion timeout, which is
    /// `suspicion_multiplier * max(1, log10(nodes)) * ping_interval`.
    pub suspicion_multiplier: u32,
}

/// The `security` section: TLS, logins, ACLs, and the shared secret with which nodes authenticate each other.
#[derive(Debug, Clone, PartialEq)]
pub struct Security {
    /// The cluster's secret. At most one of `cluster_secret` and `cluster_secret_file` is set.
    pub cluster_secret: Option<Secret>,
    /// A file that holds the cluster's secret and nothing else. It is read at startup and on each reload.
    pub cluster_secret_file: Option<PathBuf>,
    /// A file with a second cluster secret. During a secret rotation, the node accepts both secrets.
    pub cluster_secret_next_file: Option<PathBuf>,
    /// Encryption and certificates between nodes.
    pub peer: PeerSecurity,
    /// The TLS settings of the Kafka listeners and the admin port.
    pub tls: Tls,
    /// Logins and ACLs of Kafka clients.
    pub clients: ClientSecurity,
}

impl Security {
    /// Returns the secret that the nodes of the cluster share. The secret is either the value of `cluster_secret`
    /// or the content of `cluster_secret_file`. Returns `None` if neither field is set.
    ///
    /// # Errors
    /// Fails if `cluster_secret_file` cannot be read or does not contain a valid secret.
    pub fn secret(&self) -> Result<Option<Secret>, String> {
        match (&self.cluster_secret, &self.cluster_secret_file) {
            (Some(secret), _) => Ok(Some(secret.clone())),
            (None, Some(path)) => {
                Secret::read(path).map(Some).map_err(|why| format!("security.cluster_secret_file: {why}"))
            }
            (None, None) => Ok(None),
        }
    }
}

/// Settings that a topic has unless its creator overrides them.
#[derive(Debug, Clone, PartialEq)]
pub struct TopicDefaults {
    /// Number of partitions of a new topic.
    pub partitions: u32,
    /// Number of replicas of each partition, including the leader.
    pub replication_factor: u32,
    /// Minimum ISR size for accepting a produce request with `acks=all`.
    pub isr_min: u32,
    /// Whether a produce request with `acks=all` waits for the in-sync replicas to flush to disk.
    pub durability: Durability,
    /// Size in bytes of the largest record batch that a producer may send.
    pub batch_bytes_max: u64,
    /// Whether old records are deleted by retention, compacted, or both.
    pub cleanup_policy: CleanupPolicy,
    /// How long records are kept. `None` means forever.
    pub retention: Option<Duration>,
    /// How many bytes of records a partition keeps. `None` means all.
    pub retention_bytes: Option<u64>,
    /// Size in bytes at which the active segment is rolled.
    pub segment_bytes: u64,
    /// Age at which the active segment is rolled.
    pub segment_age: Duration,
    /// How long a compacted topic keeps tombstones.
    pub tombstone_age: Duration,
    /// How old a record of a compacted topic must be before compaction may remove it.
    pub compaction_lag: Duration,
    /// Minimum dirty ratio for compaction: the share of the log written since the last compaction, in thousandths.
    pub dirty_permille: u32,
}

/// What happens to the old records of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CleanupPolicy {
    /// Records are deleted when they exceed the retention time or size.
    Delete,
    /// Compaction keeps the last record of each key.
    Compact,
    /// Compaction keeps the last record of each key. The retention time and size also apply.
    CompactAndDelete,
}

/// The `cores` section: which threads run on which cores. [`CorePlan::resolve`] picks the actual cores from those
/// that are usable, which means online and in the main thread's affinity mask. Cores that `control` and `shards` name
/// may lie outside that mask. A field is `None` if the configuration says `auto`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Cores {
    /// The core of the control thread. `None` means the first usable core that is not listed in `shards`.
    pub control: Option<CoreId>,
    /// One core for each shard, in shard order. At most one of `shards` and `shard_count` is set.
    pub shards: Option<Vec<CoreId>>,
    /// The number of shards, as an alternative to listing their cores in `shards`. `None` means one shard per
    /// usable core, except for the control thread's core. A CPU quota, or a low limit on memory or open files, can
    /// lower this default. A new node on a large host leaves one core in nine without a shard.
    pub shard_count: Option<u32>,
    /// Whether to pin threads to cores. `None` means yes if each thread can have a dedicated core, or if `control`
    /// or `shards` names specific cores.
    pub pin: Option<bool>,
    /// How long an idle shard busy-polls before it sleeps. With zero, it never polls. With `None`, it polls only
    /// if polling has recently found work.
    pub spin: Option<Duration>,
    /// The runtime that drives each shard's thread.
    pub runtime: Runtime,
    /// The kernel interface through which shards do their I/O.
    pub io: Io,
    /// Whether hot partitions move to idle shards, and Kafka clients to their partitions. With `None` partitions stay
    /// where they are in a program that has residents or protocols of its own.
    pub balance: Option<bool>,
    /// The shards that are kept for chosen topics or partitions.
    pub reserved: Vec<Reservation>,
    /// The cores that are kept free for the threads of a program that embeds the node.
    pub program: Option<Vec<CoreId>>,
    /// The core of the thread through which a program's handles reach other nodes. It may be the core in `control`.
    pub client: Option<CoreId>,
    /// Whether the shards poll without end, whatever `spin` says. Each then keeps its core busy.
    pub poll_shards: bool,
    /// Whether the thread through which a program's handles reach other nodes polls without end.
    pub poll_client: bool,
}

/// The runtime that drives a shard's thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Runtime {
    /// The thread runs one event loop, on the back end that [`Cores::io`] chooses, without an executor.
    #[default]
    Uring,
    /// The thread runs a glommio executor. This needs the feature `glommio`.
    Glommio,
}

/// The kernel interface through which shards do their I/O. Durability and all features are the same on each.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Io {
    /// io_uring where the host allows it, and else epoll.
    #[default]
    Auto,
    /// io_uring. The node does not start without it.
    Uring,
    /// epoll for sockets and timers, and threads for files. It does not work with glommio.
    Epoll,
}

/// The `storage` section: the data directory, and the limits of the journal and the partition logs.
#[derive(Debug, Clone, PartialEq)]
pub struct Storage {
    /// The directory for the node's metadata, journals and partition logs. It is created if it is missing.
    pub data_dir: PathBuf,
    /// Size of one journal file in bytes, a multiple of 4096. Each shard has several such files.
    pub journal_file_bytes: u64,
    /// Size of the in-memory cache of recent records, in bytes. This is the total for all shards.
    pub tail_bytes: u64,
    /// Memory for acknowledged records of `durability: replicated` that the disk has not taken yet, in bytes. This is
    /// the total for all shards. With `None`, each shard has 64 MiB.
    pub burst_bytes: Option<u64>,
    /// The bulk that the disk is given at a time beside small durable appends, in bytes, or `None` to learn it.
    pub disk_window_bytes: Option<u64>,
    /// Maximum delay before records are flushed, for topics with `durability: replicated`.
    pub flush_interval: Duration,
    /// What to do if startup recovery finds damage in journal data that was already flushed.
    pub recovery: OnDamage,
    /// The time in which the scrubber reads every segment once, or `None` if it makes no rounds.
    pub scrub_interval: Option<Duration>,
    /// Number of bytes written to the journal between two checkpoints. This is the total for all shards.
    pub checkpoint_bytes: u64,
    /// Maximum size of the journal (the write-ahead log) in bytes. This is the total for all shards.
    pub journal_bytes_max: u64,
    /// The free disk space below which producers are refused, in bytes, or `None` for what the node needs to free space.
    pub free_bytes_min: Option<u64>,
    /// Maximum number of open partition files. This is the total for all shards.
    pub open_files_max: u32,
    /// Limit on compaction's reads and writes, in bytes per second. This is the total for all shards.
    pub compaction_bytes_per_second: u64,
    /// The bucket of tiered topics.
    pub remote: Remote,
}

/// The `kafka` section: routing and limits for Kafka clients.
#[derive(Debug, Clone, PartialEq)]
pub struct Kafka {
    /// Named listeners. If there are any, they replace `cluster.client_addr`.
    pub listeners: Vec<Listener>,
    /// Whether a missing topic is created when a client first requests it.
    pub auto_create_topics: bool,
    /// Number of partitions of an auto-created topic. If `None`, [`Config::auto_create_partitions`] picks the
    /// number.
    pub auto_create_partitions: Option<u32>,
    /// Whether clients see the node as one broker, or each shard as a broker.
    pub routing: Routing,
    /// Port of shard 0 with `routing: core`. Shard `k` listens on this port + `k`.
    pub core_port_first: u32,
    /// Maximum size of a request in bytes. For a larger request, the node closes the connection without allocating
    /// a buffer.
    pub request_bytes_max: u64,
    /// Maximum number of record bytes in one fetch response. A single larger batch is returned whole.
    pub fetch_bytes_max: u64,
    /// The largest `transaction.timeout.ms` that a producer may have.
    pub transaction_timeout_ms_max: u32,
    /// Maximum number of connections of one shard. Further connections are accepted and closed at once.
    pub connections_max: u32,
    /// How long a client connection may go without traffic before the node closes it.
    pub connection_idle: Duration,
    /// Maximum number of unsent response bytes buffered for one connection. At the limit, the node stops reading
    /// requests from the connection.
    pub unsent_bytes_max: u64,
}

/// How the requests of Kafka clients reach the shard that owns a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Routing {
    /// The node has one address, and each request is passed on to the core that owns the partition.
    Node,
    /// Every shard has its own port, and clients see each shard as a separate broker.
    Core,
}

/// The `admin` section: the HTTP endpoint for metrics, health checks and administration.
#[derive(Debug, Clone, PartialEq)]
pub struct Admin {
    /// Listen address of the HTTP server for `/metrics`, `/healthz` and `/readyz`. `None` switches the server off.
    pub addr: Option<SocketAddr>,
    /// Who may send requests to the admin endpoint.
    pub access: AdminAccess,
    /// A user who may read `/metrics` without being a superuser.
    pub metrics_user: Option<String>,
    /// Additional host names that browsers may use to open the admin page.
    pub hosts: Vec<String>,
    /// Which clients may see message contents on the admin page.
    pub messages: AdminMessages,
}

/// Which clients may see message contents on the admin page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdminMessages {
    /// The admin web page never shows the contents of the messages stored in topics.
    Nowhere,
    /// The admin web page shows the contents of Kafka records only to browsers on the node's own host.
    Loopback,
    /// The admin web page shows the contents of Kafka records to everybody who can open it.
    Anywhere,
}

/// The `log` section, which configures diagnostic logging and does not concern partition logs.
///
/// Only the `highwater` program reads it. An embedded node logs to the `tracing` subscriber of its process.
#[derive(Debug, Clone, PartialEq)]
pub struct Log {
    /// Whether log lines and errors are written as text or as JSON.
    pub format: LogFormat,
    /// The log filter: a default level, `target=level` pairs, or both, as in `info,highwater::kafka=debug`.
    pub level: String,
}

/// The format of log lines and error messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Plain text for people to read.
    Human,
    /// One JSON object per line.
    Json,
}

impl Default for Config {
    fn default() -> Self {
        let local = |port| SocketAddr::from(([127, 0, 0, 1], port));
        Self {
            profile: None,
            memory_bytes: None,
            raise_file_limit: true,
            cluster: Cluster {
                node_id: NodeId(1),
                mode: Mode::Standalone,
                rack: None,
                client_addr: local(9092),
                client_addr_advertised: None,
                cluster_addr: local(9093),
                cluster_addr_advertised: None,
                seeds: Vec::new(),
                roles: Roles::ALL,
                transport: Transport::default(),
                tcp: Tcp::default(),
                quic: Quic::default(),
                raft: Raft {
                    voters: None,
                    heartbeat_interval: Duration::from_millis(75),
                    election_timeout: Duration::from_millis(300),
                    snapshot_threshold: 10_000,
                },
                replication: Replication {
                    lag_max: Duration::from_secs(10),
                    election_wait: Duration::from_secs(30),
                    stream_credit_bytes: 16 << 20,
                    catch_up_bytes_per_second: None,
                },
                groups: Groups {
                    first_rebalance_delay: Duration::from_secs(3),
                    session_timeout_min: Duration::from_secs(6),
                    consumer_session_timeout: Duration::from_secs(45),
                },
                client_limits: ClientLimits::default(),
                swim: Swim {
                    port: None,
                    addr_advertised: None,
                    ping_interval: Duration::from_millis(100),
                    ping_timeout: Duration::from_millis(50),
                    indirect_probes: 3,
                    suspicion_multiplier: 3,
                },
                topic_defaults: TopicDefaults {
                    partitions: 4,
                    replication_factor: 1,
                    isr_min: 1,
                    durability: Durability::Fsync,
                    batch_bytes_max: 4 << 20,
                    cleanup_policy: CleanupPolicy::Delete,
                    retention: Some(Duration::from_secs(7 * 86_400)),
                    retention_bytes: None,
                    segment_bytes: 1 << 30,
                    segment_age: Duration::from_secs(7 * 86_400),
                    tombstone_age: Duration::from_secs(86_400),
                    compaction_lag: Duration::ZERO,
                    dirty_permille: 500,
                },
                placement: Placement::default(),
                balancer: BalancerConfig::default(),
                feature_level_max: None,
            },
            security: Security {
                cluster_secret: None,
                cluster_secret_file: None,
                tls: Tls::default(),
                clients: ClientSecurity::default(),
                cluster_secret_next_file: None,
                peer: PeerSecurity::default(),
            },
            cores: Cores::default(),
            storage: Storage {
                data_dir: PathBuf::from("./highwater-data"),
                journal_file_bytes: 64 << 20,
                tail_bytes: 256 << 20,
                flush_interval: Duration::from_millis(50),
                recovery: OnDamage::Repair,
                scrub_interval: Some(Duration::from_secs(7 * 24 * 3600)),
                checkpoint_bytes: 512 << 20,
                journal_bytes_max: 2 << 30,
                open_files_max: 16_384,
                compaction_bytes_per_second: 64 << 20,
                burst_bytes: None,
                disk_window_bytes: None,
                free_bytes_min: None,
                remote: Remote::default(),
            },
            kafka: Kafka {
                listeners: Vec::new(),
                auto_create_topics: true,
                auto_create_partitions: None,
                routing: Routing::Node,
                core_port_first: 19092,
                request_bytes_max: 100 << 20,
                fetch_bytes_max: 55 << 20,
                transaction_timeout_ms_max: 900_000,
                connections_max: 10_000,
                connection_idle: Duration::from_secs(600),
                unsent_bytes_max: 16 << 20,
            },
            admin: Admin {
                // A node without HTTP would refuse to start.
                addr: cfg!(any(feature = "metrics", not(feature = "node"))).then(|| local(9094)),
                access: AdminAccess::Auto,
                metrics_user: None,
                hosts: Vec::new(),
                messages: AdminMessages::Loopback,
            },
            mirror: Mirror::default(),
            log: Log { format: LogFormat::Human, level: "info".into() },
        }
    }
}

impl Log {
    /// Returns a warning for a program that embeds a node and has changed this section.
    #[doc(hidden)]
    pub fn ignored_when_embedded(&self) -> Option<String> {
        let warning = "`log` is ignored: an embedded node logs to the `tracing` subscriber of its process";
        (*self != Config::default().log).then(|| warning.to_owned())
    }
}

impl Cores {
    /// Returns settings that pin the control thread to core `control`, and run one pinned shard per core in
    /// `shards`.
    pub fn pinned(control: u16, shards: impl IntoIterator<Item = u16>) -> Self {
        let shards = shards.into_iter().map(CoreId).collect();
        Self { control: Some(CoreId(control)), shards: Some(shards), ..Self::default() }
    }
}

impl Cluster {
    /// Returns the advertised client address, which defaults to the listen address.
    pub fn advertised(&self) -> HostPort {
        self.client_addr_advertised.clone().unwrap_or_else(|| self.client_addr.into())
    }

    /// Returns the address at which other nodes should reach this node. It defaults to `cluster_addr`.
    pub fn cluster_advertised(&self) -> HostPort {
        self.cluster_addr_advertised.clone().unwrap_or_else(|| self.cluster_addr.into())
    }

    /// Returns the UDP address that this node binds for gossip.
    pub fn swim_addr(&self) -> SocketAddr {
        SocketAddr::new(self.cluster_addr.ip(), self.swim_port().unwrap_or(self.cluster_addr.port()))
    }

    /// Returns the gossip address that is advertised to other nodes. Its host name is not resolved yet.
    pub fn swim_advertised(&self) -> HostPort {
        match self.swim.addr_advertised {
            Some(addr) => addr.into(),
            None => self.swim_of(&self.cluster_advertised()),
        }
    }

    /// Returns the gossip address of the node whose cluster address is `node`. The host is the same. The port is
    /// `swim.port` if that is set, and the port of `node` otherwise.
    pub fn swim_of(&self, node: &HostPort) -> HostPort {
        HostPort { host: node.host.clone(), port: self.swim_port().unwrap_or(node.port) }
    }

    fn swim_port(&self) -> Option<u16> {
        self.swim.port.map(|port| u16::try_from(port).expect("the key takes ports only"))
    }
}

impl Config {
    /// Returns the default configuration for an embedded node: data in `data_dir`,
    /// Kafka clients on a free loopback port, and no admin endpoint.
    pub fn new(data_dir: impl Into<PathBuf>) -> Self {
        let mut config = Self::default();
        config.storage.data_dir = data_dir.into();
        config.cluster.client_addr.set_port(0);
        config.admin.addr = None;
        config
    }

    /// Reads the text of a configuration file, as `highwater serve --config` does. Environment variables are ignored.
    /// The file need not have the cluster's secret, which the program can set before the start.
    ///
    /// # Errors
    /// Returns every problem found in `text`, each with its line number.
    pub fn from_yaml(text: &str) -> Result<Self, Problems> {
        let sources = Sources { file: Some(("the configuration".into(), text.into())), ..Sources::default() };
        layers::load_without_secret(&sources).map(|loaded| loaded.config)
    }

    /// Finds keys whose values are valid individually but contradict each other. Each entry names
    /// the keys and says why.
    fn conflicts(&self) -> Contradictions {
        let mut out = Contradictions::new();
        let (cluster, kafka, cores) = (&self.cluster, &self.kafka, &self.cores);
        if cluster.client_addr.ip().is_unspecified() && cluster.client_addr_advertised.is_none() {
            out.push((
                &["cluster.client_addr", "cluster.client_addr_advertised"],
                format!(
                    "`cluster.client_addr: {}` listens on every address of this host, so say which one clients should \
                     connect to: `cluster.client_addr_advertised: HOST:{}`",
                    cluster.client_addr,
                    cluster.client_addr.port()
                ),
            ));
        }
        if cores.shards.is_some() && cores.shard_count.is_some() {
            out.push((
                &["cores.shards", "cores.shard_count"],
                "`cores.shards` and `cores.shard_count` are two ways to say the same: keep one of them"
                    .into(),
            ));
        }
        let batch_bytes_max = cluster.topic_defaults.batch_bytes_max;
        if batch_bytes_max + REQUEST_OVERHEAD_BYTES > kafka.request_bytes_max {
            out.push((
                &["kafka.request_bytes_max", "cluster.topic_defaults.batch_bytes_max"],
                "`kafka.request_bytes_max` must exceed `cluster.topic_defaults.batch_bytes_max` by at least 64KiB, or \
                 the largest batch could never arrive"
                    .into(),
            ));
        }
        if batch_bytes_max > u64::from(self.storage.batch_bytes_max()) {
            out.push((
                &["storage.journal_file_bytes", "cluster.topic_defaults.batch_bytes_max"],
                "`storage.journal_file_bytes` must exceed `cluster.topic_defaults.batch_bytes_max` by at least 64KiB: a \
                 batch is never split over two files"
                    .into(),
            ));
        }
        let files_bytes = self.storage.journal_file_bytes * JOURNAL_FILES_MIN;
        // With many shards, the share of one shard may be smaller than this. Each shard still gets its four files.
        if self.storage.journal_bytes_max < files_bytes {
            out.push((
                &["storage.journal_bytes_max", "storage.journal_file_bytes"],
                format!(
                    "`storage.journal_bytes_max` must leave room for {JOURNAL_FILES_MIN} files of \
                     `storage.journal_file_bytes`: at least {}",
                    show_size(files_bytes)
                ),
            ));
        }
        if self.storage.checkpoint_bytes > self.storage.journal_bytes_max / 4 {
            out.push((
                &["storage.checkpoint_bytes", "storage.journal_bytes_max"],
                "`storage.checkpoint_bytes` must be at most a quarter of `storage.journal_bytes_max`: from half of it \
                 on producers are slowed down, and a checkpoint should have ended by then"
                    .into(),
            ));
        }
        if let Some(admin) = self.admin.addr.filter(|admin| overlap_ip(admin.ip(), cluster.client_addr.ip()))
        {
            out.extend(port_conflict(&["admin.addr", "cluster.client_addr"], admin, cluster.client_addr));
            out.extend(self.core_port_conflict(&["kafka.core_port_first", "admin.addr"], admin));
        }
        out.extend(
            self.core_port_conflict(&["kafka.core_port_first", "cluster.client_addr"], cluster.client_addr),
        );
        self.cluster_conflicts(&mut out);
        self.peer_contradictions(&mut out);
        self.listener_contradictions(&mut out);
        self.admin_contradictions(&mut out);
        self.security.clients.conflicts(&self.kafka.listeners, &mut out);
        out
    }
}

/// Minimum number of journal files per shard. One file is being written, one is ready to be written next, and two
/// hold the data that is being checkpointed.
pub const JOURNAL_FILES_MIN: u64 = 4;
/// Bytes allowed for the parts of a Produce request other than its record batch. This is a generous estimate.
pub const REQUEST_OVERHEAD_BYTES: u64 = 64 << 10;
/// Maximum number of shards per node. If each shard appears as its own Kafka broker (`routing: core`), each node
/// reserves this many broker ids.
pub const SHARDS_MAX: u32 = 1024;

fn overlap_ip(a: IpAddr, b: IpAddr) -> bool {
    a == b || a.is_unspecified() || b.is_unspecified()
}

#[cfg(test)]
mod tests;
