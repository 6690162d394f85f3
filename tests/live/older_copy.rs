//! Node 3 is down. Nodes 1 and 2 take records and a new topic, and lose power. Node 1 returns from an older copy of its
//! disk, together with node 3, and node 2 is late.

use std::fs;
use std::net::SocketAddr;

use rustix::process::Signal;

use crate::cluster::{Fleet, SHORT_WAIT_MS, highwater, topics, wait_for_leader};
use crate::harness::load::{create, isr_sizes, leader_of, wait_in_sync};
use crate::node::{Node, http_get, wait_for};
use crate::own_files::copy;
use crate::records::{Producer, batch};
use crate::wire::{Conn, NONE};

/// No machine is slow enough to reach this wait.
const ENDLESS_MS: u64 = 3_600_000;
const METADATA: [&str; 3] = ["raft", "metadata.redb", "metadata.redb-ahead"];

struct Trial {
    nodes: Vec<Option<Node>>,
    fleet: Fleet,
}

impl Trial {
    /// Returns when nodes 1 and 3 have been started again. With `is_whole`, all of node 1's disk is the older copy, and
    /// otherwise only its metadata.
    fn start(name: &str, is_whole: bool, wait_ms: u64) -> Self {
        let fleet = Fleet::new(name, 3).with_election_wait(ENDLESS_MS);
        let mut trial = Self { nodes: fleet.start(), fleet };
        wait_for_leader(&Vec::from_iter(&trial.fleet.homes));
        let first = &trial.fleet.homes[0];
        let (client, data, older) = (first.client, first.data.clone(), first.root.join("older"));
        create(client, "t", 1);
        trial.write("t", "early");
        wait_in_sync(client, "t", 1);

        trial.node(1).signal(Signal::STOP);
        trial.kill(3);
        copy(&data, &older);
        trial.node(1).signal(Signal::CONT);
        wait_for("node 3 to leave the ISR", || (isr_sizes(client, "t") == [2]).then_some(()));
        Conn::open(client).unwrap().create_on("u", &[[1, 2]], &[("min.insync.replicas", "2")]);
        trial.write("t", "late-in-t");
        trial.write("u", "late-in-u");
        [1, 2].into_iter().for_each(|id| trial.kill(id));

        match is_whole {
            true => copy(&older, &data),
            false => METADATA.into_iter().for_each(|name| copy(&older.join(name), &data.join(name))),
        }
        for id in [1, 3] {
            trial.fleet.homes[id - 1].change("cluster.replication.election_wait_ms", &wait_ms.to_string());
            trial.spawn(id);
        }
        trial
    }

    fn node(&mut self, id: usize) -> &mut Node {
        self.nodes[id - 1].as_mut().unwrap()
    }

    fn kill(&mut self, id: usize) {
        self.nodes[id - 1].take().unwrap().kill();
    }

    fn spawn(&mut self, id: usize) {
        self.nodes[id - 1] = Some(self.fleet.homes[id - 1].spawn());
    }

    fn leader(&self, topic: &str) -> Option<Conn> {
        let clients: Vec<SocketAddr> = self.fleet.homes.iter().map(|home| home.client).collect();
        Conn::open(leader_of(&clients, topic, 0)?).ok()
    }

    fn write(&self, topic: &str, value: &str) {
        let bytes = batch(1_700_000_000_000, Producer::NOBODY, &[(None, Some(value.as_bytes()))]);
        wait_for("a record to be taken", || {
            (self.leader(topic)?.produce(topic, 0, &bytes).ok()?.0 == NONE).then_some(())
        });
    }

    /// Returns the values of a topic. An attempt to write that fails is repeated, so repetitions are left out.
    fn read(&self, topic: &str) -> Vec<String> {
        let records = wait_for("the records", || self.leader(topic)?.try_read_all(topic, 0, 0).ok());
        let mut values =
            Vec::from_iter(records.into_iter().map(|it| String::from_utf8(it.value.unwrap()).unwrap()));
        values.dedup();
        values
    }

