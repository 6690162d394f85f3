//! Tests clusters of real processes on loopback. Covers bootstrap, leader election after kill -9, and membership
//! changes. Also checks that nodes with a wiped disk, a wrong secret or a duplicate id are refused.

use std::collections::BTreeSet;
use std::fs;
use std::time::Instant;

use crate::cluster::{
    Fleet, SHORT_WAIT_MS, cluster, highwater, ids, leader, topics, voters, wait_for_leader,
};
use crate::node::{Home, free_port, http_get, wait_for};

const REFUSED: i32 = 1;

fn create_topic(home: &Home, name_and_flags: &str) -> (bool, String) {
    highwater(&Vec::from_iter(
        format!("topic create {name_and_flags} --bootstrap {}", home.client).split(' '),
    ))
}

/// Creates a topic with a new name. An election or a fenced node can fail an attempt, even one that has taken effect.
fn make_topic(home: &Home, name_and_flags: &str) {
    wait_for(&format!("the topic {name_and_flags}"), || {
        let (created, said) = create_topic(home, name_and_flags);
        print!("{said}");
        (created || said.contains("exists")).then_some(())
    });
}

#[test]
fn three_nodes_found_one_cluster_and_topics_made_on_any_are_seen_on_all() {
    let fleet = Fleet::new("cluster", 3);
    let nodes = fleet.start();
    let homes: Vec<&Home> = fleet.homes.iter().collect();
    wait_for_leader(&homes);
    let clusters: BTreeSet<String> =
        homes.iter().map(|home| cluster(home).unwrap()["cluster_id"].as_str().unwrap().to_owned()).collect();
    assert_eq!(clusters.len(), 1, "{clusters:?}");
    for (number, home) in homes.iter().enumerate() {
        assert_eq!(voters(home), BTreeSet::from([1, 2, 3]));
        make_topic(home, &format!("made-on-{number} --partitions 3"));
    }
    for home in &homes {
        wait_for("all topics on every node", || {
            let list = topics(home);
            (0..3).all(|number| list.contains(&format!("made-on-{number}"))).then_some(())
        });
    }
    let (_, said) = create_topic(homes[1], "made-on-0");
    assert!(said.contains("exists"), "{said}");
    // After a clean stop of all nodes and a new start, the cluster is the same.
    for node in nodes.into_iter().flatten() {
        assert!(node.stop().success());
    }
    let _again = fleet.start();
    wait_for_leader(&homes);
    let again = cluster(homes[2]).unwrap();
    assert_eq!(again["cluster_id"].as_str(), clusters.first().map(String::as_str));
    assert_eq!(again["topics"], 3);
}

#[test]
fn a_late_seed_is_waited_for_and_named() {
    let fleet = Fleet::new("late", 3);
    let homes: Vec<&Home> = fleet.homes.iter().collect();
    let mut early = [homes[0].spawn(), homes[1].spawn()];
    let missing = format!("127.0.0.1:{}", fleet.peers[2]);
    for (home, node) in homes.iter().zip(&early) {
        wait_for("the missing seed to be named", || {
            let waits_for = cluster(home)?["forming"].as_str()?.to_owned();
            (waits_for.contains("2 of 3 seeds are ready") && waits_for.contains(&missing)).then_some(())
        });
        wait_for("the log to say so", || node.log_text().contains(&missing).then_some(()));
        assert!(matches!(http_get(home.admin, "/readyz"), Ok((503, _))));
    }
    let (ok, said) = highwater(&["cluster", "status", "--admin", &homes[0].admin.to_string()]);
    assert!(ok && said.contains("in no cluster yet: 2 of 3 seeds"), "{said}");
    // A node that waits for its seeds can still be stopped cleanly.
    early[0].terminate();
    assert!(early[0].wait_exit().success());
    let _first = homes[0].spawn();
    let _third = homes[2].spawn();
    wait_for_leader(&homes);
}

#[test]
fn a_new_leader_stands_after_each_kill_and_nothing_is_lost() {
    const KILLS: usize = 5;
    let fleet = Fleet::new("kills", 3);
    let mut nodes = fleet.start();
    let homes: Vec<&Home> = fleet.homes.iter().collect();
    let mut made = Vec::new();
    for kill in 0..KILLS {
        let led = wait_for_leader(&homes);
        let at = usize::try_from(led).unwrap() - 1;
        let name = format!("before-kill-{kill}");
        make_topic(homes[at], &format!("{name} --partitions 3"));
        made.push(name);
        nodes[at].take().unwrap().kill();
        let killed = Instant::now();
        let others: Vec<&Home> = (0..3).filter(|other| *other != at).map(|other| homes[other]).collect();
        let next = wait_for("another leader", || {
            let named: BTreeSet<u64> =
                others.iter().filter_map(|home| leader(home)).map(|(id, _)| id).collect();
            (named.len() == 1).then(|| *named.first().unwrap()).filter(|next| *next != led)
        });
        println!("kill {kill}: node {next} leads {:?} after node {led} was killed", killed.elapsed());
        let name = format!("after-kill-{kill}");
        make_topic(others[0], &format!("{name} --partitions 3"));
        made.push(name);
        nodes[at] = Some(homes[at].spawn());
    }
    wait_for_leader(&homes);
    for home in &homes {
        wait_for("every topic on every node", || {
            let list = topics(home);
            made.iter().all(|name| list.contains(name.as_str())).then_some(())
        });
        assert_eq!(cluster(home).unwrap()["topics"], made.len());
    }
}

