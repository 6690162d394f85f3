//! Tests that producers are refused before a disk is full, and that deleting a topic frees its space although another
//! topic has records in the same files.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;
use std::slice::from_ref;

use kafka_protocol::messages::DeleteTopicsRequest;

use crate::cluster::{Fleet, highwater, wait_for_leader};
use crate::harness::load::{leader_of, wait_in_sync};
use crate::harness::small_disk::{BTRFS, EXT4, FileSystem, SmallDisk, XFS, run, small_disk};
use crate::node::{Home, adopted_files, total, wait_for};
use crate::records::{Producer, batch};
use crate::wire::{Conn, NONE, topic_name};

/// XFS needs 300 MiB.
const DISK_BYTES: u64 = 384 << 20;
const RECORD_BYTES: usize = 200_000;
const KAFKA_STORAGE_ERROR: i16 = 56;

/// Writes to the topic `logs`, which is deleted later, and to the topic `orders`, which has one partition and stays.
struct Writer {
    clients: Vec<SocketAddr>,
    leaders: BTreeMap<(&'static str, i32), Conn>,
    logs_partitions: i32,
    /// The rest of each value after its number. The file system cannot compress it.
    noise: Vec<u8>,
    /// The offset and the length of each acknowledged record of `orders`, in the order of their numbers.
    orders: Vec<(i64, usize)>,
}

impl Writer {
    /// Creates both topics with a replica on each of `nodes`.
    fn new<const N: usize>(homes: &[Home], nodes: [usize; N], logs_partitions: i32) -> Self {
        let clients: Vec<SocketAddr> = homes.iter().map(|home| home.client).collect();
        let mut conn = Conn::open(clients[0]).unwrap();
        for (topic, partitions) in [("logs", logs_partitions), ("orders", 1)] {
            if N == 1 {
                conn.create_topic(topic, partitions, &[]);
            } else {
                conn.create_on(topic, &vec![nodes; partitions as usize], &[("min.insync.replicas", "2")]);
                wait_in_sync(clients[0], topic, partitions);
            }
        }
        let mut noise = vec![0; RECORD_BYTES];
        File::open("/dev/urandom").unwrap().read_exact(&mut noise).unwrap();
        Self { clients, leaders: BTreeMap::new(), logs_partitions, noise, orders: Vec::new() }
    }

    fn value(&self, number: usize, len: usize) -> Vec<u8> {
        [&number.to_be_bytes()[..], &self.noise[..len]].concat()
    }

    fn leader(&self, topic: &str, partition: i32) -> Conn {
        wait_for("a leader", || Conn::open(leader_of(&self.clients, topic, partition)?).ok())
    }

    /// Returns the record's offset, or Kafka's error code.
    fn produce(&mut self, topic: &'static str, partition: i32, len: usize) -> Result<i64, i16> {
        let value = self.value(self.orders.len(), len);
        let bytes = batch(1_700_000_000_000, Producer::NOBODY, &[(None, Some(&value))]);
        let mut conn =
            self.leaders.remove(&(topic, partition)).unwrap_or_else(|| self.leader(topic, partition));
        let (error, offset) = conn.produce(topic, partition, &bytes).unwrap();
        if error != NONE {
            return Err(error);
        }
        self.leaders.insert((topic, partition), conn);
        Ok(offset)
    }

    fn order(&mut self, len: usize) -> Result<(), i16> {
        let offset = self.produce("orders", 0, len)?;
        self.orders.push((offset, len));
        Ok(())
    }

    /// Writes to all partitions in turn, until `is_done` or a refusal.
    fn fill(&mut self, is_done: impl Fn(&Self) -> bool) -> Result<(), i16> {
        while !is_done(self) {
            for partition in 0..self.logs_partitions {
                self.produce("logs", partition, RECORD_BYTES)?;
            }
            self.order(RECORD_BYTES)?;
        }
        Ok(())
    }

    /// Fills the disks until producers are refused, and the metric and the status say so.
    fn fill_to_the_floor(&mut self, homes: &[Home]) {
        let admin = homes[0].admin.to_string();
        wait_for("a refusal at the floor", || {
            (self.fill(|_| false) == Err(KAFKA_STORAGE_ERROR)
                && total(homes, "disk_below_floor") > 0
                && highwater(&["cluster", "status", "--admin", &admin]).1.contains("refuses producers"))
            .then_some(())
        });
    }

