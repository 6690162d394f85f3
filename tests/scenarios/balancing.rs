//! Simulates the balancer in situations that random seeds seldom reach.

use std::time::Duration;

use highwater_shards::mail::{Assignment, Durability};
use highwater_sim::cluster::ClusterBuilder;
use highwater_sim::cluster::balancing::{self, BALANCING_SEEDS};
use highwater_sim::config::{Config, Features, SimTopic};
use highwater_sim::disk::CrashKind;
use highwater_sim::net::node_id;
use highwater_sim::world::{SimFault, SimWorld};

const BACK_AT: Duration = Duration::from_millis(3500);

/// Returns six nodes with one move at a time, of which `dead` are down from 1.5 s to [`BACK_AT`]. Nothing else fails.
fn outage(racks: usize, dead: [usize; 2]) -> Config {
    let ms = Duration::from_millis;
    let mut config = balancing::of_seed(BALANCING_SEEDS.start, Features::default());
    let run = config.balancing.as_mut().expect("the seed has a balancer");
    (run.racks, run.founders, run.is_calm) = (racks, 6, true);
    run.absences = dead.map(|node| (node, ms(1500)..BACK_AT)).into();
    (run.balancer.moves_max, run.balancer.dead_after) = (1, Some(ms(500)));
    Config {
        nodes: 6,
        shards: vec![1; 6],
        topics: vec![SimTopic { partitions: 48, replicas: 3, isr_min: 2, durability: Durability::Fsync }],
        quorum: false,
        duration: BACK_AT - config.fault_free_start,
        streams: config.net.clone(),
        script: dead.map(|node| (ms(1500), SimFault::Crash(node, CrashKind::Power))).into(),
        ..config
    }
}

/// Runs to the end, and returns the partitions that had a replica on a `dead` node just before those returned.
fn unreplaced(config: Config, dead: [usize; 2]) -> Vec<Assignment> {
    let mut world = SimWorld::new(config, ClusterBuilder, false);
    world.acked_until(BACK_AT - Duration::from_millis(10)).expect("no invariant is broken");
    let all = world.committed_assignments().expect("a cluster has them").values();
    let left =
        all.filter(|it| dead.iter().any(|node| it.replicas.contains(&node_id(*node)))).cloned().collect();
    assert_eq!(world.run().violation, None);
    left
}

/// Where a quorum commits, the last of three replicas is elected but must not serve, so it sends no copy. Moves of such
/// partitions must not take the places of those that can be replaced.
#[test]
fn partitions_that_have_lost_their_quorum_hold_up_no_other_replacement() {
    let dead = [0, 1];
    let left = unreplaced(Config { quorum: true, ..outage(0, dead) }, dead);
    assert!(!left.is_empty(), "the situation was not reached");
    assert!(left.iter().all(|it| it.isr.len() == 1), "{left:?}");
}

/// The checkers demand that the cluster ends even, with each partition in three racks.
#[test]
fn a_rack_returns_while_its_replicas_are_being_replaced() {
    let (ms, dead) = (Duration::from_millis, [1, 4]);
    // Over slow streams, a copy takes a tenth of a second or more.
    let left = unreplaced(Config { streams: ms(25)..ms(30), ..outage(3, dead) }, dead);
    let moving = left.iter().filter(|it| it.replicas.len() > 3).count();
    assert!(0 < moving && moving < left.len(), "the situation was not reached: {left:?}");
}

/// The founders switch the balancer on once all of them have registered, which here is after each has restarted.
#[test]
fn a_new_cluster_balances_itself_although_a_blackout_interrupts_its_founding() {
    let (ms, at_once) = (Duration::from_millis, Duration::from_micros(10));
    let mut config = outage(0, [0, 1]);
    let run = config.balancing.as_mut().expect("the seed has a balancer");
    (run.founders, run.is_calm) = (5, false);
    run.absences = vec![(2, at_once..ms(1000)), (5, ms(0)..ms(2500))];
    config.script = vec![(at_once, SimFault::Stop(2)), (ms(500), SimFault::Blackout)];
    let outcome = SimWorld::new(config, ClusterBuilder, false).run();
    assert_eq!(outcome.violation, None);
    assert!(outcome.counts.moves_of_the_balancer > 0);
}
