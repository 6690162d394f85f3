//! Benchmarks consumer groups that use Kafka's classic group protocol. The benchmark can measure:
//! - the rate and latency of offset commits from many members;
//! - the cost of idle members, which only send heartbeats;
//! - the time that members need to recover after their coordinator fails.
//!
//! All members join before the load begins, and leave their groups after the load ends. Joining is not measured.

mod link;
mod member;
mod worker;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicI16, AtomicUsize, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::sync::{Arc, OnceLock};
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use bytes::Bytes;
use highwater::kafka::api::{ApiKey, Call, decode_response, request_frame};

use self::member::BenchMember;
use self::worker::{GroupWorker, MemberDisruptions};
use crate::cli::GroupsArgs;
use crate::collect::{CpuProbe, collect};
use crate::kafka::client::{BenchTopicSpec, LeaderDirectory, SetupClient};
use crate::kafka::error_name;
use crate::load::recorder::{LatencyKind, MeasuredWindow, WorkerReport};
use crate::load::schedule::LoadPacing;
use crate::load::worker::WorkerPlan;
use crate::load::{LoadWireError, RunClock};
use crate::readback::{TopicRequest, TopicWatch};
use crate::report::summary::groups::{CoordinatorFailover, GroupsReport};
use crate::report::summary::{RunConfig, RunSummary};
use crate::report::{ReportFiles, note};
use crate::socket::resolve;
use crate::units::{grouped, unix_ms};

const CLIENT_ID: &str = "highwater-bench";
/// Approximate limit on the connections to one broker when idle single-member groups share connections.
///
/// Other benchmarks use one connection per member. Two members of one group would block each other on a shared
/// connection: responses come in order, and JoinGroup waits for all members.
const SHARED_CONNECTIONS: usize = 2000;
const MEMBERS_MAX: usize = 100_000;
/// Longest heartbeat interval allowed. Several heartbeats must fit into the session timeout of 45 s.
const HEARTBEAT_MAX: Duration = Duration::from_secs(15);
const JOIN_PATIENCE: Duration = Duration::from_secs(180);
const POLL_PAUSE: Duration = Duration::from_millis(20);
const IDLE_WATCH: Duration = Duration::from_secs(2);
const DRAIN_NS: u64 = 5_000_000_000;
const TIMEOUT_NS: u64 = 30_000_000_000;

/// The APIs that a group member uses.
const APIS: [ApiKey; 6] = [
    ApiKey::FindCoordinator,
    ApiKey::JoinGroup,
    ApiKey::SyncGroup,
    ApiKey::Heartbeat,
    ApiKey::OffsetCommit,
    ApiKey::LeaveGroup,
];

/// The version in which each API is used.
struct GroupApiVersions(BTreeMap<ApiKey, i16>);

impl GroupApiVersions {
    fn agreed(client: &SetupClient) -> Result<GroupApiVersions> {
        let agreed = |api: &ApiKey| {
            let ours = (api.version_min(), api.version_max());
            Ok((*api, client.version(api.wire(), ours, api.name())?))
        };
        APIS.iter().map(agreed).collect::<Result<_>>().map(GroupApiVersions)
    }

    fn frame<C: Call>(&self, correlation: i32, request: &C) -> Bytes {
        request_frame(self.0[&C::API], correlation, CLIENT_ID, request)
    }

    fn read<C: Call>(&self, frame: &Bytes) -> Result<C::Response, LoadWireError> {
        let answer = decode_response::<C>(self.0[&C::API], frame);
        let (_, answer) = answer.map_err(|error| LoadWireError::Malformed(error.what))?;
        Ok(answer)
    }
}

/// What all members of a run have in common.
struct GroupRunSetup {
    brokers: Vec<SocketAddr>,
    versions: GroupApiVersions,
    topic: String,
    partitions: i32,
    heartbeat_ns: u64,
    /// Number of members of all workers together.
    members: usize,
    /// Target rate of offset commits per second, summed over all members.
    rate: Option<f64>,
    is_idle: bool,
    is_failover: bool,
}

