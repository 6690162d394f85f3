//! Shrinks a failing run to the random faults that matter, by running it again without some of them.
//!
//! The search is the half of delta debugging that removes chunks (Zeller, Hildebrandt: Simplifying and Isolating
//! Failure-Inducing Input, 2002).

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::checkers::{Violation, broken};
use crate::config::Config;
use crate::world::{FaultChoice, RecordedFaults, RunOutcome, SimNodeBuilder, SimWorld};

/// Shrinking ends when its runs have had so many events, which takes about a minute.
const EVENTS_MAX: u64 = 30_000_000;
/// How many timings each pass tries before it keeps a fault. Many faults matter only because they shift the timing.
const TIMINGS: [u64; 4] = [1, 4, 16, 64];

/// A run that fails with few faults.
#[derive(Debug)]
pub struct ShrunkRun {
    /// The faults that are left.
    pub choice: FaultChoice,
    /// How many faults the whole run had.
    pub drawn: usize,
    /// What happened to the nodes.
    pub notes: Vec<String>,
    pub violation: Violation,
}

/// Runs the world. A panic counts as a violation, unless the build aborts on panics.
fn violation_of<B: SimNodeBuilder>(world: &mut SimWorld<B>) -> Option<Violation> {
    let panic = match catch_unwind(AssertUnwindSafe(|| world.run())) {
        Ok(outcome) => return outcome.violation,
        Err(panic) => panic,
    };
    let message = panic.downcast_ref::<String>().map(String::as_str);
    Some(broken("panic", message.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or_default()))
}

fn record<B: SimNodeBuilder>(config: &Config, builder: B) -> (RecordedFaults, Option<Violation>) {
    let mut world = SimWorld::new(config.clone(), builder, false);
    world.record_faults();
    let violation = violation_of(&mut world);
    (world.recorded_faults(), violation)
}

/// Runs `config` with only the chosen ones of its random faults.
pub fn run_selected<B: SimNodeBuilder + Clone>(
    config: &Config,
    builder: B,
    choice: &FaultChoice,
    print: bool,
) -> RunOutcome {
    let (recorded, _) = record(config, builder.clone());
    let mut world = SimWorld::new(config.clone(), builder, print);
    world.select_faults(recorded, choice);
    world.run()
}

/// Returns a run of `config` with fewer faults that the same checker rejects, or `None` if the whole run passes.
pub fn shrink<B: SimNodeBuilder + Clone>(config: &Config, builder: B) -> Option<ShrunkRun> {
    let (recorded, violation) = record(config, builder.clone());
    let checker = violation?.checker;
    let drawn = recorded.count();
    let mut events = 0;
    let mut run = |choice: FaultChoice| {
        if events > EVENTS_MAX {
            return None;
        }
        let mut world = SimWorld::new(config.clone(), builder.clone(), false);
        world.select_faults(recorded.clone(), &choice);
        let violation = violation_of(&mut world);
        events += world.events();
        let violation = violation.filter(|violation| violation.checker == checker)?;
        Some(ShrunkRun { choice, drawn, notes: world.notes().to_vec(), violation })
    };
    let all = FaultChoice { kept: Vec::from_iter(0..drawn), timing: 0 };
    let mut least = run(all).expect("a run with all its faults is the same");
    for timings in TIMINGS {
        minimize(least.choice.kept.clone(), |kept| {
            let first = least.choice.timing;
            let failed =
                (first..first + timings).find_map(|timing| run(FaultChoice { kept: kept.to_vec(), timing }));
            failed.map(|shrunk| least = shrunk).is_some()
        });
    }
    Some(least)
}

/// Returns a subset of `kept` that `fails`, and from which no single number can be removed.
fn minimize(mut kept: Vec<usize>, mut fails: impl FnMut(&[usize]) -> bool) -> Vec<usize> {
    loop {
        let before = kept.len();
        let mut chunk = before;
        while chunk > 0 {
            // Late faults go first, since their removal changes the least.
            let mut end = kept.len();
            while end > 0 {
                let start = end.saturating_sub(chunk);
                let rest = [&kept[..start], &kept[end..]].concat();
                if fails(&rest) {
                    kept = rest;
                }
                end = start;
            }
            chunk /= 2;
        }
        if kept.len() == before {
            return kept;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_numbers_that_matter_are_left() {
        for needed in [&[][..], &[0], &[99], &[3, 4, 57, 98]] {
            assert_eq!(
                minimize(Vec::from_iter(0..100), |kept| needed.iter().all(|number| kept.contains(number))),
                needed
            );
        }
    }

    #[test]
    fn a_number_goes_once_the_earlier_one_that_needed_it_has_gone() {
        let fails = |kept: &[usize]| kept.contains(&1) && (kept.contains(&2) || !kept.contains(&0));
        assert_eq!(minimize(vec![0, 1, 2], fails), [1]);
    }
}
