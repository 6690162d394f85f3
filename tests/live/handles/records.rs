//! Producers and consumers.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use highwater::{Consumer, ErrorKind, Outcome, Producer, Record, Start, Topic};

use super::fleet::{Alone, Mixed, OWN};
use crate::node::{PATIENCE, wait_for};

/// Returns the offsets and values of the next records, or the kind of the error.
fn next(consumer: &mut Consumer) -> Result<Vec<(u64, String)>, ErrorKind> {
    let records =
        consumer.next().wait_for(PATIENCE).expect("records or an error").map_err(|error| error.kind())?;
    Ok(records.iter().map(|of| (of.offset(), String::from_utf8_lossy(of.value().unwrap()).into())).collect())
}

fn read(consumer: &mut Consumer, count: usize) -> Vec<String> {
    let mut values = Vec::new();
    while values.len() < count {
        values.extend(next(consumer).unwrap().into_iter().map(|(_, value)| value));
    }
    values
}

fn publish(producer: &Producer, prefix: &str, count: usize) -> Vec<String> {
    let values = Vec::from_iter((0..count).map(|number| format!("{prefix}{number}")));
    values.iter().for_each(|value| _ = producer.publish(Record::new(value).partition(0)).wait().unwrap());
    values
}

#[test]
fn records_keep_the_order_of_their_calls_while_the_buffer_is_full() {
    let node = Alone::start("handles");
    node.engine.create_topic(Topic::new("t").partitions(1)).wait().unwrap();
    let producer = node.engine.producer("t").buffer_bytes(1000).open().unwrap();
    let calls = Vec::from_iter((0..400).map(|_| producer.publish(Record::new(&[7; 100]))));
    let offsets = Vec::from_iter(calls.into_iter().rev().map(|call| call.wait().unwrap().offset));
    assert_eq!(offsets, Vec::from_iter((0..400).rev()));
}

#[test]
fn a_remote_consumer_does_not_read_a_topic_that_is_made_again_at_the_old_offsets() {
    let node = Alone::start("handles");
    let make = |prefix, count| {
        node.engine.create_topic(Topic::new("t").partitions(1)).wait().unwrap();
        publish(&node.engine.producer("t").open().unwrap(), prefix, count)
    };
    let old = make("old", 3);
    let remote = node.remote();
    // It asks for nothing more until the program takes these, and so does not see the time without a topic.
    let mut consumer = remote.consumer("t").from(Start::Offset(3)).open().unwrap();
    let mut other = remote.consumer("t").from(Start::Earliest).open().unwrap();
    assert_eq!(read(&mut other, 3), old);
    drop(other);
    consumer.pause(0);
    node.engine.delete_topic("t").wait().unwrap();
    let new = make("new", 5);
    consumer.seek(0, Start::Offset(3)).ok();
    consumer.resume(0);
    assert_eq!(next(&mut consumer), Err(ErrorKind::Unknown));
    assert_eq!(read(&mut remote.consumer("t").from(Start::Earliest).open().unwrap(), 5), new);
}

#[test]
fn a_remote_producer_takes_what_the_topic_takes() {
    let node = Alone::start("handles");
    let remote = node.remote();
    for (topic, limit) in [("small", 16 << 10), ("large", 4 << 20)] {
        let topic = Topic::new(topic).partitions(1).setting("max.message.bytes", limit.to_string());
        node.engine.create_topic(topic).wait().unwrap();
    }
    let small = remote.producer("small").linger(Duration::from_secs(3600)).open().unwrap();
    let calls = Vec::from_iter((0..1000).map(|_| small.publish(Record::new(&[7; 100]))));
    small.flush().wait().unwrap();
    assert_eq!(
        Vec::from_iter(calls.into_iter().map(|call| call.wait().unwrap().offset)),
        Vec::from_iter(0..1000)
    );
    remote.producer("large").open().unwrap().publish(Record::new(&vec![7; 2 << 20])).wait().unwrap();
    for producer in [small, node.engine.producer("small").open().unwrap()] {
        let calls = [16 << 10, (16 << 10) - 80].map(|len| producer.publish(Record::new(&vec![7; len])));
        drop(producer);
        let [refused, taken] = calls.map(|call| call.wait());
        assert!(refused.unwrap_err().to_string().contains("max.message.bytes"));
        taken.unwrap();
    }
}

