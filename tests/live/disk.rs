//! Tests a node on a disk that fills up and on a disk that fails. The disk is a small file system of its own.
//!
//! On such a disk, a produce fails with a Kafka error, or the node stops with a message. Nothing acked is ever lost.
//! Mounting needs rights that not every machine gives; without them the tests say why they did not run.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use kafka_protocol::messages::DeleteTopicsRequest;

use crate::cluster::{Fleet, highwater, leader, topics, wait_for_leader};
use crate::harness::small_disk::{BTRFS, SmallDisk, run, small_disk};
use crate::node::{Home, Node, total, wait_for};
use crate::records::{Producer, batch};
use crate::wire::{Conn, NONE, change, topic_name};

/// The exit status of a node whose storage failed, as `highwater --help` lists it.
const STORAGE: i32 = 5;

/// Lets producers go on until the disk is really full. `space.rs` tests the floor.
fn without_floor(home: Home) -> Home {
    home.set("storage.free_bytes_min", "0")
}

fn value(n: i64) -> Vec<u8> {
    n.to_be_bytes().iter().copied().cycle().take(200_000).collect()
}

/// Produces record number `n`. Returns the node's answer.
fn produce(conn: &mut Conn, n: i64) -> std::io::Result<(i16, i64)> {
    // What was refused may be in the log all the same, so the producer must be idempotent.
    let producer = Producer { id: 7000, epoch: 0, sequence: i32::try_from(n).unwrap() };
    conn.produce("t", 0, &batch(1_700_000_000_000 + n, producer, &[(None, Some(&value(n)))]))
}

/// Produces records until a request fails. Returns the total number of acked records, and the Kafka error code. The
/// code is `None` if the connection failed instead.
fn produce_until_it_fails(node: &Node, mut acked: i64, most: i64) -> (i64, Option<i16>) {
    let Ok(mut conn) = Conn::open(node.client) else { return (acked, None) };
    while acked < most {
        match produce(&mut conn, acked) {
            Ok((NONE, offset)) => assert_eq!(offset, acked),
            Ok((error, _)) => return (acked, Some(error)),
            Err(_) => return (acked, None),
        }
        acked += 1;
    }
    panic!("{most} records fit on a disk that is smaller than them");
}

/// Checks that everything acked is there, in order and whole. Returns how many records the node holds.
fn check_held(node: &Node, acked: i64) -> i64 {
    let records = Conn::open(node.client).unwrap().read_all("t", 0, 0);
    assert!(records.len() >= usize::try_from(acked).unwrap(), "{acked} acked, {} held", records.len());
    for (n, record) in (0..).zip(&records) {
        assert!(record.offset == n && record.value.as_deref() == Some(&value(n)[..]), "record {n}");
    }
    i64::try_from(records.len()).unwrap()
}

/// Checks how the node reacted to a disk failure.
///
/// - If `error` is `Some`, it must be Kafka's storage error or generic server error.
/// - If `error` is `None`, the node must exit by itself and print one of `words`.
fn goes_on_or_says(node: &mut Node, error: Option<i16>, words: &[&str]) {
    match error {
        // Error 56 is KAFKA_STORAGE_ERROR, after which clients try again. Error -1 is the general one.
        Some(error) => assert!(error == 56 || error == -1, "produce on a full disk: error {error}"),
        None => {
            let status = node.wait_exit();
            let log = node.log_text();
            assert_eq!(status.code(), Some(STORAGE), "{status}\n{log}");
            assert!(words.iter().any(|word| log.contains(word)), "it must say why it ended:\n{log}");
        }
    }
}

#[test]
fn a_full_disk_refuses_produces_and_loses_nothing_acked() {
    let home = without_floor(Home::new("full").small_journal());
    let Some(disk) = small_disk(&home, 200 << 20) else { return };
    let ballast = disk.folder.join("ballast");
    let home = home.data_in(&disk.folder);
    let mut node = home.start();
    Conn::open(node.client).unwrap().create_topic("t", 1, &[]);
    run(Command::new("fallocate").args(["-l", "100MiB"]).arg(&ballast)).unwrap();

    let (mut acked, error) = produce_until_it_fails(&node, 0, 1000);
    assert!(acked > 0);
    goes_on_or_says(&mut node, error, &["space"]);
    if node.is_running() {
        assert_eq!(check_held(&node, acked), acked, "what was refused is not there");
        // Records can still be read, and further produces are refused again and not left hanging. A checkpoint may
        // have made room for some.
        let (still, error) = produce_until_it_fails(&node, acked, 1000);
        goes_on_or_says(&mut node, error, &["space"]);
        acked = still;
    }
    // The node is killed and started again while the disk is still full.
    drop(node);
    check_held(&home.start(), acked);

    fs::remove_file(&ballast).unwrap();
    let node = home.start();
    let mut next = check_held(&node, acked);
    let mut conn = Conn::open(node.client).unwrap();
    for _ in 0..50 {
        assert_eq!(produce(&mut conn, next).unwrap(), (NONE, next), "space is back");
        next += 1;
    }
    assert!(node.stop().success());
    let node = home.start();
    assert_eq!(check_held(&node, next), next);
    assert!(node.stop().success());
    disk.unmount();
}

