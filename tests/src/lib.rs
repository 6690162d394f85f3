//! Highwater's deterministic simulator. It runs the pure cores unchanged, in virtual time
//! and on simulated disks and networks, while checkers compare what clients see with the
//! invariants. One seed decides everything, so the same seed always gives the same run.
//!
//! - [`world`] simulates nodes with their shards, clients and faults, whether one node or a [`cluster`];
//!   [`config`] says how large, fast and faulty; [`disk`], [`conn`], [`links`] and [`net`] are parts of it
//! - [`node`] builds the shards of a single node, and [`control`] is its scripted control core, as [`plane`] asks for one
//! - [`client`], with [`producer`], [`consumer`] and [`auditor`], is
//!   the workload; [`wire`] makes it independent of the client protocol
//! - [`kafka`] speaks Kafka's protocol, and [`front`] a simpler one of the simulator's own;
//!   [`records`] is a second codec for record batches, which shares no code with the one under test
//! - [`checkers`] compare the answers, which they get as a [`judge`], with the [`shadow`], which records what producers sent
//! - [`logs`] simulates the log of one shard, [`controls`] several
//!   control planes, and [`rafts`] the metadata's Raft group
//! - [`args`] reads the command lines of the simulator and the fuzzer
//! - [`toy`] is a small shard with deliberate bugs, which test the checkers

#![expect(missing_docs, reason = "only the binaries and tests of this package use its items")]

pub mod args;
pub mod auditor;
mod buffers;
pub mod checkers;
pub mod client;
mod clocks;
pub mod cluster;
pub mod config;
pub mod conn;
pub mod consumer;
pub mod control;
pub mod controls;
mod counts;
pub mod disk;
mod features;
pub mod front;
pub mod judge;
pub mod kafka;
pub mod links;
pub mod logs;
pub mod net;
pub mod node;
pub mod plane;
pub mod producer;
pub mod queue;
pub mod rafts;
pub mod records;
pub mod rng;
pub mod run;
pub mod saboteur;
pub mod shadow;
pub mod toy;
pub mod trace;
pub mod track;
pub mod turn;
pub mod wire;
pub mod world;
