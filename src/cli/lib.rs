//! The command line of the `highwater` program. `docs/operate.md` is its manual.
//!
//! This code runs on the main thread, before the node's cores start. [`run`] calls [`Cli::parse`] and executes the
//! resulting [`Command`]. Without a subcommand, `highwater` runs `serve`.
//!
//! Each command is implemented in the file or folder of the same name. The commands share these modules:
//!
//! - `connect` and `context`: addresses and credentials
//! - `admin`: HTTP requests to the admin port
//! - `damage`: damaged replicas, with `log verify` and `partition accept-loss`
//! - `set_aside`: committed records that no log has, with `log set-aside`
//! - `values`: argument parsers
//! - `output`: tables, JSON and error messages

pub mod acl;
mod admin;
mod backup;
#[cfg(feature = "remote")]
mod bucket;
pub mod cluster;
mod config;
mod config_file;
mod connect;
mod context;
mod cores;
mod damage;
mod docs;
mod from_kafka;
pub mod group;
mod hangup;
mod hedging;
mod image;
pub mod log_inspect;
pub mod logging;
mod marker;
#[cfg(feature = "mirror")]
mod mirror;
mod moves;
mod output;
mod partition;
mod planning;
mod program;
mod progress;
mod rotation;
mod serve;
mod service;
mod set_aside;
mod supervisor;
mod supervisor_command;
#[cfg(test)]
mod tests;
mod top;
pub mod topic;
mod tune;
pub mod user;
mod values;

use clap::error::{ContextKind, ContextValue};
use clap::{CommandFactory as _, Parser, Subcommand};

pub use self::backup::{BackupCommand, RestoreCommand};
pub use self::cluster::args::*;
pub use self::config::{CheckArgs, ConfigCommand};
pub use self::connect::{AccessArgs, AdminArgs, NodeArgs};
pub use self::docs::{COMMIT, CompletionArgs, ManArgs, VersionArgs};
pub use self::group::args::{GroupArgs, GroupCommand, ResetArgs};
pub use self::log_inspect::args::{InspectArgs, LogCommand};
pub use self::partition::PartitionCommand;
pub use self::program::run;
pub use self::serve::{Overrides, ServeArgs};
pub use self::service::ServiceCommand;
pub use self::supervisor::{Stop, Supervisor};
pub use self::top::TopArgs;
pub use self::topic::args::*;
pub use self::tune::TuneCommand;
pub use self::values::{DeleteBefore, OffsetSpec, TopicOrPartition};
use highwater_base::error::ExitStatus;
pub use highwater_node::boot::plan_cores;

// The names that released versions have for these types.
#[doc(hidden)]
pub use self::{DeleteBefore as Before, OffsetSpec as Position, TopicOrPartition as Target};

/// The command line of `highwater`. Without a subcommand, it takes the arguments of `serve`.
#[derive(Debug, Parser)]
#[command(
    name = "highwater",
    version = docs::VERSION.as_str(),
    about = "A coordination and replication engine for brokers, which Kafka clients can talk to.",
    long_about = "A coordination and replication engine for brokers, which Kafka clients can talk to.\n\n\
                  Without a command it starts a standalone node on built-in defaults: data in ./highwater-data, Kafka \
                  clients on 127.0.0.1:9092, metrics on 127.0.0.1:9094, one shard on each core but the first.",
    after_help = help_end(),
    args_conflicts_with_subcommands = true,
    disable_help_subcommand = true
)]
pub struct Cli {
    #[command(flatten)]
    serve: ServeArgs,
    #[command(subcommand)]
    command: Option<Command>,
}

