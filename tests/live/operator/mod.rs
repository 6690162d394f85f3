//! Tests the commands of docs/operate.md as an operator types them, against nodes with configuration files.

mod day;
mod one_node;
mod text;

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::node::{Home, Node, free_port, without_own_settings};

/// A test installation in one folder. The folder holds the binary, plus `nodeN.yaml`, `secretN` and `dataN` per node.
struct Installation {
    homes: Vec<Home>,
}

impl Installation {
    fn new(name: &str, nodes: usize) -> Self {
        let installation = Self { homes: (0..nodes).map(|_| Home::new(name)).collect() };
        let peers: Vec<_> = (0..nodes).map(|_| format!("127.0.0.1:{}", free_port())).collect();
        let (mode, seeds) = if nodes > 1 { ("cluster", &peers[..]) } else { ("standalone", &[][..]) };
        for ((id, Home { client, admin, .. }), peer) in (1..).zip(&installation.homes).zip(&peers) {
            let cores =
                if nodes > 1 { format!("cores: {{shard_count: {}}}\n", 4 - id % 2) } else { String::new() };
            // Replicas have to move also where the host's disk is rather full.
            let config = format!(
                "profile: dev\n{cores}\
                 cluster: {{mode: {mode}, node_id: {id}, client_addr: '{client}', cluster_addr: '{peer}', \
                 seeds: {seeds:?}, balance: advise, balancer: {{disk_percent_max: 100}}}}\n\
                 security: {{cluster_secret_file: secret{id}}}\n\
                 storage: {{data_dir: data{id}, journal_file_bytes: 5MiB}}\n\
                 admin: {{addr: '{admin}', access: open}}\n"
            );
            fs::write(installation.path(&format!("node{id}.yaml")), config).unwrap();
            fs::write(installation.path(&format!("secret{id}")), "the first secret of the day").unwrap();
        }
        symlink(env!("CARGO_BIN_EXE_highwater"), installation.path("highwater")).unwrap();
        installation
    }

    fn path(&self, name: &str) -> PathBuf {
        self.homes[0].root.join(name)
    }

    /// Returns a command that runs the shell script `line` in the test's directory. The script can call `hw`, which
    /// runs the `highwater` binary with a long timeout for slow machines.
    fn shell(&self, line: &str) -> Command {
        let mut shell = Command::new("sh");
        without_own_settings(&mut shell);
        let all = |of: fn(&Home) -> String| self.homes.iter().map(of).collect::<Vec<_>>().join(",");
        shell.env("HIGHWATER_BOOTSTRAP", all(|home| home.client.to_string()));
        shell.env("HIGHWATER_ADMIN", all(|home| home.admin.to_string()));
        shell.env("XDG_CONFIG_HOME", self.path("")).env("PROGRAM", env!("CARGO_BIN_EXE_highwater"));
        shell.args(["-ec", &format!("hw() {{ \"$PROGRAM\" \"$@\" --timeout 120; }}; {line}")]);
        shell.current_dir(self.path("")).stdin(Stdio::null());
        shell
    }

    fn start(&self, id: usize) -> Node {
        let home = &self.homes[id - 1];
        let timeouts = if self.homes.len() > 1 { home.timeout_flags() } else { String::new() };
        home.spawn_as(self.shell(&format!("exec ./highwater serve --config node{id}.yaml {timeouts}")))
    }

    /// Runs the shell command `line`, and asserts that it exits with `status`. Returns its standard output if `status`
    /// is 0, and its standard error otherwise.
    #[track_caller]
    fn ends(&self, line: &str, status: i32) -> String {
        let output = self.shell(line).output().unwrap();
        let [out, err] = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        print!("$ {line}\n{err}{out}");
        assert_eq!(output.status.code(), Some(status), "{line}");
        if status == 0 { out } else { err }
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        self.ends(line, 0)
    }

    #[track_caller]
    fn says(&self, line: &str, expected: &str) {
        assert!(self.run(line).contains(expected), "{line}: expected `{expected}`");
    }

    #[track_caller]
    fn refuses(&self, line: &str, expected: &str) {
        assert!(self.ends(line, 1).contains(expected), "{line}: expected `{expected}`");
    }

    #[track_caller]
    fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.run(&format!("{line} --json"))).unwrap()
    }
}
