//! Highwater's deterministic simulator.
//!
//! The simulator runs the production state machines unchanged, in virtual time and on simulated disks and networks.
//! Checkers compare what clients see with the invariants. The same random seed always gives the same run.
//!
//! Nodes and their environment:
//!
//! - [`world`] simulates nodes with their shards, clients and faults. Each run is a [`cluster`], perhaps of one node.
//! - [`config`] sets the sizes, speeds and faults of a run. [`switches`] ties each of its switches to an effect.
//! - [`disk`], [`conn`], [`links`] and [`net`] simulate disks, connections and the network.
//! - [`node`] configures the shards of a node.
//! - [`plane`] is the interface to a control plane.
//!
//! Clients:
//!
//! - [`client`], [`producer`], [`consumer`] and [`auditor`] generate the workload.
//! - [`wire`] is the interface to a client protocol. [`front`] implements a simple test protocol, and [`kafka`] the
//!   client side of Kafka's.
//! - [`records`] is a codec for record batches that shares no code with the codec under test.
//!
//! Checks:
//!
//! - [`sent_batches`] records what producers sent.
//! - [`checkers`] compares responses with that record. [`judge`] is the interface that passes it the responses.
//! - [`saboteur`] adds bugs to the real shard, which test the checkers.
//!
//! Other modules:
//!
//! - [`small`] runs every script of faults, up to a depth, on one partition.
//! - [`logs`] simulates the log of one shard.
//! - [`rafts`] simulates the metadata Raft group.
//! - [`own_log`] simulates the replication of logs that a program stores itself.
//! - [`shrink`] finds the faults that a failing run needs.
//! - [`args`] parses the command lines of the simulator and the fuzzer.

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
mod counts;
pub mod disk;
pub mod event_queue;
mod features;
pub mod front;
pub mod judge;
pub mod kafka;
pub mod links;
pub mod logs;
pub mod net;
pub mod node;
pub mod own_log;
pub mod plane;
pub mod producer;
pub mod rafts;
pub mod records;
pub mod rng;
pub mod run;
pub mod saboteur;
pub mod sent_batches;
pub mod sequence_tracker;
pub mod shrink;
pub mod small;
pub mod switches;
pub mod trace;
pub mod turn;
pub mod wan;
pub mod wire;
pub mod world;
