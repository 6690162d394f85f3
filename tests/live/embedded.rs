//! Tests the example programs that embed the engine:
//!
//! - `exchange`, an order book as a service with a protocol of its own
//! - `hello`, the first program in the README
//! - `broker`, a message service that runs as three processes, each of which embeds one node
//! - `gateway` as processes; `gateway.rs` runs it in the test's own

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};

use crate::node::{Home, PATIENCE, example, free_ports, wait_for, without_own_settings};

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
    home.turn.admit_cluster();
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
    // A node that has just started waits for a missing voter, so the next one goes only once it has joined.
    wait_for("node 1 to serve", || TcpStream::connect(format!("127.0.0.1:{port}")).ok());
    drop(nodes.remove(0));
    let mut follow = run("follow", RECORDS).spawn().unwrap();
    assert!(wait_for("all records to be read", || follow.try_wait().unwrap()).success());
}

#[test]
fn a_gateway_answers_a_line_and_stops_cleanly_on_sigterm() {
    let (binary, home, port) = (example("gateway"), Home::new("gateway"), free_ports(9));
    home.turn.admit_cluster();
    let mut gateways = [1, 2, 3].map(|id: u16| {
        let arguments = [id.to_string(), port.to_string()];
        Broker(Command::new(&binary).args(arguments).current_dir(&home.root).spawn().unwrap())
    });
    let mut client = wait_for("gateway 1 to serve", || TcpStream::connect(("127.0.0.1", port)).ok());
    client.set_read_timeout(Some(PATIENCE)).unwrap();
    client.write_all(b"ada hello\n").unwrap();
    let mut answers = BufReader::new(client).lines();
    assert_eq!(answers.next().unwrap().unwrap(), "1 at 5 0");

    kill_process(Pid::from_child(&gateways[0].0), Signal::TERM).unwrap();
    assert!(answers.next().is_none(), "the gateway closes the connection");
    assert!(wait_for("gateway 1 to end", || gateways[0].0.try_wait().unwrap()).success());
}

#[test]
fn the_program_of_the_readme_runs_twice() {
    let (_, program) = include_str!("../../examples/hello.rs").split_once("\n\n").unwrap();
    assert!(include_str!("../../README.md").contains(program), "README.md shows examples/hello.rs");
    assert!(include_str!("../../docs/embed.md").contains(program), "the tutorial shows examples/hello.rs");
    let home = Home::new("hello");
    for run in 0..2 {
        let output = Command::new(example("hello")).current_dir(&home.root).output().unwrap();
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && said.contains(&format!("offset {run}\nSome(")), "{output:?}");
    }
}

#[test]
fn the_exchange_pushes_and_emits_its_fills() {
    let (binary, home, orders) =
        (example("exchange"), Home::new("exchange"), format!("127.0.0.1:{}", free_ports(1)));
    let file = home.root.join("exchange.yaml");
    let keys = format!(
        "storage: {{data_dir: {:?}}}\ncluster: {{client_addr: \"{}\"}}\nadmin: {{addr: none}}",
        home.data, home.client
    );
    std::fs::write(&file, format!("profile: dev\n{keys}")).unwrap();
    let mut node = Broker(
        Command::new(&binary).args(["serve", &orders]).arg(&file).stdout(Stdio::piped()).spawn().unwrap(),
    );
    assert!(BufReader::new(node.0.stdout.take().unwrap()).lines().next().is_some());
    let trade = |order: &str| {
        let output = Command::new(&binary).args(["trade", &orders]).args(order.split(' ')).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(!trade("1 S ACME 102 10").contains("filled") && !trade("3 S ACME 101 1").contains("filled"));
    let fills = ["ACME 1 at 101 buyer 2 seller 3", "ACME 3 at 102 buyer 2 seller 1"];
    let pushed = trade("2 B ACME 105 4");
    assert_eq!(Vec::from_iter(pushed.lines().filter_map(|line| line.strip_prefix("filled: "))), fills);
    let remote = highwater::Remote::connect(&home.client.to_string()).unwrap();
    let emitted =
        remote.consumer("fills").from(highwater::Start::Earliest).open().unwrap().next().wait().unwrap();
    assert!(emitted.iter().map(|record| record.value().unwrap()).eq(fills.map(str::as_bytes)));
}
