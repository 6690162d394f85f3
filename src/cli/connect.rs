//! The flags that select a command's target node and credentials, and the code that connects to that node.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::Args;
use zeroize::Zeroizing;

use super::config_file::read_file;
use super::hedging::first_to_answer;
use super::progress::warn_of_stray_characters;
use highwater_base::error::{ExitStatus, Failure};
use highwater_client::{BlockingClient, BlockingStream, ClientCredentials, ConnectionSecurity};
use highwater_config::ENV_PASSWORD;

/// A connection to the Kafka port of a node.
pub(super) type KafkaConnection = BlockingClient<Box<dyn BlockingStream>>;

/// The flags for commands that use a node's Kafka port: address, credentials, timeout and output format.
#[derive(Debug, Clone, Args)]
pub struct NodeArgs {
    /// Kafka address of a node, or several separated by commas; the first that answers is used
    #[arg(long, short, value_name = "HOST:PORT", default_value = "127.0.0.1:9092")]
    pub bootstrap: String,
    /// Print JSON instead of text
    #[arg(long)]
    pub json: bool,
    /// Seconds to wait for the node at each step, such as connecting or a request
    #[arg(long = "timeout", value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=3600))]
    pub timeout_s: u32,
    /// The flags for TLS, login and saved connection settings.
    #[command(flatten)]
    pub access: AccessArgs,
}

/// The flags for commands that use a node's admin HTTP port: address, credentials, timeout and output format.
#[derive(Debug, Clone, Args)]
pub struct AdminArgs {
    /// The admin address (`admin.addr`) of any node, with or without https://. Given a comma-separated list, the first
    /// node that answers is used. To make changes from another host, you must log in
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:9094")]
    pub admin: String,
    /// Print JSON instead of text
    #[arg(long)]
    pub json: bool,
    /// Seconds to wait for the node
    #[arg(long = "timeout", value_name = "SECONDS", default_value_t = 30, value_parser = clap::value_parser!(u32).range(1..=3600))]
    pub timeout_s: u32,
    /// The flags for TLS, login and saved connection settings.
    #[command(flatten)]
    pub access: AccessArgs,
}

/// The flags for TLS, login and the context file (a file of saved connection settings).
#[derive(Debug, Clone, Default, Args)]
pub struct AccessArgs {
    /// File with saved addresses, TLS settings and login. NAME stands for ~/.config/highwater/NAME.yaml. Without this
    /// flag, HIGHWATER_CONTEXT names the file, or else default.yaml is used. Variables such as HIGHWATER_BOOTSTRAP and
    /// HIGHWATER_ADMIN override the default file, but are ignored if you name a file
    #[arg(long, value_name = "NAME|FILE", help_heading = "Access")]
    context: Option<String>,
    /// Use TLS; --tls-ca and --tls-cert imply it. PLAIN without TLS needs --tls=false
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL", help_heading = "Access")]
    tls: Option<bool>,
    /// CA certificates for verifying the nodes (PEM) [default: those that this host trusts]
    #[arg(long, value_name = "FILE", help_heading = "Access")]
    tls_ca: Option<PathBuf>,
    /// A client certificate (PEM)
    #[arg(long, value_name = "FILE", help_heading = "Access")]
    tls_cert: Option<PathBuf>,
    /// The key of the client certificate [default: in the file of the certificate]
    #[arg(long, value_name = "FILE", help_heading = "Access")]
    tls_key: Option<PathBuf>,
    /// Log in as this user
    #[arg(long, value_name = "NAME", help_heading = "Access")]
    user: Option<String>,
    /// A file with the password of --user [default: the variable HIGHWATER_PASSWORD]
    #[arg(long, value_name = "FILE", help_heading = "Access")]
    password_file: Option<PathBuf>,
    /// The SASL mechanism of --user: SCRAM-SHA-256, SCRAM-SHA-512 or PLAIN [default: SCRAM-SHA-256]
    #[arg(long, value_name = "NAME", help_heading = "Access")]
    mechanism: Option<String>,
    #[arg(skip)]
    password: CachedPassword,
}

/// Caches the password, because `--password-file` may name a pipe, which can be read only once.
#[derive(Clone, Default)]
struct CachedPassword(Arc<OnceLock<Result<Zeroizing<String>, Failure>>>);

impl std::fmt::Debug for CachedPassword {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("hidden")
    }
}

