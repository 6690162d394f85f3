//! How far a leader commits when a quorum of the ISR is enough (rules R45 to R47). This module is pure.

use super::{InSync, ReplicaProgress};
use crate::ids::{NodeId, Offset};
use crate::mail::Durability;
use crate::quorum::Quorum;

impl InSync {
    /// Returns the end that `wanted` of the `members` have reached, the leader among them. `None` wants all.
    fn end_among(
        &self,
        members: impl Fn(&ReplicaProgress) -> bool,
        wanted: Option<usize>,
        durability: Durability,
    ) -> Offset {
        let ends = || self.replicas.iter().filter(|r| members(r)).map(|r| r.acked_end(durability));
        let copies = ends().count().min(wanted.unwrap_or(usize::MAX));
        // A partition has few replicas, so counting is faster than sorting them.
        let reached = ends().filter(|&end| ends().filter(|&other| other >= end).count() >= copies).max();
        reached.min(self.ends(self.this).map(|own| own.of(durability))).unwrap_or_default()
    }

    /// Returns the end that has its copies if `members` become the only holders.
    pub(super) fn end_of_proposed(
        &self,
        members: impl Fn(&ReplicaProgress) -> bool,
        quorum: &Quorum,
        durability: Durability,
    ) -> Offset {
        let wanted = quorum.wanted_of_proposed(self.replicas.iter().filter(|r| members(r)).count());
        self.end_among(members, wanted, durability)
    }

    /// Returns the end that has its copies both in the committed ISR and in a proposed one (rule R46).
    pub(in super::super) fn quorum_end(&self, quorum: &Quorum, durability: Durability) -> Option<Offset> {
        if self.is_isr_too_small(quorum) {
            return None;
        }
        let end = self.end_among(|r| r.in_sync, quorum.wanted, durability);
        Some(match self.isr_proposal {
            Some(_) => end.min(self.end_of_proposed(|r| r.proposed, quorum, durability)),
            None => end,
        })
    }

    /// Whether an election could overlook the whole ISR, because it counts on more copies than the ISR has members.
    pub(in super::super) fn is_isr_too_small(&self, quorum: &Quorum) -> bool {
        !quorum.elr.is_empty() && self.len() < quorum.assured
    }

    /// Whether the controller waits for a proposal, even of the same ISR, to empty the ELR or to count on more copies.
    pub(in super::super) fn owes_confirmation(&self, quorum: &Quorum, isr_min: u32) -> bool {
        !quorum.is_confirmed() && (self.are_all_assured(quorum) || self.has_quorum(isr_min))
    }

    /// Whether an ISR of `members` would become the only holder, and have fewer copies than are assured now (rule R47a).
    pub(super) fn gives_up_copies(&self, quorum: &Quorum, isr_min: u32, members: usize) -> bool {
        quorum.wanted.is_none()
            && !self.are_all_assured(quorum)
            && members < quorum.assured.min(self.quorum(isr_min))
    }

    /// If so, it costs nothing that too small an ISR is confirmed.
    fn are_all_assured(&self, quorum: &Quorum) -> bool {
        quorum.wanted.is_none() && quorum.assured >= self.len() + quorum.elr.len()
    }

    /// Returns those members of the ISR with a stalled disk that have flushed less than the leader. Returns none if the
    /// others are fewer than `isr_min` (rule R52).
    pub(in super::super) fn stalled_behind_leader(
        &self,
        isr_min: u32,
        is_stalled: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        let own = self.ends(self.this).unwrap_or_default().flushed;
        let late = self.replicas.iter().filter(|r| r.in_sync && r.ends.flushed < own && is_stalled(r.node));
        let late: Vec<NodeId> = late.map(|r| r.node).collect();
        if self.len() - late.len() >= self.quorum(isr_min) { late } else { Vec::new() }
    }

    /// Whether the ISR keeps `isr_min` members without those that `leave`. Returns `None` if no member does.
    pub(in super::super) fn can_do_without(
        &self,
        isr_min: u32,
        leaves: impl Fn(NodeId) -> bool,
    ) -> Option<bool> {
        let leaving = self.replicas.iter().filter(|r| r.in_sync && leaves(r.node)).count();
        (leaving > 0).then(|| self.len() - leaving >= self.quorum(isr_min))
    }

    /// Adds the members that are `full` to those that the next proposal leaves out, if enough stay (rule R76).
    pub(in super::super) fn leave_out(
        &mut self,
        isr_min: u32,
        is_full: impl Fn(NodeId) -> bool,
    ) -> Vec<NodeId> {
        let members = self.replicas.iter().filter(|r| r.in_sync).map(|r| r.node);
        let full: Vec<NodeId> =
            members.filter(|&node| is_full(node) && !self.stalled.contains(&node)).collect();
        if full.is_empty() || self.len() - self.stalled.len() - full.len() < self.quorum(isr_min) {
            return Vec::new();
        }
        self.stalled.extend(&full);
        full
    }

    /// Returns the members of the ISR that have flushed more than the leader, in the order of the assignment.
    pub(crate) fn flushed_past_leader(&self) -> impl Iterator<Item = NodeId> {
        let own = self.ends(self.this).unwrap_or_default().flushed;
        self.replicas.iter().filter(move |r| r.in_sync && r.ends.flushed > own).map(|r| r.node)
    }
}
