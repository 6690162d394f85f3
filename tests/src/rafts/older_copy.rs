//! The fault "a voter returns from an older copy of its whole disk", and the budget within which it must cost nothing:
//!
//! - Only one node of a run ever returns from a copy, and the voters do not change.
//! - Nobody stops waiting for a missing voter.
//! - A node knows a voter as fenced only while that voter is still down.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use highwater_shards::ids::NodeId;

use super::checkers::history::ProposalNumber;
use super::disk::DiskSnapshot;
use crate::rng::Rng;

/// A wait for missing voters that no run outlasts.
pub const ENDLESS: Duration = Duration::from_secs(3600);
/// Putting a copy back takes at least this long, which no message in transit outlasts.
pub const RESTORE_TIME: Duration = Duration::from_secs(2);

/// The node that returns from older copies in this run.
pub struct RolledBackNode {
    pub at: usize,
    pub copy: Option<DiskSnapshot>,
    pub was_restored: bool,
    pub rng: Rng,
}

/// Stands in for the controller, which fences a node that is down by an entry of the log.
#[derive(Default)]
pub struct FencingStub {
    /// For each node that is down, the first proposal that was made since.
    down: BTreeMap<NodeId, ProposalNumber>,
    /// For each running node, the highest proposal that it has applied since its own registration.
    applied: BTreeMap<NodeId, ProposalNumber>,
}

impl FencingStub {
    pub fn on_crashed(&mut self, node: NodeId, next: ProposalNumber) {
        self.applied.remove(&node);
        self.down.insert(node, next);
    }

    pub fn on_started(&mut self, node: NodeId) {
        self.down.remove(&node);
    }

    /// Notes that `node` has applied a proposal of its own.
    pub fn on_applied(&mut self, node: NodeId, number: ProposalNumber) {
        let applied = self.applied.entry(node).or_default();
        *applied = number.max(*applied);
    }

    /// Returns those of `nodes` that `witness` knows as active, once it has registered.
    pub fn active(&self, witness: NodeId, nodes: impl Iterator<Item = NodeId>) -> Option<BTreeSet<NodeId>> {
        let applied = self.applied.get(&witness)?;
        Some(nodes.filter(|node| self.down.get(node).is_none_or(|since| applied < since)).collect())
    }
}
