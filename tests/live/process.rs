//! Tests how a node works with shells, scripts, supervisors and containers. Covers signals, environment variables,
//! output and immediate restarts.

use std::fs;
use std::process::{Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

use crate::cluster::highwater;
use crate::harness::turns::Turn;
use crate::node::{Home, free_ports, http_get, wait_for, without_own_settings};
use crate::wire::{Conn, NONE};

/// Parses the output of a node. Panics unless each line is a JSON object with a timestamp, a level and a message.
fn json_lines(text: &str) -> Vec<Value> {
    let object = |line: &str| -> Value {
        serde_json::from_str(line).unwrap_or_else(|e| panic!("{e}: {line:?} of\n{text}"))
    };
    let lines: Vec<Value> = text.lines().map(object).collect();
    for line in &lines {
        assert!(
            line["timestamp"].is_string() && line["level"].is_string() && line["message"].is_string(),
            "{line}"
        );
    }
    lines
}

#[test]
fn a_node_starts_right_after_the_last_one_was_killed_or_told_to_stop() {
    let home = Home::new("at-once").small_journal();
    let mut node = home.start();
    let mut conn = Conn::open(home.client).unwrap();
    conn.create_topic("t", 1, &[]);
    let value = vec![7; 1 << 20];
    for signal in [Signal::KILL, Signal::TERM, Signal::KILL] {
        let batch = crate::records::batch(0, crate::records::Producer::NOBODY, &[(None, Some(&value))]);
        assert_eq!(Conn::open(home.client).unwrap().produce("t", 0, &batch).unwrap().0, NONE);
        node.signal(signal);
        // Like a script, the test starts the next node without waiting for the end of this one.
        let mut next = home.spawn();
        node.wait_exit();
        next.wait_ready();
        node = next;
    }
}

#[test]
fn a_service_of_the_same_name_does_not_keep_a_node_from_starting() {
    let home = Home::new("service").small_journal();
    let mut command = home.command();
    for (name, value) in [
        ("HIGHWATER_SERVICE_HOST", "10.96.0.7"),
        ("HIGHWATER_PORT", "tcp://10.96.0.7:9092"),
        ("HIGHWATER_PORT_9092_TCP_ADDR", "10.96.0.7"),
    ] {
        command.env(name, value);
    }
    let mut node = home.spawn_as(command);
    node.wait_ready();
    node.terminate();
    assert!(node.wait_exit().success());
    assert_eq!(node.log_text().matches("describe a Kubernetes Service").count(), 1, "{}", node.log_text());
}

#[test]
fn all_that_a_node_prints_is_json_when_it_should_be() {
    let home = Home::new("json").small_journal().set("log.format", "json");
    let mut node = home.start();
    wait_for("the greeting", || {
        let lines = json_lines(&node.log_text());
        lines.iter().find(|line| line["clients"] == home.client.to_string()).cloned()
    });
    node.terminate();
    assert!(node.wait_exit().success());
    json_lines(&node.log_text());

    // The last line is JSON too when a node ends with an error, of the system or of the configuration.
    let held = std::net::TcpListener::bind(home.admin).unwrap();
    let (status, said) = home.start_refused();
    drop(held);
    let last = json_lines(&said).pop().unwrap();
    assert_eq!(
        (last["level"].as_str(), last["exit_status"].as_i64()),
        (Some("ERROR"), Some(3)),
        "{status}: {last}"
    );
    assert!(last["message"].as_str().unwrap().contains(&home.admin.to_string()), "{last}");
    let wrong = Home::new("json-wrong").set("log.format", "json").set("storage.journl", "1");
    let last = json_lines(&wrong.start_refused().1).pop().unwrap();
    assert_eq!(last["exit_status"], 1, "{last}");
}

#[test]
fn a_development_cluster_goes_on_when_one_of_its_nodes_is_killed_and_starts_it_again() {
    let _turn = Turn::alone_with_defaults();
    let folder = std::path::Path::new(env!("CARGO_TARGET_TMPDIR"))
        .join(format!("live-dev-kill-{}", std::process::id()));
    let first = free_ports(23);
    let log = folder.join("log");
    fs::create_dir_all(&folder).unwrap();
    let file = fs::File::create(&log).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_highwater"));
    command.args(["dev", "cluster", "--port", &first.to_string(), "--data-dir"]).arg(folder.join("data"));
    command.stdin(Stdio::null()).stdout(file.try_clone().unwrap()).stderr(file);
    without_own_settings(&mut command);
    let mut child = command.spawn().unwrap();
    let said = || fs::read_to_string(&log).unwrap_or_default();
    let at = |node: u16, port: u16| std::net::SocketAddr::from(([127, 0, 0, 1], first + node * 10 + port));
    let is_ready = |node: u16| matches!(http_get(at(node, 2), "/readyz"), Ok((200, _)));
    wait_for("three ready nodes", || {
        assert!(child.try_wait().unwrap().is_none(), "{}", said());
        (0..3).all(is_ready).then_some(())
    });
    let bootstrap = at(0, 0).to_string();
    // A ready node may still be registering itself. Until all nodes are registered, a topic cannot have three replicas.
    wait_for("a topic", || highwater(&["topic", "create", "t", "--bootstrap", &bootstrap]).0.then_some(()));
    let topic = highwater(&["topic", "describe", "t", "--json", "--bootstrap", &bootstrap]).1;
    let topic: Value = serde_json::from_str(&topic).unwrap();
    assert_eq!(topic[0]["partitions"][0]["replicas"].as_array().map(Vec::len), Some(3), "{topic}");

    let processes = |node: u16| -> Vec<i32> {
        let prefix = format!("node {node}: ");
        let of = |line: &str| line.strip_prefix(&prefix)?.rsplit_once(", process ")?.1.parse().ok();
        said().lines().filter_map(of).collect()
    };
    let killed = processes(3)[0];
    kill_process(Pid::from_raw(killed).unwrap(), Signal::KILL).unwrap();
    let mut conn = Conn::open(at(0, 0)).unwrap();
    let again = wait_for("node 3 to be started again", || {
        assert!(conn.list_offset("t", 0, crate::wire::LATEST).is_ok(), "the others go on:\n{}", said());
        processes(3).get(1).copied()
    });
    assert_ne!(again, killed);
    assert_eq!((processes(1).len(), processes(2).len()), (1, 1), "{}", said());
    wait_for("node 3 to be ready again", || is_ready(2).then_some(()));

    kill_process(Pid::from_child(&child), Signal::INT).unwrap();
    let status = wait_for("the end", || child.try_wait().unwrap());
    assert!(status.success(), "{status}: {}", said());
    assert!((0..3).all(|node| !is_ready(node)), "no node is left");
    fs::remove_dir_all(&folder).unwrap();
}
