//! The `highwater` program, for its own `main` and for that of a broker.
//!
//! The main thread starts the node. It then waits for signals, for admin commands such as a
//! restart, or for the node to end.

use std::io::Write as _;
use std::process::ExitCode;

use serde_json::json;

use super::image::NodeConfig;
use super::output::printable;
use super::{Cli, Command, DevCommand, ServeArgs, Stop, Supervisor};
use crate::hangup::HeldHangup;
use crate::logging;
use highwater_base::error::{ExitStatus, Failure};
use highwater_config::{AdminAccess, Config, LoadedConfig, LogFormat};
use highwater_node::api::{Engine, OnCores, Serving, Settings};
use highwater_node::boot::Addresses;
use highwater_node::signals::StopSignals;

/// Runs the `highwater` program as your `main`, with its commands, flags, configuration, log and signals. If the command
/// line starts a node, `extend` adds your services and protocols to it.
pub fn run(extend: impl FnOnce(Serving) -> highwater_base::handle::Result<Serving>) -> ExitCode {
    let mut format = LogFormat::Human;
    let (hangup, command) = (HeldHangup::new(), Cli::parse());
    let hangup = matches!(command, Command::Serve(_)).then_some(hangup);
    let done = match command {
        Command::Serve(args) => {
            let loaded;
            (format, loaded) = args.load_for_start();
            loaded.and_then(|NodeConfig { loaded, translated }| {
                let serving = extend(loaded.config.clone().into());
                let serving =
                    serving.map_err(|error| Failure::new(ExitStatus::Refused, error.to_string()))?;
                serve(&args, &loaded, &translated.unwrap_or_default(), &serving.on_cores(), hangup)
            })
        }
        Command::Config(command) => command.run_to(&mut std::io::stdout().lock()),
        Command::Topic(command) => command.run(&mut std::io::stdout().lock()),
        Command::Group(command) => command.run(&mut std::io::stdout().lock()),
        Command::Service(command) => command.run(&mut std::io::stdout().lock()),
        Command::User(command) => command.run(&mut std::io::stdout().lock()),
        Command::Acl(command) => command.run(&mut std::io::stdout().lock()),
        Command::Cluster(command) => command.run(&mut std::io::stdout().lock()),
        Command::Members(args) => args.run(&mut std::io::stdout().lock()),
        Command::Partition(command) => command.run(&mut std::io::stdout().lock()),
        Command::Top(args) => args.run(&mut std::io::stdout().lock()),
        Command::Backup(command) => command.run(&mut std::io::stdout().lock()),
        Command::Restore(command) => command.run(&mut std::io::stdout().lock()),
        #[cfg(feature = "remote")]
        Command::Bucket(command) => command.run(&mut std::io::stdout().lock()),
        #[cfg(feature = "mirror")]
        Command::Mirror(command) => command.run(&mut std::io::stdout().lock()),
        Command::Completion(args) => args.run(&mut std::io::stdout().lock()),
        Command::Man(args) => args.run(&mut std::io::stdout().lock()),
        Command::Version(args) => args.run(&mut std::io::stdout().lock()),
        Command::Dev(DevCommand::Cluster(args)) => args.run(),
        Command::Tune(command) => command.run(&mut std::io::stdout().lock()),
        Command::Log(command) => command.run(&mut std::io::stdout().lock()),
    };
    match done {
        Ok(()) => ExitStatus::Ok.into(),
        Err(failure) => {
            match format {
                LogFormat::Human => eprintln!("highwater: {failure}"),
                LogFormat::Json => {
                    let fields = json!({ "message": failure.message, "exit_status": failure.status as u8 });
                    eprint!("{}", logging::json_line("ERROR", fields));
                }
            }
            failure.status.into()
        }
    }
}

/// Prints `text`. A closed pipe, as after `| head`, is not an error.
fn print(text: &str) -> Result<(), Failure> {
    match std::io::stdout().lock().write_all(text.as_bytes()) {
        Err(e) if e.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(Failure::new(ExitStatus::Environment, format!("cannot write to standard output: {e}")))
        }
        _ => Ok(()),
    }
}

