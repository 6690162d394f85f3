//! Simulates a whole cluster: several nodes of real shards that replicate to each other over a simulated
//! network. Each shard has a simulated disk, each node has a control plane, and clients follow the leaders.
//! [`crate::world`] drives the simulation, as it does for a single node.
//!
//! - [`config`] draws the sizes, speeds and faults of a run
//! - [`controls`] runs the control planes; [`plane`] has the types that they exchange with the world
//! - [`groups`] are members of consumer groups, and [`transactions`] are transactional clients
//! - [`judge`] checks the invariants against what clients heard and what the replicas hold

pub mod config;
pub mod controls;
pub mod groups;
pub mod judge;
pub mod plane;
pub mod transactions;

use highwater_shards::shard::Shard;

use crate::front::{SimFront, SimWire};
pub use crate::net::{index_of, node_id};
use crate::node::shard_config;
use crate::world::{Builder, Outcome, Plan, World};

/// Builds the nodes of a cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterBuilder;

impl Builder for ClusterBuilder {
    type Wire = SimWire;
    type Machine = Shard<SimFront>;
    type Plane = controls::Planes;

    fn wire(&self, _: &config::Config) -> SimWire {
        SimWire
    }

    fn build(&mut self, plan: Plan<'_, SimFront>) -> Shard<SimFront> {
        Shard::new(shard_config(&plan), plan.front)
    }

    fn to_look_into(machine: &Shard<SimFront>) -> Option<&Shard<SimFront>> {
        Some(machine)
    }
}

/// Runs one seed. With `print`, every event is printed. Odd seeds have a random subset of the features.
pub fn run(seed: u64, print: bool) -> Outcome {
    World::new(config::of_seed(seed, seed % 2 == 1), ClusterBuilder, print).run()
}
