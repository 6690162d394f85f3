//! Replicated services: a program's deterministic state machine on each replica of each partition of a topic.
//!
//! Nothing here does I/O. A [`replica::ServiceReplica`] runs on the core that owns its partition, and a [`caller::PartitionCaller`] in
//! each client. Both ask their driver for operations on logs, so [`testing`] runs the same code as a node does.
//!
//! - Everything that changes a state is an entry of the partition's log, and takes effect when it is applied. An entry
//!   that comes twice or too late is recognised then. So no rule depends on a leader knowing that it still leads.
//! - Snapshots are records of a second topic, which replicates, repairs and moves them like any others.

pub mod caller;
mod effects;
pub mod emit;
pub mod keys;
pub mod message;
mod outbox;
pub mod pushes;
pub mod replica;
pub mod service;
mod sessions;
pub mod snapshot;
pub mod state;
pub mod testing;
pub mod wire;
