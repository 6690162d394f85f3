//! A broker with a custom protocol: three processes, each of which embeds a node. Any one of them may die.
//!
//! ```sh
//! cargo build --release --example broker
//! for id in 1 2 3; do target/release/examples/broker serve $id & done
//! target/release/examples/broker publish 100000   # kill -9 any of them meanwhile
//! target/release/examples/broker follow 100000
//! ```
//!
//! The protocol is line-based. `publish KEY VALUE` is answered with `at PARTITION OFFSET` once the record is on a
//! second node. `follow` is answered with all records, beginning with the first. Each shell command takes the base port
//! as an optional last argument (default 7000). `BROKER_DATA` sets the data folder (default `broker-data`).

#![expect(clippy::disallowed_methods, reason = "a program with threads of its own")]

use std::collections::{BTreeSet, VecDeque};
use std::error::Error;
use std::io::{BufRead, BufReader, BufWriter, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use highwater::config::{HostPort, Mode, NodeId, Secret};
use highwater::{Config, Engine, Producer, Record, Start, Topic};

type Done<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

const NODES: u16 = 3;
const TOPIC: &str = "lines";
/// How many records of one client are on their way at once.
const WINDOW: usize = 1000;

#[global_allocator]
static ALLOCATOR: highwater::Wiping<mimalloc::MiMalloc> = highwater::Wiping(mimalloc::MiMalloc);

fn main() -> Done {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let port = words.get(2).map_or(Ok(7000), |port| port.parse())?;
    match (words.first().map(String::as_str), words.get(1)) {
        (Some("serve"), Some(id)) => serve(id.parse()?, port),
        (Some("publish"), Some(count)) => publish(count.parse()?, port),
        (Some("follow"), Some(count)) => follow(count.parse()?, port),
        _ => {
            Err("usage: broker serve ID | publish COUNT | follow COUNT, and a port if it is not 7000".into())
        }
    }
}

/// Returns the loopback address of `node`: node 1 gets `port`, node 2 gets `port + 1`, and so on.
fn address(port: u16, node: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port + node - 1))
}

fn configure(id: u16, port: u16) -> Config {
    let folder = std::env::var("BROKER_DATA").unwrap_or_else(|_| "broker-data".into());
    let mut config = Config::new(format!("{folder}/{id}"));
    let cluster = &mut config.cluster;
    (cluster.mode, cluster.node_id) = (Mode::Cluster, NodeId(id.into()));
    cluster.cluster_addr = address(port + NODES, id);
    cluster.seeds =
        (1..=NODES).filter_map(|node| HostPort::parse(&address(port + NODES, node).to_string())).collect();
    config.security.cluster_secret = Secret::new(b"known to these three nodes alone");
    config
}

fn serve(id: u16, port: u16) -> Done {
    let engine: &Engine = Box::leak(Box::new(Engine::start(configure(id, port))?));
    let topic = Topic::new(TOPIC).partitions(6).replicas(NODES);
    let topic = topic.setting("min.insync.replicas", "2").setting("highwater.durability", "replicated");
    // This fails until all three nodes are there.
    while engine.ensure_topic(topic.clone()).wait().is_err() {
        thread::sleep(Duration::from_millis(100));
    }
    let listener = TcpListener::bind(address(port, id))?;
    let producer = engine.producer(TOPIC).open()?;
    println!("node {id} serves clients at {}", listener.local_addr()?);
    for client in listener.incoming() {
        let (client, producer) = (client?, producer.clone());
        // A client that goes away ends its thread.
        thread::spawn(move || answer(engine, &producer, &client));
    }
    Ok(())
}

fn answer(engine: &Engine, producer: &Producer, client: &TcpStream) -> Done {
    client.set_nodelay(true)?;
    let (mut lines, mut out) = (BufReader::new(client), BufWriter::new(client));
    let (mut line, mut deliveries) = (String::new(), VecDeque::new());
    loop {
        line.clear();
        if lines.read_line(&mut line)? == 0 {
            return Ok(());
        }
        match line.trim_end().splitn(3, ' ').collect::<Vec<_>>()[..] {
            ["publish", key, value] => {
                deliveries.push_back(producer.enqueue(Record::new(value).key(key)).wait()?);
            }
            ["follow"] => return send_all(engine, out),
            _ => writeln!(out, "error: `publish KEY VALUE` or `follow`")?,
        }
        // Answers wait while more lines are there, so that records travel together.
        while !deliveries.is_empty() && (lines.buffer().is_empty() || deliveries.len() >= WINDOW) {
            match deliveries.pop_front().expect("there is one").wait() {
                Ok(at) => writeln!(out, "at {} {}", at.partition, at.offset)?,
                Err(error) => writeln!(out, "error: {error}")?,
            }
        }
        out.flush()?;
    }
}

fn send_all(engine: &Engine, mut out: BufWriter<&TcpStream>) -> Done {
    let mut consumer = engine.consumer(TOPIC).from(Start::Earliest).open()?;
    loop {
        for record in &consumer.next().wait()? {
            let text = |bytes: Option<&[u8]>| String::from_utf8_lossy(bytes.unwrap_or_default()).into_owned();
            writeln!(
                out,
                "{} {} {} {}",
                record.partition(),
                record.offset(),
                text(record.key()),
                text(record.value())
            )?;
        }
        out.flush()?;
    }
}

/// Connects to any node that answers.
fn connect(port: u16) -> TcpStream {
    loop {
        for node in 1..=NODES {
            if let Ok(stream) = TcpStream::connect(address(port, node)) {
                // A record waits for as long as it takes to replace a leader. Longer means that the node is gone.
                let _ = (stream.set_read_timeout(Some(Duration::from_secs(10))), stream.set_nodelay(true));
                return stream;
            }
        }
        thread::sleep(Duration::from_millis(50));
    }
}

/// Publishes the numbers `0..count`, and retries each until it is acknowledged. A number that was in flight when a node
/// died may be stored twice.
fn publish(count: usize, port: u16) -> Done {
    let mut todo: VecDeque<usize> = (0..count).collect();
    while !todo.is_empty() {
        let stream = connect(port);
        let mut answers = BufReader::new(&stream).lines();
        while !todo.is_empty() {
            let window = todo.len().min(WINDOW);
            let lines: String = todo.iter().take(window).map(|n| format!("publish k{n} {n}\n")).collect();
            if (&stream).write_all(lines.as_bytes()).is_err() {
                break;
            }
            let answered = answers.by_ref().take(window).map_while(Result::ok).collect::<Vec<_>>();
            for answer in &answered {
                let number = todo.pop_front().expect("one answer for each line");
                if !answer.starts_with("at ") {
                    todo.push_back(number);
                }
            }
            if answered.len() < window {
                break;
            }
        }
    }
    println!("{count} records are acknowledged");
    Ok(())
}

/// Reads the topic until it has seen `count` distinct numbers.
fn follow(count: usize, port: u16) -> Done {
    let mut seen = BTreeSet::new();
    // A node that is dying may still accept a connection, and then the next node is asked.
    for _ in 0..NODES {
        let mut stream = connect(port);
        if stream.write_all(b"follow\n").is_err() {
            continue;
        }
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            seen.insert(line.rsplit(' ').next().expect("a line has words").parse::<usize>()?);
            if seen.len() == count {
                println!("all {count} records are there");
                return Ok(());
            }
        }
    }
    Err(format!("only {} records are there", seen.len()).into())
}
