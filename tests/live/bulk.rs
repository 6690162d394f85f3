//! Tests journal files that are adopted as segments, so that bulk data is written only once. They must survive a kill
//! and a change of the shard count, and `log inspect` must be able to check them.

use std::os::unix::fs::FileExt as _;
use std::process::Command;

use highwater_shards::refusals::Feature;

use crate::node::{Home, adopted_files, http_get, wait_for};
use crate::records::{Producer, batch};
use crate::wire::{Conn, NONE};

fn value(partition: i32, offset: i64) -> Vec<u8> {
    format!("{partition}:{offset:07} ").repeat(5000).into_bytes()
}

fn check(home: &Home, records: i64) {
    for partition in 0..2 {
        let read = Conn::open(home.client).unwrap().read_all("bulk", partition, 0);
        assert!(
            read.into_iter()
                .map(|record| record.value.unwrap())
                .eq((0..records).map(|offset| value(partition, offset)))
        );
    }
}

/// Returns whether `log inspect` finds the data directory undamaged, and its report.
fn inspect(home: &Home) -> (bool, String) {
    let output = Command::new(env!("CARGO_BIN_EXE_highwater"))
        .args(["log", "inspect"])
        .arg(&home.data)
        .output()
        .unwrap();
    (output.status.success(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn adopted_files_survive_a_kill_and_another_shard_count() {
    let home = Home::new("bulk")
        .set("storage.journal_file_bytes", "2MiB")
        .set("cluster.topic_defaults.batch_bytes_max", "1MiB")
        .set("storage.checkpoint_bytes", "4MiB");
    let node = home.start();
    let mut conn = Conn::open(home.client).unwrap();
    conn.create_topic("bulk", 2, &[]);
    let mut records = 0;
    let can_link = !Feature::HardLinks.is_refused();
    let is_enough = |records| match can_link {
        true => adopted_files(&home).len() >= 12,
        false => records >= 150 && node.log_text().contains("bulk is written twice"),
    };
    while !is_enough(records) {
        assert!(records < 5000, "no journal file is adopted");
        for partition in 0..2 {
            let bytes =
                batch(1_700_000_000_000, Producer::NOBODY, &[(None, Some(&value(partition, records)))]);
            assert_eq!(conn.produce("bulk", partition, &bytes).unwrap(), (NONE, records));
        }
        records += 1;
    }
    node.kill();
    let node = home.start();
    check(&home, records);
    assert!(node.stop().success());
    let home = home.two_shards();
    let node = home.start();
    check(&home, records);
    assert!(node.stop().success());

    let (is_whole, report) = inspect(&home);
    assert!(is_whole && report.contains("adopted true") == can_link, "{report}");
    if !can_link {
        return;
    }
    for (index, is_damaged) in [("", false), ("no index", true)] {
        std::fs::write(adopted_files(&home)[0].with_extension("index"), index).unwrap();
        let node = home.start();
        check(&home, records);
        assert!(node.stop().success());
        assert_eq!(std::fs::read_to_string(&home.log).unwrap().contains("it from its segment"), is_damaged);
    }
    let file = std::fs::OpenOptions::new().write(true).open(&adopted_files(&home)[0]).unwrap();
    file.write_all_at(&[0xff; 8192], 500_000).unwrap();
    let (is_whole, report) = inspect(&home);
    assert!(!is_whole && report.contains("no valid chunk begins here"), "{report}");
}

#[test]
fn history_is_spliced_and_the_last_topic_of_a_file_is_copied_out_of_it() {
    if Feature::HardLinks.is_refused() {
        return;
    }
    let home = Home::new("evacuation")
        .set("cores.shard_count", "1")
        .set("storage.journal_file_bytes", "4MiB")
        .set("cluster.topic_defaults.batch_bytes_max", "1MiB");
    let node = home.start();
    let mut conn = Conn::open(home.client).unwrap();
    conn.create_topic("bulk", 1, &[]);
    conn.create_topic("doomed", 19, &[]);
    let value = |offset: i64| value(0, offset).repeat(2);
    let mut records = 0;
    while adopted_files(&home).len() < 5 * 20 {
        assert!(records < 500, "no journal file is adopted");
        let bytes = batch(1_700_000_000_000, Producer::NOBODY, &[(None, Some(&value(records)))]);
        for (topic, partition) in (0..19).map(|partition| ("doomed", partition)).chain([("bulk", 0)]) {
            assert_eq!(conn.produce(topic, partition, &bytes).unwrap(), (NONE, records));
        }
        records += 1;
    }
    assert!(node.stop().success());
    let node = home.start();
    let check = || {
        let read = Conn::open(home.client).unwrap().read_all("bulk", 0, 0);
        assert!(read.into_iter().map(|record| record.value.unwrap()).eq((0..records).map(value)));
    };
    let is_in_memory = rustix::fs::statfs(&home.data).unwrap().f_type == 0x0102_1994;
    wait_for("a spliced read", || {
        check();
        let (_, metrics) = http_get(home.admin, "/metrics").unwrap();
        let has_spliced =
            metrics.lines().any(|line| line.contains("sent_bytes_spliced") && !line.ends_with(" 0"));
        (has_spliced || is_in_memory || Feature::Pipes.is_refused()).then_some(())
    });

    let mut delete = Command::new(env!("CARGO_BIN_EXE_highwater"));
    assert!(
        delete
            .args(["topic", "delete", "doomed", "-b", &home.client.to_string()])
            .status()
            .unwrap()
            .success()
    );
    let is_alone = || std::fs::read_dir(home.data.join("partitions")).unwrap().count() == 1;
    wait_for("the evacuation", || (is_alone() && adopted_files(&home).is_empty()).then_some(()));
    check();
    assert!(node.stop().success() && inspect(&home).0);
}
