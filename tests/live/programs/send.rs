//! The public futures, streams and iterators can be held across an await in `tokio::spawn`. The compiler checks most of
//! this file.
//!
//! The futures of a `Session` and of a `Subscription` are left out, because what they hold stays on its core.

use bytes::Bytes;
use highwater::api::{
    Changes, Client, Deliveries, Events, Next, NextChange, NextEvent, Read, SessionHandle, SharedRecord,
    Store, Upcoming,
};
use highwater::metadata::request::Request;
use highwater::service::{Answering, PushReceiver, ServiceHandle};
use highwater::{
    Calls, Consumer, Delivery, Engine, Group, Job, Pending, Producer, Queue, Record, Records, Remote, Result,
    Start, Transaction,
};

use super::rig::{Counter, Runner, Way, done, read, start};
use crate::node::Home;

const fn is_send<T: Send>() {}

const _: () = {
    is_send::<Pending<()>>();
    is_send::<Delivery>();
    is_send::<Answering<u64>>();
    is_send::<Next<'_>>();
    is_send::<NextEvent<'_>>();
    is_send::<NextChange<'_>>();
    is_send::<Upcoming<'_, (Bytes, Option<Bytes>)>>();

    is_send::<Consumer>();
    is_send::<Group>();
    is_send::<Events>();
    is_send::<Changes>();
    is_send::<Deliveries<u64>>();
    is_send::<PushReceiver<u64>>();
    is_send::<Transaction>();

    is_send::<<&Records as IntoIterator>::IntoIter>();
    is_send::<(Records, Read<'_>, Record<'_>, Job)>();

    // Tasks share these, and hold references to them.
    is_send::<(Engine, &Engine)>();
    is_send::<(Remote, &Remote)>();
    is_send::<(Client, &Client)>();
    is_send::<(Producer, &Producer)>();
    is_send::<(Queue, &Queue)>();
    is_send::<(Store, &Store)>();
    is_send::<(Calls<Runner>, &Calls<Runner>)>();
    is_send::<(ServiceHandle<Counter>, &ServiceHandle<Counter>)>();
    is_send::<(SessionHandle, &SessionHandle)>();
};

/// Each closure compiles only if the type that it gets from the API, which has no name, is `Send`.
const _: () = {
    fn is_sent(_: impl Send) {}

    let _ = |engine: &Engine| is_sent((engine.ready(), engine.ended()));
    let _ = |client: &Client, request: Request| is_sent((client.ask(request), client.snapshot()));
    let _ = |deliveries: &mut Deliveries<u64>| is_sent(deliveries.next());
    let _ = |pushes: &mut PushReceiver<u64>| is_sent(pushes.next());
    let _ = |writer: &mut Transaction| is_sent(writer.add_topic("t"));
    let _ = |session: &SessionHandle| is_sent(session.closed());
    let _ = |records: &Records| is_sent(records.iter());
    let _ = |record: Read<'_>| is_sent(record.headers());
    let _ = |record: &SharedRecord| is_sent(record.headers());
};

/// Forwards the next records, and then the values of their headers.
async fn forward(mut consumer: Consumer, producer: Producer) -> Result<()> {
    let records = consumer.next().await?;
    for record in &records {
        producer.publish(Record::from(record)).await?;
    }
    for record in records.iter() {
        for (_, value) in record.headers() {
            producer.publish(Record::new(value.unwrap())).await?;
        }
    }
    Ok(())
}

#[test]
fn the_loop_of_the_readme_runs_in_a_spawned_task() {
    let home = Home::new("programs");
    let engine = start(&home);
    let way = Way::new(&home, &engine, None, "t", 1);
    let out = way.other("out", 1, &[]);
    done(way.producer().open().unwrap().publish(Record::new("value").header("name", "header"))).unwrap();
    let [input, mut output] = [&way, &out].map(|way| way.consumer().from(Start::Earliest).open().unwrap());
    let task = forward(input, out.producer().open().unwrap());
    done(async { tokio::spawn(task).await }).unwrap().unwrap();
    assert_eq!(read(&mut output, 2), ["value", "header"]);
}
