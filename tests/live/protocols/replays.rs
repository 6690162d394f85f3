//! Subscribers that replay large batches of small records, more of them than their core's cache holds.

use std::time::Duration;

use highwater::api::SharedRecord;
use highwater::{Engine, Error, Record, Result, Session, Topic};

use super::{Script, Served, receive, send};

/// Each batch has about 1 MB.
const BATCHES: u32 = 12;
const BATCH_RECORDS: u32 = 25_000;
/// A subscriber takes a batch in so many turns, as one does that waits for its client.
const BATCH_TURNS: u32 = 10;
const READS_MAX: u64 = 100;

fn value(offset: u64) -> String {
    format!("{offset:30}")
}

fn publish(engine: &Engine, partitions: u32) {
    engine.create_topic(Topic::new("backlog").partitions(partitions)).wait().unwrap();
    let producer = engine.producer("backlog").linger(Duration::from_secs(3600)).open().unwrap();
    let first_ms = highwater::shards::reactor::clock::wall_ms();
    for batch in 0..BATCHES {
        for index in 0..BATCH_RECORDS {
            let value = value((batch / partitions * BATCH_RECORDS + index).into());
            let record =
                Record::new(&value).partition(batch % partitions).timestamp_ms(first_ms + i64::from(index));
            producer.enqueue(record).wait().unwrap();
        }
        producer.flush().wait().unwrap();
    }
}

/// The first frame says in which order to replay. Each later one asks for a turn.
async fn take_turns(session: Session) -> Result<()> {
    let mut subscription = session.subscribe("backlog").await?;
    if session.frame().await == "merged" {
        subscription.merge_by(SharedRecord::timestamp_ms);
    }
    subscription.seek(&[]);
    let mut offsets = [0; BATCHES as usize];
    while session.next_frame().await.is_some() {
        for _ in 0..BATCH_RECORDS / BATCH_TURNS {
            let record = subscription.next().await?;
            let offset = &mut offsets[record.partition() as usize];
            if record.value().unwrap() != &value(*offset) {
                return Err(Error::other(format!("{record:?} is not the record at offset {offset}")));
            }
            *offset += 1;
        }
        session.send(b"taken");
    }
    Ok(())
}

/// Each subscriber begins one batch behind the one before it.
fn replay(name: &str, partitions: u32, orders: &[&str]) {
    let served = Served::start(name, "memory_bytes: 2GiB", Script(take_turns));
    publish(&served.engine, partitions);
    let clients = Vec::from_iter(orders.iter().map(|order| {
        let client = served.connect();
        send(&client, order);
        client
    }));
    for turn in 0..(BATCHES + clients.len() as u32 - 1) * BATCH_TURNS {
        for (place, client) in (0..).zip(&clients) {
            if (place..place + BATCHES).contains(&(turn / BATCH_TURNS)) {
                send(client, "go");
                assert_eq!(receive(client).unwrap(), "taken");
            }
        }
        let reads = served.metric("catch_up_reads");
        assert!((1..=READS_MAX).contains(&reads), "{reads} reads after turn {turn}");
    }
}

#[test]
fn four_subscribers_in_different_batches_keep_them_in_the_cache() {
    replay("replay-spread", 1, &["unmerged"; 4]);
}

#[test]
fn the_reads_of_a_subscribers_partitions_do_not_push_each_other_out() {
    replay("replay-partitions", BATCHES, &["unmerged"; 4]);
}

#[test]
fn a_merge_of_more_batches_than_fit_does_not_read_them_for_each_record() {
    replay("replay-merged", BATCHES, &["merged"]);
}
