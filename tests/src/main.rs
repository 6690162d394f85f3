//! Runs the simulator on one seed, or on many seeds in parallel. By default it stops at the first failure.

#![expect(clippy::disallowed_methods, reason = "driver: reads the clock to say how fast it was")]

mod small_main;

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use highwater_shards::marks::{self, RareBranch};
use highwater_sim::args::{self, ArgReader, number};
use highwater_sim::checkers::Violation;
use highwater_sim::cluster::ClusterBuilder;
use highwater_sim::cluster::config::{AIMED_FROM, SWARM_FROM};
use highwater_sim::cluster::scenario::Scenario;
use highwater_sim::config::AppFeatures;
use highwater_sim::run::{NodeKind, RunParams};
use highwater_sim::world::FaultChoice;
use highwater_sim::{logs, own_log, rafts, shrink};

const BALANCER: &str = "balancer";
const CLOUD_VOLUMES: &str = "cloud_volumes";
const NO_FAULTS: &str = "none";
const USERS: &str = "users";

const USAGE: &str = "\
Runs the simulator. Every failure names the seed and the command that runs it again.
`highwater-sim small --help` describes the complete search.

  --scenario W   a cluster with one of the workloads below; each counts its seeds from 0
  --seed N       one seed
  --seeds A..B   the seeds from A up to and without B
  --count N      so many seeds, from 0 or from --seed on
  --seconds N    and further ones until so many seconds have passed
  --swarm W      on: each seed switches every feature on or off at random; off: all are on
                 (default: on for odd seeds)
  --node W       sim: a cluster of one node behind the simulator's protocol; kafka: behind Kafka's;
                 log: the log of one shard alone; control: the same as --scenario metadata;
                 raft: the Raft group of the metadata, on openraft and redb;
                 regions: that group with gossip and the control cores, on far links;
                 own_log: coordinators or managers, with logs of a program; cluster: nodes that
                 replicate, with all their shards and control planes, where the seed's range selects the scenario
                 (default: sim for two seeds, kafka for the next two, and so on)
  --with A,B     only those of the seeds that have drawn these features, such as services, queues, bucket, users
                 (for the scenarios from mixed on)
  --allow-loss   go on when acknowledged records are lost, and check mainly that what a replica knew as
                 committed is kept or set aside (for the scenario aimed)
  --keep-going   run the other seeds after one has failed
  --jobs N       so many at a time (default: all cores)
  --trace        print every event (one seed only)
  --shrink       find the faults that a failing seed needs, and print them (one seed of sim, kafka or a cluster)
  --faults A,B   run that seed with only these of its faults, as --shrink has numbered them, or with none
  --timing N     and with the small delays that --shrink has named

Scenarios:
";

fn usage() -> String {
    let scenarios = Scenario::ALL.map(|scenario| format!("  {:<14} {}\n", scenario.name, scenario.about));
    USAGE.to_owned() + &scenarios.concat()
}

#[derive(Clone, Debug)]
struct SimArgs {
    first: u64,
    end: u64,
    /// The raw seed that the command line and the output call 0: the first of `--scenario`.
    origin: u64,
    /// Minimum duration of the whole run. After the requested seeds, higher seeds run until this time has passed.
    at_least: Duration,
    swarm: Option<bool>,
    node: Option<String>,
    /// Only seeds with these of [`AppFeatures`] run.
    with: Vec<String>,
    allows_loss: bool,
    keeps_going: bool,
    jobs: usize,
    trace: bool,
    shrinks: bool,
    /// The numbers of the only random faults that happen.
    faults: Option<Vec<usize>>,
    timing: u64,
}

/// One run to execute: which simulation, and with which random seed.
#[derive(Clone, Copy, Debug)]
enum SimRun {
    Nodes(RunParams),
    /// Simulates the log storage of one shard, with this seed.
    Log(u64),
    /// Simulates the Raft group that replicates the metadata, with this seed.
    Raft(u64),
    /// Simulates that group with gossip and the control cores on far links, with this seed.
    Regions(u64),
    /// Simulates the replication of a program's own logs, with this seed.
    OwnLog(u64),
}

