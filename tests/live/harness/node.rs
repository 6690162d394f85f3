//! Runs the real binary as a node on free loopback ports: starts, stops, kills and restarts it, and always cleans up.
//!
//! A [`Home`] is what remains when the process ends: data directory, ports, flags and log. A [`Node`] is one process.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use highwater::Config;
use highwater_shards::refusals;

use super::own_process;
use super::turns::Turn;

/// How long tests wait for anything before they fail. This is far longer than a slow machine needs.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// Calls `look` until it returns something. Panics with `what` when [`PATIENCE`] is over.
pub fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(began.elapsed() < PATIENCE, "waited {PATIENCE:?} in vain for {what}");
        // A look costs the nodes processor time, so long waits look less often.
        std::thread::sleep(
            (began.elapsed() / 16).clamp(Duration::from_millis(5), Duration::from_millis(100)),
        );
    }
}

/// Returns the seed for a test's faults. It is the same in each run, unless `HIGHWATER_SEED` names another.
pub fn seed() -> u64 {
    std::env::var("HIGHWATER_SEED").map_or(1, |seed| seed.parse().expect("a number"))
}

/// Returns a free port. Tests that run in parallel never get the same port.
///
/// The port is below the ephemeral range, so no outgoing connection can take it before the node binds it.
pub fn free_port() -> u16 {
    free_ports(1)
}

/// Removes inherited `HIGHWATER_*` environment variables from a command, so that they do not reach the node under test.
/// Only the switch that makes the kernel refuse features is passed on.
pub fn without_own_settings(command: &mut Command) {
    for (key, _) in std::env::vars_os() {
        if key.to_string_lossy().starts_with("HIGHWATER_") && key != refusals::VARIABLE {
            command.env_remove(key);
        }
    }
}

/// Finds `count` consecutive ports that are free for both TCP and UDP, and returns the first.
pub fn free_ports(count: u16) -> u16 {
    const FIRST: u32 = 15_000;
    const ALL: u32 = 16_000;
    static NEXT: LazyLock<AtomicU32> = LazyLock::new(|| {
        let given = own_process::first_port().map(|port| u32::from(port) - FIRST);
        AtomicU32::new(given.unwrap_or(std::process::id().wrapping_mul(97) % ALL))
    });
    // A socket that tried the port would stay open in any child that another test is just starting. A node also uses the
    // UDP port with the same number.
    let tables = ["tcp", "tcp6", "udp", "udp6"]
        .map(|name| fs::read_to_string(format!("/proc/thread-self/net/{name}")));
    let local_port =
        |line: &str| u16::from_str_radix(line.split_whitespace().nth(1)?.rsplit(':').next()?, 16).ok();
    let taken =
        Vec::from_iter(tables.iter().flatten().flat_map(|table| table.lines()).filter_map(local_port));
    let is_free = |port| !taken.contains(&port);
    for _ in 0..ALL {
        let first = FIRST + NEXT.fetch_add(u32::from(count), Ordering::Relaxed) % ALL;
        let first = u16::try_from(first).expect("below 31,000");
        if (first..first + count).all(is_free) {
            return first;
        }
    }
    panic!("no {count} free ports in a row from {FIRST} on");
}

/// The data directory, ports, flags and log of a node. Its folder is removed at the end, unless the test fails.
pub struct Home {
    pub root: PathBuf,
    pub data: PathBuf,
    pub log: PathBuf,
    pub client: SocketAddr,
    pub admin: SocketAddr,
    pub turn: Arc<Turn>,
    flags: Vec<String>,
    open_files: Option<u32>,
}

impl Home {
    /// Creates a directory and picks free ports for a test node. The directory is under Cargo's target directory,
    /// because an in-memory temporary directory may not support direct I/O.
    pub fn new(name: &str) -> Self {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let root = Path::new(env!("CARGO_TARGET_TMPDIR"))
            .join(format!("live-{name}-{}-{number}", std::process::id()));
        fs::create_dir_all(&root).unwrap();
        let local = |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        Self {
            turn: Turn::current(),
            data: root.join("data"),
            log: root.join("node.log"),
            client: local(free_port()),
            admin: local(free_port()),
            flags: Vec::new(),
            open_files: None,
            root,
        }
    }

