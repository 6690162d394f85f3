//! Measures changes of metadata: how many changes of topic settings a cluster commits per second, and how long one
//! takes. For comparison, the same client can send Puts to an etcd cluster.
//!
//! In both cases a change is a replicated log entry of about 200 B, and is answered when a majority has it on disk.

mod alter;
mod etcd;

use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use anyhow::{Context, Result, bail};

use self::alter::AlterWire;
use self::etcd::EtcdWire;
use crate::cli::MetadataArgs;
use crate::floor::FloorRow;
use crate::kafka::client::{BenchTopicSpec, LeaderDirectory};
use crate::load::connection::LoadConnection;
use crate::load::recorder::{
    IntervalRecorder, IntervalStats, LatencyKind, MeasuredWindow, RunPhase, WorkerReport,
};
use crate::load::schedule::LoadPacing;
use crate::load::worker::{LoadWorker, WorkerPlan};
use crate::load::{LoadWire, RunClock};
use crate::report::note;
use crate::socket::{BrokerSocket, resolve};

const INBOX_BYTES: usize = 64 << 10;
const CONNECTIONS_MAX: usize = 10_000;
const IN_FLIGHT_MAX: usize = 4096;
const TIMEOUT_NS: u64 = 30_000_000_000;
const CLIENT_ID: &str = "highwater-bench";

/// Measures the rate and latency of metadata changes. Every connection changes the settings of its own topic, or with
/// `--etcd` the value of its own key.
pub fn measure(args: &MetadataArgs) -> Result<FloorRow> {
    if !(1..=CONNECTIONS_MAX).contains(&args.connections) || !(1..=IN_FLIGHT_MAX).contains(&args.in_flight) {
        bail!("--connections must be 1 to {CONNECTIONS_MAX}, --in-flight 1 to {IN_FLIGHT_MAX}");
    }
    let servers = if args.etcd.is_empty() { &args.bootstrap.brokers } else { &args.etcd };
    let addresses = servers.iter().map(|server| resolve(server)).collect::<Result<Vec<_>>>()?;
    let address_of = |index: usize| addresses[index % addresses.len()];
    let shape = match (args.connections, args.in_flight) {
        (1, 1) => "one client".to_owned(),
        (connections, in_flight) => format!("{connections} x {in_flight} in flight"),
    };
    if args.etcd.is_empty() {
        let topics: Vec<String> = (0..args.connections).map(|n| format!("bench-metadata-{n}")).collect();
        ensure_topics(args, &topics)?;
        let wires = (0..).zip(&topics).map(|(n, topic)| AlterWire::new(address_of(n), topic, CLIENT_ID));
        run(args, wires.collect(), format!("settings of topics, {shape}"))
    } else {
        let wires = (0..args.connections).map(|n| EtcdWire::new(address_of(n), &format!("bench-{n}")));
        run(args, wires.collect(), format!("etcd puts, {shape}"))
    }
}

fn ensure_topics(args: &MetadataArgs, topics: &[String]) -> Result<()> {
    for topic in topics {
        let directory = LeaderDirectory {
            brokers: args.bootstrap.brokers.clone(),
            client_id: CLIENT_ID.into(),
            topic: topic.clone(),
        };
        let spec = BenchTopicSpec {
            name: topic.clone(),
            partitions: 1,
            replication: 1,
            configs: Vec::new(),
            replicas: Vec::new(),
        };
        directory.ensure_topic(&spec)?;
    }
    Ok(())
}

fn run<W: LoadWire + Send + 'static>(
    args: &MetadataArgs,
    mut wires: Vec<W>,
    name: String,
) -> Result<FloorRow> {
    let mut conns = Vec::new();
    for (index, mut wire) in wires.drain(..).enumerate() {
        let address = wire.locate()?;
        let stream = BrokerSocket::connect(address, Duration::from_nanos(TIMEOUT_NS))
            .with_context(|| format!("nobody answers at {address}"))?;
        conns.push(LoadConnection::new(index, wire, stream, args.in_flight, INBOX_BYTES));
    }
    let start_ns = args.warmup.as_nanos() as u64;
    let window = MeasuredWindow { start_ns, end_ns: start_ns + args.duration.as_nanos() as u64 };
    let plan = WorkerPlan {
        clock: RunClock::start(),
        window,
        drain_ns: TIMEOUT_NS,
        timeout_ns: TIMEOUT_NS,
        pace: LoadPacing::Closed,
        quota: None,
        records_max: None,
        records_per_request: 1,
        bytes_per_request: 0,
        consume_target: None,
        abort: Arc::default(),
        spin_ns: 0,
    };
    let (notes, seen) = channel();
    let worker = LoadWorker::new(plan, conns, IntervalRecorder::new(0, LatencyKind::Answers, window, notes));
    let in_flight = args.in_flight;
    let thread = std::thread::spawn(move || worker.run(in_flight));
    let mut total = IntervalStats::empty(LatencyKind::Answers, RunPhase::Measured, 0, 0);
    for seen in seen.iter() {
        match seen {
            WorkerReport::Interval { interval, .. } if interval.phase == RunPhase::Measured => {
                total.add(&interval)
            }
            WorkerReport::Finished { result: Err(reason), .. } => bail!("the run stopped: {reason}"),
            _ => {}
        }
    }
    thread.join().expect("the worker thread panicked");
    let troubles = &total.troubles;
    if *troubles != crate::load::recorder::TroubleCounts::default() {
        note(&format!("troubles: {troubles:?}"));
    }
    if troubles.failed + troubles.unanswered > 0 {
        bail!("{} requests were refused and {} not answered", troubles.failed, troubles.unanswered);
    }
    let rate = total.requests as f64 / Duration::as_secs_f64(&args.duration);
    Ok(FloorRow::new(name, rate, total.bytes as f64 / args.duration.as_secs_f64())
        .with_latency(&total.latencies))
}
