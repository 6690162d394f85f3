//! Queues in a real engine: the embedded worker, the commands, and the metrics.

use std::collections::BTreeSet;

use highwater::{Config, Engine, ErrorKind, Job, Queue, Record, Topic};
use serde_json::Value;

use crate::cluster::highwater;
use crate::harness::own_process::is_alone;
use crate::node::{Home, http_get, wait_for};

fn start(home: &Home, shards: u32) -> Engine {
    let mut config = Config::new(&home.data);
    (config.cores.shard_count, config.cores.pin) = (Some(shards), Some(false));
    (config.cluster.client_addr, config.admin.addr) = (home.client, Some(home.admin));
    Engine::start(config).unwrap()
}

fn publish(engine: &Engine, partition: u32, values: std::ops::Range<u32>) {
    let producer = engine.producer("jobs").open().unwrap();
    let sent = Vec::from_iter(
        values.map(|value| producer.publish(Record::new(&value.to_string()).partition(partition))),
    );
    sent.into_iter().for_each(|sent| _ = sent.wait().unwrap());
}

fn take(queue: &Queue, count: usize) -> Vec<Job> {
    let mut jobs = Vec::new();
    while jobs.len() < count {
        jobs.extend(queue.take(count - jobs.len()).wait().unwrap());
    }
    jobs
}

fn values(jobs: &[Job]) -> BTreeSet<u32> {
    jobs.iter().map(|job| str::from_utf8(job.value.as_ref().unwrap()).unwrap().parse().unwrap()).collect()
}

fn command(home: &Home, words: &str) -> Result<String, String> {
    let (ok, said) = highwater(&Vec::from_iter(format!("{words} -b {}", home.client).split(' ')));
    if ok { Ok(said) } else { Err(said) }
}

fn first_partition(home: &Home) -> Value {
    serde_json::from_str::<Value>(&command(home, "group describe g --json").unwrap()).unwrap()[0]["partitions"][0].take()
}

#[test]
fn locks_move_with_their_partition_and_what_is_accepted_stays_so_on_other_cores() {
    // A child that another test is just starting would keep the admin port in use over the restart.
    if !is_alone() {
        return;
    }
    let home = Home::new("queue");
    let engine = start(&home, 2);
    engine.create_topic(Topic::new("jobs").partitions(2)).wait().unwrap();
    publish(&engine, 0, 900..901);
    let open = |engine: &Engine| {
        engine.queue("g", "jobs").setting("share.record.lock.duration.ms", 600_000).open().wait().unwrap()
    };
    let (one, other) = (open(&engine), open(&engine));
    publish(&engine, 0, 0..10);
    publish(&engine, 1, 10..12);
    // A worker that finds a leader slow asks the next one too, and would then lock more jobs than it wants.
    let mine = take(&one, 12);
    publish(&engine, 1, 12..20);
    let theirs = take(&other, 8);
    assert!(values(&[&mine[..], &theirs].concat()).into_iter().eq(0..20), "the group begins at the end");
    for (partition, core) in [(0, 0), (0, 1), (1, 1), (1, 0)] {
        engine.move_to_core("jobs", partition, core).wait().unwrap();
    }
    let (accepted, released) = mine.split_at(11);
    one.accept(accepted).wait().unwrap();
    assert_eq!(one.accept(&theirs).wait().unwrap_err().kind(), ErrorKind::Evicted);
    drop(other);
    let again = take(&one, 8);
    assert_eq!((values(&again), again[0].delivery), (values(&theirs), 2));
    one.accept(&again).wait().unwrap();
    one.release(released).wait().unwrap();
    engine.stop().unwrap();
    assert_eq!(one.take(1).wait().unwrap_err().kind(), ErrorKind::Stopped);

    let engine = start(&home, 3);
    let queue = open(&engine);
    let jobs = take(&queue, 1);
    assert_eq!((values(&jobs), jobs[0].delivery), (values(released), 2));
    command(&home, "topic add-partitions jobs --total 3").unwrap();
    publish(&engine, 2, 20..22);
    assert!(values(&take(&queue, 2)).into_iter().eq(20..22), "a new partition is consumed whole");
    engine.delete_topic("jobs").wait().unwrap();
    assert!(queue.take(1).wait().is_err());
    assert!(!command(&home, "topic list").unwrap().contains("__highwater"));
    engine.stop().unwrap();
}

#[test]
fn an_operator_sees_dead_letters_wait_and_puts_them_back_once() {
    let home = Home::new("letters");
    let engine = start(&home, 2);
    engine.create_topic(Topic::new("jobs").partitions(1)).wait().unwrap();
    publish(&engine, 0, 0..5);
    let refused =
        engine.queue("g", "jobs").setting("share.delivery.count.limit", 0).open().wait().unwrap_err();
    assert!(refused.to_string().contains("from 1 to"), "{refused}");
    assert!(
        command(&home, "group alter g --set errors.deadletterqueue.topic.name=dlq.g")
            .unwrap()
            .contains("dlq.g")
    );
    let builder = engine.queue("g", "jobs").setting("share.auto.offset.reset", "earliest");
    let queue = builder.setting("share.record.lock.duration.ms", 600_000).open().wait().unwrap();
    let jobs = take(&queue, 4);
    queue.reject(&jobs[..2]).wait().unwrap();
    queue.release(&jobs[2..3]).wait().unwrap();
    let said = command(&home, "group describe g").unwrap();
    assert!(said.contains("create the topic dlq.g") && said.contains("offset 2, 1 time"), "{said}");
    let row = first_partition(&home);
    assert_eq!(
        ["waiting", "in_flight", "retried", "dying"].map(|key| row[key].as_u64().unwrap()),
        [2, 1, 1, 2]
    );
    let (metrics, page) =
        (http_get(home.admin, "/metrics").unwrap().1, http_get(home.admin, "/api/queues?name=g").unwrap().1);
    assert!(metrics.contains(r#"highwater_queue_rejected_total{group="g",topic="jobs"} 2"#), "{metrics}");
    assert_eq!(serde_json::from_str::<Value>(&page).unwrap()["queues"][0]["partitions"][0]["dying"], 2);

    engine
        .create_topic(Topic::new("dlq.g").setting("errors.deadletterqueue.group.enable", "true"))
        .wait()
        .unwrap();
    queue.accept(take(&queue, 2).iter().chain(&jobs[3..])).wait().unwrap();
    wait_for("the dead letters", || (first_partition(&home)["lag"] == 0).then_some(()));
    assert_eq!(command(&home, "group redrive g").unwrap(), "put 2 records back into g\n");
    let back = take(&queue, 2);
    assert_eq!((values(&back), back[0].delivery), (BTreeSet::from([0, 1]), 1));
    queue.accept(&back).wait().unwrap();
    assert_eq!(command(&home, "group redrive g").unwrap(), "put 0 records back into g\n");

    command(&home, "group reset-offsets g --to 3 --execute").unwrap();
    assert_eq!(values(&take(&queue, 2)), BTreeSet::from([3, 4]));
    assert!(command(&home, "group list").unwrap().contains("share"));
    command(&home, "group delete g").unwrap();
    assert_eq!(queue.take(1).wait().unwrap_err().kind(), ErrorKind::Unknown);
    assert!(command(&home, "group describe g").is_err());
    engine.stop().unwrap();
}
