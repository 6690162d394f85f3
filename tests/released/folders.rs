//! Data directories that a release wrote, after a clean stop and after kill -9, by one node and by three.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::Command;

use kafka_protocol::messages::DescribeConfigsRequest;
use kafka_protocol::messages::describe_configs_request::DescribeConfigsResource;
use kafka_protocol::protocol::StrBytes;

use super::{RELEASES, level_5, noted};
use crate::cluster::{highwater, topics, wait_for_leader};
use crate::node::{Home, Node, wait_for};
use crate::records::Record;
use crate::wire::{Conn, EARLIEST, LATEST, NONE};

/// As `make.py` set them; the directories hold the addresses.
const PEERS: &str = "[127.77.0.1:9093,127.77.0.2:9093,127.77.0.3:9093]";

fn unpack(release: &str, name: &str, into: &Path) {
    let packed = noted(release, &format!("{name}.tar.gz"));
    let status = Command::new("tar").arg("-xzf").arg(&packed).arg("-C").arg(into).status().unwrap();
    assert!(status.success(), "{}", packed.display());
}

/// Where the records of a partition start and end, and the records, from whichever node leads it.
pub(super) fn read(nodes: &[Node], topic: &str, partition: i32) -> (i64, i64, Vec<Record>) {
    wait_for("a leader of the partition that serves it", || {
        nodes.iter().find_map(|node| {
            let mut conn = Conn::open(node.client).ok()?;
            let (NONE, start) = conn.list_offset(topic, partition, EARLIEST).ok()? else { return None };
            let (NONE, end) = conn.list_offset(topic, partition, LATEST).ok()? else { return None };
            Some((start, end, conn.try_read_all(topic, partition, start).ok()?))
        })
    })
}

pub(super) fn values(records: &[Record]) -> Vec<String> {
    records.iter().map(|record| String::from_utf8(record.value.clone().unwrap()).unwrap()).collect()
}

/// Everything that `make.py` put in is there, and nothing else.
fn check(nodes: &[Node], bootstrap: &Home) {
    for partition in 0..3 {
        let (start, end, records) = read(nodes, "kept", partition);
        let expected: Vec<String> = (partition..300).step_by(3).map(|n| format!("kept {n}")).collect();
        assert_eq!((start, end, values(&records)), (0, 100, expected));
    }
    let (start, end, records) = read(nodes, "started", 0);
    let expected: Vec<String> = (170..300).map(|n| format!("started {n}")).collect();
    assert_eq!((start, end, values(&records)), (170, 300, expected));
    let (_, end, records) = read(nodes, "compacted", 0);
    let newest: BTreeMap<Option<Vec<u8>>, String> =
        records.iter().map(|record| record.key.clone()).zip(values(&records)).collect();
    let expected: Vec<String> = (290..300).map(|n| format!("compacted {n}")).collect();
    assert_eq!((end, newest.into_values().collect::<Vec<_>>()), (300, expected));
    let listed = topics(bootstrap);
    assert!(listed.contains("kept") && !listed.contains("deleted"), "{listed}");
    let resource = DescribeConfigsResource::default()
        .with_resource_type(2)
        .with_resource_name(StrBytes::from_static_str("kept"))
        .with_configuration_keys(Some(vec![StrBytes::from_static_str("segment.ms")]));
    let request = DescribeConfigsRequest::default().with_resources(vec![resource]);
    let answer = Conn::open(nodes[0].client).unwrap().call(2, &request).unwrap();
    assert_eq!(answer.results[0].configs[0].value.as_deref(), Some("123456789"));
}

/// A consumer group can begin to read what the release wrote, and its offsets stay.
fn check_groups(home: &Home, is_first_life: bool) {
    let bootstrap = home.client.to_string();
    if is_first_life {
        let reset = ["group", "reset-offsets", "new", "--topic", "kept", "--to", "40", "--execute"];
        wait_for("leaders that say where their logs end", || {
            let (is_done, said) = highwater(&[&reset[..], &["--bootstrap", &bootstrap]].concat());
            assert!(is_done || said.contains("does not say where its log ends"), "{said}");
            is_done.then_some(())
        });
    }
    assert_eq!(lags(home, "new"), [60; 3]);
}

/// The lag of a group in its three partitions. A partition has none while its leader changes.
pub(super) fn lags(home: &Home, group: &str) -> Vec<i64> {
    let at = home.client.to_string();
    wait_for(&format!("the lags of the group {group}"), || {
        let (is_done, said) =
            highwater(&["group", "describe", group, "--json", "-b", &at, "--timeout", "120"]);
        assert!(is_done, "{said}");
        let described: serde_json::Value = serde_json::from_str(&said).unwrap();
        (0..3).map(|index| described[0]["partitions"][index]["lag"].as_i64()).collect()
    })
}

#[test]
fn a_nodes_directory_opens_whole() {
    for release in RELEASES {
        for end in ["stopped", "killed"] {
            let home = Home::new("released").small_journal().two_shards().set("profile", "dev");
            let home = level_5::with_logins(home);
            unpack(release, &format!("one-{end}"), &home.root);
            let folder = home.root.join("node-1");
            let home = home.data_in(&folder);
            for life in 0..2 {
                let node = home.start();
                check(std::slice::from_ref(&node), &home);
                check_groups(&home, life == 0);
                level_5::check(release, std::slice::from_ref(&node), &home);
                assert!(node.stop().success());
            }
        }
    }
}

#[test]
fn the_directories_of_a_cluster_open_whole() {
    for release in RELEASES {
        for end in ["stopped", "killed"] {
            let homes: Vec<Home> = (1..=3)
                .map(|id| {
                    let home = level_5::with_logins(Home::new("released"))
                        .small_journal()
                        .two_shards()
                        .set("profile", "dev")
                        .in_cluster()
                        .set("cluster.node_id", &id.to_string())
                        .set("cluster.cluster_addr", &format!("127.77.0.{id}:9093"))
                        .set("cluster.seeds", PEERS)
                        .set("security.cluster_secret", "a secret of the live tests");
                    unpack(release, &format!("three-{end}"), &home.root);
                    let folder = home.root.join(format!("node-{id}"));
                    home.data_in(&folder)
                })
                .collect();
            let nodes: Vec<Node> = homes.iter().map(Home::spawn).collect();
            wait_for_leader(&homes.iter().collect::<Vec<_>>());
            check(&nodes, &homes[0]);
            check_groups(&homes[0], true);
            level_5::check(release, &nodes, &homes[0]);
        }
    }
}
