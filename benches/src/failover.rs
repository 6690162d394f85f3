//! The `failover` command kills the broker that leads all partitions of a topic. For each partition it measures the
//! time from the kill until another broker has acknowledged a record with `acks=all`.
//!
//! Once the broker runs again, the command can be repeated with the same topic.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use kafka_protocol::messages::elect_leaders_request::TopicPartitions;
use kafka_protocol::messages::produce_request::{PartitionProduceData, TopicProduceData};
use kafka_protocol::messages::{BrokerId, ElectLeadersRequest, ProduceRequest};
use kafka_protocol::protocol::Request as _;
use rustix::process::{Pid, Signal, kill_process};

use crate::cli::FailoverArgs;
use crate::floor::FloorRow;
use crate::kafka::batch;
use crate::kafka::client::{BenchTopicSpec, LeaderDirectory, SetupClient, topic_name};
use crate::kafka::{error_name, produce};
use crate::load::recorder::latency_histogram;

const CLIENT_ID: &str = "highwater-bench";
const RECORD_BYTES: usize = 1024;
const ELECT_LEADERS: (i16, i16) = (0, 1);
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const PRODUCE_TIMEOUT_MS: i32 = 25_000;
const SYNC_PAUSE: Duration = Duration::from_millis(250);
/// Pause between two attempts to write, and so the resolution of the result.
const WRITE_PAUSE: Duration = Duration::from_millis(20);

pub fn measure(args: &FailoverArgs) -> Result<FloorRow> {
    let victim = BrokerId(args.node);
    let mut directory = LeaderDirectory {
        brokers: args.bootstrap.brokers.clone(),
        client_id: CLIENT_ID.into(),
        topic: args.topic.clone(),
    };
    let mut brokers = until(args.timeout, SYNC_PAUSE, || {
        let (_, brokers) = directory.connect()?.metadata(&args.topic, false)?;
        ensure!(brokers.contains_key(&victim), "the cluster has no broker {}", args.node);
        ensure!(brokers.len() >= 3, "the cluster has fewer than three brokers");
        Ok(brokers)
    })?;
    brokers.remove(&victim);
    let others: Vec<i32> = brokers.keys().map(|id| id.0).collect();
    // The other brokers take turns as second replica, so that they share the partitions after the kill.
    let replicas = |index| vec![args.node, others[index % others.len()], others[(index + 1) % others.len()]];
    let spec = BenchTopicSpec {
        name: args.topic.clone(),
        partitions: args.partitions,
        replication: 3,
        configs: args.topic_config.clone(),
        replicas: (0..args.partitions as usize).map(replicas).collect(),
    };
    directory.brokers = brokers.values().map(SocketAddr::to_string).collect();
    directory.ensure_topic(&spec)?;
    let partitions = until(args.timeout, SYNC_PAUSE, || lead_all(&directory, victim))?;
    write_to_all(&directory, partitions.clone(), None, args.timeout)?;
    std::thread::sleep(args.warmup);
    until(args.timeout, SYNC_PAUSE, || lead_all(&directory, victim))?;

    let pid = Pid::from_raw(args.kill).expect("the flag's range excludes 0");
    let killed = Instant::now();
    kill_process(pid, Signal::KILL).with_context(|| format!("--kill {}", args.kill))?;
    let acked = write_to_all(&directory, partitions, Some(victim), args.timeout)?;
    let mut latencies = latency_histogram();
    for at in &acked {
        latencies.saturating_record((*at - killed).as_nanos() as u64);
    }
    let rate = acked.len() as f64 / killed.elapsed().as_secs_f64();
    let name = format!("{} partitions written to again", acked.len());
    Ok(FloorRow::new(name, rate, rate * RECORD_BYTES as f64).with_latency(&latencies))
}

