//! Implements `highwater backup` and `highwater restore`. Both work on either a stopped node's data directory or a
//! running cluster's metadata.

#[cfg(feature = "remote")]
mod bucket;
mod folder;
mod metadata;

use std::io::Write;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use highwater_shards::ids::NodeId;

use super::output::refused;
use super::{AdminArgs, ServeArgs};
use highwater_base::error::Failure;

pub(super) const HELP: &str = "\
Examples:
  highwater backup node /backups/node-1 --config /etc/highwater/node.yaml
  highwater backup verify /backups/node-1
  highwater restore node /backups/node-1 --data-dir /var/lib/highwater
  highwater restore node /backups/node-1 --config drill1.yaml --drill
  highwater backup metadata cluster.backup
  highwater restore metadata cluster.backup
  highwater restore bucket --yes

The nodes of a cluster are backed up while all are stopped, and restored together. A single node that lost its disk needs no
backup: see `highwater cluster replace`.
";

/// The subcommands of `highwater backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Copy the data directory of a stopped node into a new folder, with checksums
    #[command(mut_arg("drill", |arg| arg.hide(true)))]
    Node(FolderArgs),
    /// Save the topics, settings, users and ACLs of a running cluster to a new file; records are not saved
    Metadata(FileArgs),
    /// Read a node backup or a metadata backup in full, and check it for damage
    Verify {
        /// The folder of a node backup, or the file of a metadata backup
        backup: PathBuf,
        /// Print JSON instead of text
        #[arg(long)]
        json: bool,
    },
}

/// The subcommands of `highwater restore`.
#[derive(Debug, Subcommand)]
pub enum RestoreCommand {
    /// Check the backup of a node, and copy it into an empty data directory
    Node(FolderArgs),
    /// Restore a metadata backup into a running cluster, creating only what is missing
    Metadata(FileArgs),
    /// Restore a lost cluster from its bucket into a new, running one that has the same storage.remote.url
    #[cfg(feature = "remote")]
    Bucket(bucket::BucketArgs),
}

/// The arguments of `highwater backup node` and `highwater restore node`.
#[derive(Debug, Args)]
pub struct FolderArgs {
    /// The folder of the backup
    backup: PathBuf,
    /// The node's data directory [default: that of its configuration]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// The node's configuration file; can also be set with HIGHWATER_CONFIG
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Give the copies a cluster id of their own, a read-only bucket and paused mirrors, to run beside the original
    #[arg(long)]
    drill: bool,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

/// The arguments of `highwater backup metadata` and `highwater restore metadata`.
#[derive(Debug, Args)]
pub struct FileArgs {
    /// The file of the backup
    file: PathBuf,
    #[command(flatten)]
    admin: AdminArgs,
}

impl FolderArgs {
    /// Returns the data directory and the configured node id. The id is `None` if `--data-dir` is
    /// given without `--config`.
    fn locate(&self) -> Result<(PathBuf, Option<NodeId>), Failure> {
        if let (Some(data_dir), None) = (&self.data_dir, &self.config) {
            return Ok((data_dir.clone(), None));
        }
        let config = ServeArgs { config: self.config.clone(), ..ServeArgs::default() }.load().1?.config;
        Ok((self.data_dir.clone().unwrap_or(config.storage.data_dir), Some(config.cluster.node_id)))
    }
}

impl BackupCommand {
    /// Carries out the command, and prints to `out` (standard output).
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        match self {
            Self::Node(args) if args.drill => {
                Err(refused("--drill is an option of `highwater restore node`"))
            }
            Self::Node(args) => {
                let done = format!("backed up to {}", args.backup.display());
                folder::back_up(&args.locate()?.0, &args.backup)?.report(&done, args.json, out)
            }
            Self::Metadata(args) => metadata::back_up(args, out),
            Self::Verify { backup, json } if backup.is_dir() => {
                folder::verify(backup)?.report("the backup is intact", *json, out)
            }
            Self::Verify { backup, json } => metadata::verify(backup, "the backup is intact", *json, out),
        }
    }
}

impl RestoreCommand {
    /// Carries out the command, and prints to `out` (standard output).
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        match self {
            Self::Node(args) if args.backup.is_file() => {
                Err(refused("the backup of a node is a folder; for a file use `highwater restore metadata`"))
            }
            Self::Metadata(args) if args.file.is_dir() => {
                Err(refused("a backup of the metadata is a file; for a folder use `highwater restore node`"))
            }
            Self::Node(args) => {
                let (data_dir, node) = args.locate()?;
                let done = format!("restored to {}", data_dir.display());
                folder::restore(&args.backup, &data_dir, node, args.drill)?.report(&done, args.json, out)?;
                super::progress::step("in a cluster, restore every node before you start any of them");
                Ok(())
            }
            Self::Metadata(args) => metadata::restore(args, out),
            #[cfg(feature = "remote")]
            Self::Bucket(args) => bucket::restore(args, out),
        }
    }
}