/// Runs a node until a signal stops it, or until it ends because of a failure.
fn serve(
    args: &ServeArgs,
    loaded: &LoadedConfig,
    translated: &[String],
    on_cores: &OnCores,
    hangup: Option<HeldHangup>,
) -> Result<(), Failure> {
    let logging = logging::init(&loaded.config.log)?;
    for key in translated {
        highwater_base::info!("from Kafka's settings: {}", printable(key));
    }
    // The kernel zeroes a whole huge page when its first byte is touched, and the shard has to wait for that.
    // While memory grows, as when replicas are moved to this node, such waits took most of a shard's time.
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        highwater_base::warn!(
            %error,
            "cannot disable transparent huge pages; requests may take longer while memory grows"
        );
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(|e| {
        Failure::new(ExitStatus::Environment, format!("cannot start the runtime that waits for signals: {e}"))
    })?;
    let entered = runtime.enter();
    let mut signals = StopSignals::take_all()
        .map_err(|e| Failure::new(ExitStatus::Environment, format!("cannot install signal handlers: {e}")))?;
    drop((entered, hangup));
    let engine = Engine::launch_with(loaded, on_cores)?;
    logging.move_to(engine.helpers);
    let (ready, ended) = (engine.ready(), engine.ended());
    let greet = async {
        if ready.await {
            // The greeting is for people only: the node serves even if standard output is closed.
            let _ = print(&match loaded.config.log.format {
                LogFormat::Human => greeting(&loaded.config, engine.addresses()),
                LogFormat::Json => json_greeting(engine.addresses()),
            });
        }
        std::future::pending::<()>().await;
    };
    let supervisor = Supervisor::new(args, loaded.config.clone(), &logging, engine.client());
    let asked_to_stop = runtime.block_on(async {
        tokio::select! {
            stop = supervisor.run(&mut signals) => Some(stop),
            () = ended => None,
            () = greet => None,
        }
    });
    if let Some(stop) = asked_to_stop {
        let cause = if let Stop::Signal(name) = stop { name } else { "restart" };
        highwater_base::info!("{cause}: stopping; accepted records are flushed, then connections close");
    }
    engine.stop()?;
    highwater_base::info!("stopped");
    drop(logging);
    // A signal that arrived while the node stopped overrides a restart.
    let is_terminated = async {
        let terminated = async { while signals.recv().await == "SIGHUP" {} };
        tokio::time::timeout(std::time::Duration::from_millis(10), terminated).await.is_ok()
    };
    if asked_to_stop == Some(Stop::Restart) && !runtime.block_on(is_terminated) {
        Err(Supervisor::restart())
    } else {
        Ok(())
    }
}

/// Returns the content of [`greeting`] as JSON, for `log.format: json`.
fn json_greeting(addresses: &Addresses) -> String {
    let fields = json!({
        "message": "ready", "clients": addresses.clients, "shards": addresses.shards, "peers": addresses.peers,
        "admin": addresses.admin,
    });
    logging::json_line("INFO", fields)
}

/// Returns the banner printed when the node is ready: one line per listener, and an example command to try.
fn greeting(config: &Config, addresses: &Addresses) -> String {
    let mut text = String::new();
    let mut listeners = addresses.clients.map(|_| config.listeners()).unwrap_or_default();
    // `addresses` has the bound port of the listener PLAINTEXT, or else of the first one.
    listeners.sort_by_key(|listener| listener.name != "PLAINTEXT");
    if let Some((first, bound)) = listeners.first_mut().zip(addresses.clients) {
        first.addr = bound;
    }
    for listener in &listeners {
        text += &format!("Kafka clients on {}", listener.addr);
        if !config.kafka.listeners.is_empty() {
            let sasl = if listener.protocol.has_sasl() { "SASL_" } else { "" };
            let transport = if listener.protocol.has_tls() { "SSL" } else { "PLAINTEXT" };
            text += &format!(" (listener {}, {sasl}{transport})", listener.name);
        }
        text += "\n";
    }
    for (shard, address) in addresses.shards.iter().enumerate() {
        text += &format!("Kafka clients of shard {shard} on {address}\n");
    }
    for address in &addresses.protocols {
        text += &format!("clients of this program's protocol on {address}\n");
    }
    if let Some(peers) = addresses.peers {
        text += &format!("other nodes on {peers}\n");
    }
    if let Some(admin) = addresses.admin {
        let scheme = if config.admin_access() == AdminAccess::Login { "https" } else { "http" };
        text += &format!("metrics and health on {scheme}://{admin}/metrics, /healthz, /readyz\n");
        text += &format!("the cluster in a browser on {scheme}://{admin}/\n");
    }
    let plain = listeners.iter().find(|it| !it.protocol.has_tls() && !it.protocol.has_sasl());
    if let Some(listener) = plain {
        let advertised = listener.advertised.as_ref().filter(|_| listener.addr.ip().is_unspecified());
        let clients = advertised.map_or_else(|| listener.addr.to_string(), ToString::to_string);
        // A shell would take the brackets of an IPv6 address for a pattern.
        let clients = if clients.starts_with('[') { format!("'{clients}'") } else { clients };
        text += &format!(
            "ready; try:  echo hello | kcat -b {clients} -t greetings -P  &&  kcat -b {clients} -t greetings -C -e\n"
        );
    } else if let Some(first) = listeners.first() {
        let tls = if first.protocol.has_tls() { " --tls-ca FILE" } else { "" };
        let login = if first.protocol.has_sasl() { " --user NAME --password-file FILE" } else { "" };
        let at = first.advertised.as_ref().map_or_else(|| first.addr.to_string(), ToString::to_string);
        text += &format!("ready; try:  highwater topic list -b {at}{tls}{login}\n");
    }
    text
}
