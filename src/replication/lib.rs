//! Replicates logs that your program stores itself, without a node of the engine.
//!
//! You implement [`Log`]. A `Coordinator` on each node does the rest: it forms the cluster, places the replicas, elects
//! their leaders and copies the entries. It needs the features `raft` and `swim`. If you have no log yet, use the
//! `Engine` instead.
//!
//! A program that elects leaders itself uses the [`Manager`] beneath. That runs the follower fetchers over a `Network`,
//! truncates logs that have diverged, tracks the in-sync replicas, and moves the high watermark. Both run on one
//! thread, inside a tokio `LocalSet`.
//!
//! ```
//! use std::io;
//! use std::time::Duration;
//!
//! use highwater::net::auth::Secret;
//! use highwater::net::peers::{Config, Peers};
//! use highwater::replication::{Assignment, Entry, Log, Manager};
//! use highwater::shards::ids::NodeId;
//!
//! #[derive(Default)]
//! struct InMemory(Vec<Entry>);
//!
//! impl Log for InMemory {
//!     fn end(&self) -> u64 {
//!         self.0.len() as u64
//!     }
//!     async fn append(&mut self, entries: &[Entry]) -> io::Result<()> {
//!         Ok(self.0.extend_from_slice(entries))
//!     }
//!     async fn read(&mut self, from: u64, _bytes_max: usize) -> io::Result<Vec<Entry>> {
//!         Ok(vec![self.0[from as usize].clone()])
//!     }
//!     async fn truncate(&mut self, end: u64) -> io::Result<()> {
//!         Ok(self.0.truncate(end as usize))
//!     }
//! }
//!
//! let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
//! tokio::task::LocalSet::new().block_on(&runtime, async {
//!     let (nodes, mut networks, mut managers) = (vec![NodeId(1), NodeId(2)], Vec::new(), Vec::new());
//!     for node in nodes.clone() {
//!         let secret = Secret::new(b"16 bytes or more of secret")?;
//!         let (peers, mut calls, at) = Peers::bind(Config::default(), secret, node, "127.0.0.1:0".parse()?).await?;
//!         let manager = Manager::new(node, peers.clone(), Duration::from_secs(10));
//!         let serving = manager.clone();
//!         tokio::task::spawn_local(async move {
//!             while let Some(call) = calls.recv().await {
//!                 serving.serve(call);
//!             }
//!         });
//!         networks.push((node, at, peers));
//!         managers.push(manager);
//!     }
//!     networks[0].2.set_peer(networks[1].0, networks[1].1.clone());
//!     networks[1].2.set_peer(networks[0].0, networks[0].1.clone());
//!
//!     let first = Assignment::new(nodes, 1);
//!     for manager in &managers {
//!         manager.open(7, InMemory::default(), first.clone())?;
//!     }
//!     assert_eq!(managers[0].append(7, vec!["filled".into()]).await?, 0);
//!
//!     // Node 1 has died. Your program commits the next assignment, and node 2 has the entry.
//!     managers[1].assign(7, first.without(NodeId(1)).expect("node 2 is in sync")).await?;
//!     assert_eq!(managers[1].read(7, 0, 1 << 20).await?[0].payload, "filled");
//!     Ok::<(), Box<dyn std::error::Error>>(())
//! })?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod appends;
#[cfg(feature = "swim")]
mod coordinator;
mod epochs;
mod follow;
mod link;
mod log;
mod manager;
mod partition;
mod replica_state;
mod serve;
#[cfg(test)]
mod tests;
mod wire;

#[cfg(feature = "swim")]
pub use self::coordinator::{Coordinator, CoordinatorConfig, PartitionStatus};
pub use self::log::{Entry, Log};
pub use self::manager::Manager;
pub use self::replica_state::{Assignment, Fault, Progress};
pub use self::wire::KIND;

/// A coordinator without its sockets and its Raft store, for the simulator.
#[cfg(feature = "swim")]
#[doc(hidden)]
pub mod internals {
    pub use crate::coordinator::agent::{Agent, AgentSettings, Proposal};
    pub use crate::coordinator::state::{ClusterState, Command};
}
