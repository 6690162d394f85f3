//! `highwater tune`: checks a host (`checks`), changes its kernel settings (`host`), and measures its disk (`disk`).

mod checks;
mod disk;
mod host;
mod interrupts;
mod node;
#[cfg(test)]
mod tests;

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use serde_json::json;

use self::checks::{TuneFinding, TuneVerdict};
use self::host::{KernelFiles, KernelSettingChange};
use super::config_file::{load_or_refuse, with_file};
use super::output::{environment, pretty, print, refused};
use highwater_base::error::Failure;
use highwater_config::{Config, Sources};

pub(super) const HELP: &str = "Examples:\n  \
    highwater tune check /var/lib/highwater          what this host could do better\n  \
    sudo highwater tune apply /var/lib/highwater     set it, until the next reboot\n  \
    highwater tune disk --config node.yaml --write   fit the storage settings to the disk";

/// The subcommands of `highwater tune`.
#[derive(Debug, Subcommand)]
pub enum TuneCommand {
    /// Check how well this host suits a node; changes nothing, and fails if a node would not start
    Check(HostArgs),
    /// Apply the kernel settings that `check` recommends, and print how to undo each; they last until the next reboot
    Apply(ApplyArgs),
    /// Measure the disk, and print or write storage settings that fit it; run it while the disk is idle
    Disk(DiskArgs),
}

#[derive(Debug, Args)]
struct CommonTuneArgs {
    /// The node's data directory; it need not exist yet [default: the configuration's storage.data_dir]
    #[arg(value_name = "DATA_DIR")]
    data_dir: Option<PathBuf>,
    /// The node's configuration file [default: $HIGHWATER_CONFIG]
    #[arg(long, short, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
pub struct HostArgs {
    #[command(flatten)]
    common: CommonTuneArgs,
    /// The folder that contains the host's `proc` and `sys` file systems
    #[arg(long, value_name = "DIR", default_value = "/")]
    root: PathBuf,
}

#[derive(Debug, Args)]
pub struct ApplyArgs {
    #[command(flatten)]
    host: HostArgs,
    /// Only print what would be changed
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
pub struct DiskArgs {
    #[command(flatten)]
    common: CommonTuneArgs,
    /// How long to measure
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=3600))]
    seconds: u32,
    /// Write the settings to the configuration file, and leave its other lines unchanged
    #[arg(long, requires = "config")]
    write: bool,
}

impl TuneCommand {
    /// Carries out the command.
    ///
    /// # Errors
    /// When a node would not start on this host, a setting cannot be changed, or the disk cannot be measured.
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        match self {
            Self::Check(args) => args.check(out),
            Self::Apply(args) => args.run(out),
            Self::Disk(args) => args.run(out),
        }
    }
}

impl CommonTuneArgs {
    fn sources(&self) -> Result<Sources, Failure> {
        with_file(super::Overrides::default().sources(), self.config.as_deref())
    }

    fn load(&self) -> Result<Config, Failure> {
        Ok(load_or_refuse(&self.sources()?)?.config)
    }

    /// Returns the data directory, or its nearest existing ancestor if the directory does not exist yet.
    fn folder(&self) -> Result<PathBuf, Failure> {
        let data_dir = match &self.data_dir {
            Some(data_dir) => data_dir.clone(),
            None => self.load()?.storage.data_dir,
        };
        Ok(data_dir.ancestors().find(|folder| folder.is_dir()).unwrap_or(Path::new(".")).to_owned())
    }
}

impl HostArgs {
    fn findings(&self) -> Result<Vec<TuneFinding>, Failure> {
        if !self.root.join("proc/sys").is_dir() {
            let why =
                format!("there is no proc/sys under {}: mount it, or correct --root", self.root.display());
            return Err(environment(why));
        }
        Ok(checks::all(&KernelFiles { root: self.root.clone() }, &self.common.folder()?))
    }

    fn check(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let findings = self.findings()?;
        let line = |f: &TuneFinding| format!("{:<8} {:<18} {}\n", f.verdict.word(), f.name, f.text);
        let object =
            |f: &TuneFinding| json!({ "verdict": f.verdict.word(), "check": f.name, "text": f.text });
        let text = if self.common.json {
            pretty(&findings.iter().map(object).collect())
        } else {
            findings.iter().map(line).collect()
        };
        print(out, &text)?;
        match findings.iter().find(|finding| finding.verdict == TuneVerdict::Wrong) {
            Some(wrong) => Err(refused(format!("a node would not start here: see `{}` above", wrong.name))),
            None => Ok(()),
        }
    }
}

impl ApplyArgs {
    fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let (mut text, mut objects, mut failures) = (String::new(), Vec::new(), Vec::new());
        for change in self.host.findings()?.into_iter().flat_map(|finding| finding.changes) {
            let (file, KernelSettingChange { old, new, .. }) = (change.file.display().to_string(), &change);
            let result = (!self.dry_run).then(|| change.apply());
            match &result {
                None => text += &format!("would: echo {new} > {file}        # now {old}\n"),
                Some(Ok(())) => text += &format!("set: {file} to {new}; undo: echo {old} > {file}\n"),
                Some(Err(error)) => failures.push(format!("failed: {file} stays {old}: {error}")),
            }
            objects.push(
                json!({ "file": file, "old": old, "new": new, "is_set": matches!(result, Some(Ok(()))) }),
            );
        }
        if self.dry_run || objects.is_empty() {
            text += "Nothing was changed.\n";
        }
        print(out, &if self.host.common.json { pretty(&objects.into()) } else { text })?;
        if failures.is_empty() {
            return Ok(());
        }
        let why = format!(
            "kernel settings need root, and are read-only in most containers\n{}",
            failures.join("\n")
        );
        Err(refused(why))
    }
}
