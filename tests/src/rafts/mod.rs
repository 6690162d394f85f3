//! Simulates the metadata's Raft group: the real [`highwater::raft`] with openraft
//! and redb, on simulated disks, a simulated network and virtual time, in one thread.
//!
//! Nodes lose power at any disk operation, stall, run out of disk space, and have clocks of different
//! speeds. Calls and answers are lost, late or out of order, and links are cut in one or both directions.
//!
//! - [`node`] is one node, with a simple control loop in the place of the real control plane
//! - [`disk`], [`workers`] and [`net`] are the simulated parts on which the group runs
//! - [`world`] drives the simulation; [`checkers`] look at the
//!   messages, at what control loops are told, and at what disks hold
//! - [`older_copy`] lets a voter return from an older copy of its disk
//! - [`regions`] runs the group with the real gossip and control cores, on far links
//! - [`saboteur`] adds bugs, to test the checkers

pub mod checkers;
pub mod disk;
pub mod net;
pub mod node;
pub mod older_copy;
pub mod regions;
pub mod saboteur;
pub mod workers;
pub mod world;

use std::time::Duration;

use self::saboteur::RaftSabotage;
use crate::checkers::Violation;

/// The result of a run. `violation` is `None` if every invariant held.
#[derive(Clone, Debug)]
pub struct RaftRunOutcome {
    pub hash: u64,
    pub counts: RaftRunCounts,
    pub time: Duration,
    pub violation: Option<Violation>,
}

macro_rules! counts {
    ($($(#[$doc:meta])* $name:ident: $words:literal,)*) => {
        /// Counters of what happened in runs. They show that the runs reached each code path.
        #[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
        pub struct RaftRunCounts {
            $($(#[$doc])* pub $name: u64,)*
        }

        impl RaftRunCounts {
            pub fn named(&self) -> Vec<(&'static str, u64)> {
                vec![$(($words, self.$name),)*]
            }

            pub fn add(&mut self, other: &Self) {
                $(self.$name += other.$name;)*
            }
        }
    };
}

counts! {
    incarnations: "lives",
    crashes: "crashes",
    stalls: "stalls",
    older_copies: "returns from an older copy",
    full_disks: "full disks",
    disk_operations: "operations of disks",
    /// Number of unsynced sectors that were lost in crashes.
    sectors_lost: "sectors lost",
    calls: "calls",
    messages_lost: "calls and answers lost",
    /// Number of Raft terms that had a leader.
    terms: "terms",
    votes: "votes",
    administered: "changes of leaders and members",
    log_entries: "log entries",
    committed: "revisions",
    /// Number of log entries that were applied, summed over all nodes.
    applied: "entries applied",
    snapshots_installed: "snapshots installed",
    proposals_done: "proposals done",
    proposals_failed: "proposals failed",
    /// Number of committed proposals that the proposing node skipped by installing a snapshot.
    proposals_passed_over: "proposals passed over",
}

/// Runs one seed. With `print`, every event is printed.
pub fn run(seed: u64, sabotage: Option<RaftSabotage>, print: bool) -> RaftRunOutcome {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().expect("it needs nothing of the system");
    runtime.block_on(async { world::RaftWorld::new(seed, sabotage, print).run().await })
}
