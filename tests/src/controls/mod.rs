//! Simulates the control planes of several nodes.
//!
//! Each node runs a real [`highwater::control::Control`]. The metadata Raft log and the shards are fakes. The
//! simulation kills nodes, drops proposals and changes the log's leader. It also makes nodes fall behind, so that they
//! get snapshots.
//!
//! - [`oracle`] is the fake metadata log: a single list of entries, and the current leader.
//! - [`world`] drives the simulation.
//! - [`node`] is one simulated node, and [`harness`] runs the node's control plane.
//! - [`partitions`] checks every partition after every metadata command.
//! - [`checkers`] checks metadata images, partition leaders and responses against the log.

pub mod checkers;
pub mod harness;
pub mod node;
pub mod oracle;
pub mod partitions;
pub mod world;

use std::time::Duration;

use crate::checkers::Violation;

/// The result of a run. `violation` is `None` if every invariant held.
#[derive(Clone, Debug)]
pub struct ControlRunOutcome {
    pub hash: u64,
    pub counts: ControlRunCounts,
    pub time: Duration,
    pub violation: Option<Violation>,
}

/// Counters of what happened in runs. They show that the runs reached each code path.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ControlRunCounts {
    pub entries: u64,
    pub incarnations: u64,
    pub snapshots: u64,
    pub leaders: u64,
    pub proposals_lost: u64,
    pub proposals_in_doubt: u64,
    pub done: u64,
    pub refused: u64,
    pub no_controller: u64,
    pub timed_out: u64,
    pub producer_ids: u64,
    pub staged: u64,
    pub fenced: u64,
    pub elections: u64,
    pub stops: u64,
    pub isr_proposals: u64,
    pub isr_refused: u64,
    pub reassignments: u64,
    pub leaders_changed: u64,
}

impl ControlRunCounts {
    pub fn named(&self) -> [(&'static str, u64); 19] {
        [
            ("entries", self.entries),
            ("lives", self.incarnations),
            ("snapshots", self.snapshots),
            ("leaders", self.leaders),
            ("proposals lost", self.proposals_lost),
            ("proposals in doubt", self.proposals_in_doubt),
            ("requests done", self.done),
            ("requests refused", self.refused),
            ("refused without a controller", self.no_controller),
            ("timed out", self.timed_out),
            ("producer ids", self.producer_ids),
            ("parts of large topics", self.staged),
            ("nodes fenced", self.fenced),
            ("elections asked for", self.elections),
            ("stops", self.stops),
            ("ISR proposals", self.isr_proposals),
            ("members refused", self.isr_refused),
            ("reassignments", self.reassignments),
            ("leaders changed", self.leaders_changed),
        ]
    }

    pub fn add(&mut self, other: &Self) {
        let Self { entries, incarnations, snapshots, leaders, proposals_lost, proposals_in_doubt, .. } =
            *other;
        let Self { done, refused, no_controller, timed_out, producer_ids, staged, fenced, elections, .. } =
            *other;
        let Self { stops, isr_proposals, isr_refused, reassignments, leaders_changed, .. } = *other;
        self.entries += entries;
        self.incarnations += incarnations;
        self.snapshots += snapshots;
        self.leaders += leaders;
        self.proposals_lost += proposals_lost;
        self.proposals_in_doubt += proposals_in_doubt;
        self.done += done;
        self.refused += refused;
        self.no_controller += no_controller;
        self.timed_out += timed_out;
        self.producer_ids += producer_ids;
        self.staged += staged;
        self.fenced += fenced;
        self.elections += elections;
        self.stops += stops;
        self.isr_proposals += isr_proposals;
        self.isr_refused += isr_refused;
        self.reassignments += reassignments;
        self.leaders_changed += leaders_changed;
    }
}

/// Runs one seed. With `print`, every event is printed.
pub fn run(seed: u64, print: bool) -> ControlRunOutcome {
    world::ControlWorld::new(seed, print).run()
}