    /// Whether a segment of node 2 holds `value`, in the folders that are set aside or in the others.
    fn has_in_segment(&self, is_aside: bool, value: &str) -> bool {
        let entries = |folder| fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
        let folders = entries(self.fleet.homes[1].data.join("partitions"));
        let files =
            folders.filter(|it| it.to_str().unwrap().ends_with(".set-aside") == is_aside).flat_map(entries);
        files
            .map(|file| fs::read(file).unwrap())
            .any(|it| it.windows(value.len()).any(|it| it == value.as_bytes()))
    }
}

fn a_voter_within_the_wait_loses_nothing(name: &str, is_whole: bool) {
    let mut trial = Trial::start(name, is_whole, ENDLESS_MS);
    for id in [1, 3] {
        wait_for("the node to name the missing voter", || {
            let (status, why) = http_get(trial.fleet.homes[id - 1].admin, "/readyz").ok()?;
            assert_ne!(status, 200, "node {id} serves without node 2");
            why.contains("for node 2 before").then_some(())
        });
        wait_for("its log to do so", || {
            trial.node(id).log_text().contains("for node 2 before").then_some(())
        });
    }
    trial.spawn(2);
    wait_for_leader(&Vec::from_iter(&trial.fleet.homes));
    trial.write("t", "new");
    trial.write("u", "new");
    assert_eq!(trial.read("t"), ["early", "late-in-t", "new"]);
    assert_eq!(trial.read("u"), ["late-in-u", "new"]);
}

#[test]
fn an_older_disk_does_not_outvote_a_voter_that_is_late() {
    a_voter_within_the_wait_loses_nothing("outvoted-disk", true);
}

#[test]
fn older_metadata_does_not_outvote_a_voter_that_is_late() {
    a_voter_within_the_wait_loses_nothing("outvoted-metadata", false);
}

#[test]
fn a_voter_that_returns_after_the_wait_keeps_its_records_aside_and_copies_anew() {
    let mut trial = Trial::start("two-histories", true, SHORT_WAIT_MS);
    trial.write("t", "new");
    // Without the marker, a replaced node would delete `u`. This folder keeps it from being written, as a full disk can.
    let draft = trial.fleet.homes[1].data.join("older-copy.new");
    fs::create_dir(&draft).unwrap();
    trial.spawn(2);
    trial.node(2).wait_exit();
    let said = trial.node(2).log_text();
    assert!(said.lines().last().unwrap().contains("Do not replace this node yet"), "{said}");
    fs::remove_dir(draft).unwrap();

    trial.spawn(2);
    assert_eq!(trial.node(2).wait_exit().code(), Some(1), "a supervisor does not start it again");
    let said = trial.node(2).log_text();
    assert!(said.contains("two histories") && said.contains("`highwater cluster replace 2`"), "{said}");

    let admin = trial.fleet.homes[0].admin.to_string();
    let (ok, said) = highwater(&["cluster", "replace", "2", "--admin", &admin, "--timeout", "100"]);
    assert!(ok, "{said}");
    trial.spawn(2);
    wait_for_leader(&Vec::from_iter(&trial.fleet.homes));
    wait_in_sync(trial.fleet.homes[1].client, "t", 1);
    // It names `u` by its id if it was killed before it had stored that the topic's creation was committed.
    let said = trial.node(2).log_text();
    assert!(said.contains("t/0: the metadata has two histories"), "{said}");
    assert_eq!(said.matches("/0: the metadata has two histories").count(), 2, "{said}");
    assert_eq!(trial.read("t"), ["early", "new"]);
    assert!(!topics(&trial.fleet.homes[1]).lines().any(|line| line.starts_with("u ")));

    assert!(trial.nodes[1].take().unwrap().stop().success());
    for (value, places) in
        [("late-in-t", [true, false]), ("late-in-u", [true, false]), ("early", [true, true])]
    {
        assert_eq!([true, false].map(|is_aside| trial.has_in_segment(is_aside, value)), places, "{value}");
    }
}
