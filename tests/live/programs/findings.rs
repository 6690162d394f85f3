//! Faults that programs have met on their ordinary path. These tests need no call that is newer than release 0.1.6.

use std::future::poll_fn;
use std::sync::mpsc::channel;
use std::task::Poll;
use std::time::Duration;

use highwater::{ErrorKind, Pending, Record, Remote, Start};

use super::rig::{
    COMPACTED, HOUR, PATIENCE, SMALL_BATCHES, Way, assigned, command, done, each_way, errors, hold_core,
    on_wake, read, start,
};
use crate::node::{Home, wait_for};

#[test]
fn the_only_member_gets_its_partition_after_a_restart() {
    let home = Home::new("programs");
    let engine = start(&home);
    Way::new(&home, &engine, None, "t", 1);
    let names = ["dropped", "alive"];
    let mut members = names.map(|name| engine.group(name, "t").join().unwrap());
    members.iter_mut().for_each(|member| assert_eq!(assigned(member), [0]));
    let [dropped, _alive] = members;
    drop(dropped);
    done(engine.shutdown()).unwrap();

    let engine = start(&home);
    for name in names {
        println!("the group `{name}`");
        assert_eq!(assigned(&mut engine.group(name, "t").join().unwrap()), [0]);
    }
}

#[test]
fn a_shutdown_stores_every_enqueued_record() {
    let home = Home::new("programs");
    let engine = start(&home);
    // Only a few of the many small batches can be in flight when the shutdown begins.
    let topic = Way::new(&home, &engine, None, "t", 1).other("small", 1, &[SMALL_BATCHES]).name;
    let producer = engine.producer(&topic).open().unwrap();
    let written = Vec::from_iter((0..1000).map(|number| format!("{number:01000}")));
    let held = hold_core(&engine, &topic);
    let deliveries =
        Vec::from_iter(written.iter().map(|value| producer.try_enqueue(Record::new(value)).unwrap()));
    let stopped = engine.shutdown();
    drop(held);
    done(stopped).unwrap();
    let acknowledged = deliveries.into_iter().map(done).filter(Result::is_ok);
    assert_eq!(acknowledged.count(), written.len());

    let engine = start(&home);
    let mut consumer = engine.consumer(&topic).from(Start::Earliest).open().unwrap();
    assert!(read(&mut consumer, written.len()) == written);
}

#[test]
fn a_commit_after_a_rebalance_is_not_retriable() {
    each_way(2, |way| {
        let (member, given_up, _other) = way.rebalance();
        let error = done(member.commit(&given_up)).unwrap_err();
        assert_eq!((error.kind(), error.is_retriable()), (ErrorKind::NotAvailable, false));
    });
}

#[test]
fn the_streams_of_a_deleted_topic_end_after_one_error() {
    each_way(1, |way| {
        let (consumer, mut group) = (way.consumer().open().unwrap(), way.group().join().unwrap());
        assigned(&mut group);
        way.replace_topic();
        for errors in [errors(consumer), errors(group)] {
            assert_eq!(Vec::from_iter(errors.iter().map(|error| error.kind())), [ErrorKind::Unknown]);
        }
    });
}

#[test]
fn a_remote_takes_no_earlier_topic_of_a_name_from_a_node_that_is_behind() {
    let [home, other] = [(); 2].map(|()| Home::new("programs"));
    let engine = start(&home);
    let way = Way::new(&home, &engine, None, "t", 1);
    (0..5).for_each(|_| way.replace_topic());
    let remote = Remote::connect(&format!("{},{}", home.client, other.client)).unwrap();
    let producer = remote.producer("t").open().unwrap();
    // A younger cluster stands in for a node that has not heard of the replacements.
    let behind = start(&other);
    Way::new(&other, &behind, None, "t", 1);
    // Every node is asked for a topic that none has.
    remote.producer("absent").open().unwrap_err();
    behind.stop().unwrap();
    done(producer.publish(Record::new("x"))).unwrap();
}

