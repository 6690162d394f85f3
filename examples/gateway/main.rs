//! A gateway on tokio with a node inside. Three of them form a cluster; `docs/tokio.md` describes the program.
//!
//! ```sh
//! cargo build --example gateway
//! for id in 1 2 3; do target/debug/examples/gateway $id 7000 & done
//! echo 'ada hello' | nc -N 127.0.0.1 7000
//! kcat -b 127.0.0.1:7006 -t upper -C -e -q
//! ```
//!
//! Further arguments pin the node: the first is the core of its control thread, and each other one gets a shard. The
//! data is in the folder `gateway-data`.

mod serve;

use highwater::Cores;
use tokio::signal::unix::{SignalKind, signal};

use serve::{Done, NODES};

#[tokio::main]
async fn main() -> Done {
    let numbers: Result<Vec<u16>, _> = std::env::args().skip(1).map(|word| word.parse()).collect();
    let Ok(&[id @ 1..=NODES, port, ref cores @ ..]) = numbers.as_deref() else {
        return Err("usage: gateway ID PORT [CONTROL_CORE SHARD_CORE...], where ID is 1, 2 or 3".into());
    };
    let mut config = serve::configure(id, port, format!("gateway-data/{id}").into());
    if let [control, shards @ ..] = cores {
        config.cores = Cores::pinned(*control, shards.iter().copied());
    }

    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let stop = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    serve::run(config, serve::address(port, id), stop).await
}
