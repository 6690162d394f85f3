//! Runs a benchmark against a broker: prepares the topic, opens connections, starts worker threads, and finally
//! compares the growth of the log with the number of acknowledged records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};

use crate::cli::{
    AcksArg, BenchConsumeArgs, BenchProduceArgs, ConsumeFrom, ContentArgs, LatencyOrigin, RunArgs, TargetArgs,
};
use crate::collect::{CpuProbe, collect};
use crate::kafka::audit::RunAudit;
use crate::kafka::client::{BenchTopicSpec, LeaderDirectory, LogEdge, SetupClient};
use crate::kafka::fetch::{self, ConsumeRange, FetchSpec, FetchWire};
use crate::kafka::produce::{self, ProduceSpec, ProduceWire, ProducerIdentity, RecordSource};
use crate::kafka::stamp::STAMP_BYTES;
use crate::kafka::values::{KeySpace, ValuePool};
use crate::load::connection::LoadConnection;
use crate::load::recorder::{IntervalRecorder, LatencyKind, MeasuredWindow, WorkerReport};
use crate::load::schedule::{LingerRules, LoadPacing, OpenLoopSchedule};
use crate::load::steering::{RunSteering, SteeredPartition};
use crate::load::worker::{ConsumeTarget, LoadWorker, WorkerPlan};
use crate::load::{LoadWire, RunClock};
use crate::parallel::in_parallel;
use crate::readback::{TopicFacts, TopicRequest, TopicWatch};
use crate::report::summary::warnings::requests_per_second;
use crate::report::summary::{LogGrowth, RunConfig, RunMode, RunSummary};
use crate::report::{ReportFiles, note};
use crate::results::RunResults;
use crate::socket::BrokerSocket;

const INBOX_BYTES: usize = 64 << 10;
const FETCH_MAX_WAIT_MS: i32 = 500;
/// Maximum time to wait after a run for the log end offsets to cover all acknowledged records. Brokers report the high
/// watermark as the end offset. With acks=1, the high watermark can lag behind the acknowledgements.
const GROWTH_PATIENCE: Duration = Duration::from_secs(3);
/// Length of the busy-poll before each scheduled send with `--spin`, in nanoseconds. A sleeping thread can wake up this
/// late.
const SPIN_NS: u64 = 100_000;
const HANDSHAKES_MAX: usize = 32;
pub const CONNECTIONS_MAX: usize = 20_000;
const IN_FLIGHT_MAX: usize = 1 << 20;
/// A broker recognises a repeat only among the last so many batches of a producer.
pub const IDEMPOTENT_IN_FLIGHT_MAX: usize = 5;
const BATCH_BYTES_MAX: usize = 1 << 30;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// The partitions that one connection serves, and their common leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionPartitions {
    pub leader: SocketAddr,
    pub partitions: Vec<i32>,
}

/// Assigns partitions to connections, so that each connection talks to a single leader.
///
/// Returns each connection's partitions, and the unassigned partitions. Partitions stay unassigned only if there are
/// fewer connections than leaders.
pub fn deal(
    leaders: &BTreeMap<i32, SocketAddr>,
    connections: usize,
) -> (Vec<ConnectionPartitions>, Vec<i32>) {
    let mut by_leader: BTreeMap<SocketAddr, Vec<i32>> = BTreeMap::new();
    for (partition, leader) in leaders {
        by_leader.entry(*leader).or_default().push(*partition);
    }
    // Takes one partition of each leader in turn, so that the first connections already reach all leaders.
    let rounds = by_leader.values().map(Vec::len).max().unwrap_or(0);
    let order: Vec<(i32, SocketAddr)> = (0..rounds)
        .flat_map(|round| {
            by_leader
                .iter()
                .filter_map(move |(leader, of)| of.get(round).map(|partition| (*partition, *leader)))
        })
        .collect();
    let mut shares: Vec<ConnectionPartitions> = (0..connections)
        .map(|i| order[i % order.len()])
        .map(|(partition, leader)| ConnectionPartitions { leader, partitions: vec![partition] })
        .collect();
    let mut left_out = Vec::new();
    for (partition, leader) in order.into_iter().skip(connections) {
        match shares.iter_mut().filter(|s| s.leader == leader).min_by_key(|s| s.partitions.len()) {
            Some(share) => share.partitions.push(partition),
            None => left_out.push(partition),
        }
    }
    (shares, left_out)
}