impl GroupRunSetup {
    /// Returns the request whose latency the run measures.
    fn measured(&self) -> ApiKey {
        if self.is_idle { ApiKey::Heartbeat } else { ApiKey::OffsetCommit }
    }
}

/// Lets all workers begin the load together, after all members have joined.
struct StartBarrier {
    clock: RunClock,
    /// Number of group members that have completed JoinGroup and SyncGroup, per worker thread.
    stable: Vec<AtomicUsize>,
    /// The last error that a member was answered with.
    last_error: AtomicI16,
    /// The time in ns at which the workers start the benchmark, and their settings. Empty until all members have
    /// joined.
    plan: OnceLock<(u64, WorkerPlan)>,
    abort: Arc<AtomicBool>,
}

type GroupWorkerThreads = Vec<JoinHandle<Result<MemberDisruptions, LoadWireError>>>;

pub fn measure(args: &GroupsArgs) -> Result<RunSummary> {
    check(args)?;
    let directory = LeaderDirectory {
        brokers: args.bootstrap.brokers.clone(),
        client_id: CLIENT_ID.into(),
        topic: args.topic.clone(),
    };
    let in_a_group = args.members.div_ceil(args.groups) as i32;
    let wanted = args.partitions.unwrap_or(in_a_group);
    let spec = BenchTopicSpec {
        name: args.topic.clone(),
        partitions: wanted,
        replication: args.replication,
        configs: Vec::new(),
        replicas: Vec::new(),
    };
    let (leaders, is_created) = directory.ensure_topic(&spec)?;
    let partitions = leaders.len() as i32;
    if partitions < wanted {
        bail!("topic `{}` has {partitions} partitions, not {wanted}: use another --topic", args.topic);
    }
    let versions = GroupApiVersions::agreed(&directory.connect()?)?;
    let commit_version = versions.0[&ApiKey::OffsetCommit];
    let setup = Arc::new(GroupRunSetup {
        brokers: args.bootstrap.brokers.iter().map(|broker| resolve(broker)).collect::<Result<_>>()?,
        versions,
        topic: args.topic.clone(),
        partitions: wanted,
        heartbeat_ns: args.heartbeat.as_nanos() as u64,
        members: args.members,
        rate: args.rate,
        is_idle: args.idle,
        is_failover: args.failover,
    });
    let is_shared = args.idle && args.groups == args.members;
    let connections = if is_shared { args.members.min(SHARED_CONNECTIONS) } else { args.members };
    let config = RunConfig::of_groups(args, commit_version, wanted as usize, connections);
    let files = ReportFiles::open(&args.output, &config)?;
    let mut probe = CpuProbe::new(args.server_pid, IDLE_WATCH)?;

    let start = Arc::new(StartBarrier {
        clock: RunClock::start(),
        stable: (0..args.threads).map(|_| AtomicUsize::new(0)).collect(),
        last_error: AtomicI16::new(0),
        plan: OnceLock::new(),
        abort: Arc::default(),
    });
    let (notes, seen) = channel();
    let threads = start_workers(args, &setup, &start, connections, &notes)?;
    drop(notes);
    let threads = wait_for_members(args, &start, threads)?;

    let watch = TopicWatch::start(
        &directory,
        &TopicRequest { is_created, replicas: args.replication, settings: Vec::new() },
    );
    let begin_ns = start.clock.now();
    let start_ns = begin_ns + args.warmup.as_nanos() as u64;
    let plan = WorkerPlan {
        clock: start.clock,
        window: MeasuredWindow { start_ns, end_ns: start_ns + args.duration.as_nanos() as u64 },
        drain_ns: DRAIN_NS,
        timeout_ns: TIMEOUT_NS,
        pace: LoadPacing::Closed,
        quota: None,
        records_max: None,
        records_per_request: 1,
        bytes_per_request: 0,
        consume_target: None,
        abort: Arc::clone(&start.abort),
        spin_ns: 0,
    };
    assert!(start.plan.set((begin_ns, plan.clone())).is_ok(), "the load begins once");
    let roles = vec![LatencyKind::Answers; args.threads];
    let mut outcome = collect(&seen, &roles, &plan, None, &mut probe, files)?;
    let mut report = GroupsReport { rejoins: 0, failover: None };
    let mut outages = Vec::new();
    for thread in threads {
        let disruptions = thread.join().expect("a worker thread panicked")?;
        report.rejoins += disruptions.rejoins;
        outages.extend(disruptions.outages);
    }
    report.failover = args.failover.then(|| CoordinatorFailover::of(&outages));
    let mut summary = RunSummary::new(config, &mut outcome, None).on_topic(watch.finish());
    summary.groups = Some(report);
    Ok(summary)
}

