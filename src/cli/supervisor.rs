//! The main thread of a running node. It handles signals and operator requests, such as a request to reload the
//! configuration or to re-exec the binary.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{IsTerminal as _, stderr};
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::time::Duration;

use highwater_shards::ids::NodeId;
use serde_json::{Value, json};
use tokio::sync::{mpsc, oneshot};

use super::ServeArgs;
use super::docs::VersionInfo;
use super::rotation::{RotationStep, SecretFingerprint, fingerprint};
use super::supervisor_command::{FollowerLagTotals, SupervisorCommand};
use crate::logging::Logging;
use highwater_base::error::{ExitStatus, Failure};
use highwater_config::reload::{self, ConfigDifference};
use highwater_config::{Config, Mode};
use highwater_metadata::image::FeatureLevel;
use highwater_node::api::Client;
use highwater_node::signals::StopSignals;
use highwater_runtime::certificates::Certificates;
use highwater_runtime::{Command, ask};

/// Maximum number of queued operator requests. Further requests are refused.
const ORDERS_MAX: usize = 16;
/// Time limit for each trial run that checks the installed binary before a restart.
const CHECK_TIME_MAX: Duration = Duration::from_secs(8);
/// Delay between answering a restart request and stopping the node, so that the response can be sent.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// The reason for stopping a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stop {
    /// The process got the signal with this name.
    Signal(&'static str),
    /// An operator ordered a restart: stop the node, then call [`Supervisor::restart`].
    Restart,
}

/// Executes operator requests, such as reload and restart, in a node's process.
pub struct Supervisor<'a> {
    args: &'a ServeArgs,
    /// The configuration that is in effect.
    running: Config,
    /// Fingerprints of the cluster secrets that the node accepts. The first is the secret in use.
    secrets: Vec<SecretFingerprint>,
    logging: &'a Logging,
    node: Client,
}

impl<'a> Supervisor<'a> {
    /// Supervises a node that was just started with the configuration `running`, loaded from `args`.
    pub fn new(args: &'a ServeArgs, running: Config, logging: &'a Logging, node: Client) -> Self {
        Self { args, secrets: secrets_of(&running).unwrap_or_default(), running, logging, node }
    }

    /// Handles signals and operator requests until one of them requires the node to stop.
    pub async fn run(mut self, signals: &mut StopSignals) -> Stop {
        let had_terminal = stderr().is_terminal();
        let (program, mut orders) = mpsc::channel(ORDERS_MAX);
        // The caller notices if the node has ended.
        let _ = self.node.commands.send(Command::SendOrdersTo(program)).await;
        loop {
            tokio::select! {
                signal = signals.recv() => {
                    // A terminal that closes also sends SIGHUP, and its node must not stay behind.
                    if signal != "SIGHUP" || had_terminal != stderr().is_terminal() {
                        return Stop::Signal(signal);
                    }
                    if let Err(why) = self.reload().await {
                        highwater_base::error!("SIGHUP: keeping the running configuration: {why}");
                    }
                }
                Some(given) = orders.recv() => {
                    let command = serde_json::from_slice(&given.body);
                    let answer = match &command {
                        Ok(command) => self.carry_out(command).await,
                        Err(error) => Err(format!("its release does not know this command: {error}")),
                    };
                    let _ = given.reply.send(Ok(json!(answer).to_string().into()));
                    if matches!((command, answer), (Ok(SupervisorCommand::Restart), Ok(_))) {
                        tokio::time::sleep(RESTART_DELAY).await;
                        return Stop::Restart;
                    }
                }
            }
        }
    }

    /// Calls `exec` on the installed binary, keeping the arguments and the process id. Returns only if `exec` fails.
    pub fn restart() -> Failure {
        crate::hangup::ignore();
        let error = std::process::Command::new(program()).args(std::env::args_os().skip(1)).exec();
        Failure::new(ExitStatus::Environment, format!("cannot restart {}: {error}", program().display()))
    }

