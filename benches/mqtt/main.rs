//! One publisher and many subscribers with QoS 1 and persistent sessions, all unmodified rumqttc clients on one thread.
//!
//! `mqtt-load PORT SUBSCRIBERS SECONDS RATE WINDOW TOPICS RETAIN` prints the deliveries a second and their latencies as
//! JSON. Latency counts from when a message was due. With the rate 0, one is due whenever fewer than `WINDOW` have yet to
//! reach everybody. The messages take `TOPICS` topics in turn, and `RETAIN` is `true` or `false`.

use std::cell::RefCell;
use std::error::Error;
use std::num::NonZeroU32;
use std::rc::Rc;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use rumqttc::{AsyncClient, Event, EventLoop, MqttOptions, Packet, QoS};
use tokio::sync::Semaphore;
use tokio::task::{JoinSet, LocalSet};

const REQUESTS_MAX: usize = 100;
const PAYLOAD_BYTES: usize = 100;

type BenchResult<T = ()> = Result<T, Box<dyn Error>>;

struct Load {
    subscribers: u32,
    time: Duration,
    rate: u32,
    window: NonZeroU32,
    topics: NonZeroU32,
    retain: bool,
}

struct DeliveryTally {
    /// For each message, when it was due and how many subscribers lack it.
    messages: RefCell<Vec<(Instant, u32)>>,
    latencies_us: RefCell<Histogram<u64>>,
    window: Semaphore,
}

async fn connect(port: u16, id: String) -> BenchResult<(AsyncClient, EventLoop)> {
    let mut options = MqttOptions::new(id, "127.0.0.1", port);
    options.set_clean_session(false);
    let (client, mut events) = AsyncClient::new(options, REQUESTS_MAX);
    events.network_options.set_tcp_nodelay(true);
    events.network_options.set_connection_timeout(60);
    events.poll().await?;
    Ok((client, events))
}

/// Fails if a message is missing, repeated or out of order.
async fn receive(_client: AsyncClient, mut events: EventLoop, tally: Rc<DeliveryTally>) -> BenchResult {
    let mut next = 0usize;
    loop {
        let Event::Incoming(Packet::Publish(message)) = events.poll().await? else { continue };
        if !message.payload.starts_with(&next.to_le_bytes()) || message.qos != QoS::AtLeastOnce {
            return Err(format!("a subscriber has not got message {next} in its turn").into());
        }
        let (due, lacking) = &mut tally.messages.borrow_mut()[next];
        tally.latencies_us.borrow_mut().record(due.elapsed().as_micros() as u64)?;
        (*lacking, next) = (*lacking - 1, next + 1);
        tally.window.add_permits(usize::from(*lacking == 0));
    }
}

async fn run(port: u16, load: Load) -> BenchResult {
    let Load { subscribers, time, rate, window: under_way, topics, retain } = load;
    let filter = if topics.get() == 1 { "load/0" } else { "load/+" };
    let (latencies_us, window) = (RefCell::new(Histogram::new(3)?), Semaphore::new(under_way.get() as usize));
    let tally = Rc::new(DeliveryTally { messages: RefCell::default(), latencies_us, window });
    let mut clients = JoinSet::new();
    for number in 0..subscribers {
        let (client, mut events) = connect(port, format!("subscriber-{number}")).await?;
        client.subscribe(filter, QoS::AtLeastOnce).await?;
        while !matches!(events.poll().await?, Event::Incoming(Packet::SubAck(_))) {}
        clients.spawn_local(receive(client, events, Rc::clone(&tally)));
    }
    let (publisher, events) = connect(port, "publisher".into()).await?;
    clients.spawn_local(receive(publisher.clone(), events, Rc::clone(&tally)));
    let began = Instant::now();
    let publish = async {
        for number in (0u32..).take_while(|_| began.elapsed() < time) {
            let scheduled = Duration::from_secs(number.into()).checked_div(rate).map(|after| began + after);
            if let Some(due) = scheduled {
                tokio::time::sleep_until(due.into()).await;
            }
            tally.window.acquire().await?.forget();
            tally.messages.borrow_mut().push((scheduled.unwrap_or_else(Instant::now), subscribers));
            let mut payload = (number as usize).to_le_bytes().to_vec();
            payload.resize(PAYLOAD_BYTES, b'x');
            publisher.publish(format!("load/{}", number % topics), QoS::AtLeastOnce, retain, payload).await?;
        }
        BenchResult::Ok(tally.window.acquire_many(under_way.get()).await?)
    };
    tokio::select! {
        published = publish => drop(published?),
        Some(failed) = clients.join_next() => failed??,
    }
    let latencies = tally.latencies_us.borrow();
    let [p50, p99] = [0.5, 0.99].map(|quantile| latencies.value_at_quantile(quantile) as f64 / 1e6);
    let (count, rate) = (latencies.len(), latencies.len() as f64 / began.elapsed().as_secs_f64());
    println!(r#"{{"count": {count}, "rate": {rate}, "p50": {p50}, "p99": {p99}}}"#);
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> BenchResult {
    let [_, port, subscribers, seconds, rate, window, topics, retain] = &Vec::from_iter(std::env::args())[..]
    else {
        return Err("usage: mqtt-load PORT SUBSCRIBERS SECONDS RATE WINDOW TOPICS RETAIN".into());
    };
    let load = Load {
        subscribers: subscribers.parse()?,
        time: Duration::try_from_secs_f64(seconds.parse()?)?,
        rate: rate.parse()?,
        window: window.parse()?,
        topics: topics.parse()?,
        retain: retain.parse()?,
    };
    LocalSet::new().run_until(run(port.parse()?, load)).await
}
