//! Runs the load generator through a relay, which notes what it sends and can play a faulty broker.

#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "a test with real sockets")]
#![expect(clippy::unwrap_used, reason = "a test: a failed call is a failed test")]

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Condvar, Mutex};

use bytes::Bytes;
use highwater::{Config, Engine};
use kafka_protocol::messages::{ProduceRequest, RequestHeader};
use kafka_protocol::protocol::Decodable as _;
use kafka_protocol::records::{Record, RecordBatchDecoder};
use serde_json::{Value, json};

const PRODUCE: i16 = 0;
const FETCH: i16 = 1;
/// The bytes of a request before its client id. The last four are the correlation id.
const REQUEST_HEAD_BYTES: usize = 12;
const RECORDS_NOTED_MAX: usize = 5000;
const E2E: &str = "e2e --warmup 0s --drain 60s";

#[derive(Clone, Copy, PartialEq)]
enum Fault {
    None,
    /// The third batch of a connection is replaced by a copy of the second.
    Replace,
    /// The third batch of a connection is stored after the fourth.
    Swap,
    /// A byte changes in the last batch of each fetch.
    Damage,
    /// Each answer to a producer asks for a pause.
    Throttle,
    /// No producer gets an answer until it has so many requests in flight.
    Withhold(usize),
}

#[derive(Default)]
struct Seen {
    records: Vec<Record>,
    in_flight_max: usize,
}

/// The requests of one connection that wait for an answer, as their API keys.
#[derive(Default)]
struct Unanswered {
    keys: Mutex<Vec<i16>>,
    has_grown: Condvar,
}

fn read_frame(socket: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    socket.read_exact(&mut length)?;
    let mut frame = length.to_vec();
    frame.resize(4 + u32::from_be_bytes(length) as usize, 0);
    socket.read_exact(&mut frame[4..]).map(|()| frame)
}

fn records_of(frame: &[u8]) -> Vec<Record> {
    let mut bytes = Bytes::copy_from_slice(&frame[4..]);
    let version = RequestHeader::decode(&mut bytes, 1).unwrap().request_api_version;
    let mut request = ProduceRequest::decode(&mut bytes, version).unwrap();
    RecordBatchDecoder::decode(request.topic_data[0].partition_data[0].records.as_mut().unwrap())
        .unwrap()
        .records
}

/// Returns a request with the correlation id of `head`, and the batch of `batch`.
fn spliced(head: &[u8], batch: &[u8]) -> Vec<u8> {
    [&batch[..4], &head[4..REQUEST_HEAD_BYTES], &batch[REQUEST_HEAD_BYTES..]].concat()
}

fn relay_requests(
    [from, to]: &mut [TcpStream; 2],
    fault: Fault,
    open: &Unanswered,
    seen: &Mutex<Seen>,
) -> io::Result<()> {
    let mut first_batches: Vec<Vec<u8>> = Vec::new();
    loop {
        let frame = read_frame(from)?;
        let key = i16::from_be_bytes([frame[4], frame[5]]);
        let mut keys = open.keys.lock().unwrap();
        keys.push(key);
        let in_flight = keys.len();
        drop(keys);
        open.has_grown.notify_one();
        if key == PRODUCE {
            let mut seen = seen.lock().unwrap();
            seen.in_flight_max = seen.in_flight_max.max(in_flight);
            if seen.records.len() < RECORDS_NOTED_MAX {
                seen.records.extend(records_of(&frame));
            }
            first_batches.extend((first_batches.len() < 5).then(|| frame.clone()));
        }
        match (fault, &first_batches[..]) {
            (Fault::Replace, [_, second, third]) => to.write_all(&spliced(third, second))?,
            (Fault::Swap, [_, _, _]) => {}
            (Fault::Swap, [_, _, third, fourth]) => {
                to.write_all(&[spliced(third, fourth), spliced(fourth, third)].concat())?
            }
            _ => to.write_all(&frame)?,
        }
    }
}

fn relay_answers([to, from]: &mut [TcpStream; 2], mut fault: Fault, open: &Unanswered) -> io::Result<()> {
    loop {
        let mut frame = read_frame(from)?;
        let end = frame.len();
        let mut keys = open.keys.lock().unwrap();
        match (fault, keys[0]) {
            (Fault::Damage, FETCH) if end > 1000 => frame[end - 2] ^= 1,
            (Fault::Throttle, PRODUCE) => frame[end - 4..].copy_from_slice(&200i32.to_be_bytes()),
            (Fault::Withhold(count), PRODUCE) => {
                keys = open.has_grown.wait_while(keys, |keys| keys.len() < count).unwrap();
                fault = Fault::None;
            }
            _ => {}
        }
        keys.remove(0);
        drop(keys);
        to.write_all(&frame)?;
    }
}