/// The topic's [`LeaderDirectory`] and the leader of each partition. Both produce and consume runs need them.
pub struct PreparedTopic {
    pub directory: LeaderDirectory,
    pub leaders: BTreeMap<i32, SocketAddr>,
    pub asked: TopicRequest,
}

pub fn prepare(target: &TargetArgs) -> Result<PreparedTopic> {
    let directory = LeaderDirectory {
        brokers: target.bootstrap.brokers.clone(),
        client_id: target.client_id.clone(),
        topic: target.topic.clone(),
    };
    let spec = BenchTopicSpec {
        name: target.topic.clone(),
        partitions: target.partitions.unwrap_or(1),
        replication: target.replication,
        configs: target.topic_config.clone(),
        replicas: Vec::new(),
    };
    let (mut leaders, is_created) = directory.ensure_topic(&spec)?;
    if !is_created && (!target.topic_config.is_empty() || target.replication > 0) {
        note(&format!("topic `{}` exists, and keeps its settings and replicas", target.topic));
    }
    if let Some(wanted) = target.partitions {
        if (leaders.len() as i64) < i64::from(wanted) {
            bail!("topic `{}` has {} partitions, not the {wanted} asked for", target.topic, leaders.len());
        }
        leaders.retain(|partition, _| *partition < wanted);
    }
    let asked = TopicRequest { is_created, replicas: target.replication, settings: spec.configs };
    Ok(PreparedTopic { directory, leaders, asked })
}

impl ConnectionPartitions {
    fn leader_name(&self) -> String {
        format!("the leader of partition {} at {}", self.partitions[0], self.leader)
    }

    fn open(&self) -> Result<BrokerSocket> {
        BrokerSocket::connect(self.leader, CONNECT_TIMEOUT).with_context(|| self.leader_name())
    }

    /// Also returns the id and the epoch of an idempotent producer.
    fn open_producer(&self, args: &BenchProduceArgs) -> Result<(BrokerSocket, Option<(i64, i16)>)> {
        if !args.idempotent {
            return Ok((self.open()?, None));
        }
        let client = SetupClient::open(self.leader, &args.target.client_id, CONNECT_TIMEOUT);
        let mut client = client.with_context(|| self.leader_name())?;
        let granted = client.init_producer_id()?;
        Ok((client.into_stream(), Some(granted)))
    }
}

/// A short step opens its connections `at_once`. On a far link, one handshake after another would outlast its load.
fn connect<T: Send>(
    shares: &[ConnectionPartitions],
    at_once: bool,
    open: impl Fn(&ConnectionPartitions) -> Result<T> + Sync,
) -> Result<Vec<T>> {
    match at_once {
        true => shares.chunks(HANDSHAKES_MAX).flat_map(|some| in_parallel(some, &open)).collect(),
        false => shares.iter().map(open).collect(),
    }
}

/// Returns what follows the stamp in each value. `count_max` is given if the run needs no more values.
pub fn value_pool(
    content: &ContentArgs,
    record_bytes: usize,
    stamp_bytes: usize,
    count_max: Option<usize>,
) -> Result<Arc<ValuePool>> {
    let Some(path) = &content.values else {
        let rest = record_bytes.checked_sub(stamp_bytes).with_context(|| {
            format!(
                "--record-size must be at least {stamp_bytes}: a record carries its number, time and checksum"
            )
        })?;
        return Ok(Arc::new(ValuePool::random(rest, count_max.unwrap_or(usize::MAX))));
    };
    let pool = ValuePool::read(path)?;
    if pool.is_partial {
        note(&format!("{} is large, so only its first values are sent", path.display()));
    }
    Ok(Arc::new(pool))
}

pub fn check_uncompressed(topic_config: &[(String, String)]) -> Result<()> {
    let compresses = |(key, value): &(String, String)| {
        key == "compression.type" && !matches!(value.as_str(), "producer" | "uncompressed")
    };
    ensure!(
        !topic_config.iter().any(compresses),
        "the consumers cannot check compressed records: leave out `compression.type`"
    );
    Ok(())
}

/// Returns how many requests a connection may have in flight.
fn in_flight(args: &BenchProduceArgs) -> usize {
    match (args.in_flight, args.rate) {
        (Some(chosen), _) => chosen,
        (None, None) => 1,
        (None, Some(_)) if args.idempotent => IDEMPOTENT_IN_FLIGHT_MAX,
        (None, Some(rate)) => {
            let requests = requests_per_second(rate, args.batch, args.linger, args.run.connections);
            requests.clamp(IDEMPOTENT_IN_FLIGHT_MAX, IN_FLIGHT_MAX)
        }
    }
}

