//! Defines the order of a shard's listen addresses, and the addresses that the node advertises to clients.
//!
//! A shard's address list has three parts:
//! 1. For each Kafka listener, the address that all shards share.
//! 2. For each Kafka listener, the shard's own address. This part exists only with `routing: core`.
//! 3. The addresses of the embedding program's protocols.

use std::net::SocketAddr;

use highwater_shards::reactor::boot::Listen;
use highwater_shards::sort;

use crate::config::{Config, Listener, Routing, SHARDS_MAX};
use crate::kafka;
use crate::metadata::listeners::{Advertised, DEFAULT_LISTENER};

/// Returns the listener name and protocol for each Kafka address of a shard, in the order of the shard's address list.
pub fn of_sessions(config: &Config) -> Vec<kafka::Listener> {
    let rounds = if config.kafka.routing == Routing::Core { 2 } else { 1 };
    let listeners = std::iter::repeat_n(config.listeners(), rounds).flatten();
    listeners.map(|Listener { name, protocol, .. }| kafka::Listener { name: name.into(), protocol }).collect()
}

/// Returns the Kafka addresses of a shard.
pub fn of_shard(config: &Config, shard: u16) -> Vec<Listen> {
    let listeners = config.listeners();
    let own =
        (0..).zip(&listeners).filter(|_| config.kafka.routing == Routing::Core).map(|(index, listener)| {
            let port = config.kafka.core_port_first + index * SHARDS_MAX + u32::from(shard);
            let port = u16::try_from(port).expect("the keys leave room for all shards' ports");
            Listen::Own(SocketAddr::new(listener.addr.ip(), port))
        });
    listeners.iter().map(|listener| Listen::Shared(listener.addr)).chain(own).collect()
}

/// A Kafka listener with the addresses that the shards have bound.
pub struct BoundListener {
    pub shared: SocketAddr,
    pub by_shard: Vec<SocketAddr>,
    pub advertised: Advertised,
}

/// Returns each Kafka listener with the addresses that the shards have bound for it. PLAINTEXT is sorted first, because
/// the node registers with the first listener's address, and older releases know only PLAINTEXT.
pub fn bound(config: &Config, addresses: &[Vec<SocketAddr>]) -> Vec<BoundListener> {
    let listeners = config.listeners();
    let one = |(index, listener): (usize, &Listener)| {
        let shared = addresses[0][index];
        let shards = addresses.iter().filter(|_| config.kafka.routing == Routing::Core);
        let by_shard: Vec<_> = shards.map(|shard| shard[listeners.len() + index]).collect();
        let configured = listener.advertised();
        let advertised = Advertised {
            name: listener.name.clone(),
            host: configured.host,
            port: if configured.port == 0 { shared.port() } else { configured.port },
            shard_ports: by_shard.iter().map(SocketAddr::port).collect(),
        };
        BoundListener { shared, by_shard, advertised }
    };
    let mut all: Vec<BoundListener> = listeners.iter().enumerate().map(one).collect();
    sort::by_key(&mut all, |listener| listener.advertised.name != DEFAULT_LISTENER);
    all
}

/// Returns the named listeners to advertise in the cluster metadata. Returns an empty list if PLAINTEXT is the only
/// listener, because the metadata has a separate field for that address.
pub fn named(bound: &[BoundListener]) -> Vec<Advertised> {
    match bound {
        [only] if only.advertised.name == DEFAULT_LISTENER => Vec::new(),
        all => all.iter().map(|listener| listener.advertised.clone()).collect(),
    }
}
