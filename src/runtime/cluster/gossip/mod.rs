//! Connects this node to the gossip protocol, and reports which nodes appear alive or dead to [`crate::control`]. The
//! reports are only advisory; this module decides nothing itself.
//!
//! Gossip runs on the control core. It starts only once the node is in a cluster, because a datagram is valid only
//! for one cluster id.

mod address;
mod keys;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use highwater_shards::ids::NodeId;
use tokio::time::Instant;

use self::address::OwnAddress;
pub(super) use self::keys::DerivedKeys;
use self::keys::{KeyFile, NumberedSecret};
use crate::NodeError;
use crate::config::{self, HostPort};
use crate::control::forming::ClusterId;
use crate::control::liveness::{GossipStateChange, Hint};
use crate::gossip_udp::{socket::GossipPort, swim::Swim};
use crate::metadata::image::{Endpoint, Incarnation};
use crate::net::auth::Secret;
use crate::swim::{self, Encryption, Event, KeyError, Keyring, Status, SwimConfig, SwimStats};

/// Number of gossip rounds per ping interval.
const GOSSIP_PER_PING: u32 = 5;
/// Minimum interval between warnings about gossip datagrams that use an unknown key.
const WARN_OF_KEYS_EVERY: Duration = Duration::from_secs(60);
/// First byte of a member's gossip metadata. The member's software version follows.
const METADATA_FORMAT: u8 = 1;

/// The settings of gossip that are known before the node is in a cluster.
pub(crate) struct GossipSetup {
    pub socket: GossipPort,
    /// The address at which other nodes reach the socket.
    pub advertised: HostPort,
    pub config: config::Swim,
    /// The data directory. If the keys are changed at run time, they are saved there in the file `gossip-keys`.
    pub data_dir: PathBuf,
    pub encryption: Encryption,
    pub keys: DerivedKeys,
}

/// This node's gossip service, which runs from when the node joins a cluster until the node stops.
pub(super) struct GossipDriver {
    state: GossipPhase,
    address: OwnAddress,
    keys: KeyFile,
    derived: DerivedKeys,
    cluster: ClusterId,
    encryption: Encryption,
    seeds: Vec<HostPort>,
    /// The port on which every node gossips. If it is `None`, each node uses the port number of its cluster address.
    port: Option<u16>,
    /// The node addresses last added to the gossip seeds. Used to skip the update when nothing has changed.
    nodes: Vec<Endpoint>,
    /// When this node last warned that other nodes use unknown keys.
    warned_of_keys: Option<Instant>,
}

enum GossipPhase {
    /// This node is resolving its advertised host name. Gossip has not started yet.
    Resolving {
        start: Box<GossipStartParams>,
    },
    Running(Box<Swim>),
    Stopped,
}

impl GossipPhase {
    fn keyring(&mut self) -> Option<&mut Keyring> {
        match self {
            Self::Resolving { start } => Some(&mut start.keys),
            Self::Running(swim) => Some(swim.keyring()),
            Self::Stopped => None,
        }
    }
}

struct GossipStartParams {
    socket: GossipPort,
    node: NodeId,
    incarnation: Incarnation,
    config: config::Swim,
    keys: Keyring,
}

impl GossipStartParams {
    fn swim_config(&self, addr: SocketAddr) -> SwimConfig {
        SwimConfig {
            metadata: metadata(),
            boot_count: u32::try_from(self.incarnation.0).unwrap_or(u32::MAX),
            ping_interval: self.config.ping_interval,
            ping_timeout: self.config.ping_timeout,
            indirect_probes: self.config.indirect_probes as usize,
            suspicion_multiplier: self.config.suspicion_multiplier,
            gossip_interval: self.config.ping_interval / GOSSIP_PER_PING,
            ..SwimConfig::new(&self.node.0.to_string(), addr)
        }
    }
}

/// A change of the keys with which gossip datagrams are sealed.
#[derive(Debug)]
pub enum KeyChange {
    /// Derives a key from the secret, and adds it to the keys accepted on incoming datagrams.
    Install(KeySecret),
    /// Makes the installed key with this id the sending key.
    Use(u8),
    /// Removes the key with this id. The key must not be in use for sending.
    Remove(u8),
}

