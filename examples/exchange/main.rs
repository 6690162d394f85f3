//! An exchange: order books as a replicated service, a binary protocol on the cores, and fills in a topic.
//!
//! ```sh
//! cargo run --example exchange -- serve 127.0.0.1:7000               # a node; add a YAML file for one of a cluster
//! cargo run --example exchange -- trade 127.0.0.1:7000 1 S ACME 101 10   # trader 1 sells 10 at 101
//! cargo run --example exchange -- trade 127.0.0.1:7000 2 B ACME 105 4    # trader 2 buys 4, and is told of the fill
//! kcat -b 127.0.0.1:9092 -t fills -C -e
//! ```

#![expect(clippy::disallowed_methods, reason = "a program that waits for its cluster")]

mod book;
mod gateway;

use std::error::Error;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use highwater::{Config, Engine, Topic};

use self::book::{Books, FILLS};
use self::gateway::Gateway;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["serve", address] => {
            let mut config = Config::new("./exchange-data");
            config.cluster.client_addr = "127.0.0.1:9092".parse()?;
            serve(address, config)
        }
        ["serve", address, file] => serve(address, Config::from_yaml(&std::fs::read_to_string(file)?)?),
        ["trade", address, trader, side @ ("B" | "S"), instrument, price, quantity] => {
            let numbers = [price.parse()?, quantity.parse()?, 0].map(u32::to_be_bytes);
            trade(
                address,
                trader.parse()?,
                &[side.as_bytes(), numbers.as_flattened(), instrument.as_bytes()].concat(),
            )
        }
        _ => Err("usage: exchange serve ADDRESS [FILE] | trade ADDRESS TRADER B|S INSTRUMENT PRICE QUANTITY"
            .into()),
    }
}

fn serve(address: &str, config: Config) -> Result<(), Box<dyn Error>> {
    let serving = config
        .service(Topic::new("books").partitions(4), Books::default)
        .protocol(address.parse()?, || Gateway);
    let engine = Engine::start(serving)?;
    engine.service::<Books>("books")?;
    while let Err(error) = engine.ensure_topic(Topic::new(FILLS)).wait() {
        eprintln!("waiting for the cluster: {error}");
        std::thread::sleep(Duration::from_secs(1));
    }
    println!("orders on {}", engine.addresses().protocols[0]);
    tokio::runtime::Builder::new_current_thread().build()?.block_on(engine.ended());
    Ok(engine.stop()?)
}

/// Sends one order, and prints its answer and the fills that it has had at once.
fn trade(address: &str, trader: u32, order: &[u8]) -> Result<(), Box<dyn Error>> {
    let mut stream = TcpStream::connect(address)?;
    for frame in [&trader.to_be_bytes(), order] {
        stream.write_all(&[&u32::try_from(frame.len())?.to_be_bytes(), frame].concat())?;
    }
    let (mut expected, mut filled) = (None, 0);
    while expected.is_none_or(|expected| filled < expected) {
        let mut len = [0; 4];
        stream.read_exact(&mut len)?;
        let mut frame = Vec::new();
        (&stream).take(u32::from_be_bytes(len).into()).read_to_end(&mut frame)?;
        match frame.split_first() {
            Some((b'A', numbers)) if numbers.len() == 16 => {
                let [id, quantity] = [0, 1].map(|at| u64::from_be_bytes(numbers.as_chunks().0[at]));
                println!("order {id} is accepted");
                expected = Some(quantity);
            }
            Some((b'F', text)) => {
                let text = str::from_utf8(text)?;
                println!("filled: {text}");
                filled += text.split(' ').nth(1).unwrap_or_default().parse::<u64>()?;
            }
            _ => return Err("the exchange's answer is not known".into()),
        }
    }
    Ok(())
}
