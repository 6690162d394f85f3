//! Tests of a resident in a whole node. The node is built on another copy of this crate, with its own trait `Resident`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use highwater::{
    AppendId, Caller, Config, Core, Engine, ErrorKind, Partition, ReadId, Record, Records, Resident, Result,
    Topic as NewTopic,
};
use highwater_shards::ids::NodeId;

use crate::handle::block_on_for;
use crate::kafka::messages::offsets::{DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic};
use crate::metadata::image::Image;

include!("ledger.rs");

#[test]
fn a_followed_topic_loses_records_only_on_request_and_then_calls_say_so() {
    let folder = std::env::temp_dir().join(format!("highwater-resident-trimmed-{}", std::process::id()));
    let start =
        || Engine::start(Config::new(&folder).resident(|_| Ledger::default())).expect("the node starts");
    let call = |engine: &Engine, call| engine.resident::<Ledger>().unwrap().call("transfers", 0, call).wait();
    let engine = start();
    for topic in ["other", "transfers"] {
        engine.create_topic(NewTopic::new(topic).partitions(1)).wait().expect("a new topic");
    }
    let retention = |image: &Image, topic| image.topic(topic).unwrap().config.get("retention.ms").cloned();
    let mut images = engine.env.images.clone();
    let is_kept = images.wait_for(|image| retention(image, "transfers").as_deref() == Some("-1"));
    assert!(block_on_for(&mut Box::pin(is_kept), Duration::from_secs(30)).is_some(), "retention is off");
    assert_eq!(retention(&engine.env.image(), "other"), None);

    call(&engine, Call::Book(1000)).unwrap();
    assert_eq!(call(&engine, Call::Balance), Ok(1000));
    let partitions = vec![DeleteRecordsPartition { partition_index: 0, offset: 1 }];
    let topics = vec![DeleteRecordsTopic { name: "transfers".into(), partitions }];
    let (client, request) =
        (engine.env.connection(NodeId(1)), DeleteRecordsRequest { topics, timeout_ms: 120_000 });
    let deleted = crate::handle::block_on(client.call(0..=2, Duration::from_secs(120), request)).unwrap();
    assert_eq!(deleted.topics[0].partitions[0].low_watermark, 1);
    drop((client, engine));
    assert_eq!(call(&start(), Call::Balance), Ok(1000), "the save covers the deleted record");

    // A node that never led the partition has no save.
    std::fs::remove_dir_all(folder.join("residents")).unwrap();
    let error = call(&start(), Call::Balance).unwrap_err();
    assert!(error.to_string().starts_with("transfers/0: the records 0..1 were deleted"), "{error}");
    std::fs::remove_dir_all(&folder).unwrap();
}

#[test]
fn state_comes_back_from_its_saves_or_else_from_the_log() {
    let folder = std::env::temp_dir().join(format!("highwater-resident-{}", std::process::id()));
    let start = || {
        let mut config = Config::new(&folder);
        config.cores.shard_count = Some(2);
        let engine = Engine::start(config.resident(|_| Ledger::default())).expect("the node starts");
        let calls = engine.resident::<Ledger>().expect("there is one");
        (engine, move |partition, call| calls.call("transfers", partition, call))
    };
    let (engine, call) = start();
    assert_eq!(call(0, Call::Balance).wait().unwrap_err().kind(), ErrorKind::Unknown);
    engine.create_topic(NewTopic::new("transfers").partitions(4)).wait().expect("a new topic");
    let booked: Vec<_> = (0..100).map(|n| call(n % 4, Call::Book(5))).collect();
    assert!((0..).zip(booked).all(|(n, offset)| offset.wait() == Ok(n / 4)), "calls keep their order");
    let producer = engine.producer("transfers").open().unwrap();
    producer.publish(Record::new(&(-25_i64).to_le_bytes()).partition(1)).wait().unwrap();
    assert_eq!(call(1, Call::Sleep).wait(), Ok(2));
    assert_eq!(call(1, Call::Balance).wait(), Ok(100));
    // Partition 1 is read from its own core and from the other one.
    for asked in 0..4 {
        let sum = |from| call(asked, Call::Sum(1, from)).wait();
        assert_eq!([0, 24, 26].map(sum), [Ok(100), Ok(-20), Ok(0)]);
        assert_eq!(
            sum(27).unwrap_err().to_string(),
            "transfers/1 has the offsets 0..26; 27 is outside of them"
        );
        assert_eq!(sum(u64::MAX).unwrap_err().kind(), ErrorKind::Invalid);
    }
    assert_eq!(call(1, Call::Flood).wait(), Ok(crate::resident::core::READS_MAX as i64));
    engine.stop().expect("a clean end");
    assert_eq!(call(1, Call::Balance).wait().unwrap_err().kind(), ErrorKind::Stopped);

    for applied in [0, 26] {
        let (engine, call) = start();
        assert_eq!((call(1, Call::Balance).wait(), call(3, Call::Balance).wait()), (Ok(100), Ok(125)));
        assert_eq!(call(1, Call::Applied).wait(), Ok(applied));
        assert_eq!(call(1, Call::Sum(1, 25)).wait(), Ok(-25), "a record from before the restart");
        engine.stop().expect("a clean end");
        for save in std::fs::read_dir(folder.join("residents")).unwrap() {
            std::fs::write(save.unwrap().path(), "damaged").unwrap();
        }
    }
    std::fs::remove_dir_all(&folder).unwrap();
}

#[test]
fn a_partition_changes_cores_with_its_state_and_its_calls_keep_their_order() {
    let folder = std::env::temp_dir().join(format!("highwater-resident-moved-{}", std::process::id()));
    let mut config = Config::new(&folder);
    (config.cores.shard_count, config.cores.pin, config.storage.journal_file_bytes) =
        (Some(3), Some(false), 8 << 20);
    let engine = Engine::start(config.resident(|_| Ledger::default())).expect("the node starts");
    engine.create_topic(NewTopic::new("transfers").partitions(1)).wait().expect("a new topic");
    let (ledger, mut booked) = (engine.resident::<Ledger>().unwrap(), 0);
    for core in [1, 2, 1, 0, 2, 0] {
        let mut moved = engine.move_to_core("transfers", 0, core);
        loop {
            let (has_moved, first) = (moved.wait_for(Duration::ZERO), booked);
            let calls: Vec<_> = (0..20).map(|_| ledger.call("transfers", 0, Call::Book(3))).collect();
            booked += 20;
            assert!(calls.into_iter().map(|call| call.wait().unwrap()).eq(first..booked));
            if let Some(result) = has_moved {
                break result.unwrap();
            }
        }
    }
    engine.move_to_core("transfers", 0, 1).wait().unwrap();
    assert_eq!(ledger.call("transfers", 0, Call::Balance).wait(), Ok(3 * booked));
    let applied = ledger.call("transfers", 0, Call::Applied).wait().unwrap();
    assert!(applied < booked, "each core begins with the save of the last");
    let refused = engine.move_to_core("transfers", 0, 3).wait().unwrap_err();
    assert!(refused.to_string().contains("has the cores 0 to 2"), "{refused}");
    engine.stop().unwrap();
    std::fs::remove_dir_all(folder).unwrap();
}