fn window(run: &RunArgs) -> MeasuredWindow {
    let start_ns = run.warmup.as_nanos() as u64;
    let duration = match (run.duration, run.records) {
        (Some(duration), _) => Some(duration),
        (None, Some(_)) => None,
        (None, None) => Some(Duration::from_secs(10)),
    };
    MeasuredWindow {
        start_ns,
        end_ns: duration.map_or(u64::MAX, |duration| start_ns + duration.as_nanos() as u64),
    }
}

fn check_run(run: &RunArgs) -> Result<()> {
    if run.connections == 0 || run.connections > CONNECTIONS_MAX {
        bail!("--connections must be 1 to {CONNECTIONS_MAX}");
    }
    if run.threads == 0 || run.threads > run.connections {
        bail!("--threads must be 1 to the number of connections");
    }
    Ok(())
}

/// The worker threads of a run. Each thread drives a subset of the connections, with one [`LoadConnection`] per connection.
struct WorkerThreads<'a> {
    plan: &'a WorkerPlan,
    notes: &'a Sender<WorkerReport>,
    roles: Vec<LatencyKind>,
    threads: Vec<std::thread::JoinHandle<Vec<BrokerSocket>>>,
}

impl WorkerThreads<'_> {
    fn start<W: LoadWire + Send + 'static>(
        &mut self,
        plan: WorkerPlan,
        conns: Vec<LoadConnection<W>>,
        role: LatencyKind,
        in_flight: usize,
    ) {
        let worker = self.roles.len();
        self.roles.push(role);
        let recorder = IntervalRecorder::new(worker, role, plan.window, self.notes.clone());
        let body = move || LoadWorker::new(plan, conns, recorder).run(in_flight);
        let name = format!("bench-{worker}");
        self.threads
            .push(std::thread::Builder::new().name(name).spawn(body).expect("a thread can be started"));
    }

    /// Starts `threads` workers, and splits the connections, the rate and the number of requests among them.
    ///
    /// `rate` counts requests, or records if they `linger`.
    fn start_all<W: LoadWire + Send + 'static>(
        &mut self,
        conns: Vec<LoadConnection<W>>,
        threads: usize,
        rate: Option<f64>,
        linger: Option<LingerRules>,
        in_flight: usize,
    ) {
        let total = conns.len();
        let mut quota_left = self.plan.quota;
        for (i, group) in share_out(conns, threads).into_iter().enumerate() {
            let mut plan = self.plan.clone();
            if let Some(rate) = rate {
                let schedule = OpenLoopSchedule::new(rate, group.len(), total, i);
                plan.pace =
                    linger.map_or(LoadPacing::Open(schedule), |rules| LoadPacing::Lingering(schedule, rules));
            }
            if let Some(left) = quota_left {
                let part = left / (threads - i) as u64;
                plan.quota = Some(part);
                quota_left = Some(left - part);
            }
            plan.records_max = plan.records_max.map(|records| records.div_ceil(threads as u64));
            self.start(plan, group, LatencyKind::Answers, in_flight);
        }
    }
}

fn share_out<T>(conns: Vec<T>, threads: usize) -> Vec<Vec<T>> {
    let mut groups: Vec<Vec<T>> = (0..threads).map(|_| Vec::new()).collect();
    for (i, conn) in conns.into_iter().enumerate() {
        groups[i % threads].push(conn);
    }
    groups
}

/// What `cluster` and `scale` ask of a run, beyond the flags of `produce`.
#[derive(Default)]
pub struct ProduceExtras {
    /// Gives each partition consumers of its own, on as many threads as the producers have. Needs a connection for each
    /// partition. A steered run prints nothing.
    pub steering: Option<Arc<RunSteering>>,
    /// Each request has a batch for so many neighbouring partitions. They must have one leader.
    pub span: Option<i32>,
    /// Takes the place of the pool that the flags ask for.
    pub values: Option<Arc<ValuePool>>,
    pub latency_from: LatencyOrigin,
}

