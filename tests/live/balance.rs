//! Tests clusters that grow, shrink and lose racks, and the balancer between their nodes.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write as _;
use std::process::{Command, Stdio};

use serde_json::{Value, json};

use crate::cluster::{Fleet, highwater, voters, wait_for_leader};
use crate::node::{Home, Node, http_get, wait_for};
use crate::wire::Conn;

/// Prepares a small node for each letter of `racks`, where `-` means none.
fn fleet(name: &str, seeds: usize, racks: &str, settings: &[(&str, &str)]) -> Vec<Home> {
    let mut fleet = Fleet::new(name, seeds);
    (seeds + 1..=racks.len()).for_each(|id| _ = fleet.add(id));
    let prepare = |(mut home, rack): (Home, char)| {
        home.change("cores.shard_count", "1");
        home.change("cluster.balance", "auto");
        let home = if rack == '-' { home } else { home.set("cluster.rack", &rack.to_string()) };
        let home = home.set("cluster.balancer.disk_percent_max", "100");
        settings.iter().fold(home, |home, (key, value)| home.set(key, value))
    };
    fleet.homes.into_iter().zip(racks.chars()).map(prepare).collect()
}

fn start(homes: &[Home]) -> Vec<Node> {
    let nodes = homes.iter().map(Home::spawn).collect();
    wait_for_leader(&Vec::from_iter(homes));
    nodes
}

fn attempt(home: &Home, line: &str) -> (bool, String) {
    let (flag, at) = if line.starts_with("topic") { ("-b", home.client) } else { ("--admin", home.admin) };
    highwater(&Vec::from_iter(format!("{line} {flag} {at} --timeout 120").split(' ')))
}

#[track_caller]
fn run(home: &Home, line: &str) -> String {
    let (ok, said) = attempt(home, line);
    assert!(ok, "{line}: {said}");
    said
}

fn wait_until_says(home: &Home, line: &str, words: &str) {
    wait_for(words, || attempt(home, line).1.contains(words).then_some(()));
}

fn produce(home: &Home, topic: &str, lines: &str) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_highwater"));
    command.args(["topic", "produce", topic, "--timeout", "120", "-b", &home.client.to_string()]);
    let mut producer = command.stdin(Stdio::piped()).spawn().unwrap();
    producer.stdin.take().unwrap().write_all(lines.as_bytes()).unwrap();
    assert!(producer.wait().unwrap().success());
}

fn get(home: &Home, path: &str) -> Value {
    serde_json::from_str(&http_get(home.admin, path).unwrap().1).unwrap()
}

/// Waits until nothing moves, and the nodes have these numbers of replicas.
fn wait_for_replicas(home: &Home, expected: &[u64]) {
    wait_for(&format!("{expected:?} replicas"), || {
        let layout = get(home, "/cluster/moving");
        let counts = layout["nodes"].as_object()?.values().filter_map(|node| node["replicas"].as_u64());
        (layout["partitions"] == json!([]) && counts.eq(expected.iter().copied())).then_some(())
    });
}

#[test]
fn voters_follow_the_racks_and_the_status_says_what_one_would_stop() {
    let homes = fleet("racks", 3, "aabc", &[]);
    let mut nodes = start(&homes[..3]);
    wait_until_says(&homes[2], "cluster status", "losing rack a would stop everything");
    wait_until_says(&homes[2], "top", "Without rack a, the voters have no majority");
    let _fourth = homes[3].start();
    let is_spread = |voters: BTreeSet<u64>| voters.len() == 3 && voters.is_superset(&[3, 4].into());
    wait_for("a voter in each rack", || homes.iter().map(voters).all(is_spread).then_some(()));
    run(&homes[3], "cluster wait");
    run(&homes[3], "topic create t -p 4 -r 3 --config min.insync.replicas=2");
    wait_until_says(&homes[3], "cluster status", "no single node or rack would stop anything");
    nodes.drain(..2).for_each(Node::kill);
    (0..4).for_each(|partition| produce(&homes[3], &format!("t:{partition}"), "after\n"));
}

