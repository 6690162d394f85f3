//! Sets up the connections to other nodes from the configuration, and replaces their secrets while the node runs.

use std::net::TcpListener;

use highwater_base::warn;
use tokio::sync::mpsc;

use super::gossip::{DerivedKeys, GossipSetup};
use super::{ClusterDriver, ClusterPhase};
use crate::NodeError;
use crate::config::{self, Config, Congestion, Encryption, PeerSecurity, Security};
use crate::net::Incoming;
use crate::net::auth::{PeerIdentity, Secret};
use crate::net::peers::{self, Options, Peers};

/// The RPC types that may be sent as QUIC 0-RTT data. An attacker can replay such data, so never add an RPC that
/// changes state, such as a vote or a lease renewal.
#[cfg(feature = "quic")]
const EARLY_CALLS: &[u16] = &[crate::control::forming::wire::CALL_WHO];

struct ClusterSecrets {
    current: Secret,
    next: Option<Secret>,
    gossip: DerivedKeys,
}

impl ClusterSecrets {
    fn read(security: &Security) -> Result<Self, String> {
        let current = security.secret()?.ok_or("a node of a cluster needs `security.cluster_secret`")?;
        let next = security.next_secret()?.filter(|next| *next != current);
        security.secret_warnings().for_each(|warning| highwater_base::warn!("{warning}"));
        let keyed = |secret: config::Secret| Secret::new(secret.bytes()).map_err(|error| error.to_string());
        let (current, next) = (keyed(current)?, next.map(keyed).transpose()?);
        Ok(Self { gossip: DerivedKeys::new(&current, next.as_ref())?, current, next })
    }
}

/// The bound sockets and the settings of this node's peer connections.
pub struct PeersSetup {
    pub listener: TcpListener,
    secret: Secret,
    next: Option<Secret>,
    gossip: GossipSetup,
    settings: config::Cluster,
}

impl PeersSetup {
    /// Reads the secrets and binds the sockets.
    pub fn listen(config: &Config) -> Result<Self, NodeError> {
        let (cluster, address) = (&config.cluster, config.cluster.cluster_addr);
        let ClusterSecrets { current, next, gossip: keys } =
            ClusterSecrets::read(&config.security).map_err(NodeError::Secret)?;
        let failed = |error: std::io::Error| NodeError::Peers { address, reason: error.to_string() };
        let listener = TcpListener::bind(address).map_err(failed)?;
        listener.set_nonblocking(true).map_err(failed)?;
        if let Some(name) = cluster.tcp.congestion.map(Congestion::name) {
            socket2::SockRef::from(&listener).set_tcp_congestion(name.as_bytes()).map_err(|error| {
                NodeError::Resources(format!(
                    "`cluster.tcp.congestion: {name}`: {error}; run `modprobe tcp_{name}` and add {name} to the \
                     sysctl net.ipv4.tcp_allowed_congestion_control"
                ))
            })?;
        }
        let address = cluster.swim_addr();
        let socket = crate::gossip_udp::swim::bind(address)
            .map_err(|error| NodeError::Gossip { address, reason: error.to_string() })?;
        let gossip = GossipSetup {
            socket: socket.into(),
            advertised: cluster.swim_advertised(),
            config: cluster.swim.clone(),
            data_dir: config.storage.data_dir.clone(),
            encryption: config.security.peer.encryption,
            keys,
        };
        warn_of_gaps(&config.security.peer);
        Ok(Self { listener, secret: current, next, gossip, settings: cluster.clone() })
    }

    /// Starts accepting peer connections. Returns the `Peers` that manages the connections, the receiver of incoming
    /// calls, and the gossip setup.
    pub(super) fn start(
        self,
        me: PeerIdentity,
        seed: u64,
    ) -> std::io::Result<(Peers, mpsc::Receiver<Incoming>, GossipSetup)> {
        let Self { listener, secret, next, gossip, settings } = self;
        let tcp = &settings.tcp;
        let config = peers::Config {
            connect_timeout: tcp.connect_timeout,
            handshake_timeout: tcp.connect_timeout,
            stream_timeout: tcp.connect_timeout * 2 / 3,
            ping_after: tcp.keepalive,
            silence_max: tcp.keepalive_timeout,
            idle_max: tcp.idle_timeout,
            seed,
            ..peers::Config::default()
        };
        let options = Options {
            encryption: cfg!(feature = "tls").then_some(gossip.encryption),
            connections_per_peer: tcp.connections_per_peer as usize,
            congestion: tcp.congestion.map(Congestion::name),
            next_secret: next,
        };
        let listener = tokio::net::TcpListener::from_std(listener)?;
        let (peers, calls) = Peers::start_with(config, options, secret, me, Some(listener));
        peers.set_slack(std::time::Duration::ZERO);
        #[cfg(feature = "quic")]
        let mut gossip = gossip;
        #[cfg(feature = "quic")]
        if settings.transport == config::Transport::Quic {
            let (port, uses_bbr) = (gossip.advertised.port, settings.quic.congestion == Congestion::Bbr);
            let options = peers::quic::QuicOptions { port, uses_bbr, early_kinds: EARLY_CALLS };
            peers.serve_quic(gossip.socket.share()?, options)?;
        }
        Ok((peers, calls, gossip))
    }
}

fn warn_of_gaps(peer: &PeerSecurity) {
    if cfg!(not(feature = "tls")) {
        warn!("records and metadata between nodes are NOT encrypted: this build lacks the feature `tls`");
    } else if peer.encryption == Encryption::Off {
        warn!("traffic between nodes with `security.peer_encryption: off` is NOT encrypted");
    } else if peer.encryption == Encryption::On && peer.cert_file.is_some() {
        warn!("nodes without a certificate are accepted until you set `security.peer_encryption: required`");
    }
}

impl ClusterDriver {
    /// Reloads the secrets, and applies them to new connections and to gossip. Returns whether they changed. On error,
    /// the old secrets stay in use.
    pub fn reload_secrets(&mut self, security: &Security) -> Result<bool, String> {
        let Some(peers) = &self.peers else { return Ok(false) };
        let ClusterSecrets { current, next, gossip: keys } = ClusterSecrets::read(security)?;
        let has_changed = match &mut self.state {
            ClusterPhase::Forming { start, .. } | ClusterPhase::Persisting { start, .. } => {
                let setup = start.gossip.as_mut().expect("a node with peers gossips");
                std::mem::replace(&mut setup.keys, keys) != setup.keys
            }
            ClusterPhase::Running(running) => {
                running.gossip.as_mut().expect("a node with peers gossips").set_derived_keys(keys)?
            }
            ClusterPhase::Stopped => false,
        };
        if has_changed {
            peers.set_secrets(current, next);
        }
        Ok(has_changed)
    }

    /// Makes new connections use this node's current certificate, if it has one.
    #[cfg(feature = "tls")]
    pub fn use_certificate(&self, certificates: &crate::certificates::Certificates) {
        if let (Some(peers), Some(certificate)) = (&self.peers, certificates.for_peers()) {
            peers.set_certificate(certificate);
        }
    }
}
