//! Simulation tests, with both scripted scenarios and random seeds.
//!
//! A simulation takes up to ten times as long in a debug build. So a debug build does less:
//!
//! - It runs only a tenth of the seeds in slow tests.
//! - It tests only a tenth of the bugs that are deliberately injected into the Raft group.
//! - It does not check which code paths the simulations have covered, except for those of [`kept_seeds`].
//!
//! A release build runs everything. So does any build with `ALL_SEEDS=1`, which CI sets.

mod balancing;
mod clusters;
mod crashes;
mod disks;
mod kept_seeds;
mod logs;
mod own_log;
mod planted_bugs;
mod raft_sabotage;
mod rafts;
mod seeds;
mod shrinking;
mod small;

use std::fmt::Debug;
use std::sync::atomic::{AtomicUsize, Ordering};

fn runs_all_seeds() -> bool {
    !cfg!(debug_assertions) || std::env::var_os("ALL_SEEDS").is_some()
}

/// Returns how many seeds to run, given the full count. Debug builds run a tenth, unless `ALL_SEEDS` is set.
fn share_of(seeds: u64) -> u64 {
    if runs_all_seeds() { seeds } else { seeds.div_ceil(10) }
}

/// Runs the jobs on all cores, and returns their results in the order of the jobs.
fn in_parallel<J: Sync, R: Send>(jobs: &[J], run: impl Fn(&J) -> R + Sync) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let run_next = || {
        let at = next.fetch_add(1, Ordering::Relaxed);
        Some((at, run(jobs.get(at)?)))
    };
    let work = || Vec::from_iter(std::iter::from_fn(run_next));
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut results: Vec<_> = std::thread::scope(|scope| {
        let workers = Vec::from_iter((0..cores).map(|_| scope.spawn(work)));
        workers.into_iter().flat_map(|worker| worker.join().expect("a job has failed")).collect()
    });
    results.sort_by_key(|(at, _)| *at);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Asserts that each seed gives the same hash and counts twice, and that no two seeds give the same hash.
fn check_determinism<C: PartialEq + Debug>(seeds: impl Iterator<Item = u64>, run: impl Fn(u64) -> (u64, C)) {
    let mut hashes = Vec::new();
    for seed in seeds {
        let first = run(seed);
        assert_eq!(first, run(seed), "seed {seed}");
        assert!(!hashes.contains(&first.0), "seed {seed} has the hash of another seed");
        hashes.push(first.0);
    }
    assert!(hashes.len() > 1, "one seed cannot show that seeds differ");
}

/// Asserts that the simulations reached each code path in `counts` at least once. `counts` holds the name and hit count
/// of each path. The check is skipped in builds that run only a fraction of the random seeds.
fn check_paths(counts: impl IntoIterator<Item = (&'static str, u64)>) {
    for (name, count) in counts {
        assert!(count > 0 || !runs_all_seeds(), "nothing is counted as {name}");
    }
}
