//! Tests how nodes detect a cut network, and how they find each other again.

use std::thread::sleep;
use std::time::{Duration, Instant};

use kafka_protocol::messages::IncrementalAlterConfigsRequest;

use crate::cluster::{is_fenced, topics, wait_for_leader};
use crate::harness::routed::{Fleet, tell};
use crate::harness::turns::Turn;
use crate::node::{Home, http_get, wait_for};
use crate::wire::{Conn, NONE, change};

/// Number of Raft log entries to write while a node is cut off, so that the node needs a snapshot to catch up.
///
/// The number must be large enough for the leader to purge entries that the node lacks. In these tests, the purged
/// prefix trails the log's end by up to the sum of:
/// - 100 entries between snapshots
/// - 50 entries that are kept before a snapshot
/// - 256 entries that are purged in one step
const ENTRIES_AWAY: u64 = 800;

#[test]
fn a_node_that_was_away_for_long_catches_up_by_a_snapshot_and_disturbs_nobody() {
    // Only the node that returns may cause an election, not a busy machine that starves one of the other two.
    let _turn = Turn::alone();
    let Some(mut fleet) = Fleet::start("away") else { return };
    let entries = std::env::var("HIGHWATER_ENTRIES").map_or(ENTRIES_AWAY, |n| n.parse().unwrap());
    let (led, [one, away]) = fleet.roles();
    for topic in ["first", "second"] {
        fleet.make(led, topic);
    }
    fleet.wait_for_agreement(&["first", "second"]);
    let term = fleet.term(led);
    fleet.network.cut(away, led);
    fleet.network.cut(away, one);
    // Until the cut, the node also gets the changes that the cluster makes by itself.
    let before = fleet.revision(away).unwrap();
    // Each request becomes a log entry of its own, since a connection has only one request in flight.
    let mut conns = [(led, "first"), (one, "second")]
        .map(|(node, topic)| (Conn::open(fleet.client(node)).unwrap(), topic));
    let began = Instant::now();
    for value in 0..entries / 2 {
        for (conn, topic) in &mut conns {
            conn.send(0, &change(topic, value)).unwrap();
        }
        for (conn, _) in &mut conns {
            let answer = conn.receive::<IncrementalAlterConfigsRequest>(0).unwrap();
            assert_eq!(answer.responses[0].error_code, NONE, "{:?}", answer.responses[0].error_message);
        }
    }
    tell(&format!("{entries} entries took {:?}", began.elapsed()));
    assert!(fleet.revision(led).unwrap() >= before + entries);
    assert_eq!(fleet.revision(away), Some(before));
    let installed = "highwater_raft_snapshots_installed_total";
    assert_eq!(fleet.metric(away, installed), 0);
    // On a fast machine the entries take less time than the node needs to begin an election.
    wait_for("both sides to notice the cut", || {
        let has_logged = |node: usize, words| fleet.nodes[node - 1].log_text().contains(words);
        (has_logged(led, "it gets no metadata changes") && has_logged(away, "no heartbeats")).then_some(())
    });
    let memory = fleet.nodes[led - 1].memory();
    fleet.network.heal();
    let began = Instant::now();
    wait_for("the node to catch up", || (fleet.revision(away).unwrap() >= before + entries).then_some(()));
    tell(&format!(
        "caught up {:?} after it was healed; the leader's memory before: {} MiB",
        began.elapsed(),
        memory >> 20
    ));
    assert!(fleet.metric(away, installed) >= 1, "by a snapshot, since its entries are gone");
    fleet.wait_for_agreement(&["first", "second"]);
    assert_eq!(fleet.term(led), term, "who comes back does not depose the leader");
    fleet.make(away, "afterwards");
}

#[test]
fn a_leader_that_hears_nobody_or_is_heard_by_nobody_is_replaced() {
    let _turn = Turn::alone_with_defaults();
    let Some(mut fleet) = Fleet::start("one-way") else { return };
    for hears in [false, true] {
        let (led, others, term) = fleet.roles_and_term();
        for other in others {
            match hears {
                true => fleet.network.drop_between(led, other),
                false => fleet.network.drop_between(other, led),
            }
        }
        let name = if hears { "mute" } else { "deaf" };
        let took = fleet.make(others[0], name);
        tell(&format!("a topic was made {took:?} after the leader became {name}"));
        assert!(fleet.term(others[0]) > term);
        fleet.network.heal();
        wait_for_leader(&fleet.all());
        fleet.wait_for_agreement(&[name]);
    }
}

