//! Tests that the handles report what is out of bounds, and refuse nothing that is within them.

use super::*;
use crate::metadata::command::{ConfigChange, ConfigOp};
use crate::metadata::request::{AlterConfig, ConfigResource, TopicRef};

/// Returns the next records that a member gets.
fn records_of(member: &mut Group) -> Records {
    loop {
        if let GroupEvent::Records(records) =
            member.next().wait_for(CHANGE_TIMEOUT).expect("an event").unwrap()
        {
            return records;
        }
    }
}

#[test]
fn a_group_commits_only_records_that_it_has_read() {
    with_topic("commit", |engine| {
        engine.create_topic(Topic::new("other").partitions(1)).wait().unwrap();
        let publish =
            |topic| engine.producer(topic).open().unwrap().publish(Record::new("x")).wait().unwrap();
        publish("t");
        let mut member = engine.group("readers", "t").join().unwrap();
        let own = records_of(&mut member);
        for topic in ["t", "other", "other"] {
            publish(topic);
        }
        let ahead = engine.consumer("t").from(Start::Offset(1)).open().unwrap().next().wait().unwrap();
        let of_other_topic = records_of(&mut engine.group("readers", "other").join().unwrap());
        let of_other_group = records_of(&mut engine.group("others", "t").join().unwrap());
        for foreign in [ahead, of_other_topic, of_other_group] {
            assert_eq!(member.commit(&foreign).wait().unwrap_err().kind(), ErrorKind::Invalid);
        }
        member.commit(&own).wait().expect("it has read these");
        member.leave().wait().unwrap();
        let mut member = engine.group("readers", "t").join().unwrap();
        let unread = records_of(&mut member);
        assert_eq!(unread.iter().next().unwrap().offset(), 1);

        let topics = vec![TopicRef::Name("t".into())];
        engine.client().ask_blocking(Request::DeleteTopics { topics, timeout: CHANGE_TIMEOUT }).unwrap();
        engine.create_topic(Topic::new("t").partitions(1)).wait().unwrap();
        assert_eq!(member.commit(&unread).wait(), Err(Error::deleted("t")));
    });
}

#[test]
fn a_member_begins_where_the_log_ended_when_it_joined() {
    with_topic("join-latest", |engine| {
        let producer = engine.producer("t").open().unwrap();
        producer.publish(Record::new("old")).wait().unwrap();
        let mut member = engine.group("readers", "t").from(Start::Latest).join().unwrap();
        producer.publish(Record::new("new")).wait().unwrap();
        assert_eq!(records_of(&mut member).iter().map(|record| record.offset()).collect::<Vec<_>>(), [1]);
    });
}

#[test]
fn a_consumer_that_is_opened_on_a_shard_begins_where_the_log_ended() {
    let folder = std::env::temp_dir().join(format!("highwater-latest-on-shard-{}", std::process::id()));
    let engine = Engine::start(Config::new(&folder).resident(|_| panics::Runner::default())).unwrap();
    engine.create_topic(Topic::new("t").partitions(1)).wait().unwrap();
    let producer = engine.producer("t").open().unwrap();
    producer.publish(Record::new("old")).wait().unwrap();
    let (builder, gates, (sender, opened)) =
        (engine.consumer("t"), engine.env.gates.clone(), std::sync::mpsc::channel());
    let is_shard = move || gates.iter().any(|gate| gate.shares_this_thread());
    assert!(!is_shard());
    let open = move || sender.send((is_shard(), builder.open().unwrap())).unwrap();
    drop(engine.resident::<panics::Runner>().unwrap().call("t", 0, Box::new(open)));
    let (was_on_shard, mut consumer) = opened.recv().unwrap();
    assert!(was_on_shard);
    producer.publish(Record::new("new").timestamp_ms(1)).wait().unwrap();
    assert_eq!(consumer.next().wait().unwrap().iter().map(|record| record.offset()).collect::<Vec<_>>(), [1]);
    drop(engine);
    std::fs::remove_dir_all(&folder).expect("the folder is free");
}