/// The subcommands of `highwater`.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Start a node (the default command)
    #[command(after_help = serve::SERVE_HELP)]
    Serve(ServeArgs),
    /// Check a configuration, or diff, reload or change the configuration of running nodes
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Create, change and delete topics, and write or read their records
    #[command(subcommand, after_help = TOPIC_HELP)]
    Topic(TopicCommand),
    /// List partitions, move them between nodes, elect their leaders, or give up lost records
    #[command(subcommand, after_help = partition::HELP)]
    Partition(PartitionCommand),
    /// Show the progress of consumer groups and queues, change their settings or offsets, or delete them
    #[command(subcommand, after_help = group::args::HELP)]
    Group(GroupCommand),
    /// Show the replicated services of an embedding program, take their snapshots, or skip a bad command
    #[command(subcommand, after_help = service::HELP)]
    Service(ServiceCommand),
    /// Create, list or delete users that log in with a password
    #[command(subcommand, after_help = user::HELP)]
    User(user::UserCommand),
    /// Create, list or delete the ACLs that say what users may do
    #[command(subcommand, after_help = acl::HELP)]
    Acl(acl::AclCommand),
    /// Show the nodes of the cluster; drain, rebalance, replace and upgrade them
    #[command(subcommand, after_help = CLUSTER_HELP)]
    Cluster(ClusterCommand),
    /// Show one node's view of which nodes are alive, or change its gossip keys
    #[command(args_conflicts_with_subcommands = true, after_help = MEMBERS_HELP)]
    Members(MembersArgs),
    /// Show a live view of the cluster's problems, nodes, topics and groups
    Top(TopArgs),
    /// Back up a stopped node or the metadata of a running cluster
    #[command(subcommand, after_help = backup::HELP)]
    Backup(BackupCommand),
    /// Restore a node or the metadata from a backup, or a cluster from its bucket
    #[command(subcommand, after_help = backup::HELP)]
    Restore(RestoreCommand),
    /// Check and repair the bucket of tiered topics, or give up records that it has lost
    #[cfg(feature = "remote")]
    #[command(subcommand, after_help = bucket::HELP)]
    Bucket(bucket::BucketCommand),
    /// Copy topics and the offsets of groups from a Kafka or another Highwater, and take over from it
    #[cfg(feature = "mirror")]
    #[command(subcommand, after_help = mirror::HELP)]
    Mirror(mirror::MirrorCommand),
    /// Inspect the log's files on disk, have the running nodes check them, or export records that were set aside
    #[command(subcommand)]
    Log(LogCommand),
    /// Check this host, tune its kernel for a node, or measure its disk
    #[command(subcommand, after_help = tune::HELP)]
    Tune(TuneCommand),
    /// Tools for development on your own machine
    #[command(subcommand)]
    Dev(DevCommand),
    /// Print a script for shell completion: source <(highwater completion bash)
    Completion(CompletionArgs),
    /// Write man pages into a folder
    Man(ManArgs),
    /// Print the version, the commit, and the feature levels that this program supports
    Version(VersionArgs),
}

fn help_end() -> String {
    format!(
        "Examples:\n  \
         highwater                                  start a node here and now\n  \
         highwater --profile dev --data-dir /tmp/hw start a small one\n  \
         highwater config show-default > hw.yaml    write down every key\n  \
         highwater config check hw.yaml             is it right, and where does each value come from\n  \
         highwater serve --config hw.yaml           start a node with it\n  \
         highwater topic create orders              make a topic on the node that runs here\n  \
         highwater dev cluster                      run three nodes here\n\n\
         Exit status:\n{}",
        ExitStatus::table()
    )
}

/// A usage error quotes the argument, which may be a URL with credentials.
fn redacted(mut error: clap::Error) -> clap::Error {
    for kind in [ContextKind::InvalidArg, ContextKind::InvalidValue, ContextKind::InvalidSubcommand] {
        if let Some(ContextValue::String(text)) = error.get(kind) {
            error.insert(kind, ContextValue::String(highwater_config::redact(text)));
        }
    }
    error
}

impl Cli {
    /// Parses the process's arguments. For `--help` and `--version`, prints the text and exits with [`ExitStatus::Ok`].
    /// For a usage error, prints the error and exits with [`ExitStatus::Usage`].
    pub fn parse() -> Command {
        let variable = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty());
        let line = context::complete(Self::command(), std::env::args_os().collect(), &variable);
        line.and_then(Self::try_parse_from).unwrap_or_else(|error| redacted(error).exit()).into_command()
    }

    fn into_command(self) -> Command {
        self.command.unwrap_or(Command::Serve(self.serve))
    }
}
