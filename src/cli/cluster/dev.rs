//! `highwater dev cluster`: runs several nodes as child processes on this machine.
//!
//! The command runs on the main thread. A node that is killed or stopped restarts after a delay, so that
//! the user can watch the failover. If a node exits with an error, all other nodes are stopped, so that the
//! user notices the failure.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus as ProcessStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, AsyncRead, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::DevClusterArgs;
use crate::output::environment;
use highwater_base::error::{ExitStatus, Failure};
use highwater_config::memory_limit;
use highwater_node::signals::StopSignals;

/// Delay before a killed or stopped node is restarted, so that the user can watch the cluster run without it.
const START_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// The port offset between consecutive nodes.
const PORT_STEP: u16 = 10;
/// Time limit for a node to flush and stop. After that, it is killed.
const STOP_TIME_MAX: Duration = Duration::from_secs(30);
const SECRET_BYTES: usize = 32;
/// A line of a node's output is split once it reaches this many bytes.
const LINE_BYTES_MAX: usize = 64 * 1024;

/// The ports of a node, all on the loopback address.
struct DevPorts {
    clients: u16,
    peers: u16,
    admin: u16,
}

impl DevClusterArgs {
    /// Runs the nodes until this process receives a signal to stop.
    ///
    /// # Errors
    /// When a node exits with an error, or does not stop cleanly.
    pub fn run(&self) -> Result<(), Failure> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(|e| environment(format!("cannot start the async runtime: {e}")))?;
        runtime.block_on(self.supervise())
    }

    fn ports(&self, node: u16) -> DevPorts {
        let clients = self.port + PORT_STEP * (node - 1);
        DevPorts { clients, peers: clients + 1, admin: clients + 2 }
    }

    /// Returns the arguments of one node. The user's settings come last, so that they take precedence.
    fn arguments(&self, node: u16, secret: &Path) -> Vec<String> {
        let local = |port: u16| format!("127.0.0.1:{port}");
        let DevPorts { clients, peers, admin } = self.ports(node);
        let seeds: Vec<String> = (1..=self.nodes).map(|other| local(self.ports(other).peers)).collect();
        let mut arguments: Vec<String> = [
            "serve",
            "--profile",
            "dev",
            "--data-dir",
            &self.data_dir.join(format!("node-{node}")).display().to_string(),
            "--listen",
            &local(clients),
            "--admin",
            &local(admin),
        ]
        .map(str::to_owned)
        .into();
        let replicas = self.nodes.min(3);
        // The nodes share the memory of this machine or container.
        let memory =
            memory_limit().map_or("auto".to_owned(), |all| (all / u64::from(self.nodes)).to_string());
        let settings = [
            ("memory_bytes", memory),
            ("cluster.topic_defaults.replication_factor", replicas.to_string()),
            ("cluster.topic_defaults.min_insync_replicas", (replicas / 2 + 1).min(2).to_string()),
            ("cluster.mode", "cluster".to_owned()),
            ("cluster.node_id", node.to_string()),
            ("cluster.cluster_addr", local(peers)),
            ("cluster.seeds", format!("[{}]", seeds.join(","))),
            ("security.cluster_secret_file", secret.display().to_string()),
        ];
        let set = self.set.iter().map(|(key, value)| (key.as_str(), value.clone()));
        for (key, value) in settings.into_iter().chain(set) {
            arguments.extend(["--set".to_owned(), format!("{key}={value}")]);
        }
        arguments
    }

    async fn supervise(&self) -> Result<(), Failure> {
        let mut signals =
            StopSignals::take().map_err(|e| environment(format!("cannot install signal handlers: {e}")))?;
        let secret = secret_file(&self.data_dir)?;
        let program = std::env::current_exe()
            .map_err(|e| environment(format!("cannot find the path of this program: {e}")))?;
        let (stop, stopping) = watch::channel(false);
        let mut nodes = JoinSet::new();
        let mut failure = None;
        for number in 1..=self.nodes {
            let DevPorts { clients, peers, admin } = self.ports(number);
            let node = DevNode {
                number,
                program: program.clone(),
                arguments: self.arguments(number, &secret),
                listens: format!(
                    "Kafka clients 127.0.0.1:{clients}, other nodes 127.0.0.1:{peers}, admin http://127.0.0.1:{admin}"
                ),
            };
            match node.start() {
                Ok(child) => _ = nodes.spawn(node.keep(child, stopping.clone())),
                Err(e) => {
                    failure = Some(e);
                    break;
                }
            }
        }
        if failure.is_none() {
            say(&self.greeting());
            tokio::select! {
                _ = signals.recv() => {}
                ended = nodes.join_next() => failure = ended.and_then(Result::ok).and_then(Result::err),
            }
        }
        stop.send_replace(true);
        while let Some(ended) = nodes.join_next().await {
            if let Ok(Err(later)) = ended {
                failure.get_or_insert(later);
            }
        }
        failure.map_or(Ok(()), Err)
    }

    fn greeting(&self) -> String {
        let bootstrap: Vec<String> =
            (1..=self.nodes).map(|node| format!("127.0.0.1:{}", self.ports(node).clients)).collect();
        format!(
            "try:  highwater cluster status --admin 127.0.0.1:{}  and  kcat -b {} -L\n\
             or `kill -9` one of the processes: the others go on, and it starts again after {} s\n",
            self.ports(1).admin,
            bootstrap.join(","),
            START_AGAIN_AFTER.as_secs()
        )
    }
}