/// The secret that a gossip key is derived from. It is never printed.
pub struct KeySecret(Secret);

impl KeySecret {
    /// Creates a secret from a copy of `bytes`. The caller is responsible for zeroing the original.
    ///
    /// # Errors
    /// When there are too few bytes.
    pub fn new(bytes: &[u8]) -> Result<Self, String> {
        Secret::new(bytes).map(Self).map_err(|why| why.to_string())
    }
}

impl std::fmt::Debug for KeySecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeySecret(hidden)")
    }
}

/// The state of gossip on this node, for operators and metrics.
#[derive(Clone, Debug, Default)]
pub struct GossipView {
    /// The members as this node sees them, beginning with this node.
    pub members: Vec<MemberInfo>,
    /// Counters of the SWIM protocol since gossip started.
    pub stats: SwimStats,
    /// This node's local health score, from 0 (healthy) to 8 (worst).
    pub local_health: u32,
    /// Datagrams that the operating system refused to send.
    pub send_failures: u64,
    /// `(key id, datagrams received)` for each gossip key. The key in use comes first.
    pub keys: Vec<(u8, u64)>,
}

/// One gossip member, as this node sees it.
#[derive(Clone, Debug)]
pub struct MemberInfo {
    /// The member's name. A Highwater node uses its node id in decimal.
    pub name: Arc<str>,
    /// The UDP address that the member advertises for gossip.
    pub addr: SocketAddr,
    /// Whether the member is alive, suspected, dead, or has left.
    pub status: Status,
    /// The member's latest incarnation that this node knows.
    pub incarnation: swim::Incarnation,
    /// The version of the member's program, or an empty text if the member does not send it.
    pub version: String,
}

impl GossipDriver {
    pub fn start(
        setup: GossipSetup,
        node: NodeId,
        incarnation: Incarnation,
        cluster: ClusterId,

        seeds: &[Endpoint],
    ) -> Result<Self, NodeError> {
        let GossipSetup { socket, advertised, config, data_dir, encryption, keys: derived } = setup;
        let (file, keys) =
            KeyFile::open_or_set_aside(&data_dir.join(keys::FILE_NAME), &cluster.to_string(), &derived)
                .map_err(|error| NodeError::Secret(error.to_string()))?;
        let port = config.port.map(|port| u16::try_from(port).expect("the key takes ports only"));
        let bound = socket.udp.local_addr().ok().map(|bound| bound.ip());
        let address = OwnAddress::new(advertised, bound, u64::from(node.0));
        let start = Box::new(GossipStartParams {
            socket,
            node,
            incarnation,
            config,
            keys: keys.with_encryption(encryption),
        });
        let mut gossip = Self {
            state: GossipPhase::Resolving { start },
            address,
            keys: file,
            derived,
            cluster,
            encryption,
            seeds: Vec::new(),
            port,
            nodes: Vec::new(),
            warned_of_keys: None,
        };
        gossip.seeds = seeds.iter().map(|seed| gossip.at(seed)).collect();
        Ok(gossip)
    }

    fn at(&self, node: &Endpoint) -> HostPort {
        HostPort { host: node.host.clone(), port: self.port.unwrap_or(node.port) }
    }

    /// Waits for the next liveness hint about another node. The future is cancel-safe, but datagrams are received and
    /// sent only while it is awaited.
    pub async fn next(&mut self) -> Hint {
        loop {
            match &mut self.state {
                GossipPhase::Resolving { .. } => {
                    let addr = self.address.next().await;
                    self.on_found(addr);
                }
                GossipPhase::Running(swim) => tokio::select! {
                    event = swim.next() => match event {
                        Some(event) => {
                            if let Some(hint) = hint(&event) {
                                return hint;
                            }
                        }
                        None => self.state = GossipPhase::Stopped,
                    },
                    addr = self.address.next() => {
                        highwater_base::info!("gossip: other nodes now reach this node at {addr}");
                        swim.set_addr(addr);
                    }
                },
                GossipPhase::Stopped => std::future::pending().await,
            }
        }
    }

