//! `highwater config`: checks a configuration, or prints the default one.

use std::path::PathBuf;

use clap::{Args, Subcommand};

use super::serve::{Overrides, load_or_refuse, with_file};
use crate::config::{Memory, memory_limit, render_effective, render_reference};
use crate::error::{ExitStatus, Failure};
use crate::runtime::boot::plan_cores;

/// The subcommands of `highwater config`.
#[derive(Debug, Subcommand)]
pub enum ConfigCommand {
    /// Print every error of a configuration, or the effective one with the origin of each value
    ///
    /// Reads the same layers as `serve`: defaults, profile, file, HIGHWATER_* variables, flags. Also fits the cores to
    /// this host.
    Check(CheckArgs),
    /// Print a commented configuration with every key at its default
    ShowDefault,
}

/// The arguments of `highwater config check`.
#[derive(Debug, Args)]
pub struct CheckArgs {
    /// The file to check; without it, the configuration that `highwater` would use
    file: Option<PathBuf>,
    /// Do not check whether the cores exist on this host
    #[arg(long)]
    any_host: bool,
    #[command(flatten)]
    overrides: Overrides,
}

impl ConfigCommand {
    /// Carries out the command, and returns what is to be printed to standard output.
    pub fn run(&self) -> Result<String, Failure> {
        match self {
            Self::ShowDefault => Ok(render_reference()),
            Self::Check(args) => {
                let loaded = load_or_refuse(&with_file(args.overrides.sources(), args.file.as_deref())?)?;
                let mut out = render_effective(&loaded);
                for warning in &loaded.warnings {
                    out.push_str(&format!("\n# Warning: {warning}.\n"));
                }
                if !args.any_host {
                    let (plan, _) = plan_cores(&loaded)?;
                    let memory = Memory::plan(&loaded.config, memory_limit(), plan.shards.len());
                    if let Some(why) = memory.too_little() {
                        return Err(Failure::new(ExitStatus::Environment, why));
                    }
                    out.push_str(&format!("\n# On this host: {plan}.\n# Memory: {memory}.\n"));
                }
                Ok(out)
            }
        }
    }
}
