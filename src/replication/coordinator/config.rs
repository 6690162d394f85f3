//! The settings of a coordinator.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use highwater_base::HostPort;
use highwater_base::handle::{Error, ErrorKind, Result};
use highwater_net::auth::Secret;
use highwater_shards::ids::NodeId;

use super::members::NODE_ID_MAX;

/// The settings of one node of a [`Coordinator`](super::Coordinator)'s cluster.
#[non_exhaustive]
pub struct CoordinatorConfig {
    /// The node's id, below 65,535. It stays the same when the node gets a new disk.
    pub node: NodeId,
    /// The folder for the cluster's metadata, and for nothing else. It is created if it is missing.
    pub data_dir: PathBuf,
    /// The address at which the node listens, on TCP and UDP, and at which the other nodes reach it.
    pub address: SocketAddr,
    /// The TCP port of the Raft store, by default the one after that of `address`.
    pub store_port: u16,
    /// The addresses of the first nodes. They form the cluster once all of them run, and further nodes join through any
    /// of them. Give all nodes the same list. A sole seed that loses its disk founds a new cluster, so list three.
    pub seeds: Vec<HostPort>,
    /// Whether entries travel over QUIC, which needs the feature `parts-quic`. The Raft store always uses TCP.
    pub uses_quic: bool,
    /// New partitions commit only with so many replicas in sync, or with all if they have fewer. The default is 2.
    pub isr_min: u32,
    /// A follower that is behind for this long leaves the ISR, and a log has failed if one of its methods takes half as
    /// long. The default is 10 s.
    pub lag_max: Duration,
    /// How long an election waits for further replicas, after two that have restarted have answered. The default is 10 s.
    pub election_wait: Duration,
    /// How long `ensure_partitions`, `append` and `trim` wait. The default is 30 s.
    pub timeout: Duration,
    /// One for the node's calls, and one for its Raft store.
    pub(super) secrets: [Secret; 2],
}

fn invalid(why: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, why)
}

impl CoordinatorConfig {
    /// Returns the default settings. `seeds` are written as `host:port`, and all nodes have the same `secret`.
    ///
    /// # Errors
    /// When a seed is no address, or the secret has fewer than 16 bytes.
    pub fn new(
        node: NodeId,
        data_dir: impl Into<PathBuf>,
        address: SocketAddr,
        seeds: impl IntoIterator<Item = impl ToString>,
        secret: &[u8],
    ) -> Result<Self> {
        let parse = |seed: String| {
            HostPort::parse(&seed)
                .ok_or_else(|| invalid(format!("the seed {seed:?} is not of the form `host:port`")))
        };
        let secret = || Secret::new(secret).map_err(|error| invalid(error.to_string()));
        Ok(Self {
            node,
            data_dir: data_dir.into(),
            address,
            store_port: address.port().wrapping_add(1),
            seeds: seeds.into_iter().map(|seed| parse(seed.to_string())).collect::<Result<_>>()?,
            uses_quic: false,
            isr_min: 2,
            lag_max: Duration::from_secs(10),
            election_wait: Duration::from_secs(10),
            timeout: Duration::from_secs(30),
            secrets: [secret()?, secret()?],
        })
    }

    pub(super) fn check(&self) -> Result<()> {
        let Self { address, store_port, seeds, .. } = self;
        let times = Duration::from_millis(100)..=Duration::from_secs(86_400);
        let rules = [
            (self.node.0 <= NODE_ID_MAX, "`node` must be below 65,535"),
            (
                !address.ip().is_unspecified() && address.port() != 0,
                "`address` must have the IP address and the port at which other nodes reach this one",
            ),
            (
                ![0, address.port()].contains(store_port),
                "`store_port` must be a port other than that of `address`",
            ),
            (!seeds.is_empty(), "`seeds` is empty: list the addresses of the first nodes"),
            ((1..seeds.len()).all(|at| !seeds[..at].contains(&seeds[at])), "`seeds` lists an address twice"),
            (!self.uses_quic || cfg!(feature = "quic"), "`uses_quic` needs the cargo feature `parts-quic`"),
            (self.isr_min > 0, "`isr_min` must be at least 1"),
            (times.contains(&self.lag_max), "`lag_max` must be between 100 ms and a day"),
            (times.contains(&self.election_wait), "`election_wait` must be between 100 ms and a day"),
            (times.contains(&self.timeout), "`timeout` must be between 100 ms and a day"),
        ];
        rules.into_iter().try_for_each(|(holds, why)| holds.then_some(()).ok_or_else(|| invalid(why)))
    }
}
