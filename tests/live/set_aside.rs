//! Tests what an operator sees of committed records that an unclean election has cost, and how they get into a topic.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use crate::cluster::Fleet;
use crate::harness::commands::{DAMAGED, REFUSED, ends, run_with};
use crate::node::{Home, http_get, wait_for};
use crate::wire::Conn;

/// Returns a record as `topic consume --json` prints it. The tenth is large, however it is compressed.
fn record(number: u64) -> Value {
    let noise = |at: u64| format!("{:x}", (number + at).wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let value = (0..if number == 10 { 400 } else { 4 }).map(noise).collect::<String>() + &"-".repeat(100);
    json!({
        "partition": 0, "offset": number, "timestamp_ms": 1_000_000 - number, "key": format!("key-{number}"),
        "value": (number != 3).then_some(value), "headers": [["a", "b"], ["a", null]],
    })
}

fn folders(home: &Home) -> String {
    let (_, text) = http_get(home.admin, "/metrics").unwrap();
    text.lines().find_map(|line| line.strip_prefix("highwater_set_aside_folders ")).unwrap().to_owned()
}

/// Repeats a command until it ends like this, for a change that the nodes learn of one after the other.
fn soon_ends(home: &Home, line: &str, status: i32, words: &str) {
    wait_for(words, || {
        Some(run_with(home, line, "")).filter(|(ended, said)| *ended == status && said.contains(words))
    });
}

fn copy_folder(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for file in fs::read_dir(from).unwrap().map(Result::unwrap) {
        fs::copy(file.path(), to.join(file.file_name())).unwrap();
    }
}

#[test]
fn records_that_an_unclean_election_cost_are_reported_until_they_are_in_a_topic() {
    // Node 4 does not vote, so the metadata keeps its majority while both replicas are down.
    let mut fleet = Fleet::new("set-aside", 3);
    fleet.add(4);
    let (mut nodes, [first, asked, _, fourth]) = (fleet.start(), &fleet.homes[..]) else { unreachable!() };
    soon_ends(asked, "cluster wait --timeout 120", 0, "4 nodes up");
    let settings = [("min.insync.replicas", "1"), ("compression.type", "lz4"), ("retention.ms", "-1")];
    Conn::open(asked.client).unwrap().create_on("t", &[[1, 4]], &settings);
    assert!(nodes[3].take().unwrap().stop().success());
    let lines: String = (0..20).map(|number| format!("{}\n", record(number))).collect();
    assert_eq!(run_with(asked, "topic produce t --format json --timeout 120", &lines).0, 0);
    assert!(nodes[0].take().unwrap().stop().success());
    nodes[3] = Some(fourth.start());
    soon_ends(asked, "partition elect t:0 --unclean --timeout 120", 0, "");
    assert_eq!(run_with(asked, "topic produce t --timeout 120", "later").0, 0);
    nodes[0] = Some(first.start());
    let reported = "in sync, but node 1 has set aside committed records of t:0";
    ends(asked, "cluster wait --timeout 120", DAMAGED, reported);

    let status: Value = serde_json::from_str(&run_with(asked, "cluster status --json", "").1).unwrap();
    let folder =
        Path::new("partitions").join(status["damage"]["set_aside"]["folders"][0]["folder"].as_str().unwrap());
    let (own, saved) = (first.data.join(&folder), first.root.join("restored").join(&folder));
    assert!(nodes[0].take().unwrap().stop().success());
    ends(first, "backup node backup --data-dir data", 0, "node 1");
    ends(first, "restore node backup --data-dir restored", 0, "node 1");
    nodes[0] = Some(first.start());
    ends(asked, "cluster wait --timeout 120", DAMAGED, reported);
    ends(asked, "cluster status", 0, "`highwater log set-aside export t --to TOPIC`");
    ends(asked, "cluster remove 1", REFUSED, "node 1 has set aside committed records");
    soon_ends(asked, "top", 0, "critical: Committed records are set aside in 1 folder");
    copy_folder(&saved, &fourth.data.join(&folder));
    assert_eq!([first, asked, fourth].map(folders), ["1", "0", "1"]);

    let export = "log set-aside export t --to back --timeout 120";
    ends(asked, export, REFUSED, "`highwater topic create back` creates it");
    ends(
        asked,
        "topic create back -p 1 --config retention.ms=3600000 --config max.message.bytes=2000",
        0,
        "back",
    );
    soon_ends(asked, export, REFUSED, "would delete records of this age");
    ends(asked, "topic alter back --set retention.ms=-1", 0, "back");
    wait_for("the new retention", || (!run_with(asked, export, "").1.contains("would delete")).then_some(()));
    ends(asked, export, REFUSED, "; the folders of t:0 stay");
    assert_eq!([first, fourth].map(folders), ["1", "1"]);
    ends(asked, "topic alter back --set max.message.bytes=100000", 0, "back");
    soon_ends(asked, export, 0, "t:0: wrote 10 records to back; left out 10 that it had already");
    let (_, lines) = run_with(asked, "topic consume back --json", "");
    let without_origin = |line: &str| {
        let mut record: Value = serde_json::from_str(line).unwrap();
        assert_eq!(record["headers"].as_array_mut().unwrap().pop().unwrap()[0], "__set_aside.origin");
        record
    };
    let records = lines.lines().filter(|line| line.starts_with('{')).map(without_origin);
    assert_eq!(Vec::from_iter(records), Vec::from_iter((0..20).map(record)));
    ends(asked, "cluster wait --timeout 120", 0, "in sync");
    assert!(!own.exists() && !run_with(asked, "cluster status", "").1.contains("aside"));
    assert_eq!([first, fourth].map(folders), ["0", "0"]);

    // A folder whose topic is gone is named by the topic's id.
    ends(asked, "topic delete t", 0, "t");
    copy_folder(&saved, &own);
    let id = status["damage"]["set_aside"]["folders"][0]["topic_id"].as_str().unwrap();
    soon_ends(asked, "log set-aside list", 0, &format!("{id}:0"));
    ends(asked, &format!("log set-aside discard {id}"), 0, "nothing was discarded");
    ends(asked, &format!("log set-aside discard {id}:1 --yes"), REFUSED, "nothing of");
    ends(asked, &format!("log set-aside discard {id}:0 --yes"), 0, "discarded 1 folder");
    ends(asked, "log set-aside list", 0, "nothing is set aside");
}
