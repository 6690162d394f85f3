//! A cluster of three engines, and a mirror between two.

use highwater::config::{BalanceMode, HostPort, Mode, NodeId, Secret};
use highwater::{Engine, Topic};

use crate::node::{Home, free_port, wait_for};
use crate::programs::rig::{Way, command, config, connect, done, start};

/// The engine at index 0 is node 1.
pub struct Cluster {
    engines: [Option<Engine>; 3],
    pub homes: [Home; 3],
    peers: [String; 3],
}

/// The state of the topic "sole" after [`Cluster::take_a_partition_offline`].
pub struct Outage {
    /// The index of the engine that has stopped. It is not 0.
    pub stopped: usize,
    pub offline: u32,
    pub sound: u32,
}

impl Cluster {
    pub fn start() -> Self {
        let mut cluster = Self {
            engines: [None, None, None],
            homes: [(); 3].map(|()| Home::new("programs")),
            peers: [(); 3].map(|()| format!("127.0.0.1:{}", free_port())),
        };
        (0..3).for_each(|at| cluster.launch(at));
        (0..3).for_each(|at| done(cluster.engine(at).started()).unwrap());
        wait_for("three nodes that take replicas", || {
            let image = cluster.engine(0).client().snapshot_blocking()?.image;
            (image.nodes.values().filter(|node| !node.fenced).count() == 3).then_some(())
        });
        cluster
    }

    pub fn launch(&mut self, at: usize) {
        let mut config = config(&self.homes[at]);
        self.homes[at].set_timeouts(&mut config);
        (config.cluster.mode, config.cluster.node_id) = (Mode::Cluster, NodeId(at as u32 + 1));
        config.cluster.cluster_addr = self.peers[at].parse().unwrap();
        config.cluster.seeds = self.peers.iter().filter_map(|address| HostPort::parse(address)).collect();
        config.cluster.balancer.mode = Some(BalanceMode::Advise);
        config.security.cluster_secret = Secret::new(b"a secret of the live tests");
        self.engines[at] = Some(Engine::launch(config).unwrap());
    }

    pub fn engine(&self, at: usize) -> &Engine {
        self.engines[at].as_ref().unwrap()
    }

    pub fn take(&mut self, at: usize) -> Engine {
        self.engines[at].take().unwrap()
    }

    /// Creates a topic of one partition on all nodes, which needs two of them to take records.
    pub fn create(&self, name: &str) {
        let topic = Topic::new(name).partitions(1).replicas(3).setting("min.insync.replicas", "2");
        done(self.engine(0).create_topic(topic)).unwrap();
        (1..3).for_each(|at| _ = wait_for("the topic on each node", || self.engine(at).leader(name, 0)));
    }

    /// Creates the topic "sole", whose partitions have one replica each, and stops the node of one.
    pub fn take_a_partition_offline(&mut self) -> Outage {
        done(self.engine(0).create_topic(Topic::new("sole").partitions(3).replicas(1))).unwrap();
        let leader = |partition: u32| self.engine(0).leader("sole", partition).unwrap().0 as usize - 1;
        let offline = (0..3).find(|partition| leader(*partition) != 0).unwrap();
        let stopped = leader(offline);
        let sound = (0..3).find(|partition| leader(*partition) != stopped).unwrap();
        self.take(stopped).stop().unwrap();
        wait_for("the partition to be offline", || {
            self.engine(0).leader("sole", offline).is_none().then_some(())
        });
        Outage { stopped, offline, sound }
    }
}

/// Runs `test` on a mirror's copy, with the handles of its engine and with those of a `Remote`.
pub fn each_way_to_a_copy(test: impl Fn(&Way<'_>)) {
    let (old, home) = (Home::new("programs"), Home::new("programs"));
    let source = start(&old);
    Way::new(&old, &source, None, "t", 1).publish(0, "x");
    std::fs::write(home.root.join("old.yaml"), format!("bootstrap: {}\n", old.client)).unwrap();
    let mut config = config(&home);
    (config.mirror.sources_dir, config.admin.addr) = (Some(home.root.clone()), Some(home.admin));
    let engine = Engine::start(config).unwrap();
    command(&format!("mirror create old --topics t --admin {}", home.admin));
    wait_for("the copy", || engine.leader("t", 0));
    let remote = connect(&home);
    for remote in [None, Some(&remote)] {
        test(&Way { home: &home, engine: &engine, remote, name: "t".into() });
    }
}
