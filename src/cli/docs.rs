//! The commands `highwater completion`, `highwater man` and `highwater version` produce shell completions, man pages
//! and the version.

use std::io::Write;
use std::path::PathBuf;
use std::sync::LazyLock;

use clap::{Args, CommandFactory as _};
use clap_complete::Shell;
use serde::{Deserialize, Serialize};

use super::Cli;
use super::output::{file_error, print, show, write};
use highwater_base::error::Failure;
use highwater_metadata::image::FeatureLevel;

/// The arguments of `highwater completion`.
#[derive(Debug, Args)]
pub struct CompletionArgs {
    /// The shell for which to print the completion script
    shell: Shell,
}

impl CompletionArgs {
    /// Prints the completion script to `out`.
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        // The generator panics if a write fails, so it writes to memory.
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut Cli::command(), "highwater", &mut script);
        write(out, &script).map(drop)
    }
}

/// The arguments of `highwater man`.
#[derive(Debug, Args)]
pub struct ManArgs {
    /// The folder for the pages, such as /usr/local/share/man/man1
    dir: PathBuf,
}

impl ManArgs {
    /// Writes a man page for each command.
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        std::fs::create_dir_all(&self.dir)
            .and_then(|()| clap_mangen::generate_to(Cli::command(), &self.dir))
            .map_err(file_error(&self.dir))?;
        print(out, &format!("wrote highwater.1 and a page for each command to {}\n", self.dir.display()))
    }
}

/// The commit that the program was built from.
pub const COMMIT: &str = env!("BUILD_COMMIT");

/// What `--version` prints after the program's name.
pub(super) static VERSION: LazyLock<String> = LazyLock::new(|| {
    format!("{} (commit {COMMIT}, feature level {})", env!("CARGO_PKG_VERSION"), FeatureLevel::HIGHEST.0)
});

/// The arguments of `highwater version`.
#[derive(Debug, Args)]
pub struct VersionArgs {
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

/// The output of `highwater version --json`. A running node parses this output before it restarts into a newly
/// installed binary, so other releases must be able to read it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct VersionInfo {
    pub version: String,
    #[serde(default)]
    pub commit: String,
    pub feature_level: u16,
}

impl VersionArgs {
    /// Prints the version, the commit and the highest feature level of this program.
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let own = VersionInfo {
            version: env!("CARGO_PKG_VERSION").into(),
            commit: COMMIT.into(),
            feature_level: FeatureLevel::HIGHEST.0,
        };
        let text =
            format!("highwater {}, feature levels up to {}\ncommit {COMMIT}", own.version, own.feature_level);
        show(out, self.json, &text, &serde_json::json!(own))
    }
}
