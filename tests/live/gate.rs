//! The live tests that `cargo test` runs: the main job, each kind of fault, the manual, and what releases promised.
//! `alone/main.rs` and `main.rs` have the others.

#![expect(
    clippy::disallowed_methods,
    reason = "a test of processes: it starts threads, sleeps and looks at the clock"
)]
#![expect(clippy::unwrap_used, reason = "a test: a failed call is a failed test")]

// Tests start in the order of their names, and this module has the longest.
#[path = "../released/mod.rs"]
mod as_released;
mod bad_input;
mod batches;
mod bucket;
mod bulk;
mod clusters;
mod damage;
mod disk;
mod embedded;
mod groups;
mod guest;
mod harness;
mod kill;
mod manual;
mod partitions;
mod programs;
mod queues;
mod replication;
mod restart;

use harness::{cluster, network, node, records, wire};
