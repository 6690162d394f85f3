//! Runs a node under load in a container with little memory, where the kernel kills a process that exceeds the limit.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use bytes::Bytes;
use kafka_protocol::messages::ProduceRequest;
use kafka_protocol::messages::produce_request::PartitionProduceData;

use crate::node::{Home, Node, http_get, wait_for};
use crate::records::{Producer, batch};
use crate::wire::{
    Conn, EARLIEST, MESSAGE_TOO_LARGE, NONE, PRODUCE_VERSION, REQUEST_TIMED_OUT, produce_request,
};

const LIMIT: u64 = 200 << 20;
const CAP: u64 = 256 << 20;
const CONNECTIONS: i32 = 64;
const IN_FLIGHT: usize = 4;

/// A cgroup with a memory limit, inside the cgroup of this process. It is removed when this value is dropped.
struct Cgroup(PathBuf);

impl Cgroup {
    /// Creates a cgroup with a limit of `bytes`. Returns `None` if this process is not allowed to.
    fn new(bytes: u64) -> Option<Self> {
        let own = fs::read_to_string("/proc/self/cgroup").ok()?;
        let version_1 = own.lines().find_map(|line| line.split_once(":memory:/"));
        let (parent, file) = match version_1 {
            Some((_, path)) => (Path::new("/sys/fs/cgroup/memory").join(path), "memory.limit_in_bytes"),
            None => (Path::new("/sys/fs/cgroup").join(own.trim().strip_prefix("0::/")?), "memory.max"),
        };
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let group = Self(parent.join(format!("highwater-test-{}-{number}", std::process::id())));
        fs::create_dir(&group.0).ok()?;
        fs::write(group.0.join(file), bytes.to_string()).ok()?;
        Some(group)
    }

    /// Wraps `command` so that the process enters the cgroup before the program starts.
    fn command(&self, command: &Command) -> Command {
        let mut inside = Command::new("/bin/sh");
        inside.args(["-c", "echo $$ > \"$0\" && exec \"$@\""]).arg(self.0.join("cgroup.procs"));
        inside.arg(command.get_program()).args(command.get_args());
        for (key, value) in command.get_envs() {
            match value {
                Some(value) => inside.env(key, value),
                None => inside.env_remove(key),
            };
        }
        inside.current_dir(command.get_current_dir().expect("a node has its folder"));
        inside
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // The kernel may still count the last process for a moment after it has ended.
        wait_for("the cgroup to be empty", || fs::remove_dir(&self.0).is_ok().then_some(()));
    }
}

/// The home of a node with one shard and a memory limit.
struct Capped {
    home: Home,
    group: Option<Cgroup>,
}

impl Capped {
    fn new(home: Home, limit: u64) -> Self {
        let (home, group) = (home.set("cores.shard_count", "1"), Cgroup::new(limit));
        if group.is_some() {
            return Self { home, group };
        }
        println!(
            "no cgroup can be made here: the node is told its limit, and only its own memory is checked"
        );
        Self { home: home.set("memory_bytes", &limit.to_string()), group }
    }

    fn start(&self) -> Node {
        let Some(group) = &self.group else { return self.home.start() };
        let mut node = self.home.spawn_as(group.command(&self.home.command()));
        node.wait_ready();
        node
    }
}

fn assert_within(node: &mut Node, limit: u64) {
    assert!(node.is_running(), "{}", node.log_text());
    // The kernel gives the program's own pages back when memory is short, and charges them to whoever read them first.
    let peak = node.memory_peak() - node.memory_of_files();
    println!("{} MiB at most, of {}", peak >> 20, limit >> 20);
    assert!(peak <= limit, "{peak} bytes in memory");
}

/// Returns a request with the same records for each of these partitions of the topic `t`.
fn produce_to(partitions: impl Iterator<Item = i32>, records: Vec<u8>) -> ProduceRequest {
    let data = PartitionProduceData::default().with_records(Some(Bytes::from(records)));
    let mut request = produce_request("t", 0, 1, &[]);
    request.topic_data[0].partition_data = partitions.map(|index| data.clone().with_index(index)).collect();
    request
}

fn errors(conn: &mut Conn) -> Vec<i16> {
    let answer = conn.receive::<ProduceRequest>(PRODUCE_VERSION).expect("the node lives");
    answer.responses[0].partition_responses.iter().map(|partition| partition.error_code).collect()
}

/// `HIGHWATER_PRODUCER_PARTITIONS` sets to how many partitions each producer writes.
#[test]
fn a_node_lives_through_100_000_short_lived_producers() {
    const PRODUCERS: i64 = 100_000;
    const AT_ONCE: i64 = 1000;
    let each = std::env::var("HIGHWATER_PRODUCER_PARTITIONS").map_or(1, |count| count.parse().unwrap());
    let capped = Capped::new(Home::new("producers").small_journal(), CAP);
    let mut node = capped.start();
    let mut conn = Conn::open(node.client).unwrap();
    conn.create_topic("t", 100, &[]);
    let first_of =
        |id| batch(1_700_000_000_000, Producer { id, epoch: 0, sequence: 0 }, &[(None, Some(b"v"))]);
    for ids in (0..PRODUCERS / AT_ONCE).map(|round| round * AT_ONCE..(round + 1) * AT_ONCE) {
        // One request carries the batches of many producers, which saves the test time.
        let mut request = produce_to(0..0, Vec::new());
        for id in ids {
            let partitions = (0..each).map(|n| (i32::try_from(id).unwrap() + n) % 100);
            let mut own = produce_to(partitions, first_of(id));
            request.topic_data[0].partition_data.append(&mut own.topic_data[0].partition_data);
        }
        conn.send(PRODUCE_VERSION, &request).expect("the node lives");
        assert!(errors(&mut conn).iter().all(|error| *error == NONE));
    }
    let last = (PRODUCERS - 1, conn.produce("t", 99, &first_of(PRODUCERS - 1)).unwrap());
    assert_eq!(last.1, (NONE, PRODUCERS / 100 * i64::from(each) - 1), "a retry is recognised");
    assert_within(&mut node, CAP);
    node.kill();

    let mut node = capped.start();
    let mut conn = Conn::open(node.client).unwrap();
    assert_eq!(conn.produce("t", 99, &first_of(last.0)).unwrap(), last.1);
    // The first producer is forgotten, and may go on at any sequence number.
    let later = batch(1_700_000_000_000, Producer { id: 0, epoch: 0, sequence: 7 }, &[(None, Some(b"v"))]);
    assert_eq!(conn.produce("t", 0, &later).unwrap().0, NONE);
    assert_within(&mut node, CAP);
}

