//! Tests what an operator and an application see of damaged segments, and the commands that repair or give them up.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;

use crate::cluster::Fleet;
use crate::harness::commands::{DAMAGED, REFUSED, ends, run_with};
use crate::harness::small_disk::{run, small_disk};
use crate::node::{Home, Node, http_get, wait_for};
use crate::records::{Producer, batch};
use crate::wire::{Conn, NONE};

const VALUES: [&str; 3] = ["the-first-record", "the-second-record", "the-third-record"];

/// Creates the topic `t`, and writes each of [`VALUES`] as a batch of its own.
fn fill(home: &Home, replicas: usize) {
    ends(home, "cluster wait --timeout 120", 0, "in sync");
    let create = format!("topic create t --partitions 1 --replication-factor {replicas} --if-not-exists");
    wait_for("the topic", || (run_with(home, &create, "").0 == 0).then_some(()));
    for value in VALUES {
        assert_eq!(run_with(home, "topic produce t", value).0, 0);
    }
    ends(home, "cluster wait --timeout 120", 0, "in sync");
}

fn files_of_logs(home: &Home) -> impl Iterator<Item = PathBuf> {
    let entries = |folder: PathBuf| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    entries(home.data.join("partitions")).filter(|path| path.is_dir()).flat_map(entries)
}

/// Flips a bit of `value` in each file that holds it. A second call undoes that.
///
/// A segment that a repair has replaced stays beside the new one until the next checkpoint, and may go at any moment.
fn flip(home: &Home, value: &str) {
    let rest = &value.as_bytes()[1..];
    let flipped = files_of_logs(home).filter_map(|path| {
        let bytes = fs::read(&path).ok()?;
        let at = bytes.windows(rest.len()).position(|window| window == rest)? - 1;
        fs::File::options().write(true).open(path).ok()?.write_all_at(&[bytes[at] ^ 1], at as u64).ok()
    });
    assert!(flipped.count() > 0, "a clean stop moves all records to segments");
}

fn metric(home: &Home, name: &str) -> u64 {
    let (_, text) = http_get(home.admin, "/metrics").unwrap();
    let samples = text.lines().filter(|line| line.starts_with(&format!("highwater_{name}{{")));
    samples.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum()
}

fn stop(nodes: Vec<Option<Node>>) {
    let nodes: Vec<Node> = nodes.into_iter().flatten().collect();
    nodes.iter().for_each(Node::terminate);
    nodes.into_iter().for_each(|mut node| assert!(node.wait_exit().success()));
}

#[test]
fn a_single_node_names_its_loss_until_the_file_is_restored_or_the_records_are_given_up() {
    let home = Home::new("damage-one").set("profile", "dev").small_journal().two_shards();
    let node = home.start();
    fill(&home, 1);
    assert!(node.stop().success());
    let node = home.start();
    ends(&home, "log verify", 0, "all is whole");
    flip(&home, VALUES[1]);
    ends(&home, "log verify", DAMAGED, "offsets 1 to 1  unrepairable");
    flip(&home, VALUES[1]);
    ends(&home, "log verify", 0, "all is whole");

    flip(&home, VALUES[1]);
    ends(&home, "log verify", DAMAGED, "`highwater partition accept-loss t:0`");
    ends(&home, "cluster wait --timeout 1", REFUSED, "t:0 is damaged on node 1 and lacks offsets 1 to 1");
    ends(&home, "cluster status", 0, "offsets 1 to 1  unrepairable");
    ends(&home, "top", 0, "critical: t:0 is damaged on node 1");
    ends(&home, "topic consume t", REFUSED, "the records at offsets 1 to 1 are damaged");
    assert_eq!(["damaged_replicas", "unrepairable_replicas"].map(|name| metric(&home, name)), [1, 1]);

    // The knowledge of the damage is in the checkpoint, and so in a backup.
    assert!(node.stop().success());
    ends(&home, "backup node backup --data-dir data", 0, "node 1");
    fs::remove_dir_all(&home.data).unwrap();
    ends(&home, "restore node backup --data-dir data", 0, "node 1");
    ends(&home, "log inspect data", DAMAGED, "lacks the offsets 1 to 1");
    let _node = home.start();
    ends(&home, "partition accept-loss t --partition 0", 0, "nothing was given up");
    ends(&home, "partition accept-loss t:1 --yes", REFUSED, "t:1 does not exist");
    assert_eq!(metric(&home, "lost_offsets_total"), 0);
    ends(&home, "partition accept-loss t --yes", 0, "t:0: gave up offsets 1 to 1");
    assert_eq!(metric(&home, "lost_offsets_total"), 1);
    ends(&home, "topic consume t", 0, &format!("{}\n{}\n", VALUES[0], VALUES[2]));
    ends(&home, "log verify", 0, "all is whole");
}

