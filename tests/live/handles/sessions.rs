//! A session's handle, and its subscriptions.

use std::net::TcpStream;
use std::sync::mpsc;
use std::time::Duration;

use bytes::Bytes;
use highwater::{Engine, ErrorKind, Record, Result, Session};

use super::fleet::Mixed;
use crate::harness::commands::run_with;
use crate::node::{PATIENCE, wait_for};
use crate::protocols::{Script, Served, receive, send};

fn until_closed(client: &TcpStream) -> Vec<String> {
    std::iter::from_fn(|| receive(client)).map(|frame| frame.trim_end().to_owned()).collect()
}

/// Publishes to the first partition of "t", in batches of up to 2,000 records.
fn publish(engine: &Engine, values: impl IntoIterator<Item = String>) {
    let producer = engine.producer("t").linger(Duration::from_secs(1)).open().unwrap();
    for (count, value) in (1..).zip(values) {
        producer.enqueue(Record::new(&value).partition(0)).wait().unwrap();
        if count % 2000 == 0 {
            producer.flush().wait().unwrap();
        }
    }
    producer.flush().wait().unwrap();
}

#[test]
fn a_threads_frames_keep_their_order_though_nobody_awaits_them() {
    let (sender, handles) = mpsc::channel();
    let hand_out = async move |session: Session| {
        sender.send(session.handle()).unwrap();
        session.next_frame().await;
        Ok(())
    };
    let served = Served::start("frame-order", "", Script(hand_out));
    let (client, handle) = (served.connect(), handles.recv().unwrap());
    let frame = |number: usize| format!("{number}{}", " ".repeat(number % 7 * 2000));
    let sends = Vec::from_iter((0..3000).map(|number| handle.send(frame(number).into())));
    assert!((0..3000).all(|number| receive(&client).unwrap() == frame(number)));
    assert!(sends.into_iter().rev().all(|sent| sent.wait().is_ok()));
}

#[test]
fn no_frame_passes_the_line_and_the_accepted_ones_go_out_before_the_close() {
    let script = async |session: Session| {
        let (handle, large) = (session.handle(), |name: &str| Bytes::from(format!("{name:40000}")));
        drop(handle.send(large("accepted")));
        let (cancelled, _unawaited) = (handle.send(large("cancelled")), handle.send(large("unawaited")));
        let passing = handle.try_send("passing".into()).map_err(|error| error.kind());
        let awaited = handle.send("awaited".into());
        drop(cancelled);
        awaited.await?;
        handle.try_send("tried".into())?;
        session.send(format!("{passing:?}").as_bytes());
        handle.try_send("last".into())
    };
    let served = Served::start("frame-line", "", Script(script));
    assert_eq!(
        until_closed(&served.connect()),
        ["accepted", "unawaited", "awaited", "tried", "Err(Overloaded)", "last"]
    );
}

async fn drop_if_slow(session: Session) -> Result<()> {
    let mut subscription = session.subscribe("t").await?;
    session.send(b"subscribed");
    loop {
        let record = subscription.next().await?;
        if !session.has_room() {
            session.disconnect();
            return Ok(());
        }
        session.send(record.value().unwrap());
    }
}

#[test]
fn the_rule_for_slow_clients_drops_only_one_whose_socket_is_full() {
    let served = Served::start("slow-rule", "", Script(drop_if_slow));
    let client = served.connect();
    assert_eq!(receive(&client).unwrap(), "subscribed");
    // More than the session's room, and less than the socket takes.
    let burst = || (0..700).map(|number| format!("{number:120}"));
    publish(&served.engine, burst());
    assert!(burst().all(|value| receive(&client) == Some(value)));

    wait_for("the end of a client that reads no more", || {
        publish(&served.engine, std::iter::repeat_n(" ".repeat(100_000), 20));
        (served.metric("connections") == 0).then_some(())
    });
    assert_eq!(served.metric("overrun"), 0);
}