/// The program and arguments that are used to start and restart one node.
struct DevNode {
    number: u16,
    program: PathBuf,
    arguments: Vec<String>,
    /// The addresses of the node, as text for the user.
    listens: String,
}

impl DevNode {
    fn start(&self) -> Result<Child, Failure> {
        let child = start(&self.program, self.number, &self.arguments)
            .map_err(|e| environment(format!("node {} cannot be started: {e}", self.number)))?;
        say(&format!("node {}: {}, process {}\n", self.number, self.listens, child.id().unwrap_or(0)));
        Ok(child)
    }

    /// Supervises the node's process, and restarts it after a kill or a clean exit. Once `stopping` becomes true, shuts
    /// the node down for good.
    ///
    /// # Errors
    /// Fails if the node exits with an error, or does not shut down cleanly.
    async fn keep(self, mut child: Child, mut stopping: watch::Receiver<bool>) -> Result<(), Failure> {
        let number = self.number;
        loop {
            let status = tokio::select! {
                status = child.wait() => status,
                () = stop_requested(&mut stopping) => return stop(number, child).await,
            };
            if !status.as_ref().is_ok_and(|status| matches!(status.code(), None | Some(0))) {
                let words =
                    format!("node {number} failed ({}), so the others were stopped", describe_exit(&status));
                return Err(Failure::new(exit_status(&status), words));
            }
            say(&format!(
                "node {number} ended ({}); the others go on, and it starts again in {} s\n",
                describe_exit(&status),
                START_AGAIN_AFTER.as_secs()
            ));
            tokio::select! {
                () = tokio::time::sleep(START_AGAIN_AFTER) => {}
                () = stop_requested(&mut stopping) => return Ok(()),
            }
            child = self.start()?;
        }
    }
}

async fn stop_requested(stopping: &mut watch::Receiver<bool>) {
    // Waiting cannot fail, because the sender lives longer than the nodes.
    let _ = stopping.wait_for(|stopping| *stopping).await;
}

/// Stops a node with SIGTERM, and kills it if that takes too long.
async fn stop(number: u16, mut child: Child) -> Result<(), Failure> {
    // The process id of a child is not used again until the child
    // has been waited for, so no other process gets the signal.
    if let Some(pid) = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)) {
        let _ = kill_process(pid, Signal::TERM);
    }
    match tokio::time::timeout(STOP_TIME_MAX, child.wait()).await {
        Ok(status) if status.as_ref().is_ok_and(ProcessStatus::success) => Ok(()),
        Ok(status) => {
            let words = format!("node {number} did not stop cleanly ({})", describe_exit(&status));
            Err(Failure::new(exit_status(&status), words))
        }
        Err(_) => {
            // Dropping the child kills it.
            let words =
                format!("node {number} did not stop within {} s and was killed", STOP_TIME_MAX.as_secs());
            Err(Failure::new(ExitStatus::Storage, words))
        }
    }
}

fn say(text: &str) {
    // An error is ignored, because the nodes continue when standard output is closed.
    let _ = std::io::stdout().lock().write_all(text.as_bytes());
}

/// Returns the path of the file with the nodes' shared secret. The first run creates it, readable only by its owner.
fn secret_file(folder: &Path) -> Result<PathBuf, Failure> {
    fs::create_dir_all(folder)
        .map_err(|e| environment(format!("{} cannot be created: {e}", folder.display())))?;
    let path = folder.join("cluster-secret");
    let mut bytes = [0u8; SECRET_BYTES];
    let drawn = rustix::rand::getrandom(&mut bytes[..], rustix::rand::GetRandomFlags::empty());
    if drawn != Ok(SECRET_BYTES) {
        return Err(environment(
            "cannot create the cluster secret: the operating system gave no random bytes",
        ));
    }
    let text: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path);
    match file.and_then(|mut file| file.write_all(format!("{text}\n").as_bytes())) {
        Err(e) if e.kind() != std::io::ErrorKind::AlreadyExists => {
            Err(environment(format!("{} cannot be written: {e}", path.display())))
        }
        _ => Ok(path),
    }
}

fn start(program: &Path, node: u16, arguments: &[String]) -> std::io::Result<Child> {
    let mut child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        // Ctrl-C then signals only this process, which stops the nodes.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()?;
    if let Some(output) = child.stdout.take() {
        highwater_base::task::spawn(relay(node, output, false));
    }
    if let Some(output) = child.stderr.take() {
        highwater_base::task::spawn(relay(node, output, true));
    }
    Ok(child)
}

