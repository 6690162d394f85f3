//! A cluster whose nodes are real processes in network namespaces of their own, so that a test can cut its links.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use kafka_protocol::messages::CreateTopicsRequest;
use kafka_protocol::messages::create_topics_request::CreatableTopic;

use crate::cluster::{cluster, leader, topics, wait_for_leader};
use crate::network::Network;
use crate::node::{Home, Node, http_get, wait_for};
use crate::wire::{Conn, NONE, NOT_CONTROLLER, REQUEST_TIMED_OUT, TOPIC_ALREADY_EXISTS, topic_name};

/// A cluster of three nodes on a virtual network, in which a test can cut the traffic between any two nodes.
pub struct Fleet {
    // Fields are dropped in this order: nodes end before their homes are removed, and the network is removed last.
    pub nodes: Vec<Node>,
    pub homes: Vec<Home>,
    pub network: Network,
}

impl Fleet {
    pub fn start(name: &str) -> Option<Self> {
        let network = Network::try_new(3)?;
        let homes = homes(&network, name);
        let nodes = (1..).zip(&homes).map(|(node, home)| network.inside(node, || home.spawn())).collect();
        let fleet = Self { nodes, homes, network };
        wait_for_leader(&fleet.all());
        Some(fleet)
    }

    pub fn all(&self) -> Vec<&Home> {
        self.homes.iter().collect()
    }

    pub fn home(&self, node: usize) -> &Home {
        &self.homes[node - 1]
    }

    pub fn client(&self, node: usize) -> SocketAddr {
        self.home(node).client
    }

    /// Returns the node id of the Raft leader, and the ids of the two followers.
    pub fn roles(&self) -> (usize, [usize; 2]) {
        let leader = usize::try_from(wait_for_leader(&self.all())).unwrap();
        let others: Vec<usize> = (1..=3).filter(|node| *node != leader).collect();
        (leader, [others[0], others[1]])
    }

    /// Like [`Self::roles`], with the term of that leader. A busy machine can cause an election between two questions.
    pub fn roles_and_term(&self) -> (usize, [usize; 2], u64) {
        wait_for("a leader that names itself", || {
            let (led, others) = self.roles();
            let (named, term) = leader(self.home(led))?;
            (usize::try_from(named) == Ok(led)).then_some((led, others, term))
        })
    }

    pub fn term(&self, node: usize) -> u64 {
        wait_for("the node to know a leader", || leader(self.home(node))).1
    }

    pub fn revision(&self, node: usize) -> Option<u64> {
        cluster(self.home(node))?["revision"].as_u64()
    }

    pub fn metric(&self, node: usize, name: &str) -> u64 {
        let (_, text) = http_get(self.home(node).admin, "/metrics").unwrap();
        let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.unwrap_or_else(|| panic!("no metric {name}")).parse().unwrap()
    }

    /// Creates a topic through this node, and repeats the request until it succeeds. Returns how long that took.
    pub fn make(&self, node: usize, name: &str) -> Duration {
        let began = Instant::now();
        wait_for("a topic to be made", || {
            let answer = try_create(self.client(node), name);
            assert!(
                [NONE, TOPIC_ALREADY_EXISTS, REQUEST_TIMED_OUT, NOT_CONTROLLER].contains(&answer),
                "error {answer} is none that clients try again after"
            );
            [NONE, TOPIC_ALREADY_EXISTS].contains(&answer).then_some(())
        });
        began.elapsed()
    }

    /// Waits until all nodes have the same revision, and each has all these topics.
    pub fn wait_for_agreement(&self, made: &[&str]) {
        wait_for("one revision on all nodes", || {
            let revisions: BTreeSet<Option<u64>> = (1..=3).map(|node| self.revision(node)).collect();
            (revisions.len() == 1 && !revisions.contains(&None)).then_some(())
        });
        for home in &self.homes {
            // Shards get a revision a moment after their control core.
            wait_for("the topics on every node", || {
                let list = topics(home);
                made.iter().all(|topic| list.contains(topic)).then_some(())
            });
        }
    }
}

/// Prepares the directories and settings for a cluster of three nodes. Each node is set to listen on its own address in
/// `network`.
pub fn homes(network: &Network, name: &str) -> Vec<Home> {
    const PEERS: u16 = 9093;
    let address = |node: usize, port: u16| SocketAddr::from((network.address(node), port));
    let seeds = (1..=3).map(|node| address(node, PEERS).to_string()).collect::<Vec<_>>().join(",");
    (1..=3)
        .map(|node| {
            let mut home = Home::new(name)
                .set("profile", "dev")
                .several_shards(node)
                .in_cluster()
                .set("cluster.node_id", &node.to_string())
                .set("cluster.cluster_addr", &address(node, PEERS).to_string())
                .set("cluster.seeds", &format!("[{seeds}]"))
                .set("cluster.raft.snapshot_threshold", "100")
                .set("security.cluster_secret", "a secret of the live tests");
            (home.client, home.admin) = (address(node, 9092), address(node, 9094));
            home
        })
        .collect()
}

/// Tries to create a topic. Returns the error code in the node's answer.
pub fn try_create(node: SocketAddr, name: &str) -> i16 {
    let topic = CreatableTopic::default()
        .with_name(topic_name(name))
        .with_num_partitions(1)
        .with_replication_factor(1);
    let request = CreateTopicsRequest::default().with_topics(vec![topic]).with_timeout_ms(2_000);
    Conn::open(node).unwrap().call(5, &request).unwrap().topics[0].error_code
}

/// Writes a line, such as a measured time, directly to stderr. The test harness hides other output of a passing test.
pub fn tell(text: &str) {
    std::io::stderr().write_all(format!("{text}\n").as_bytes()).unwrap();
}
