//! Tests node startup. A node that cannot start must exit at once, with a message that says what to do. The tests also
//! check what a node answers to clients that connect before it is ready.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use kafka_protocol::messages::MetadataRequest;

use crate::cluster::{Fleet, SHORT_WAIT_MS, highwater, wait_for_leader};
use crate::node::{Home, free_port, http_get, wait_for};
use crate::wire::Conn;

/// Exit status of a node that refuses to start. Problems with the host have a different status; see `highwater --help`.
const REFUSED: i32 = 1;
const ENVIRONMENT: i32 = 3;

/// Starts a node that must refuse to run. Checks its exit status, and that its output contains each of `words`.
fn refused(home: &Home, code: i32, words: &[&str]) {
    let (status, said) = home.start_refused();
    assert_eq!(status.code(), Some(code), "{status}; it said:\n{said}");
    assert!(!said.contains("panicked"), "a refusal is not a panic:\n{said}");
    for word in words {
        assert!(said.contains(word), "{word:?} is missing from:\n{said}");
    }
}

#[test]
fn a_second_node_on_the_same_data_is_refused() {
    let home = Home::new("twice").small_journal();
    let mut first = home.start();
    let mut second = Home::new("twice-too").small_journal();
    second.data = home.data.clone();
    refused(&second, ENVIRONMENT, &[&home.data.display().to_string(), "waiting up to 10 s for that to end"]);
    assert!(first.is_running(), "the first one goes on");
    first.kill();
    // The lock on the data directory ends with the process, also after kill -9.
    second.start();
}

#[test]
fn a_port_in_use_is_named() {
    let home = Home::new("port").small_journal();
    let held = TcpListener::bind(home.client).unwrap();
    refused(&home, ENVIRONMENT, &[&home.client.to_string()]);
    drop(held);
    let held = TcpListener::bind(home.admin).unwrap();
    refused(&home, ENVIRONMENT, &[&home.admin.to_string()]);
    drop(held);
    home.start();
}

#[test]
fn two_nodes_never_share_a_port() {
    // The shards of a node listen on the same port. Another node must not be able to share it with them.
    let home = Home::new("share").small_journal();
    let _first = home.start();
    let mut second = Home::new("share-too").small_journal();
    second.client = home.client;
    refused(&second, ENVIRONMENT, &[&home.client.to_string()]);
}

#[test]
fn a_data_directory_that_is_a_file_is_named() {
    let home = Home::new("file");
    fs::write(&home.data, "not a folder").unwrap();
    refused(&home, ENVIRONMENT, &[&home.data.display().to_string()]);
}

#[test]
fn settings_that_do_not_exist_or_fit_are_refused() {
    refused(
        &Home::new("unknown").set("storage.journl_file_bytes", "8MiB"),
        REFUSED,
        &["journl_file_bytes", "journal_file_bytes"],
    );
    refused(
        &Home::new("value").set("storage.journal_file_bytes", "many"),
        REFUSED,
        &["journal_file_bytes", "many"],
    );
    refused(&Home::new("core").set("cores.shards", "[8000]"), ENVIRONMENT, &["8000", "does not exist"]);
    refused(&Home::new("shards").set("cores.shard_count", "1000"), ENVIRONMENT, &["1000 shards do not fit"]);
}

#[test]
fn a_config_file_with_a_mistake_names_the_line() {
    let home = Home::new("yaml");
    fs::create_dir_all(&home.root).unwrap();
    let file = home.root.join("node.yaml");
    fs::write(&file, "cluster:\n  node_id: 1\nstorage:\n  durabilty: fsync\n").unwrap();
    for check in [&["config", "check"][..], &["serve", "--config"]] {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_highwater"));
        let output = command.args(check).arg(&file).current_dir(&home.root).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr) + String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.code(), Some(REFUSED), "{check:?}: {said}");
        for word in ["node.yaml", "4", "durabilty", "durability"] {
            assert!(said.contains(word), "{check:?}: {word:?} is missing from:\n{said}");
        }
    }
}

#[test]
fn config_check_names_each_file_that_a_start_would_fail_on() {
    let home = Home::new("files");
    let at = |name: &str| home.root.join(name).display().to_string();
    fs::write(at("plain-file"), "").unwrap();
    let config = format!(
        "profile: dev
cluster: {{mode: cluster, node_id: 1, seeds: ['127.0.0.1:9093']}}
storage: {{data_dir: {}}}
security:
  cluster_secret_file: {}
  cluster_secret_next_file: {}
  first_user_file: {}
  superusers: [admin]
  tls: {{cert_file: {}, key_file: {}}}
kafka: {{listeners: {{SASL_SSL: {{addr: '127.0.0.1:9095'}}}}}}
",
        at("plain-file/data"),
        at("no-secret"),
        at("plain-file"),
        at("no-user"),
        at("no-cert.pem"),
        at("no-key.pem"),
    );
    fs::write(at("node.yaml"), config).unwrap();
    let (is_right, said) = highwater(&["config", "check", "--any-host", &at("node.yaml")]);
    assert!(is_right, "{said}");
    let (is_right, said) = highwater(&["config", "check", &at("node.yaml")]);
    assert!(!is_right, "{said}");
    for words in ["no-cert.pem", "no-secret", "cluster_secret_next_file", "no-user", "is not a folder"] {
        assert!(said.contains(words), "{words:?} is missing from:\n{said}");
    }
}