fn relay(listener: &TcpListener, node: SocketAddr, fault: Fault, seen: &Arc<Mutex<Seen>>) {
    for client in listener.incoming().flatten() {
        let Ok(server) = TcpStream::connect(node) else { return };
        let open = Arc::new(Unanswered::default());
        for is_requests in [true, false] {
            let mut ends = [&client, &server].map(|socket| socket.try_clone().unwrap());
            ends.iter().for_each(|socket| _ = socket.set_nodelay(true));
            let (open, seen) = (Arc::clone(&open), Arc::clone(seen));
            std::thread::spawn(move || {
                let _ = match is_requests {
                    true => relay_requests(&mut ends, fault, &open, &seen),
                    false => relay_answers(&mut ends, fault, &open),
                };
                ends.iter().for_each(|socket| _ = socket.shutdown(Shutdown::Both));
            });
        }
    }
}

struct RelayedNode {
    engine: Option<Engine>,
    home: PathBuf,
    address: SocketAddr,
    seen: Arc<Mutex<Seen>>,
}

struct Outcome {
    status: Option<i32>,
    json: Value,
    /// What the command has printed for people.
    text: String,
}

impl RelayedNode {
    fn start(fault: Fault) -> RelayedNode {
        let any_port = || TcpListener::bind("127.0.0.1:0").unwrap();
        let listener = any_port();
        let address = listener.local_addr().unwrap();
        let home = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!(
            "relayed-{}-{}",
            std::process::id(),
            address.port()
        ));
        fs::create_dir_all(&home).unwrap();
        let start = || {
            let [own, admin] = [any_port(), any_port()].map(|port| port.local_addr().unwrap());
            let yaml = format!(
                "profile: dev
admin: {{addr: '{admin}'}}
cores: {{shard_count: 1, pin: false, spin_us: 0}}
storage: {{data_dir: '{}/data', journal_file_bytes: 8MiB}}
kafka: {{listeners: {{IN: {{addr: '{own}', advertised: '{address}', protocol: PLAINTEXT}}}}}}
",
                home.display()
            );
            Engine::start(Config::from_yaml(&yaml).unwrap())
        };
        // Another process may take a port before the node does.
        let engine = start().or_else(|_| start()).or_else(|_| start()).unwrap();
        let (node, seen) = (engine.addresses().clients.unwrap(), Arc::default());
        let noted = Arc::clone(&seen);
        std::thread::spawn(move || relay(&listener, node, fault, &noted));
        RelayedNode { engine: Some(engine), home, address, seen }
    }

    fn bench(&self, words: &str) -> Outcome {
        let mut command = Command::new(env!("CARGO_BIN_EXE_highwater-bench"));
        let output = command.args(words.split_whitespace()).current_dir(&self.home).output().unwrap();
        let json = serde_json::from_slice(&output.stdout).unwrap_or_default();
        Outcome { status: output.status.code(), json, text: String::from_utf8(output.stderr).unwrap() }
    }

    fn load(&self, words: &str) -> Outcome {
        self.bench(&format!("{words} -b {} --json -o out", self.address))
    }

    fn cluster(&self, flags: &str) -> Outcome {
        let admin = self.engine.as_ref().unwrap().addresses().admin.unwrap();
        self.load(&format!(
            "cluster --admin {admin} --rounds 1 -p 1 --disk-percent 100 --disk-bytes 2GiB {flags}"
        ))
    }

    fn file(&self, name: &str) -> String {
        fs::read_to_string(self.home.join(name)).unwrap()
    }
}

impl Drop for RelayedNode {
    fn drop(&mut self) {
        self.engine = None;
        let _ = fs::remove_dir_all(&self.home);
    }
}

impl Outcome {
    #[track_caller]
    fn with_status(self, status: i32) -> Outcome {
        assert_eq!(self.status, Some(status), "{}", self.text);
        self
    }

    fn faults(&self, part: &str) -> [u64; 4] {
        ["missing", "repeated", "reordered", "damaged"]
            .map(|kind| self.json[part][format!("{kind}_records")].as_u64().unwrap())
    }
}

#[test]
fn each_kind_of_faulty_record_is_counted_and_fails_the_run() {
    for (fault, flags, counts) in [
        (Fault::Replace, "-n 30 -B 3", [3, 3, 0, 0]),
        (Fault::Swap, "-n 30 -B 3 -w 2", [0, 0, 3, 0]),
        (Fault::Damage, "-n 3 -B 3", [0, 0, 0, 3]),
    ] {
        let node = RelayedNode::start(fault);
        assert_eq!(node.load(&format!("{E2E} {flags}")).with_status(1).faults("troubles"), counts);
        assert!(
            node.file("out/report.html").contains(&format!("{} LOST, {} REPEATED", counts[0], counts[1]))
        );
    }
}