    async fn carry_out(&mut self, command: &SupervisorCommand) -> Result<Value, String> {
        Ok(match command {
            SupervisorCommand::Diff => {
                let new = self.load()?;
                let mut differences = reload::differences(&self.running, &new);
                differences.extend(self.secrets_difference(&new)?);
                json!(differences)
            }
            SupervisorCommand::Reload => json!(self.reload().await?),
            SupervisorCommand::Set(settings) => {
                let mut new = self.running.clone();
                settings.iter().try_for_each(|(key, value)| reload::set(&mut new, key, value))?;
                json!(self.apply(&new).await?)
            }
            SupervisorCommand::CheckProgram | SupervisorCommand::Restart => {
                json!(self.check_program().await?)
            }
            SupervisorCommand::Rotate(step) => json!(self.rotate(step).await?),
            SupervisorCommand::Followers => json!(self.followers().await?),
        })
    }

    async fn ask<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Result<T, String> {
        ask(&self.node.commands, command).await.ok_or_else(|| "it is stopping".into())
    }

    fn load(&self) -> Result<Config, String> {
        self.args.load().1.map(|loaded| loaded.config).map_err(|failure| failure.message)
    }

    async fn reload(&mut self) -> Result<Vec<ConfigDifference>, String> {
        let new = self.load()?;
        let secrets = self.secrets_difference(&new)?;
        self.reload_secrets(reload::adopt(&self.running, &new)).await?;
        let mut differences = self.apply(&new).await?;
        differences.extend(secrets);
        highwater_base::info!(changes = differences.len(), "reloaded the configuration");
        Ok(differences)
    }

    /// Returns the fingerprints of the cluster secrets in `config`: the active secret, then the next secret, if any.
    ///
    /// Fails if that active secret is unknown to the running node. Switching to it would cut the node off from the
    /// cluster.
    fn checked_secrets(&self, config: &Config) -> Result<Vec<SecretFingerprint>, String> {
        let found = secrets_of(config)?;
        if !self.secrets.is_empty() && found.first().is_some_and(|secret| !self.secrets.contains(secret)) {
            return Err(
                "its secret is not the one that the cluster uses: put that back, and change it only with \
                        `highwater cluster rotate-secret`"
                    .into(),
            );
        }
        Ok(found)
    }

    fn secrets_difference(&self, new: &Config) -> Result<Option<ConfigDifference>, String> {
        let differs = self.checked_secrets(new)? != self.secrets;
        let [key, old, new] = ["the cluster's secrets", "old", "new"].map(String::from);
        Ok(differs.then_some(ConfigDifference { key, old, new, needs_restart: false }))
    }

    async fn reload_secrets(&mut self, config: Config) -> Result<(), String> {
        let (secrets, security) = (self.checked_secrets(&config)?, Box::new(config.security));
        if self.ask(|reply| Command::ReloadSecrets { security, reply }).await?? {
            highwater_base::info!("the cluster's secrets changed");
        }
        self.secrets = secrets;
        Ok(())
    }

    async fn rotate(&mut self, step: &RotationStep) -> Result<SecretFingerprint, String> {
        let in_use = step.take(&self.running.security)?;
        let reloaded = self.reload_secrets(self.running.clone()).await;
        if reloaded.is_err() && matches!(step, RotationStep::Accept(_)) {
            // The refused secret would keep the node from starting.
            RotationStep::Retire.take(&self.running.security)?;
        }
        reloaded.map(|()| in_use)
    }

    async fn apply(&mut self, new: &Config) -> Result<Vec<ConfigDifference>, String> {
        let differences = reload::differences(&self.running, new);
        let config = reload::adopt(&self.running, new);
        self.logging.set_level(&config.log.level).map_err(|failure| failure.message)?;
        self.ask(|reply| Command::SetLimits { config: Box::new(config.clone()), reply }).await?;
        self.running = config;
        for ConfigDifference { key, old, new, needs_restart } in &differences {
            match needs_restart {
                true => highwater_base::warn!("`{key}` stays {old}: the change to {new} needs a restart"),
                // The new level would hide its own announcement.
                false
                    if key == "log.level"
                        && !tracing::enabled!(target: "highwater::cli::supervisor", tracing::Level::INFO) =>
                {
                    highwater_base::warn!("`{key}` changed from {old} to {new}")
                }
                false => highwater_base::info!("`{key}` changed from {old} to {new}"),
            }
        }
        Ok(differences)
    }

