//! Damages the files that hold a node's own metadata, and does what the node then says. Nothing that was acknowledged
//! may be lost, and the node must keep its partition logs.
//!
//! With `HIGHWATER_FILES=all`, every file gets every kind of damage.

use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use crate::cluster::{Fleet, cluster, highwater, topics, wait_for_leader};
use crate::harness::load::{isr_sizes, leader_of};
use crate::node::{Home, Node, http_get, wait_for};
use crate::records::{Producer, batch};
use crate::wire::{Conn, NONE};

const FILES: [&str; 11] = [
    "metadata.redb",
    "metadata.redb-ahead",
    "raft/log.redb",
    "raft/log.redb-ahead",
    "raft/log.journal",
    "raft/log.mark",
    "raft/snapshot",
    "gossip-keys",
    "owner",
    "reserve",
    "LOCK",
];
const REPLACE: &str = "`highwater cluster replace 3`";
const RECORD_BYTES: usize = 10_000;

#[derive(Clone, Copy, PartialEq, Debug)]
enum FileDamage {
    Flip,
    Cut,
    Remove,
    Older,
}

impl FileDamage {
    /// Damages the file `name` in place, so that a running node sees it too. Most files are mostly zeros, so the damage
    /// is in the middle of the other bytes.
    fn apply(self, home: &Home, name: &str) {
        let path = home.data.join(name);
        let mut bytes = fs::read(&path).unwrap();
        let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
        let middle = used.get(used.len() / 2).copied().unwrap_or(bytes.len() / 2);
        match self {
            Self::Flip => bytes[middle] ^= 1,
            Self::Cut => bytes.truncate(middle),
            Self::Remove => return fs::remove_file(path).unwrap(),
            Self::Older => bytes = fs::read(home.root.join("older").join(name)).unwrap(),
        }
        fs::write(path, bytes).unwrap();
    }
}

pub fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    assert!(Command::new("cp").arg("-a").args([from, to]).status().unwrap().success());
}

fn is_ready(home: &Home) -> bool {
    matches!(http_get(home.admin, "/readyz"), Ok((200, _)))
}

/// A cluster of three nodes, of which node 3 is damaged.
struct Trial {
    nodes: Vec<Option<Node>>,
    fleet: Fleet,
    /// The number of replicas of each topic, and how many of its records were acknowledged.
    topics: BTreeMap<&'static str, (usize, u8)>,
    /// The number of topics without records, which stand for acknowledged changes of the metadata.
    marks: usize,
}

impl Trial {
    /// With `has_sole`, node 3 holds the only replica of a topic.
    fn start(name: &str, has_sole: bool) -> Self {
        let mut fleet = Fleet::new(name, 3);
        let homes = fleet.homes.drain(..).map(|home| home.set("cluster.raft.snapshot_threshold", "100"));
        fleet.homes = homes.collect();
        fleet.homes.iter_mut().for_each(|home| home.change("cores.shard_count", "2"));
        let mut trial = Self { nodes: fleet.start(), fleet, topics: [("t", (3, 0))].into(), marks: 0 };
        trial.wait_until_whole(&[]);
        trial.conn().create_on("t", &[[3, 1, 2]], &[("min.insync.replicas", "2")]);
        if has_sole {
            trial.conn().create_on("sole", &[[3]], &[]);
            trial.topics.insert("sole", (1, 0));
        }
        (0..20).for_each(|_| trial.write());
        trial
    }

    fn victim(&self) -> &Home {
        &self.fleet.homes[2]
    }

    fn conn(&self) -> Conn {
        Conn::open(self.fleet.homes[0].client).unwrap()
    }

    fn leader(&self, topic: &str) -> Option<Conn> {
        let clients: Vec<SocketAddr> = self.fleet.homes.iter().map(|home| home.client).collect();
        Conn::open(leader_of(&clients, topic, 0)?).ok()
    }

