//! Each accepted record gets one outcome, which is true, whatever becomes of its batch.

use std::time::Duration;

use highwater::api::{Compression, Delivery};
use highwater::{Engine, ErrorKind, Outcome, Producer, Reason, Record, Start};

use super::rig::{COMPACTED, HOUR, Way, command, config, connect, done, each_way, read, start};
use crate::node::{Home, wait_for};

const CODECS: [Compression; 5] =
    [Compression::None, Compression::Snappy, Compression::Gzip, Compression::Lz4, Compression::Zstd];

/// Returns values that every codec shrinks.
fn hundred() -> Vec<String> {
    (0..100_u64).map(|number| format!("{:0>100}", number.wrapping_mul(0x9e37_79b9_7f4a_7c15))).collect()
}

fn enqueue(producer: &Producer, values: &[String]) -> Vec<Delivery> {
    values.iter().map(|value| producer.try_enqueue(Record::new(value).key(value)).unwrap()).collect()
}

#[track_caller]
fn check_stored(way: &Way<'_>, deliveries: Vec<Delivery>, values: &[String]) {
    for (offset, mut delivery) in (0..).zip(deliveries) {
        assert_eq!(delivery.wait_for(Duration::ZERO).expect("it was flushed").unwrap().offset, offset);
    }
    assert_eq!(read(&mut way.consumer().from(Start::Earliest).open().unwrap(), values.len()), values);
}

#[test]
fn a_record_without_a_key_fails_alone_in_a_batch_of_any_codec() {
    each_way(1, |way| {
        for codec in CODECS {
            let (way, values) = (way.other(&format!("{codec:?}"), 1, &[COMPACTED]), hundred());
            let producer = way.producer().compression(codec).linger(HOUR).open().unwrap();
            let mut good = enqueue(&producer, &values[..40]);
            let bad = producer.publish(Record::new("without a key"));
            good.extend(enqueue(&producer, &values[40..]));
            for error in [done(producer.flush()).unwrap_err(), done(bad).unwrap_err()] {
                assert_eq!(error.reason(), Some(Reason::RecordRefused), "{error}");
            }
            check_stored(&way, good, &values);
        }
    });
}

#[test]
fn a_batch_of_any_codec_is_split_when_the_limit_is_lowered() {
    each_way(1, |way| {
        for codec in CODECS {
            let (way, values) = (way.other(&format!("{codec:?}"), 1, &[]), hundred());
            let producer = way.producer().compression(codec).linger(HOUR).open().unwrap();
            let deliveries = enqueue(&producer, &values);
            command(&format!("topic alter {} --set max.message.bytes=600 -b {}", way.name, way.home.client));
            done(producer.flush()).unwrap();
            check_stored(&way, deliveries, &values);
        }
    });
}

#[test]
fn a_bad_timestamp_fails_alone_at_any_place_and_is_named() {
    each_way(1, |way| {
        let recent = [("message.timestamp.before.max.ms", "86400000")];
        let mut writer = done(way.transaction()).unwrap();
        for (timestamp_ms, words, settings) in
            [(5, "older", &recent[..]), (1 << 50, "ahead", &[]), (-2, "negative", &[])]
        {
            let (way, values) = (way.other(words, 1, settings), hundred());
            let producer = way.producer().linger(HOUR).open().unwrap();
            let bad = Record::new("bad").timestamp_ms(timestamp_ms);
            let (first, good) = (producer.publish(bad.clone()), enqueue(&producer, &values));
            let last = producer.publish(bad.clone());
            done(producer.flush()).unwrap_err();
            check_stored(&way, good, &values);
            let committed = writer.publish(&way.name, bad).and_then(|()| done(writer.commit()));
            for error in [done(first).unwrap_err(), done(last).unwrap_err(), committed.unwrap_err()] {
                assert_eq!(error.reason(), Some(Reason::RecordRefused), "{error}");
                assert!(error.to_string().replace(&way.name, "").contains(words), "{error}");
            }
        }
    });
}

#[test]
fn a_record_for_a_partition_that_does_not_exist_fails_alone() {
    each_way(1, |way| {
        let (producer, values) = (way.producer().linger(HOUR).open().unwrap(), hundred());
        let good = enqueue(&producer, &values);
        let error = done(producer.publish(Record::new("astray").partition(7))).unwrap_err();
        assert!(error.to_string().contains("no partition 7"), "{error}");
        done(producer.flush()).unwrap_err();
        check_stored(way, good, &values);
    });
}

#[test]
fn the_records_of_a_producer_that_gets_no_id_fail() {
    let home = Home::new("programs");
    let mut config = config(&home);
    (config.security.clients.acls, config.security.clients.allow_if_no_acl) = (true, true);
    let engine = Engine::start(config).unwrap();
    let remote = connect(&home);
    let way = Way::new(&home, &engine, Some(&remote), "t", 1);
    for rule in ["describe --topic t", "write --deny --topic *", "describe --cluster"] {
        command(&format!("acl create --principal * --operation {rule} -b {}", home.client));
    }
    let error = done(way.producer().open().unwrap().publish(Record::new("x"))).unwrap_err();
    assert_eq!((error.kind(), error.outcome()), (ErrorKind::Denied, Outcome::NotWritten));
    assert!(error.to_string().contains("any topic"), "{error}");
}

#[test]
fn a_job_that_waited_in_a_worker_does_not_come_after_its_leader_has_restarted() {
    let home = Home::new("programs");
    let engine = start(&home);
    let remote = connect(&home);
    let way = Way::new(&home, &engine, Some(&remote), "t", 1);
    ["first", "late"].into_iter().for_each(|value| way.publish(0, value));
    let stalled = way.queue();
    let first = done(stalled.take(1)).unwrap();
    let held = way.hold_core();
    assert!(stalled.take(1).wait_for(Duration::from_millis(1)).is_none());
    drop(held);
    // The leader answers in order, so the reply with the late job has come when this returns.
    done(stalled.accept(&first)).unwrap();
    engine.stop().unwrap();

    let engine = start(&home);
    let way = Way { home: &home, engine: &engine, remote: None, name: "t".into() };
    wait_for("a leader", || engine.leader("t", 0));
    let other = way.queue();
    let late = done(other.take(1)).unwrap();
    assert_eq!(late[0].offset, 1);
    done(other.accept(&late)).unwrap();
    way.publish(0, "next");
    engine.stop().unwrap();
    let taken = stalled.take(1).wait_for(Duration::from_millis(500));
    assert!(taken.is_none(), "no node can tell that the job is still this worker's: {taken:?}");
    let _engine = start(&home);
    assert_eq!(done(stalled.take(1)).unwrap()[0].offset, 2, "the job came again after it was accepted");
}