fn check(args: &GroupsArgs) -> Result<()> {
    if !(1..=MEMBERS_MAX).contains(&args.members) {
        bail!("--members must be 1 to {MEMBERS_MAX}");
    }
    if !(1..=args.members).contains(&args.groups) || !(1..=args.members).contains(&args.threads) {
        bail!("--groups and --threads must be 1 to the number of members");
    }
    if args.partitions.is_some_and(|partitions| partitions < 1) {
        bail!("--partitions must be at least 1");
    }
    if args.heartbeat.is_zero() || args.heartbeat > HEARTBEAT_MAX {
        bail!("--heartbeat must be above 0 and at most {HEARTBEAT_MAX:?}");
    }
    Ok(())
}

/// Starts the client threads and distributes the members among them. Each run uses new group names, so that a rebalance
/// never waits for members left over from an interrupted run.
fn start_workers(
    args: &GroupsArgs,
    setup: &Arc<GroupRunSetup>,
    start: &Arc<StartBarrier>,
    connections: usize,
    notes: &Sender<WorkerReport>,
) -> Result<GroupWorkerThreads> {
    let run = unix_ms();
    let mut shares: Vec<Vec<BenchMember>> = (0..args.threads).map(|_| Vec::new()).collect();
    for index in 0..args.members {
        let group = format!("{}-{run}-{}", args.topic, index % args.groups);
        let heartbeat_offset_ns = setup.heartbeat_ns * index as u64 / args.members as u64;
        shares[index % args.threads].push(BenchMember::new(group, heartbeat_offset_ns));
    }
    let mut threads = Vec::new();
    for (index, members) in shares.into_iter().enumerate() {
        let conns = members.len().min(connections.div_ceil(args.threads));
        let worker = GroupWorker::new(index, Arc::clone(setup), Arc::clone(start), members, conns)?;
        let notes = notes.clone();
        let thread = std::thread::Builder::new().name(format!("bench-{index}"));
        threads.push(thread.spawn(move || worker.run(notes)).context("a thread could not be started")?);
    }
    Ok(threads)
}

/// Waits until all members have joined. Fails if a worker stopped, or if this takes too long.
fn wait_for_members(
    args: &GroupsArgs,
    start: &StartBarrier,
    mut threads: GroupWorkerThreads,
) -> Result<GroupWorkerThreads> {
    let failure = loop {
        let joined: usize = start.stable.iter().map(|stable| stable.load(Ordering::Relaxed)).sum();
        let seconds = start.clock.now() as f64 / 1e9;
        if joined == args.members {
            note(&format!("{} members have joined after {seconds:.1} s", grouped(joined as f64)));
            return Ok(threads);
        }
        if let Some(stopped) = threads.iter().position(JoinHandle::is_finished) {
            let result = threads.swap_remove(stopped).join().expect("a worker thread panicked");
            let reason = result.err().map_or_else(|| anyhow!("a worker ended early"), anyhow::Error::new);
            break reason.context(format!("only {joined} of {} members joined", args.members));
        }
        if seconds > JOIN_PATIENCE.as_secs_f64() {
            let last = match start.last_error.load(Ordering::Relaxed) {
                0 => "no error was answered".to_owned(),
                code => format!("the last error was {}", error_name(code)),
            };
            break anyhow!(
                "only {joined} of {} members joined within {JOIN_PATIENCE:?}; {last}",
                args.members
            );
        }
        sleep(POLL_PAUSE);
    };
    // The other workers take their members out of the groups before they end.
    start.abort.store(true, Ordering::Relaxed);
    for thread in threads {
        let _ = thread.join().expect("a worker thread panicked");
    }
    Err(failure)
}
