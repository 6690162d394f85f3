//! One gateway, from its start to its stop.
//!
//! It publishes each line of its clients to the topic `lines`, with the line's first word as the key. As a member of a
//! group, it also copies its share of that topic to the topic `upper`, in capitals and exactly once.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use highwater::api::Deliveries;
use highwater::config::{HostPort, Mode, NodeId, Secret};
use highwater::{
    Config, Engine, ErrorKind, Group, GroupEvent, Outcome, Placed, Producer, Reason, Record, Records, Result,
    Topic, Transaction,
};
use tokio::io::{self, AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

pub type Done = Result<(), Box<dyn std::error::Error + Send + Sync>>;

pub const NODES: u16 = 3;
pub const PARTITIONS: u32 = 6;
pub const INPUT: &str = "lines";
pub const OUTPUT: &str = "upper";

/// How many lines of one client may be unanswered.
const LINES_MAX: usize = 1000;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// How long a stop waits for the engine's handles.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a client has to close its end of the connection.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the loopback address of gateway `id`: the first gets `port`, the second `port + 1`, and so on.
pub fn address(port: u16, id: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port + id - 1))
}

/// Three ports from `port` on are for clients, the next three for the cluster, and three more for Kafka clients.
pub fn configure(id: u16, port: u16, data_dir: PathBuf) -> Config {
    let mut config = Config::new(data_dir);
    let cluster = &mut config.cluster;
    (cluster.mode, cluster.node_id) = (Mode::Cluster, NodeId(id.into()));
    cluster.cluster_addr = address(port + NODES, id);
    cluster.client_addr = address(port + 2 * NODES, id);
    cluster.seeds = (1..=NODES).map(|seed| HostPort::from(address(port + NODES, seed))).collect();
    config.security.cluster_secret = Secret::new(b"known to these three nodes alone");
    config
}

/// Runs a gateway until `stop` resolves or the gateway fails. Its node has stopped when this returns.
pub async fn run(config: Config, address: SocketAddr, stop: impl Future<Output = ()>) -> Done {
    let id = config.cluster.node_id;
    // `launch` opens files and starts threads, but does not wait for the cluster.
    let engine = spawn_blocking(move || Engine::launch(config)).await??;
    engine.set_stop_timeout(STOP_TIMEOUT);
    let served = serve(&engine, id, address, stop).await;
    // If the node has failed, this says why, while its handles only say that it has stopped.
    engine.close().await?;
    served
}

async fn serve(engine: &Engine, id: NodeId, address: SocketAddr, stop: impl Future<Output = ()>) -> Done {
    let mut stop = pin!(stop);
    let (producer, transaction, group) = tokio::select! {
        handles = open(engine, id) => handles?,
        () = &mut stop => return Ok(()),
    };
    let listener = TcpListener::bind(address).await?;
    println!("gateway {} serves clients at {address}", id.0);

    // The tasks finish their work and end when `running` is dropped.
    let (running, stopping) = watch::channel(());
    let mut worker = tokio::spawn(process(group, transaction, stopping.clone()));
    let mut clients = JoinSet::new();
    let ended_early = loop {
        tokio::select! {
            accepted = listener.accept() => {
                clients.spawn(answer(accepted?.0, producer.clone(), stopping.clone()));
            }
            // A broken connection concerns only its client.
            Some(_) = clients.join_next() => {}
            ended = &mut worker => break Some(ended),
            () = &mut stop => break None,
        }
    };

    drop((listener, running));
    let ended = match ended_early {
        Some(ended) => ended,
        None => worker.await,
    };
    // The stop ends each delivery within its time limit, so each line gets its answer. `run` reports the outcome.
    let _ = engine.close().await;
    timeout(2 * CLOSE_TIMEOUT, clients.join_all())
        .await
        .map_err(|_| "some clients have not taken their answers")?;
    Ok(ended??)
}

async fn open(engine: &Engine, id: NodeId) -> Result<(Producer, Transaction, Group)> {
    engine.started().await?;
    for name in [INPUT, OUTPUT] {
        let topic = Topic::new(name).partitions(PARTITIONS).replicas(NODES);
        let topic = topic.setting("min.insync.replicas", "2");
        // At the cluster's first start, this fails until all three nodes have joined.
        while let Err(error) = engine.ensure_topic(topic.clone()).await {
            if error.kind() == ErrorKind::Stopped {
                return Err(error);
            }
            sleep(RETRY_PAUSE).await;
        }
    }
    let producer = engine.producer(INPUT).open_async().await?;
    // The id is the same at each start, so this aborts a transaction that a crash has left open.
    let transaction = engine.transaction(&format!("gateway-{}", id.0)).await?;
    let group = engine.group("gateways", INPUT).join_async().await?;
    Ok((producer, transaction, group))
}