impl ProduceExtras {
    fn steered(&self, share: &ConnectionPartitions, reader: Option<usize>) -> Option<SteeredPartition> {
        let run = self.steering.clone()?;
        assert_eq!(share.partitions.len(), 1);
        Some(SteeredPartition { run, partition: share.partitions[0] as usize, reader })
    }

    fn readers(&self) -> usize {
        self.steering.as_ref().map_or(1, |steering| steering.readers)
    }
}

/// Refuses what cannot be measured before the topic is created, and returns the values.
fn check_produce(args: &BenchProduceArgs, is_e2e: bool, extras: &ProduceExtras) -> Result<Arc<ValuePool>> {
    check_run(&args.run)?;
    if args.batch == 0 || args.in_flight.is_some_and(|count| count == 0 || count > IN_FLIGHT_MAX) {
        bail!("--batch must be at least 1, and --in-flight 1 to {IN_FLIGHT_MAX}");
    }
    if args.idempotent && args.acks != AcksArg::All {
        bail!("--idempotent needs --acks all");
    }
    if is_e2e {
        check_uncompressed(&args.target.topic_config)?;
    }
    let too_large = || format!("a batch of {} such records is over 1 GiB", args.batch);
    ensure!(args.record_size <= BATCH_BYTES_MAX, too_large());
    let count_max = args.run.records.filter(|_| args.run.warmup.is_zero()).map(|records| records as usize);
    let values = match &extras.values {
        Some(values) => Arc::clone(values),
        None => value_pool(&args.content, args.record_size, if is_e2e { STAMP_BYTES } else { 0 }, count_max)?,
    };
    ensure!(
        values.bytes_max(args.batch).saturating_add(args.batch.saturating_mul(16)) <= BATCH_BYTES_MAX,
        too_large()
    );
    Ok(values)
}

pub fn produce(args: &BenchProduceArgs, mode: RunMode) -> Result<RunSummary> {
    produce_with(args, mode, &ProduceExtras::default())
}

