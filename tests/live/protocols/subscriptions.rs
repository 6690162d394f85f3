//! Subscribers that share the reads of their core.

use std::net::TcpStream;

use highwater::api::{KeyFilter, SharedRecord};
use highwater::{Record, Result, Session};

use super::{Script, Served, receive, send};

/// Takes a prefix, and sends the keys of its records after one more frame.
async fn follow(session: Session) -> Result<()> {
    let mut subscription = session.subscribe("t").await?;
    subscription
        .set_filters([KeyFilter::Prefix(session.frame().await.into()), KeyFilter::Exact("end".into())]);
    session.send(b"subscribed");
    if session.frame().await == "from the start" {
        assert!(subscription.record_at(0, 0).await?.is_none() && subscription.record_at(2, 0).await.is_err());
        subscription.seek(&[]);
    }
    loop {
        session.send(subscription.next().await?.key().unwrap());
    }
}

fn subscribe(served: &Served, prefix: &str) -> TcpStream {
    let client = served.connect();
    send(&client, prefix);
    assert_eq!(receive(&client).unwrap(), "subscribed");
    client
}

fn keys(client: &TcpStream) -> Vec<String> {
    std::iter::repeat_with(|| receive(client).unwrap()).take_while(|key| key != "end").collect()
}

fn publish(served: &Served, keys: &[String], value: &[u8]) {
    let producer = served.engine.producer("t").open().unwrap();
    for key in keys.iter().map(String::as_str).chain(["end"]) {
        producer.enqueue(Record::new(value).key(key).partition(0)).wait().unwrap();
    }
    producer.flush().wait().unwrap();
}

#[test]
fn a_hundred_subscribers_share_one_read_and_get_only_their_keys() {
    let served = Served::start("shared-read", "", Script(follow));
    let clients = Vec::from_iter((0..100).map(|number| subscribe(&served, &format!("{}/", number % 3))));
    clients.iter().for_each(|client| send(client, "go"));
    let all = Vec::from_iter((0..30).map(|number| format!("{}/{number}", number % 3)));
    publish(&served, &all, b"");
    for (number, client) in clients.iter().enumerate() {
        assert!(keys(client).iter().eq(all.iter().skip(number % 3).step_by(3)));
    }
    assert!((1..=31).contains(&served.metric("tail_reads")) && served.metric("catch_up_reads") == 0);
    served.engine.delete_topic("t").wait().unwrap();
    assert_eq!(receive(&clients[0]), None);
}

#[test]
fn a_subscriber_that_is_behind_reads_the_log_and_joins_again() {
    let served = Served::start("behind", "memory_bytes: 64MiB", Script(follow));
    let (quick, slow) = (subscribe(&served, ""), subscribe(&served, ""));
    send(&quick, "go");
    let all = Vec::from_iter((0..1000).map(|number| number.to_string()));
    publish(&served, &all, &[0; 8 << 10]);
    assert_eq!(keys(&quick), all);
    send(&slow, "go");
    assert_eq!(keys(&slow), all);
    let reads = served.metric("catch_up_reads");
    publish(&served, &all[..5], b"");
    assert_eq!(keys(&slow), all[..5]);
    assert!(reads > 0 && served.metric("catch_up_reads") == reads);

    served.engine.trim("t", 0, 400).wait().unwrap();
    let late = subscribe(&served, "");
    send(&late, "from the start");
    assert_eq!(keys(&late), all[400..]);
}

#[test]
fn a_merged_backlog_comes_in_the_order_of_time_also_from_the_log() {
    let merge = async |session: Session| {
        let mut subscription = session.subscribe("t").await?;
        subscription.set_filters(["kept", "end"].map(|prefix| KeyFilter::Prefix(prefix.into())));
        subscription.merge_by(SharedRecord::timestamp_ms);
        subscription.seek(&[]);
        loop {
            session.send(subscription.next().await?.key().unwrap());
        }
    };
    let served = Served::start("merged", "memory_bytes: 64MiB", Script(merge));
    let (producer, first_ms) =
        (served.engine.producer("t").open().unwrap(), highwater::shards::reactor::clock::wall_ms());
    let all =
        Vec::from_iter((0..900).map(|at| format!("{}{at}", if at % 4 == 0 { "other" } else { "kept" })));
    for (at, key) in (0..).zip(all.iter().map(String::as_str).chain(["end"])) {
        // Long runs in one partition, and then turns.
        let partition = if at < 600 { at / 150 % 2 } else { at % 3 % 2 };
        let record =
            Record::new(&[0; 8 << 10]).key(key).partition(partition).timestamp_ms(first_ms + i64::from(at));
        producer.enqueue(record).wait().unwrap();
    }
    producer.flush().wait().unwrap();
    assert!(keys(&served.connect()).iter().eq(all.iter().filter(|key| key.starts_with("kept"))));
}

#[test]
fn filters_come_and_go_singly_within_the_memory_of_their_core() {
    let edit = async |session: Session| {
        let (mut subscription, exact) =
            (session.subscribe("t").await?, |key: &str| KeyFilter::Exact(key.into()));
        subscription.set_filters(["twice", "twice", "once", "end"].map(exact));
        let added =
            (0..1_000_000).take_while(|at| subscription.add_filter(exact(&at.to_string())).is_ok()).count();
        ["twice", "once", "unknown"].into_iter().for_each(|key| subscription.remove_filter(&exact(key)));
        subscription.add_filter(exact("late"))?;
        session.send(added.to_string().as_bytes());
        loop {
            session.send(subscription.next().await?.key().unwrap());
        }
    };
    let served = Served::start("filters", "memory_bytes: 64MiB", Script(edit));
    let client = served.connect();
    let added: usize = receive(&client).unwrap().parse().unwrap();
    assert!((1000..100_000).contains(&added), "{added}");
    let all = ["once", &added.to_string(), "twice", "late", &(added - 1).to_string()].map(String::from);
    publish(&served, &all, b"");
    assert_eq!(keys(&client), all[2..]);
}
