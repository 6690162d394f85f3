//! Live tests: they run the real binary as a child process, with real sockets and files, kill -9 and a full disk.
//!
//! The tests check only what users and operators of a node can see. They poll for conditions, so the machine's speed
//! does not matter. The only deadline, [`node::PATIENCE`], ends a test that hangs.
//!
//! `cargo test --test live` runs those that only a release has to pass. `gate.rs` and `alone/main.rs` have the others.
//!
//! Tests with unmodified clients in other languages are in `clients/`, run by `clients/run.sh`.

#![expect(
    clippy::disallowed_methods,
    reason = "a test of processes: it starts threads, sleeps and looks at the clock"
)]
#![expect(clippy::unwrap_used, reason = "a test: a failed call is a failed test")]

mod balance;
mod capture;
mod clocks;
mod cores;
mod descriptors;
mod failover;
mod gateway;
mod handles;
mod harness;
mod hosts;
mod idle;
mod kafka_admin;
mod logins;
mod members;
mod memory;
mod names;
mod older_copy;
mod operator;
mod own_files;
mod peers;
mod process;
mod programs {
    #[expect(dead_code, reason = "the gate uses the rest")]
    pub mod rig;
    mod slow;
}
mod protocols;
mod quorum;
mod rack;
mod reassign;
mod rejoin;
mod restore;
mod services;
mod set_aside;
mod shards;
mod space;
mod start;
mod threads;
mod tls;
mod wall_clock;

use harness::{cluster, network, node, records, wire};
