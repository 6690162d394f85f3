//! Sessions that pass each record of a `Consumer` to `send` and never ask for room, as programs of 0.1.3 do.

use std::net::TcpStream;

use highwater::{Record, Result, Session, Start};

use super::{Script, Served, receive, send};

fn value(offset: u64) -> String {
    format!("{offset}{}", " ".repeat(256 << 10))
}

/// Reads the first `count` records, and sends them if the client asks for that.
async fn read(session: Session, count: u64) -> Result<()> {
    let is_forwarded = session.frame().await == "forward";
    let mut consumer = session.consumer("t")?.from(Start::Earliest).open()?;
    session.send(b"opened");
    loop {
        let records = consumer.next().await?;
        if is_forwarded {
            records.iter().for_each(|record| session.send(record.value().unwrap()));
        }
        if records.next_offset() == count {
            return Ok(());
        }
    }
}

fn open(served: &Served, request: &str) -> TcpStream {
    let client = served.connect();
    send(&client, request);
    assert_eq!(receive(&client).unwrap(), "opened");
    client
}

fn forward_to_slow_clients(name: &str, yaml: &str, clients: u64, count: u64) {
    let served = Served::start(name, yaml, Script(async move |session: Session| read(session, count).await));
    let producer = served.engine.producer("t").open().unwrap();
    for offset in 0..count {
        producer.publish(Record::new(&value(offset)).partition(0)).wait().unwrap();
    }
    let slow = Vec::from_iter((0..clients).map(|_| open(&served, "forward")));
    // The sessions share a core. When the last one has read the topic, so has each earlier one that did not wait.
    assert_eq!(receive(&open(&served, "discard")), None);
    assert_eq!(served.metric("overrun"), 0);
    let unsent = served.metric("unsent_bytes");
    assert!(unsent <= clients << 20, "{unsent}");
    for client in &slow {
        assert!((0..count).all(|offset| receive(client) == Some(value(offset))));
        assert_eq!(receive(client), None);
    }
}

#[test]
fn a_consumer_waits_for_the_slow_client_of_its_session() {
    forward_to_slow_clients("forward", "kafka: {unsent_bytes_max: 1MiB}", 1, 256);
}

#[test]
fn slow_clients_that_use_up_the_memory_of_their_core_get_all_records() {
    forward_to_slow_clients("forward-crowd", "memory_bytes: 64MiB", 12, 48);
}