#[test]
fn a_minority_refuses_changes_and_goes_on_by_itself_when_others_are_back() {
    let fleet = Fleet::new("minority", 3).with_election_wait(SHORT_WAIT_MS);
    let mut nodes = fleet.start();
    let homes: Vec<&Home> = fleet.homes.iter().collect();
    wait_for_leader(&homes);
    for other in [1, 2] {
        nodes[other].take().unwrap().kill();
    }
    wait_for("a refusal that can be tried again", || {
        let (created, said) = highwater(&[
            "topic",
            "create",
            "alone",
            "--timeout",
            "2",
            "--bootstrap",
            &homes[0].client.to_string(),
        ]);
        assert!(!created, "a single node of three has made a topic: {said}");
        (said.contains("try again") || said.contains("not the controller")).then_some(())
    });
    nodes[1] = Some(homes[1].spawn());
    make_topic(homes[0], "together --partitions 3");
}

#[test]
fn nodes_join_take_the_place_of_others_and_leave() {
    let mut fleet = Fleet::new("change", 3);
    let mut nodes = fleet.start();
    let fourth = fleet.add(4);
    nodes.push(Some(fleet.homes[fourth].spawn()));
    let homes: Vec<&Home> = fleet.homes.iter().collect();
    wait_for_leader(&homes);
    wait_for("the fourth as a member without a vote", || {
        let view = cluster(homes[0])?;
        let members = ids(&view, "members", |_| true);
        (members.len() == 4 && ids(&view, "nodes", |node| node["fenced"] == false).len() == 4).then_some(())
    });
    assert_eq!(voters(homes[3]), BTreeSet::from([1, 2, 3]));

    let admin = homes[3].admin.to_string();
    // On a busy machine, an election can abort the transfer or undo it.
    wait_for("node 2 to lead everywhere", || {
        let (ok, said) = highwater(&["cluster", "transfer-leader", "--to", "2", "--admin", &admin]);
        assert!(!ok || said.contains("node 2 leads"), "{said}");
        (ok && wait_for_leader(&homes) == 2).then_some(())
    });
    let (ok, said) = highwater(&["cluster", "transfer-leader", "--to", "4", "--admin", &admin]);
    assert!(!ok && said.contains("does not vote"), "{said}");

    // Node 2, the leader, is removed through another node. The fourth node gets a vote in its place.
    let (ok, said) = highwater(&["cluster", "remove", "2", "--admin", &admin, "--timeout", "60"]);
    assert!(ok && said.contains("node 2 is out of the cluster"), "{said}");
    let mut second = nodes[1].take().unwrap();
    assert_eq!(second.wait_exit().code(), Some(REFUSED), "{}", second.log_text());
    assert!(second.log_text().contains("removed from the cluster"), "{}", second.log_text());
    let rest: Vec<&Home> = [0, 2, 3].map(|at| homes[at]).into();
    wait_for("three voters again", || (voters(rest[0]) == BTreeSet::from([1, 3, 4])).then_some(()));
    make_topic(rest[2], "afterwards --partitions 3");
    let (ok, said) = highwater(&["cluster", "remove", "9", "--admin", &admin]);
    assert!(!ok && said.contains("not in the cluster"), "{said}");
    // When the removed node is started with its old disk, it is told that it was removed.
    let (status, said) = homes[1].start_refused();
    assert_eq!(status.code(), Some(REFUSED), "{said}");
    assert!(said.contains("was removed from the cluster"), "{said}");
}

/// Returns the number of under-replicated partitions, summed over these nodes.
fn under_replicated(homes: &[&Home]) -> u64 {
    let of = |home: &&Home| {
        let metrics = http_get(home.admin, "/metrics").map(|(_, body)| body).unwrap_or_default();
        let lines = metrics.lines().filter(|line| line.starts_with("highwater_partitions_under_replicated"));
        lines.map(|line| line.rsplit(' ').next().unwrap().parse::<u64>().unwrap()).sum::<u64>()
    };
    homes.iter().map(of).sum()
}