    /// Adds `--set key=value` to the node's command line, for all future starts of the node.
    pub fn set(mut self, key: &str, value: &str) -> Self {
        self.flags.extend(["--set".into(), format!("{key}={value}")]);
        self
    }

    /// Makes this a node of a cluster, with the timeouts of the test's turn.
    pub fn in_cluster(self) -> Self {
        let timeouts = self.turn.admit_cluster();
        let home = timeouts.into_iter().fold(self, |home, (key, value)| home.set(key, value));
        home.set("cluster.mode", "cluster")
    }

    /// Gives the timeouts of the test's turn to a cluster's node that runs in the test's own process.
    pub fn set_timeouts(&self, config: &mut Config) {
        for (key, ms) in self.turn.admit_cluster() {
            let timeout = match key {
                "cluster.raft.election_timeout_ms" => &mut config.cluster.raft.election_timeout,
                "cluster.raft.heartbeat_interval_ms" => &mut config.cluster.raft.heartbeat_interval,
                "cluster.swim.ping_interval_ms" => &mut config.cluster.swim.ping_interval,
                "cluster.swim.ping_timeout_ms" => &mut config.cluster.swim.ping_timeout,
                _ => panic!("add the field of {key} here"),
            };
            *timeout = Duration::from_millis(ms.parse().unwrap());
        }
    }

    /// Returns the timeouts of the test's turn as flags, for a cluster's node that a shell starts.
    pub fn timeout_flags(&self) -> String {
        Vec::from_iter(self.turn.admit_cluster().iter().map(|(key, ms)| format!("--set {key}={ms}")))
            .join(" ")
    }

    /// Replaces the value of `key` for every later start.
    pub fn change(&mut self, key: &str, value: &str) {
        let flag =
            self.flags.iter_mut().find(|flag| flag.starts_with(&format!("{key}="))).expect("the key is set");
        *flag = format!("{key}={value}");
    }

    /// Makes journal files so small that a test needs several of them.
    pub fn small_journal(self) -> Self {
        self.set("storage.journal_file_bytes", "8MiB")
    }

    /// Runs two shards, even on a machine where the default is one, so that requests go from shard to shard.
    pub fn two_shards(self) -> Self {
        self.set("cores.shard_count", "2")
    }

    /// Gives node `id` of a cluster three or four shards. A partition then has different shard numbers on different
    /// nodes, and some nodes have as many shards as the cluster has nodes. Each shard fills its journal files with zeros
    /// first, so these are as small as the default limit of a batch allows.
    pub fn several_shards(self, id: usize) -> Self {
        self.set("cores.shard_count", if id % 2 == 1 { "3" } else { "4" })
            .set("storage.journal_file_bytes", "5MiB")
    }

    /// Limits the number of files that the node may have open.
    pub fn open_files(mut self, limit: u32) -> Self {
        self.open_files = Some(limit);
        self
    }

    /// Puts the data directory somewhere else, such as on a small file system.
    pub fn data_in(mut self, folder: &Path) -> Self {
        self.data = folder.join("data");
        self
    }