    /// Writes a record to each topic. A record may be written twice, because an attempt that fails is repeated.
    fn write(&mut self) {
        for (topic, (replicas, count)) in self.topics.clone() {
            let value = [count; RECORD_BYTES];
            let bytes = batch(1_700_000_000_000, Producer::NOBODY, &[(None, Some(&value))]);
            wait_for("a record to be taken", || {
                (self.leader(topic)?.produce(topic, 0, &bytes).ok()?.0 == NONE).then_some(())
            });
            self.topics.insert(topic, (replicas, count + 1));
        }
    }

    fn change_metadata(&mut self) {
        let (name, client) = (format!("mark-{}", self.marks), self.fleet.homes[0].client.to_string());
        wait_for("a new topic", || {
            let create = ["topic", "create", &name, "-p", "1", "-r", "3", "--bootstrap", &client];
            let (ok, said) = highwater(&create);
            (ok || said.contains("exists")).then_some(())
        });
        self.marks += 1;
    }

    /// Makes node 3 write the file, if it is one that not every node has.
    fn provide(&self, name: &str) {
        let (path, home) = (self.victim().data.join(name), self.victim());
        if name == "gossip-keys" && !path.exists() {
            let (secret, admin) = (home.root.join("key"), home.admin.to_string());
            fs::write(&secret, "a second secret for gossip").unwrap();
            let secret = secret.display().to_string();
            let (ok, said) = highwater(&["members", "keys", "install", &secret, "--admin", &admin]);
            assert!(ok, "{said}");
        }
        let mut round = 0;
        wait_for("the file", || {
            path.exists().then_some(()).or_else(|| {
                round += 1;
                let (setting, client) =
                    (format!("segment.ms={}", 9_000_000 + round), home.client.to_string());
                highwater(&["topic", "alter", "t", "--set", &setting, "--bootstrap", &client]);
                None
            })
        });
    }

    fn wait_until_whole(&self, topics: &[(&str, usize)]) {
        let homes: Vec<&Home> = self.fleet.homes.iter().collect();
        wait_for_leader(&homes);
        wait_for("three voters, and all replicas in sync", || {
            let view = cluster(homes[0])?;
            let count = |of: &str, key: &str, value| {
                view[of].as_array().map(|all| all.iter().filter(|item| item[key] == value).count())
            };
            let is_whole = count("members", "votes", true)? == 3 && count("nodes", "fenced", false)? == 3;
            let in_sync =
                |(topic, replicas): &(&str, usize)| isr_sizes(homes[0].client, topic) == [*replicas];
            (is_whole && topics.iter().all(in_sync)).then_some(())
        });
    }

    /// Waits for the next second. A node that is replaced counts its starts from the clock, which must be ahead of them.
    fn victim_to_start(&self) -> &Home {
        let second = || highwater_shards::reactor::clock::wall_ms() / 1000;
        let now = second();
        wait_for("the next second", || (second() > now).then_some(self.victim()))
    }

    /// Starts node 3 as often as a supervisor would, and runs the command if the node names it. Returns whether it did.
    fn follow_the_messages(&mut self) -> bool {
        let admin = self.fleet.homes[0].admin.to_string();
        let mut is_replaced = false;
        fs::write(&self.victim().log, "").unwrap();
        for _ in 0..3 {
            let mut node = self.victim_to_start().spawn();
            let runs = wait_for("node 3 to serve or to end", || {
                let runs = node.is_running();
                if !is_replaced && node.log_text().contains(REPLACE) {
                    let (ok, said) =
                        highwater(&["cluster", "replace", "3", "--admin", &admin, "--timeout", "100"]);
                    assert!(ok, "{said}");
                    is_replaced = true;
                }
                (!runs || is_ready(self.victim())).then_some(runs)
            });
            assert!(!node.log_text().contains("empty data directory"), "{}", node.log_text());
            assert!(runs || is_replaced, "it ended without naming the command:\n{}", node.log_text());
            if runs {
                self.nodes[2] = Some(node);
                return is_replaced;
            }
        }
        panic!("the command did not help:\n{}", fs::read_to_string(&self.victim().log).unwrap());
    }

