//! The live tests that `cargo test` runs: the main job, each kind of fault, the manual, and what releases promised.
//! `main.rs` has all of them, and CI runs the others.

#![expect(
    clippy::disallowed_methods,
    reason = "a test of processes: it starts threads, sleeps and looks at the clock"
)]
#![expect(clippy::unwrap_used, reason = "a test: a failed call is a failed test")]
#![expect(dead_code, reason = "the other modules use the rest, and `main.rs` shows what none uses")]

mod bad_input;
mod bucket;
mod bulk;
mod cluster;
mod damage;
mod disk;
mod embedded;
mod groups;
mod kill;
mod manual;
mod network;
mod node;
mod partitions;
mod programs;
mod queues;
mod records;
#[path = "../released/mod.rs"]
mod released;
mod replication;
mod restart;
mod wire;
