//! The calls that users of other clients expect.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join;
use futures_util::{FutureExt as _, TryStreamExt as _};
use highwater::api::Deliveries;
use highwater::service::partition;
use highwater::{GroupEvent, Placed, Record, Remote, Start};

use super::rig::{
    Counter, HOUR, SMALL_BATCHES, Way, assigned, done, each_way, give_up_one, hurry, read, records,
    start_with_counter, values,
};
use crate::node::{Home, wait_for};

#[test]
fn a_consumer_polls_without_waiting_and_tells_where_it_is() {
    each_way(1, |way| {
        let mut consumer = way.consumer().from(Start::Earliest).open().unwrap();
        assert!(consumer.try_recv().is_none());
        assert_eq!(done(consumer.offsets(0)), Ok(0..0));
        way.publish(0, "a");
        assert_eq!(values(&wait_for("a record", || consumer.try_recv()).unwrap()), ["a"]);
        consumer.pause(0);
        way.publish(0, "b");
        done(way.engine.trim(&way.name, 0, 1)).unwrap();
        assert_eq!(done(consumer.offsets(0)), Ok(1..2));
        assert!(consumer.try_recv().is_none());
        assert_eq!(consumer.position(0), Some(1), "records that are read ahead do not count");
        consumer.resume(0);
        assert_eq!(values(&done(consumer.try_next()).unwrap().unwrap()), ["b"]);
        assert_eq!([consumer.position(0), consumer.position(1)], [Some(2), None]);
        consumer.seek(0, Start::Offset(1)).unwrap();
        assert_eq!(consumer.position(0), Some(1));
        done(consumer.offsets(1)).unwrap_err();
    });
}

#[test]
fn a_member_polls_without_waiting_tells_where_it_is_and_pauses() {
    each_way(2, |way| {
        hurry(way.home, &way.name);
        let mut group = way.group().join().unwrap();
        let event = wait_for("an event", || group.try_recv()).unwrap();
        assert!(matches!(&event, GroupEvent::Assigned(all) if *all == [0, 1]), "{event:?}");
        group.pause(0).unwrap();
        group.pause(2).unwrap_err();
        way.publish(0, "paused");
        way.publish(1, "not paused");
        let Ok(Some(GroupEvent::Records(input))) = done(group.try_next()) else { panic!("records are next") };
        assert_eq!(values(&input), ["not paused"]);
        assert!(group.try_recv().is_none());
        assert_eq!(group.position(1), Some(1));
        assert_eq!((done(group.offsets(1)), done(group.committed(1))), (Ok(0..1), Ok(None)));
        done(group.commit(&input)).unwrap();
        assert_eq!(done(group.committed(1)), Ok(Some(1)));
        group.resume(0);
        let input = records(&mut group);
        assert_eq!(values(&input), ["paused"]);
        done(group.commit(&input)).unwrap();

        (0..2).for_each(|partition| group.pause(partition).unwrap());
        let mut other = way.group().join().unwrap();
        let revoked = give_up_one(&mut group);
        assert_eq!(assigned(&mut other), [revoked]);
        done(other.leave()).unwrap();
        way.publish(1 - revoked, "still paused");
        way.publish(revoked, "no longer paused");
        assert_eq!(values(&records(&mut group)), ["no longer paused"]);
    });
}

#[test]
fn a_member_leaves_if_it_stops_reading_and_not_while_it_waits() {
    const LIMIT: Duration = Duration::from_millis(150);
    each_way(1, |way| {
        hurry(way.home, &way.name);
        let mut group = way.group().max_poll_interval(LIMIT).join().unwrap();
        // If this thread pauses between two calls, the member rightly loses its partition, and the attempt is repeated.
        let mut has_partition = false;
        wait_for("a long wait without a loss", || {
            let event = group.next().wait_for(3 * LIMIT).or_else(|| group.try_recv());
            let Some(event) = event else { return has_partition.then_some(()) };
            has_partition = matches!(event.unwrap(), GroupEvent::Assigned(_));
            None
        });

        let mut other = way.group().join().unwrap();
        assert_eq!(assigned(&mut other), [0]);
        let event = done(group.next()).unwrap();
        assert!(matches!(&event, GroupEvent::Lost(all) if *all == [0]), "{event:?}");
        done(other.leave()).unwrap();
        way.publish(0, "x");
        assert_eq!(values(&records(&mut group)), ["x"], "it has joined again");
    });
}