/// The result of a [`SimRun`].
struct SimRunResult {
    hash: u64,
    time: Duration,
    violation: Option<Violation>,
    counts: Vec<(&'static str, u64)>,
    marks: BTreeSet<RareBranch>,
}

impl SimRun {
    /// Creates a task from a seed and the values of the `--node` and `--swarm` options.
    ///
    /// Returns `None` if `node` is not the name of a simulation.
    fn new(node: Option<&str>, seed: u64, swarm: Option<bool>) -> Option<Self> {
        let usual = RunParams::of_seed(seed);
        let job = RunParams { swarm: swarm.unwrap_or(usual.swarm), ..usual };
        Some(match node {
            None => Self::Nodes(job),
            Some("log") => Self::Log(seed),
            Some("raft") => Self::Raft(seed),
            Some("own_log") => Self::OwnLog(seed),
            Some("regions") => Self::Regions(seed),
            Some(name) => {
                Self::Nodes(RunParams { node: NodeKind::ALL.into_iter().find(|n| n.name() == name)?, ..job })
            }
        })
    }

    fn run(self, print: bool) -> SimRunResult {
        let mut marks = BTreeSet::new();
        let (hash, time, violation, counts) = match self {
            Self::Nodes(job) => {
                let o = job.run(print);
                marks = o.marks;
                (o.hash, o.time, o.violation, o.counts.named().collect())
            }
            Self::Log(seed) => {
                let o = logs::run(seed, None, print);
                (o.hash, o.time, o.violation, o.counts.named().collect())
            }
            Self::Regions(seed) => {
                let o = rafts::regions::run(seed, print);
                (o.hash, o.time, o.violation, o.counts.named())
            }
            Self::OwnLog(seed) => {
                let o = own_log::run(seed, print);
                (o.hash, o.time, o.violation, o.counts.named().collect())
            }
            Self::Raft(seed) => {
                let o = rafts::run(seed, None, print);
                (o.hash, o.time, o.violation, o.counts.named())
            }
        };
        // Only the world of nodes takes the marks after each step.
        marks.extend(marks::take());
        SimRunResult { hash, time, violation, counts, marks }
    }
}

impl fmt::Display for SimRun {
    /// Writes the command that runs the task again.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (node, seed) = match self {
            Self::Nodes(job) => return job.fmt(f),
            Self::Log(seed) => ("log", seed),
            Self::Raft(seed) => ("raft", seed),
            Self::Regions(seed) => ("regions", seed),
            Self::OwnLog(seed) => ("own_log", seed),
        };
        write!(f, "cargo run --release -p highwater-sim -- --node {node} --seed {seed} --trace")
    }
}

fn parse() -> Result<SimArgs, String> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut args = SimArgs {
        first: 0,
        end: 1,
        origin: 0,
        at_least: Duration::ZERO,
        swarm: None,
        node: None,
        with: Vec::new(),
        allows_loss: false,
        keeps_going: false,
        jobs: cores,
        trace: false,
        shrinks: false,
        faults: None,
        timing: 0,
    };
    let (mut count, mut scenario) = (None, None);
    let mut words = ArgReader::new(std::env::args().skip(1));
    while let Some(option) = words.option() {
        match option {
            "--scenario" => {
                let name = words.value()?;
                scenario = Some(Scenario::named(&name).ok_or_else(|| format!("{name} is no scenario"))?);
            }
            "--seed" => {
                args.first = words.number()?;
                args.end = args.first + 1;
            }
            "--seeds" => {
                let range = words.value()?;
                let (a, b) = range.split_once("..").ok_or("--seeds wants A..B")?;
                (args.first, args.end) = (number(a)?, number(b)?);
                if args.end <= args.first {
                    return Err(format!("{range} has no seeds"));
                }
            }
            "--count" => count = Some(words.number::<u64>()?),
            "--seconds" => args.at_least = Duration::from_secs(words.number()?),
            "--jobs" => args.jobs = words.number::<usize>()?.max(1),
            "--swarm" => {
                args.swarm = Some(match words.value()?.as_str() {
                    "on" => true,
                    "off" => false,
                    other => return Err(format!("--swarm is on or off, not {other}")),
                });
            }
            "--node" => {
                let name = words.value()?;
                if name == "control" {
                    scenario = Scenario::named("metadata");
                    continue;
                }
                if SimRun::new(Some(&name), 0, None).is_none() {
                    return Err(format!("{name} is no node"));
                }
                args.node = Some(name);
            }
            "--with" => {
                args.with = words.value()?.split(',').map(str::to_owned).collect();
                let known = [AppFeatures::ALL.names(), vec![BALANCER, CLOUD_VOLUMES, USERS]].concat();
                if !args.with.iter().all(|name| known.contains(&name.as_str())) {
                    return Err(format!("--with takes some of {}", known.join(",")));
                }
            }
            "--allow-loss" => args.allows_loss = true,
            "--keep-going" => args.keeps_going = true,
            "--trace" => args.trace = true,
            "--shrink" => args.shrinks = true,
            "--timing" => args.timing = words.number()?,
            "--faults" => {
                let list = words.value()?;
                let numbers = list.split(',').filter(|_| list != NO_FAULTS).map(number);
                args.faults = Some(numbers.collect::<Result<_, _>>()?);
            }
            _ => return words.unknown(),
        }
    }
    if let Some(count) = count {
        args.end = args.first + count;
    }
    if let Some(scenario) = scenario {
        if args.node.get_or_insert_with(|| "cluster".to_owned()) != "cluster" {
            return Err("--scenario is for a cluster".to_owned());
        }
        let raw_seed =
            |seed| scenario.raw_seed(seed).ok_or_else(|| format!("{} has no seed {seed}", scenario.name));
        (args.first, args.end) = (raw_seed(args.first)?, scenario.first.saturating_add(args.end));
        args.origin = scenario.first;
    }
    if args.trace && !args.is_one() {
        return Err("--trace is for one seed".to_owned());
    }
    if args.timing > 0 && args.faults.is_none() {
        return Err("--timing goes with --faults".to_owned());
    }
    if args.shrinks && (args.trace || args.faults.is_some()) {
        return Err("--shrink goes with neither --trace nor --faults".to_owned());
    }
    if (args.shrinks || args.faults.is_some()) && args.only_job().is_none() {
        return Err("--shrink and --faults are for one seed of sim, kafka or a cluster".to_owned());
    }
    if !args.with.is_empty() && (args.node.as_deref() != Some("cluster") || args.first < SWARM_FROM) {
        return Err("--with is for the scenarios from mixed on".to_owned());
    }
    if args.allows_loss
        && (args.node.as_deref() != Some("cluster") || !(AIMED_FROM..SWARM_FROM).contains(&args.first))
    {
        return Err("--allow-loss is for the scenario aimed".to_owned());
    }
    Ok(args)
}

