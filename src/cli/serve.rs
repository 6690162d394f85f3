//! The arguments of `highwater serve`, and how the configuration is loaded from them.

use std::ffi::OsString;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use clap::Args;

use super::values::key_and_value;
use highwater_base::error::{ExitStatus, Failure};
use highwater_node::config::{
    ENV_CONFIG, FILE_BYTES_MAX, LoadedConfig, LogFormat, Setting, Sources, decode, load, log_format,
};

/// Maximum number of bytes read from a configuration file. This is one more than the size limit, so that an oversized
/// file is detected.
const READ_BYTES_MAX: u64 = FILE_BYTES_MAX as u64 + 1;

/// The arguments of `highwater serve`, and of `highwater` without a subcommand.
#[derive(Debug, Args, Default)]
pub struct ServeArgs {
    /// The configuration file (YAML); can also be set with HIGHWATER_CONFIG
    #[arg(long, short, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    #[command(flatten)]
    pub(super) overrides: Overrides,
}

/// Flags that set configuration keys, overriding all other sources.
#[derive(Debug, Args, Default)]
pub struct Overrides {
    /// Where the node keeps its data [default: ./highwater-data]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<String>,
    /// IP address and port for Kafka clients [default: 127.0.0.1:9092]
    #[arg(long, value_name = "ADDR")]
    listen: Option<String>,
    /// HOST:PORT that clients are told to connect to [default: that of --listen]
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// IP address and port for metrics and health, or `none` [default: 127.0.0.1:9094]
    #[arg(long, value_name = "ADDR")]
    admin: Option<String>,
    /// Cores to use: `auto`, or a list such as 0-2. The first is the control core; the rest run shards [default: auto]
    #[arg(long, value_name = "CORES")]
    cores: Option<String>,
    /// A preset that replaces the defaults: latency, throughput or dev
    #[arg(long, value_name = "NAME")]
    profile: Option<String>,
    /// Set any key, such as kafka.auto_create_topics=false; may be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_and_value)]
    set: Vec<(String, String)>,
}

pub(super) const SERVE_HELP: &str = "\
Examples:
  highwater serve --config /etc/highwater.yaml
  highwater serve --data-dir /var/lib/highwater --listen 0.0.0.0:9092 --advertise broker1.example:9092
  highwater serve --cores 0-3 --set storage.tail_bytes=1GiB
  HIGHWATER_CORES_SHARDS=1,2 highwater serve

Later layers win: built-in defaults, the profile, the file, HIGHWATER_* variables, flags.
`highwater config show-default` prints every key. SIGTERM and SIGINT stop the node cleanly; SIGHUP reloads.
";

impl ServeArgs {
    /// Returns the command-line arguments for running `config check` on this configuration. The check runs in the
    /// installed binary, which may be a different release, so the arguments use only syntax that every release accepts.
    pub(super) fn check_line(&self) -> Vec<OsString> {
        let settings =
            self.overrides.settings().into_iter().map(|it| format!("--set={}={}", it.path, it.value).into());
        let words = ["config", "check"].map(OsString::from);
        words.into_iter().chain(self.config.clone().map(OsString::from)).chain(settings).collect()
    }

    /// Loads the node's configuration from all layers. Also returns the log format, which is needed to print the error
    /// if the configuration is invalid.
    pub fn load(&self) -> (LogFormat, Result<LoadedConfig, Failure>) {
        let sources = self.overrides.sources();
        match with_file(sources.clone(), self.config.as_deref()) {
            Ok(sources) => (log_format(&sources), load_or_refuse(&sources)),
            Err(failure) => (log_format(&sources), Err(failure)),
        }
    }
}

impl Overrides {
    pub(super) fn settings(&self) -> Vec<Setting> {
        let named = [
            ("--data-dir", "storage.data_dir", &self.data_dir),
            ("--listen", "cluster.client_addr", &self.listen),
            ("--advertise", "cluster.client_addr_advertised", &self.advertise),
            ("--admin", "admin.addr", &self.admin),
            ("--cores", "cores", &self.cores),
            ("--profile", "profile", &self.profile),
        ];
        let named = named.into_iter().filter_map(|(flag, path, value)| {
            let value = value.clone()?;
            Some(Setting { path: path.into(), flag: format!("{flag} {value}"), value })
        });
        let set = self.set.iter().map(|(path, value)| Setting {
            path: path.clone(),
            value: value.clone(),
            flag: format!("--set {path}={value}"),
        });
        named.chain(set).collect()
    }

    /// Returns the configuration sources that override the file: environment variables and flags.
    pub(super) fn sources(&self) -> Sources {
        let env = std::env::vars_os()
            .map(|(name, value)| (name.to_string_lossy().into_owned(), value.to_string_lossy().into_owned()));
        Sources { file: None, env: env.collect(), flags: self.settings() }
    }
}

/// Reads the configuration file, if any, and adds it to `sources`. The path is `file`, or else `HIGHWATER_CONFIG`.
pub(super) fn with_file(sources: Sources, file: Option<&Path>) -> Result<Sources, Failure> {
    let from_env = std::env::var_os(ENV_CONFIG).filter(|path| !path.is_empty()).map(PathBuf::from);
    let file = file.map(Path::to_owned).or(from_env);
    Ok(Sources { file: file.as_deref().map(read_file).transpose()?, ..sources })
}

pub(super) fn load_or_refuse(sources: &Sources) -> Result<LoadedConfig, Failure> {
    load(sources).map_err(|problems| Failure::new(ExitStatus::Refused, problems.to_string()))
}

/// Reads a configuration file. Returns the file's name as it was given, and its text.
pub(super) fn read_file(path: &Path) -> Result<(String, String), Failure> {
    let name = path.display().to_string();
    let refuse = |why: String| Failure::new(ExitStatus::Refused, format!("{name}: {why}"));
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(READ_BYTES_MAX).read_to_end(&mut bytes))
        .map_err(|e| refuse(format!("the configuration file cannot be read: {e}")))?;
    if bytes.len() > FILE_BYTES_MAX {
        return Err(refuse(format!(
            "a configuration has at most {} KiB, and this file is larger",
            FILE_BYTES_MAX >> 10
        )));
    }
    let text = decode(&bytes).map_err(refuse)?;
    Ok((name, text))
}
