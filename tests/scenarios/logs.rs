//! Simulates the log of one shard with random seeds. Normal runs must break no invariant. Other runs inject a bug
//! between the log and its disk, and the simulation's checks must detect that bug.

use highwater_sim::logs;
use highwater_sim::logs::counts::Counts;
use highwater_sim::logs::saboteur::LogSabotage;

use crate::check_determinism;

/// Maximum number of seeds to try when searching for a deliberately injected bug.
const SEEDS: u64 = 1000;

#[test]
fn a_seed_of_the_log_is_one_run() {
    check_determinism(0..32, |seed| {
        let outcome = logs::run(seed, None, false);
        (outcome.hash, outcome.counts)
    });
}

#[test]
fn logs_keep_every_rule_and_every_path_is_reached() {
    let mut counts = Counts::default();
    // The last seed crashes between the two notes of a deletion on a full disk.
    for seed in (0..400).chain([1_287_485_488]) {
        let outcome = logs::run(seed, None, false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        counts.add(&outcome.counts);
    }
    for (name, count) in counts.named() {
        // The overload path needs many reads that wait at the same time, for which this simulation is too small.
        assert!(count > 0 || name == "overloaded", "nothing is counted as {name}");
    }
}

#[test]
fn every_sabotage_of_a_logs_disk_is_caught() {
    for sabotage in LogSabotage::ALL {
        let caught = (0..SEEDS).find(|&seed| logs::run(seed, Some(sabotage), false).violation.is_some());
        assert!(caught.is_some(), "{sabotage:?}");
    }
}
