//! The tests of programs that need several nodes. All nodes run in the test's own process.

mod conveniences;
mod findings_cluster;
mod nodes;
mod reasons;
mod stop;