#[test]
fn replicas_of_a_dead_node_that_was_removed_count_until_another_node_has_them() {
    let mut fleet = Fleet::new("refill", 3);
    let mut nodes = fleet.start();
    let fourth = fleet.add(4);
    let homes: Vec<&Home> = fleet.homes.iter().collect();
    let led = wait_for_leader(&homes[..3]);
    make_topic(homes[0], "t --partitions 6 --replication-factor 3");
    let dead = usize::try_from(led).unwrap() % 3;
    nodes[dead].take().unwrap().kill();
    let rest: Vec<&Home> = (0..3).filter(|at| *at != dead).map(|at| homes[at]).collect();
    let admin = rest[0].admin.to_string();
    let id = (dead + 1).to_string();
    wait_for("the dead node to be removed", || {
        highwater(&["cluster", "remove", &id, "--force", "--admin", &admin]).0.then_some(())
    });
    wait_for("all partitions to lack a replica", || (under_replicated(&rest) == 6).then_some(()));
    let view = cluster(rest[0]).unwrap();
    assert!(!ids(&view, "nodes", |_| true).contains(&(dead as u64 + 1)), "{view}");
    let _new = homes[fourth].start();
    let all = [rest[0], rest[1], homes[fourth]];
    wait_for("the new node to hold them", || {
        let described = highwater(&["topic", "describe", "t", "--bootstrap", &rest[0].client.to_string()]).1;
        let moved = described.lines().filter(|line| line.contains('4')).count() >= 6;
        (moved && under_replicated(&all) == 0).then_some(())
    });
}

#[test]
fn a_node_that_lost_its_disk_comes_back_under_its_id_and_counts_again() {
    let fleet = Fleet::new("replace", 3);
    let mut nodes = fleet.start();
    let homes: Vec<&Home> = fleet.homes.iter().collect();
    let lost = usize::try_from(wait_for_leader(&homes)).unwrap() - 1;
    make_topic(homes[0], "t --partitions 6 --replication-factor 3");
    let rest: Vec<&Home> = (0..3).filter(|at| *at != lost).map(|at| homes[at]).collect();
    let admin = rest[0].admin.to_string();
    let id = (lost + 1).to_string();
    let replace = ["cluster", "replace", &id, "--admin", &admin];
    // The timeout may also end while the command waits for an answer, and then it says that.
    wait_for("the refusal to replace a running node", || {
        let (ok, said) = highwater(&[&replace[..], &["--timeout", "1"]].concat());
        assert!(!ok, "{said}");
        said.contains("only a dead one is replaced").then_some(())
    });
    nodes[lost].take().unwrap().kill();
    fs::remove_dir_all(&homes[lost].data).unwrap();
    wait_for("the cluster to await another disk", || highwater(&replace).0.then_some(()));
    wait_for("its replicas to wait for it", || (under_replicated(&rest) == 6).then_some(()));
    nodes[lost] = Some(homes[lost].start());
    wait_for("the new disk to vote and to hold all replicas", || {
        (voters(rest[0]) == BTreeSet::from([1, 2, 3]) && under_replicated(&homes) == 0).then_some(())
    });
    // With one more node killed, every change needs the vote of the replaced node.
    let other = (lost + 1) % 3;
    nodes[other].take().unwrap().kill();
    let third = 3 - lost - other;
    make_topic(homes[third], "after --partitions 3");
}

#[test]
fn a_node_that_was_away_follows_a_leader_whose_disk_was_replaced_meanwhile() {
    let mut fleet = Fleet::new("missed", 3);
    let mut nodes = fleet.start();
    wait_for_leader(&Vec::from_iter(&fleet.homes));
    fleet.add(4);
    let homes: Vec<&Home> = fleet.homes.iter().collect();
    let away = homes[3].start();
    wait_for_leader(&homes);
    away.kill();
    nodes[2].take().unwrap().kill();
    fs::remove_dir_all(&homes[2].data).unwrap();
    let admin = homes[0].admin.to_string();
    let succeed = |command, node| {
        wait_for(command, || highwater(&["cluster", command, node, "--admin", &admin]).0.then_some(()))
    };
    succeed("replace", "3");
    nodes[2] = Some(homes[2].start());
    succeed("transfer-leader", "--to=3");
    let _away = homes[3].start();
    wait_for_leader(&homes);
}

#[test]
fn wiped_disks_wrong_secrets_and_taken_ids_are_refused() {
    let fleet = Fleet::new("refused", 3);
    let mut nodes = fleet.start();
    let homes: Vec<&Home> = fleet.homes.iter().collect();
    wait_for_leader(&homes);
    nodes[2].take().unwrap().kill();
    fs::remove_dir_all(&homes[2].data).unwrap();
    let (status, said) = homes[2].start_refused();
    assert_eq!(status.code(), Some(REFUSED), "{said}");
    assert!(said.contains("another disk") && said.contains("highwater cluster replace 3"), "{said}");

    let twin = fleet.home(2, free_port());
    let (status, said) = twin.start_refused();
    assert_eq!(status.code(), Some(REFUSED), "{said}");
    assert!(said.contains("under the id of this node, 2") || said.contains("another disk"), "{said}");

    let stranger = fleet.home(7, free_port()).set("security.cluster_secret", "some other secret of 16");
    let mut node = stranger.spawn();
    wait_for("the wrong secret to be named", || {
        let waits_for = cluster(&stranger)?["forming"].as_str()?.to_owned();
        waits_for.contains("secret").then_some(())
    });
    assert!(node.is_running(), "it waits: the secret of the others may be the wrong one");
    node.terminate();
    node.wait_exit();
    assert_eq!(voters(homes[0]), BTreeSet::from([1, 2, 3]), "nobody has taken part");
}