#[test]
fn no_clone_of_a_producer_takes_an_error_from_another() {
    each_way(1, |way| {
        let producer = way.other("compacted", 1, &[COMPACTED]).producer().open().unwrap();
        let other = producer.clone();
        let error = done(producer.publish(Record::new("without a key"))).unwrap_err();
        assert_eq!(done(other.flush()), Err(error.clone()));
        let later = other.clone();
        assert_eq!(done(producer.flush()), Err(error));
        for clone in [producer, other, later] {
            assert_eq!(done(clone.flush()), Ok(()), "the error has been reported");
        }
    });
}

#[test]
fn a_waker_may_publish() {
    let test = |way: &Way<'_>| {
        let producer = way.producer().buffer_bytes(1).open().unwrap();
        let (published, calls) = channel();
        let publish = || {
            let (producer, published) = (producer.clone(), published.clone());
            move || published.send(producer.publish(Record::new("from a waker"))).unwrap()
        };
        let held = way.hold_core();
        let mut unacknowledged = producer.publish(Record::new("x"));
        let mut without_room = producer.enqueue(Record::new("x"));
        on_wake(&mut unacknowledged, publish());
        on_wake(&mut without_room, publish());
        drop(held);
        for call in calls.iter().take(2) {
            done(call).unwrap();
        }
    };
    // After a deadlock, even the drop of the producer would hang.
    let (has_passed, passed) = channel();
    std::thread::spawn(move || {
        each_way(1, test);
        has_passed.send(()).unwrap();
    });
    passed.recv_timeout(PATIENCE).expect("neither a deadlock nor a panic");
}

#[test]
fn a_limited_wait_on_a_core_is_refused() {
    const TIME: Duration = Duration::from_millis(100);
    each_way(1, |way| {
        let (producer, mut group) =
            (way.producer().linger(HOUR).open().unwrap(), way.group().join().unwrap());
        let (mut consumer, mut changes) = (way.consumer().open().unwrap(), way.engine.store().watch("none"));
        assigned(&mut group);
        let (looked, waited) = way.on_core(move || {
            let mut published = producer.publish(Record::new("lingers"));
            let mut delivery = producer.try_enqueue(Record::new("lingers")).unwrap();
            let waited = [
                published.wait_for(TIME).and_then(Result::err),
                delivery.wait_for(TIME).and_then(Result::err),
                consumer.next().wait_for(TIME).and_then(Result::err),
                group.next().wait_for(TIME).and_then(Result::err),
                changes.next().wait_for(TIME).and_then(Result::err),
            ];
            (published.wait_for(Duration::ZERO), waited)
        });
        assert_eq!(waited.map(|error| error.map(|error| error.kind())), [Some(ErrorKind::Invalid); 5]);
        assert_eq!(looked, None, "a wait of no time blocks nothing");
    });
}

#[test]
fn a_wait_of_no_time_polls_once() {
    let mut was_polled = false;
    let mut pending = Pending::new(poll_fn(move |cx| {
        cx.waker().wake_by_ref();
        if std::mem::replace(&mut was_polled, true) { Poll::Ready(Ok(())) } else { Poll::Pending }
    }));
    assert_eq!([(); 2].map(|()| pending.wait_for(Duration::ZERO)), [None, Some(Ok(()))]);
}

#[test]
fn a_record_for_a_new_partition_does_not_block_its_caller() {
    each_way(1, |way| {
        let producer = way.producer().open().unwrap();
        command(&format!("topic add-partitions {} --total 2 -b {}", way.name, way.home.client));
        wait_for("the new partition", || way.engine.leader(&way.name, 1));
        way.publish(1, "first");
        // The node answers no lookup before the calls have returned, so one that blocks does not find the partition.
        let held = way.hold_core();
        let published = producer.publish(Record::new("second").partition(1));
        let enqueued = producer.enqueue(Record::new("third").partition(1));
        drop(held);
        let placed = [done(published), done(done(enqueued).unwrap())];
        assert_eq!(placed.map(|placed| placed.unwrap().offset), [1, 2]);
    });
}