impl SimArgs {
    fn is_one(&self) -> bool {
        self.end == self.first + 1 && self.at_least.is_zero()
    }

    /// Returns the run, if there is only one and it simulates nodes.
    fn only_job(&self) -> Option<RunParams> {
        match self.task(self.first) {
            SimRun::Nodes(job) if self.is_one() => Some(job),
            _ => None,
        }
    }

    /// Returns whether to run `seed`. Seeds beyond the requested range run too, until the minimum duration
    /// (`--seconds`) has passed since `began`.
    fn wants(&self, seed: u64, began: Instant) -> bool {
        seed < self.end || began.elapsed() < self.at_least
    }

    fn is_chosen(&self, seed: u64) -> bool {
        let SimRun::Nodes(job) = self.task(seed) else { return true };
        self.with.iter().all(|name| match name.as_str() {
            BALANCER => job.config().balancing.is_some(),
            CLOUD_VOLUMES => job.config().disk_caps.is_some(),
            USERS => job.config().users.is_some(),
            name => job.config().apps.names().contains(&name),
        })
    }

    fn task(&self, seed: u64) -> SimRun {
        match SimRun::new(self.node.as_deref(), seed, self.swarm).expect("checked when it was read") {
            SimRun::Nodes(job) => SimRun::Nodes(RunParams { allows_loss: self.allows_loss, ..job }),
            task => task,
        }
    }
}

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

thread_local! {
    static RUNNING: Cell<Option<SimRun>> = const { Cell::new(None) };
}

/// Prints what the nodes log, between the events.
fn print_logs() {
    tracing_subscriber::fmt()
        .without_time()
        .with_target(false)
        .with_ansi(false)
        .with_max_level(tracing::Level::DEBUG)
        .init();
}

