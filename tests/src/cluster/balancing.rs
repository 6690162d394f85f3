//! Draws the runs in which the cluster balances itself while nodes join, die and return.
//!
//! Replicas and records are real. The sizes and rates that nodes report are declared, since real ones would be too small
//! to move anything.

use std::ops::Range;
use std::time::Duration;

use highwater::config::BalancerConfig;
use highwater_shards::ids::PartitionId;
use highwater_shards::mail::Durability;
use highwater_shards::time::Instant;

use super::config::{self, Config};
use super::users::UsersScenario;
use crate::config::{Features, SimTopic};
use crate::disk::CrashKind;
use crate::rng::Rng;
use crate::world::SimFault;

/// The seeds of these runs. Every hundredth has 100 nodes, and in every twentieth a disk has to be relieved.
pub const BALANCING_SEEDS: Range<u64> = 1 << 44..1 << 45;

#[derive(Clone, Debug)]
pub struct BalancingScenario {
    pub balancer: BalancerConfig,
    /// The nodes take this many racks in turn.
    pub racks: usize,
    /// The nodes from this one on join late.
    pub founders: usize,
    /// Nodes that are down during these times.
    pub absences: Vec<(usize, Range<Duration>)>,
    /// Whether there are no other faults, so that dead nodes are sure to be replaced before they return.
    pub is_calm: bool,
    /// Whether the first node's disk passes its limit, instead of nodes joining and dying.
    pub has_full_disk: bool,
    seed: u64,
}

pub fn of_seed(seed: u64, features: Features) -> Config {
    let (r, ms) = (&mut Rng::new(seed, "balancing", 0), Duration::from_millis);
    let nodes = match (seed - BALANCING_SEEDS.start) % 100 {
        99 => 100,
        at if at % 20 == 19 => 12 + r.index(30),
        _ => *r.pick(&[3, 4, 5, 5, 6, 7, 9]),
    };
    if (seed - BALANCING_SEEDS.start) % 20 == 4 {
        return with_full_disk(seed, nodes.max(4), r);
    }
    let (racks, is_calm) = (*r.pick(&[0, 3]), nodes > 9 || r.chance(300));
    let founders = (nodes - 1 - r.index(nodes.div_ceil(4))).max(3);
    let mut absences: Vec<_> = (founders..nodes).map(|node| (node, ms(0)..ms(r.range(1000..1500)))).collect();
    let (victim, loses_rack) = (r.index(nodes), racks > 0 && nodes > 4 && r.flip());
    let dead = (0..nodes).filter(|node| if loses_rack { node % 3 == victim % 3 } else { *node == victim });
    absences.extend(dead.clone().map(|node| (node, ms(3000)..ms(6500))));
    let mut balancer = draw_settings(r);
    balancer.moves_max += u32::from(is_calm);
    let run = BalancingScenario { balancer, racks, founders, absences, is_calm, has_full_disk: false, seed };
    let script = dead.map(|node| (ms(3000), SimFault::Crash(node, CrashKind::Power))).collect();
    Config { script, ..config_of(run, nodes, features, r) }
}

fn with_full_disk(seed: u64, nodes: usize, r: &mut Rng) -> Config {
    let (balancer, absences) = (draw_settings(r), Vec::new());
    let run = BalancingScenario {
        balancer,
        racks: 0,
        founders: nodes,
        absences,
        is_calm: true,
        has_full_disk: true,
        seed,
    };
    config_of(run, nodes, Features::default(), r)
}

fn config_of(run: BalancingScenario, nodes: usize, features: Features, r: &mut Rng) -> Config {
    let BalancingScenario { seed, is_calm, .. } = run;
    let ms = Duration::from_millis;
    // The lowest seeds have no further workload.
    let base = config::with(seed % (1 << 32), if is_calm { Features::default() } else { features });
    let partitions = u32::try_from(nodes * 8).expect("there are few");
    Config {
        seed,
        nodes,
        shards: (0..nodes).map(|_| *r.pick(&[1, 1, 1, 2])).collect(),
        topics: vec![SimTopic { partitions, replicas: 3, isr_min: 2, durability: Durability::Fsync }],
        quorum: r.chance(300),
        duration: ms(6000),
        fault_every: ms(200)..ms(1500),
        storm: false,
        relieve_every: None,
        producer_rests: ms(60),
        consumer_rests: ms(300),
        value_max: 100,
        session: ms(300),
        lag_max: ms(600),
        streams: if is_calm { base.net.clone() } else { base.streams.clone() },
        file_bytes: 64 * 1024,
        batch_bytes_max: 16 * 1024,
        balancing: Some(run),
        ..base
    }
}

fn draw_settings(r: &mut Rng) -> BalancerConfig {
    let mut balancer = BalancerConfig::default();
    balancer.interval = Duration::from_millis(100);
    balancer.dead_after = Some(Duration::from_millis(r.range(500..1200)));
    balancer.moves_max = *r.pick(&[1, 2, 4]);
    balancer
}

impl BalancingScenario {
    /// Draws whether a run with applications has a balancer too. On three nodes it would move only leaders.
    pub fn beside_apps(config: &Config) -> Option<Self> {
        let (seed, founders) = (config.seed, config.nodes);
        let r = &mut Rng::new(seed, "balancing", 0);
        // An absence places a partition by itself.
        let is_on = r.chance(if founders > 3 { 600 } else { 100 }) && !config.absences;
        is_on.then(|| Self {
            balancer: draw_settings(r),
            racks: 0,
            founders,
            absences: Vec::new(),
            is_calm: false,
            has_full_disk: false,
            seed,
        })
    }

    /// Draws the balancer of a users' cluster.
    pub fn beside_users(seed: u64, users: &UsersScenario) -> Self {
        let balancer = draw_settings(&mut Rng::new(seed, "balancing", 0));
        Self {
            balancer,
            racks: users.zones,
            founders: users.early,
            absences: Vec::new(),
            is_calm: false,
            has_full_disk: false,
            seed,
        }
    }

    pub fn rack(&self, node: usize) -> Option<String> {
        node.checked_rem(self.racks).map(|rack| rack.to_string())
    }

    /// Returns for how long the node has yet to stay down, if it has to.
    pub fn absence_left(&self, node: usize, now: Instant) -> Option<Duration> {
        let now = now.since(Instant::ZERO);
        self.absences
            .iter()
            .find(|(of, times)| *of == node && times.contains(&now))
            .map(|(_, times)| times.end - now)
    }

    /// Returns a partition's bytes and bytes a second. Each varies by a factor of 30.
    pub fn weight(&self, id: PartitionId) -> [u64; 2] {
        let mut r = Rng::new(self.seed, "weight", id.index.0.into());
        [1 << 24, 1 << 12].map(|unit| (unit * r.range(16..32)) << r.below(5))
    }
}
