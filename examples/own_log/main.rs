//! A broker that keeps its partitions in files of its own, and lets a `Coordinator` replicate them.
//!
//! Start it three times, with the ids 1, 2 and 3, and with the same secret in `SECRET`:
//!
//! ```sh
//! own_log 1 data/1 127.0.0.1:7001 127.0.0.1:7110 127.0.0.1:7110,127.0.0.1:7120,127.0.0.1:7130
//! ```
//!
//! Clients send lines to the first address: `append PARTITION TEXT`, `read PARTITION OFFSET`, `status PARTITION` or
//! `accept_loss PARTITION`.

mod file_log;

use std::error::Error;
use std::path::PathBuf;
use std::time::Duration;

use highwater::Outcome;
use highwater::config::NodeId;
use highwater::replication::{Coordinator, CoordinatorConfig};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};

use self::file_log::FileLog;

const USAGE: &str =
    "usage: SECRET=... own_log ID FOLDER CLIENT_ADDRESS CLUSTER_ADDRESS SEED,SEED,SEED [quic]";
const LINE_BYTES_MAX: u64 = 1 << 20;
/// A read that finds no entry for so long answers with none, since its client may have left.
const READ_WAIT_MAX: Duration = Duration::from_secs(10);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();
    LocalSet::new().run_until(run(std::env::args().skip(1).collect())).await
}

async fn run(args: Vec<String>) -> Result<(), Box<dyn Error>> {
    let [id, folder, clients, address, seeds, options @ ..] = &args[..] else { return Err(USAGE.into()) };
    let (folder, secret) = (PathBuf::from(folder), std::env::var("SECRET").map_err(|_| USAGE)?);
    let (id, metadata) = (NodeId(id.parse()?), folder.join("metadata"));
    let mut config =
        CoordinatorConfig::new(id, metadata, address.parse()?, seeds.split(','), secret.as_bytes())?;
    config.uses_quic = options == ["quic"];
    let node =
        Coordinator::start(config, move |partition| FileLog::open(folder.join(format!("{partition}.log"))))
            .await?;
    spawn_local(listen(node.clone(), TcpListener::bind(clients).await?));
    while let Err(error) = node.ensure_partitions(0..8, 3).await {
        if !error.is_retriable() {
            return Err(error.into());
        }
        eprintln!("{error}");
    }
    std::future::pending().await
}

async fn listen(node: Coordinator<FileLog>, listener: TcpListener) {
    loop {
        match listener.accept().await {
            Ok((client, _)) => drop(spawn_local(serve(node.clone(), client))),
            // Descriptors come free as other clients leave.
            Err(_) => sleep(ACCEPT_RETRY).await,
        }
    }
}

async fn serve(node: Coordinator<FileLog>, client: TcpStream) -> std::io::Result<()> {
    let mut client = BufReader::new(client);
    let mut line = String::new();
    while (&mut client).take(LINE_BYTES_MAX).read_line(&mut line).await? > 0 && line.ends_with('\n') {
        let answer = answer(&node, line.trim_end()).await.unwrap_or_else(|error| match error.leader() {
            _ if error.outcome() == Outcome::Unknown => format!("unknown {error}"),
            Some(leader) => format!("leader {leader}"),
            None => format!("error {error}"),
        });
        client.write_all(format!("{answer}\n").as_bytes()).await?;
        line.clear();
    }
    Ok(())
}

async fn answer(node: &Coordinator<FileLog>, line: &str) -> highwater::Result<String> {
    let number =
        |word: &str| word.parse().map_err(|_| highwater::Error::other(format!("{word:?} is no number")));
    match Vec::from_iter(line.splitn(3, ' '))[..] {
        ["append", partition, text] => {
            Ok(format!("ok {}", node.append(number(partition)?, vec![text.to_owned().into()]).await?))
        }
        ["read", partition, offset] => {
            let read = timeout(READ_WAIT_MAX, node.read(number(partition)?, number(offset)?, 1 << 16));
            let entries = read.await.unwrap_or(Ok(Vec::new()))?;
            Ok(format!(
                "ok {:?}",
                Vec::from_iter(entries.iter().map(|entry| String::from_utf8_lossy(&entry.payload)))
            ))
        }
        ["status", partition] => Ok(format!("ok {:?}", node.status(number(partition)?))),
        ["accept_loss", partition] => node.accept_loss(number(partition)?).map(|()| "ok".into()),
        _ => Err(highwater::Error::other(
            "send `append PARTITION TEXT`, `read PARTITION OFFSET`, `status PARTITION` or `accept_loss PARTITION`",
        )),
    }
}
