//! `highwater config`: checks a configuration. For running nodes, it also shows pending changes, reloads the
//! configuration, or sets keys.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use highwater_shards::ids::NodeId;
use serde_json::json;

use super::AdminArgs;
use super::config_file::{read_kafka_file, with_file};
use super::moves::{not_a_member, summary};
use super::output::{CommandResults, pretty, print, printable, refused};
use super::serve::Overrides;
use super::supervisor_command::SupervisorCommand;
use super::values::key_and_value;
use crate::from_kafka::{NodeHints, add_default_listener, render, translate};
use highwater_base::error::{ExitStatus, Failure};
use highwater_config::declared::{Authority, authority_of};
use highwater_config::reload::{ConfigDifference, effective};
use highwater_config::{Memory, Origin, memory_limit, render_effective, render_reference};
use highwater_node::boot::{check_files, plan_cores};
use highwater_runtime::io_backend::{IoStatus, executors_of};
use highwater_runtime::mismatches::Mismatch;

/// The subcommands of `highwater config`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Check a configuration and print all errors; if it is valid, print each effective value and its origin
    ///
    /// Reads the same layers as `serve`: defaults, profile, file, HIGHWATER_* variables, flags. Also checks the
    /// configured cores against this host, and reads the certificates, secrets and other files that a start would read.
    Check(CheckArgs),
    /// Print a commented configuration with every key at its default
    ShowDefault,
    /// Translate a Kafka broker's server.properties into a configuration, and print it
    ///
    /// Comments name each setting that has no counterpart, and what a node needs besides.
    FromKafka {
        /// The broker's properties file
        file: PathBuf,
    },
    /// Show what a reload or a restart would change on each running node, and in which keys the nodes differ
    Diff(NodesArgs),
    /// Make running nodes reload their configuration, as SIGHUP does for a single node
    Reload(NodesArgs),
    /// Change configuration keys on running nodes until their next reload or restart
    Set {
        /// The keys to set, such as log.level=debug or cluster.replication.catch_up_bytes_per_second=50MiB
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = key_and_value)]
        settings: Vec<(String, String)>,
        /// The nodes to change.
        #[command(flatten)]
        nodes: NodesArgs,
    },
}

/// Selects the running nodes that a `config` command acts on.
#[derive(Debug, Args)]
pub struct NodesArgs {
    /// Use only this node [default: all nodes of the cluster]
    #[arg(long)]
    node: Option<u32>,
    #[command(flatten)]
    admin: AdminArgs,
}

/// The arguments of `highwater config check`.
#[derive(Debug, Args)]
pub struct CheckArgs {
    /// The file to check; if omitted, the configuration that `highwater` would use is checked
    file: Option<PathBuf>,
    /// Do not check whether the cores and the files exist on this host
    #[arg(long)]
    any_host: bool,
    /// Print JSON instead of YAML
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    overrides: Overrides,
}

impl ConfigCommand {
    /// Runs the command, and returns the text for standard output.
    pub fn run(&self) -> Result<String, Failure> {
        let mut out = Vec::new();
        self.run_to(&mut out)?;
        Ok(String::from_utf8_lossy(&out).into_owned())
    }

    /// Runs the command and prints to `out`. If some nodes fail, the results from the other nodes are still printed.
    pub fn run_to(&self, out: &mut dyn Write) -> Result<(), Failure> {
        match self {
            Self::ShowDefault => print(out, &render_reference()),
            Self::FromKafka { file } => print(out, &from_kafka(file)?),
            Self::Check(args) => print(out, &check(args)?),
            Self::Diff(nodes) => {
                let compared = nodes.run(&SupervisorCommand::Diff, "a reload applies it", out);
                nodes.print_mismatches(out).and(compared)
            }
            Self::Reload(nodes) => nodes.run(&SupervisorCommand::Reload, "applied", out),
            Self::Set { settings, nodes } => nodes.run(
                &SupervisorCommand::Set(settings.clone()),
                "applied until the next reload or restart",
                out,
            ),
        }
    }
}

impl NodesArgs {
    /// Prints the keys whose values on the running nodes are not those that the cluster uses.
    fn print_mismatches(&self, out: &mut dyn Write) -> Result<(), Failure> {
        if self.admin.json {
            return Ok(());
        }
        // An older release has no such route.
        let all: Vec<Mismatch> = self.admin.get("/cluster/mismatches").unwrap_or_default();
        let is_shown =
            |it: &&Mismatch| it.key.is_some() && self.node.is_none_or(|id| it.nodes.contains(&NodeId(id)));
        print(out, &String::from_iter(all.iter().filter(is_shown).map(|it| printable(&it.summary()) + "\n")))
    }