#[test]
fn a_node_lives_through_requests_of_the_largest_size() {
    let capped =
        Capped::new(Home::new("requests").set("cluster.topic_defaults.retention_bytes", "32MiB"), CAP);
    let mut node = capped.start();
    let mut conn = Conn::open(node.client).unwrap();
    conn.create_topic("t", 4, &[("segment.bytes", "16777216")]);
    let of = |len| batch(1_700_000_000_000, Producer::NOBODY, &[(None, Some(&vec![7; len]))]);

    // The default limit of 100 MiB is too much for this node, which says what it takes instead.
    let mut too_long = conn.frame(PRODUCE_VERSION, &produce_to(0..1, Vec::new())).to_vec();
    too_long.resize(99 << 20, 0);
    too_long[..4].copy_from_slice(&((99_i32 << 20) - 4).to_be_bytes());
    assert!(conn.send_raw(&too_long).is_err() || conn.is_closed_unanswered());
    let largest: usize = wait_for("the limit in the log", || {
        node.log_text().split_once(" bytes, and ")?.1.split_once(" are allowed")?.0.parse().ok()
    });
    assert!(largest >= 16 << 20, "{largest}");

    let accepted = produce_to((0..16).map(|n| n % 4), of(largest / 16 - 200));
    let refused = produce_to(0..1, of(largest - 200));
    let frames = [accepted, refused].map(|request| conn.frame(PRODUCE_VERSION, &request));
    std::thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                let mut conn = Conn::open(node.client).unwrap();
                conn.send_raw(&frames[0]).expect("the node lives");
                // A slow disk may not take all of the batches in time.
                assert!(errors(&mut conn).iter().all(|error| matches!(*error, NONE | REQUEST_TIMED_OUT)));
                conn.send_raw(&frames[1]).expect("the node lives");
                assert!(matches!(errors(&mut conn)[..], [MESSAGE_TOO_LARGE | REQUEST_TIMED_OUT]));
            });
        }
    });
    assert_within(&mut node, CAP);
}

#[test]
fn a_node_under_load_stays_within_the_memory_of_its_container() {
    let capped =
        Capped::new(Home::new("memory").set("cluster.topic_defaults.retention_bytes", "32MiB"), LIMIT);
    let (home, mut node) = (&capped.home, capped.start());
    Conn::open(home.client).unwrap().create_topic("large", 4, &[("segment.bytes", "16777216")]);
    // Each batch holds a megabyte of data that does not compress.
    let value: Vec<u8> = (0..1_000_000u32).map(|n| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    let batch = batch(1_700_000_000_000, Producer::NOBODY, &[(None, Some(&value))]);
    std::thread::scope(|scope| {
        for number in 0..CONNECTIONS {
            let batch = &batch;
            scope.spawn(move || {
                let mut conn = Conn::open(home.client).unwrap();
                let partition = number % 4;
                for _ in 0..2 {
                    for _ in 0..IN_FLIGHT {
                        conn.send_produce("large", partition, -1, batch).expect("the node lives");
                    }
                    for _ in 0..IN_FLIGHT {
                        // A slow disk may not take all of the batches in time.
                        let error = conn.receive_produce().expect("the node lives").0;
                        assert!(matches!(error, NONE | REQUEST_TIMED_OUT), "{error}");
                    }
                }
                // Retention may have deleted the first records. Each connection reads from the start of the rest, and
                // gets more than a megabyte in the answer, once the disk has flushed one of them.
                let (error, start) = conn.list_offset("large", partition, EARLIEST).unwrap();
                assert_eq!(error, NONE);
                wait_for("a large answer", || {
                    let data = conn.fetch("large", partition, start, 1000).expect("the node lives");
                    let is_large = data.records.is_some_and(|records| records.len() > 1_000_000);
                    (data.error_code != NONE || is_large).then_some(())
                });
            });
        }
    });
    assert_within(&mut node, LIMIT);
    // A start after a kill may have to hold the whole journal in memory.
    wait_for("a short journal", || {
        let metrics = http_get(home.admin, "/metrics").unwrap().1;
        let line = metrics.lines().find(|line| line.starts_with("highwater_journal_live_bytes"))?;
        line.rsplit_once(' ')?.1.parse().ok().filter(|bytes: &u64| *bytes < LIMIT / 2)
    });
    node.kill();
    let mut node = capped.start();
    node.terminate();
    assert!(node.wait_exit().success());
    assert!(node.log_text().contains("memory: 200 MiB may be used"), "{}", node.log_text());
}