    fn on_found(&mut self, addr: SocketAddr) {
        let GossipPhase::Resolving { start } = std::mem::replace(&mut self.state, GossipPhase::Stopped)
        else {
            unreachable!("it was just seen")
        };
        let config = start.swim_config(addr);
        match Swim::start_on(start.socket, config, start.keys, self.seeds.clone()) {
            Ok(swim) => {
                highwater_base::info!("gossip: other nodes reach this node at {addr}");
                self.state = GossipPhase::Running(Box::new(swim));
            }
            Err(error) => highwater_base::error!("gossip cannot start on this node: {error}"),
        }
    }

    /// Adds these members' addresses to the gossip seeds. Gossip can then find the cluster even if no
    /// configured seed is a member.
    pub fn add_seeds(&mut self, nodes: Vec<Endpoint>) {
        let GossipPhase::Running(swim) = &mut self.state else { return };
        if nodes == self.nodes {
            return;
        }
        self.nodes = nodes;
        let mut all = self.seeds.clone();
        for node in &self.nodes {
            let at = HostPort { host: node.host.clone(), port: self.port.unwrap_or(node.port) };
            if !all.contains(&at) {
                all.push(at);
            }
        }
        swim.set_seeds(all);
    }

    /// Warns if other nodes use a key that this node lacks. Gossip with those nodes would otherwise fail silently.
    pub fn check_keys(&mut self) {
        let GossipPhase::Running(swim) = &mut self.state else { return };
        let Some((from, key)) = swim.take_foreign_key() else { return };
        if self.warned_of_keys.is_some_and(|at| at.elapsed() < WARN_OF_KEYS_EVERY) {
            return;
        }
        self.warned_of_keys = Some(Instant::now());
        let own: Vec<String> = swim.keys().map(|(key, _)| key.to_string()).collect();
        highwater_base::warn!("{}", foreign_key(from, key, &own.join(", ")));
    }

    /// Announces to the other members that this node is stopping.
    pub fn leave(&mut self) {
        if let GossipPhase::Running(swim) = &mut self.state {
            swim.leave();
        }
    }

    /// Installs the keys derived from reloaded cluster secrets. Returns whether the keys changed.
    pub fn set_derived_keys(&mut self, derived: DerivedKeys) -> Result<bool, String> {
        if derived == self.derived {
            return Ok(false);
        }
        let (file, keys) = KeyFile::open_with(self.keys.path().into(), &self.cluster.to_string(), &derived)
            .map_err(|error| error.to_string())?;
        if let Some(ring) = self.state.keyring() {
            *ring = keys.with_encryption(self.encryption);
        }
        (self.keys, self.derived) = (file, derived);
        Ok(true)
    }

    /// Applies `change` to the keys, and saves them to disk. Returns a message for the operator.
    pub fn change_keys(&mut self, change: KeyChange) -> Result<String, String> {
        if self.derived.next.is_some() {
            return Err("the cluster secret is being replaced: finish that first".into());
        }
        let keys = self.state.keyring().ok_or("gossip is not running on this node")?;
        let mut new = None;
        let (done, words) = match change {
            KeyChange::Install(KeySecret(secret)) => {
                let key = new.insert(NumberedSecret::of(&secret));
                let (number, done) = (key.number, keys.install(key.number, &*key.secret));
                if done == Err(KeyError::Twice(number)) {
                    return Err(format!(
                        "key {number} is installed already: it belongs to this secret, or by chance to \
                         another one; in that case make a new secret"
                    ));
                }
                (done, format!("key {number} is installed: datagrams under it are accepted"))
            }
            KeyChange::Use(number) => {
                (keys.use_key(number), format!("key {number} is in use: datagrams are sent under it"))
            }
            KeyChange::Remove(number) => {
                (keys.remove(number), format!("key {number} is removed: datagrams under it are refused"))
            }
        };
        done.map_err(|error| error.to_string())?;
        highwater_base::info!("gossip: {words}");
        self.keys.keep(keys, new).map_err(|error| {
            format!("{words}, but only until this node stops, because writing the key file failed: {error}")
        })?;
        Ok(words)
    }

