//! Tests on which cores an embedded engine runs its threads. Each test has a process of its own, and looks at all
//! threads of that process.

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::time::Duration;

use highwater::api::Compression;
use highwater::config::CoreId;
use highwater::{Caller, Config, Core, Cores, Engine, Group, Partition, Record, Remote, Resident, Topic};
use rustix::process::{Pid, getpid};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::harness::own_process::is_alone;
use crate::node::{Home, wait_for};

/// The threads that an engine has after [`start`] and [`use_handles`].
const EXPECTED: [&str; 10] = [
    "bucket",
    "control",
    "engine-alarm",
    "engine-batches",
    "engine-client",
    "engine-saves",
    "hw-raft-log",
    "hw-store",
    "mirror",
    "shard-0",
];

/// The threads that have done work by then, so they have had the time to move.
const SETTLED: [&str; 3] = ["engine-client", "hw-raft-log", "hw-store"];

/// A process before its engine starts.
struct Program {
    home: Home,
    /// The lowest and the highest core of the main thread.
    first: u16,
    last: u16,
    own_threads: BTreeMap<i32, (String, CpuSet)>,
}

impl Program {
    /// Runs the test `name` again in a new process, where `test` gets a thread that is not the main thread.
    fn run(name: &str, test: fn(&Self)) {
        let cores = main_cores();
        let cores = Vec::from_iter((0..CpuSet::MAX_CPU as u16).filter(|core| cores.is_set((*core).into())));
        let [first, .., last] = cores[..] else {
            let line = format!("SKIPPED, {name} needs two cores\n");
            return std::io::stderr().write_all(line.as_bytes()).unwrap();
        };
        if is_alone() {
            let run = move || test(&Self { home: Home::new("threads"), first, last, own_threads: threads() });
            std::thread::spawn(run).join().unwrap();
        }
    }

    /// Waits until each thread of the engine is in its place. A new thread has the name and the cores of its creator
    /// until it has run.
    fn assert_places(&self, is_in_place: impl Fn(&str, CpuSet) -> bool) {
        let mut printed = String::new();
        wait_for("all threads to be in their places", || {
            let mut threads = threads();
            // The kernel places the workers of io_uring.
            threads.retain(|id, (name, _)| !self.own_threads.contains_key(id) && !name.starts_with("iou-"));
            let is_missing = |expected: &&str| threads.values().all(|(name, _)| name != expected);
            let missing = Vec::from_iter(EXPECTED.into_iter().filter(is_missing));
            let misplaced =
                Vec::from_iter(threads.values().filter(|(name, cores)| !is_in_place(name, *cores)));
            let state = format!("missing: {missing:?}, misplaced: {misplaced:?}");
            assert!(!misplaced.iter().any(|(name, _)| SETTLED.contains(&name.as_str())), "{state}");
            if state != printed {
                println!("{state}");
                printed = state;
            }
            (missing.is_empty() && misplaced.is_empty()).then_some(())
        });
    }

    fn assert_unpinned(&self) {
        self.assert_places(|_, cores| cores == main_cores());
    }

    /// Expects the control thread on the first core, and one shard on the last.
    fn assert_pinned(&self) {
        let (mut files, mut helpers) = (main_cores(), main_cores());
        files.set(self.last.into());
        helpers.unset(self.last.into());
        let mut background = helpers;
        if background.count() > 1 {
            background.unset(self.first.into());
        }
        self.assert_places(|name, cores| match name {
            "control" => cores == only(self.first),
            "shard-0" => cores == only(self.last),
            _ if ["bucket", "mirror", "engine-batches"].iter().any(|kind| name.starts_with(kind)) => {
                cores == background
            }
            "file-background" => cores == helpers,
            _ if name.starts_with("file-") => cores == files,
            _ => cores == helpers,
        });
    }
}

/// Returns the name and the cores of each thread, by its id.
fn threads() -> BTreeMap<i32, (String, CpuSet)> {
    // A thread may end meanwhile.
    let read = |task: fs::DirEntry| {
        let id: i32 = task.file_name().to_str()?.parse().ok()?;
        let name = fs::read_to_string(task.path().join("comm")).ok()?;
        Some((id, (name.trim().to_owned(), sched_getaffinity(Pid::from_raw(id)).ok()?)))
    };
    fs::read_dir("/proc/self/task").unwrap().flatten().filter_map(read).collect()
}