    async fn check_program(&self) -> Result<String, String> {
        let name = program_path().display().to_string();
        let (image, _) = self.ask(|reply| Command::Metadata { reply }).await?;
        let level = image.feature_level.0;
        let checked = run_program(self.args.check_line()).await?;
        if !checked.status.success() {
            let why = String::from_utf8_lossy(&checked.stderr);
            return Err(format!(
                "{name} refuses the configuration ({}): {}",
                checked.status,
                why.trim().trim_start_matches("highwater: ")
            ));
        }
        // The file may have keys that only the installed program knows.
        let config = self.load().unwrap_or_else(|_| self.running.clone());
        if let Some(max) = config.cluster.feature_level_max.filter(|max| *max < level.into()) {
            return Err(format!(
                "`cluster.feature_level_max` is {max}, but the cluster already uses feature level {level}: raise it"
            ));
        }
        self.checked_secrets(&config)?;
        Certificates::load(&config, 0)?;
        let version = run_program(vec!["version".into(), "--json".into()]).await?;
        match serde_json::from_slice::<VersionInfo>(&version.stdout) {
            Ok(release) if release.feature_level >= level => {
                Ok(format!("{name}, version {}", release.version))
            }
            Err(_) if image.feature_level <= unreported_level().await? => {
                Ok(format!("{name}, an older release"))
            }
            _ => Err(format!(
                "{name} is too old for this cluster, which uses feature level {level}: install a newer release"
            )),
        }
    }

    async fn followers(&self) -> Result<BTreeMap<NodeId, FollowerLagTotals>, String> {
        let snapshot = self.ask(|reply| Command::Snapshot { reply }).await?;
        let mut all = BTreeMap::<NodeId, FollowerLagTotals>::new();
        for seen in snapshot.shards.iter().flat_map(|(_, stats)| stats).flat_map(|stats| &stats.followers) {
            let follower = all.entry(seen.node).or_default();
            follower.out_of_sync += seen.out_of_sync;
            follower.lag_records = follower.lag_records.max(seen.lag_records_max);
            follower.lag_ms = follower.lag_ms.max(seen.lag_max.as_millis() as u64);
            follower.acks += seen.acks.count;
            follower.acks_us += seen.acks.sum.as_micros() as u64;
        }
        Ok(all)
    }
}

fn secrets_of(config: &Config) -> Result<Vec<SecretFingerprint>, String> {
    if config.cluster.mode == Mode::Standalone {
        return Ok(Vec::new());
    }
    let both = [config.security.secret()?, config.security.next_secret()?];
    Ok(both.iter().flatten().map(|secret| fingerprint(secret.bytes())).collect())
}

/// Infers the feature level of an installed binary that is too old to have the `version` subcommand.
async fn unreported_level() -> Result<FeatureLevel, String> {
    let has_groups = run_program(vec!["group".into(), "--help".into()]).await?.status.success();
    Ok(if has_groups { FeatureLevel::STORE } else { FeatureLevel::FIRST })
}

/// Returns `argv[0]`. After an upgrade replaces the binary or its symlink, `argv[0]` resolves to the new binary,
/// whereas /proc/self/exe still refers to the old one.
fn program() -> OsString {
    std::env::args_os().next().unwrap_or_default()
}

/// Returns the full path of [`program`], for messages.
fn program_path() -> PathBuf {
    let name = PathBuf::from(program());
    let folders = std::env::var_os("PATH").filter(|_| name.components().count() == 1).unwrap_or_default();
    let found = std::env::split_paths(&folders).map(|folder| folder.join(&name)).find(|path| path.is_file());
    found.and_then(|path| std::path::absolute(path).ok()).unwrap_or(name)
}

async fn run_program(args: Vec<OsString>) -> Result<Output, String> {
    let output =
        tokio::process::Command::new(program()).args(args).stdin(Stdio::null()).kill_on_drop(true).output();
    let output = tokio::time::timeout(CHECK_TIME_MAX, output).await.unwrap_or_else(|late| Err(late.into()));
    output.map_err(|error| format!("cannot run {}: {error}", program().display()))
}
