//! The arguments of `highwater topic`.

use clap::{Args, Subcommand};

pub use super::alter::{AddPartitionsArgs, AlterArgs};
pub use super::consume::ConsumeArgs;
pub use super::produce::ProduceArgs;
use crate::NodeArgs;
use crate::values::{DeleteBefore, TopicOrPartition, before, key_and_value, target};

/// The subcommands of `highwater topic`.
#[derive(Debug, Subcommand)]
pub enum TopicCommand {
    /// Create topics
    Create(CreateArgs),
    /// List all topics
    List(NodeArgs),
    /// Show partitions, leaders, offsets and settings of topics
    Describe(DescribeArgs),
    /// Delete topics and everything in them
    Delete(DeleteArgs),
    /// Delete the records before an offset
    DeleteRecords(DeleteRecordsArgs),
    /// Change settings of topics
    Alter(AlterArgs),
    /// Raise the number of partitions of topics
    AddPartitions(AddPartitionsArgs),
    /// Write each line of standard input as a record
    Produce(ProduceArgs),
    /// Print records, without joining a group
    Consume(ConsumeArgs),
}

impl TopicCommand {
    /// Returns the options that all `topic` subcommands share: bootstrap addresses, output format and timeout.
    pub fn node(&self) -> &NodeArgs {
        match self {
            Self::Create(args) => &args.node,
            Self::Alter(args) => &args.node,
            Self::AddPartitions(args) => &args.node,
            Self::Produce(args) => &args.node,
            Self::Consume(args) => &args.node,
            Self::List(node) => node,
            Self::Describe(args) => &args.node,
            Self::Delete(args) => &args.node,
            Self::DeleteRecords(args) => &args.node,
        }
    }
}

/// The arguments of `highwater topic create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Names of the topics: letters, digits, `.`, `_` and `-`
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Number of partitions [default: cluster.topic_defaults.partitions]
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=i32::MAX as i64))]
    pub partitions: Option<u32>,
    /// Number of replicas of each partition [default: cluster.topic_defaults.replication_factor]
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(i16).range(1..))]
    pub replication_factor: Option<i16>,
    /// A setting of the topics, such as max.message.bytes=1048576; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_and_value)]
    pub config: Vec<(String, String)>,
    /// Succeed for topics that exist already
    #[arg(long)]
    pub if_not_exists: bool,
    /// The bootstrap addresses, output format and timeout.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// The arguments of `highwater topic describe`.
#[derive(Debug, Args)]
pub struct DescribeArgs {
    /// Names of the topics
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// The bootstrap addresses, output format and timeout.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// The arguments of `highwater topic delete`.
#[derive(Debug, Args)]
pub struct DeleteArgs {
    /// Names of the topics
    #[arg(required = true, value_name = "NAME")]
    pub names: Vec<String>,
    /// Succeed for topics that do not exist
    #[arg(long)]
    pub if_exists: bool,
    /// The bootstrap addresses, output format and timeout.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// The arguments of `highwater topic delete-records`.
#[derive(Debug, Args)]
pub struct DeleteRecordsArgs {
    /// Topics, or single partitions of them
    #[arg(required = true, value_name = "TOPIC[:PARTITION]", value_parser = target)]
    pub targets: Vec<TopicOrPartition>,
    /// The first offset to keep, or `latest` to delete everything that consumers can read now
    #[arg(long, value_name = "OFFSET|latest", value_parser = before)]
    pub before: DeleteBefore,
    /// The bootstrap addresses, output format and timeout.
    #[command(flatten)]
    pub node: NodeArgs,
}

pub(crate) const TOPIC_HELP: &str = "\
Examples:
  highwater topic create orders --partitions 8 --replication-factor 3
  highwater topic create audit --config max.message.bytes=1048576 --if-not-exists
  highwater topic list --bootstrap broker1.example:9092 --json
  highwater topic describe orders
  highwater topic alter orders --set retention.ms=86400000
  highwater topic add-partitions orders --total 16
  echo o-17:filled | highwater topic produce orders --key-separator : --header source=shop
  highwater topic consume orders --from 15min --follow --format '%o %k %v\\n'
  highwater topic delete orders audit
  highwater topic delete-records orders:3 --before 250000
  highwater topic delete-records orders --before latest
";
