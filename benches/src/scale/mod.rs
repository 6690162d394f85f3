//! The `scale` command starts a node with 1, 2, 4 ... shards, saturates it from the other cores, and names the limit.

mod crossing;
mod report;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use highwater::config::{CoreId, CorePlan, HostCpus};
use highwater::{Config, Cores, Engine};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde::Serialize;

use self::crossing::CrossingLoads;
use crate::cli::{BenchCommand, ScaleArgs};
use crate::floor::{self, PeerProcess};
use crate::report::summary::RunMode;
use crate::run;

/// Each shard gets this many partitions, and a connection for each.
const PER_SHARD: u32 = 4;
/// From this share of its time on, a core or a disk counts as the limit.
const SATURATED: f64 = 0.85;

#[derive(Debug, Default, Serialize)]
struct ScaleStep {
    shards: u32,
    is_pinned: bool,
    records_per_s: f64,
    p99_us: f64,
    /// The rate of a shard, as a share of that in the first step.
    efficiency: f64,
    cpu_us_per_record: f64,
    system_calls_per_record: f64,
    messages_per_record: f64,
    /// The shares of the time for which each was busy. That of the network is its share of a bare stream's rate.
    busiest_shard: f64,
    client: f64,
    disk: f64,
    network: f64,
    limit: &'static str,
    #[serde(flatten)]
    crossing: CrossingLoads,
}

impl ScaleStep {
    fn limit(&self) -> &'static str {
        let all = [
            (self.busiest_shard, "the shards"),
            (self.client, "the client"),
            (self.disk, "the disk"),
            (self.network, "the network"),
        ];
        let otherwise = if self.is_pinned { "waiting: none is saturated" } else { "the host's cores" };
        all.into_iter().find(|(share, _)| *share >= SATURATED).map_or(otherwise, |(_, name)| name)
    }
}

pub fn measure(args: &ScaleArgs) -> Result<()> {
    let host = HostCpus::read();
    let most = u32::try_from(host.allowed.len() / 2)?.max(1);
    let doubling = std::iter::successors(Some(1), |&count| (count < most).then(|| most.min(count * 2)));
    let counts: BTreeSet<u32> =
        if args.shards.is_empty() { doubling.collect() } else { args.shards.iter().copied().collect() };
    let stream = floor::stream::measure(64 << 10, Duration::from_millis(300))?.bytes_per_second;
    let (mut steps, affinity) = (Vec::<ScaleStep>::new(), sched_getaffinity(None)?);
    for shards in counts {
        let data = args.dir.join(format!("highwater-bench-scale-{}", std::process::id()));
        fs::create_dir(&data).with_context(|| format!("--dir {}", args.dir.display()))?;
        let step = measure_one(args, (&host, stream), shards, &data);
        sched_setaffinity(None, &affinity)?;
        fs::remove_dir_all(&data).with_context(|| data.display().to_string())?;
        let mut step = step.with_context(|| format!("with {shards} shards"))?;
        let each = |step: &ScaleStep| step.records_per_s / f64::from(step.shards);
        (step.efficiency, step.limit) = (each(&step) / each(steps.first().unwrap_or(&step)), step.limit());
        steps.push(step);
    }
    fs::write(&args.out, report::page(&steps)).with_context(|| args.out.display().to_string())?;
    match args.json {
        true => println!("{}", serde_json::to_string_pretty(&steps)?),
        false => println!("{}plots: {}", report::text(&steps), args.out.display()),
    }
    Ok(())
}

fn measure_one(
    args: &ScaleArgs,
    (host, stream): (&HostCpus, f64),
    shards: u32,
    data: &Path,
) -> Result<ScaleStep> {
    let wanted = Cores { shard_count: Some(shards), pin: Some(true), ..Cores::default() };
    let pinned: Vec<CoreId> =
        CorePlan::resolve(&wanted, host).into_iter().flat_map(|plan| plan.shards).flatten().collect();
    let mut arguments = vec!["node".to_owned(), data.display().to_string(), shards.to_string()];
    arguments.extend(pinned.iter().map(CoreId::to_string));
    let node = PeerProcess::start(&arguments)?;
    // The client's threads inherit this. They share a core with the control thread, which only commits and transactions keep busy.
    let mut others = CpuSet::new();
    host.allowed.iter().filter(|core| !pinned.contains(core)).for_each(|core| others.set(core.0.into()));
    sched_setaffinity(None, &others)?;
    let (conns, threads) = (shards * PER_SHARD, others.count().min(shards * PER_SHARD));
    let durability = if args.fsync { "fsync" } else { "replicated" };
    let line = format!(
        "produce -b {} -p {conns} -c {conns} --threads {threads} --in-flight 16 --batch {} -s {} -d {}ms \
             --warmup 0s --no-files --topic-config highwater.durability={durability} \
             --topic-config retention.bytes={} --topic-config segment.bytes={}",
        node.address,
        args.batch,
        args.record_size,
        args.duration.as_millis(),
        128 << 20,
        64 << 20,
    );
    let BenchCommand::Produce(load) = BenchCommand::of_line(&line)? else { unreachable!("it says so") };
    let before = ScaleCounters::take(node.pid(), data)?;
    let summary = run::produce(&load, RunMode::Produce)?;
    ensure!(summary.is_clean(), "the run was not clean:\n{}", summary.text());
    let after = ScaleCounters::take(node.pid(), data)?;
    let (seconds, records) = (summary.throughput.window_s, summary.throughput.records.max(1) as f64);
    let busy =
        after.shard_seconds.iter().map(|(task, time)| time - before.shard_seconds.get(task).unwrap_or(&0.0));
    Ok(ScaleStep {
        shards,
        is_pinned: !pinned.is_empty(),
        records_per_s: summary.throughput.records_per_s,
        p99_us: summary.latency.p99_us,
        cpu_us_per_record: busy.clone().sum::<f64>() * 1e6 / records,
        system_calls_per_record: (after.system_calls - before.system_calls) / records,
        messages_per_record: (after.messages - before.messages) / records,
        busiest_shard: busy.fold(0.0, f64::max) / seconds,
        client: summary.cpu.map_or(0.0, |cpu| cpu.client_cores) / f64::from(threads),
        disk: (after.disk_seconds - before.disk_seconds) / (after.at - before.at).as_secs_f64(),
        network: summary.throughput.bytes_per_s / (stream * f64::from(threads.min(shards))),
        crossing: CrossingLoads::measure(&load, &node, data)?,
        ..ScaleStep::default()
    })
}