pub fn produce_with(args: &BenchProduceArgs, mode: RunMode, extras: &ProduceExtras) -> Result<RunSummary> {
    let is_e2e = mode == RunMode::EndToEnd;
    let values = check_produce(args, is_e2e, extras)?;
    let in_flight = in_flight(args);
    let PreparedTopic { directory, leaders, asked } = prepare(&args.target)?;
    let (shares, left_out) = deal(&leaders, args.run.connections);
    if !left_out.is_empty() {
        note(&format!(
            "no connection reaches the leaders of partitions {left_out:?}: they get no load (use more --connections)"
        ));
    }
    let client = directory.connect()?;
    let versions =
        extras.span.map_or(produce::VERSIONS, |_| (produce::SPANNING_VERSION, produce::SPANNING_VERSION));
    let version = client.version(produce::API_KEY, versions, "Produce")?;
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let run_id = since_epoch.as_nanos() as u64 ^ (u64::from(std::process::id()) << 48);
    let spec = ProduceSpec {
        version,
        client_id: args.target.client_id.clone(),
        topic: args.target.topic.clone(),
        acks: args.acks.wire(),
        timeout_ms: args.run.timeout.as_millis().clamp(1, 60_000) as i32,
    };
    let source = RecordSource {
        values,
        keys: args.content.keys.map(|count| KeySpace::new(count as u64, leaders.len())).transpose()?,
        batch: args.batch,
        started_ms: since_epoch.as_millis() as i64,
        audit: is_e2e.then(|| Arc::new(RunAudit::new(run_id, leaders.keys().copied(), extras.readers()))),
    };
    let steering = extras.steering.as_deref();
    let opened = connect(&shares, steering.is_some(), |share| share.open_producer(args))?;
    let mut conns = Vec::new();
    for (index, (share, (stream, granted))) in shares.iter().zip(opened).enumerate() {
        let identity = ProducerIdentity { index: u16::try_from(index)?, granted };
        let wire = |partitions: &[i32]| {
            ProduceWire::new(directory.clone(), spec.clone(), source.clone(), identity, partitions)
        };
        let neighbour = |step| (share.partitions[0] + step) % leaders.len() as i32;
        let wire = match extras.span {
            Some(span) => wire(&Vec::from_iter((0..span).map(neighbour))).spanning(),
            None => wire(&share.partitions),
        };
        let mut conn = LoadConnection::new(index / args.run.threads, wire, stream, in_flight, INBOX_BYTES);
        conn.steered = extras.steered(share, None);
        conns.push(conn);
    }
    let ends_before = directory.offsets(&leaders, LogEdge::End)?;
    let consumers = match &source.audit {
        Some(audit) => {
            let version = client.version(fetch::API_KEY, fetch::VERSIONS, "Fetch")?;
            consumer_lanes(args, extras, &directory, &leaders, &ends_before, audit, version)?
        }
        None => Vec::new(),
    };
    let mut probe = CpuProbe::new(args.run.server_pid, args.run.idle)?;
    let config = RunConfig {
        in_flight,
        record_bytes: source.record_bytes(),
        ..RunConfig::of_produce(args, mode, version, leaders.len())
    };
    let mut files = ReportFiles::open(&args.output, &config)?;
    files.shows_progress = steering.is_none();
    let watch = TopicWatch::start_for(extras.steering.clone(), &directory, &asked);

    let window = window(&args.run);
    let consume_target = is_e2e.then(|| Arc::new(ConsumeTarget::default()));
    let requests = args.run.records.map(|records| (records / args.batch as f64).ceil() as u64);
    let plan = WorkerPlan {
        clock: steering.map_or_else(RunClock::start, |it| *it.clock.get_or_init(RunClock::start)),
        window,
        drain_ns: args.run.drain.as_nanos() as u64,
        timeout_ns: args.run.timeout.as_nanos() as u64,
        pace: LoadPacing::Closed,
        quota: requests,
        records_max: None,
        records_per_request: args.batch as u64,
        bytes_per_request: (args.batch * config.record_bytes) as u64,
        consume_target: None,
        abort: steering.map_or_else(Arc::default, |it| Arc::clone(&it.abort)),
        spin_ns: if args.spin { SPIN_NS } else { 0 },
    };
    let (notes, seen) = channel();
    let mut worker_threads =
        WorkerThreads { plan: &plan, notes: &notes, roles: Vec::new(), threads: Vec::new() };
    for conns in consumers {
        let plan = WorkerPlan {
            pace: LoadPacing::Closed,
            quota: None,
            consume_target: consume_target.clone(),
            ..plan.clone()
        };
        worker_threads.start(plan, conns, LatencyKind::Arrivals, 1);
    }
    let linger = args.linger.map(|linger| LingerRules {
        batch_max: args.batch as u64,
        linger_ns: linger.as_nanos() as u64,
        counts_from_batch: extras.latency_from == LatencyOrigin::Batch,
    });
    let rate = args.rate.map(|records| if linger.is_some() { records } else { records / args.batch as f64 });
    worker_threads.start_all(conns, args.run.threads, rate, linger, in_flight);
    let (roles, threads) = (worker_threads.roles, worker_threads.threads);
    drop(notes);
    let mut outcome = collect(&seen, &roles, &plan, consume_target.as_deref(), &mut probe, files)?;
    let _open: Vec<_> =
        threads.into_iter().map(|thread| thread.join().expect("a worker thread panicked")).collect();
    let unchecked = || source.audit.as_ref()?.why_unchecked().map(Into::into);
    outcome.failure = outcome.failure.take().or_else(unchecked);
    // A step has no time for these round trips, and its audit says more.
    let growth = steering.is_none().then(|| watch_growth(&directory, &leaders, &ends_before, &outcome));
    let (growth, idle) = growth.flatten().unzip();
    let facts = TopicFacts { idle_partitions: idle.unwrap_or(left_out), ..watch.finish() };
    let mut summary = RunSummary::new(config, &mut outcome, growth).on_topic(facts);
    if let Some(audit) = &source.audit {
        summary.troubles.faults = audit.faults(outcome.failure.is_none());
    }
    Ok(summary)
}