#[test]
fn a_founder_switches_the_balancer_on_also_after_a_restart() {
    let wait_for_mode = |home: &Home, mode: &str| {
        let found = || serde_json::from_str::<Value>(&http_get(home.admin, "/cluster/balance").ok()?.1).ok();
        wait_for(mode, || (found()?["mode"] == mode).then_some(()));
    };
    let id = |home: &Home| get(home, "/cluster")["cluster_id"].as_str().unwrap().to_owned();
    let new = fleet("founder", 1, "-", &[]).remove(0);
    // The file is soon gone, but a link to its draft keeps the text.
    let written = new.root.join("written");
    fs::create_dir_all(&new.data).unwrap();
    fs::write(&written, "").unwrap();
    fs::hard_link(&written, new.data.join("founder.new")).unwrap();
    let _node = new.start();
    wait_for_mode(&new, "on");
    assert_eq!(fs::read_to_string(written).unwrap(), id(&new));
    wait_for("the file's removal", || (!new.data.join("founder").exists()).then_some(()));

    // With that file, a cluster that was founded without the balancer is like one whose founding was interrupted.
    let mut home = fleet("interrupted", 1, "-", &[]).remove(0);
    home.change("cluster.balance", "advise");
    let node = home.start();
    let (file, cluster) = (home.data.join("founder"), id(&home));
    assert!(node.stop().success() && !file.exists());
    home.change("cluster.balance", "auto");
    for (text, mode) in [(id(&new), "advise"), (cluster, "on")] {
        fs::write(&file, text).unwrap();
        let node = home.start();
        wait_for_mode(&home, mode);
        assert!(node.stop().success());
    }

    // A cluster that was founded at an older feature level counts as upgraded.
    let old = fleet("capped", 1, "-", &[("cluster.feature_level_max", "10")]).remove(0);
    let _node = old.start();
    wait_for("the file's removal", || (!old.data.join("founder").exists()).then_some(()));
}

#[test]
fn topics_are_created_and_grow_while_a_node_is_down() {
    let homes = fleet("away", 3, "---", &[]);
    let (mut nodes, first) = (start(&homes), &homes[0]);
    assert!(nodes.remove(2).stop().success());
    wait_until_says(first, "cluster status", "losing node 1 would stop everything");
    run(first, "topic create t -p 3 -r 3 --config min.insync.replicas=2");
    run(first, "topic add-partitions t --total 6");
    (0..6).for_each(|partition| produce(first, &format!("t:{partition}"), "meanwhile\n"));
    let (ok, said) = attempt(first, "cluster remove 2");
    assert!(!ok && said.contains("no majority") && said.contains("too few nodes"), "{said}");
    let _third = homes[2].start();
    run(first, "cluster wait");
    wait_for_replicas(first, &[6, 6, 6]);
}

#[test]
fn three_nodes_become_one_and_three_again_with_the_same_ids() {
    let homes = fleet("sizes", 3, "---", &[]);
    let (mut nodes, last) = (start(&homes), &homes[2]);
    run(last, "topic create t -p 3 -r 3");
    run(last, "topic create __consumer_offsets -p 2 -r 3");
    produce(last, "t", "kept\n");
    let (ok, said) = attempt(last, "cluster remove 1");
    assert!(!ok && said.contains("of t cannot move") && said.contains("--fewer-replicas"), "{said}");
    // The second command asks the very node that it removes.
    for (id, asked) in [(1, last), (2, &homes[1])] {
        wait_for("the removal", || {
            attempt(asked, &format!("cluster remove {id} --fewer-replicas")).0.then_some(())
        });
        nodes[id - 1].wait_exit();
        fs::remove_dir_all(&homes[id - 1].data).unwrap();
    }
    wait_until_says(last, "cluster wait", "1 node up");
    run(last, "topic create alone -p 1 -r 1");
    run(last, "topic delete alone");
    let _again = start(&homes[..2]);
    wait_for("three voters", || (voters(last).len() == 3).then_some(()));
    wait_for("three replicas", || attempt(last, "partition move t --replicas 3").0.then_some(()));
    wait_for_replicas(last, &[5, 5, 5]);
    assert!(!run(last, "partition list").contains("pinned"));
    assert!(run(&homes[0], "topic consume t").contains("kept"));
}

