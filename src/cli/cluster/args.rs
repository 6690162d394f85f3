//! The arguments of `highwater cluster`, `highwater members` and `highwater dev`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

pub use super::balance::{DrainArgs, RebalanceArgs, UndrainArgs};
pub use super::balancer::BalanceArgs;
pub use super::rotate::RotateArgs;
pub use super::upgrade::UpgradeArgs;
use crate::AdminArgs;
use crate::values::{host_port, key_and_value};

/// The subcommands of `highwater cluster`.
#[derive(Debug, Subcommand)]
pub enum ClusterCommand {
    /// Show the nodes, the voters, the metadata leader, and what the loss of one node, host or rack would stop
    Status(AdminArgs),
    /// Wait until all nodes are up and all replicas are in sync; then fail with status 6 if records are set aside
    Wait(AdminArgs),
    /// Make a node join an existing cluster; the node must not be in a cluster yet
    Join(JoinArgs),
    /// Let a cluster that was founded by mistake beside another one take records again
    Keep(AdminArgs),
    /// Move a node's replicas and vote to the others, and remove it from the cluster
    Remove(RemoveArgs),
    /// Allow a dead node that lost its disk or its metadata to rejoin with the same id; it keeps the logs that it has
    Replace(ReplaceArgs),
    /// Transfer the metadata leadership to another node
    TransferLeader(TransferArgs),
    /// Move all leaderships off a node, and keep new partitions away from it until `undrain`
    Drain(DrainArgs),
    /// Put a drained node back into service
    Undrain(UndrainArgs),
    /// Show a plan that evens out bytes, traffic and leaders, or carry it out
    Rebalance(RebalanceArgs),
    /// Show what the cluster moves by itself and why, or pause that
    Balance(BalanceArgs),
    /// Show each follower's replication lag, and name the slowest follower
    Lag(AdminArgs),
    /// Show the disk use of each node and each topic
    Disk(AdminArgs),
    /// Replace the secret that the nodes share, without a restart
    RotateSecret(RotateArgs),
    /// Restart the nodes one at a time, so that each runs the binary now installed on its host, newer or older
    #[command(visible_alias = "restart")]
    Upgrade(UpgradeArgs),
}

impl ClusterCommand {
    /// Returns the options that all `cluster` subcommands share: admin address, output format and timeout.
    pub fn admin(&self) -> &AdminArgs {
        match self {
            Self::Status(admin)
            | Self::Wait(admin)
            | Self::Lag(admin)
            | Self::Disk(admin)
            | Self::Keep(admin) => admin,
            Self::Drain(args) => &args.admin,
            Self::Undrain(args) => &args.admin,
            Self::Rebalance(args) => &args.admin,
            Self::Balance(args) => &args.admin,
            Self::Upgrade(args) => &args.admin,
            Self::RotateSecret(args) => &args.admin,
            Self::Join(args) => &args.admin,
            Self::Remove(args) => &args.admin,
            Self::Replace(args) => &args.admin,
            Self::TransferLeader(args) => &args.admin,
        }
    }
}