/// Opens the connections of each consumer thread for an end-to-end run. They read from the present end of the log.
/// Unless the run is steered, one thread has one for each leader.
fn consumer_lanes(
    args: &BenchProduceArgs,
    extras: &ProduceExtras,
    directory: &LeaderDirectory,
    leaders: &BTreeMap<i32, SocketAddr>,
    ends: &BTreeMap<i32, i64>,
    audit: &Arc<RunAudit>,
    version: i16,
) -> Result<Vec<Vec<LoadConnection<FetchWire>>>> {
    let spec = |reader| FetchSpec {
        version,
        client_id: args.target.client_id.clone(),
        topic: args.target.topic.clone(),
        max_wait_ms: FETCH_MAX_WAIT_MS,
        min_bytes: 1,
        max_bytes: wire_bytes(args.fetch_size),
        partition_max_bytes: wire_bytes(args.fetch_size),
        audit: Some((Arc::clone(audit), reader)),
    };
    let (connections, threads) = match extras.steering {
        Some(_) => (leaders.len() * extras.readers(), args.run.threads),
        None => (BTreeSet::from_iter(leaders.values()).len(), 1),
    };
    let threads = threads.min(connections);
    // Beyond one connection for each partition, the partitions repeat in their order.
    let (shares, _) = deal(leaders, connections);
    let streams = connect(&shares, extras.steering.is_some(), ConnectionPartitions::open)?;
    let conn = |(index, (share, stream)): (usize, (&ConnectionPartitions, BrokerSocket))| {
        let position = |partition: &i32| ConsumeRange {
            partition: *partition,
            next_offset: ends[partition],
            end_offset: i64::MAX,
        };
        let positions = share.partitions.iter().map(position).collect();
        let reader = index / leaders.len();
        let wire = FetchWire::new(directory.clone(), spec(reader), positions);
        let mut conn = LoadConnection::new(index / threads, wire, stream, 1, args.fetch_size + INBOX_BYTES);
        conn.steered = extras.steered(share, Some(reader));
        conn
    };
    Ok(share_out(shares.iter().zip(streams).enumerate().map(conn).collect(), threads))
}

fn wire_bytes(bytes: usize) -> i32 {
    i32::try_from(bytes).unwrap_or(i32::MAX)
}