/// Prints every line of a node's output with the node's number in front.
async fn relay(node: u16, output: impl AsyncRead + Unpin, is_error: bool) {
    let mut output = BufReader::with_capacity(LINE_BYTES_MAX, output);
    let mut line = Vec::new();
    loop {
        let Ok(some) = output.fill_buf().await else { return };
        if some.is_empty() && line.is_empty() {
            return;
        }
        let end = some.iter().position(|byte| *byte == b'\n');
        let (taken, is_whole) = (end.map_or(some.len(), |end| end + 1), end.is_some() || some.is_empty());
        line.extend_from_slice(&some[..taken]);
        output.consume(taken);
        if is_whole || line.len() >= LINE_BYTES_MAX {
            let text = format!("{node} | {}\n", String::from_utf8_lossy(&line).trim_end());
            line.clear();
            // A failed write is ignored and reading goes on, because a full pipe would block the node.
            let _ = match is_error {
                true => std::io::stderr().lock().write_all(text.as_bytes()),
                false => std::io::stdout().lock().write_all(text.as_bytes()),
            };
        }
    }
}

fn describe_exit(status: &std::io::Result<ProcessStatus>) -> String {
    match status {
        Ok(status) => status.to_string(),
        Err(e) => e.to_string(),
    }
}

/// Maps a node's exit status to this command's exit status.
fn exit_status(status: &std::io::Result<ProcessStatus>) -> ExitStatus {
    let code = status.as_ref().ok().and_then(ProcessStatus::code);
    let known = ExitStatus::ALL.into_iter().find(|known| code == Some(i32::from(*known as u8)));
    known.filter(|known| *known != ExitStatus::Ok).unwrap_or(ExitStatus::Environment)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;
    use highwater_config::{Secret, Setting, Sources, load};

    fn args(nodes: u16, folder: &Path) -> DevClusterArgs {
        let set = vec![("log.level".to_owned(), "warn".to_owned())];
        DevClusterArgs { nodes, data_dir: folder.into(), port: 9092, set }
    }

    #[test]
    fn nodes_have_ports_of_their_own_and_the_same_seeds_and_secret() {
        let folder = std::env::temp_dir().join(format!("highwater-dev-{}", std::process::id()));
        let args = args(9, &folder);
        let secret = secret_file(&folder).unwrap();
        let made = Secret::read(&secret).unwrap();
        assert_eq!(
            secret_file(&folder).map(|path| Secret::read(&path).unwrap() == made),
            Ok(true),
            "made once"
        );
        assert_eq!(fs::metadata(&secret).unwrap().permissions().mode() & 0o777, 0o600);
        let mut ports = Vec::new();
        for node in 1..=9 {
            // These are the settings that the command line would read from the arguments.
            let arguments = args.arguments(node, &secret);
            let set = arguments.windows(2).filter(|pair| pair[0] == "--set").map(|pair| {
                let (path, value) = pair[1].split_once('=').unwrap();
                Setting { path: path.into(), value: value.into(), flag: String::new() }
            });
            let named =
                [("--listen", "cluster.client_addr"), ("--admin", "admin.addr"), ("--profile", "profile")];
            let named = named.iter().map(|(flag, path)| {
                let at = arguments.iter().position(|argument| argument == flag).unwrap();
                Setting { path: (*path).into(), value: arguments[at + 1].clone(), flag: String::new() }
            });
            let loaded = load(&Sources { flags: named.chain(set).collect(), ..Sources::default() });
            let config = loaded.unwrap_or_else(|problems| panic!("{problems}")).config;
            assert_eq!(config.security.secret().unwrap().as_ref(), Some(&made));
            assert_eq!((config.cluster.node_id.0, config.log.level.as_str()), (u32::from(node), "warn"));
            assert_eq!(config.cluster.seeds.len(), 9);
            let topics = &config.cluster.topic_defaults;
            assert_eq!((topics.replication_factor, topics.isr_min), (3, 2));
            assert!(config.cluster.seeds.contains(&config.cluster.cluster_advertised()));
            ports.extend([
                config.cluster.client_addr,
                config.cluster.cluster_addr,
                config.admin.addr.unwrap(),
            ]);
        }
        let all = ports.len();
        ports.sort_unstable();
        ports.dedup();
        assert_eq!(ports.len(), all);
        fs::remove_dir_all(&folder).unwrap();
    }

    #[test]
    fn a_node_that_ends_by_itself_is_a_failure_whatever_its_status() {
        let status = |raw| exit_status(&Ok(ProcessStatus::from_raw(raw)));
        assert_eq!(status(5 << 8), ExitStatus::Storage);
        assert_eq!(status(0), ExitStatus::Environment, "it should not have ended");
        assert_eq!(status(9), ExitStatus::Environment, "killed");
        assert_eq!(status(77 << 8), ExitStatus::Environment);
    }

    #[tokio::test]
    async fn a_child_that_fails_is_told_by_its_status() {
        let mut child =
            start(Path::new("/bin/sh"), 7, &["-c".into(), "echo out; echo err >&2; exit 5".into()]).unwrap();
        let status = child.wait().await;
        assert_eq!(
            (exit_status(&status), describe_exit(&status).as_str()),
            (ExitStatus::Storage, "exit status: 5")
        );
    }
}