/// The counters of the node and of its disk.
struct ScaleCounters {
    at: Instant,
    /// The processor time of each shard, by its thread's folder in `/proc`.
    shard_seconds: BTreeMap<std::path::PathBuf, f64>,
    disk_seconds: f64,
    system_calls: f64,
    messages: f64,
}

impl ScaleCounters {
    fn take(pid: u32, data: &Path) -> Result<Self> {
        let field = |file: &Path, at: usize| {
            fs::read_to_string(file).ok()?.split_whitespace().nth(at)?.parse::<f64>().ok()
        };
        let tasks = fs::read_dir(format!("/proc/{pid}/task"))?.flatten().map(|task| task.path());
        let shards = tasks.filter(|task| {
            fs::read_to_string(task.join("comm")).is_ok_and(|name| name.starts_with("shard-"))
        });
        let device = fs::metadata(data)?.dev();
        let disk = format!("/sys/dev/block/{}:{}/stat", rustix::fs::major(device), rustix::fs::minor(device));
        let (mut admin, mut metrics) =
            (TcpStream::connect(fs::read_to_string(data.join("admin"))?)?, String::new());
        admin.write_all(b"GET /metrics HTTP/1.0\r\n\r\n")?;
        admin.read_to_string(&mut metrics)?;
        let sum = |part: &str| -> f64 {
            let lines = metrics.lines().filter(|line| line.contains(part) && !line.starts_with('#'));
            lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum()
        };
        Ok(Self {
            at: Instant::now(),
            shard_seconds: shards
                .filter_map(|task| Some((task.clone(), field(&task.join("schedstat"), 0)? / 1e9)))
                .collect(),
            disk_seconds: field(Path::new(&disk), 9).unwrap_or(0.0) / 1e3,
            system_calls: sum("\"ring_enters\"") + sum("\"sends\"") - sum("\"sends_by_ring\""),
            messages: sum("highwater_mail_sent_total"),
        })
    }
}

/// Runs the node of one step, until the process is killed.
pub fn serve(data: &Path, shards: u32, cores: &[u16]) -> Result<()> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    let mut config = Config::new(data.join("node"));
    config.admin.addr = Some(TcpListener::bind("127.0.0.1:0")?.local_addr()?);
    // A shard that looks for work would seem busy.
    config.cores.spin = Some(Duration::ZERO);
    config.cluster.groups.first_rebalance_delay = Duration::ZERO;
    match cores {
        [] => (config.cores.shard_count, config.cores.pin) = (Some(shards), Some(false)),
        _ => config.cores.shards = Some(cores.iter().copied().map(CoreId).collect()),
    }
    let engine = Engine::start(config)?;
    let (clients, admin) =
        engine.addresses().clients.zip(engine.addresses().admin).context("the node does not listen")?;
    fs::write(data.join("admin"), admin.to_string())?;
    println!("{clients}");
    loop {
        std::thread::park();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_the_first_thing_that_is_saturated() {
        let pinned = || ScaleStep { is_pinned: true, busiest_shard: 0.5, ..ScaleStep::default() };
        assert_eq!(ScaleStep { busiest_shard: 0.97, disk: 1.0, ..pinned() }.limit(), "the shards");
        assert_eq!(ScaleStep { client: 0.9, ..pinned() }.limit(), "the client");
        assert_eq!(ScaleStep { disk: 0.99, ..pinned() }.limit(), "the disk");
        assert_eq!(ScaleStep { network: 0.9, ..pinned() }.limit(), "the network");
        assert!(pinned().limit().starts_with("waiting"));
    }
}
