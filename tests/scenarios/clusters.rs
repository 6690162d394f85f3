//! Simulates replicating clusters, using a sample of random seeds.

use std::time::Duration;

use highwater_shards::ids::ShardId;
use highwater_shards::mail::Durability;
use highwater_sim::cluster::config::{
    self, FORGETTING_FROM, HANDLES_FROM, MIRROR_FROM, SWARM_FROM, TRANSACTIONS_FROM,
};
use highwater_sim::cluster::scenario::Scenario;
use highwater_sim::cluster::users::USER_SEEDS;
use highwater_sim::cluster::{self, ClusterBuilder};
use highwater_sim::config::{Config, Features, SimTopic};
use highwater_sim::disk::CrashKind;
use highwater_sim::run::{NodeKind, RunParams};
use highwater_sim::world::{ControlFault, Counts, RunOutcome, SimFault, SimWorld};

use crate::{check_determinism, check_paths, in_parallel, share_of};

#[test]
fn a_seed_of_a_cluster_is_one_run() {
    let seeds = [0, SWARM_FROM, USER_SEEDS.start, HANDLES_FROM, MIRROR_FROM]
        .into_iter()
        .flat_map(|first| first..first + share_of(3));
    check_determinism(seeds, |seed| {
        let outcome = cluster::run(seed, false);
        (outcome.hash, outcome.counts)
    });
}

/// Checks that a node's clean shutdown is remembered across a brief restart.
///
/// 1. Node A stops cleanly.
/// 2. Node B loses power, which destroys its unflushed records.
/// 3. Node A restarts, and stops again before it has registered with the controller.
///
/// The cluster must not conclude that node A crashed. It would then elect node B, which lacks acknowledged records.
#[test]
fn a_clean_stop_counts_after_a_life_that_was_not_registered() {
    let ms = Duration::from_millis;
    for seed in 0..10 {
        let config = Config {
            nodes: 2,
            shards: vec![1, 1],
            topics: vec![SimTopic {
                partitions: 2,
                replicas: 2,
                isr_min: 2,
                durability: Durability::Replicated,
            }],
            // Only a clean stop flushes.
            flush_interval: Duration::from_secs(3600),
            duration: ms(4000),
            down: [ms(1000)..ms(1000), ms(1000)..ms(1000), ms(1000)..ms(1000)],
            script: vec![
                (ms(1500), SimFault::Stop(0)),
                (ms(2300), SimFault::Crash(1, CrashKind::Power)),
                (ms(3200), SimFault::Stop(0)),
            ],
            ..config::with(seed, Features::default())
        };
        let RunOutcome { violation, counts, .. } = SimWorld::new(config, ClusterBuilder, false).run();
        assert_eq!(violation, None, "seed {seed}");
        let stops = (counts.stops, counts.power_losses, counts.stops_before_registration);
        assert_eq!(stops, (2, 1, 1), "seed {seed}: the situation was not reached");
    }
}

/// Checks that a process pause during shutdown does not prevent the final flush.
///
/// The node is paused right after it has told its shards to stop. The shutdown timeout passes during the pause. When
/// the node resumes, it must still give the shards time to flush.
#[test]
fn a_node_that_is_paused_while_it_stops_flushes_when_it_runs_again() {
    let ms = Duration::from_millis;
    for seed in 0..10 {
        let config = Config {
            nodes: 1,
            shards: vec![2],
            topics: vec![SimTopic { partitions: 2, replicas: 1, isr_min: 1, durability: Durability::Fsync }],
            duration: ms(8000),
            fault_lasts: ms(5000)..ms(5000),
            script: vec![
                (ms(1500), SimFault::Stop(0)),
                (ms(1500) + Duration::from_nanos(1), SimFault::Pause(0)),
            ],
            ..config::with(seed, Features::default())
        };
        let RunOutcome { violation, counts, .. } = SimWorld::new(config, ClusterBuilder, false).run();
        assert_eq!(violation, None, "seed {seed}");
        assert_eq!((counts.stops, counts.pauses), (1, 1), "seed {seed}: the situation was not reached");
    }
}

/// All nodes start together, and the first read of each fails. The run has no other damage.
#[test]
fn failed_reads_lose_the_checkpoint_or_the_journal_of_only_one_node() {
    let ms = Duration::from_millis;
    for seed in FORGETTING_FROM..FORGETTING_FROM + share_of(5) {
        let drawn = config::with(seed, Features { disk_errors: true, ..Features::default() });
        let started = ms(2010) + Duration::from_nanos(1);
        let reads = (0..drawn.nodes).map(|node| (started, SimFault::FailRead(node, ShardId(0))));
        let config = Config {
            damage: None,
            down: [ms(10)..ms(10), ms(10)..ms(10), ms(10)..ms(10)],
            script: reads.chain([(ms(2000), SimFault::Blackout)]).collect(),
            fault_free_start: ms(2500),
            fault_every: ms(60_000)..ms(60_000),
            duration: ms(500),
            ..drawn
        };
        let RunOutcome { violation, counts, .. } = SimWorld::new(config, ClusterBuilder, false).run();
        assert_eq!((violation, counts.state_reads_lost), (None, 1), "seed {seed}");
        assert!(counts.disk_ops_failed > 1, "seed {seed}: the situation was not reached");
    }
}