/// Publishes the lines of one client. Each line that is read gets an answer, also during a stop, so the client can send
/// the unanswered ones to another gateway.
async fn answer(socket: TcpStream, producer: Producer, mut stopping: watch::Receiver<()>) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let (reader, mut writer) = socket.into_split();
    let (mut reader, mut line) = (BufReader::new(reader), Vec::new());
    let mut deliveries = Deliveries::new();
    let (mut number, mut is_reading) = (0_u64, true);
    while is_reading || !deliveries.is_empty() {
        tokio::select! {
            // If another branch wins, the part of a line that was read stays in `line`.
            read = reader.read_until(b'\n', &mut line), if is_reading && deliveries.len() < LINES_MAX => {
                if read.is_err() || line.is_empty() {
                    is_reading = false;
                    continue;
                }
                number += 1;
                let text = line.trim_ascii_end();
                let key = text.split(|byte| *byte == b' ').next().unwrap_or_default();
                // This waits only while the producer's buffer is full.
                match producer.enqueue(Record::new(text).key(key)).await {
                    Ok(delivery) => deliveries.push(delivery, number),
                    Err(error) => writer.write_all(reply(number, Err(error)).as_bytes()).await?,
                }
                line.clear();
            }
            (first, placed) = deliveries.next() => {
                let mut replies = reply(first, placed);
                while let Some((next, placed)) = deliveries.try_recv() {
                    replies.push_str(&reply(next, placed));
                }
                writer.write_all(replies.as_bytes()).await?;
            }
            _ = stopping.changed(), if is_reading => is_reading = false,
        }
    }
    // Closing a socket with unread bytes resets the connection, which discards the answers that are not sent yet.
    writer.shutdown().await?;
    let _ = timeout(CLOSE_TIMEOUT, io::copy(&mut reader, &mut io::sink())).await;
    Ok(())
}

/// Returns the answer to the line with this number.
fn reply(number: u64, placed: Result<Placed>) -> String {
    match placed {
        Ok(at) => format!("{number} at {} {}\n", at.partition, at.offset),
        Err(error) => {
            let verdict = match (error.reason(), error.outcome()) {
                (Some(Reason::RecordTooLarge | Reason::RecordRefused), _) => "refused",
                (_, Outcome::NotWritten) => "retry",
                (_, Outcome::Unknown) => "unknown",
            };
            format!("{number} {verdict}: {error}\n")
        }
    }
}

/// Commits each read together with its output. Returning drops the member, which leaves its group after the last commit.
async fn process(
    mut group: Group,
    mut transaction: Transaction,
    mut stopping: watch::Receiver<()>,
) -> Result<()> {
    loop {
        let event = tokio::select! {
            event = group.next() => event,
            _ = stopping.changed() => return Ok(()),
        };
        let outcome = match event {
            Ok(GroupEvent::Records(records)) => {
                convert(&records, &mut transaction)?;
                transaction.consumed(&group, &records)?;
                tokio::select! {
                    committed = transaction.commit() => committed,
                    // The commit goes on, and the engine's stop waits for it within its time limit.
                    _ = stopping.changed() => return Ok(()),
                }
            }
            // All that was read is committed, so partitions can come and go.
            Ok(_) => Ok(()),
            Err(error) => Err(error),
        };
        let Err(error) = outcome else { continue };
        // The records of a failed commit are read again, by this member or by another.
        match error.reason() {
            Some(Reason::ReadAgain | Reason::PartitionLost | Reason::PastEnd) => {}
            None if error.is_retriable()
                || matches!(error.kind(), ErrorKind::Truncated | ErrorKind::Damaged) =>
            {
                eprintln!("reading on after an error: {error}");
                sleep(RETRY_PAUSE).await;
            }
            // After `Reason::Fenced`, for example, no commit can succeed, and the member must free its partitions.
            _ => return Err(error),
        }
    }
}

fn convert(records: &Records, transaction: &mut Transaction) -> Result<()> {
    for record in records {
        let upper = record.value().unwrap_or_default().to_ascii_uppercase();
        match transaction.publish(OUTPUT, Record::new(&upper).key(record.key().unwrap_or_default())) {
            Err(error) if error.reason() == Some(Reason::RecordTooLarge) => {
                eprintln!("skipping {record:?}: {error}");
            }
            added => added?,
        }
    }
    Ok(())
}
