//! Tests partitions and connections that change cores, and cores that are kept for chosen topics.

use std::fs;
use std::io::{Read, Write};
use std::path::PathBuf;
use std::process::Command;

use kafka_protocol::messages::FetchRequest;

use crate::cluster::highwater;
use crate::node::{Home, example, http_get, wait_for};
use crate::records::{Producer, batch, read_batches};
use crate::shards::by_shard;
use crate::tls::pki::{Ca, connect};
use crate::tls::with_tls;
use crate::wire::{Conn, FETCH_VERSION, NONE, fetch_request};

fn run(home: &Home, line: &str) -> (bool, String) {
    highwater(&Vec::from_iter(format!("{line} --admin {} --timeout 100", home.admin).split(' ')))
}

fn move_to(home: &Home, what: &str, core: usize) {
    let (ok, said) = run(home, &format!("partition move {what} --core {core}"));
    assert!(ok, "{said}");
}

fn replicas(home: &Home) -> Vec<usize> {
    by_shard(home, "shard_partitions")
}

#[test]
fn a_partition_moves_under_a_producer_and_a_waiting_fetch_and_stays_after_a_kill() {
    let mut home = Home::new("handoffs").several_shards(1);
    let mut node = home.start();
    Conn::open(home.client).unwrap().create_topic("t", 1, &[]);
    let (id, epoch) = Conn::open(home.client).unwrap().init_producer_id().unwrap();
    let numbered =
        |sequence: i32| batch(1, Producer { id, epoch, sequence }, &[(None, Some(&sequence.to_be_bytes()))]);
    let mut sent = 0;
    for (round, core) in [1, 0, 1, 2, 0, 2].into_iter().enumerate() {
        let (mut producer, mut consumer) =
            (Conn::open(home.client).unwrap(), Conn::open(home.client).unwrap());
        consumer.send(FETCH_VERSION, &fetch_request("t", 0, sent.into(), 600_000, 1)).unwrap();
        move_to(&home, "t", (core + 1) % 3);
        let first = sent;
        std::thread::scope(|scope| {
            let moving = scope.spawn(|| move_to(&home, "t:0", core));
            while sent == first || !moving.is_finished() {
                (sent..sent + 5).for_each(|n| producer.send_produce("t", 0, -1, &numbered(n)).unwrap());
                (sent..sent + 5)
                    .for_each(|n| assert_eq!(producer.receive_produce().unwrap(), (NONE, n.into())));
                sent += 5;
            }
        });
        let answer = consumer.receive::<FetchRequest>(FETCH_VERSION).unwrap();
        let records = answer.responses[0].partitions[0].records.clone().unwrap();
        assert_eq!(read_batches(&records)[0].offset, i64::from(first));
        if round % 2 == 1 {
            node.kill();
            node = home.start();
        }
        assert_eq!(replicas(&home)[core], 1);
    }
    assert!(http_get(home.admin, "/api/cores?only=near").unwrap().1.contains("busy_percent"));
    move_to(&home, "t", 1);
    assert!(http_get(home.admin, "/api/handoffs").unwrap().1.contains(r#""to":1"#));
    node.kill();
    home.change("cores.shard_count", "2");
    let node = home.start();
    let mut conn = Conn::open(home.client).unwrap();
    assert_eq!(conn.produce("t", 0, &numbered(sent - 1)).unwrap(), (NONE, (sent - 1).into()), "a repeat");
    let values = conn.read_all("t", 0, 0).into_iter().map(|record| record.value.unwrap());
    assert!(values.eq((0..sent).map(|n| n.to_be_bytes().to_vec())));
    move_to(&home, "t", 1);
    move_to(&home, "t", 0);
    assert!(node.stop().success());
    let (ok, said) = highwater(&["log", "inspect", home.data.to_str().unwrap()]);
    assert!(ok, "{said}");
}

/// Returns a killed node with two shards, each of which has one record in its journal. It is to start with one shard.
fn before_a_start_with_fewer_shards(name: &str) -> Home {
    let mut home = Home::new(name).two_shards();
    let node = home.start();
    let mut conn = Conn::open(home.client).unwrap();
    conn.create_topic("t", 2, &[]);
    for partition in 0..2 {
        let record = batch(1, Producer::NOBODY, &[(None, Some(b"kept"))]);
        assert_eq!(conn.produce("t", partition, &record).unwrap(), (NONE, 0));
    }
    node.kill();
    home.change("cores.shard_count", "1");
    home
}

#[test]
fn a_start_with_fewer_shards_notices_that_the_last_journal_is_lost() {
    let home = before_a_start_with_fewer_shards("lost-last");
    fs::remove_dir_all(home.data.join("journal-1")).unwrap();
    let _node = home.start();
    let (ok, said) = run(&home, "log verify");
    assert!(!ok && said.contains("accept-loss"), "{said}");
}

#[test]
fn a_new_journal_that_loses_all_its_files_is_noticed() {
    let mut home = Home::new("lost-files").set("cores.shard_count", "1");
    // The first journal is that of a new node, and the second is made by a change of the shards.
    for topic in ["first", "second"] {
        let node = home.start();
        let mut conn = Conn::open(home.client).unwrap();
        conn.create_topic(topic, 1, &[]);
        let record = batch(1, Producer::NOBODY, &[(None, Some(b"lost"))]);
        assert_eq!(conn.produce(topic, 0, &record).unwrap(), (NONE, 0));
        node.kill();
        let journals = (0..2).flat_map(|shard| fs::read_dir(home.data.join(format!("journal-{shard}"))));
        let files = journals.flatten().map(|entry| entry.unwrap().path());
        files.filter(|file| !file.ends_with("checkpoint")).for_each(|file| fs::remove_file(file).unwrap());
        let node = home.start();
        let (ok, said) = run(&home, "log verify");
        assert!(!ok && said.contains(&format!("{topic}:0")), "{said}");
        let (ok, said) = run(&home, "partition accept-loss --all --yes");
        assert!(ok && node.stop().success(), "{said}");
        home.change("cores.shard_count", "2");
    }
}

fn redistribute_and_fail(home: &Home) {
    let _taken = std::net::TcpListener::bind(home.admin).unwrap();
    assert!(home.start_refused().1.contains("redistributed the partition logs"));
}

#[test]
fn a_journal_that_is_lost_right_after_a_change_of_the_shards_is_noticed() {
    let mut home = before_a_start_with_fewer_shards("lost-new");
    home.change("cores.shard_count", "3");
    redistribute_and_fail(&home);
    for shard in 1..3 {
        fs::remove_dir_all(home.data.join(format!("journal-{shard}"))).unwrap();
    }
    home.change("cores.shard_count", "1");
    let _node = home.start();
    let (ok, said) = run(&home, "log verify");
    assert!(!ok && said.contains("accept-loss"), "{said}");
}

#[test]
fn a_start_that_fails_after_it_has_removed_a_journal_leaves_no_sign_of_a_loss() {
    let home = before_a_start_with_fewer_shards("removed-last");
    redistribute_and_fail(&home);
    let node = home.start();
    let (ok, said) = run(&home, "log verify");
    assert!(ok && !node.log_text().contains("disagree"), "{said}\n{}", node.log_text());
    let mut conn = Conn::open(home.client).unwrap();
    assert_eq!([0, 1].map(|partition| conn.read_all("t", partition, 0).len()), [1, 1]);
}

/// Copies each group of files of a running node, once it has written checkpoints.
fn copies_of(home: &Home, groups: &[&[&str]]) -> Vec<Vec<(PathBuf, Vec<u8>)>> {
    let (ok, said) = run(home, "log verify");
    assert!(ok, "{said}");
    let copy = |name: &&str| (home.data.join(name), fs::read(home.data.join(name)).unwrap());
    groups.iter().map(|names| names.iter().map(copy).collect()).collect()
}

#[test]
fn a_single_replica_keeps_all_records_when_files_from_before_its_handoffs_come_back() {
    let names =
        [&["journal-0/checkpoint"][..], &["journal-1/checkpoint"], &["metadata.redb", "metadata.redb-ahead"]];
    let home = Home::new("older")
        .two_shards()
        .set("storage.journal_file_bytes", "5MiB")
        .set("cores.balance", "false");
    let mut node = home.start();
    let mut sent = 0_i32;
    let mut write = || {
        let record = batch(1, Producer::NOBODY, &[(None, Some(&sent.to_be_bytes()))]);
        let answer = wait_for("an append", || {
            Conn::open(home.client).ok()?.produce("t", 0, &record).ok().filter(|answer| answer.0 == NONE)
        });
        assert_eq!(answer.1, i64::from(sent), "records are lost");
        sent += 1;
        sent
    };
    Conn::open(home.client).unwrap().create_topic("t", 1, &[]);
    for older in 1..1 << names.len() {
        move_to(&home, "t", 0);
        write();
        let copies = copies_of(&home, &names);
        move_to(&home, "t", 1);
        write();
        copies_of(&home, &[]);
        // Only the new owner's journal has this record.
        write();
        node.kill();
        let chosen = copies.iter().enumerate().filter(|(bit, _)| older >> bit & 1 == 1);
        for (path, bytes) in chosen.flat_map(|(_, files)| files) {
            println!("round {older}: {} is older", path.display());
            fs::write(path, bytes).unwrap();
        }
        node = home.start();
        let count = write();
        let values = Conn::open(home.client)
            .unwrap()
            .read_all("t", 0, 0)
            .into_iter()
            .map(|record| record.value.unwrap());
        assert!(values.eq((0..count).map(|n| n.to_be_bytes().to_vec())));
    }
}

/// Moves a partition twice, and waits each time until its only client needs no message between shards any more.
fn assert_follows(home: &Home, mut conn: Conn<impl Read + Write>) {
    conn.create_topic("t", 1, &[]);
    let (record, mut offset) = (batch(1, Producer::NOBODY, &[(None, Some(b"a"))]), 0);
    for core in [1, 2] {
        move_to(home, "t", core);
        wait_for("the client to be on the partition's core", || {
            let before = by_shard(home, "mail_sent_total");
            (0..50).for_each(|_| conn.send_produce("t", 0, -1, &record).unwrap());
            (offset..offset + 50).for_each(|n| assert_eq!(conn.receive_produce().unwrap(), (NONE, n)));
            offset += 50;
            (by_shard(home, "mail_sent_total") == before).then_some(())
        });
    }
    assert!(by_shard(home, "connections_moved_total")[2] > 0);
}

#[test]
fn a_client_follows_its_partition_also_over_tls() {
    let home = Home::new("follow").several_shards(1);
    let _node = home.start();
    assert_follows(&home, Conn::open(home.client).unwrap());
    let ca = Ca::new("first");
    let home = with_tls(Home::new("follow-tls"), &ca).several_shards(1);
    let _node = home.start();
    assert_follows(&home, connect(home.client, ca.client(None)));
}

#[test]
fn rebalance_evens_out_the_cores_and_a_reserved_core_is_cleared_and_kept() {
    let home = Home::new("reserved").several_shards(1);
    let node = home.start();
    let mut conn = Conn::open(home.client).unwrap();
    conn.create_topic("bulk", 6, &[]);
    move_to(&home, "bulk", 2);
    let (_, said) = run(&home, "cluster rebalance");
    assert!(said.contains("0 to 6 -> 2 to 2") && said.contains("moves 4 replicas to other cores"), "{said}");
    assert!(run(&home, "cluster rebalance --execute").0);
    assert_eq!(replicas(&home), [2, 2, 2]);
    assert!(run(&home, "cluster rebalance").1.contains("the cluster is balanced"));
    node.stop();

    let home = home.set("cores.reserved", "[quotes=2]");
    let _node = home.start();
    wait_for("the reserved core to be empty", || (replicas(&home) == [3, 3, 0]).then_some(()));
    Conn::open(home.client).unwrap().create_topic("quotes", 2, &[]);
    assert_eq!(replicas(&home), [3, 3, 2]);
    for (what, core) in [("bulk:0", 2), ("quotes:0", 0)] {
        let (ok, said) = run(&home, &format!("partition move {what} --core {core}"));
        assert!(!ok && said.contains("`cores.reserved`"), "{said}");
    }
}

#[test]
fn a_polling_thread_reads_its_orders_back() {
    let cores = rustix::thread::sched_getaffinity(None).unwrap();
    let Some(core) = (0..rustix::thread::CpuSet::MAX_CPU).filter(|core| cores.is_set(*core)).nth(1) else {
        return std::io::stderr().write_all(b"SKIPPED, the example `polling` needs two cores\n").unwrap();
    };
    let home = Home::new("polling");
    assert!(
        Command::new(example("polling"))
            .arg(core.to_string())
            .current_dir(&home.root)
            .status()
            .unwrap()
            .success()
    );
}