    fn delete_logs(&self, home: &Home) {
        assert!(!adopted_files(home).is_empty(), "the topics must share files");
        let request = DeleteTopicsRequest::default().with_topic_names(vec![topic_name("logs")]);
        let answer = Conn::open(home.client).unwrap().call(4, &request.with_timeout_ms(60_000)).unwrap();
        assert_eq!(answer.responses[0].error_code, NONE);
    }

    /// Checks that the dead bytes go, that `orders` takes 20 MB more, and that it has all its records.
    fn check_recovery(&mut self, homes: &[Home]) {
        let goal = self.orders.len() + 100;
        wait_for("`orders` to take records", || {
            while self.orders.len() < goal {
                self.order(RECORD_BYTES).ok()?;
            }
            Some(())
        });
        for home in homes {
            wait_for("few dead bytes", || {
                let metric = |name: &str| total(from_ref(home), name);
                // The metric lags behind a deletion, so it counts only once it agrees with the files.
                let (dead, live) = (metric("disk_dead_bytes"), metric("segment_bytes"));
                (dead <= live / 4 && segment_file_bytes(home)?.abs_diff(live + dead) <= live / 50)
                    .then_some(())
            });
            wait_for("room above the floor", || {
                (total(from_ref(home), "disk_below_floor") == 0).then_some(())
            });
            wait_for("a reserve", || home.data.join("reserve.evacuation").exists().then_some(()));
        }
        let records = wait_for("the records", || self.leader("orders", 0).try_read_all("orders", 0, 0).ok());
        for (number, &(offset, len)) in self.orders.iter().enumerate() {
            let record = &records[offset as usize];
            let value = self.value(number, len);
            assert!(record.offset == offset && record.value.as_deref() == Some(&value[..]), "order {number}");
        }
    }
}

/// Returns the size of all files of segments, or `None` if one went meanwhile.
fn segment_file_bytes(home: &Home) -> Option<u64> {
    let mut by_inode = BTreeMap::new();
    for folder in fs::read_dir(home.data.join("partitions")).ok()? {
        for file in fs::read_dir(folder.ok()?.path()).ok()? {
            let path = file.ok()?.path();
            if path.extension().is_some_and(|extension| extension == "log") {
                let file = fs::metadata(path).ok()?;
                by_inode.insert(file.ino(), file.len());
            }
        }
    }
    Some(by_inode.values().sum())
}

fn free_mib(home: &Home) -> u64 {
    let disk = rustix::fs::statvfs(&home.data).unwrap();
    (disk.f_bavail * disk.f_frsize) >> 20
}

fn wait_for_free_mib(home: &Home, mib: u64) {
    wait_for("the space of `logs`", || (free_mib(home) >= mib).then_some(()));
}

/// Runs `case` with one node on ext4, XFS and btrfs. Many machines lack the last two.
fn on_each_file_system(name: &str, logs_partitions: i32, case: impl Fn(&Home, &SmallDisk, &mut Writer)) {
    let kinds: [&'static FileSystem; 3] = [&EXT4, &XFS, &BTRFS];
    for kind in kinds {
        let (mkfs, home) = (kind.mkfs[0], Home::new(name).small_journal().set("cores.shard_count", "1"));
        let disk = match SmallDisk::mount(&home, DISK_BYTES, kind) {
            Ok(disk) => disk,
            Err(why) => {
                // Only what is written to the stream directly is shown for a passing test.
                let line = format!("SKIPPED, {name} with {mkfs}: {why}\n");
                std::io::stderr().write_all(line.as_bytes()).unwrap();
                continue;
            }
        };
        println!("with {mkfs}");
        let home = home.data_in(&disk.folder);
        let node = home.start();
        let mut writer = Writer::new(from_ref(&home), [1], logs_partitions);
        case(&home, &disk, &mut writer);
        writer.check_recovery(from_ref(&home));
        assert!(node.stop().success());
        disk.unmount();
    }
}

#[test]
fn producers_are_refused_at_the_floor_and_deleting_a_topic_admits_them_again() {
    on_each_file_system("floor", 9, |home, _, writer| {
        writer.fill_to_the_floor(from_ref(home));
        assert!(free_mib(home) > 0, "the disk is not full");
        writer.delete_logs(home);
        wait_for_free_mib(home, 128);
    });
}

#[test]
fn deleting_a_topic_on_a_nearly_full_disk_refuses_no_producer() {
    on_each_file_system("nearly-full", 3, |home, _, writer| {
        wait_for("a nearly full disk", || writer.fill(|_| free_mib(home) < 64).ok());
        wait_for("room above the floor", || writer.order(100).ok());
        writer.delete_logs(home);
        wait_for("the space of `logs`", || {
            assert_eq!(writer.order(100), Ok(()), "{} MiB are free", free_mib(home));
            (free_mib(home) >= 144).then_some(())
        });
    });
}

#[test]
fn deleting_a_topic_frees_a_disk_that_another_program_has_filled() {
    on_each_file_system("ballast", 9, |home, disk, writer| {
        wait_for("160 MB of records", || writer.fill(|writer| writer.orders.len() >= 80).ok());
        disk.fill("ballast");
        writer.delete_logs(home);
        wait_for_free_mib(home, 64);
    });
}

fn wait_for_cause(home: &Home, cause: &str) {
    let status = || highwater(&["cluster", "status", "--admin", &home.admin.to_string()]).1;
    wait_for(cause, || status().contains(cause).then_some(()));
    assert_eq!(total(from_ref(home), "disk_below_floor"), 1);
    wait_for("the cause in the log", || fs::read_to_string(&home.log).unwrap().contains(cause).then_some(()));
    assert!(free_mib(home) > 100, "the free space shows nothing");
}

#[test]
fn under_a_hidden_quota_a_node_names_it_starts_and_frees_space() {
    for restarts in [true, false] {
        let home = Home::new("quota").small_journal().two_shards();
        let disk = match SmallDisk::mount(&home, 2 << 30, &BTRFS) {
            Ok(disk) => disk,
            Err(why) => return writeln!(std::io::stderr(), "SKIPPED, no btrfs: {why}").unwrap(),
        };
        let home = home.data_in(&disk.folder);
        for (words, path) in [
            ("quota enable", &disk.folder),
            ("quota rescan -w", &disk.folder),
            ("subvolume create", &home.data),
            ("qgroup limit 320M", &home.data),
        ] {
            run(Command::new("btrfs").args(words.split(' ')).arg(path)).unwrap();
        }
        let mut node = home.start();
        let mut writer = Writer::new(from_ref(&home), [1], 9);
        wait_for("a refusal", || (writer.fill(|_| false) == Err(KAFKA_STORAGE_ERROR)).then_some(()));
        if restarts {
            node.kill();
            // The same quota covers this file.
            disk.fill("data/ballast");
            writer.leaders.clear();
            node = home.start();
        }
        wait_for_cause(&home, "a disk quota has run out");
        wait_for("the needed room in the log", || node.log_text().contains("needed_bytes=").then_some(()));
        writer.delete_logs(&home);
        writer.check_recovery(from_ref(&home));
        assert!(node.stop().success());
        disk.unmount();
    }
}

#[test]
fn without_inodes_a_node_names_them_starts_and_frees_space() {
    const FEW_INODES: FileSystem =
        FileSystem { mkfs: &["mkfs.ext4", "-q", "-F", "-b", "4096", "-N", "512"], mount_options: "loop" };
    let home = Home::new("inodes").small_journal().two_shards();
    let disk = match SmallDisk::mount(&home, 1 << 30, &FEW_INODES) {
        Ok(disk) => disk,
        Err(why) => return writeln!(std::io::stderr(), "SKIPPED, no file system of our own: {why}").unwrap(),
    };
    let home = home.data_in(&disk.folder);
    let take_inodes =
        || (0..).find(|number: &u32| File::create(disk.folder.join(number.to_string())).is_err());
    let node = home.start();
    let mut writer = Writer::new(from_ref(&home), [1], 9);
    wait_for("120 MB of records", || writer.fill(|writer| writer.orders.len() >= 60).ok());
    node.kill();
    take_inodes();
    writer.leaders.clear();
    let node = home.start();
    wait_for_cause(&home, "the disk has run out of inodes");
    writer.delete_logs(&home);
    writer.check_recovery(from_ref(&home));

    wait_for("a refusal of the running node", || {
        take_inodes();
        (writer.order(RECORD_BYTES) == Err(KAFKA_STORAGE_ERROR)).then_some(())
    });
    wait_for_cause(&home, "the disk has run out of inodes");
    (0..100).for_each(|number| fs::remove_file(disk.folder.join(number.to_string())).unwrap());
    writer.check_recovery(from_ref(&home));
    assert!(node.stop().success());
    disk.unmount();
}

#[test]
fn cluster_disk_accounts_for_both_disks_of_a_node() {
    let (home, second_home) = (Home::new("two-disks").small_journal(), Home::new("second-disk"));
    let disks = small_disk(&home, 256 << 20).zip(small_disk(&second_home, 128 << 20));
    let Some((first, second)) = disks else { return };
    let home = home.set("cores.shard_count", "1").data_in(&first.folder);
    fs::create_dir_all(&home.data).unwrap();
    fs::create_dir(second.folder.join("partitions")).unwrap();
    std::os::unix::fs::symlink(second.folder.join("partitions"), home.data.join("partitions")).unwrap();
    for disk in [&first, &second] {
        fs::write(disk.folder.join("foreign"), vec![1; 20 << 20]).unwrap();
    }
    let node = home.start();
    let mut writer = Writer::new(from_ref(&home), [1], 1);
    wait_for("20 MB of records", || writer.fill(|writer| writer.orders.len() >= 50).ok());
    let admin = home.admin.to_string();
    wait_for("the two foreign files as OTHER", || {
        let said = highwater(&["cluster", "disk", "--json", "--admin", &admin]).1;
        let figures: serde_json::Value = serde_json::from_str(&said).ok()?;
        (38..=42).contains(&(figures["nodes"][0]["other_bytes"].as_u64()? >> 20)).then_some(())
    });
    assert!(highwater(&["cluster", "disk", "--admin", &admin]).1.contains("has two disks"));
    assert!(node.stop().success());
    [first, second].iter().for_each(SmallDisk::unmount);
}

#[test]
fn three_nodes_at_their_floors_free_their_disks_and_get_in_sync_again() {
    let mut fleet = Fleet::new("floors", 3);
    let disks: Option<Vec<SmallDisk>> = fleet.homes.iter().map(|home| small_disk(home, 256 << 20)).collect();
    let Some(disks) = disks else { return };
    fleet.homes = fleet.homes.drain(..).zip(&disks).map(|(home, disk)| home.data_in(&disk.folder)).collect();
    fleet.homes.iter_mut().for_each(|home| home.change("cores.shard_count", "2"));
    let (nodes, homes) = (fleet.start(), &fleet.homes[..]);
    wait_for_leader(&Vec::from_iter(homes));
    let mut writer = Writer::new(homes, [1, 2, 3], 9);
    writer.fill_to_the_floor(homes);
    writer.delete_logs(&homes[0]);
    homes.iter().for_each(|home| wait_for_free_mib(home, 80));
    writer.check_recovery(homes);
    wait_in_sync(homes[0].client, "orders", 1);
    drop(nodes);
    disks.iter().for_each(SmallDisk::unmount);
}

#[test]
fn a_subvolume_is_no_second_disk() {
    let home = Home::new("subvolume").small_journal().set("cores.shard_count", "1");
    let disk = match SmallDisk::mount(&home, DISK_BYTES, &BTRFS) {
        Ok(disk) => disk,
        Err(why) => return writeln!(std::io::stderr(), "SKIPPED, no btrfs: {why}").unwrap(),
    };
    let home = home.data_in(&disk.folder);
    fs::create_dir_all(&home.data).unwrap();
    run(Command::new("btrfs").args(["subvolume", "create"]).arg(home.data.join("partitions"))).unwrap();
    let node = home.start();
    let (is_ok, said) = highwater(&["cluster", "disk", "--admin", &home.admin.to_string()]);
    assert!(is_ok && !said.contains("has two disks"), "{said}");
    assert!(node.stop().success());
    disk.unmount();
}

#[test]
fn a_disk_with_sectors_of_16_kib_is_used_through_the_page_cache() {
    let home = Home::new("large-sectors").small_journal().set("cores.shard_count", "1");
    let disk = match SmallDisk::mount_with_sectors(&home, DISK_BYTES, 16 << 10) {
        Ok(disk) => disk,
        Err(why) => return writeln!(std::io::stderr(), "SKIPPED, no such disk: {why}").unwrap(),
    };
    let home = home.data_in(&disk.folder);
    let node = home.start();
    let mut writer = Writer::new(from_ref(&home), [1], 1);
    wait_for("20 MB of records", || writer.fill(|writer| writer.orders.len() >= 50).ok());
    node.kill();
    writer.leaders.clear();
    let node = home.start();
    let (is_sound, said) = highwater(&["log", "verify", "--admin", &home.admin.to_string()]);
    assert!(is_sound, "{said}");
    writer.check_recovery(from_ref(&home));
    let said = highwater(&["tune", "check", home.data.to_str().unwrap()]).1;
    assert!(said.contains("no direct I/O in units of 4 KiB"), "{said}");
    assert!(node.stop().success());
    disk.unmount();
}

#[test]
fn a_bind_mount_from_the_same_file_system_is_known_as_a_mount() {
    let home = Home::new("bind-mounts").small_journal().set("cores.shard_count", "1");
    let Some(disk) = small_disk(&home, DISK_BYTES) else { return };
    let home = home.data_in(&disk.folder);
    let bind = |volume: &str, name: &str| {
        let [volume, folder] = [disk.folder.join(volume), home.data.join(name)];
        [&volume, &folder].into_iter().for_each(|path| fs::create_dir_all(path).unwrap());
        run(Command::new("mount").arg("--bind").arg(volume).arg(folder)).unwrap();
    };
    let unbind = |name: &str| {
        wait_for("the volume to be let go", || run(Command::new("umount").arg(home.data.join(name))).ok())
    };
    let refusal = || highwater(&["config", "check", "--data-dir", home.data.to_str().unwrap()]).1;
    bind("first", "partitions");
    bind("second", "journal-0");
    let node = home.start();
    let mut writer = Writer::new(from_ref(&home), [1], 1);
    wait_for("some records", || writer.fill(|writer| writer.orders.len() >= 5).ok());
    assert!(node.stop().success());
    unbind("partitions");
    assert!(refusal().contains("which is not there"), "{}", refusal());
    bind("second", "partitions");
    assert!(refusal().contains("holds the disk for `journal-0`"), "{}", refusal());
    unbind("partitions");
    bind("first", "partitions");
    let home = home.set("cores.shard_count", "2");
    let node = home.start();
    writer.leaders.clear();
    wait_for("a record", || writer.order(100).ok());
    let records = wait_for("the records", || writer.leader("orders", 0).try_read_all("orders", 0, 0).ok());
    assert_eq!(records.len(), writer.orders.len());
    assert!(node.stop().success());
}

#[test]
fn a_leader_with_a_full_disk_passes_its_producers_to_the_replicas_with_room() {
    let mut fleet = Fleet::new("one-full", 3);
    let Some(disk) = small_disk(&fleet.homes[0], 256 << 20) else { return };
    let first = fleet.homes.remove(0).data_in(&disk.folder);
    fleet.homes.insert(0, first);
    let (nodes, homes) = (fleet.start(), &fleet.homes[..]);
    wait_for_leader(&Vec::from_iter(homes));
    let mut writer = Writer::new(homes, [1, 2, 3], 1);
    let ballast = File::create(disk.folder.join("ballast")).unwrap();
    rustix::fs::fallocate(&ballast, rustix::fs::FallocateFlags::empty(), 0, (free_mib(&homes[0]) - 8) << 20)
        .unwrap();
    wait_for("a refusal", || (writer.order(100) == Err(KAFKA_STORAGE_ERROR)).then_some(()));
    wait_for("a record", || writer.order(100).ok());
    assert_ne!(leader_of(&writer.clients, "orders", 0), Some(homes[0].client));
    // This is the first record that the other partition refuses.
    let produce = r#"echo record | "$0" topic produce logs --bootstrap "$1""#;
    run(Command::new("sh").args([
        "-c",
        produce,
        env!("CARGO_BIN_EXE_highwater"),
        &homes[1].client.to_string(),
    ]))
    .unwrap();
    ballast.set_len(0).unwrap();
    wait_in_sync(homes[0].client, "orders", 1);
    drop((nodes, ballast));
    disk.unmount();
}
