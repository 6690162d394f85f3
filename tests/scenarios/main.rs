//! Simulations of chosen scenarios, and of some random seeds.
//!
//! In a debug build, a seed takes up to ten times as long. So `cargo test` runs only a tenth of the slow seeds, and
//! a tenth of the planted bugs of the Raft group, and does not check that every path is reached.
//! A release build runs everything, and so does any build with `ALL_SEEDS=1`, as CI has it.

mod clusters;
mod controls;
mod crashes;
mod disks;
mod logs;
mod planted_bugs;
mod raft_sabotage;
mod rafts;
mod seeds;

fn runs_all_seeds() -> bool {
    !cfg!(debug_assertions) || std::env::var_os("ALL_SEEDS").is_some()
}

/// Returns how many of `seeds` are run in this build.
fn share_of(seeds: u64) -> u64 {
    if runs_all_seeds() { seeds } else { seeds.div_ceil(10) }
}

/// Checks that every path was reached. This needs all seeds.
fn check_paths(counts: impl IntoIterator<Item = (&'static str, u64)>) {
    for (name, count) in counts {
        assert!(count > 0 || !runs_all_seeds(), "nothing is counted as {name}");
    }
}