#[test]
fn an_election_that_loses_records_is_told_to_the_consumer_and_not_to_the_producer() {
    let mut cluster = Mixed::start("handles");
    cluster.create_on(
        "t",
        &[[1, 2]],
        &[("min.insync.replicas", "1"), ("unclean.leader.election.enable", "true")],
    );
    let remote = cluster.remote();
    let producer = cluster.engine.producer("t").open().unwrap();
    let builders = [cluster.engine.consumer("t"), remote.consumer("t")];
    let mut consumers = builders.map(|builder| builder.from(Start::Earliest).open().unwrap());
    let kept = publish(&producer, "kept", 4);
    cluster.kill(2);
    let lost = publish(&producer, "lost", 6);
    consumers.iter_mut().for_each(|consumer| assert_eq!(read(consumer, 10), [&kept[..], &lost].concat()));
    cluster.kill(1);
    cluster.restart(2);
    cluster.wait_for_leader("t", 0, |leader| leader == 2);
    let new = publish(&producer, "new", 12);
    for consumer in &mut consumers {
        assert_eq!(next(consumer).map_err(|kind| format!("{kind:?}")), Err("Truncated".into()));
        assert_eq!(read(consumer, 12), new);
    }
}

/// Node 1 stays frozen, so only a timeout of the old request could end these waits otherwise. The times are printed.
#[test]
fn handles_turn_to_the_new_leader_while_the_old_one_is_silent() {
    let cluster = Mixed::start("handles");
    cluster.create_on("t", &[[1, 2, OWN]], &[]);
    cluster.create_on("sole", &[[1]], &[]);
    let remote = cluster.remote();
    let producers =
        [cluster.engine.producer("t"), remote.producer("t")].map(|builder| builder.open().unwrap());
    let mut consumers =
        [cluster.engine.consumer("t"), remote.consumer("t")].map(|builder| builder.open().unwrap());
    let brief =
        |builder: highwater::api::ProducerBuilder| builder.timeout(Duration::from_secs(1)).open().unwrap();
    let impatient = [cluster.engine.producer("sole"), remote.producer("sole")].map(brief);
    producers.iter().for_each(|producer| drop(publish(producer, "before", 1)));
    consumers.iter_mut().for_each(|consumer| drop(read(consumer, 2)));
    impatient.iter().for_each(|producer| {
        _ = wait_for("an acknowledgement", || producer.publish(Record::new("x")).wait().ok())
    });
    cluster.freeze(1);
    let frozen = Instant::now();
    let calls = producers.each_ref().map(|producer| producer.publish(Record::new("after")));
    let doomed = impatient.each_ref().map(|producer| producer.publish(Record::new("x")));
    // A new producer of a `Remote` must not ask only the silent node for its id.
    let late = remote.producer("t").open().unwrap().publish(Record::new("after"));
    cluster.wait_for_leader("t", 0, |leader| leader != 1);
    let elected = frozen.elapsed();
    let offsets =
        BTreeSet::from_iter(calls.into_iter().chain([late]).map(|call| call.wait().unwrap().offset));
    assert_eq!(offsets, BTreeSet::from([2, 3, 4]));
    consumers.iter_mut().for_each(|consumer| assert_eq!(read(consumer, 3), ["after"; 3]));
    println!(
        "a new leader after {elected:.2?}, and all handles went on {:.2?} later",
        frozen.elapsed() - elected
    );
    doomed.into_iter().for_each(|call| assert_eq!(call.wait().unwrap_err().outcome(), Outcome::Unknown));
    println!("timeouts of 1 s had ended after {:.2?}", frozen.elapsed());
}

#[test]
fn a_timeout_covers_the_wait_for_room_and_for_a_producer_id() {
    let node = Alone::start("handles");
    node.engine.create_topic(Topic::new("t").partitions(1)).wait().unwrap();
    let remote = node.remote();
    let producers =
        [remote.producer("t").buffer_bytes(1).timeout(Duration::from_millis(200)).open().unwrap()];
    let Alone { engine, .. } = node;
    engine.stop().unwrap();
    for mut call in [(); 3].map(|()| producers[0].publish(Record::new("x"))) {
        assert!(call.wait_for(PATIENCE).expect("the timeout ends the wait").unwrap_err().is_retriable());
    }
}

