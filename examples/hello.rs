//! The first program of README.md: starts an embedded node, publishes a record and reads it back.

use highwater::{Config, Engine, Record, Result, Start, Topic};

fn main() -> Result<()> {
    let engine = Engine::start(Config::new("./data"))?;
    engine.ensure_topic(Topic::new("orders").partitions(8)).wait()?;

    let producer = engine.producer("orders").open()?;
    let at = producer.publish(Record::new("filled").key("o-17")).wait()?;
    println!("partition {}, offset {}", at.partition, at.offset);

    let mut consumer = engine.consumer("orders").from(Start::Earliest).open()?;
    for record in &consumer.next().wait()? {
        println!("{:?}: {:?}", record.key(), record.value());
    }
    engine.shutdown().wait()
}
