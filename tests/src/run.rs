//! Runs one simulation with a given seed and node implementation, and formats the command line that reproduces the run.

use std::fmt;

use crate::cluster::scenario::Scenario;
use crate::cluster::{self, ClusterBuilder};
use crate::config::Config;
use crate::world::{RunOutcome, SimNodeBuilder, SimWorld};

/// The parameters of one simulation run: the random seed and the settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RunParams {
    pub seed: u64,
    pub swarm: bool,
    pub node: NodeKind,
    /// See [`Config::allows_loss`].
    pub allows_loss: bool,
}

/// The kind of node that is under test.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum NodeKind {
    /// A cluster of one node, whose clients use the simulator's minimal test protocol.
    Sim,
    /// A cluster of one node, whose clients use the Kafka wire protocol.
    Kafka,
    /// Several nodes that replicate, with all their shards and control planes.
    Cluster,
}

impl NodeKind {
    pub const ALL: [Self; 3] = [Self::Sim, Self::Kafka, Self::Cluster];

    pub fn name(self) -> &'static str {
        match self {
            Self::Sim => "sim",
            Self::Kafka => "kafka",
            Self::Cluster => "cluster",
        }
    }
}

impl RunParams {
    /// Returns the default settings for a seed:
    /// - With an odd seed, each simulator feature is randomly turned on or off (swarm testing).
    /// - Clients use the Kafka protocol if `seed % 4` is 2 or 3, and the simulator's own protocol otherwise.
    pub fn of_seed(seed: u64) -> Self {
        let node = if (seed / 2).is_multiple_of(2) { NodeKind::Sim } else { NodeKind::Kafka };
        Self { seed, swarm: seed % 2 == 1, node, allows_loss: false }
    }

    pub fn config(self) -> Config {
        match self.node {
            NodeKind::Cluster => {
                let drawn = cluster::config::of_seed(self.seed, self.swarm);
                Config { allows_loss: self.allows_loss || drawn.allows_loss, ..drawn }
            }
            node => {
                Config { speaks_kafka: node == NodeKind::Kafka, ..Config::of_seed(self.seed, self.swarm) }
            }
        }
    }

    pub fn run(self, print: bool) -> RunOutcome {
        self.run_with(ClusterBuilder, print)
    }

    /// Runs this job's simulation with shards from `builder`, instead of the job's usual shard implementation.
    pub fn run_with<B: SimNodeBuilder>(self, builder: B, print: bool) -> RunOutcome {
        SimWorld::new(self.config(), builder, print).run()
    }
}

impl fmt::Display for RunParams {
    /// Writes the command that runs the job again.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let swarm = if self.swarm { "on" } else { "off" };
        let (option, name, seed) = match self.node {
            NodeKind::Cluster => {
                let scenario = Scenario::of(self.seed);
                ("--scenario", scenario.name, self.seed - scenario.first)
            }
            node => ("--node", node.name(), self.seed),
        };
        let loss = if self.allows_loss { " --allow-loss" } else { "" };
        write!(
            f,
            "cargo run --release -p highwater-sim -- {option} {name} --seed {seed} --swarm {swarm}{loss} --trace"
        )
    }
}
