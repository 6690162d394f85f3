//! `highwater log set-aside`: lists the committed records that nodes have set aside, writes them into a topic, or
//! discards them. The files are reached through the admin port of any node.
//!
//! `files` reads the batches, `contents` checks them, `export` merges the copies of the nodes, and `sink` writes.

mod contents;
mod export;
mod files;
mod sink;
#[cfg(test)]
mod tests;

use std::io::Write;

use clap::{Args, Subcommand};
use serde_json::json;

use self::files::NodeFolder;
use super::admin::{AdminApi, AdminHttpClient};
use super::output::{TextTable, count, printable, refused, show, size};
use super::progress::step;
use super::values::{TopicOrPartition, target};
use super::{AdminArgs, damage};
use highwater_admin::set_aside::{LISTED_MAX, SetAsideFolder, SetAsideInventory};
use highwater_base::error::Failure;
use highwater_base::text::command;

pub(super) const HELP: &str = "\
Examples:
  highwater log set-aside list
  highwater topic create orders-recovered --config retention.ms=-1 --config highwater.durability=fsync
  highwater log set-aside export orders --to orders-recovered
  highwater log set-aside discard orders:3 --yes

A topic that the cluster no longer knows is named by its id.
";
/// The most folders that `cluster status` shows.
const SHOWN_MAX: usize = 20;

/// The subcommands of `highwater log set-aside`.
#[derive(Debug, Subcommand)]
#[non_exhaustive]
pub enum SetAsideCommand {
    /// List the set-aside folders of all nodes
    List(AdminArgs),
    /// Write the records into a topic, and then delete their folders
    #[command(after_help = export::HELP)]
    Export(export::ExportArgs),
    /// Delete the records for good
    Discard(DiscardArgs),
}

/// The arguments of `highwater log set-aside discard`.
#[derive(Debug, Args)]
pub struct DiscardArgs {
    /// The topic, by name or id, or one partition of it
    #[arg(value_name = "TOPIC[:PARTITION]", value_parser = target)]
    source: TopicOrPartition,
    /// Only the folders of this node
    #[arg(long, value_name = "NODE")]
    node: Option<u32>,
    /// Delete the records. Without this, only show their folders
    #[arg(long, visible_alias = "execute")]
    yes: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

impl SetAsideCommand {
    pub(super) fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        match self {
            Self::List(admin) => list(admin, out),
            Self::Export(args) => args.run(out),
            Self::Discard(args) => args.run(out),
        }
    }
}

fn list(admin: &AdminArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let all = fetch_inventory(&mut AdminHttpClient::new(admin)?)?;
    let text = match all.folders.first() {
        Some(first) => table(&all.folders) + &advice(first),
        None if all.unknown.is_empty() => "nothing is set aside".into(),
        None => "nothing is set aside on the nodes that answered".into(),
    };
    show(out, admin.json, &text, &json!(all))
}

impl DiscardArgs {
    fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let node = &mut AdminHttpClient::new(&self.admin)?;
        let folders = chosen(node, &self.source, self.node)?;
        if self.yes {
            folders.iter().try_for_each(|folder| NodeFolder::open(node, folder)?.remove(node))?;
        }
        let end = match self.yes {
            true => format!("discarded {}", count(folders.len(), "folder")),
            false => "nothing was discarded: add --yes to do that, which cannot be undone".into(),
        };
        let value = json!({ "executed": self.yes, "folders": folders });
        show(out, self.admin.json, &(table(&folders) + &end), &value)
    }
}

/// Asks for the folders of all nodes, and warns of those that the answer may lack.
fn fetch_inventory(node: &mut dyn AdminApi) -> Result<SetAsideInventory, Failure> {
    let too_old = || refused("the node does not know this command: upgrade it, or ask another one");
    let all = damage::fetch_if_supported(node)?.and_then(|survey| survey.set_aside).ok_or_else(too_old)?;
    for (id, why) in &all.unknown {
        step(&format!("warning: {}, so its folders are left out", damage::silence(*id, *why)));
    }
    if all.unlisted > 0 {
        let more = all.unlisted;
        step(&format!("warning: a node lists {LISTED_MAX} folders at a time, which leaves out {more}"));
    }
    Ok(all)
}

/// Returns the folders of `source`, and fails if there is none.
fn chosen(
    node: &mut dyn AdminApi,
    source: &TopicOrPartition,
    only: Option<u32>,
) -> Result<Vec<SetAsideFolder>, Failure> {
    let mut folders = fetch_inventory(node)?.folders;
    folders.retain(|it| {
        (it.topic_name() == source.topic || it.topic_id == source.topic)
            && source.partition.is_none_or(|index| index.cast_unsigned() == it.partition)
            && only.is_none_or(|id| id == it.node.0)
    });
    if folders.is_empty() {
        return Err(refused(printable(&format!(
            "nothing of {source} is set aside there; `highwater log set-aside list` shows what is"
        ))));
    }
    Ok(folders)
}

fn table(folders: &[SetAsideFolder]) -> String {
    let mut table = TextTable::text(&["PARTITION", "NODE", "SET ASIDE", "FOLDER"]);
    for it in folders {
        table.row([printable(&it.name()), it.node.to_string(), size(it.bytes), printable(&it.folder)]);
    }
    table.render("")
}

/// Says what to do about a folder, with the safe step first.
pub(super) fn advice(folder: &SetAsideFolder) -> String {
    printable(&format!(
        "no log has these records: `{}` writes them into a topic, and `highwater log set-aside discard` deletes them",
        command("log set-aside export", folder.topic_name(), " --to TOPIC")
    ))
}

/// Renders the section of `cluster status`, which is empty if nothing is set aside.
pub(super) fn render(all: &SetAsideInventory) -> String {
    let Some(first) = all.folders.first() else { return String::new() };
    let (shown, rest) = all.folders.split_at(all.folders.len().min(SHOWN_MAX));
    let more = match rest.len() as u64 + all.unlisted {
        0 => String::new(),
        more => format!("and {}; see `highwater log set-aside list`\n", count(more, "more folder")),
    };
    format!("\n{}{more}{}\n", table(shown), advice(first))
}
