//! `connect`: opens connections one after the other, each with one ApiVersions request.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::cli::ConnectArgs;
use crate::kafka::client::SetupClient;

pub fn run(args: &ConnectArgs) -> Result<()> {
    let began = Instant::now();
    let mut held = Vec::new();
    for number in 0..args.connections {
        if let Some(rate) = args.rate {
            std::thread::sleep(
                (Duration::from_secs(number.into()) / rate.get()).saturating_sub(began.elapsed()),
            );
        }
        let client =
            SetupClient::connect(&args.bootstrap.brokers, "highwater-bench", Duration::from_secs(30))?;
        held.extend(args.hold.map(|_| client));
    }
    println!("{:.0} connections/s", f64::from(args.connections) / began.elapsed().as_secs_f64());
    std::thread::sleep(args.hold.unwrap_or_default());
    Ok(())
}
