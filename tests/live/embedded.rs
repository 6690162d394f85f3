//! Tests two example programs that embed the engine:
//!
//! - `hello`, the first program in the README
//! - `broker`, a message service that runs as three processes, each of which embeds one node

use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use crate::node::{Home, free_ports, wait_for, without_own_settings};

/// Returns the path of the example's binary. Builds the binary if it is missing.
fn example(name: &str) -> PathBuf {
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

/// Kills the process when the test ends.
struct Broker(Child);

impl Drop for Broker {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

#[test]
fn a_broker_with_an_engine_inside_loses_nothing_when_one_of_three_dies() {
    const RECORDS: &str = "30000";
    let (binary, home, port) = (example("broker"), Home::new("broker"), free_ports(6).to_string());
    let run = |command: &str, argument: &str| {
        let mut run = Command::new(&binary);
        without_own_settings(&mut run);
        run.args([command, argument, &port]).env("BROKER_DATA", &home.data).stdin(Stdio::null());
        run
    };
    let serve = |id: &str| Broker(run("serve", id).spawn().unwrap());
    let mut nodes = vec![serve("1"), serve("2"), serve("3")];
    assert!(run("publish", "100").status().unwrap().success());

    // Clients use the first node that answers, so this one leads partitions and serves them.
    let mut publish = run("publish", RECORDS).spawn().unwrap();
    drop(nodes.remove(0));
    assert!(wait_for("all records to be acknowledged", || publish.try_wait().unwrap()).success());
    let mut follow = run("follow", RECORDS).spawn().unwrap();
    assert!(wait_for("all records to be read", || follow.try_wait().unwrap()).success());

    // It comes back with its data, and reads what came while it was away.
    nodes.push(serve("1"));
    drop(nodes.remove(0));
    let mut follow = run("follow", RECORDS).spawn().unwrap();
    assert!(wait_for("all records to be read", || follow.try_wait().unwrap()).success());
}

#[test]
fn the_program_of_the_readme_runs_twice() {
    let (_, program) = include_str!("../../examples/hello.rs").split_once("\n\n").unwrap();
    assert!(include_str!("../../README.md").contains(program), "README.md shows examples/hello.rs");
    let home = Home::new("hello");
    for run in 0..2 {
        let output = Command::new(example("hello")).current_dir(&home.root).output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && said.contains(&format!("offset {run}\nSome(")), "{output:?}");
    }
}