#[test]
fn the_audit_of_transactions_follows_a_partition_that_moves() {
    let ms = Duration::from_millis;
    let mut moved = 0;
    for seed in TRANSACTIONS_FROM..TRANSACTIONS_FROM + 20 {
        let mut config = config::with(seed, Features::default());
        config.topics.iter_mut().for_each(|topic| (topic.replicas, topic.isr_min) = (1, 1));
        config.duration = ms(1000);
        // The moves begin when the faults have ended.
        config.script = Vec::from_iter(
            (0..150).map(|at| (ms(2120 + 10 * at), SimFault::Metadata(ControlFault::Operate))),
        );
        let RunOutcome { violation, counts, .. } = SimWorld::new(config, ClusterBuilder, false).run();
        assert_eq!(violation, None, "seed {seed}");
        moved += counts.replicas_moved;
    }
    assert!(moved > 0, "the situation was not reached");
}

/// Kills two of five nodes at once, and returns how many batches are acknowledged while they are down.
fn acked_without_two_of_five(first: usize, outdated: Option<usize>) -> u64 {
    let ms = Duration::from_millis;
    let kill = |node: usize| (ms(1500), SimFault::Crash(node % 5, CrashKind::Kill));
    let config = Config {
        nodes: 5,
        shards: vec![1; 5],
        topics: vec![SimTopic { partitions: 1, replicas: 5, isr_min: 2, durability: Durability::Fsync }],
        quorum: true,
        outdated,
        batches: 600,
        producers: 1,
        value_max: 16,
        producer_rests: ms(50),
        duration: ms(5000),
        down: [ms(4000)..ms(4000), ms(4000)..ms(4000), ms(4000)..ms(4000)],
        script: vec![kill(first), kill(first + 1)],
        ..config::with(0, Features::default())
    };
    let mut world = SimWorld::new(config, ClusterBuilder, false);
    let before = world.acked_until(ms(3000)).expect("no invariant is broken");
    let acked = world.acked_until(ms(5000)).expect("no invariant is broken") - before;
    let RunOutcome { violation, counts, .. } = world.run();
    assert_eq!((violation, counts.kills), (None, 2));
    acked
}

/// One node that is not upgraded keeps the older rule, under which an election needs four of the five replicas.
#[test]
fn five_replicas_that_commit_by_quorum_go_on_when_any_two_nodes_go_at_once() {
    let stops = |outdated: fn(usize) -> Option<usize>| {
        (0..5).filter(|&first| acked_without_two_of_five(first, outdated(first)) == 0).count()
    };
    assert_eq!(stops(|first| Some((first + 2) % 5)), 2, "two of the pairs include the leader");
    assert_eq!(stops(|_| None), 0);
}

#[test]
fn clusters_keep_every_invariant_and_every_path_is_reached() {
    let mut jobs = Vec::new();
    for (name, seeds) in [
        ("plain", 60),
        ("groups", 20),
        ("transactions", 12),
        ("damage", 40),
        ("forgetting", 6),
        ("quorum", 40),
        ("aimed", 12),
        ("mixed", 30),
        ("balancing", 6),
        ("users", 60),
        ("handles", 30),
        ("mirror", 15),
        ("metadata", 12),
        ("producers", 20),
        ("space", 12),
        ("far", 15),
        ("tiny", 200),
    ] {
        let first = Scenario::named(name).unwrap().first;
        let job = |seed| RunParams { node: NodeKind::Cluster, ..RunParams::of_seed(seed) };
        jobs.extend((first..first + share_of(seeds)).map(job));
    }
    let mut counts = Counts::default();
    for (job, outcome) in jobs.iter().zip(in_parallel(&jobs, |job| job.run(false))) {
        assert_eq!(outcome.violation, None, "{job}");
        counts.add(&outcome.counts);
    }
    check_paths(counts.of_paths());
    let many = counts.seeds_with_three_faults_at_once;
    assert!(many * 10 >= counts.seeds, "a tenth of the seeds has three kinds of faults at once, not {many}");
}

/// Checks that the operator gives up a forced removal which the cluster accepts and then has to refuse.
///
/// 1. A `replicated` partition has two replicas and `min.insync.replicas=2`. Node A dies, and enters the ELR.
/// 2. The removal of node A is accepted, because node B has all records.
/// 3. Node B loses power before node A has left the Raft group. Only node A is now known to have all records.
#[test]
fn a_forced_removal_ends_when_its_node_becomes_the_only_holder() {
    let job = RunParams { node: NodeKind::Cluster, ..RunParams::of_seed(USER_SEEDS.start + 1_147_775_944) };
    // Any change of timing moves the power loss. So keep the job's cluster and plot, and vary the faults.
    let is_reached = (job.seed..job.seed + 2000).any(|seed| {
        let config = Config { seed, ..job.config() };
        let RunOutcome { violation, counts, .. } = SimWorld::new(config, ClusterBuilder, false).run();
        assert_eq!(violation, None, "the config of seed {} with the faults of seed {seed}", job.seed);
        (counts.forced_removals, counts.refused_removals) == (1, 1)
    });
    assert!(is_reached, "the situation was not reached");
}
