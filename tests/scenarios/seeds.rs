//! Runs a few random seeds of the simulator. The simulator's own binary runs thousands.

use highwater_sim::cluster::config::METADATA_FROM;
use highwater_sim::run::{NodeKind, RunParams};

use crate::check_determinism;

#[test]
fn a_seed_is_one_run() {
    check_determinism(0..16, |seed| {
        let outcome = RunParams::of_seed(seed).run(false);
        (outcome.hash, outcome.counts)
    });
}

#[test]
fn a_seed_with_an_administrator_is_one_run() {
    check_determinism(METADATA_FROM + 2..METADATA_FROM + 4, |seed| {
        let outcome = highwater_sim::cluster::run(seed, false);
        (outcome.hash, outcome.counts)
    });
}

fn keeps_every_invariant(node: NodeKind, seeds: u64) {
    for seed in 0..seeds {
        let job = RunParams { node, ..RunParams::of_seed(seed) };
        let outcome = job.run(false);
        assert_eq!(outcome.violation, None, "{job}");
        assert!(outcome.counts.records_audited > 0, "{job}: nothing was audited");
    }
}

#[test]
fn shards_keep_every_invariant() {
    keeps_every_invariant(NodeKind::Sim, 100);
}

#[test]
fn shards_behind_kafka_keep_every_invariant() {
    keeps_every_invariant(NodeKind::Kafka, 100);
}