#[test]
fn a_cluster_that_drops_an_acknowledged_batch_fails_and_leaves_no_folder() {
    let node = RelayedNode::start(Fault::Replace);
    let run = node.cluster("--batch 4 -d 60s").with_status(1);
    assert_eq!(run.faults("totals"), [4, 0, 0, 0]);
    assert!(run.text.contains("\n\nrecords     4 LOST"), "{}", run.text);
    assert!(!node.home.join("out").exists());
}

#[test]
fn cluster_loads_as_real_producers_do_and_says_so() {
    let node = RelayedNode::start(Fault::None);
    let run = node.cluster("--record-size 200 --batch 10 -d 2s").with_status(0);
    let seen = node.seen.lock().unwrap();
    assert!(seen.in_flight_max <= 5, "{}", seen.in_flight_max);
    assert!(seen.records.iter().all(|record| record.producer_id >= 0));
    assert_eq!(run.json["search"][0]["producers"], 1);
    let page = node.file("out/report.html");
    for words in
        ["idempotent producer", "5 requests in flight", "linger was 5 ms", "method 2", "The rate over time"]
    {
        assert!(page.contains(words), "{words}");
    }
}

#[test]
fn latency_includes_the_wait_for_a_batch_and_a_missed_rate_is_drawn_apart() {
    let node = RelayedNode::start(Fault::None);
    let flags = "--batch 100 --producers 1 --linger 100ms --rates 200 --readers 2 --catch-up 1MiB -d 5s";
    let mut run = node.cluster(flags).with_status(0).json;
    // Half of the records wait for half of the linger, less at the step's end. A slow machine only adds to that.
    assert!(run["ladder"][0]["p50_us"]["median"].as_f64().unwrap() > 25_000.0, "{}", run["ladder"]);
    assert!(run["catch_up"]["failure"].is_null() && run["clients"]["readers"] == 2);

    for missed in [0, 1] {
        run["ladder"][0]["rounds_not_held"] = json!(missed);
        fs::write(node.home.join("edited.json"), run.to_string()).unwrap();
        node.bench("compare edited.json").with_status(0);
        assert_eq!(node.file("compare.html").contains("class=\"dot c0 missed\""), missed > 0);
    }
}

#[test]
fn values_differ_or_come_from_a_file_and_can_have_keys() {
    let node = RelayedNode::start(Fault::None);
    let sent = |words: &str| {
        node.load(words).with_status(0);
        std::mem::take(&mut node.seen.lock().unwrap().records)
    };
    for command in ["produce --warmup 0s --drain 60s", E2E] {
        let records = sent(&format!("{command} -n 200 -B 10 -s 100"));
        let ends =
            BTreeSet::from_iter(records.iter().map(|record| record.value.as_ref().unwrap().slice(50..)));
        assert_eq!(ends.len(), 200);
    }
    fs::write(node.home.join("values"), "one\r\nthe other\r\n").unwrap();
    let records = sent(&format!("{E2E} -n 200 -B 10 --values values --keys 7"));
    let values = BTreeSet::from_iter(records.iter().map(|record| record.value.as_ref().unwrap().slice(16..)));
    assert_eq!(values, ["one", "the other"].map(Bytes::from).into());
    assert_eq!(BTreeSet::from_iter(records.iter().map(|record| record.key.clone().unwrap())).len(), 7);
}

#[test]
fn a_quota_is_named_as_the_limit() {
    let run = RelayedNode::start(Fault::Throttle)
        .cluster("--batch 1 --producers 1 --rates 10 -d 2s")
        .with_status(0);
    assert_eq!(run.json["limit"]["kind"], "quota");
}

#[test]
fn an_open_loop_does_not_wait_for_answers() {
    let run = RelayedNode::start(Fault::Withhold(50)).load(&format!("{E2E} -r 500 -n 100")).with_status(0);
    assert_eq!(run.json["acknowledged_records"], 100);
}

#[test]
fn compare_warns_of_another_load_and_of_an_earlier_method() {
    let node = RelayedNode::start(Fault::None);
    let mut earlier = node.load(&format!("{E2E} -n 1 -s 100")).with_status(0).json;
    earlier.as_object_mut().unwrap().remove("method");
    fs::write(node.home.join("earlier.json"), earlier.to_string()).unwrap();
    node.load(&format!("{E2E} -n 1 -s 200")).with_status(0);
    let text = node.bench("compare earlier.json out/summary.json").with_status(0).text;
    for told in [text, node.file("compare.html")] {
        assert!(told.contains("method of measuring: 1 | 2") && told.contains("size: 100 B | 200 B"));
    }
    assert_eq!(node.bench("compare earlier.json earlier.json").text, "");
}
