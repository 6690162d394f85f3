//! The named listeners that a node advertises to Kafka clients.
//!
//! This module runs on the control core and is pure. [`Advertised`] is part of the on-disk format.

use serde::{Deserialize, Serialize};

/// The listener name that is used when a node has no named listeners.
pub const DEFAULT_LISTENER: &str = "PLAINTEXT";

/// The addresses at which clients reach one listener of a node.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Advertised {
    /// The listener's name. As in Kafka, a client that connects to a listener named `INTERNAL` is told the addresses of
    /// the other nodes' `INTERNAL` listeners.
    pub name: String,
    /// A host name or an IP address.
    pub host: String,
    /// The port that all shards share.
    pub port: u16,
    /// The port of each shard if `routing: core` is set; otherwise empty.
    pub shard_ports: Vec<u16>,
}

impl Advertised {
    /// Returns an upper bound of the encoded length, in bytes.
    pub fn weight(&self) -> usize {
        12 + self.name.len() + self.host.len() + 3 * self.shard_ports.len()
    }
}