    /// Returns the command that starts this node. The command's output is not redirected.
    pub fn command(&self) -> Command {
        let binary = env!("CARGO_BIN_EXE_highwater");
        let mut command = Command::new("env");
        // The shell that runs the tests may ignore SIGHUP, and child processes inherit that.
        command.arg("--default-signal=HUP");
        if let Some(limit) = self.open_files {
            command.args(["sh", "-c", &format!("ulimit -n {limit} && exec \"$0\" \"$@\"")]);
        }
        command.arg(binary).arg("serve").arg("--data-dir").arg(&self.data);
        command.args(["--listen", &self.client.to_string(), "--admin", &self.admin.to_string()]);
        // The tests write records with fixed timestamps that are years old, so retention is off by default.
        command.args(["--set", "cluster.topic_defaults.retention_ms=none"]);
        if let Ok(runtime) = std::env::var("HIGHWATER_CORES_RUNTIME") {
            command.args(["--set", &format!("cores.runtime={runtime}")]);
        }
        if let Ok(io) = std::env::var("HIGHWATER_CORES_IO") {
            command.args(["--set", &format!("cores.io={io}")]);
        }
        command.args(&self.flags).current_dir(&self.root).stdin(Stdio::null());
        without_own_settings(&mut command);
        command
    }

    /// Starts the process and does not wait for anything.
    pub fn spawn(&self) -> Node {
        self.spawn_as(self.command())
    }

    /// Starts the node with a custom `command`, usually a modified [`Self::command`]. Does not wait until the node is
    /// ready.
    pub fn spawn_as(&self, mut command: Command) -> Node {
        let log = File::options().create(true).append(true).open(&self.log).unwrap();
        command.stdout(log.try_clone().unwrap()).stderr(log);
        let child = command.spawn().unwrap();
        Node { child, client: self.client, admin: self.admin, log: self.log.clone() }
    }

    /// Starts the node through `launcher`, a command such as `taskset` with its arguments, and waits until it is ready.
    pub fn start_through(&self, launcher: &[&str]) -> Node {
        let (own, mut command) = (self.command(), Command::new(launcher[0]));
        command.args(&launcher[1..]).arg(own.get_program()).args(own.get_args());
        without_own_settings(command.current_dir(&self.root).stdin(Stdio::null()));
        let mut node = self.spawn_as(command);
        node.wait_ready();
        node
    }

    /// Starts the process and waits until it is ready to serve.
    pub fn start(&self) -> Node {
        let mut node = self.spawn();
        node.wait_ready();
        node
    }

    /// Starts a node that must refuse to run. Returns its exit status and everything it printed.
    pub fn start_refused(&self) -> (ExitStatus, String) {
        let mut node = self.spawn();
        let status = node.wait_exit();
        (status, node.log_text())
    }
}

impl Drop for Home {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("left for you to look at: {}", self.root.display());
        } else {
            // If something cannot be removed, it stays in the target folder, where it does no harm.
            let _ = fs::remove_dir_all(&self.root);
        }
    }
}

/// One process of a node. Dropping it kills the process.
pub struct Node {
    child: Child,
    pub client: SocketAddr,
    pub admin: SocketAddr,
    log: PathBuf,
}

impl Node {
    pub fn wait_ready(&mut self) {
        let (admin, client) = (self.admin, self.client);
        wait_for("the node to be ready", || {
            if let Some(status) = self.child.try_wait().unwrap() {
                panic!("the node ended with {status} instead of getting ready:\n{}", self.log_text());
            }
            matches!(http_get(admin, "/readyz"), Ok((200, _))).then_some(())
        });
        TcpStream::connect(client).unwrap_or_else(|e| panic!("ready, but {client} refuses: {e}"));
    }

    /// Kills the process as kill -9 does, and waits until it is gone.
    pub fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Asks the process to end and waits for it.
    pub fn stop(mut self) -> ExitStatus {
        self.terminate();
        self.wait_exit()
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        self.signal(rustix::process::Signal::TERM);
    }

    pub fn signal(&self, signal: rustix::process::Signal) {
        let pid = rustix::process::Pid::from_child(&self.child);
        rustix::process::kill_process(pid, signal).unwrap();
        if signal == rustix::process::Signal::STOP {
            // The other threads go on until one has taken the signal.
            let runs = |thread: fs::DirEntry| {
                fs::read_to_string(thread.path().join("status"))
                    .is_ok_and(|status| !status.contains("State:\tT"))
            };
            let threads = format!("/proc/{}/task", self.pid());
            wait_for("all threads to stop", || {
                (!fs::read_dir(&threads).ok()?.flatten().any(runs)).then_some(())
            });
        }
    }