    fn check(&self) {
        self.wait_until_whole(&Vec::from_iter(self.topics.iter().map(|(name, (all, _))| (*name, *all))));
        for (topic, (_, count)) in &self.topics {
            let read = wait_for("the records", || self.leader(topic)?.try_read_all(topic, 0, 0).ok());
            let mut numbers: Vec<u8> = read.into_iter().map(|record| record.value.unwrap()[0]).collect();
            numbers.dedup();
            assert_eq!(numbers, Vec::from_iter(0..*count), "{topic}");
        }
        assert_eq!(topics(self.victim()).matches("mark-").count(), self.marks);
        let metrics = http_get(self.victim().admin, "/metrics").unwrap().1;
        let lines =
            metrics.lines().filter(|line| line.starts_with("highwater_replication_received_bytes_total"));
        let copied: Vec<usize> =
            lines.map(|line| line.rsplit(' ').next().unwrap().parse().unwrap()).collect();
        assert!(!copied.is_empty() && copied.iter().sum::<usize>() < 10 * RECORD_BYTES, "copied {copied:?}");
    }

    /// Damages one file, while all nodes run or after all were killed. Returns whether the command was needed.
    fn run(&mut self, name: &str, harm: FileDamage, kills_all: bool) -> bool {
        self.provide(name);
        if harm == FileDamage::Older {
            assert!(self.nodes[2].take().unwrap().stop().success());
            copy(&self.victim().data, &self.victim().root.join("older"));
            self.nodes[2] = Some(self.victim_to_start().start());
            self.check();
        }
        self.write();
        self.change_metadata();
        if kills_all {
            self.nodes.drain(..).flatten().for_each(Node::kill);
            harm.apply(self.victim(), name);
            self.nodes = vec![Some(self.fleet.homes[0].spawn()), Some(self.fleet.homes[1].spawn()), None];
        } else {
            harm.apply(self.victim(), name);
            self.write();
            self.change_metadata();
            self.nodes[2].take().unwrap().kill();
        }
        let is_replaced = self.follow_the_messages();
        self.check();
        println!(
            "{name}, {harm:?}, kills all: {kills_all}: {}",
            if is_replaced { "replaced" } else { "healed" }
        );
        is_replaced
    }

    /// Runs the cases, each with whether it needs the command.
    fn run_all(&mut self, kills_all: bool, cases: &[(&str, FileDamage, bool)]) {
        for (name, harm, is_replaced) in cases {
            assert_eq!(self.run(name, *harm, kills_all), *is_replaced, "{name}, {harm:?}");
        }
        if std::env::var("HIGHWATER_FILES").is_ok_and(|which| which == "all") {
            for name in FILES {
                for harm in [FileDamage::Flip, FileDamage::Cut, FileDamage::Remove, FileDamage::Older] {
                    self.run(name, harm, kills_all);
                }
            }
        }
    }

    fn set_aside(&self) -> Vec<String> {
        let names = fs::read_dir(&self.victim().data).unwrap().map(|entry| entry.unwrap().file_name());
        names.map(|name| name.into_string().unwrap()).filter(|name| name.starts_with("damaged-")).collect()
    }
}

#[test]
fn a_node_whose_files_are_damaged_while_it_runs_heals_or_is_replaced_with_its_logs() {
    let cases = [
        ("gossip-keys", FileDamage::Cut, false),
        ("owner", FileDamage::Flip, false),
        ("metadata.redb", FileDamage::Remove, true),
    ];
    Trial::start("files-running", false).run_all(false, &cases);
}

