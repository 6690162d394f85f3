//! A pinned thread that publishes orders, takes their delivery reports and reads them back, without ever sleeping.
//!
//! `cargo run --release --example polling 1` gives that thread core 1. The data is in `polling-data`.

use highwater::api::Deliveries;
use highwater::config::CoreId;
use highwater::{Config, Engine, Record, Topic};
use rustix::thread::{CpuSet, sched_setaffinity};

const ORDERS: u64 = 100_000;
const IN_FLIGHT_MAX: usize = 256;

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let core: u16 = std::env::args().nth(1).ok_or("usage: polling CORE")?.parse()?;
    let mut config = Config::new("polling-data");
    config.cores.program = Some(vec![CoreId(core)]);
    config.cores.shard_count = Some(1);
    config.cores.poll_shards = true;
    let engine = Engine::start(config)?;
    engine
        .ensure_topic(Topic::new("orders").partitions(1).setting("highwater.durability", "replicated"))
        .wait()?;
    let producer = engine.producer("orders").never_hold().open()?;
    let mut consumer = engine.consumer("orders").records_max(64).open()?;
    let mut deliveries = Deliveries::with_capacity(IN_FLIGHT_MAX);

    // The engine chooses its cores from those of the main thread, so this comes after its start.
    let mut own = CpuSet::new();
    own.set(core.into());
    sched_setaffinity(None, &own)?;

    let (mut sent, mut read) = (0, 0);
    while read < ORDERS || !deliveries.is_empty() {
        if sent < ORDERS
            && deliveries.len() < IN_FLIGHT_MAX
            && let Ok(mut claim) = producer.try_claim(Record::default(), 8)
        {
            claim.value_mut().copy_from_slice(&sent.to_le_bytes());
            deliveries.push(claim.commit(), sent);
            sent += 1;
        }
        while let Some((order, outcome)) = deliveries.try_recv() {
            outcome.map_err(|error| format!("order {order}: {error}"))?;
        }
        if let Some(records) = consumer.try_recv() {
            for record in records?.iter() {
                assert_eq!(record.value(), Some(&read.to_le_bytes()[..]));
                read += 1;
            }
        }
    }
    println!("{read} orders were acknowledged, and read in order");
    Ok(engine.stop()?)
}
