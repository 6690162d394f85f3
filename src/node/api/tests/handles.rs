//! Tests what handles offer beside publishing and reading, on a cluster. So some leaders are on other nodes.

use std::time::Duration;

use futures_util::StreamExt;

use crate::api::{Engine, ErrorKind, Event, GroupEvent, Record, Records, Remote, Start, Topic};
use crate::handle::block_on;

fn create(nodes: &[Engine], name: &str, partitions: u32) {
    nodes[0].create_topic(Topic::new(name).partitions(partitions).replicas(3)).wait().unwrap();
    nodes.iter().for_each(|node| block_on(node.env.topic_is_ready(name)).unwrap());
}

fn values(records: &Records) -> Vec<String> {
    records.iter().map(|record| String::from_utf8(record.value().unwrap().into()).unwrap()).collect()
}

pub fn consumers_choose_pause_and_meet_trimmed_logs(nodes: &[Engine]) {
    let mut events = nodes[1].events();
    ["left", "right"].into_iter().for_each(|name| create(nodes, name, 3));
    assert!(block_on(
        StreamExt::any(&mut events, async |event| event == Ok(Event::TopicCreated { topic: "right".into() }))
    ));
    let remote = Remote::connect(&nodes[2].addresses().clients.unwrap().to_string()).unwrap();
    let long = "compressible ".repeat(100);
    for (topic, partition) in [("left", 0), ("left", 1), ("left", 2), ("right", 0)] {
        let producer = remote.producer(topic);
        #[cfg(feature = "compression")]
        let producer = producer.compression(crate::api::Compression::Zstd);
        let producer = producer.open().unwrap();
        for value in ["old", &long] {
            producer.publish(Record::new(value).partition(partition)).wait().unwrap();
        }
        nodes[0].trim(topic, partition, 1).wait().unwrap();
    }
    let builder = remote.consumer("left").partitions(&[1, 2]).topic("right").from(Start::Earliest);
    assert_eq!(builder.clone().partitions(&[3]).open().unwrap_err().kind(), ErrorKind::Unknown);
    let mut consumer = builder.open().unwrap();
    consumer.pause(1);
    let mut seen = Vec::new();
    for step in 0..3 {
        if step == 2 {
            assert!(consumer.next().wait_for(Duration::from_millis(50)).is_none());
            consumer.resume(1);
            seen.sort();
        }
        let records = block_on(StreamExt::next(&mut consumer)).unwrap().unwrap();
        assert_eq!((values(&records), records.high_watermark()), (vec![long.clone()], 2));
        seen.push(format!("{}:{}", records.topic(), records.partition()));
    }
    assert_eq!(seen, ["left:2", "right:0", "left:1"]);
    nodes[1].delete_topic("right").wait().unwrap();
    assert_eq!((nodes[1].leader("right", 0), nodes[1].leader("left", 0).is_some()), (None, true));
}

pub fn transactions_move_records_and_offsets_together(nodes: &[Engine]) {
    create(nodes, "in", 1);
    create(nodes, "out", 3);
    let (engine, input) = (&nodes[1], nodes[0].producer("in").open().unwrap());
    let next = |group: &mut crate::api::Group| loop {
        if let GroupEvent::Records(records) = block_on(StreamExt::next(group)).unwrap().unwrap() {
            break records;
        }
    };
    input.publish(Record::new("a")).wait().unwrap();
    let (mut group, mut zombie) =
        (engine.group("copiers", "in").join().unwrap(), engine.transaction("copy").wait().unwrap());
    let (records, mut transaction) = (next(&mut group), nodes[2].transaction("copy").wait().unwrap());
    zombie.publish("out", Record::new("fenced")).unwrap();
    assert!(zombie.commit().wait().unwrap_err().to_string().contains("another writer"));
    transaction.publish("out", Record::new("aborted")).unwrap();
    transaction.abort();
    (0..3).for_each(|partition| transaction.publish("out", Record::new("A").partition(partition)).unwrap());
    transaction.consumed(&group, &records).unwrap();
    transaction.commit().wait().unwrap();
    group.leave().wait().unwrap();
    let mut output = engine.consumer("out").from(Start::Earliest).open().unwrap();
    (0..3).for_each(|_| assert_eq!(values(&output.next().wait().unwrap()), ["A"]));

    input.publish(Record::new("b")).wait().unwrap();
    let mut group = engine.group("copiers", "in").join().unwrap();
    assert_eq!(group.seek(5, Start::Earliest).unwrap_err().kind(), ErrorKind::Invalid);
    assert_eq!(values(&next(&mut group)), ["b"]);
    group.seek(0, Start::Earliest).unwrap();
    assert_eq!(values(&next(&mut group))[0], "a");
    group.commit_offset(0, 0).wait().unwrap();
    group.leave().wait().unwrap();
    assert_eq!(values(&next(&mut engine.group("copiers", "in").join().unwrap()))[0], "a");
}

pub fn changes_of_the_store_are_told(nodes: &[Engine]) {
    let store = nodes[0].store();
    store.put("watched/a", "1").wait().unwrap();
    let mut changes = nodes[2].store().watch("watched/");
    assert_eq!(changes.next().wait().unwrap(), ("watched/a".into(), Some("1".into())));
    store.put("other", "2").wait().unwrap();
    store.delete("watched/a").wait().unwrap();
    assert_eq!(changes.next().wait().unwrap(), ("watched/a".into(), None));
}
