//! A plan that moves replicas between nodes. It can be previewed, and then executed in steps.
//!
//! This module holds plain data for the control core. Within one plan, a node's replica count only rises or only falls:
//! no node both gains and loses replicas. A node that is within its capacity before and after the plan is therefore
//! within it at every step.

use std::fmt;

use highwater_shards::ids::{NodeId, PartitionId};
use serde::{Deserialize, Serialize};

use super::Change;

/// Maximum number of partitions listed when a [`MovePlan`] is displayed. For the rest, only a count is shown.
const SHOWN_MAX: usize = 20;

/// The replica moves and leader changes that are needed when nodes join, leave or are replaced.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MovePlan {
    /// The membership change that the plan was made for.
    pub change: Change,
    /// Total number of replicas of all partitions before the change.
    pub replicas: u64,
    /// Number of replicas that are dropped because their node leaves and no other node has room. Their partitions have
    /// fewer replicas afterwards.
    pub shortfall: u64,
    /// Each node's replica and leader counts before and after the plan, sorted by node id. A node is listed if it can
    /// take replicas or already holds some.
    pub nodes: Vec<NodeChange>,
    /// The partitions that change. Partitions with replica moves are listed before those that only change their leader.
    pub partitions: Vec<PartitionChange>,
}

/// The replicas and preferred leaderships of one node before and after a plan.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NodeChange {
    /// The node that the counts describe.
    pub node: NodeId,
    /// Number of replicas on the node before the plan starts.
    pub replicas_before: u32,
    /// Number of replicas on the node once the plan is complete.
    pub replicas_after: u32,
    /// Number of partitions with the node as preferred leader before the plan starts.
    pub leaders_before: u32,
    /// Number of partitions with the node as preferred leader once the plan is complete.
    pub leaders_after: u32,
}

/// The replicas of one partition before and after a plan. The preferred leader is the first of each list.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PartitionChange {
    /// The partition whose replicas move or are reordered.
    pub partition: PartitionId,
    /// The replicas before the plan starts.
    pub before: Vec<NodeId>,
    /// The replicas once the plan is complete. This list is shorter than `before` if a replica is dropped because no
    /// node has room for it.
    pub after: Vec<NodeId>,
}

impl PartitionChange {
    /// Returns the number of replicas that must be copied.
    pub fn moves(&self) -> usize {
        self.after.iter().filter(|node| !self.before.contains(node)).count()
    }

    /// Whether another node becomes the preferred leader.
    pub fn changes_leader(&self) -> bool {
        self.before.first() != self.after.first()
    }
}

impl MovePlan {
    /// Returns the number of replicas that must be copied.
    pub fn moves(&self) -> usize {
        self.partitions.iter().map(PartitionChange::moves).sum()
    }

    /// Whether the plan changes neither replicas nor preferred leaders.
    pub fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Splits the plan into steps of at most `moves_max` replica copies. One partition's moves always stay in the same
    /// step. A partition with more than `moves_max` moves gets a step of its own.
    pub fn batches(&self, moves_max: usize) -> impl Iterator<Item = &[PartitionChange]> {
        let mut rest = &self.partitions[..];
        std::iter::from_fn(move || {
            let mut moves = 0;
            let fitting = rest.iter().take_while(|change| {
                moves += change.moves();
                moves <= moves_max
            });
            let len = fitting.count().max(1).min(rest.len());
            let (batch, others) = rest.split_at(len);
            rest = others;
            (!batch.is_empty()).then_some(batch)
        })
    }
}

impl fmt::Display for MovePlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.change {
            Change::Join(ids) => write!(f, "{} joins: ", DisplayNodes(ids))?,
            Change::Leave(ids) => write!(f, "{} leaves: ", DisplayNodes(ids))?,
            Change::Replace { dead, with } => write!(f, "node {with} replaces node {dead}: ")?,
        }
        let moves = self.moves();
        let permille = (moves as u64 * 1000).checked_div(self.replicas).unwrap_or(0);
        let leaders = self.partitions.iter().filter(|change| change.changes_leader()).count();
        writeln!(
            f,
            "{moves} of {} replicas move ({}.{} %), {leaders} partitions change their leader",
            self.replicas,
            permille / 10,
            permille % 10
        )?;
        if self.shortfall > 0 {
            writeln!(
                f,
                "NO ROOM for {} replicas: raise the bounds of nodes or add nodes, or partitions stay under-replicated",
                self.shortfall
            )?;
        }
        writeln!(f, "{:>10}  {:>22}  {:>22}", "node", "replicas", "leaders")?;
        for node in &self.nodes {
            let replicas = CountChange(node.replicas_before, node.replicas_after).to_string();
            let leaders = CountChange(node.leaders_before, node.leaders_after).to_string();
            writeln!(f, "{:>10}  {replicas:>22}  {leaders:>22}", node.node.0)?;
        }
        for change in self.partitions.iter().take(SHOWN_MAX) {
            let show = |nodes: &[NodeId]| nodes.iter().map(|n| n.to_string()).collect::<Vec<_>>().join(",");
            writeln!(f, "  {}  [{}] -> [{}]", change.partition, show(&change.before), show(&change.after))?;
        }
        if let Some(more) = self.partitions.len().checked_sub(SHOWN_MAX + 1) {
            writeln!(f, "  and {} more partitions", more + 1)?;
        }
        Ok(())
    }
}

/// Shows nodes as "node 4" or "nodes 4, 5".
struct DisplayNodes<'a>(&'a [NodeId]);

impl fmt::Display for DisplayNodes<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.len() == 1 { "node " } else { "nodes " })?;
        for (n, id) in self.0.iter().enumerate() {
            write!(f, "{}{id}", if n == 0 { "" } else { ", " })?;
        }
        Ok(())
    }
}

/// Shows a node's replica or leader count before and after a plan, as "3 -> 5 (+2)".
struct CountChange(u32, u32);

impl fmt::Display for CountChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self(before, after) = *self;
        write!(f, "{before} -> {after} ({:+})", i64::from(after) - i64::from(before))
    }
}
