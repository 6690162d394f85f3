//! Simulates the control planes of several nodes over a model of the metadata log, for some random seeds.

use highwater_sim::controls::{self, ControlRunCounts};

use crate::{check_determinism, check_paths, share_of};

#[test]
fn a_seed_of_the_control_planes_is_one_run() {
    check_determinism(0..share_of(4).max(2), |seed| {
        let outcome = controls::run(seed, false);
        (outcome.hash, outcome.counts)
    });
}

#[test]
fn control_planes_agree_and_keep_their_word_and_every_path_is_reached() {
    let mut counts = ControlRunCounts::default();
    for seed in 0..share_of(40) {
        let outcome = controls::run(seed, false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        counts.add(&outcome.counts);
    }
    check_paths(counts.named().iter().copied());
}
