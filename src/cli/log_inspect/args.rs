//! The arguments of `highwater log`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use crate::damage::verify;
use crate::set_aside::{self, SetAsideCommand};

/// The subcommands of `highwater log`.
#[derive(Debug, Subcommand)]
pub enum LogCommand {
    /// Print the contents of journal, segment, index and checkpoint files, and verify them in full
    #[command(after_help = INSPECT_HELP)]
    Inspect(InspectArgs),
    /// Have the running nodes check all their segments now, and wait until the damage is repaired
    #[command(after_help = verify::HELP)]
    Verify(Box<verify::VerifyArgs>),
    /// List committed records that nodes have set aside, write them into a topic, or discard them
    #[command(subcommand, after_help = set_aside::HELP)]
    SetAside(Box<SetAsideCommand>),
}

/// The arguments of `highwater log inspect`.
#[derive(Debug, Args)]
pub struct InspectArgs {
    /// A single file of the log, a data directory, or the folder of a journal or a partition
    #[arg(value_name = "PATH")]
    pub path: PathBuf,
    /// Also list every batch, every index entry, and every partition log recorded in a checkpoint
    #[arg(long)]
    pub batches: bool,
    /// Print JSON instead of text, one object per line
    #[arg(long)]
    pub json: bool,
}

const INSPECT_HELP: &str = "\
Examples:
  highwater log inspect ./highwater-data
  highwater log inspect ./highwater-data/journal-0 --batches
  highwater log inspect ./highwater-data/partitions/<topic id>-0/00000000000000000000-000000.log --json

It only reads, takes no lock, and may run beside a node. A running node writes on and deletes while this reads: then the
tail of a file may look torn, and a file may be gone. What is not right is printed with file, position and reason:
`damaged` ends with exit status 6; `torn` is what a crash may leave behind what was promised, and is cut off at start.
Damage that a checkpoint records counts too, until the node has repaired it and written the next checkpoint.
";
