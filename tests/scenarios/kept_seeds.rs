//! Runs the seeds of `kept_seeds.txt`. Each must keep every invariant, and reach its goals. A goal is the effect of a
//! switch that the seed has drawn, or a mark for the situation of a past bug.
//!
//! Seeds drift when the code changes. If one misses a goal, the following seeds are searched, and only finding none
//! fails. With `RENEW_SEEDS=1`, the seeds that were found are written to the file.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use highwater_shards::marks::RareBranch;
use highwater_sim::cluster::scenario::Scenario;
use highwater_sim::run::{NodeKind, RunParams};
use highwater_sim::switches::{self, Switch};
use highwater_sim::world::Counts;

use crate::in_parallel;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scenarios/kept_seeds.txt");
/// The most seeds that one search runs.
const RUNS_MAX: usize = 200;
/// The most seeds that one search looks at. It runs only those that have drawn a switch which it looks for.
const SEEDS_MAX: u64 = 20_000;

/// A line of the file.
struct KeptSeed<'a> {
    /// The simulator's `--scenario` or `--node`.
    world: &'a str,
    seed: u64,
    goals: BTreeSet<&'a str>,
}

fn parse(text: &str) -> Vec<KeptSeed<'_>> {
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let kept = lines.map(|line| {
        let mut words = line.split_whitespace();
        let (world, seed) = (words.next(), words.next().and_then(|seed| seed.parse().ok()));
        let (world, seed) = world.zip(seed).unwrap_or_else(|| panic!("no world and seed begin {line:?}"));
        KeptSeed { world, seed, goals: words.collect() }
    });
    kept.collect()
}

fn job(world: &str, seed: u64) -> RunParams {
    let (node, seed) = match Scenario::named(world) {
        Some(scenario) => (NodeKind::Cluster, scenario.first + seed),
        None => {
            (NodeKind::ALL.into_iter().find(|node| node.name() == world).expect("the world exists"), seed)
        }
    };
    RunParams { node, ..RunParams::of_seed(seed) }
}

/// Returns all switches as the job draws them, without running it.
fn drawn(job: RunParams) -> Vec<Switch> {
    switches::of(&job.config(), &Counts::default(), &BTreeSet::new())
}

/// Runs a job, asserts that it keeps every invariant, and returns the goals that it has reached.
fn run(job: RunParams) -> BTreeSet<String> {
    // A panic in the code under test does not name its seed.
    println!("{job}");
    let outcome = job.run(false);
    assert_eq!(outcome.violation, None, "{job}");
    let switches = switches::of(&job.config(), &outcome.counts, &outcome.marks);
    let effective = switches.into_iter().filter(|switch| switch.is_on && switch.effects > 0);
    let marks = outcome.marks.into_iter().map(|mark| format!("{mark:?}"));
    effective.map(|switch| switch.name.to_owned()).chain(marks).collect()
}

/// Returns each goal with the first seed that reaches it, from the kept one on, or with `None`.
fn search<'a>(kept: &KeptSeed<'a>) -> BTreeMap<&'a str, Option<u64>> {
    let mut found = BTreeMap::from_iter(kept.goals.iter().map(|goal| (*goal, None)));
    let (mut missing, mut runs) = (kept.goals.clone(), 0);
    for seed in kept.seed..kept.seed + SEEDS_MAX {
        if missing.is_empty() || runs == RUNS_MAX {
            break;
        }
        let job = job(kept.world, seed);
        let switches = drawn(job);
        let is_off = |goal: &&str| switches.iter().any(|switch| switch.name == *goal && !switch.is_on);
        if !missing.iter().all(is_off) {
            runs += 1;
            let reached = run(job);
            found.extend(
                missing.iter().filter(|goal| reached.contains(**goal)).map(|goal| (*goal, Some(seed))),
            );
            missing.retain(|goal| !reached.contains(*goal));
        }
    }
    found
}

#[test]
fn each_switch_has_a_kept_seed_and_each_goal_exists() {
    let text = std::fs::read_to_string(FILE).unwrap();
    let mut goals = BTreeSet::from_iter(parse(&text).into_iter().flat_map(|kept| kept.goals));
    for Switch { name, .. } in drawn(RunParams::of_seed(0)) {
        assert!(goals.remove(name), "add the line `SCENARIO 0 {name}` to {FILE}, and run with RENEW_SEEDS=1");
    }
    goals.retain(|goal| !RareBranch::ALL.iter().any(|mark| format!("{mark:?}") == *goal));
    assert!(goals.is_empty(), "{goals:?} are neither switches nor marks");
}

#[test]
fn each_switch_takes_effect_and_each_past_bug_is_reached() {
    let text = std::fs::read_to_string(FILE).unwrap();
    let all = parse(&text);
    let mut renewed = BTreeMap::<_, Vec<_>>::new();
    let (mut stale, mut unreached) = (Vec::new(), Vec::new());
    for (kept, found) in all.iter().zip(in_parallel(&all, search)) {
        for (goal, seed) in found {
            renewed.entry((kept.world, seed.unwrap_or(kept.seed))).or_default().push(goal);
            match seed {
                None => unreached.push(format!("{goal} in {} from {} on", kept.world, kept.seed)),
                Some(seed) if seed != kept.seed => stale.push(goal),
                Some(_) => {}
            }
        }
    }
    if std::env::var_os("RENEW_SEEDS").is_some() {
        let comments = text.lines().filter(|line| line.starts_with('#')).map(|line| format!("{line}\n"));
        let lines =
            renewed.iter().map(|((world, seed), goals)| format!("{world} {seed} {}\n", goals.join(" ")));
        std::fs::write(FILE, comments.chain(lines).collect::<String>()).unwrap();
    } else if !stale.is_empty() {
        // The harness would hide what `eprintln!` writes in a test that passes.
        let advice = "`RENEW_SEEDS=1 cargo test -p highwater-sim kept_seeds` renews them";
        writeln!(std::io::stderr(), "the seeds of {stale:?} are stale; {advice}").unwrap();
    }
    assert!(unreached.is_empty(), "a search of up to {RUNS_MAX} runs has not reached {unreached:?}");
}