#[test]
fn a_busy_partition_is_read_beside_idle_ones_on_another_node() {
    let cluster = Mixed::start("handles");
    cluster.create_on("t", &[[1]; 8], &[]);
    let (producer, mut consumer) =
        (cluster.engine.producer("t").open().unwrap(), cluster.engine.consumer("t").open().unwrap());
    let mut times = Vec::new();
    for partition in [0, 0, 0, 5, 0, 0, 7, 0, 0] {
        let began = Instant::now();
        let call = producer.publish(Record::new("x").partition(partition));
        assert_eq!(consumer.next().wait().unwrap().partition(), partition);
        times.push(began.elapsed());
        call.wait().unwrap();
    }
    println!("from `publish` to the consumer: {times:.2?}");
}

#[test]
fn an_invalid_record_fails_alone_and_every_flush_hears_of_it() {
    let node = Alone::start("handles");
    node.engine
        .create_topic(Topic::new("t").partitions(1).setting("cleanup.policy", "compact"))
        .wait()
        .unwrap();
    let mut reasons = BTreeSet::new();
    for builder in [node.engine.producer("t"), node.remote().producer("t")] {
        let producer = builder.linger(Duration::from_secs(3600)).open().unwrap();
        let record = |number| if number == 19 { Record::new("x") } else { Record::new("x").key("k") };
        let calls = Vec::from_iter((0..20).map(|number| producer.publish(record(number))));
        assert_eq!([producer.flush(), producer.flush()].map(|flush| flush.wait().is_err()), [true; 2]);
        let mut outcomes = Vec::from_iter(calls.into_iter().map(|call| call.wait()));
        reasons.insert(outcomes.pop().unwrap().unwrap_err().to_string());
        assert!(outcomes.into_iter().map(|placed| placed.unwrap().offset).is_sorted());
    }
    assert_eq!(reasons.len(), 1, "{reasons:?}");
}

#[test]
fn records_without_a_key_avoid_a_partition_without_a_leader() {
    let mut cluster = Mixed::start("handles");
    cluster.create_on("t", &[[1], [OWN]], &[]);
    cluster.kill(1);
    wait_for("the partition to be offline", || cluster.engine.leader("t", 0).is_none().then_some(()));
    let producer = cluster.engine.producer("t").open().unwrap();
    for _ in 0..10 {
        assert_eq!(producer.publish(Record::new("x")).wait().unwrap().partition, 1);
    }
}

#[test]
fn a_member_commits_nothing_into_a_topic_that_is_made_again() {
    let node = Alone::start("handles");
    let make = |prefix, count| {
        node.engine.create_topic(Topic::new("t").partitions(1)).wait().unwrap();
        publish(&node.engine.producer("t").open().unwrap(), prefix, count)
    };
    let first_records = |group: &mut highwater::Group| loop {
        if let highwater::GroupEvent::Records(records) = group.next().wait().unwrap() {
            return records;
        }
    };
    make("old", 5);
    let mut member = node.remote().group("g", "t").join().unwrap();
    let old = first_records(&mut member);
    // This ends the member's fetch, which would have told it of the deletion.
    publish(&node.engine.producer("t").open().unwrap(), "more", 1);
    node.engine.delete_topic("t").wait().unwrap();
    make("new", 8);
    assert!(member.commit(&old).wait().is_err());
    drop(member);
    let new = first_records(&mut node.engine.group("g", "t").join().unwrap());
    assert_eq!(new.iter().next().unwrap().offset(), 0);
}

#[test]
fn a_builder_takes_the_keys_of_a_cluster_one_by_one() {
    let builder = highwater::api::EngineBuilder::new().set("cluster.mode", "cluster").unwrap();
    assert!(builder.set("cluster.seeds", "[127.0.0.1:1]").unwrap().set("cluster.mode", "crowd").is_err());
}
