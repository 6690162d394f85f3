//! Simulates a cluster: real shards replicate between nodes, over a simulated network and simulated disks.
//! [`crate::world`] drives the simulation.
//!
//! - [`scenario`] names the ranges of seeds
//! - [`config`] picks a run's sizes, speeds and faults at random
//! - [`controls`] runs each node's control plane, which manages the cluster metadata
//! - [`plane`] defines the messages between control planes and shards
//! - [`groups`] simulates consumer groups
//! - [`transactions`] simulates transactional clients
//! - [`apps`] runs services, queues, tiered storage and the public handles, and changes the membership
//! - [`users`] draws clusters as users have them, and what their operators do
//! - [`space`] draws clusters whose disks fill
//! - [`tiny`] draws tiny clusters with many elections
//! - [`judge`] checks client responses and replica contents against the invariants

pub mod apps;
pub mod balancing;
pub mod config;
pub mod controls;
pub mod groups;
pub mod judge;
pub mod plane;
pub mod scenario;
pub mod space;
pub mod tiny;
pub mod transactions;
pub mod users;

use std::sync::Arc;
use std::time::Duration;

use highwater::kafka::{Kafka, KafkaConfig};
use highwater_shards::log::journal::OnDamage;
use highwater_shards::log::storage::OwnedPartitions;
use highwater_shards::log::storage::budgets::Budgets;
use highwater_shards::shard::{Fairness, Shard, ShardConfig};
use highwater_shards::tier::Histories;

use crate::front::{SimFront, SimWire};
pub use crate::net::{index_of, node_id};
use crate::node::shard_config;
use crate::rng::Rng;
use crate::world::{RunOutcome, ShardParams, SimNodeBuilder, SimWorld};

/// Builds the nodes of a cluster.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterBuilder;

impl SimNodeBuilder for ClusterBuilder {
    type Wire = SimWire;
    type Machine = Shard<SimFront>;
    type Plane = controls::ControlPlanes;

    fn wire(&self, config: &config::Config) -> SimWire {
        SimWire { speaks_kafka: config.speaks_kafka }
    }

    fn build(&mut self, plan: ShardParams<'_, SimFront>) -> Shard<SimFront> {
        let mut config = shard_config(&plan);
        let own = plan.homes.placed.iter().filter(|(_, shard)| **shard == plan.shard);
        config.storage.owned =
            OwnedPartitions::Listed(Arc::new(own.map(|(&partition, _)| partition).collect()));
        if plan.config.space.is_some() {
            space::scale_limits(&mut config.storage, plan.config.seed);
        }
        let shards = plan.config.shards[plan.node];
        let speaks_kafka = plan.config.speaks_kafka;
        let kafka = (plan.config.apps.handles || speaks_kafka).then(|| {
            let mut kafka =
                KafkaConfig { node: node_id(plan.node), auto_create_topics: false, ..KafkaConfig::default() };
            if speaks_kafka {
                kafka.waiting_bytes_max =
                    *Rng::new(plan.config.seed, "kafka config", 0).pick(&[0, 10_000, 1 << 20]);
            }
            Box::new(Kafka::new(kafka))
        });
        let make = |config: ShardConfig| {
            let budgets = plan.budgets.get_or_insert_with(|| Budgets::new(shards, config.storage.clone()));
            let shard = Shard::new(config, SimFront { kafka, speaks_kafka })
                .with_wake_up_checks()
                .with_host(plan.host)
                .with_copies(|view, partition| view.image.mirrors.role(partition))
                .with_histories(Histories {
                    of: |view, partition| view.image.tiered(partition),
                    changed: |old, new| new.image.histories_changed_since(&old.image),
                })
                .with_homes(plan.homes)
                .with_budgets(budgets)
                .with_moves(true, false);
            match &plan.space {
                Some(space) => shard.with_space(space),
                None => shard,
            }
        };
        if !plan.config.repairs() {
            // Elections need the joined epochs, which only a shard that repairs reads back.
            return make(config).with_repair(None);
        }
        let mut r = Rng::new(plan.config.seed, "repair config", 0);
        let storage = &mut config.storage;
        storage.journal.on_damage = OnDamage::Repair;
        storage.checkpoint_bytes = storage.journal.file_bytes * *r.pick(&[1, 1, 8]);
        storage.move_bytes = *r.pick(&[1, 1, 2000, 100_000]);
        if plan.config.forgets && r.chance(300) {
            // Deletions overtake a replica that catches up this slowly.
            config.replication.catch_up_bytes_per_second = Some(u64::from(plan.config.value_max) * 1000);
        }
        let scrub_every = r.chance(700).then(|| Duration::from_millis(r.range(300..5000)));
        let mut fairness = Fairness::default();
        fairness.paces_backlog = true;
        if r.chance(300) {
            // Some of the clients then count as bulk, which waits for its turns and for flushes.
            let record = plan.config.value_max as usize;
            fairness.modest_bytes = (record * *r.pick(&[1, 8, 40])) as u64;
            (fairness.small_bytes, fairness.turn_bytes) = (record + 100, record * *r.pick(&[1, 10]));
            fairness.disk_window_bytes = Some(record * *r.pick(&[1, 10]));
        }
        make(config).with_repair(scrub_every).with_fairness(fairness)
    }

    fn as_real_shard(machine: &Shard<SimFront>) -> Option<&Shard<SimFront>> {
        Some(machine)
    }
}

/// Runs one seed. With `print`, every event is printed. Odd seeds have a random subset of the features.
pub fn run(seed: u64, print: bool) -> RunOutcome {
    SimWorld::new(config::of_seed(seed, seed % 2 == 1), ClusterBuilder, print).run()
}