    /// Returns the round trips to the nodes that are alive.
    pub fn round_trips(&self) -> Vec<(NodeId, Duration)> {
        let GossipPhase::Running(swim) = &self.state else { return Vec::new() };
        swim.round_trips().filter_map(|(name, time)| Some((NodeId(name.parse().ok()?), time))).collect()
    }

    pub fn view(&self) -> GossipView {
        match &self.state {
            GossipPhase::Resolving { start } => {
                GossipView { keys: start.keys.received().collect(), ..GossipView::default() }
            }
            GossipPhase::Running(swim) => GossipView {
                members: swim.members().map(info).collect(),
                stats: *swim.stats(),
                local_health: swim.local_health(),
                send_failures: swim.send_failures(),
                keys: swim.keys().collect(),
            },
            GossipPhase::Stopped => GossipView::default(),
        }
    }
}

fn foreign_key(from: SocketAddr, key: u8, own: &str) -> String {
    format!(
        "gossip: {from} sends under key {key}, which this node does not have (it has {own}), so its \
         datagrams are dropped. Compare `highwater members keys list` on both nodes. On the host of the node \
         that lacks the key of the others, as a new node does after the keys were changed, run \
         `highwater members keys install SECRET_FILE`, then `highwater members keys use NUMBER`"
    )
}

fn hint(event: &Event) -> Option<Hint> {
    let (name, incarnation, sign) = match event {
        Event::Joined { name, incarnation, .. } => (name, incarnation, GossipStateChange::Joined),
        Event::Suspected { name, incarnation } => (name, incarnation, GossipStateChange::Suspected),
        Event::Alive { name, incarnation } => (name, incarnation, GossipStateChange::Alive),
        Event::Left { name, incarnation } => (name, incarnation, GossipStateChange::Left),
        Event::Died { name, incarnation, .. } => (name, incarnation, GossipStateChange::Died),
        Event::MetadataChanged { name, incarnation, .. } => (name, incarnation, GossipStateChange::Changed),
        _ => return None,
    };
    // A member whose name is not a node id does not concern the cluster.
    let node = NodeId(name.parse().ok()?);
    match sign {
        GossipStateChange::Died => {
            highwater_base::warn!("gossip: node {node} is dead, incarnation {}", incarnation.boot_count)
        }
        GossipStateChange::Changed => {}
        sign => {
            highwater_base::info!("gossip: node {node}, incarnation {}: {sign:?}", incarnation.boot_count)
        }
    }
    Some(Hint { node, incarnation: Incarnation(u64::from(incarnation.boot_count)), sign })
}

fn metadata() -> Vec<u8> {
    let mut bytes = vec![METADATA_FORMAT];
    bytes.extend_from_slice(env!("CARGO_PKG_VERSION").as_bytes());
    bytes
}

