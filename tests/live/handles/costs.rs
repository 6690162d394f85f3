//! What handles cost their thread and their process: allocations, sleeps, wakes and descriptors.

use std::fs::{self, File};
use std::time::Duration;

use highwater::api::{Compression, Deliveries};
use highwater::{Consumer, Producer, Record, Topic};
use rustix::process::{Resource, Rlimit, setrlimit};

use super::fleet::{Alone, Mixed, OWN};
use crate::harness::own_process::is_alone;
use crate::node::{PATIENCE, wait_for};

const IN_MEMORY: &[(&str, &str)] = &[("highwater.durability", "replicated"), ("min.insync.replicas", "1")];
const ROUNDS: u64 = 300;

/// Returns a counter of this thread.
fn counter(file: &str, name: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/thread-self/{file}")).unwrap();
    text.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().parse().unwrap()
}

/// A yield counts as no sleep.
fn poll<T>(mut try_recv: impl FnMut() -> Option<T>) -> T {
    let began = std::time::Instant::now();
    loop {
        if let Some(outcome) = try_recv() {
            return outcome;
        }
        assert!(began.elapsed() < PATIENCE);
        std::thread::yield_now();
    }
}

/// Returns the allocations, sleeps and writes of this thread for [`ROUNDS`] records, one at a time.
fn costs(producer: &Producer, mut consumer: Option<Consumer>) -> [u64; 3] {
    let (mut deliveries, record) = (Deliveries::new(), Record::new(&[7; 100]).raw_headers(&[(b"h", None)]));
    let mut round = |number| {
        let delivery = match number % 2 {
            0 => producer.try_enqueue(record.clone()).unwrap(),
            _ => producer.try_claim(record.clone(), 100).unwrap().commit(),
        };
        deliveries.push(delivery, ());
        poll(|| deliveries.try_recv()).1.unwrap();
        if let Some(consumer) = &mut consumer {
            assert_eq!(poll(|| consumer.try_recv()).unwrap().iter().count(), 1);
        }
    };
    (0..100).for_each(&mut round);
    let counters = || (counter("status", "voluntary_ctxt_switches:"), counter("io", "syscw:"));
    let before = counters();
    let allocations = allocation_counter::measure(|| (0..ROUNDS).for_each(round)).count_total;
    let after = counters();
    [allocations, after.0 - before.0, after.1 - before.1]
}

#[test]
fn a_polling_thread_neither_allocates_nor_sleeps_nor_wakes_a_thread() {
    if !is_alone() {
        return;
    }
    let mixed = Mixed::start_with("polling", |mut config| {
        (config.cores.poll_shards, config.cores.poll_client) = (true, true);
        config
    });
    for (topic, leader, codec) in
        [("near", OWN, Compression::None), ("far", 1, Compression::None), ("gzip", OWN, Compression::Gzip)]
    {
        mixed.create_on(topic, &[[leader]], IN_MEMORY);
        let consumer = (codec == Compression::None).then(|| mixed.engine.consumer(topic).open().unwrap());
        let costs @ [allocations, sleeps, writes] =
            costs(&mixed.engine.producer(topic).compression(codec).open().unwrap(), consumer);
        println!("{topic}: {costs:?}");
        // A rare order of events needs one more ticket or buffer, and a page fault may sleep.
        assert!(allocations <= ROUNDS / 20 && sleeps <= 2 && writes == 0, "{topic}: {costs:?}");
    }
}

fn descriptors() -> usize {
    fs::read_dir("/proc/self/fd").unwrap().count()
}

#[test]
fn a_thousand_producers_share_connections_and_a_stuck_partition_holds_up_no_other() {
    if !is_alone() {
        return;
    }
    let mixed = Mixed::start("crowd");
    mixed.create_on("wide", &[[1], [2]].repeat(60), IN_MEMORY);
    mixed.create_on("half", &[[1, 2], [1, OWN]], IN_MEMORY);
    let publish = |topic, partition| {
        let producer = mixed.engine.producer(topic).open().unwrap();
        (producer.publish(Record::new("x").partition(partition)), producer)
    };
    let before = descriptors();
    let mut crowd = Vec::from_iter((0..1000).map(|number| publish("wide", number % 120)));
    crowd.iter_mut().for_each(|(placed, _)| _ = placed.wait_for(PATIENCE).unwrap().unwrap());
    let taken = descriptors().saturating_sub(before);
    println!("{taken} descriptors");
    assert!(taken < 250);

    mixed.freeze(2);
    let mut stuck = Vec::from_iter((0..100).map(|_| publish("half", 0)));
    (0..3).for_each(|_| _ = publish("half", 1).0.wait().unwrap());
    assert!(stuck.iter_mut().all(|(placed, _)| placed.wait_for(Duration::ZERO).is_none()));
    mixed.thaw(2);
    stuck.into_iter().for_each(|(placed, _)| _ = placed.wait().unwrap());
}

#[test]
fn an_error_names_a_lack_of_descriptors() {
    if !is_alone() {
        return;
    }
    let alone = Alone::start("shortage");
    alone.engine.create_topic(Topic::new("t")).wait().unwrap();
    let builder = alone.remote().producer("t").idempotent(false).timeout(Duration::from_millis(300));
    let (producer, limit) = (builder.open().unwrap(), Some(descriptors() as u64 + 50));
    setrlimit(Resource::Nofile, Rlimit { current: limit, maximum: limit }).unwrap();
    let files = Vec::from_iter(std::iter::from_fn(|| File::open("/dev/null").ok()));
    let publish = || producer.publish(Record::new("x")).wait();
    let error =
        wait_for("the cause", || publish().err().filter(|error| error.to_string().contains("`ulimit -n`")));
    assert!(error.is_retriable());
    drop(files);
    wait_for("a record to get through", || publish().ok());
}
