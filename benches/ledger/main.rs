//! A ledger as a replicated service, for `benches/beside.py aeron` and `tests/live/clients/faults/services.py`.
//!
//! `ledger serve` takes the arguments of `highwater serve`, and runs a node with the service. The variables
//! `LEDGER_PARTITIONS` and `LEDGER_DURABILITY` describe its topic. With `LEDGER_NOTES`, a folder, the node also runs the
//! handles of `mayhem.py`.

#![expect(clippy::disallowed_methods, reason = "a benchmark: it looks at the clock, and sleeps")]

mod handles;
mod linearizable;
mod load;
mod service;
mod torture;

use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;

use anyhow::{Context as _, Result};
use clap::Parser;
use highwater::cli::{Cli, Command as NodeCommand};
use highwater::service::partition;
use highwater::{Config, Engine, Reason, Remote, Serving, Topic};

use self::handles::{HandleSource, HandleUser};
use self::load::LedgerLoad;
use self::service::{AccountCommand, AccountLedger, NAME};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
enum LedgerCli {
    /// Load partition 0 over the network
    Load {
        servers: String,
        #[command(flatten)]
        load: LedgerLoad,
    },
    /// Start a node with one shard in this folder, and load it from within the process
    Inside {
        folder: PathBuf,
        #[command(flatten)]
        load: LedgerLoad,
    },
    /// Make the state of partition 0 larger
    Ballast { servers: String, mib: u32 },
    /// Run clients until the end of the input, and check what they have seen
    Torture { servers: String },
    /// Run the handles of `mayhem.py` as a `Remote`, with their notes in this folder
    Handles { servers: String, folder: PathBuf },
}

fn with_ledger(config: Config) -> Result<Serving> {
    let setting = |name, otherwise: &str| std::env::var(name).unwrap_or_else(|_| otherwise.to_owned());
    let topic = Topic::new(NAME).partitions(setting("LEDGER_PARTITIONS", "1").parse()?);
    Ok(config.service(
        topic.setting("highwater.durability", setting("LEDGER_DURABILITY", "fsync")),
        AccountLedger::new,
    ))
}

fn serve() -> Result<()> {
    let NodeCommand::Serve(args) = Cli::parse() else { unreachable!("the first argument says so") };
    let config = args.load().1?.config;
    let _logging = highwater::logging::init(&config.log)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(async {
        let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
        let slot = format!("node-{}", config.cluster.node_id);
        let mut engine = Arc::new(Engine::launch(with_ledger(config)?)?);
        let source = HandleSource::Node(Arc::downgrade(&engine));
        let users = match std::env::var_os("LEDGER_NOTES") {
            Some(folder) => HandleUser::start(source, slot, folder.as_ref())?,
            None => Vec::new(),
        };
        tokio::select! {
            _ = terminate.recv() => {}
            () = engine.ended() => {}
        }
        // A thread holds the engine only while it asks for a handle.
        let engine = loop {
            match Arc::try_unwrap(engine) {
                Ok(engine) => break engine,
                Err(shared) => engine = shared,
            }
        };
        match engine.shutdown().await {
            // Records with a short timeout and commits can fail during a stop. Their users note each outcome.
            Err(error) if error.reason() == Some(Reason::Unfinished) => eprintln!("warning: {error}"),
            stopped => stopped.context("the node has ended")?,
        }
        // This hangs unless the stop has ended every wait.
        join_all(users)
    })
}

fn join_all(threads: Vec<JoinHandle<()>>) -> Result<()> {
    threads.into_iter().try_for_each(|thread| thread.join().ok().context("a user of handles has panicked"))
}

fn main() -> Result<()> {
    rustix::thread::disable_transparent_huge_pages(true)?;
    if std::env::args().nth(1).is_some_and(|word| word == "serve") {
        return serve();
    }
    match LedgerCli::parse() {
        LedgerCli::Load { servers, load } => match &load.topic {
            Some(topic) => load.produce(&Remote::connect(&servers)?.producer(topic).open()?),
            None => load.call(&Remote::connect(&servers)?.service(NAME)?),
        },
        LedgerCli::Inside { folder, load } => {
            let mut config = Config::new(folder);
            config.cores.shard_count = Some(1);
            let engine = Engine::start(with_ledger(config)?)?;
            load.call(&engine.service(NAME)?)?;
            Ok(engine.stop()?)
        }
        LedgerCli::Ballast { servers, mib } => {
            let ledger = Remote::connect(&servers)?.service::<AccountLedger>(NAME)?;
            (0..mib).try_for_each(|_| {
                Ok(ledger.call(partition(0), &AccountCommand::Ballast(1)).wait().map(drop)?)
            })
        }
        LedgerCli::Torture { servers } => torture::run(&servers),
        LedgerCli::Handles { servers, folder } => {
            let source = HandleSource::Remote(Remote::connect(&servers)?);
            join_all(HandleUser::start(source, "remote".into(), &folder)?)
        }
    }
}