    /// Sends a request to the selected nodes, and prints the changed configuration keys that each node reports. Each
    /// key is labeled either "needs a restart" or with the text in `live`.
    fn run(&self, command: &SupervisorCommand, live: &str, out: &mut dyn Write) -> Result<(), Failure> {
        let answers = match self.node.map(NodeId) {
            Some(node) => {
                // A node that is in no cluster yet knows no ids, and still takes commands.
                let nodes = summary(&self.admin)?.nodes;
                if !nodes.is_empty() && !nodes.contains_key(&node) {
                    return Err(not_a_member(node));
                }
                [(node, Ok(command.send_to(&self.admin, node)?))].into()
            }
            None => command.send_to_all::<Vec<ConfigDifference>>(&self.admin)?,
        };
        let mut outcome = CommandResults::new(self.admin.json);
        for (node, answer) in answers {
            let line = |it: &ConfigDifference| {
                let effect = match authority_of(&it.key) {
                    Authority::Members => "needs a restart, and counts once all nodes run with it".into(),
                    Authority::RunningNodes => format!("{live}, and counts once all running nodes have it"),
                    Authority::EachNode if it.needs_restart => "needs a restart".into(),
                    Authority::EachNode => live.to_owned(),
                };
                printable(&format!("node {node}: {}: {} -> {} ({effect})", it.key, it.old, it.new))
            };
            match answer {
                Ok(changes) => {
                    let lines = changes.iter().map(line).reduce(|all, line| all + "\n" + &line);
                    let text = lines.unwrap_or_else(|| format!("node {node}: no changes"));
                    outcome.done(text, json!({"node": node, "changes": changes}));
                }
                Err(failure) => outcome.failures.push(failure.message),
            }
        }
        outcome.finish(&[], 0, out)
    }
}

fn from_kafka(file: &Path) -> Result<String, Failure> {
    let mut properties = read_kafka_file(file)?;
    add_default_listener(&mut properties);
    let hints = NodeHints { has_dual_stack: super::image::has_dual_stack(), ..NodeHints::default() };
    let translation = translate(properties, hints).map_err(|why| refused(why.to_string()))?;
    if translation.keys.iter().all(|key| key.source.origin == Origin::Default) {
        let why = "has none of a Kafka broker's settings that have a counterpart, such as `log.dirs=` or `listeners=`";
        return Err(refused(format!("{} {why}", file.display())));
    }
    Ok(render(&translation))
}

fn check(args: &CheckArgs) -> Result<String, Failure> {
    let mut loaded = args.overrides.load(&with_file(args.overrides.sources(), args.file.as_deref())?)?.loaded;
    loaded.warnings.extend(loaded.config.security.secret_warnings());
    let mut out = render_effective(&loaded);
    for warning in &loaded.warnings {
        out.push_str(&format!("\n# Warning: {warning}.\n"));
    }
    if !args.any_host {
        let problems = check_files(&loaded.config);
        if !problems.is_empty() {
            let hint = "a node of this user would not start here; `--any-host` leaves the files unchecked";
            return Err(refused(format!("{}\n{hint}", problems.join("\n"))));
        }
        let (plan, _) = plan_cores(&loaded)?;
        let memory = Memory::plan(&loaded.config, memory_limit(), plan.shards.len());
        if let Some(why) = memory.too_little() {
            return Err(Failure::new(ExitStatus::Environment, why));
        }
        out.push_str(&format!("\n# On this host: {plan}.\n# Memory: {memory}.\n"));
        // The node may have other rights than this shell, so a refusal does not fail the check.
        let io = IoStatus::choose(&loaded.config.cores, &executors_of(&loaded.config.cores));
        out.push_str(&match io {
            Ok(io) => format!("# I/O back end: {}.\n", io.name()),
            Err(why) => format!("# Warning: {why}.\n"),
        });
    }
    if args.json {
        let keys = effective(&loaded)
            .map(|(key, value, origin)| json!({"key": key, "value": value, "origin": origin}));
        return Ok(pretty(&json!({"keys": keys.collect::<Vec<_>>(), "warnings": loaded.warnings})));
    }
    Ok(out)
}