/// The checkpoint of the first stop says "clean" until another replaces it, which a full disk prevents.
#[test]
fn another_shard_count_on_a_full_disk_loses_nothing_that_is_only_in_a_journal() {
    let home = Home::new("full-reshard").small_journal().two_shards();
    let Some(disk) = small_disk(&home, 200 << 20) else { return };
    let mut home = home.data_in(&disk.folder);
    assert!(home.start().stop().success());
    let node = home.start();
    let mut conn = Conn::open(node.client).unwrap();
    conn.create_topic("t", 1, &[]);
    for n in 0..5 {
        assert_eq!(produce(&mut conn, n).unwrap(), (NONE, n));
    }
    node.kill();
    // The next start would remove a journal file that the kill has left unfinished, and so have room.
    for journal in ["journal-0", "journal-1"] {
        let files = fs::read_dir(home.data.join(journal)).unwrap().map(|file| file.unwrap().path());
        let unfinished = files.filter(|path| path.extension().is_some_and(|it| it == "preparing"));
        unfinished.for_each(|path| fs::remove_file(path).unwrap());
    }
    disk.fill("ballast");
    home.change("cores.shard_count", "1");
    let (status, log) = home.start_refused();
    assert_eq!(status.code(), Some(STORAGE), "{log}");
    assert!(log.contains("too full") && log.contains("shards was 2"), "{log}");

    home.change("cores.shard_count", "2");
    check_held(&home.start(), 5);
    fs::remove_file(disk.folder.join("ballast")).unwrap();
    home.change("cores.shard_count", "1");
    check_held(&home.start(), 5);
    disk.unmount();
}

/// Returns the total size of the files in the direct subfolders of `folder`.
fn bytes_in(folder: &Path) -> u64 {
    let folders = fs::read_dir(folder).unwrap().flatten();
    // One may be removed meanwhile.
    let files = folders.filter_map(|folder| fs::read_dir(folder.path()).ok()).flatten().flatten();
    files.filter_map(|file| Some(file.metadata().ok()?.len())).sum()
}

#[test]
fn a_node_starts_without_a_free_byte_and_deleting_a_topic_makes_room() {
    // Journal files are too large to be adopted as such segments.
    delete_on_a_full_disk(Home::new("brimful").small_journal(), &[("segment.bytes", "4194304")]);
}

/// The database of a young node has no free page, so it has to grow for the deletion.
#[test]
fn a_running_node_deletes_a_topic_without_a_free_byte() {
    let home = Home::new("brimful-running").small_journal();
    let Some(disk) = small_disk(&home, 200 << 20) else { return };
    let home = home.data_in(&disk.folder);
    let node = home.start();
    let mut conn = Conn::open(node.client).unwrap();
    conn.create_topic("t", 1, &[]);
    assert_eq!(produce(&mut conn, 0).unwrap(), (NONE, 0));
    disk.fill("ballast");
    let request = DeleteTopicsRequest::default().with_topic_names(vec![topic_name("t")]);
    assert_eq!(conn.call(4, &request.with_timeout_ms(20_000)).unwrap().responses[0].error_code, NONE);
    assert!(home.data.join("reserve").exists(), "one file stays for the next start");
    node.kill();
    disk.unmount();
}

/// Checks that deleting a topic frees disk space even if its segments are journal files that the partition took over
/// ("adopted"). The journal keeps using such a file until a checkpoint.
#[test]
fn deleting_a_topic_of_adopted_files_makes_room_too() {
    delete_on_a_full_disk(
        Home::new("brimful-bulk").small_journal().set("storage.checkpoint_bytes", "16MiB"),
        &[],
    );
}