fn main_cores() -> CpuSet {
    sched_getaffinity(Some(getpid())).unwrap()
}

fn only(core: u16) -> CpuSet {
    let mut cores = CpuSet::new();
    cores.set(core.into());
    cores
}

fn pin_to(core: u16) {
    sched_setaffinity(None, &only(core)).unwrap();
}

fn unpinned() -> Cores {
    Cores { shard_count: Some(2), pin: Some(false), ..Cores::default() }
}

struct Idle;

impl Resident for Idle {
    type Call = ();
    type Answer = ();

    fn call(&mut self, _: &mut Core<'_>, _: &Partition, (): (), _: Caller<()>) {}
}

/// Starts an engine with a bucket, mirrors and a resident, each of which has a thread.
fn start(home: &Home, cores: Cores) -> Engine {
    let mut config = Config::new(&home.data);
    config.cores = cores;
    config.storage.journal_file_bytes = 8 << 20;
    config.cluster.groups.first_rebalance_delay = Duration::ZERO;
    config.storage.remote.url = Some(format!("file://{}", home.root.join("bucket").display()));
    config.mirror.sources_dir = Some(home.root.clone());
    Engine::start(config.resident(|_| Idle)).unwrap()
}

/// A lingering record uses `engine-alarm`, a compressed one `engine-batches`, and a member of a group `engine-client`.
fn use_handles(engine: &Engine) -> Group {
    engine.create_topic(Topic::new("t").partitions(1)).wait().unwrap();
    let producer =
        engine.producer("t").linger(Duration::from_millis(1)).compression(Compression::Lz4).open().unwrap();
    producer.publish(Record::new("a")).wait().unwrap();
    let mut group = engine.group("g", "t").join().unwrap();
    group.next().wait().unwrap();
    group
}

#[test]
fn an_engine_does_not_inherit_the_core_of_the_thread_that_starts_it() {
    Program::run("an_engine_does_not_inherit_the_core_of_the_thread_that_starts_it", |program| {
        pin_to(program.last);
        let engine = start(&program.home, unpinned());
        let _group = use_handles(&engine);
        program.assert_unpinned();
        assert_eq!(sched_getaffinity(None).unwrap(), only(program.last), "the caller stays pinned");
    });
}

#[test]
fn handles_do_not_inherit_the_core_of_the_thread_that_first_uses_them() {
    Program::run("handles_do_not_inherit_the_core_of_the_thread_that_first_uses_them", |program| {
        let engine = start(&program.home, unpinned());
        pin_to(program.last);
        let _group = use_handles(&engine);
        let _remote = Remote::connect(&engine.addresses().clients.unwrap().to_string()).unwrap();
        program.assert_unpinned();
    });
}

#[test]
fn helper_threads_keep_off_the_core_of_a_pinned_shard() {
    Program::run("helper_threads_keep_off_the_core_of_a_pinned_shard", |program| {
        let engine = start(&program.home, Cores::pinned(program.first, [program.last]));
        let _group = use_handles(&engine);
        program.assert_pinned();
    });
}

#[test]
fn a_shard_is_pinned_outside_the_cores_of_the_main_thread() {
    Program::run("a_shard_is_pinned_outside_the_cores_of_the_main_thread", |program| {
        let mut others = main_cores();
        others.unset(program.last.into());
        sched_setaffinity(Some(getpid()), &others).unwrap();
        pin_to(program.last);
        let engine = start(&program.home, Cores::pinned(program.first, [program.last]));
        let _group = use_handles(&engine);
        program.assert_pinned();
    });
}

#[test]
fn no_thread_runs_on_the_cores_of_the_program() {
    Program::run("no_thread_runs_on_the_cores_of_the_program", |program| {
        let engine = start(&program.home, Cores { program: Some(vec![CoreId(program.last)]), ..unpinned() });
        pin_to(program.last);
        let _group = use_handles(&engine);
        program.assert_places(|_, cores| !cores.is_set(program.last.into()));
    });
}

#[test]
fn the_client_thread_has_its_core_to_itself() {
    Program::run("the_client_thread_has_its_core_to_itself", |program| {
        let engine = start(&program.home, Cores { client: Some(CoreId(program.last)), ..unpinned() });
        let _group = use_handles(&engine);
        program.assert_places(|name, cores| match name {
            "engine-client" => cores == only(program.last),
            _ => !cores.is_set(program.last.into()),
        });
    });
}
