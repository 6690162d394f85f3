//! Measures a node inside of this process: how long a record takes to be acknowledged, and how many records one thread publishes.
//!
//! ```sh
//! cargo run --release --example embedded -- [DATA_DIR]
//! ```

#![expect(clippy::disallowed_methods, reason = "it measures time")]

use std::time::{Duration, Instant};

use highwater::{
    AppendId, Caller, Config, Core, Engine, Partition, Producer, Record, Resident, Result as Outcome, Start,
    Topic,
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const DURATION: Duration = Duration::from_secs(3);
/// So many records of 100 B fit into the backlog of the journal, so the disk does not set their pace.
const BURST: u64 = 500_000;

/// Appends one record after the other on the partition's core, and measures how long each takes to be acknowledged.
#[derive(Default)]
struct OnCore {
    sent: Option<(Instant, Partition, Caller<Vec<Duration>>)>,
    took: Vec<Duration>,
}

impl Resident for OnCore {
    type Call = ();
    type Answer = Vec<Duration>;

    fn call(&mut self, core: &mut Core<'_>, partition: &Partition, (): (), caller: Caller<Self::Answer>) {
        if self.took.len() == 100_000 {
            return caller.answer(Ok(std::mem::take(&mut self.took)));
        }
        self.sent = Some((Instant::now(), partition.clone(), caller));
        core.append(partition, &[Record::new(&[7; 1024])]);
    }

    fn appended(&mut self, core: &mut Core<'_>, _: AppendId, offset: Outcome<u64>) {
        let (sent, partition, caller) = self.sent.take().expect("one record is under way");
        self.took.push(sent.elapsed());
        match offset {
            Ok(_) => self.call(core, &partition, (), caller),
            Err(error) => caller.answer(Err(error)),
        }
    }
}

fn report(what: &str, mut took: Vec<Duration>) {
    took.sort_unstable();
    let share = |thousandths| took[(took.len() - 1) * thousandths / 1000];
    println!("{what}, 1 KiB, one at a time: p50 {:?}, p99 {:?}", share(500), share(990));
}

/// Publishes records of 100 B while `goes_on` says so for their number and time.
/// Returns the number, and the rate in millions per second until the last acknowledgement.
fn publish(producer: &Producer, goes_on: impl Fn(u64, Duration) -> bool) -> Outcome<(u64, f64)> {
    let (began, mut sent) = (Instant::now(), 0);
    while goes_on(sent, began.elapsed()) {
        for _ in 0..1000 {
            if let Err(full) = producer.try_enqueue(Record::new(&[7; 100])) {
                producer.enqueue(full.0).wait()?;
            }
        }
        sent += 1000;
    }
    producer.flush().wait()?;
    Ok((sent, sent as f64 / began.elapsed().as_secs_f64() / 1e6))
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let data = std::env::args().nth(1).unwrap_or_else(|| "highwater-embedded".into());
    let engine = Engine::start(Config::new(data).resident(|_| OnCore::default()))?;
    let topic = Topic::new("burst").partitions(1).setting("highwater.durability", "replicated");
    engine.ensure_topic(topic).wait()?;
    let (producer, mut rates) = (engine.producer("burst").open()?, Vec::new());
    for _ in 0..9 {
        rates.push(publish(&producer, |sent, _| sent < BURST)?.1);
        std::thread::sleep(Duration::from_millis(500));
    }
    rates.sort_by(f64::total_cmp);
    println!("replicated, 100 B, one thread, {BURST} at once: median {:.1} million records/s", rates[4]);
    for durability in ["replicated", "fsync"] {
        let topic = Topic::new(durability).partitions(1).setting("highwater.durability", durability);
        engine.ensure_topic(topic).wait()?;
        let producer = engine.producer(durability).open()?;
        let (record, began, mut took) = ([7; 1024], Instant::now(), Vec::new());
        while began.elapsed() < DURATION {
            let sent = Instant::now();
            producer.publish(Record::new(&record)).wait()?;
            took.push(sent.elapsed());
        }
        report(durability, took);
    }
    let took = engine.resident::<OnCore>().expect("it was given one").call("replicated", 0, ()).wait()?;
    report("replicated, from the partition's core", took);

    let producer = engine.producer("replicated").buffer_bytes(64 << 20).open()?;
    let mut consumer = engine.consumer("replicated").from(Start::Latest).open()?;
    let (sent, rate) = publish(&producer, |_, time| time < DURATION)?;
    println!("replicated, 100 B, one thread, for {DURATION:?}: {rate:.1} million records/s");
    let (began, mut read) = (Instant::now(), 0);
    while read < sent {
        read += consumer.next().wait()?.iter().count() as u64;
    }
    println!("read again: {:.1} million records/s", read as f64 / began.elapsed().as_secs_f64() / 1e6);
    engine.stop()?;
    Ok(())
}