fn delete_on_a_full_disk(home: Home, settings: &[(&str, &str)]) {
    let Some(disk) = small_disk(&home, 200 << 20) else { return };
    let home = without_floor(home).data_in(&disk.folder);
    let node = home.start();
    let mut conn = Conn::open(node.client).unwrap();
    conn.create_topic("old", 1, settings);
    conn.create_topic("t", 1, &[]);
    // When it goes, there is room for the next journal file and for records that wait to be moved to segments.
    for n in 0..300 {
        let old = batch(1_700_000_000_000 + n, Producer::NOBODY, &[(None, Some(&value(n)))]);
        assert_eq!(conn.produce("old", 0, &old).unwrap(), (NONE, n));
    }
    for n in 0..5 {
        assert_eq!(produce(&mut conn, n).unwrap(), (NONE, n));
    }
    // Deleting the topic frees only what has come from the journal to its segment. After a kill that begins anew.
    let moved = || {
        wait_for("most records to be in their segment", || {
            (bytes_in(&home.data.join("partitions")) > 20 << 20).then_some(())
        });
    };
    moved();
    node.kill();
    // The first start may free some space, which is then filled again. So the second start has nothing left to free.
    for incarnation in ["first", "second"] {
        disk.fill(incarnation);
        let node = home.start();
        check_held(&node, 5);
        moved();
        node.kill();
    }
    let mut node = home.start();
    let (acked, error) = produce_until_it_fails(&node, check_held(&node, 5), 1000);
    assert!(error.is_some() && node.is_running(), "produces are refused and the node goes on");
    let held = check_held(&node, acked);
    let mut conn = Conn::open(node.client).unwrap();
    let request = DeleteTopicsRequest::default().with_topic_names(vec![topic_name("old")]);
    let answer = conn.call(4, &request.with_timeout_ms(60_000)).unwrap();
    assert_eq!(answer.responses[0].error_code, NONE);
    crate::node::wait_for("a produce that works again", || {
        (produce(&mut conn, held).unwrap() == (NONE, held)).then_some(())
    });
    check_held(&node, held + 1);
    assert!(node.stop().success());
    disk.unmount();
}

/// With `fallocate` refused, the reserve has to be written, as on ZFS.
#[test]
fn on_a_full_disk_that_copies_on_write_a_node_deletes_topics_and_starts_more_than_once() {
    let home = Home::new("cow").small_journal();
    let disk = match SmallDisk::mount(&home, 320 << 20, &BTRFS) {
        Ok(disk) => disk,
        // Many kernels lack this file system.
        Err(why) => return writeln!(std::io::stderr(), "SKIPPED, no btrfs: {why}").unwrap(),
    };
    let home = home.data_in(&disk.folder);
    let start = || {
        let mut command = home.command();
        command.env("HIGHWATER_REFUSE", "fallocate");
        let mut node = home.spawn_as(command);
        node.wait_ready();
        node
    };
    let mut node = start();
    let mut conn = Conn::open(node.client).unwrap();
    conn.create_topic("old", 1, &[]);
    conn.create_topic("t", 1, &[]);
    assert_eq!(produce(&mut conn, 0).unwrap(), (NONE, 0));
    let written =
        || fs::metadata(home.data.join("reserve.evacuation")).ok().filter(|file| file.len() == 8 << 20);
    wait_for("the reserve for an evacuation", written);

    disk.fill("running");
    let request = DeleteTopicsRequest::default().with_topic_names(vec![topic_name("old")]);
    assert_eq!(conn.call(4, &request.with_timeout_ms(60_000)).unwrap().responses[0].error_code, NONE);
    for incarnation in ["first", "second"] {
        node.kill();
        disk.fill(incarnation);
        node = start();
        check_held(&node, 1);
    }
    fs::remove_file(disk.folder.join("running")).unwrap();
    wait_for("a whole reserve", || fs::metadata(home.data.join("reserve.3")).ok());

    // A snapshot shares the blocks of the reserve in the same way.
    node.kill();
    let copy = disk.folder.join("snapshot");
    run(Command::new("cp").args(["-r", "--reflink=always"]).arg(&home.data).arg(copy)).unwrap();
    disk.fill("last");
    let node = home.spawn();
    wait_for("the warning", || node.log_text().contains("gave no room: a snapshot").then_some(()));
}

