//! A ledger as a replicated service, for `benches/beside.py aeron` and `tests/live/clients/services.py`.
//!
//! `ledger serve` takes the arguments of `highwater serve`, and runs a node with the service. The variables
//! `LEDGER_PARTITIONS` and `LEDGER_DURABILITY` describe its topic.

#![expect(clippy::disallowed_methods, reason = "a benchmark: it looks at the clock, and sleeps")]

mod linearizable;
mod load;
mod service;
mod torture;

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::Parser;
use highwater::cli::{Cli, Command as NodeCommand};
use highwater::service::partition;
use highwater::{Config, Engine, Remote, Serving, Topic};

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
        let engine = Engine::launch(with_ledger(config)?)?;
        tokio::select! {
            _ = terminate.recv() => {}
            () = engine.ended() => {}
        }
        engine.shutdown().await.context("the node has ended")
    })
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
    }
}
