//! Simulates the replication of a program's own logs, for some random seeds.

use highwater_sim::own_log::{self, Counts};

use crate::{check_determinism, check_paths, share_of};

#[test]
fn a_seed_of_own_logs_is_one_run() {
    check_determinism(0..4, |seed| {
        let outcome = own_log::run(seed, false);
        (outcome.hash, outcome.counts)
    });
}

#[test]
fn own_logs_keep_every_invariant_and_every_path_is_reached() {
    let mut counts = Counts::default();
    for seed in 0..share_of(500) {
        let outcome = own_log::run(seed, false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        counts.add(&outcome.counts);
    }
    check_paths(counts.named());
}