    pub fn wait_exit(&mut self) -> ExitStatus {
        wait_for("the node to end", || self.child.try_wait().unwrap())
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    pub fn is_running(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    pub fn log_text(&self) -> String {
        fs::read(&self.log).map(|log| String::from_utf8_lossy(&log).into_owned()).unwrap_or_default()
    }

    /// Returns the resident memory, in bytes.
    pub fn memory(&self) -> u64 {
        self.status_bytes("VmRSS:")
    }

    /// Returns the largest resident memory so far, in bytes.
    pub fn memory_peak(&self) -> u64 {
        self.status_bytes("VmHWM:")
    }

    /// Returns the part of the resident memory that is the program's file in the page cache, in bytes.
    pub fn memory_of_files(&self) -> u64 {
        self.status_bytes("RssFile:")
    }

    fn status_bytes(&self, name: &str) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("a live process has it");
        let kib: u64 = line.trim().trim_end_matches("kB").trim().parse().unwrap();
        kib * 1024
    }

    /// Returns the processor time used so far, in clock ticks (100 a second on Linux).
    pub fn cpu_ticks(&self) -> u64 {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.child.id())).unwrap();
        let after_name = stat.rsplit_once(')').expect("stat names the process in brackets").1;
        let field = |n: usize| after_name.split_whitespace().nth(n).unwrap().parse::<u64>().unwrap();
        field(11) + field(12)
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            let log = self.log_text();
            let tail: Vec<&str> = log.lines().rev().take(60).collect();
            eprintln!("--- the node's last lines");
            tail.iter().rev().for_each(|line| eprintln!("{line}"));
            eprintln!("---");
        }
    }
}

/// Sends a GET request for `path`. Returns the status and the body of the answer.
pub fn http_get(addr: SocketAddr, path: &str) -> std::io::Result<(u16, String)> {
    let mut stream = TcpStream::connect(addr)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {addr}\r\nConnection: close\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    let status = answer.split(' ').nth(1).and_then(|code| code.parse().ok());
    let status = status.ok_or_else(|| std::io::Error::other(format!("not an HTTP answer: {answer:?}")))?;
    Ok((status, answer.split_once("\r\n\r\n").map(|(_, body)| body.to_owned()).unwrap_or_default()))
}

/// Adds up the samples that begin with `name`.
pub fn sum(metrics: &str, name: &str) -> u64 {
    let samples = metrics.lines().filter_map(|line| line.strip_prefix("highwater_")?.strip_prefix(name));
    samples.map(|rest| rest.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap()).sum()
}

/// Adds up a metric over several nodes.
pub fn total(homes: &[Home], name: &str) -> u64 {
    homes.iter().map(|home| sum(&http_get(home.admin, "/metrics").unwrap().1, name)).sum()
}

/// Raises this process's limit on open files to the maximum that the system allows. Nodes that are
/// started later inherit the limit.
pub fn raise_open_files() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, maximum: limit.maximum }).unwrap();
}

pub fn adopted_files(home: &Home) -> Vec<PathBuf> {
    let list = |folder: PathBuf| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    let is_adopted = |name: &str| name.contains("-j") && name.ends_with(".log");
    list(home.data.join("partitions"))
        .filter(|path| path.is_dir())
        .flat_map(list)
        .filter(|path| is_adopted(&path.file_name().unwrap().to_string_lossy()))
        .collect()
}

/// Returns the path of the example's binary. Builds the binary if it is missing.
pub fn example(name: &str) -> PathBuf {
    let folder = PathBuf::from(env!("CARGO_BIN_EXE_highwater")).with_file_name("examples");
    let binary = folder.join(name);
    if !binary.exists() {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args(["build", "--package", "highwater", "--example", name]);
        cargo.args(folder.parent().filter(|parent| parent.ends_with("release")).map(|_| "--release"));
        assert!(cargo.status().unwrap().success());
    }
    binary
}
