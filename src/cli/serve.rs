//! The arguments of `highwater serve`, and how the configuration is loaded from them.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;

use super::config_file::{load_or_refuse, with_file};
use super::image::{self, NodeConfig};
use super::marker;
use super::values::key_and_value;
use highwater_base::error::Failure;
use highwater_config::{LoadedConfig, LogFormat, Setting, Sources, log_format};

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
    /// The other flags are those of the image's entry point, and Kafka's variables may outrank them
    #[arg(long, hide = true)]
    in_image: bool,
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
        // The program in an image is never replaced.
        let in_image = self.overrides.in_image.then(|| "--in-image".into());
        words
            .into_iter()
            .chain(in_image)
            .chain(self.config.clone().map(OsString::from))
            .chain(settings)
            .collect()
    }

    /// Loads the node's configuration from all layers. Also returns the log format, which is needed to print the error
    /// if the configuration is invalid.
    pub fn load(&self) -> (LogFormat, Result<LoadedConfig, Failure>) {
        let (format, config) = self.load_layers();
        (format, config.map(|config| config.loaded))
    }

    /// Like [`Self::load`], for a node that is about to start. Checks and marks its data directory.
    pub(super) fn load_for_start(&self) -> (LogFormat, Result<NodeConfig, Failure>) {
        let (format, config) = self.load_layers();
        let prepare = |mut config: NodeConfig| {
            if !self.overrides.in_image {
                config.loaded.warnings.extend(image::unread_variables(&self.overrides.sources().env));
            }
            image::check_not_kafkas(&config.loaded.config)?;
            if config.translated.is_some() {
                marker::write(&config.loaded.config.storage.data_dir)?;
            }
            Ok(config)
        };
        (format, config.and_then(prepare))
    }

    fn load_layers(&self) -> (LogFormat, Result<NodeConfig, Failure>) {
        let sources = self.overrides.sources();
        match with_file(sources.clone(), self.config.as_deref()) {
            Ok(sources) => (log_format(&sources), self.overrides.load(&sources)),
            Err(failure) => (log_format(&sources), Err(failure)),
        }
    }
}

impl Overrides {
    /// Loads the configuration from `sources`, which are those of [`Self::sources`] and the file.
    pub(super) fn load(&self, sources: &Sources) -> Result<NodeConfig, Failure> {
        match self.in_image {
            true => image::load(sources),
            false => Ok(NodeConfig { loaded: load_or_refuse(sources)?, translated: None }),
        }
    }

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
