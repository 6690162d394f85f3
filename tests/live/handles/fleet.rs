//! Nodes for tests of handles: one engine alone, or one in a cluster with two processes that can be killed or frozen.

use highwater::config::{BalanceMode, HostPort, Mode, NodeId, Profile, Secret};
use highwater::{Config, Engine, Remote};
use rustix::process::Signal;

use crate::cluster::{Fleet, is_fenced};
use crate::harness::load::wait_in_sync;
use crate::node::{Home, Node, wait_for};
use crate::wire::Conn;

/// The node that runs in the test's own process.
pub const OWN: usize = 3;

fn config(home: &Home) -> Config {
    let mut config = Config::new(&home.data);
    config.profile = Some(Profile::Dev);
    config.cluster.client_addr = home.client;
    config
}

/// A standalone engine.
pub struct Alone {
    pub engine: Engine,
    pub home: Home,
}

impl Alone {
    pub fn start(name: &str) -> Self {
        let home = Home::new(name);
        Self { engine: Engine::start(config(&home)).unwrap(), home }
    }

    pub fn remote(&self) -> Remote {
        Remote::connect(&self.home.client.to_string()).unwrap()
    }
}

/// Nodes 1 and 2 are processes, and node 3 is `engine`.
pub struct Mixed {
    pub engine: Engine,
    nodes: Vec<Option<Node>>,
    pub fleet: Fleet,
}

impl Mixed {
    pub fn start(name: &str) -> Self {
        Self::start_with(name, |config| config)
    }

    /// `extend` may add protocols or services to the engine.
    pub fn start_with<S: highwater::api::Settings>(name: &str, extend: impl FnOnce(Config) -> S) -> Self {
        let fleet = Fleet::new(name, 3);
        let nodes = fleet.homes[..2].iter().map(|home| Some(home.spawn())).collect();
        let addresses = Vec::from_iter(fleet.peers.iter().map(|port| format!("127.0.0.1:{port}")));
        let mut config = config(&fleet.homes[OWN - 1]);
        fleet.homes[OWN - 1].set_timeouts(&mut config);
        (config.cluster.mode, config.cluster.node_id) = (Mode::Cluster, NodeId(OWN as u32));
        config.cluster.cluster_addr = addresses[OWN - 1].parse().unwrap();
        config.cluster.seeds = addresses.iter().filter_map(|address| HostPort::parse(address)).collect();
        config.cluster.balancer.mode = Some(BalanceMode::Advise);
        // A node that differs from the others in its largest batch would raise the feature level.
        config.storage.journal_file_bytes = 5 << 20;
        config.security.cluster_secret = Secret::new(b"a secret of the live tests");
        let engine = Engine::start(extend(config)).unwrap();
        wait_for("three nodes that take replicas", || {
            (1..=3).all(|node| is_fenced(&fleet.homes[0], node) == Some(false)).then_some(())
        });
        Self { engine, nodes, fleet }
    }

    /// Connects through the engine's node, which no test kills.
    pub fn remote(&self) -> Remote {
        Remote::connect(&self.fleet.homes[OWN - 1].client.to_string()).unwrap()
    }

    /// Creates a topic with these replicas for each partition, of which the first leads.
    pub fn create_on<const N: usize>(&self, topic: &str, replicas: &[[usize; N]], settings: &[(&str, &str)]) {
        let own = self.fleet.homes[OWN - 1].client;
        Conn::open(own).unwrap().create_on(topic, replicas, settings);
        if N == 3 {
            wait_in_sync(own, topic, replicas.len() as i32);
        }
        for (partition, replicas) in (0..).zip(replicas) {
            self.wait_for_leader(topic, partition, |leader| leader == replicas[0]);
        }
    }

    /// Waits until the engine knows a leader that `is_wanted`.
    pub fn wait_for_leader(&self, topic: &str, partition: u32, is_wanted: impl Fn(usize) -> bool) {
        wait_for("the wanted leader", || {
            self.engine.leader(topic, partition).filter(|id| is_wanted(id.0 as usize))
        });
    }

    pub fn kill(&mut self, node: usize) {
        self.nodes[node - 1].take().unwrap().kill();
    }

    pub fn restart(&mut self, node: usize) {
        self.nodes[node - 1] = Some(self.fleet.homes[node - 1].spawn());
    }

    /// Makes a node silent, while its connections stay open.
    pub fn freeze(&self, node: usize) {
        self.nodes[node - 1].as_ref().unwrap().signal(Signal::STOP);
    }

    pub fn thaw(&self, node: usize) {
        self.nodes[node - 1].as_ref().unwrap().signal(Signal::CONT);
    }
}
