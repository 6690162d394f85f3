//! Writers and readers that go on while a cluster suffers faults, and check every record.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kafka_protocol::messages::create_topics_request::CreatableTopic;
use kafka_protocol::messages::metadata_request::MetadataRequestTopic;
use kafka_protocol::messages::{CreateTopicsRequest, MetadataRequest, MetadataResponse};
use rustix::process::Signal;

use super::routed;
use crate::cluster::{Fleet, wait_for_leader};
use crate::network::Network;
use crate::node::{Home, Node, PATIENCE, wait_for};
use crate::records::{Producer, Record, batch, read_batches};
use crate::wire::{Conn, NONE, topic_configs, topic_name};

pub const TOPIC: &str = "ledger";
pub const LANES: i32 = 4;
/// The longest test, in seconds, that writes at full speed. In longer tests, writers pause for [`PACE`] after each
/// batch, so that the disk does not fill.
const LONG: u64 = 60;
const PACE: Duration = Duration::from_millis(80);

pub fn mix(mut x: u64) -> u64 {
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

/// Returns the record value for sequence number `seq` in partition `lane`.
fn value(lane: i32, seq: u64) -> Vec<u8> {
    let len = 12 + usize::try_from(mix(seq) % 700).unwrap();
    let mut value = Vec::with_capacity(len + 8);
    value.extend(lane.to_be_bytes());
    value.extend(seq.to_be_bytes());
    let mut state = mix(seq ^ (u64::from(lane.cast_unsigned()) << 40));
    while value.len() < len {
        state = mix(state.wrapping_add(1));
        value.extend(state.to_be_bytes());
    }
    value
}

/// Returns the sequence number stored in a record's value. Asserts that the value is the expected one for that sequence
/// number in partition `lane`.
pub fn number(lane: i32, record: &Record) -> u64 {
    let found = record.value.as_deref().expect("every record has a value");
    let number = u64::from_be_bytes(found[4..12].try_into().unwrap());
    assert!(found == value(lane, number), "lane {lane}: the content of record {number} at {}", record.offset);
    number
}

pub fn metadata(addr: SocketAddr, topic: &str) -> io::Result<MetadataResponse> {
    let topics = vec![MetadataRequestTopic::default().with_name(Some(topic_name(topic)))];
    let request = MetadataRequest::default().with_topics(Some(topics)).with_allow_auto_topic_creation(false);
    Conn::open(addr)?.call(8, &request)
}

/// Returns the address at which the leader of a partition serves clients, according to the first node that answers.
pub fn leader_of(clients: &[SocketAddr], topic: &str, partition: i32) -> Option<SocketAddr> {
    clients.iter().find_map(|client| {
        let answer = metadata(*client, topic).ok()?;
        let state = answer.topics.first()?.partitions.iter().find(|p| p.partition_index == partition)?;
        let broker = answer.brokers.iter().find(|broker| broker.node_id == state.leader_id)?;
        format!("{}:{}", broker.host.as_str(), broker.port).parse().ok()
    })
}

/// Returns the size of each partition's ISR.
pub fn isr_sizes(client: SocketAddr, topic: &str) -> Vec<usize> {
    let Ok(answer) = metadata(client, topic) else { return Vec::new() };
    let Some(topic) = answer.topics.first() else { return Vec::new() };
    topic.partitions.iter().map(|partition| partition.isr_nodes.len()).collect()
}

/// Waits until all three replicas of each partition of the topic are in sync, as the node at `client` sees it.
pub fn wait_in_sync(client: SocketAddr, topic: &str, partitions: i32) {
    wait_for("all replicas in sync", || {
        let sizes = isr_sizes(client, topic);
        (sizes.len() == usize::try_from(partitions).unwrap() && sizes.iter().all(|n| *n == 3)).then_some(())
    });
}

pub fn create(client: SocketAddr, name: &str, partitions: i32) {
    let topic = CreatableTopic::default()
        .with_name(topic_name(name))
        .with_num_partitions(partitions)
        .with_replication_factor(3)
        .with_configs(topic_configs(&[("min.insync.replicas", "2")]));
    let request = CreateTopicsRequest::default().with_topics(vec![topic]).with_timeout_ms(60_000);
    // Error 38 is INVALID_REPLICATION_FACTOR: a node has not caught up with its own registration yet.
    // On a starved machine the metadata can lose its leader (41 or a timeout), and then the topic may exist already (36).
    let mut is_in_doubt = false;
    wait_for("three nodes that take replicas", || {
        let answer = Conn::open(client).unwrap().call(5, &request).unwrap();
        let (error, words) = (answer.topics[0].error_code, &answer.topics[0].error_message);
        match error {
            NONE => return Some(()),
            36 if is_in_doubt => return Some(()),
            38 => {}
            41 | crate::wire::REQUEST_TIMED_OUT => is_in_doubt = true,
            _ => panic!("create {name}: error {error}, {words:?}"),
        }
        None
    });
    wait_in_sync(client, name, partitions);
}

/// When this value is dropped, it sets the flag that ends the threads of a
/// test. Without it, a test that fails would wait for its threads for ever.
pub struct Stop<'a>(pub &'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// One partition's writer: an idempotent producer with one batch in flight, which it sends until it is acked.
pub struct Writer {
    pub lane: i32,
    producer: (i64, i16),
    pub next: u64,
    /// Time from the first attempt of each batch to its ack.
    pub times: Vec<Duration>,
}

impl Writer {
    pub fn new(lane: i32, client: SocketAddr) -> Self {
        let producer = Conn::open(client).unwrap().init_producer_id().unwrap();
        Self { lane, producer, next: 0, times: Vec::new() }
    }

    fn bytes(&self, count: u64) -> Vec<u8> {
        let values: Vec<Vec<u8>> = (self.next..self.next + count).map(|seq| value(self.lane, seq)).collect();
        let records: Vec<_> = values.iter().map(|value| (Some(&value[4..12]), Some(&value[..]))).collect();
        let (id, epoch) = self.producer;
        let sequence = i32::try_from(self.next).unwrap();
        batch(1_700_000_000_000, Producer { id, epoch, sequence }, &records)
    }

    /// Writes until `stop` is set, then returns once the last batch is acked.
    pub fn write(&mut self, clients: &[SocketAddr], stop: &AtomicBool, acked: &AtomicU64) {
        let pace = (seconds() > LONG).then_some(PACE);
        let mut conn: Option<Conn> = None;
        while !stop.load(Ordering::Relaxed) {
            // In long runs, batches are large enough for journal files to be adopted.
            let count = 1 + mix(self.next) % if pace.is_some() { 200 } else { 20 };
            let bytes = self.bytes(count);
            let began = Instant::now();
            loop {
                assert!(began.elapsed() < PATIENCE, "lane {}: nobody takes a batch", self.lane);
                if conn.is_none() {
                    let leader = leader_of(clients, TOPIC, self.lane);
                    conn = leader.and_then(|leader| Conn::open(leader).ok());
                }
                let Some(open) = &mut conn else {
                    std::thread::sleep(Duration::from_millis(20));
                    continue;
                };
                match open.produce(TOPIC, self.lane, &bytes) {
                    Ok((NONE, _)) => break,
                    Ok((error, _)) => {
                        // Error 47 is INVALID_PRODUCER_EPOCH, which means that a batch came twice.
                        // OUT_OF_ORDER_SEQUENCE is allowed, since it may come from a deposed leader that
                        // does not know of its successor yet. If an acked batch was lost, this error is
                        // repeated until the test fails.
                        assert_ne!(error, 47, "lane {}: at {}", self.lane, self.next);
                        conn = None;
                        std::thread::sleep(Duration::from_millis(20));
                    }
                    Err(_) => conn = None,
                }
            }
            self.times.push(began.elapsed());
            if let Some(pace) = pace {
                std::thread::sleep(pace);
            }
            self.next += count;
            acked.fetch_add(count, Ordering::Relaxed);
        }
    }
}

/// Consumes partition `lane` until `stop` is set, and returns the number of records read. Checks that each record
/// arrives exactly once, in order, and with the expected value.
fn read(lane: i32, clients: &[SocketAddr], stop: &AtomicBool) -> u64 {
    let (mut offset, mut next) = (0, 0);
    let mut conn: Option<Conn> = None;
    while !stop.load(Ordering::Relaxed) {
        if conn.is_none() {
            conn = leader_of(clients, TOPIC, lane).and_then(|leader| Conn::open(leader).ok());
        }
        let Some(open) = &mut conn else {
            std::thread::sleep(Duration::from_millis(20));
            continue;
        };
        match open.fetch(TOPIC, lane, offset, 200) {
            Ok(data) if data.error_code == NONE => {
                for record in read_batches(data.records.as_deref().unwrap_or_default()) {
                    assert!(
                        record.offset < data.high_watermark,
                        "lane {lane}: shown above the high watermark"
                    );
                    if record.offset >= offset {
                        assert_eq!(
                            number(lane, &record),
                            next,
                            "lane {lane}: what comes at {}",
                            record.offset
                        );
                        (offset, next) = (record.offset + 1, next + 1);
                    }
                }
            }
            // Error 1 is OFFSET_OUT_OF_RANGE: records that were shown have vanished.
            Ok(data) => {
                assert_ne!(data.error_code, 1, "lane {lane}: {offset} was shown, and is gone");
                conn = None;
                std::thread::sleep(Duration::from_millis(20));
            }
            Err(_) => conn = None,
        }
    }
    next
}

/// Asserts that the leader of partition `lane` serves all expected records, intact and in order.
///
/// - `acked` is the number of records that were acknowledged to the producer.
/// - `seen` is the number of records that a consumer has read.
///
/// The check is retried for a while. A new leader serves acked records only after its followers have confirmed that
/// they hold them.
pub fn check(clients: &[SocketAddr], lane: i32, acked: u64, seen: u64) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let conn = leader_of(clients, TOPIC, lane).and_then(|leader| Conn::open(leader).ok());
        let held = conn.and_then(|mut conn| conn.try_read_all(TOPIC, lane, 0).ok()).map(|records| {
            for (next, record) in (0..).zip(&records) {
                assert_eq!(number(lane, record), next, "lane {lane}: what is at {}", record.offset);
            }
            records.len() as u64
        });
        if held.is_some_and(|held| held >= acked.max(seen)) {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "lane {lane}: {acked} records were acked, {seen} shown; the leader has {held:?}"
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}

pub fn seconds() -> u64 {
    std::env::var("HIGHWATER_TORTURE_SECONDS").map_or(20, |s| s.parse().expect("a number"))
}

/// Three nodes that are stopped and started again.
pub struct Cluster {
    // Fields are dropped in this order: nodes end before their homes are removed, and the network is removed last.
    nodes: Vec<Option<Node>>,
    pub homes: Vec<Home>,
    pub network: Option<Network>,
}

impl Cluster {
    /// Starts the nodes, and creates a topic of which each node holds a replica.
    pub fn start(name: &str, network: Option<Network>, settings: &[(&str, &str)]) -> Self {
        let homes = match &network {
            Some(network) => routed::homes(network, name),
            None => Fleet::new(name, 3).homes,
        };
        let small = |home: Home| {
            let home = settings.iter().fold(home, |home, (key, value)| home.set(key, value));
            home.set("storage.journal_file_bytes", "2MiB")
                .set("cluster.topic_defaults.batch_bytes_max", "1MiB")
                .set("storage.checkpoint_bytes", "8MiB")
                .set("storage.tail_bytes", "16MiB")
        };
        let homes = homes.into_iter().map(small).collect();
        let mut cluster = Self { nodes: vec![None, None, None], homes, network };
        (0..3).for_each(|which| cluster.spawn(which));
        wait_for_leader(&cluster.homes.iter().collect::<Vec<&Home>>());
        create(cluster.homes[0].client, TOPIC, LANES);
        cluster
    }

    pub fn spawn(&mut self, which: usize) {
        let home = &self.homes[which];
        self.nodes[which] = Some(match &self.network {
            Some(network) => network.inside(which + 1, || home.spawn()),
            None => home.spawn(),
        });
    }

    pub fn signal(&self, which: usize, signal: Signal) {
        self.nodes[which].as_ref().expect("all run").signal(signal);
    }

    pub fn take(&mut self, which: usize) -> Node {
        self.nodes[which].take().expect("all run")
    }

    fn clients(&self) -> Vec<SocketAddr> {
        self.homes.iter().map(|home| home.client).collect()
    }
}

/// Runs writers and readers of all partitions while `faults` runs. Afterwards checks the records on every node.
pub fn under_load(cluster: &mut Cluster, faults: impl FnOnce(&mut Cluster)) {
    let clients = cluster.clients();
    let mut writers: Vec<Writer> = (0..LANES).map(|lane| Writer::new(lane, clients[0])).collect();
    let (stop, acked) = (AtomicBool::new(false), AtomicU64::new(0));
    let mut seen = BTreeMap::new();
    std::thread::scope(|scope| {
        let (clients, stop, acked) = (&clients[..], &stop, &acked);
        let readers: Vec<_> = (0..LANES).map(|lane| scope.spawn(move || read(lane, clients, stop))).collect();
        let threads: Vec<_> =
            writers.iter_mut().map(|w| scope.spawn(move || w.write(clients, stop, acked))).collect();
        let guard = Stop(stop);
        faults(cluster);
        let before = acked.load(Ordering::Relaxed);
        wait_for("the load to go on after the faults", || {
            (acked.load(Ordering::Relaxed) > before + 200).then_some(())
        });
        drop(guard);
        for thread in threads {
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        }
        for (lane, reader) in (0..).zip(readers) {
            seen.insert(lane, reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        }
    });
    let slowest = writers.iter().flat_map(|writer| &writer.times).max().copied().unwrap_or_default();
    println!("{} records acked, the slowest ack after {slowest:.2?}", acked.load(Ordering::Relaxed));
    println!("{} adopted segments on the first node", crate::node::adopted_files(&cluster.homes[0]).len());
    wait_in_sync(clients[0], TOPIC, LANES);
    // Each node is killed in turn. One of the other two then leads, so that each replica is read.
    for away in 0..clients.len() {
        for writer in &writers {
            check(&clients, writer.lane, writer.next, seen[&writer.lane]);
        }
        cluster.take(away).kill();
        let left: Vec<SocketAddr> =
            clients.iter().enumerate().filter(|(i, _)| *i != away).map(|(_, client)| *client).collect();
        for writer in &writers {
            wait_for("a leader elsewhere", || {
                leader_of(&left, TOPIC, writer.lane).filter(|leader| *leader != clients[away])
            });
            check(&left, writer.lane, writer.next, seen[&writer.lane]);
        }
        cluster.spawn(away);
        wait_in_sync(left[0], TOPIC, LANES);
    }
}
