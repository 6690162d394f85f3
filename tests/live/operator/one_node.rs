//! The commands that need no cluster: records, reloading, and backups of the metadata.

use rustix::process::Signal;
use serde_json::json;

use super::Installation;
use crate::node::wait_for;

#[test]
fn records_keep_their_keys_headers_times_and_bytes() {
    let installation = Installation::new("records", 1);
    let _node = installation.start(1);
    installation.run("hw cluster wait; hw topic create a b -p 1 --config retention.ms=-1");
    installation.run(
        r#"echo '{"key": {"base64": "/wA="}, "timestamp_ms": 1000}' | hw topic produce a --format json"#,
    );
    installation.says(r"printf 'k:v:w\nl:' | hw topic produce a -K : -H h=1", "wrote 2 records");
    assert_eq!(
        installation.run("hw topic consume a --from 1h --format '%o %k %v %h;'"),
        "1 k v:w h=1;2 l  h=1;"
    );
    assert_eq!(installation.run("hw topic consume a:0 --last 2 -n 1"), "v:w\n");
    installation.run("hw topic consume a --json | tee all | hw topic produce b --format json");
    installation
        .says("hw topic consume b --json | cmp - all; cat all", r#""key":{"base64":"/wA="},"value":null"#);
    // The last record is produced only after the consumer has printed the old end.
    let follow =
        "hw topic consume a --from 2 --follow -n 2 | { read x; echo late | hw topic produce a; cat; }";
    installation.says(follow, "late");
    installation.refuses(r"printf 'k:v\nplain\n' | hw topic produce a -K :", "stopped at line 2");
    installation
        .says("hw topic alter b --set max.message.bytes=2000; seq 1000 | hw topic produce b", "wrote 1000");
    installation.refuses("hw topic consume a:0 --from 9999", "ends at 5");
    installation.refuses("hw topic alter a --unset retension.ms", "no setting `retension.ms`");
    installation.refuses("hw config reload --node 9", "not in the cluster");
    installation.refuses("hw restore metadata .", "highwater restore node");
    installation.refuses("hw topic consume a:7", "counted from 0");
    installation.refuses("hw topic produce none", "`highwater topic create none`");
    installation.run("echo bootstrap: $HIGHWATER_BOOTSTRAP > here.yaml");
    installation
        .says("export HIGHWATER_CONTEXT=here.yaml HIGHWATER_BOOTSTRAP=wrong; hw topic consume a", "late");
    installation.refuses("hw cluster drain 1", "has no other replica");
}

#[test]
fn the_disk_of_a_node_without_records_is_accounted_for() {
    let installation = Installation::new("disk-use", 1);
    let _node = installation.start(1);
    installation.says("hw cluster wait; hw cluster disk", "JOURNALS");
    let node = wait_for("a journal file", || {
        Some(installation.json("hw cluster disk")["nodes"][0].clone())
            .filter(|node| node["journal_bytes"].as_u64() >= Some(1 << 20))
    });
    assert!(node["metadata_bytes"].as_u64() > Some(0) && node["other_bytes"].is_u64(), "{node}");
    assert!(node["dead_bytes"] == 0 && node["reserve_bytes"].is_u64(), "{node}");
}

#[test]
fn a_reload_applies_what_it_can_and_names_the_rest() {
    let installation = Installation::new("reload", 1);
    let node = installation.start(1);
    installation.says("hw cluster wait; hw config diff", "no changes");
    installation.run(r"printf 'log: {level: warn}\nkafka: {connections_max: 77}\n' >> node1.yaml");
    installation.says("hw config diff", "log.level: info -> warn (a reload applies it)");
    node.signal(Signal::HUP);
    wait_for("the reload", || node.log_text().contains("the change to 77 needs a restart").then_some(()));
    assert_eq!(
        installation.run("hw config reload"),
        "node 1: kafka.connections_max: 10000 -> 77 (needs a restart)\n"
    );
    wait_for("the notice", || node.log_text().contains("changed from info to warn").then_some(()));
    installation.run("hw config set log.level=info");
    wait_for("the new level", || node.log_text().contains("changed from warn to info").then_some(()));
    assert!(!node.log_text().contains("reloaded the configuration"), "the level was `warn` then");
    installation.refuses("hw config set kafka.connections_max=5", "cannot be set");
    installation.says("hw cluster restart; hw config diff", "no changes");
    installation.refuses("echo 'lgo: 1' >> node1.yaml; hw config reload", "node1.yaml, line 8");
    installation.refuses("hw cluster restart", "No node was restarted");
}

#[test]
fn the_metadata_is_restored_into_a_new_cluster() {
    let installation = Installation::new("metadata", 1);
    installation
        .run("sed -i 's/secret1/secret1, superusers: [User:ANONYMOUS], acl: {enabled: true}/' node1.yaml");
    let node = installation.start(1);
    installation.run("hw cluster wait; hw topic create a -p 1 --config segment.ms=100000; hw topic add-partitions a --total 3");
    installation.run("hw user create shop; hw acl create --principal shop --operation write --topic a");
    let access = installation.run("hw user list; hw acl list");
    installation.run("hw topic alter a --set retention.ms=5000 --unset segment.ms; hw backup metadata saved");
    node.kill();
    installation.run("rm -r data1");
    let _node = installation.start(1);
    installation.ends("hw cluster wait; head -c -1 saved > cut; hw restore metadata cut", 6);
    installation.refuses("truncate -s 49M cut; hw restore metadata cut", "larger than the 48 MiB");
    installation.says("hw restore metadata saved", "1 topic");
    assert_eq!(installation.run("hw user list; hw acl list"), access);
    let topic = &installation.json("hw topic describe a")[0];
    assert_eq!(
        (&topic["config"], &topic["partitions"][2]["leader"]),
        (&json!({"retention.ms": "5000"}), &json!(1))
    );
    installation.says("hw restore metadata saved", "lacks nothing");
    installation.refuses(
        "hw topic alter a --unset retention.ms; hw restore metadata saved",
        "--set retention.ms=5000",
    );
}

#[test]
fn completion_and_man_pages_know_the_commands() {
    let installation = Installation::new("docs", 1);
    installation.run("./highwater completion bash > script; bash -n script; grep -q add-partitions script");
    installation.run("./highwater man pages; grep -q replicas pages/highwater-cluster-drain.1");
}