#[test]
fn connections_whose_packets_vanish_are_replaced() {
    let _turn = Turn::alone_with_defaults();
    let Some(mut fleet) = Fleet::start("vanish") else { return };
    let (led, [near, far]) = fleet.roles();
    // The leader and one follower lose their connections, but could open new ones immediately.
    assert!(fleet.network.cut_connections(led, far) > 0);
    let began = Instant::now();
    fleet.make(near, "behind-its-back");
    wait_for("the follower to hear of it", || {
        topics(fleet.home(far)).contains("behind-its-back").then_some(())
    });
    tell(&format!("heard of it over another connection after {:?}", began.elapsed()));
    // The leader loses its connections to both followers, which deposes it unless it opens new ones quickly.
    let (led, others) = fleet.roles();
    let lost: usize = others.iter().map(|other| fleet.network.cut_connections(led, *other)).sum();
    assert!(lost > 0);
    let took = fleet.make(led, "by-whom-nobody-heard");
    tell(&format!("a topic was made {took:?} after all connections of the leader were lost"));
    fleet.wait_for_agreement(&["behind-its-back", "by-whom-nobody-heard"]);
    fleet.network.heal();
    wait_for_leader(&fleet.all());
}

/// Returns the members that a node sees by gossip, as pairs of number and status.
fn statuses(home: &Home) -> Vec<(usize, String)> {
    let Ok((200, body)) = http_get(home.admin, "/members") else { return Vec::new() };
    let view: serde_json::Value = serde_json::from_str(&body).unwrap();
    let word = |of: &serde_json::Value| of.as_str().unwrap().to_owned();
    let members = view["members"].as_array().into_iter().flatten();
    let mut all: Vec<_> =
        members.map(|member| (word(&member["name"]).parse().unwrap(), word(&member["status"]))).collect();
    all.sort();
    all
}

fn see(home: &Home, of: &[usize], what: &str) -> bool {
    let all = statuses(home);
    of.iter().all(|of| all.iter().any(|(node, status)| node == of && status == what))
}

#[test]
fn members_that_held_each_other_for_dead_meet_again_when_the_cut_heals() {
    let _turn = Turn::alone_with_defaults();
    cut_off_until_dead(false);
    cut_off_until_dead(true);
}

/// Isolates one node from the other two: the Raft leader if `is_leader`, otherwise a follower. Waits until each side
/// has declared the other side dead, and then restores the network.
fn cut_off_until_dead(is_leader: bool) {
    let Some(mut fleet) = Fleet::start("gossip-cut") else { return };
    let all_alive = |fleet: &Fleet| {
        let good = |home: &Home| {
            see(home, &[1, 2, 3], "alive") && (1..=3).all(|node| is_fenced(home, node) == Some(false))
        };
        fleet.homes.iter().all(good).then_some(())
    };
    wait_for("all to see all", || all_alive(&fleet));
    let (led, [one, other]) = fleet.roles();
    let (away, rest) = if is_leader { (led, [one, other]) } else { (other, [led, one]) };
    rest.iter().for_each(|node| fleet.network.cut(away, *node));
    let began = Instant::now();
    wait_for("both sides to hold each other for dead", || {
        let theirs = rest.iter().all(|node| see(fleet.home(*node), &[away], "dead"));
        (theirs && see(fleet.home(away), &rest, "dead")).then_some(())
    });
    let dead = began.elapsed();
    // This is much longer than a suspicion can last, which is two seconds at most with these settings.
    sleep(Duration::from_secs(10));
    assert!(see(fleet.home(away), &rest, "dead"));
    fleet.network.heal();
    let healed = Instant::now();
    wait_for("all to see all again", || all_alive(&fleet));
    tell(&format!(
        "node {away} cut off (node {led} led): dead on both sides after {dead:?}; all alive and unfenced everywhere {:?} \
             after it was healed",
        healed.elapsed()
    ));
    fleet.make(away, "after");
    fleet.wait_for_agreement(&["after"]);
}
