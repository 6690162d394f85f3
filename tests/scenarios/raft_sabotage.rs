//! Plants bugs between the Raft group of the metadata and its disks and network. Each bug must be found.

use std::panic::catch_unwind;

use highwater_sim::rafts;
use highwater_sim::rafts::saboteur::Sabotage;

/// Number of seeds within which each planted bug must be found.
const SEEDS: u64 = 300;
/// Stands for an assertion of the engine or of openraft, which may fail before a checker notices the bug.
const ASSERTION: &str = "an assertion";

/// Each bug must be found by a checker that is meant to find it, or by an assertion.
#[test]
fn every_sabotage_of_the_raft_group_is_caught() {
    for sabotage in Sabotage::ALL.into_iter().step_by(if crate::runs_all_seeds() { 1 } else { 10 }) {
        let checker = |seed| match catch_unwind(|| rafts::run(seed, Some(sabotage), false)) {
            Ok(outcome) => outcome.violation.map(|violation| violation.checker),
            Err(_) => Some(ASSERTION),
        };
        let expected = sabotage.caught_by();
        let mut found = (0..SEEDS).filter_map(|seed| Some((seed, checker(seed)?)));
        let Some((seed, checker)) = found.find(|(_, by)| expected.contains(by) || *by == ASSERTION) else {
            panic!("{sabotage:?} is not found by {expected:?} within {SEEDS} seeds")
        };
        println!("{sabotage:?} is found by seed {seed}: {checker}");
    }
}