fn info(member: swim::MemberView<'_>) -> MemberInfo {
    let version = match &member.metadata[..] {
        [METADATA_FORMAT, version @ ..] => String::from_utf8_lossy(version).into_owned(),
        _ => String::new(),
    };
    MemberInfo {
        name: Arc::clone(member.name),
        addr: member.addr,
        status: member.status,
        incarnation: member.incarnation,
        version,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(byte: u8) -> Secret {
        Secret::new(&[byte; 32]).unwrap()
    }

    fn gossip(name: &str, bound: &str, advertised: &str) -> GossipDriver {
        let socket = crate::gossip_udp::swim::bind(bound.parse().unwrap()).unwrap();
        let advertised = HostPort { host: advertised.into(), port: socket.local_addr().unwrap().port() };
        let config = config::Config::default().cluster.swim;
        let data_dir = std::env::temp_dir().join(format!("highwater-gossip-{}-{name}", std::process::id()));
        std::fs::create_dir_all(&data_dir).unwrap();
        let keys = DerivedKeys::new(&secret(7), None).unwrap();
        let setup = GossipSetup {
            socket: socket.into(),
            advertised,
            config,
            data_dir,
            encryption: Encryption::On,
            keys,
        };
        let cluster = "AAAAAAAAAAAAAAAAAAAAAQ".parse();
        let cluster = cluster.unwrap_or_else(|_| panic!("an id of a cluster"));
        GossipDriver::start(setup, NodeId(3), Incarnation(9), cluster, &[]).unwrap()
    }

    #[tokio::test]
    async fn a_node_is_named_by_its_id_and_its_boot_count_is_its_incarnation() {
        let mut gossip = gossip("named", "127.0.0.1:0", "127.0.0.1");
        let _ = tokio::time::timeout(Duration::from_millis(5), gossip.next()).await;
        let view = gossip.view();
        let [me] = &view.members[..] else { panic!("{view:?}") };
        assert_eq!((&*me.name, me.incarnation.boot_count), ("3", 9));
        assert_eq!(me.version, env!("CARGO_PKG_VERSION"));
        assert!(me.addr.ip().is_loopback());
    }

    #[tokio::test]
    async fn keys_have_the_same_number_everywhere_and_are_changed_in_order() {
        let start = || gossip("keys", "127.0.0.1:0", "127.0.0.1");
        let mut gossip = start();
        let (old, new) = (secret(7).gossip_key().0, secret(8).gossip_key().0);
        assert_ne!(old, new);
        let install = |byte| KeyChange::Install(KeySecret(secret(byte)));
        assert!(gossip.change_keys(install(7)).unwrap_err().contains("installed already"));
        assert!(gossip.change_keys(install(8)).unwrap().contains(&format!("key {new} is installed")));
        assert!(gossip.change_keys(KeyChange::Remove(old)).unwrap_err().contains("in use"));
        assert!(gossip.change_keys(KeyChange::Use(new)).is_ok());
        assert_eq!(gossip.view().keys, [(new, 0), (old, 0)]);
        assert!(gossip.change_keys(KeyChange::Remove(old)).is_ok());
        assert_eq!(gossip.view().keys, [(new, 0)]);
        let file = gossip.keys.path().to_owned();
        drop(gossip);
        assert_eq!(start().view().keys, [(new, 0)], "also after a restart");
        std::fs::remove_file(file).unwrap();
        assert_eq!(start().view().keys, [(old, 0)]);
        assert_eq!(format!("{:?}", install(8)), "Install(KeySecret(hidden))");
    }

    #[tokio::test]
    async fn an_address_is_taken_as_it_was_written_and_a_name_only_if_it_can_mean_that_elsewhere() {
        let mut written = gossip("written", "0.0.0.0:0", "127.0.0.1");
        let _ = tokio::time::timeout(Duration::from_millis(5), written.next()).await;
        assert_eq!(written.view().members.len(), 1);
        let mut named = gossip("localhost", "0.0.0.0:0", "localhost");
        let _ = tokio::time::timeout(Duration::from_millis(200), named.next()).await;
        assert_eq!(named.view().members.len(), 0, "it goes on looking");
        assert!(matches!(named.state, GossipPhase::Resolving { .. }));
    }

    #[tokio::test]
    async fn nodes_with_different_keys_are_told_of_each_other() {
        let (mut old, mut new) =
            (gossip("old-key", "127.0.0.1:0", "127.0.0.1"), gossip("new-key", "127.0.0.1:0", "127.0.0.1"));
        let number = secret(9).gossip_key().0;
        new.change_keys(KeyChange::Install(KeySecret(secret(9)))).unwrap();
        new.change_keys(KeyChange::Use(number)).unwrap();
        let soon = Duration::from_millis(5);
        let _ = tokio::time::timeout(soon, old.next()).await;
        let _ = tokio::time::timeout(soon, new.next()).await;
        let at = |gossip: &GossipDriver| gossip.view().members[0].addr;
        let (old_at, new_at) = (at(&old), at(&new));
        let GossipPhase::Running(swim) = &mut new.state else { panic!("it runs") };
        swim.set_seeds(vec![HostPort { host: old_at.ip().to_string(), port: old_at.port() }]);
        while old.view().stats.rejected[swim::Reject::Key as usize] == 0 {
            let _ = tokio::time::timeout(soon, new.next()).await;
            let _ = tokio::time::timeout(soon, old.next()).await;
        }
        old.check_keys();
        assert!(old.warned_of_keys.is_some());
        let said = foreign_key(new_at, number, "7");
        assert!(said.contains(&format!("{new_at} sends under key {number}")), "{said}");
        std::fs::remove_file(new.keys.path()).unwrap();
    }
}