#[test]
fn an_offset_past_the_end_is_reported_once() {
    with_topic("past-the-end", |engine| {
        let producer = engine.producer("t").open().unwrap();
        producer.publish(Record::new("old")).wait().unwrap();
        let mut consumer = engine.consumer("t").from(Start::Offset(2)).open().unwrap();
        let error = consumer.next().wait_for(CHANGE_TIMEOUT).expect("an error").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().starts_with("t/0 has the offsets 0..1; 2 is past its end"), "{error}");
        producer.publish(Record::new("new")).wait().unwrap();
        assert_eq!(consumer.next().wait().unwrap().iter().next().unwrap().offset(), 1);
    });
}

#[test]
fn a_producer_follows_the_size_limit_of_its_topic() {
    with_topic("large", |engine| {
        let allow = |bytes: usize| {
            let change =
                ConfigChange { key: "max.message.bytes".into(), op: ConfigOp::Set(bytes.to_string()) };
            let resources =
                vec![AlterConfig { resource: ConfigResource::Topic("t".into()), changes: vec![change] }];
            let reply =
                engine.client().ask_blocking(Request::AlterConfigs { resources, validate_only: false });
            assert!(matches!(&reply, Some(Reply::AlterConfigs(all)) if all[0].is_ok()), "{reply:?}");
        };
        let (earlier, large) = (engine.producer("t").linger(Duration::MAX).open().unwrap(), vec![7; 2 << 20]);
        let send = |producer: &Producer, value: &[u8], count| {
            (0..count).for_each(|_| drop(producer.try_enqueue(Record::new(value)).unwrap()));
            producer.flush().wait().map_err(|error| error.kind())
        };
        assert_eq!(send(&earlier, &large, 1), Err(ErrorKind::Invalid));
        allow(8 << 20);
        assert_eq!(send(&engine.producer("t").open().unwrap(), &large, 1), Ok(()));
        assert_eq!(send(&earlier, &large, 1), Ok(()));
        let records = engine.consumer("t").from(Start::Earliest).open().unwrap().next().wait().unwrap();
        assert!(records.iter().next().unwrap().value() == Some(&large));
        allow(1000);
        assert_eq!(send(&earlier, &large[..900], 5), Ok(()), "batches shrink with the limit");
        assert_eq!(send(&earlier, &large[..1000], 1), Err(ErrorKind::Invalid));
    });
}

/// Checks that consumers on every node get the records that each leader accepts right after they were opened.
pub fn latest_misses_nothing_after_open(nodes: &[Engine]) {
    nodes[0].create_topic(Topic::new("latest").partitions(12).replicas(1)).wait().unwrap();
    nodes.iter().for_each(|node| block_on(node.env.topic_is_ready("latest")).unwrap());
    let producers: Vec<_> = nodes.iter().map(|node| node.producer("latest").open().unwrap()).collect();
    for node in nodes {
        let mut consumer = node.consumer("latest").from(Start::Latest).open().unwrap();
        let image = node.env.image();
        let leaders = image.topic("latest").unwrap().partitions.iter().map(|state| state.leader);
        let publish = |(partition, leader): (u32, Option<highwater_shards::ids::NodeId>)| {
            let near = &producers[leader.map_or(0, |leader| leader.0 as usize - 1)];
            near.publish(Record::new("x").partition(partition))
        };
        let placed: Vec<_> = (0..).zip(leaders).map(publish).collect();
        let placed = placed.into_iter().map(|at| at.wait().map(|at| (at.partition, at.offset)).unwrap());
        let mut missing: std::collections::BTreeSet<_> = placed.collect();
        while !missing.is_empty() {
            let records =
                consumer.next().wait_for(CHANGE_TIMEOUT).unwrap_or_else(|| panic!("missed {missing:?}"));
            for record in &records.unwrap() {
                missing.remove(&(record.partition(), record.offset()));
            }
        }
    }
}