#[test]
fn a_record_that_is_not_there_yet_fails_only_its_own_call() {
    let script = async |session: Session| {
        let mut subscription = session.subscribe("t").await?;
        for offset in [1, 2, u64::MAX] {
            let outcome = subscription.record_at(0, offset).await.map(drop).map_err(|error| error.kind());
            session.send(format!("{outcome:?}").as_bytes());
        }
        session.send(subscription.next().await?.value().unwrap());
        for offset in [0, 1] {
            session.send(subscription.record_at(0, offset).await?.unwrap().value().unwrap());
        }
        Ok(())
    };
    let served = Served::start("record-at", "", Script(script));
    publish(&served.engine, ["old".into()]);
    let client = served.connect();
    (0..3).for_each(|_| assert_eq!(receive(&client).unwrap(), format!("Err({:?})", ErrorKind::Invalid)));
    publish(&served.engine, ["new".into()]);
    assert_eq!(until_closed(&client), ["new", "old", "new"]);
}

#[test]
fn subscribers_that_replay_small_records_share_their_reads() {
    const COUNT: u64 = 100_000;
    const DISTANCE: u64 = 10_000;
    let script = async |session: Session| {
        let mut subscriptions = Vec::new();
        for _ in 0..4 {
            subscriptions.push(session.subscribe("t").await?);
        }
        subscriptions.iter_mut().for_each(|subscription| subscription.seek(&[]));
        let mut right = 0;
        for turn in (0..COUNT + 3 * DISTANCE).step_by(1000) {
            for (place, subscription) in (0..).zip(&mut subscriptions) {
                let Some(first) = turn.checked_sub(place * DISTANCE) else { continue };
                for offset in first..COUNT.min(first + 1000) {
                    let record = subscription.next().await?;
                    right += u64::from(record.value().unwrap() == &format!("{offset:10}"));
                }
            }
        }
        session.send(right.to_string().as_bytes());
        Ok(())
    };
    let served = Served::start("replay", "", Script(script));
    publish(&served.engine, (0..COUNT).map(|number| format!("{number:10}")));
    assert_eq!(receive(&served.connect()).unwrap(), (4 * COUNT).to_string());
    // A record has under 24 bytes, and two reads in a row have over 128 KiB.
    let reads = served.metric("catch_up_reads");
    assert!((1..=COUNT * 24 / (64 << 10)).contains(&reads), "{reads}");
}

/// Answers each frame with the next record or error, or with the record at the frame's offset.
async fn step_through(session: Session) -> Result<()> {
    let mut subscription = session.subscribe("t").await?;
    session.send(b"subscribed");
    while let Some(frame) = session.next_frame().await {
        let outcome = match str::from_utf8(&frame).unwrap().parse() {
            Ok(offset) => subscription.record_at(0, offset).await.map(Option::unwrap),
            Err(_) => subscription.next().await,
        };
        match outcome {
            Ok(record) => session.send(record.value().unwrap()),
            Err(error) => session.send(format!("{:?}", error.kind()).as_bytes()),
        }
    }
    Ok(())
}

#[test]
fn each_subscriber_hears_once_of_lost_records_and_gets_those_that_replace_them() {
    let mut cluster = Mixed::start_with("subscribers-truncated", |mut config| {
        config.cores.shard_count = Some(1);
        config.protocol(([127, 0, 0, 1], 0).into(), || Script(step_through))
    });
    cluster.create_on("t", &[[1, 2]], &[("min.insync.replicas", "1"), ("highwater.commit", "isr")]);
    let ask = |client: &TcpStream, what: &str| {
        send(client, what);
        receive(client).unwrap()
    };
    let [ahead, behind] = [(); 2].map(|()| {
        let client = TcpStream::connect(cluster.engine.addresses().protocols[0]).unwrap();
        client.set_read_timeout(Some(PATIENCE)).unwrap();
        assert_eq!(receive(&client).unwrap(), "subscribed");
        client
    });
    let values = |name: &'static str, count| (0..count).map(move |number| format!("{name} {number}"));
    cluster.kill(2);
    publish(&cluster.engine, values("lost", 3));
    assert!(values("lost", 3).all(|value| ask(&ahead, "next") == value));

    cluster.kill(1);
    cluster.restart(2);
    wait_for("the unclean election", || {
        run_with(&cluster.fleet.homes[1], "partition elect t:0 --unclean", "");
        cluster.engine.leader("t", 0).filter(|leader| leader.0 == 2)
    });
    publish(&cluster.engine, values("new", 5));
    for client in [&ahead, &behind] {
        assert_eq!(ask(client, "next"), "Truncated");
        assert_eq!(ask(client, "1"), "new 1");
        assert!(values("new", 5).all(|value| ask(client, "next") == value));
    }
}