#[test]
fn after_a_kill_of_all_a_damaged_node_returns_with_the_records_that_only_it_has() {
    let cases = [("raft/log.journal", FileDamage::Cut, true), ("raft/log.redb", FileDamage::Remove, true)];
    Trial::start("files-killed", true).run_all(true, &cases);
}

#[test]
fn damaged_metadata_is_set_aside_and_its_logs_go_to_no_other_node_or_cluster() {
    let mut trial = Trial::start("files-foreign", true);
    trial.nodes[2].take().unwrap().kill();
    let garbage = vec![7; 10_000];
    for name in ["metadata.redb", "metadata.redb-ahead"] {
        fs::write(trial.victim().data.join(name), &garbage).unwrap();
    }
    let other = Fleet::new("files-other", 1);
    let _other = other.start();
    for (id, words) in [(4, "belongs to node 3"), (3, "belongs to cluster")] {
        let mut stray = other.home(id, crate::node::free_port());
        stray.change("cores.shard_count", "2");
        stray.data.clone_from(&trial.victim().data);
        let (_, said) = stray.start_refused();
        assert!(said.contains(words), "{said}");
    }
    let [aside] = &trial.set_aside()[..] else { panic!("{:?}", trial.set_aside()) };
    assert_eq!(fs::read(trial.victim().data.join(aside).join("metadata.redb")).unwrap(), garbage);
    let (status, said) = trial.victim_to_start().start_refused();
    assert!(status.code() == Some(1) && said.lines().last().unwrap().contains(REPLACE), "{status}: {said}");
    assert!(trial.follow_the_messages());
    trial.check();

    // An operator replaces a node that is whole. An empty disk must not take the place of the only replica.
    trial.nodes[2].take().unwrap().kill();
    let admin = trial.fleet.homes[0].admin.to_string();
    let (ok, said) = highwater(&["cluster", "replace", "3", "--admin", &admin, "--timeout", "100"]);
    assert!(ok && said.contains("only with its partition logs"), "{said}");
    let empty = trial.fleet.home(3, trial.fleet.peers[2]);
    fs::create_dir(&empty.data).unwrap();
    fs::copy(trial.victim().data.join("owner"), empty.data.join("owner")).unwrap();
    let (_, said) = empty.start_refused();
    assert!(said.contains("Put the old one back"), "{said}");
    let (_, said) = trial.victim_to_start().start_refused();
    assert!(said.lines().last().unwrap().contains("Start it again"), "{said}");
    trial.nodes[2] = Some(trial.victim_to_start().start());
    trial.check();
}

#[test]
fn a_standalone_node_is_told_to_restore_a_backup_and_nothing_is_moved() {
    let home = Home::new("files-alone").small_journal();
    let (older, whole) = (home.root.join("older"), home.root.join("whole"));
    for (topic, to) in [("first", &older), ("second", &whole)] {
        let node = home.start();
        Conn::open(home.client).unwrap().create_topic(topic, 1, &[]);
        assert!(node.stop().success());
        copy(&home.data, to);
    }
    let remove = |name: &str| FileDamage::Remove.apply(&home, name);
    let harms: [&dyn Fn(); 4] = [
        &|| remove("metadata.redb"),
        &|| FileDamage::Cut.apply(&home, "raft/log.journal"),
        &|| {
            ["metadata.redb", "metadata.redb-ahead"]
                .into_iter()
                .for_each(|name| FileDamage::Older.apply(&home, name))
        },
        &|| copy(&older.join("raft"), &home.data.join("raft")),
    ];
    for harm in harms {
        copy(&whole, &home.data);
        harm();
        for _ in 0..2 {
            fs::write(&home.log, "").unwrap();
            let mut node = home.spawn();
            wait_for("the node to end or to serve", || (!node.is_running() || is_ready(&home)).then_some(()));
            let said = node.log_text();
            assert!(said.contains("`highwater restore node`") && !said.contains("cluster replace"), "{said}");
            assert!(home.data.join("raft/log.redb").exists());
        }
    }
}
