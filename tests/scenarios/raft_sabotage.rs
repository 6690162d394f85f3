//! Tests that the simulator detects deliberately injected bugs in the metadata Raft group. The bugs are injected into
//! the group's disk I/O and network traffic.

use std::panic::catch_unwind;

use highwater_sim::rafts;
use highwater_sim::rafts::saboteur::RaftSabotage;

/// Number of seeds within which each planted bug must be found.
const SEEDS: u64 = 300;
/// The name that is reported in place of a checker's name when a simulation panics. An assertion in the engine or in
/// openraft may catch an injected bug before any checker does.
const ASSERTION: &str = "an assertion";

/// Each bug must be found by a checker that is meant to find it, or by an assertion.
#[test]
fn every_sabotage_of_the_raft_group_is_caught() {
    for sabotage in RaftSabotage::ALL.into_iter().step_by(if crate::runs_all_seeds() { 1 } else { 10 }) {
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
