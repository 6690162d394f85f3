//! Flags, configuration keys, HTTP routes, metrics and Kafka versions of each release are still there.

use std::collections::BTreeMap;

use kafka_protocol::messages::ApiVersionsRequest;

use super::{RELEASES, lines, noted};
use crate::cluster::{Fleet, highwater, wait_for_leader};
use crate::node::{Home, http_get};
use crate::records::{Producer, batch};
use crate::wire::{Conn, NONE};

#[test]
fn flags_of_a_release_are_still_taken() {
    for release in RELEASES {
        let mut helps: BTreeMap<String, String> = BTreeMap::new();
        for line in lines(release, "flags.txt") {
            let (command, flag) = line.rsplit_once(' ').unwrap_or(("", &line));
            let help = helps.entry(command.to_owned()).or_insert_with(|| {
                let words: Vec<&str> = command.split_whitespace().chain(["--help"]).collect();
                let (known, said) = highwater(&words);
                assert!(known, "{release}: `highwater {command}`: {said}");
                said
            });
            let is_named =
                help.split(|c: char| !c.is_ascii_alphanumeric() && c != '-').any(|word| word == flag);
            assert!(is_named, "{release}: `highwater {command}` has no {flag} any more:\n{help}");
        }
    }
}

#[test]
fn configuration_files_of_a_release_are_still_read() {
    for release in RELEASES {
        let file = noted(release, "config.yaml");
        let (is_right, said) = highwater(&["config", "check", file.to_str().unwrap()]);
        assert!(is_right, "{release}: {said}");
    }
}

#[test]
fn routes_metrics_and_kafka_versions_of_a_release_are_still_served() {
    let home = Home::new("surface").small_journal();
    let node = home.start();
    let mut conn = Conn::open(node.client).unwrap();
    conn.create_topic("one", 1, &[]);
    let records = batch(1_700_000_000_000, Producer::NOBODY, &[(None, Some(b"record"))]);
    assert_eq!(conn.produce("one", 0, &records).unwrap(), (NONE, 0));
    for route in ["/healthz", "/readyz", "/cluster", "/members"] {
        assert_eq!(http_get(node.admin, route).unwrap().0, 200, "{route}");
    }
    let (_, metrics) = http_get(node.admin, "/metrics").unwrap();
    let versions = conn.call(0, &ApiVersionsRequest::default()).unwrap().api_keys;
    for release in RELEASES {
        for metric in lines(release, "metrics.txt") {
            assert!(metrics.contains(&format!("# TYPE {metric}\n")), "{release}: {metric} is gone");
        }
        for line in lines(release, "kafka.txt") {
            let numbers: Vec<i16> = line.split(' ').map(|number| number.parse().unwrap()).collect();
            let serves = versions.iter().any(|api| {
                api.api_key == numbers[0] && api.min_version <= numbers[1] && api.max_version >= numbers[2]
            });
            assert!(serves, "{release}: API {} in versions {} to {}", numbers[0], numbers[1], numbers[2]);
        }
    }
}

#[test]
fn routes_and_metrics_of_a_released_cluster_are_still_served() {
    let fleet = Fleet::new("cluster-surface", 2);
    let _nodes = fleet.start();
    wait_for_leader(&fleet.homes.iter().collect::<Vec<_>>());
    let status = |route: &str| http_get(fleet.homes[0].admin, route).unwrap().0;
    assert_eq!(status("/cluster/none"), 404);
    for (folder, routes) in
        [("cluster", ["join", "remove", "transfer-leader"]), ("members/keys", ["install", "use", "remove"])]
    {
        assert_eq!(
            routes.map(|route| status(&format!("/{folder}/{route}"))),
            [405; 3],
            "they take only POST"
        );
    }
    let metrics: String =
        fleet.homes.iter().map(|home| http_get(home.admin, "/metrics").unwrap().1).collect();
    for release in RELEASES {
        for metric in lines(release, "cluster-metrics.txt") {
            assert!(metrics.contains(&format!("# TYPE {metric}\n")), "{release}: {metric} is gone");
        }
    }
}
