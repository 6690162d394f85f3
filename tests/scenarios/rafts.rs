//! Simulates the Raft group of the metadata, with openraft and redb on simulated disks, for some random seeds.

use highwater_sim::rafts::{self, RaftRunCounts};

use crate::{check_determinism, check_paths, runs_all_seeds, share_of};

#[test]
fn a_seed_of_the_raft_group_is_one_run() {
    check_determinism(0..2, |seed| {
        let outcome = rafts::run(seed, None, false);
        (outcome.hash, outcome.counts)
    });
}

#[test]
fn the_raft_group_keeps_every_rule_and_every_path_is_reached() {
    let mut counts = RaftRunCounts::default();
    for seed in 0..400 {
        // One seed in twenty reaches the rarest path, so forty can all miss it.
        let lacks_path = runs_all_seeds() && counts.named().into_iter().any(|(_, count)| count == 0);
        if seed >= share_of(40) && !lacks_path {
            break;
        }
        let outcome = rafts::run(seed, None, false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        counts.add(&outcome.counts);
    }
    check_paths(counts.named());
}

#[test]
fn a_cluster_on_far_links_has_no_election_and_no_fencing_until_a_node_fails() {
    check_determinism(0..2, |seed| (rafts::regions::run(seed, false).hash, ()));
    for seed in 0..share_of(30) {
        assert_eq!(rafts::regions::run(seed, false).violation, None, "seed {seed}");
    }
}
