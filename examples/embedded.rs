//! Benchmarks an embedded node: the acknowledgement latency, and the records per second that one thread can publish.
//!
//! ```sh
//! cargo run --release --example embedded -- [DATA_DIR]
//! ```

#![expect(clippy::disallowed_methods, reason = "it measures time")]

use std::time::{Duration, Instant};

use highwater::{
    AppendId, Caller, Config, Core, Engine, Partition, Record, Resident, Result as Outcome, Start, Topic,
};

#[global_allocator]
static ALLOCATOR: highwater::Wiping<mimalloc::MiMalloc> = highwater::Wiping(mimalloc::MiMalloc);

const DURATION: Duration = Duration::from_secs(3);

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

/// Publishes small records as fast as one thread can. Returns their number.
fn flood(engine: &Engine, linger: Duration) -> Outcome<u64> {
    let producer = engine.producer("replicated").buffer_bytes(64 << 20).linger(linger).open()?;
    let (record, began, mut sent) = ([7; 100], Instant::now(), 0_u64);
    while began.elapsed() < DURATION {
        for _ in 0..1000 {
            if let Err(full) = producer.try_enqueue(Record::new(&record)) {
                producer.enqueue(full.0).wait()?;
            }
            sent += 1;
        }
    }
    producer.flush().wait()?;
    let rate = sent as f64 / began.elapsed().as_secs_f64();
    println!("replicated, 100 B, one thread, linger {linger:?}: {:.1} million records/s", rate / 1e6);
    Ok(sent)
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let data = std::env::args().nth(1).unwrap_or_else(|| "highwater-embedded".into());
    let engine = Engine::start(Config::new(data).resident(|_| OnCore::default()))?;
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

    let mut consumer = engine.consumer("replicated").from(Start::Latest).open()?;
    let sent = flood(&engine, Duration::ZERO)? + flood(&engine, Duration::from_millis(1))?;
    let (began, mut read) = (Instant::now(), 0);
    while read < sent {
        read += consumer.next().wait()?.iter().count() as u64;
    }
    println!("read again: {:.1} million records/s", read as f64 / began.elapsed().as_secs_f64() / 1e6);
    engine.stop()?;
    Ok(())
}