fn main() -> ExitCode {
    if std::env::args().nth(1).is_some_and(|word| word == "small") {
        return small_main::main();
    }
    let args = match parse() {
        Ok(args) => args,
        Err(e) => return args::refuse(&e, &usage()),
    };
    if args.trace {
        print_logs();
    }
    // A panic in the code under test ends the process immediately, so the hook prints the seed first.
    let usual = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if let Some(name) = std::thread::current().name() {
            eprintln!("panic in a thread that ran {name}");
        }
        if let Some(task) = RUNNING.get() {
            eprintln!("a seed panicked; run it again: {task}");
        }
        usual(panic);
    }));
    let began = Instant::now();
    if let Some(job) = args.only_job() {
        let config = job.config();
        println!("features: {}", [config.features.names(), config.apps.names()].concat().join(" "));
        config.users.iter().for_each(|users| println!("{users:?}"));
        if args.shrinks {
            return print_shrunk(job);
        }
        if let Some(kept) = args.faults {
            return print_selected(job, &FaultChoice { kept, timing: args.timing }, args.trace);
        }
    }
    let next = AtomicU64::new(args.first);
    let failed = AtomicBool::new(false);
    let run = || {
        let (mut counts, mut done) = (Vec::new(), 0_u64);
        let mut simulated = Duration::ZERO;
        let mut marks = Vec::new();
        while args.keeps_going || !failed.load(Ordering::Relaxed) {
            let seed = next.fetch_add(1, Ordering::Relaxed);
            if !args.wants(seed, began) {
                break;
            }
            if !args.is_chosen(seed) {
                continue;
            }
            let task = args.task(seed);
            RUNNING.set(Some(task));
            let ran = task.run(args.trace);
            add(&mut counts, &ran.counts);
            marks.extend(ran.marks);
            done += 1;
            simulated += ran.time;
            let seed = seed - args.origin;
            if args.is_one() {
                println!("seed {seed}: hash {:016x}, {:?} of virtual time", ran.hash, ran.time);
            }
            if let Some(v) = &ran.violation {
                failed.store(true, Ordering::Relaxed);
                println!("FAILED seed {seed}: {v}\n  run it again: {task}");
            }
        }
        (counts, done, simulated, marks)
    };
    let mut reached = BTreeMap::<RareBranch, u64>::new();
    let mut simulated = Duration::ZERO;
    let (counts, done) = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..args.jobs).map(|_| scope.spawn(run)).collect();
        let mut all = (Vec::new(), 0);
        for worker in workers {
            let (counts, done, time, marks) = worker.join().expect("a panic ends the process");
            add(&mut all.0, &counts);
            all.1 += done;
            simulated += time;
            marks.into_iter().for_each(|mark| *reached.entry(mark).or_default() += 1);
        }
        all
    });
    let hours = simulated.as_secs_f64() / 3600.0;
    println!("{done} seeds in {:.1} s, {hours:.3} simulated hours", began.elapsed().as_secs_f64());
    for (name, count) in counts {
        println!("  {count:>12} {}", name.replace('_', " "));
    }
    print_marks(&reached);
    if failed.into_inner() { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

/// Shrinks a run, and prints what is left of it.
fn print_shrunk(job: RunParams) -> ExitCode {
    // Many of the runs may panic, and the message of the last one is printed below.
    if cfg!(panic = "unwind") {
        std::panic::set_hook(Box::new(|_| {}));
    }
    let Some(shrunk) = shrink::shrink(&job.config(), ClusterBuilder) else {
        println!("the seed passes");
        return ExitCode::SUCCESS;
    };
    let FaultChoice { kept, timing } = &shrunk.choice;
    println!("{} of {} faults are left:", kept.len(), shrunk.drawn);
    shrunk.notes.iter().for_each(|note| println!("{note}"));
    let numbers = Vec::from_iter(kept.iter().map(usize::to_string)).join(",");
    let numbers = if numbers.is_empty() { NO_FAULTS } else { &numbers };
    println!("FAILED: {}\n  run it again: {job} --faults {numbers} --timing {timing}", shrunk.violation);
    ExitCode::FAILURE
}

/// Runs a seed with only the chosen faults, and prints the result.
fn print_selected(job: RunParams, choice: &FaultChoice, trace: bool) -> ExitCode {
    let outcome = shrink::run_selected(&job.config(), ClusterBuilder, choice, trace);
    println!("hash {:016x}, {:?} of virtual time", outcome.hash, outcome.time);
    let Some(violation) = outcome.violation else { return ExitCode::SUCCESS };
    println!("FAILED: {violation}");
    ExitCode::FAILURE
}

/// Prints how many seeds have reached each mark, and then the marks that none has reached.
fn print_marks(reached: &BTreeMap<RareBranch, u64>) {
    for (mark, seeds) in reached {
        println!("  {seeds:>12} seeds reached {mark:?}");
    }
    let missed: Vec<_> = RareBranch::ALL.iter().filter(|mark| !reached.contains_key(mark)).collect();
    println!("{} of {} marks were never reached: {missed:?}", missed.len(), RareBranch::ALL.len());
}

/// Adds the counters of `more` to those of `all`. Both have the
/// same names in the same order, unless `all` is still empty.
fn add(all: &mut Vec<(&'static str, u64)>, more: &[(&'static str, u64)]) {
    if all.is_empty() {
        all.extend_from_slice(more);
    } else {
        all.iter_mut().zip(more).for_each(|(sum, (_, count))| sum.1 += count);
    }
}