#[test]
fn a_running_node_takes_produces_again_when_space_returns() {
    let home = without_floor(Home::new("space").small_journal());
    let Some(disk) = small_disk(&home, 200 << 20) else { return };
    let ballast = disk.folder.join("ballast");
    let home = home.data_in(&disk.folder);
    let mut node = home.start();
    Conn::open(node.client).unwrap().create_topic("t", 1, &[]);
    run(Command::new("fallocate").args(["-l", "100MiB"]).arg(&ballast)).unwrap();
    let (acked, error) = produce_until_it_fails(&node, 0, 1000);
    goes_on_or_says(&mut node, error, &["space"]);
    fs::remove_file(&ballast).unwrap();
    if !node.is_running() {
        node = home.start();
    }
    let held = check_held(&node, acked);
    let mut conn = Conn::open(node.client).unwrap();
    crate::node::wait_for("a produce that works again", || {
        (produce(&mut conn, held).unwrap() == (NONE, held)).then_some(())
    });
    check_held(&node, held + 1);
    drop(node);
    check_held(&home.start(), held + 1);
}

#[test]
fn a_dying_disk_stops_the_node_with_a_message_and_loses_nothing_acked() {
    let home = Home::new("dying").small_journal();
    let Some(disk) = small_disk(&home, 1 << 30) else { return };
    let home = home.data_in(&disk.folder);
    let mut node = home.start();
    Conn::open(node.client).unwrap().create_topic("t", 1, &[]);

    let (acked, error) = std::thread::scope(|scope| {
        let writer = scope.spawn(|| produce_until_it_fails(&node, 0, 100_000));
        let mut conn = Conn::open(node.client).unwrap();
        crate::node::wait_for("records before the disk dies", || {
            (conn.list_offset("t", 0, crate::wire::LATEST).unwrap().1 >= 20).then_some(())
        });
        disk.die().unwrap();
        writer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    });
    assert!(acked >= 20);
    assert_ne!(error, Some(NONE));
    // Nothing can be promised on this disk any more, so the node must not go on as if nothing had happened.
    let status = node.wait_exit();
    let log = node.log_text();
    assert_eq!(status.code(), Some(STORAGE), "{status}\n{log}");
    assert!(log.contains("Read-only") || log.contains("Input/output"), "{log}");
    drop(node);

    disk.unmount();
    // Another process may still have the dead file system in a copy of the mount namespace, as `ip -n` makes one.
    // Mounting the same file would then return that file system, so a copy of the file is mounted.
    let copy = disk.image.with_extension("copy");
    run(Command::new("cp").arg(&disk.image).arg(&copy)).unwrap();
    fs::rename(copy, &disk.image).unwrap();
    disk.mount_again().unwrap();
    let node = home.start();
    check_held(&node, acked);
    assert!(node.stop().success());
    disk.unmount();
}

#[test]
fn a_metadata_leader_whose_disk_is_full_hands_over_and_catches_up_when_space_returns() {
    let mut fleet = Fleet::new("full-leader", 3);
    let Some(disk) = small_disk(&fleet.homes[0], 128 << 20) else { return };
    let full = fleet.homes.remove(0).small_journal().data_in(&disk.folder);
    let (node, _others) = (full.spawn(), fleet.start());
    let other = &fleet.homes[0];
    wait_for_leader(&[&full, other, &fleet.homes[1]]);
    let mut conn = Conn::open(other.client).unwrap();
    conn.create_on("t", &[[2]], &[]);
    // The node would release this file, and its disk would not stay full.
    fs::remove_file(full.data.join("reserve.1")).unwrap();
    disk.fill("ballast");
    // The Raft journal is preallocated, so it takes many changes until the log needs space.
    let mut value = 0;
    wait_for("the full leader to hand over", || {
        if node.log_text().contains("transfer leadership to node") {
            return Some(());
        }
        if leader(other)?.0 != 1 {
            highwater(&["cluster", "transfer-leader", "--to", "1", "--admin", &other.admin.to_string()]);
            return None;
        }
        for _ in 0..10 {
            value += 1;
            conn.call(0, &change("t", value)).unwrap();
        }
        None
    });
    assert!(node.log_text().contains("no space left: this node takes no change of the metadata"));
    wait_for("another leader", || leader(other).filter(|(id, _)| *id != 1));
    wait_for("a change while the disk is full", || {
        highwater(&["topic", "create", "meanwhile", "--bootstrap", &other.client.to_string()]);
        topics(other).contains("meanwhile").then_some(())
    });
    let leads = total(std::slice::from_ref(&full), "raft_is_leader");
    let log = node.log_text();
    assert!(leads == 0 && !log.contains("available again, accepting metadata changes"), "{leads}\n{log}");
    fs::remove_file(disk.folder.join("ballast")).unwrap();
    wait_for("the former leader to catch up", || topics(&full).contains("meanwhile").then_some(()));
    node.kill();
    disk.unmount();
}
