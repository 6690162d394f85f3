//! Tiered storage in a real engine, with a folder as its bucket.

use std::path::Path;
use std::time::Duration;

use highwater::{Config, Engine, Record, Start, Topic};

use crate::cluster::highwater;
use crate::node::{Home, wait_for};

const RECORDS: u64 = 3000;
const FIRST_MS: i64 = 1_700_000_000_000;

fn start(home: &Home, bucket: Option<&Path>) -> Engine {
    let mut config = Config::new(&home.data);
    (config.cores.shard_count, config.cores.pin) = (Some(2), Some(false));
    (config.cluster.client_addr, config.admin.addr) = (home.client, Some(home.admin));
    let remote = &mut config.storage.remote;
    remote.url = bucket.map(|folder| format!("file://{}", folder.display()));
    (remote.interval, remote.object_bytes) = (Duration::from_millis(200), 128 << 10);
    remote.delete_delay = Duration::ZERO;
    Engine::start(config).unwrap()
}

fn tiered() -> Topic {
    let topic = Topic::new("t").partitions(1).setting("remote.storage.enable", "true");
    topic.setting("retention.ms", "-1").setting("local.retention.ms", "0").setting("segment.bytes", "65536")
}

fn value(offset: u64) -> String {
    format!("{offset:01000}")
}

fn files(folder: &Path) -> usize {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| if entry.path().is_dir() { files(&entry.path()) } else { 1 }).sum()
}

/// Reads to the end, and returns the first offset.
fn read(engine: &Engine, from: Start) -> u64 {
    let (mut consumer, mut offsets) = (engine.consumer("t").from(from).open().unwrap(), Vec::new());
    while offsets.last() != Some(&(RECORDS - 1)) {
        for record in consumer.next().wait().unwrap().iter() {
            assert_eq!(record.value(), Some(value(record.offset()).as_bytes()));
            offsets.push(record.offset());
        }
    }
    assert!(offsets.iter().copied().eq(offsets[0]..RECORDS));
    offsets[0]
}

#[test]
fn consumers_and_queues_read_a_history_that_has_left_the_disk_and_a_new_node_restores_it() {
    let (home, heir) = (Home::new("bucket"), Home::new("bucket-heir"));
    let bucket = home.data.with_file_name("the bucket");
    let engine = start(&home, Some(&bucket));
    engine.create_topic(tiered()).wait().unwrap();
    let producer = engine.producer("t").open().unwrap();
    for first in (0..RECORDS).step_by(30) {
        let send = |at| producer.publish(Record::new(&value(at)).timestamp_ms(FIRST_MS + at as i64));
        Vec::from_iter((first..first + 30).map(send)).into_iter().for_each(|sent| _ = sent.wait().unwrap());
    }
    engine.move_to_core("t", 0, 1).wait().ok();
    let partitions = home.data.join("partitions");
    wait_for("an empty disk", || {
        (files(&bucket.join("topics")) > 10 && files(&partitions) == 0).then_some(())
    });
    assert_eq!(
        (read(&engine, Start::Earliest), read(&engine, Start::TimestampMs(FIRST_MS + 1234))),
        (0, 1234)
    );

    let queue = engine.queue("g", "t").setting("share.auto.offset.reset", "earliest").open().wait().unwrap();
    let job = wait_for("a job", || queue.take(1).wait().unwrap().pop());
    assert_eq!(job.value.as_deref(), Some(value(0).as_bytes()));

    let before = files(&bucket.join("topics"));
    engine.trim("t", 0, 2001).wait().unwrap();
    assert_eq!(read(&engine, Start::Earliest), 2001);
    wait_for("fewer objects", || (files(&bucket.join("topics")) < before).then_some(()));
    engine.stop().unwrap();

    let engine = start(&heir, Some(&bucket));
    let restore = |flags: &str| {
        highwater(&Vec::from_iter(format!("restore bucket{flags} --admin {}", heir.admin).split(' ')))
    };
    let (is_done, said) = restore("");
    assert!(is_done && said.contains("999") && said.contains("nothing was changed"), "{said}");
    assert!(engine.leader("t", 0).is_none());
    let (is_done, said) = restore(" --yes --force");
    assert!(is_done, "{said}");
    assert_eq!(read(&engine, Start::Earliest), 2001);
    assert!(restore(" --yes").1.contains("restored already"));
    engine.delete_topic("t").wait().unwrap();
    wait_for("an empty bucket", || (files(&bucket.join("topics")) == 0).then_some(()));
}

#[test]
fn a_topic_is_tiered_only_with_a_bucket_and_without_compaction() {
    let home = Home::new("no-bucket");
    let engine = start(&home, None);
    let refusal = |topic: Topic| engine.create_topic(topic).wait().unwrap_err().to_string();
    assert!(refusal(tiered()).contains("set `storage.remote.url` on every node"));
    assert!(
        refusal(tiered().setting("cleanup.policy", "compact")).contains("a compacted topic cannot be tiered")
    );
}
