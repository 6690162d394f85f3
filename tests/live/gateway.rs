//! Runs three gateways of `examples/gateway` in this process, and restarts them one after the other under load.

#[path = "../../examples/gateway/serve.rs"]
mod serve;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use highwater::config::Profile;
use highwater::{Consumer, Remote, Start};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use self::serve::{Done, INPUT, NODES, OUTPUT, PARTITIONS, address};
use crate::harness::load::isr_sizes;
use crate::node::{Home, PATIENCE, free_ports, wait_for};

/// Each round of a client has one line for each of so many keys, which reach all partitions.
const KEYS: usize = 30;
const PAUSE: Duration = Duration::from_millis(5);

struct Gateway {
    id: u16,
    port: u16,
    stop: oneshot::Sender<()>,
    task: JoinHandle<Done>,
}

impl Gateway {
    fn start(id: u16, port: u16, home: &Home) -> Self {
        let mut config = serve::configure(id, port, home.data.join(id.to_string()));
        config.profile = Some(Profile::Dev);
        home.set_timeouts(&mut config);
        let (stop, stopped) = oneshot::channel();
        let task = tokio::spawn(serve::run(config, address(port, id), async { _ = stopped.await }));
        Self { id, port, stop, task }
    }

    /// Waits until the gateway serves and all replicas are in sync, so that another gateway may stop.
    ///
    /// This blocks the test's own thread, which runs none of the spawned tasks.
    async fn ready(self) -> Self {
        let kafka = address(self.port + 2 * NODES, self.id);
        let is_in_sync = |topic: &str| {
            let sizes = isr_sizes(kafka, topic);
            !sizes.is_empty() && sizes.iter().all(|size| *size == usize::from(NODES))
        };
        wait_for("a gateway that serves, and all replicas in sync", || {
            let is_ready = std::net::TcpStream::connect(address(self.port, self.id)).is_ok()
                && [INPUT, OUTPUT, "__consumer_offsets", "__transaction_state"].into_iter().all(is_in_sync);
            (is_ready || self.task.is_finished()).then_some(())
        });
        assert!(!self.task.is_finished(), "gateway {} has ended: {:?}", self.id, self.task.await);
        self
    }

    async fn stop(self) -> Done {
        drop(self.stop);
        timeout(PATIENCE, self.task).await.expect("the gateway stops").unwrap()
    }
}

/// Sends rounds of lines until the sender of `stopping` is dropped, and returns all lines. When a gateway closes the
/// connection, the client sends the lines that were not stored to the next gateway.
async fn load(client: u16, port: u16, stopping: watch::Receiver<()>) -> Vec<String> {
    let (mut sent, mut round) = (Vec::new(), Vec::<String>::new());
    let mut id = client;
    loop {
        id = id % NODES + 1;
        let Ok(socket) = TcpStream::connect(address(port, id)).await else {
            sleep(PAUSE).await;
            continue;
        };
        let (reader, mut writer) = socket.into_split();
        let (mut answers, mut next_number) = (BufReader::new(reader).lines(), 1_usize);
        loop {
            if round.is_empty() {
                if stopping.has_changed().is_err() {
                    return sent;
                }
                sleep(PAUSE).await;
                round
                    .extend((0..KEYS).map(|key| format!("k{key} client {client} line {}", sent.len() + key)));
                sent.extend_from_slice(&round);
            }
            let text = format!("{}\n", round.join("\n"));
            // If this fails, the answers end too.
            let _ = writer.write_all(text.as_bytes()).await;
            let mut unanswered: BTreeMap<usize, String> = (next_number..).zip(round).collect();
            next_number += unanswered.len();
            while !unanswered.is_empty() {
                let Ok(Some(answer)) = answers.next_line().await else { break };
                let (number, verdict) = answer.split_once(' ').unwrap();
                if verdict.starts_with("retry: the engine has stopped") {
                    continue;
                }
                assert!(verdict.starts_with("at "), "{answer}");
                unanswered.remove(&number.parse::<usize>().unwrap()).expect("a line has one answer");
            }
            round = unanswered.into_values().collect();
            if !round.is_empty() {
                break;
            }
        }
    }
}

/// Reads what the gateways have processed.
struct Output {
    consumer: Consumer,
    lines: BTreeSet<String>,
    /// The timestamp of each partition's last record, which says when a gateway has processed it.
    last_ms: BTreeMap<u32, i64>,
    gap_ms_max: i64,
}

impl Output {
    async fn open(port: u16) -> Self {
        let nodes = Vec::from_iter((1..=NODES).map(|id| address(port + 2 * NODES, id).to_string()));
        let remote = Remote::builder(&nodes.join(",")).connect_async().await.unwrap();
        let consumer = remote.consumer(OUTPUT).from(Start::Earliest).open_async().await.unwrap();
        Self { consumer, lines: BTreeSet::new(), last_ms: BTreeMap::new(), gap_ms_max: 0 }
    }

    async fn read_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        let deadline = Instant::now() + PATIENCE;
        while !is_done(self) {
            let records = timeout_at(deadline, self.consumer.next()).await.expect(what).unwrap();
            for record in &records {
                let line = std::str::from_utf8(record.value().unwrap()).unwrap();
                assert!(self.lines.insert(line.to_owned()), "`{line}` is repeated");
                if let Some(last_ms) = self.last_ms.insert(record.partition(), record.timestamp_ms()) {
                    self.gap_ms_max = self.gap_ms_max.max(record.timestamp_ms() - last_ms);
                }
            }
        }
    }

    async fn wait_for_progress(&mut self) {
        let now_ms = i64::try_from(UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();
        self.read_until("each partition is processed again", |output| {
            output.last_ms.values().filter(|last_ms| **last_ms > now_ms).count() == PARTITIONS as usize
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_under_load_loses_and_repeats_nothing() {
    let (home, port) = (Home::new("gateways"), free_ports(3 * NODES));
    let mut gateways = Vec::new();
    // No gateway is ready before all three run.
    for gateway in [1, 2, 3].map(|id| Gateway::start(id, port, &home)) {
        gateways.push(gateway.ready().await);
    }
    let mut output = Output::open(port).await;
    let (running, stopping) = watch::channel(());
    let clients = [1, 2, 3].map(|client| tokio::spawn(load(client, port, stopping.clone())));
    output.wait_for_progress().await;
    output.gap_ms_max = 0;

    for id in 1..=NODES {
        gateways.remove(0).stop().await.expect("the stop finishes all accepted work");
        output.wait_for_progress().await;
        gateways.push(Gateway::start(id, port, &home).ready().await);
        output.wait_for_progress().await;
    }
    println!("the longest time for which a partition stood: {} ms", output.gap_ms_max);

    drop(running);
    let mut expected = BTreeSet::new();
    for client in clients {
        let sent = timeout(PATIENCE, client).await.expect("each line is answered").unwrap();
        expected.extend(sent.iter().map(|line| line.to_ascii_uppercase()));
    }
    output.read_until("no line is lost", |output| output.lines.len() >= expected.len()).await;
    assert_eq!(output.lines.symmetric_difference(&expected).next(), None);

    // All stop at once, so a member may find no coordinator to take its leave, and its stop then fails.
    for stop in Vec::from_iter(gateways.into_iter().map(|gateway| tokio::spawn(gateway.stop()))) {
        let _outcome = stop.await.unwrap();
    }
}
