//! Live tests: they run the real binary as a child process, with real sockets and files, kill -9 and a full disk.
//!
//! The tests check only what users and operators of a node can see. They poll for conditions, so the machine's speed
//! does not matter. The only deadline, [`node::PATIENCE`], ends a test that hangs.
//!
//! `cargo test` runs those of the modules that `gate.rs` names, and `cargo test --test live` runs all.
//!
//! Tests with unmodified clients in other languages are in `clients/`, run by `clients/run.sh`.

#![expect(
    clippy::disallowed_methods,
    reason = "a test of processes: it starts threads, sleeps and looks at the clock"
)]
#![expect(clippy::unwrap_used, reason = "a test: a failed call is a failed test")]

mod bad_input;
mod balance;
mod bucket;
mod bulk;
mod capture;
mod clocks;
mod cluster;
mod cores;
mod damage;
mod descriptors;
mod disk;
mod embedded;
mod failover;
mod gateway;
mod groups;
mod handles;
mod hosts;
mod idle;
mod kafka_admin;
mod kill;
mod logins;
mod manual;
mod members;
mod memory;
mod names;
mod network;
mod node;
mod older_copy;
mod operator;
mod own_files;
mod partitions;
mod peers;
mod process;
mod programs;
// CI skips the top-level modules that the gate has, so these tests need one of their own.
#[path = "programs/slow/mod.rs"]
mod programs_slow;
mod protocols;
mod queues;
mod quorum;
mod rack;
mod reassign;
mod records;
mod rejoin;
#[path = "../released/mod.rs"]
mod released;
mod replication;
mod restart;
mod restore;
mod services;
mod set_aside;
mod shards;
mod space;
mod start;
mod threads;
mod tls;
mod wall_clock;
mod wire;