impl AccessArgs {
    pub(super) fn resolve(&self) -> Result<ConnectionSecurity, Failure> {
        let login = |user: &String| {
            let password = self.password.0.get_or_init(|| self.read_password()).clone()?;
            let mechanism = self.mechanism.as_deref().unwrap_or("SCRAM-SHA-256").to_uppercase();
            Ok::<_, Failure>(ClientCredentials { user: user.clone(), password, mechanism })
        };
        Ok(ConnectionSecurity {
            tls: self.tls.unwrap_or(self.tls_ca.is_some() || self.tls_cert.is_some()),
            is_network_trusted: self.tls == Some(false),
            ca_file: self.tls_ca.clone(),
            cert_file: self.tls_cert.clone(),
            key_file: self.tls_key.clone(),
            login: self.user.as_ref().map(login).transpose()?,
            verifier: None,
        })
    }

    fn read_password(&self) -> Result<Zeroizing<String>, Failure> {
        let missing = format!("--user needs a password: use --password-file FILE, or set {ENV_PASSWORD}");
        let text = Zeroizing::new(match &self.password_file {
            Some(path) => read_file(path)?.1,
            None => std::env::var(ENV_PASSWORD).map_err(|_| Failure::new(ExitStatus::Usage, missing))?,
        });
        let password = text.trim_end_matches(['\r', '\n']);
        if let Some(path) = &self.password_file {
            warn_of_stray_characters(path, password);
        }
        Ok(password.to_owned().into())
    }
}

/// These methods let `highwater-bench`, which opens its own sockets, take the same flags.
#[doc(hidden)]
impl AccessArgs {
    /// Returns the process's arguments. If they name a context, its settings are added as flags. A load generator must
    /// not find its target by accident, so the default context and the variables are ignored.
    pub fn line_with_named_context(cli: clap::Command) -> Result<Vec<std::ffi::OsString>, clap::Error> {
        let line: Vec<_> = std::env::args_os().collect();
        let matches = cli.clone().try_get_matches_from(&line)?;
        if matches.get_one::<String>("context").is_none_or(String::is_empty) {
            return Ok(line);
        }
        super::context::complete(cli, line, &|name| std::env::var_os(name).filter(|value| !value.is_empty()))
    }

    /// Returns the TLS settings, or `None` if the flags ask for no TLS.
    #[cfg(feature = "tls")]
    pub fn tls_config(&self) -> Result<Option<rustls::ClientConfig>, Failure> {
        let access = self.resolve()?;
        access.tls.then(|| access.config()).transpose().map_err(|why| Failure::new(ExitStatus::Usage, why))
    }

    pub fn has_login(&self) -> bool {
        self.user.is_some()
    }

    /// Logs in on a blocking stream, which must have TLS if the flags ask for it.
    pub fn log_in(&self, stream: impl std::io::Read + std::io::Write, address: &str) -> Result<(), Failure> {
        BlockingClient::start_with(stream, address, &self.resolve()?).map(drop)
    }
}

impl NodeArgs {
    /// Returns how long to wait for the node at each step, such as connecting or a request (`--timeout`).
    pub fn timeout(&self) -> Duration {
        Duration::from_secs(self.timeout_s.into())
    }

    pub(super) fn timeout_ms(&self) -> i32 {
        i32::try_from(self.timeout().as_millis()).unwrap_or(i32::MAX)
    }

    /// Connects to the first of the bootstrap addresses that answers.
    pub(super) fn connect(&self) -> Result<KafkaConnection, Failure> {
        let (timeout, access) = (self.timeout(), self.access.resolve()?);
        let connect = move |at: &str| BlockingClient::connect_one_with(at, timeout, &access);
        first_to_answer(self.addresses().collect(), connect).map_err(|failures| {
            let empty = || Failure::new(ExitStatus::Usage, "--bootstrap is empty; expected HOST:PORT");
            let mut failure = failures.into_iter().next().unwrap_or_else(empty);
            if failure.status == ExitStatus::Unreachable {
                failure.message += "; if the node listens elsewhere, name that with --bootstrap HOST:PORT";
            }
            failure
        })
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = String> {
        self.bootstrap.split(',').map(str::trim).filter(|at| !at.is_empty()).map(String::from)
    }

    /// Connects to an address that the cluster advertises.
    pub(super) fn connect_to(&self, address: &str) -> Result<KafkaConnection, Failure> {
        BlockingClient::connect_one_with(address, self.timeout(), &self.access.resolve()?)
    }
}