/// Repeats `step` until it succeeds. After `timeout`, returns its last error.
fn until<T>(timeout: Duration, pause: Duration, mut step: impl FnMut() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        match step() {
            Err(_) if began.elapsed() < timeout => std::thread::sleep(pause),
            result => return result.with_context(|| format!("gave up after {timeout:?}")),
        }
    }
}

/// Returns the topic's partitions if `node` leads all of them, with all replicas in sync. Otherwise asks for the
/// election of the preferred leaders.
fn lead_all(directory: &LeaderDirectory, node: BrokerId) -> Result<BTreeSet<i32>> {
    let mut client = directory.connect()?;
    let (answer, _) = client.metadata(&directory.topic, false)?;
    let all: Vec<_> = answer.topics.iter().flat_map(|topic| &topic.partitions).collect();
    ensure!(!all.is_empty(), "topic `{}` has no partitions", directory.topic);
    let behind = all.iter().filter(|each| each.isr_nodes.len() < each.replica_nodes.len()).count();
    ensure!(behind == 0, "{behind} partitions have a replica that is not in sync");
    let elsewhere = all.iter().filter(|each| each.leader_id != node).map(|each| each.partition_index);
    let elsewhere: Vec<i32> = elsewhere.collect();
    if elsewhere.is_empty() {
        return Ok(all.iter().map(|each| each.partition_index).collect());
    }
    let count = elsewhere.len();
    let wanted =
        TopicPartitions::default().with_topic(topic_name(&directory.topic)).with_partitions(elsewhere);
    let version = client.version(ElectLeadersRequest::KEY, ELECT_LEADERS, "ElectLeaders")?;
    client.call(&ElectLeadersRequest::default().with_topic_partitions(Some(vec![wanted])), version)?;
    bail!("broker {} does not lead {count} partitions; is it their first replica?", node.0)
}

/// Writes one record to each partition in `left`, at any leader but `dead`. Returns the times of the acknowledgements.
fn write_to_all(
    directory: &LeaderDirectory,
    mut left: BTreeSet<i32>,
    dead: Option<BrokerId>,
    timeout: Duration,
) -> Result<Vec<Instant>> {
    let timestamp_ms = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as i64;
    let records = Bytes::from(batch::random(1, RECORD_BYTES, timestamp_ms));
    let mut acked = Vec::new();
    until(timeout, WRITE_PAUSE, || {
        let (answer, addresses) = directory.connect()?.metadata(&directory.topic, false)?;
        let mut by_leader: BTreeMap<SocketAddr, Vec<PartitionProduceData>> = BTreeMap::new();
        for partition in answer.topics.iter().flat_map(|topic| &topic.partitions) {
            if left.contains(&partition.partition_index)
                && Some(partition.leader_id) != dead
                && let Some(leader) = addresses.get(&partition.leader_id)
            {
                let data = PartitionProduceData::default().with_index(partition.partition_index);
                by_leader.entry(*leader).or_default().push(data.with_records(Some(records.clone())));
            }
        }
        let mut reason = "no new leader".to_owned();
        for (leader, data) in by_leader {
            let mut client = SetupClient::open(leader, CLIENT_ID, CALL_TIMEOUT)?;
            let version = client.version(produce::API_KEY, produce::VERSIONS, "Produce")?;
            let topic = TopicProduceData::default().with_name(topic_name(&directory.topic));
            let request = ProduceRequest::default()
                .with_acks(-1)
                .with_timeout_ms(PRODUCE_TIMEOUT_MS)
                .with_topic_data(vec![topic.with_partition_data(data)]);
            let answer = client.call(&request, version)?;
            for partition in answer.responses.iter().flat_map(|topic| &topic.partition_responses) {
                match partition.error_code {
                    0 => acked.extend(left.remove(&partition.index).then(Instant::now)),
                    code => reason = error_name(code),
                }
            }
        }
        ensure!(left.is_empty(), "{} partitions take no record: {reason}", left.len());
        Ok(())
    })?;
    Ok(acked)
}