/// Connects as soon as the node listens, and sends a request before the node can answer it.
fn first_client(at: SocketAddr) -> Conn {
    let mut conn = wait_for("the node to listen", || Conn::open(at).ok());
    conn.send(4, &MetadataRequest::default()).unwrap();
    conn
}

#[test]
fn who_asks_before_the_node_is_ready_is_told_of_it() {
    let home = Home::new("early").small_journal().set("kafka.routing", "core");
    // This port is chosen after the node's other ports, so that none of those is among the ports of the cores.
    let core_port = free_port();
    let home = home.set("kafka.core_port_first", &core_port.to_string());
    let _node = home.spawn();
    let of_core = SocketAddr::new(home.client.ip(), core_port);
    for mut conn in [home.client, of_core].map(first_client) {
        let answer = conn.receive::<MetadataRequest>(4).unwrap();
        let brokers: Vec<i32> = answer.brokers.iter().map(|broker| broker.port).collect();
        assert_eq!(brokers, [i32::from(core_port)]);
        assert_eq!(answer.controller_id, answer.brokers[0].node_id);
    }
}

#[test]
fn a_node_that_waits_for_its_seeds_lets_clients_go_and_says_what_it_waits_for() {
    let fleet = Fleet::new("early-seed", 3);
    let _node = fleet.homes[0].spawn();
    assert!(first_client(fleet.homes[0].client).is_closed_unanswered(), "it goes on to another node");
    let missing = format!("127.0.0.1:{}", fleet.peers[2]);
    wait_for("the missing seeds to be named", || {
        let (status, words) = http_get(fleet.homes[0].admin, "/readyz").ok()?;
        assert_eq!(status, 503, "{words}");
        (words.starts_with("not ready: ") && words.contains(&missing)).then_some(())
    });
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        let target = to.join(entry.file_name());
        match entry.file_type().unwrap().is_dir() {
            true => copy(&entry.path(), &target),
            false => drop(fs::copy(entry.path(), target).unwrap()),
        }
    }
}

/// Checks that a node refuses to start after its data directory was rolled back to an older copy. The node is one of
/// three in a cluster.
///
/// If `anew` is true, the other two nodes are restarted first. They then no longer remember which log entries the
/// rolled-back node had acknowledged.
fn an_older_copy_is_refused(name: &str, anew: bool) {
    let fleet = Fleet::new(name, 3).with_election_wait(SHORT_WAIT_MS);
    let mut nodes = fleet.start();
    let homes: Vec<&Home> = fleet.homes.iter().collect();
    let led = usize::try_from(wait_for_leader(&homes)).unwrap() - 1;
    let (at, other) = ((led + 1) % 3, (led + 2) % 3);
    let (data, kept) = (&homes[at].data, homes[at].root.join("kept"));
    assert!(nodes[at].take().unwrap().stop().success());
    copy(data, &kept);
    nodes[at] = Some(homes[at].spawn());
    wait_for_leader(&homes);
    let bootstrap = homes[led].client.to_string();
    let (made, said) = highwater(&["topic", "create", "later", "--bootstrap", &bootstrap]);
    assert!(made, "{said}");
    assert!(nodes[at].take().unwrap().stop().success());
    fs::remove_dir_all(data).unwrap();
    fs::rename(&kept, data).unwrap();
    if anew {
        for node in [led, other] {
            nodes[node].take().unwrap().kill();
            nodes[node] = Some(homes[node].spawn());
        }
        wait_for_leader(&[homes[led], homes[other]]);
    }
    let node = (at + 1).to_string();
    refused(homes[at], REFUSED, &["older copy", &format!("highwater cluster replace {node}")]);
    // A second attempt, as a supervisor would make it, is refused too.
    refused(homes[at], REFUSED, &["older copy", "it keeps its partition logs"]);
    let rest = [homes[led], homes[other]];
    wait_for_leader(&rest);
    for node in [led, other] {
        assert!(nodes[node].as_mut().unwrap().is_running(), "the others go on");
    }
    let admin = homes[led].admin.to_string();
    let (replaced, said) = highwater(&["cluster", "replace", &node, "--admin", &admin, "--timeout", "100"]);
    assert!(replaced, "{said}");
    homes[at].start();
}

#[test]
fn a_node_with_an_older_copy_of_its_data_is_refused() {
    an_older_copy_is_refused("older", false);
}

#[test]
fn an_older_copy_is_refused_by_who_does_not_remember_the_node() {
    an_older_copy_is_refused("older-anew", true);
}
