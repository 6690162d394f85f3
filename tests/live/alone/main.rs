//! The live tests of failure detection and of defaults that each change has to pass. They run one at a time, which takes
//! too long for `cargo test`, so `.ci/run` has them: `cargo test --test live_alone`.

#![expect(
    clippy::disallowed_methods,
    reason = "a test of processes: it starts threads, sleeps and looks at the clock"
)]
#![expect(clippy::unwrap_used, reason = "a test: a failed call is a failed test")]

mod cuts;
mod development;
#[path = "../harness/mod.rs"]
mod harness;
mod torture;

use harness::{cluster, network, node, records, wire};
