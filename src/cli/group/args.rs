//! The arguments of `highwater group`.

use clap::{Args, Subcommand};

use crate::NodeArgs;
pub use crate::values::OffsetSpec;
use crate::values::{TopicOrPartition, key_and_value, position, target};

// The name that released versions have for this type.
#[doc(hidden)]
pub use self::OffsetSpec as Position;

/// The examples and notes at the end of `highwater group --help`.
pub const HELP: &str = "\
Examples:
  highwater group list
  highwater group describe billing
  highwater group reset-offsets billing --to earliest
  highwater group reset-offsets billing --topic orders:3 --to 250000 --execute
  highwater group delete billing
  highwater group alter mailers --set share.delivery.count.limit=10
  highwater group redrive mailers

Offsets can be reset while the group has no members. `reset-offsets` shows what it would do, and does it with --execute.
";

/// The subcommands of `highwater group`.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// List all groups
    List(NodeArgs),
    /// Show the members of groups, and each partition's committed offset and lag
    Describe(GroupArgs),
    /// Change the committed offsets of a group that has no members
    ResetOffsets(ResetArgs),
    /// Delete groups that have no members, and their committed offsets
    Delete(GroupArgs),
    /// Put the dead letters of a share group back into its queue
    Redrive(RedriveArgs),
    /// Show or change the settings of a group, which need not exist yet
    Alter(SettingsArgs),
}

/// The arguments of `highwater group describe` and `highwater group delete`.
#[derive(Debug, Args)]
pub struct GroupArgs {
    /// Names of the groups
    #[arg(required = true, value_name = "GROUP")]
    pub names: Vec<String>,
    /// The bootstrap addresses, output format and timeout.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// The arguments of `highwater group alter`.
#[derive(Debug, Args)]
#[non_exhaustive]
pub struct SettingsArgs {
    /// The name of the group
    #[arg(value_name = "GROUP")]
    pub group: String,
    /// Set a setting; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_and_value)]
    pub set: Vec<(String, String)>,
    /// Return a setting to its default; may be repeated
    #[arg(long, value_name = "KEY")]
    pub unset: Vec<String>,
    /// The bootstrap addresses, output format and timeout.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// The arguments of `highwater group redrive`.
#[derive(Debug, Args)]
#[non_exhaustive]
pub struct RedriveArgs {
    /// The name of the share group
    #[arg(value_name = "GROUP")]
    pub group: String,
    /// The bootstrap addresses, output format and timeout.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// The arguments of `highwater group reset-offsets`.
#[derive(Debug, Args)]
pub struct ResetArgs {
    /// The name of the group
    #[arg(value_name = "GROUP")]
    pub group: String,
    /// The topic or partition to reset; may be repeated [default: all partitions for which the group has offsets]
    #[arg(long = "topic", value_name = "TOPIC[:PARTITION]", value_parser = target)]
    pub targets: Vec<TopicOrPartition>,
    /// Where to resume: earliest, latest, an offset, an age (15min), a time (2026-03-01T12:00:00Z), or @MS
    /// (milliseconds since 1970)
    #[arg(long, value_name = "POSITION", value_parser = position)]
    pub to: OffsetSpec,
    /// Commit the new offsets; without this flag they are only shown
    #[arg(long)]
    pub execute: bool,
    /// The bootstrap addresses, output format and timeout.
    #[command(flatten)]
    pub node: NodeArgs,
}
