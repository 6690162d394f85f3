//! A cluster of real processes on loopback, and what its nodes say about it.

use std::collections::BTreeSet;
use std::process::{Command, Stdio};

use serde_json::Value;

use crate::node::{Home, Node, free_port, http_get, wait_for};

/// The wait for a missing voter, in tests that start a bare majority.
pub const SHORT_WAIT_MS: u64 = 1000;

/// The directories and settings of a test cluster's nodes 1 to N. All nodes share the same seed nodes and cluster
/// secret.
pub struct Fleet {
    pub homes: Vec<Home>,
    pub peers: Vec<u16>,
    seeds: usize,
    name: String,
}

impl Fleet {
    /// Prepares a new cluster without starting it. `seeds` is the number of nodes, all of which are seed nodes.
    pub fn new(name: &str, seeds: usize) -> Self {
        let peers: Vec<u16> = (0..seeds).map(|_| free_port()).collect();
        let mut fleet = Self { homes: Vec::new(), peers, seeds, name: name.to_owned() };
        for id in 1..=seeds {
            fleet.add(id);
        }
        fleet
    }

    /// Prepares the directory and settings for one more node, with the node id `id`. Returns the node's index in the
    /// fleet.
    pub fn add(&mut self, id: usize) -> usize {
        if self.peers.len() <= self.homes.len() {
            self.peers.push(free_port());
        }
        let home = self.home(id, self.peers[self.homes.len()]);
        self.homes.push(home);
        self.homes.len() - 1
    }

    pub fn home(&self, id: usize, peer: u16) -> Home {
        // Nodes may leave themselves out of their seeds: those with an even id do.
        let names = |port: &&u16| id % 2 == 1 || **port != peer;
        let seeds = self.peers[..self.seeds].iter().filter(names);
        let seeds: Vec<String> = seeds.map(|port| format!("127.0.0.1:{port}")).collect();
        Home::new(&self.name)
            .set("profile", "dev")
            .several_shards(id)
            .in_cluster()
            // Most tests rely on partitions staying where they are.
            .set("cluster.balance", "advise")
            .set("cluster.node_id", &id.to_string())
            .set("cluster.cluster_addr", &format!("127.0.0.1:{peer}"))
            .set("cluster.seeds", &format!("[{}]", seeds.join(",")))
            .set("security.cluster_secret", "a secret of the live tests")
    }

    pub fn with_election_wait(mut self, wait_ms: u64) -> Self {
        let set = |home: Home| home.set("cluster.replication.election_wait_ms", &wait_ms.to_string());
        self.homes = self.homes.drain(..).map(set).collect();
        self
    }

    pub fn start(&self) -> Vec<Option<Node>> {
        self.homes.iter().map(|home| Some(home.spawn())).collect()
    }
}

/// Returns what a node reports about the cluster; `None` if it does not answer yet.
pub fn cluster(home: &Home) -> Option<Value> {
    let (status, body) = http_get(home.admin, "/cluster").ok()?;
    (status == 200).then(|| serde_json::from_str(&body).unwrap())
}

/// Returns the id of the Raft leader that this node knows, and the term.
pub fn leader(home: &Home) -> Option<(u64, u64)> {
    let view = cluster(home)?;
    Some((view["leader"].as_u64()?, view["term"].as_u64()?))
}

/// Waits until all of these nodes are ready and name the same leader. Returns its id.
pub fn wait_for_leader(homes: &[&Home]) -> u64 {
    wait_for("one leader that all nodes name", || {
        let named: BTreeSet<(u64, u64)> = homes.iter().filter_map(|home| leader(home)).collect();
        let ready =
            homes.iter().filter(|home| matches!(http_get(home.admin, "/readyz"), Ok((200, _)))).count();
        (named.len() == 1 && ready == homes.len()).then(|| named.first().unwrap().0)
    })
}

pub fn ids(view: &Value, of: &str, is: impl Fn(&Value) -> bool) -> BTreeSet<u64> {
    let all = view[of].as_array().into_iter().flatten();
    all.filter(|item| is(item)).filter_map(|item| item["id"].as_u64()).collect()
}

pub fn voters(home: &Home) -> BTreeSet<u64> {
    cluster(home).map(|view| ids(&view, "members", |member| member["votes"] == true)).unwrap_or_default()
}

/// Runs a `highwater` command. Returns whether it succeeded, and what it printed.
pub fn highwater(arguments: &[&str]) -> (bool, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_highwater"));
    let output = command.args(arguments).stdin(Stdio::null()).output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    (output.status.success(), said.into_owned())
}

pub fn topics(home: &Home) -> String {
    highwater(&["topic", "list", "--bootstrap", &home.client.to_string()]).1
}

pub fn is_fenced(home: &Home, node: usize) -> Option<bool> {
    let view = cluster(home)?;
    let mut all = view["nodes"].as_array().into_iter().flatten();
    all.find(|info| info["id"] == node).and_then(|info| info["fenced"].as_bool())
}