/// The arguments of `highwater cluster join`.
#[derive(Debug, Args)]
pub struct JoinArgs {
    /// The address at which an existing member listens for other nodes (its `cluster.cluster_addr`)
    #[arg(value_name = "HOST:PORT", value_parser = host_port)]
    pub through: String,
    /// The node's admin address, the output format and the timeout.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// The arguments of `highwater cluster remove`.
#[derive(Debug, Args)]
pub struct RemoveArgs {
    /// The id of the node
    #[arg(value_name = "NODE")]
    pub node: u32,
    /// Remove a dead node together with its replicas. Fails if no other node has all records of one of its partitions
    #[arg(long)]
    pub force: bool,
    /// Let partitions lose a replica if too few nodes are left for all of them
    #[arg(long, conflicts_with = "force")]
    pub fewer_replicas: bool,
    /// The node's admin address, the output format and the timeout.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// The arguments of `highwater cluster replace`.
#[derive(Debug, Args)]
pub struct ReplaceArgs {
    /// The id of the node
    #[arg(value_name = "NODE")]
    pub node: u32,
    /// The node's admin address, the output format and the timeout.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// The arguments of `highwater cluster transfer-leader`.
#[derive(Debug, Args)]
pub struct TransferArgs {
    /// The new metadata leader [default: the voter that is least behind]
    #[arg(long, value_name = "NODE")]
    pub to: Option<u32>,
    /// The node's admin address, the output format and the timeout.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// The arguments of `highwater members`.
#[derive(Debug, Args)]
pub struct MembersArgs {
    /// The node's admin address, the output format and the timeout.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// The subcommand; without one, the members are listed.
    #[command(subcommand)]
    pub command: Option<MembersCommand>,
}

/// The subcommands of `highwater members`.
#[derive(Debug, Subcommand)]
pub enum MembersCommand {
    /// Show or change the gossip keys of a single node
    #[command(subcommand)]
    Keys(KeysCommand),
}

/// The subcommands of `highwater members keys`.
#[derive(Debug, Subcommand)]
pub enum KeysCommand {
    /// Show the keys, the key in use, and the number of datagrams received with each key
    List(AdminArgs),
    /// Add a key, and start accepting datagrams that use it
    Install(InstallArgs),
    /// Use an installed key for outgoing datagrams
    Use(KeyArgs),
    /// Remove a key that is not in use, and stop accepting datagrams with that key
    Remove(KeyArgs),
}

/// The arguments of `highwater members keys install`.
#[derive(Debug, Args)]
pub struct InstallArgs {
    /// A file that holds the secret and nothing else, 16 bytes or more
    #[arg(value_name = "SECRET_FILE")]
    pub secret_file: PathBuf,
    /// The node's admin address, the output format and the timeout.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// The arguments of `highwater members keys use` and `highwater members keys remove`.
#[derive(Debug, Args)]
pub struct KeyArgs {
    /// The number of the key, as `list` shows it
    #[arg(value_name = "KEY")]
    pub key: u8,
    /// The node's admin address, the output format and the timeout.
    #[command(flatten)]
    pub admin: AdminArgs,
}

/// The subcommands of `highwater dev`.
#[derive(Debug, Subcommand)]
pub enum DevCommand {
    /// Run a cluster of small nodes on this machine until Ctrl-C
    #[command(after_help = DEV_HELP)]
    Cluster(DevClusterArgs),
}

/// The arguments of `highwater dev cluster`.
#[derive(Debug, Args)]
pub struct DevClusterArgs {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: u16,
    /// Folder for the data of the nodes and the secret that they share
    #[arg(long, value_name = "DIR", default_value = "./highwater-dev")]
    pub data_dir: PathBuf,
    /// Kafka port of node 1. That node also uses PORT+1 for traffic between nodes and PORT+2 for metrics. Node 2 starts
    /// at PORT+10, and so on
    #[arg(long, value_name = "PORT", default_value_t = 9092, value_parser = clap::value_parser!(u16).range(1024..=65_000))]
    pub port: u16,
    /// Set a configuration key on all nodes, such as log.level=warn; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_and_value)]
    pub set: Vec<(String, String)>,
}

pub(crate) const CLUSTER_HELP: &str = "\
Examples:
  highwater cluster status
  highwater cluster status --admin 10.0.0.2:9094 --json
  highwater cluster drain 3
  highwater cluster rebalance --execute
  highwater cluster balance pause
  highwater cluster upgrade --node 1
  highwater cluster remove 3
  highwater cluster remove 3 --force
  highwater cluster replace 3
  highwater cluster transfer-leader --to 2

A new node needs no command: with the `cluster.seeds` of the others it joins by itself. It may have the id of a node that
was removed. A node that lost its disk is not removed but replaced: it comes back under its id with an empty data
directory, and gets its replicas anew.
";

pub(crate) const MEMBERS_HELP: &str = "\
Examples:
  highwater members
  highwater members --admin 10.0.0.2:9094 --json
  highwater members keys list
  highwater members keys install ./new-secret

A key is changed on one node at a time, from its own host. To change it for a cluster without a gap, run each step on every
node before the next one: `install` the new secret, `use` its key, and `remove` the old key once `list` shows that nothing
arrives under it. A node keeps its keys in its data directory. One with an empty directory starts with the key of the
cluster's secret: `install` and `use` the key of the others there too.
";

const DEV_HELP: &str = "\
Examples:
  highwater dev cluster
  highwater dev cluster --nodes 5 --data-dir /tmp/hw --set log.level=warn

Topics get three replicas, so records stay available while one node is away: `kill` or `kill -9` one of the processes and
watch the others take over. It starts again after 10 s. A node that fails by itself ends them all with its exit status.
";