#[test]
fn a_new_node_is_filled_and_a_dead_one_replaced_without_a_command() {
    let settings = [("cluster.balancer.interval_ms", "250"), ("cluster.balancer.dead_after_ms", "3s")];
    let homes = fleet("balance", 3, "----", &settings);
    let (mut nodes, first) = (start(&homes[..3]), &homes[0]);
    Conn::open(first.client).unwrap().create_on("placed", &[[1, 2, 3]], &[]);
    run(first, "topic create t -p 3 -r 3");
    produce(first, "t", "kept\n");
    run(first, "cluster balance pause");
    nodes.push(homes[3].start());
    wait_until_says(first, "cluster balance", "is paused; partitions: 0 moving, 3 planned, 1 pinned");
    run(first, "cluster balance resume");
    wait_for_replicas(first, &[3, 3, 3, 3]);
    let is_logged = |node: &Node| node.log_text().contains("node 4 has less than its share of replicas");
    wait_for("the reason in the log", || nodes.iter().any(is_logged).then_some(()));
    nodes.remove(1).kill();
    wait_for_replicas(first, &[4, 0, 4, 4]);
    assert!(run(first, "topic consume t").contains("kept"));
}

#[test]
fn a_move_of_the_balancer_is_throttled_and_a_pause_cancels_it() {
    let settings = [
        ("cluster.balancer.interval_ms", "250"),
        ("cluster.balancer.bytes_per_second", "64KiB"),
        ("cluster.balancer.moves_max", "64"),
    ];
    let homes = fleet("throttled", 1, "--", &settings);
    let (_node, first) = (homes[0].start(), &homes[0]);
    run(first, "topic create t -p 2 -r 1");
    // At 1 KiB a second, a copy takes many minutes.
    for partition in ["t:0", "t:1"].repeat(3) {
        produce(first, partition, &"x".repeat(300_000));
    }
    let _second = homes[1].start();
    wait_for("a move that has copied a part", || {
        let moving = &get(first, "/api/moves")["moves"][0];
        (moving["progress"].as_f64()? > 0.0 && moving["reason"].as_str()?.contains("its share")).then_some(())
    });
    run(first, "cluster wait");
    run(first, "cluster balance pause");
    wait_for_replicas(first, &[2, 0]);
    run(first, "config set cluster.balancer.bytes_per_second=none");
    run(first, "cluster balance resume");
    wait_for_replicas(first, &[1, 1]);
    // The only voter can leave too.
    run(&homes[1], "cluster remove 1");
    assert!(run(&homes[1], "topic consume t").len() > 1_800_000);
}

#[test]
fn what_a_mounted_disk_brings_along_is_not_taken_for_logs() {
    let home = Home::new("mounted").small_journal();
    let mount = || fs::create_dir_all(home.data.join("partitions/lost+found")).unwrap();
    mount();
    fs::create_dir(home.data.join("partitions/.snapshot")).unwrap();
    let node = home.start();
    run(&home, "topic create t");
    produce(&home, "t", "kept\n");
    assert!(node.stop().success());
    let [data, backup] = [&home.data, &home.root.join("backup")].map(|path| path.display().to_string());
    assert!(highwater(&["backup", "node", &backup, "--data-dir", &data]).0);
    fs::remove_dir_all(&home.data).unwrap();
    mount();
    let (ok, said) = highwater(&["restore", "node", &backup, "--data-dir", &data]);
    assert!(ok, "{said}");
    let _node = home.start();
    assert!(run(&home, "topic consume t").contains("kept"));
}