/// Waits up to [`GROWTH_PATIENCE`] for all acknowledged records to appear in the log. Returns the number of records
/// appended and the number acknowledged, and the partitions that got none, or `None` if the broker does not answer.
fn watch_growth(
    directory: &LeaderDirectory,
    leaders: &BTreeMap<i32, SocketAddr>,
    before: &BTreeMap<i32, i64>,
    outcome: &RunResults,
) -> Option<(LogGrowth, Vec<i32>)> {
    let start = std::time::Instant::now();
    loop {
        // Leadership may have moved during the run.
        let mut now = directory.leaders().ok()?;
        now.retain(|partition, _| leaders.contains_key(partition));
        let after = directory.offsets(&now, LogEdge::End).ok()?;
        let grown: i64 = after.iter().map(|(partition, end)| end - before[partition]).sum();
        let growth = LogGrowth { records: grown, acked: outcome.acked };
        if grown >= outcome.acked as i64 || start.elapsed() > GROWTH_PATIENCE {
            let idle = after.keys().filter(|partition| after[partition] == before[partition]);
            return Some((growth, idle.copied().collect()));
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// Makes a consume run read only the end of the log, without printing anything.
pub struct BacklogRead {
    /// The most records to read of each partition.
    pub records: u64,
    pub abort: Arc<AtomicBool>,
}

pub fn consume(args: &BenchConsumeArgs) -> Result<RunSummary> {
    Ok(consume_with(args, None)?.0)
}

/// Also returns how many records lay between the start of the reading and the end of the log.
pub fn consume_with(args: &BenchConsumeArgs, backlog: Option<&BacklogRead>) -> Result<(RunSummary, u64)> {
    check_run(&args.run)?;
    let PreparedTopic { directory, leaders, asked } = prepare(&args.target)?;
    let (shares, left_out) = deal(&leaders, args.run.connections);
    if !left_out.is_empty() {
        note(&format!("no connection reaches the leaders of partitions {left_out:?}: they are not read"));
    }
    let version = directory.connect()?.version(fetch::API_KEY, fetch::VERSIONS, "Fetch")?;
    let mut starts = directory.offsets(&leaders, LogEdge::Start)?;
    let ends = directory.offsets(&leaders, LogEdge::End)?;
    if let Some(backlog) = backlog {
        for (partition, start) in &mut starts {
            *start = ends[partition].saturating_sub_unsigned(backlog.records).max(*start);
        }
    }
    let behind = starts.iter().map(|(partition, start)| ends[partition].abs_diff(*start)).sum();
    let is_bounded = args.from == ConsumeFrom::Earliest && !args.follow;
    if is_bounded && starts == ends {
        bail!("topic `{}` is empty: produce to it first, or use --follow", args.target.topic);
    }
    let spec = FetchSpec {
        version,
        client_id: args.target.client_id.clone(),
        topic: args.target.topic.clone(),
        max_wait_ms: args.max_wait.as_millis() as i32,
        min_bytes: wire_bytes(args.min_bytes),
        max_bytes: wire_bytes(args.fetch_size),
        partition_max_bytes: wire_bytes(args.fetch_size),
        audit: None,
    };
    let mut conns = Vec::new();
    let streams = connect(&shares, backlog.is_some(), ConnectionPartitions::open)?;
    for (index, (share, stream)) in shares.iter().zip(streams).enumerate() {
        let position = |partition: &i32| ConsumeRange {
            partition: *partition,
            next_offset: if args.from == ConsumeFrom::Earliest { starts[partition] } else { ends[partition] },
            end_offset: if is_bounded { ends[partition] } else { i64::MAX },
        };
        let positions = share.partitions.iter().map(position).collect();
        let wire = FetchWire::new(directory.clone(), spec.clone(), positions);
        conns.push(LoadConnection::new(
            index / args.run.threads,
            wire,
            stream,
            1,
            args.fetch_size + INBOX_BYTES,
        ));
    }
    let mut probe = CpuProbe::new(args.run.server_pid, args.run.idle)?;
    let mut config = RunConfig::of_consume(args, version, leaders.len());
    let mut window = window(&args.run);
    if is_bounded {
        // There is no warm-up: the log is read only once, and a warm-up would use up records that are to be measured.
        window.end_ns = args.run.duration.map_or(u64::MAX, |duration| duration.as_nanos() as u64);
        window.start_ns = 0;
        config.warmup_s = 0.0;
    }
    let mut files = ReportFiles::open(&args.output, &config)?;
    files.shows_progress = backlog.is_none();
    let watch = TopicWatch::start(&directory, &asked);
    let plan = WorkerPlan {
        clock: RunClock::start(),
        window,
        drain_ns: args.run.drain.as_nanos() as u64,
        timeout_ns: args.run.timeout.as_nanos() as u64,
        pace: LoadPacing::Closed,
        quota: None,
        records_max: args.run.records.map(|records| records.ceil() as u64),
        records_per_request: 0,
        bytes_per_request: 0,
        consume_target: None,
        abort: backlog.map_or_else(Arc::default, |backlog| Arc::clone(&backlog.abort)),
        spin_ns: 0,
    };
    let (notes, seen) = channel();
    let mut worker_threads =
        WorkerThreads { plan: &plan, notes: &notes, roles: Vec::new(), threads: Vec::new() };
    worker_threads.start_all(conns, args.run.threads, None, None, 1);
    let (roles, threads) = (worker_threads.roles, worker_threads.threads);
    drop(notes);
    let mut outcome = collect(&seen, &roles, &plan, None, &mut probe, files)?;
    for thread in threads {
        thread.join().expect("a worker thread panicked");
    }
    let facts = TopicFacts { idle_partitions: left_out, ..watch.finish() };
    Ok((RunSummary::new(config, &mut outcome, None).on_topic(facts), behind))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn leaders(of: &[u16]) -> BTreeMap<i32, SocketAddr> {
        of.iter().enumerate().map(|(i, port)| (i as i32, SocketAddr::from(([127, 0, 0, 1], *port)))).collect()
    }

    #[test]
    fn connections_spread_over_leaders_before_they_repeat_one() {
        let (shares, left_out) = deal(&leaders(&[1, 1, 2, 2]), 2);
        assert_eq!(shares.iter().map(|s| s.leader.port()).collect::<Vec<_>>(), [1, 2]);
        assert_eq!(shares.iter().map(|s| s.partitions.clone()).collect::<Vec<_>>(), [vec![0, 1], vec![2, 3]]);
        assert!(left_out.is_empty());
    }

    #[test]
    fn more_connections_than_partitions_share_them() {
        let (shares, _) = deal(&leaders(&[1, 2]), 5);
        let ports: Vec<u16> = shares.iter().map(|s| s.leader.port()).collect();
        assert_eq!(ports, [1, 2, 1, 2, 1]);
        assert!(shares.iter().all(|s| s.partitions.len() == 1));
    }

    #[test]
    fn partitions_that_no_connection_reaches_are_named() {
        let (shares, left_out) = deal(&leaders(&[1, 2, 1]), 1);
        assert_eq!(shares[0].partitions, [0, 2]);
        assert_eq!(left_out, [1]);
    }
}