#[test]
fn three_nodes_repair_each_other_and_give_up_only_what_none_has() {
    let fleet = Fleet::new("damage-three", 3);
    let homes = &fleet.homes;
    let nodes = fleet.start();
    fill(&homes[0], 3);
    stop(nodes);
    let mut nodes = fleet.start();
    ends(&homes[0], "cluster wait --timeout 120", 0, "in sync");
    homes.iter().zip(VALUES).for_each(|(home, value)| flip(home, value));
    ends(&homes[1], "log verify", 0, "all is whole");
    assert!(homes.iter().all(|home| metric(home, "repair_fetched_bytes_total") > 0));

    assert!(nodes[2].take().unwrap().stop().success());
    ends(&homes[0], "log verify", REFUSED, "not checked: node 3 is down");
    homes.iter().for_each(|home| flip(home, VALUES[1]));
    ends(&homes[0], "log verify", DAMAGED, "t:0: start node 3");
    ends(&homes[0], "partition accept-loss --all --yes", REFUSED, "start node 3");

    nodes[2] = Some(homes[2].start());
    let leader = wait_for("the leader to have asked all replicas", || {
        run_with(&homes[0], "log verify --timeout 5", "");
        let survey: Value =
            serde_json::from_str(&http_get(homes[0].admin, "/cluster/damage").ok()?.1).ok()?;
        let first = &survey["replicas"][0];
        (first["next"] == "restore_or_accept_loss").then(|| first["leader"].as_u64().unwrap() as usize)
    });
    let follower = &homes[leader % 3];
    ends(follower, "partition accept-loss --all --yes", 0, "t:0: gave up offsets 1 to 1");
    ends(follower, "log verify", 0, "all is whole");
    ends(follower, "cluster wait --timeout 120", 0, "in sync");
    ends(follower, "topic consume t", 0, &format!("{}\n{}\n", VALUES[0], VALUES[2]));
}

#[test]
fn a_repair_waits_only_for_the_disk_of_its_segment_and_says_so() {
    let (mut fleet, second_home) = (Fleet::new("repair-room", 3), Home::new("repair-room-second"));
    let disks = small_disk(&fleet.homes[2], 256 << 20).zip(small_disk(&second_home, 128 << 20));
    let Some((first, second)) = disks else { return };
    let mut home = fleet.homes.remove(2).data_in(&first.folder);
    home.change("cores.shard_count", "1");
    fs::create_dir_all(&home.data).unwrap();
    std::os::unix::fs::symlink(&second.folder, home.data.join("partitions")).unwrap();
    let (mut node, _others) = (home.spawn(), fleet.start());
    node.wait_ready();
    fill(&home, 3);
    assert!(node.stop().success());
    flip(&home, VALUES[1]);
    first.fill("ballast");
    second.fill("ballast");
    let node = home.start();
    ends(&home, "log verify --node 3 --no-wait", 0, "");
    let says = |words: &str| run_with(&home, "cluster status", "").1.contains(words).then_some(());
    wait_for("the damage", || says("offsets 1 to 1"));
    ends(&home, "cluster status", 0, "waiting for disk space");
    fs::remove_file(second.folder.join("ballast")).unwrap();
    wait_for("the repair", || (metric(&home, "damaged_replicas") == 0).then_some(()));
    ends(&home, "cluster status", 0, "node 3 refuses producers");
    node.kill();
    first.unmount();
    second.unmount();
}

/// After kill -9, recovery cuts a segment back to its length in the checkpoint, and leaves its index.
#[test]
fn an_index_that_is_ahead_of_its_segment_is_no_damage() {
    let home = Home::new("index-ahead").small_journal();
    let bytes = batch(1_700_000_000_000, Producer::NOBODY, &[(None, Some(&[7; 100_000]))]);
    let write_and_stop = |batches| {
        let node = home.start();
        let mut conn = Conn::open(node.client).unwrap();
        (0..batches).for_each(|_| assert_eq!(conn.produce("t", 0, &bytes).unwrap().0, NONE));
        assert!(node.stop().success());
    };
    let (node, empty) = (home.start(), home.root.join("empty"));
    Conn::open(node.client).unwrap().create_topic("t", 1, &[("retention.ms", "-1")]);
    assert!(node.stop().success());
    run(Command::new("cp").arg("-a").args([&home.data, &empty])).unwrap();
    write_and_stop(40);
    let is_index = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "index");
    let index = files_of_logs(&home).find(is_index).unwrap();
    let mut entries = fs::read(&index).unwrap();
    fs::remove_dir_all(&home.data).unwrap();
    fs::rename(empty, &home.data).unwrap();
    write_and_stop(20);
    assert!(entries.len() > fs::read(&index).unwrap().len());
    for is_damaged in [false, true] {
        entries[100] ^= u8::from(is_damaged);
        fs::write(&index, &entries).unwrap();
        let node = home.start();
        assert_eq!(Conn::open(node.client).unwrap().read_all("t", 0, 15).len(), 5);
        assert!(node.stop().success());
        assert_eq!(fs::read_to_string(&home.log).unwrap().contains("index is damaged"), is_damaged);
    }
}