#[test]
fn each_record_has_a_report_without_a_task_or_an_allocation_of_its_own() {
    each_way(2, |way| {
        let producer = way.other("small", 2, &[SMALL_BATCHES]).producer().linger(HOUR).open().unwrap();
        let mut deliveries = Deliveries::<u32>::new();
        assert!(deliveries.next().now_or_never().is_none());
        for tag in 0..10 {
            deliveries.push(producer.try_enqueue(Record::new("x").partition(tag % 2)).unwrap(), tag);
        }
        assert!(deliveries.try_recv().is_none());
        assert!(deliveries.next().now_or_never().is_none());
        assert_eq!(deliveries.len(), 10, "a cancelled wait loses nothing");
        deliveries.push(producer.try_enqueue(Record::new(&[7; 32 << 10]).partition(0)).unwrap(), 10);
        let flushed = producer.flush();
        let mut reports = BTreeMap::from_iter((0..10).map(|_| done(deliveries.next())));
        reports.extend([wait_for("the last report", || deliveries.try_recv())]);
        assert!(deliveries.is_empty());
        assert_eq!(reports.remove(&10).unwrap().map(drop), Err(done(flushed).unwrap_err()));
        let placed = |tag: u32| (tag, Ok(Placed { partition: tag % 2, offset: u64::from(tag / 2) }));
        assert_eq!(reports, BTreeMap::from_iter((0..10).map(placed)));

        // A record gets a copy of its own while a thread that holds the producer's lock has lost its core.
        wait_for("2,000 records with few allocations", || {
            let producer = way.producer().linger(HOUR).open().unwrap();
            let allocated = allocation_counter::measure(|| {
                for number in 0..2000 {
                    producer.try_enqueue(Record::new("x").key("k").partition(number % 2)).unwrap();
                }
            });
            done(producer.flush()).unwrap();
            println!("{allocated:?}");
            (allocated.count_total < 200).then_some(())
        });
    });
}

#[test]
fn a_forwarded_record_keeps_all_but_its_partition() {
    each_way(2, |way| {
        let (out, now_ms) = (way.other("out", 1, &[]), std::time::UNIX_EPOCH.elapsed().unwrap().as_millis());
        let timestamp_ms = now_ms as i64 - 60_000;
        let headers: [(&[u8], Option<&[u8]>); 4] =
            [(b"twice", Some(b"1")), (b"null", None), (b"empty", Some(b"")), (b"twice", Some(b"2"))];
        let originals = [Record::new("v").key("k"), Record::tombstone("k")].map(|record| {
            let record = headers.iter().fold(record, |record, (name, value)| record.raw_header(name, *value));
            record.timestamp_ms(timestamp_ms).partition(1)
        });
        let (source, target) = (way.producer().open().unwrap(), out.producer().open().unwrap());
        let [mut inputs, mut copies] =
            [way, &out].map(|way| way.consumer().from(Start::Earliest).open().unwrap());
        let queue = way.queue();
        for (original, value) in originals.into_iter().zip([Some(&b"v"[..]), None]) {
            done(source.publish(original)).unwrap();
            let (input, jobs) = (done(inputs.next()).unwrap(), done(queue.take(1)).unwrap());
            for forwarded in [Record::from(input.iter().next().unwrap()), Record::from(&jobs[0])] {
                done(target.publish(forwarded)).unwrap();
                let stored = done(copies.next()).unwrap();
                let copy = stored.iter().next().unwrap();
                assert_eq!(
                    (copy.key(), copy.value(), copy.timestamp_ms()),
                    (Some(&b"k"[..]), value, timestamp_ms)
                );
                assert_eq!(Vec::from_iter(copy.headers()), headers);
            }
        }
    });
}

/// Awaits `future`, whose first poll has to return before the node answers anything. A lookup that blocks times out.
fn without_blocking<T>(way: &Way<'_>, future: impl Future<Output = highwater::Result<T>>) -> T {
    let held = way.hold_core();
    done(join(future, async { drop(held) })).0.unwrap()
}

#[test]
fn handles_open_without_blocking() {
    let home = Home::new("programs");
    let engine = start_with_counter(&home);
    let near = Way::new(&home, &engine, None, "near", 1);
    let address = home.client.to_string();
    let remote = without_blocking(&near, async { Remote::builder(&address).connect_async().await });
    let far = Way::new(&home, &engine, Some(&remote), "far", 1);
    for way in [&near, &far] {
        let producer = without_blocking(way, async { way.producer().open_async().await });
        let mut consumer = without_blocking(way, async { way.consumer().open_async().await });
        let mut group = without_blocking(way, async { way.group().from(Start::Latest).join_async().await });
        done(producer.publish(Record::new("published"))).unwrap();
        assert_eq!(values(&records(&mut group)), ["published"]);

        let mut writer = without_blocking(way, async { way.transaction().await });
        without_blocking(way, writer.add_topic(&way.name));
        without_blocking(way, async {
            writer.publish(&way.name, Record::new("committed"))?;
            writer.commit().await
        });
        assert_eq!(read(&mut consumer, 2), ["published", "committed"]);
    }

    let builder = without_blocking(&far, async { remote.queue_async("workers", "far").await });
    let queue = without_blocking(&far, async { builder.open().await });
    far.publish(0, "job");
    assert_eq!(done(queue.take(1)).unwrap()[0].value.as_deref(), Some(&b"job"[..]));

    let counters = [
        without_blocking(&near, async { engine.service_async::<Counter>("counter").await }),
        without_blocking(&far, async { remote.service_async::<Counter>("counter").await }),
    ];
    assert_eq!(counters.map(|counter| done(counter.call(partition(0), &1))), [Ok(1), Ok(2)]);
}
